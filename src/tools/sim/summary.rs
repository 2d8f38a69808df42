//! Summarises several seeds: means with confidence intervals, as a table or as JSON.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};
use strum::VariantArray;

use super::outcome::{Failed, FinishedRequest, RunResult};

/// A mean over seeds with its confidence interval (95 percent, Student's t).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Figure {
    pub mean: f64,
    /// Half of the confidence interval; 0 for a single seed, which has none.
    pub half: f64,
}

impl Figure {
    /// Computes the mean of these values, one per seed.
    #[must_use]
    pub fn from_values(values: impl IntoIterator<Item = f64>) -> Figure {
        let values: Vec<f64> = values.into_iter().collect();
        let count = values.len().max(1) as f64;
        let mean = values.iter().sum::<f64>() / count;
        if values.len() < 2 {
            return Figure { mean, half: 0.0 };
        }
        let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
        let error = (squares / (count - 1.0) / count).sqrt();
        Figure {
            mean,
            half: error * student(values.len() - 1),
        }
    }
}

/// Returns the 97.5 percent point of Student's distribution.
fn student(freedom: usize) -> f64 {
    const POINTS: [f64; 10] = [
        12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228,
    ];
    match freedom {
        0 => 0.0,
        1..=10 => POINTS[freedom - 1],
        // Cornish-Fisher expansion; accurate to three digits from here on.
        _ => 1.96 + 2.4 / freedom as f64,
    }
}

/// One of the compared policies with its runs, one per seed.
pub struct Row {
    pub name: String,
    /// In the order of the seeds.
    pub outcomes: Vec<RunResult>,
}

impl Row {
    /// Returns the mean of a value over the seeds.
    #[must_use]
    fn figure(&self, of: impl Fn(&RunResult) -> f64) -> Figure {
        Figure::from_values(self.outcomes.iter().map(of))
    }

    /// Returns the mean of a latency quantile over the seeds, in milliseconds.
    #[must_use]
    pub fn millis(&self, share: f64) -> Figure {
        self.figure(|outcome| outcome.quantile(share) * 1000.0)
    }

    /// Returns the ratio of a latency quantile to that of `other`. It is computed for each seed,
    /// because both had the same requests, and then averaged.
    #[must_use]
    fn against(&self, other: &Row, share: f64) -> Figure {
        let pairs = self.outcomes.iter().zip(&other.outcomes);
        Figure::from_values(pairs.map(|(own, other)| own.quantile(share) / other.quantile(share)))
    }
}

const HEADS: [&str; 14] = [
    "policy",
    "p50 ms",
    "p95 ms",
    "p99 ms",
    "p99.9 ms",
    "max ms",
    "mean ms",
    "p99 vs first",
    "req/s",
    "available",
    "busiest",
    "shares",
    "lopsided",
    "retries",
];

/// Formats all results as a table.
#[must_use]
pub fn table(rows: &[Row]) -> String {
    let mut lines = vec![HEADS.map(str::to_owned).to_vec()];
    for row in rows {
        let versus = rows.first().map(|first| row.against(first, 0.99));
        let retried = row.figure(|outcome| outcome.retries as f64 / outcome.requests.max(1) as f64);
        let available = row.figure(RunResult::availability).mean * 100.0;
        lines.push(vec![
            row.name.clone(),
            shown(row.millis(0.5)),
            shown(row.millis(0.95)),
            shown(row.millis(0.99)),
            shown(row.millis(0.999)),
            shown(row.figure(|outcome| outcome.longest() * 1000.0)),
            shown(row.figure(|outcome| outcome.mean() * 1000.0)),
            versus.map_or_else(String::new, |ratio| {
                format!("{:.3} +-{:.3}", ratio.mean, ratio.half)
            }),
            format!("{:.0}", row.figure(RunResult::throughput).mean),
            format!("{available:.4}%"),
            format!(
                "{:.1}%",
                row.figure(RunResult::utilisation_max).mean * 100.0
            ),
            format!(
                "{:.2}-{:.2}",
                row.figure(RunResult::share_min).mean,
                row.figure(RunResult::imbalance).mean
            ),
            format!("{:.1}%", row.figure(RunResult::lopsided).mean * 100.0),
            format!("{:.2}%", retried.mean * 100.0),
        ]);
    }
    aligned(&lines) + &kinds_table(rows) + &zones_table(rows)
}

/// Formats the share of the attempts that cross zones; empty if none does.
fn zones_table(rows: &[Row]) -> String {
    if rows
        .iter()
        .flat_map(|row| &row.outcomes)
        .all(|outcome| outcome.across_zones == 0)
    {
        return String::new();
    }
    let mut lines = vec![vec!["policy".to_owned(), "across zones".to_owned()]];
    for row in rows {
        let share = row.figure(|run| run.across_zones as f64 / run.attempts.max(1) as f64);
        lines.push(vec![
            row.name.clone(),
            format!("{:.1}%", 100.0 * share.mean),
        ]);
    }
    format!("\n{}", aligned(&lines))
}

/// Formats the results of each kind of requests; empty if they would add nothing.
fn kinds_table(rows: &[Row]) -> String {
    let heads = ["policy", "kind", "sent/s", "served", "p95 ms", "p99 ms"];
    let mut lines = vec![heads.map(str::to_owned).to_vec()];
    for row in rows {
        let kinds = row.outcomes.iter().take(1).flat_map(|first| &first.kinds);
        for (at, kind) in kinds.enumerate().filter(|(_, kind)| kind.requests > 0) {
            let rate = row.figure(|outcome| outcome.kinds[at].requests as f64 / outcome.seconds);
            let served = row.figure(|outcome| outcome.kinds[at].availability() * 100.0);
            let millis = |share| row.figure(|outcome| outcome.kinds[at].quantile(share) * 1000.0);
            lines.push(vec![
                row.name.clone(),
                kind.name.clone(),
                format!("{:.0}", rate.mean),
                format!("{:.2}%", served.mean),
                shown(millis(0.95)),
                shown(millis(0.99)),
            ]);
        }
    }
    let mut outcomes = rows.iter().flat_map(|row| &row.outcomes);
    let have_left = outcomes.any(|outcome| outcome.failed[Failed::ClientLeft as usize] > 0);
    if lines.len() <= rows.len() + 1 && !have_left {
        return String::new();
    }
    format!("\n{}", aligned(&lines))
}

fn shown(figure: Figure) -> String {
    let digits = match figure.mean {
        mean if mean >= 100.0 => 0,
        mean if mean >= 10.0 => 1,
        _ => 3,
    };
    if figure.half > 0.0 {
        format!("{:.digits$} +-{:.digits$}", figure.mean, figure.half)
    } else {
        format!("{:.digits$}", figure.mean)
    }
}

fn aligned(lines: &[Vec<String>]) -> String {
    let columns = lines.first().map_or(0, Vec::len);
    let widths: Vec<usize> = (0..columns)
        .filter_map(|column| lines.iter().map(|line| line[column].len()).max())
        .collect();
    let mut text = String::new();
    for line in lines {
        for (at, (cell, width)) in line.iter().zip(&widths).enumerate() {
            let _ = match at {
                0 => write!(text, "{cell:<width$}"),
                _ => write!(text, "  {cell:>width$}"),
            };
        }
        text.push('\n');
    }
    text
}

/// Formats several scenarios as one Markdown table: a row for each scenario with its arrival rate,
/// a column for each policy. A cell has p95 and p99 in ms, the confidence interval of p99, and the
/// share of successful requests if some failed.
#[must_use]
pub fn markdown(scenarios: &[(String, Vec<Row>)]) -> String {
    let mut names = Vec::<&str>::new();
    for row in scenarios.iter().flat_map(|(_, rows)| rows) {
        if !names.contains(&&*row.name) {
            names.push(&row.name);
        }
    }
    let line = "---|".repeat(names.len() + 2);
    let mut text = format!("| | requests/s | {} |\n|{line}\n", names.join(" | "));
    for (scenario, rows) in scenarios {
        let rate = rows.first().map_or(0.0, |row| {
            let rate = row.figure(|outcome| outcome.requests as f64 / outcome.seconds);
            rate.mean
        });
        let _ = write!(text, "| {scenario} | {rate:.0} |");
        for name in &names {
            let row = rows.iter().find(|row| row.name == *name);
            let _ = write!(text, " {} |", row.map_or_else(String::new, cell));
        }
        text.push('\n');
    }
    text
}

fn cell(row: &Row) -> String {
    let p95 = row.millis(0.95).mean;
    let p99 = row.millis(0.99);
    let mut text = format!("{p95:.0}/{:.0} +-{:.0}", p99.mean, p99.half);
    let available = row.figure(RunResult::availability).mean * 100.0;
    if available < 99.995 {
        let _ = write!(text, ", {available:.2}%");
    }
    text
}

/// Formats one line of JSON for each run, and one for each compared policy.
#[must_use]
pub fn json_lines(scenario: &str, rows: &[Row]) -> String {
    let mut text = String::new();
    for row in rows {
        for outcome in &row.outcomes {
            let mut line = run_json(outcome);
            line.insert("kind".to_owned(), "run".into());
            line.insert("scenario".to_owned(), scenario.into());
            line.insert("policy".to_owned(), row.name.as_str().into());
            let _ = writeln!(text, "{}", Value::Object(line));
        }
        let _ = writeln!(text, "{}", summary_json(scenario, row, rows.first()));
    }
    text
}

const QUANTILES: [(&str, f64); 5] = [
    ("p50_ms", 0.5),
    ("p90_ms", 0.9),
    ("p95_ms", 0.95),
    ("p99_ms", 0.99),
    ("p999_ms", 0.999),
];

fn run_json(outcome: &RunResult) -> Map<String, Value> {
    let failed: Map<String, Value> = Failed::VARIANTS
        .iter()
        .copied()
        .map(|kind| (kind.name().to_owned(), outcome.failed[kind as usize].into()))
        .collect();
    let mut line = Map::new();
    line.insert("seed".into(), outcome.seed.into());
    line.insert("requests".into(), outcome.requests.into());
    line.insert("answered".into(), outcome.responded.into());
    line.insert("failed".into(), failed.into());
    line.insert("retries".into(), outcome.retries.into());
    line.insert("attempts".into(), outcome.attempts.into());
    line.insert("availability".into(), outcome.availability().into());
    line.insert("throughput".into(), outcome.throughput().into());
    line.insert("mean_ms".into(), (outcome.mean() * 1000.0).into());
    for (key, share) in QUANTILES {
        line.insert(key.into(), (outcome.quantile(share) * 1000.0).into());
    }
    line.insert("max_ms".into(), (outcome.longest() * 1000.0).into());
    line.insert("imbalance".into(), outcome.imbalance().into());
    line.insert("lopsided".into(), outcome.lopsided().into());
    let kinds = outcome.kinds.iter().map(|kind| {
        json!({
            "name": kind.name,
            "requests": kind.requests,
            "availability": kind.availability(),
            "p95_ms": kind.quantile(0.95) * 1000.0,
            "p99_ms": kind.quantile(0.99) * 1000.0,
        })
    });
    line.insert("kinds".into(), kinds.collect());
    line.insert("utilisation".into(), outcome.utilisation.clone().into());
    line.insert("picks".into(), outcome.picks.clone().into());
    line
}

fn figure_json(figure: Figure) -> Value {
    json!({"mean": figure.mean, "half": figure.half})
}

fn summary_json(scenario: &str, row: &Row, first: Option<&Row>) -> Value {
    let mut line = json!({
        "kind": "policy",
        "scenario": scenario,
        "policy": row.name,
        "seeds": row.outcomes.len(),
        "mean_ms": figure_json(row.figure(|outcome| outcome.mean() * 1000.0)),
        "availability": figure_json(row.figure(RunResult::availability)),
    });
    for (key, share) in QUANTILES {
        line[key] = figure_json(row.millis(share));
    }
    if let Some(first) = first {
        line["p99_vs_first"] = figure_json(row.against(first, 0.99));
        line["p999_vs_first"] = figure_json(row.against(first, 0.999));
    }
    line
}

/// The header of the CSV file of single requests.
pub const CSV_HEAD: &str = "policy,seed,request,arrived_s,view,backend,retries,took_ms,result\n";

/// Formats one line of the CSV file of single requests.
#[must_use]
pub fn csv_line(policy: &str, seed: u64, seen: &FinishedRequest) -> String {
    let backend = seen.backend.map_or_else(String::new, |at| format!("b{at}"));
    let result = seen.failed.map_or("ok", Failed::name);
    format!(
        "{policy},{seed},{},{:.6},{},{backend},{},{:.3},{result}\n",
        seen.number,
        seen.arrived,
        seen.balancer,
        seen.retries,
        seen.took * 1000.0
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mean_is_as_sure_as_its_values_agree() {
        let figure = Figure::from_values([1.0, 2.0, 3.0]);
        assert_eq!(figure.mean, 2.0);
        assert!((figure.half - 4.303 / 3.0_f64.sqrt()).abs() < 1e-9);
        assert_eq!(Figure::from_values([5.0, 5.0]).half, 0.0);
        assert_eq!(Figure::from_values([5.0]).half, 0.0);
        assert!((student(30) - 2.042).abs() < 0.01);
    }

    #[test]
    fn a_markdown_table_has_a_row_for_each_scenario_and_a_column_for_each_policy() {
        let row = |name: &str, millis: [u32; 2], failed: Option<Failed>| {
            let outcome = |millis: u32| {
                let mut outcome = RunResult::new(1, 2.0, vec![1]);
                (0..3).for_each(|_| outcome.note(f64::from(millis) / 1000.0, None));
                outcome.note(f64::from(millis) / 1000.0, failed);
                outcome
            };
            Row {
                name: name.to_owned(),
                outcomes: millis.map(outcome).into(),
            }
        };
        let scenarios = [
            ("calm".to_owned(), vec![row("random", [10, 10], None)]),
            (
                "rough".to_owned(),
                vec![
                    row("adaptive", [20, 20], None),
                    row("random", [30, 30], Some(Failed::Error)),
                ],
            ),
        ];
        let expected = "| | requests/s | random | adaptive |\n|---|---|---|---|\n\
            | calm | 2 | 10/10 +-0 |  |\n\
            | rough | 2 | 30/30 +-0, 75.00% | 20/20 +-0 |\n";
        assert_eq!(markdown(&scenarios), expected);
    }
}
