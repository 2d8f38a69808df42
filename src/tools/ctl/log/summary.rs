//! Sums and percentiles of the requests in a log, by status, backend, path, host or client.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use weir_cli::{LogArgs, SummaryKey};
use weir_state::{RankBy, RequestSums};
use weir_telemetry::outcome::OutcomeKind;
use weir_telemetry::top::KEY_BYTES_MAX;
use weir_telemetry::top::path::without_ids;

use super::entry::LogEntry;
use crate::format::{bytes, micros};
use crate::show::table::{Table, in_one_line};

/// Number of rows of each table, unless `--lines` is given.
const ROWS: usize = 20;

/// Maximum number of rows that are counted for one table; further ones count as [`OTHERS`].
const KEYS_MAX: usize = 1_000_000;
const OTHERS: &str = "(others)";

pub(super) struct LogSummary {
    tables: Vec<(SummaryKey, HashMap<String, LoggedRequests>)>,
    by: RankBy,
    rows: usize,
}

#[derive(Default)]
struct LoggedRequests {
    sums: RequestSums,
    /// Requests by their duration in microseconds, rounded down to 8 significant bits.
    durations: BTreeMap<u64, u64>,
}

impl LogSummary {
    /// Returns `None` if the arguments ask for lines.
    pub(super) fn new(args: &LogArgs) -> Option<LogSummary> {
        let keys = match args.top {
            Some(key) => vec![key],
            None if args.summary => vec![SummaryKey::Status, SummaryKey::Backend, SummaryKey::Path],
            None => return None,
        };
        Some(LogSummary {
            tables: keys.into_iter().map(|key| (key, HashMap::new())).collect(),
            by: args.by.unwrap_or_default(),
            rows: args.lines.unwrap_or(ROWS),
        })
    }

    pub(super) fn add(&mut self, entry: &LogEntry<'_>) {
        let duration = entry.duration_ms.map(|millis| (millis * 1e3) as u64);
        for (key, rows) in &mut self.tables {
            let mut name = row_name(*key, entry);
            if rows.len() >= KEYS_MAX && !rows.contains_key(&name) {
                OTHERS.clone_into(&mut name);
            }
            let row = rows.entry(name).or_default();
            // The figures of a damaged line may be anything.
            row.sums += RequestSums {
                requests: 1,
                errors: u64::from(entry.outcome() != OutcomeKind::Served),
                bytes: entry
                    .bytes_received
                    .saturating_add(entry.bytes_sent)
                    .min(1 << 44),
                micros: duration.unwrap_or(0).min(1 << 44),
            };
            if let Some(duration) = duration {
                let dropped = (u64::BITS - duration.leading_zeros()).saturating_sub(8);
                *row.durations
                    .entry(duration >> dropped << dropped)
                    .or_default() += 1;
            }
        }
    }

    pub(super) fn render(&self) -> String {
        let tables = self.tables.iter().map(|(key, rows)| self.table(*key, rows));
        tables.collect::<Vec<_>>().join("\n")
    }

    fn table(&self, key: SummaryKey, rows: &HashMap<String, LoggedRequests>) -> String {
        let name = format!("{key:?}").to_uppercase();
        let mut table = Table::new(&[
            &name, "REQUESTS", "SHARE", "ERRORS", "BYTES", "MEAN", "P50", "P90", "P99", "MAX",
        ]);
        let all: u64 = rows.values().map(|row| row.sums.requests).sum();
        let mut ranked: Vec<_> = rows.iter().collect();
        ranked.sort_by_key(|(name, row)| (Reverse(self.by.select(&row.sums)), *name));
        for (name, row) in ranked.iter().take(self.rows) {
            let sums = row.sums;
            let mean = (!row.durations.is_empty()).then(|| sums.mean_micros() as f64);
            let percentiles = [50, 90, 99, 100].map(|percent| micros(row.percentile(percent)));
            let cells = [
                in_one_line(name),
                sums.requests.to_string(),
                format!("{:.1} %", 100.0 * sums.requests as f64 / all as f64),
                sums.errors.to_string(),
                bytes(sums.bytes as f64),
                micros(mean),
            ];
            table.row(cells.into_iter().chain(percentiles));
        }
        match ranked.len().saturating_sub(self.rows) {
            0 => table.render(),
            more => format!("{}and {more} more\n", table.render()),
        }
    }
}

impl LoggedRequests {
    /// Returns the duration that this percentage of the requests did not exceed.
    fn percentile(&self, percent: u64) -> Option<f64> {
        let rank = (self.durations.values().sum::<u64>() * percent).div_ceil(100);
        let mut seen = 0;
        let found = self.durations.iter().find(|(_, count)| {
            seen += **count;
            seen >= rank
        });
        found.map(|(micros, _)| *micros as f64)
    }
}

fn row_name(key: SummaryKey, entry: &LogEntry<'_>) -> String {
    let name = match key {
        SummaryKey::Backend => entry.backend_name(),
        SummaryKey::Client => entry
            .client_address()
            .map(|address| address.to_string())
            .unwrap_or_default(),
        SummaryKey::Host => entry.host.to_ascii_lowercase(),
        SummaryKey::Path => {
            let mut room = [0; KEY_BYTES_MAX];
            String::from_utf8_lossy(without_ids(entry.path().as_bytes(), &mut room)).into_owned()
        }
        SummaryKey::Status if entry.status == 0 => String::new(),
        SummaryKey::Status => entry.status.to_string(),
    };
    if name.is_empty() {
        "-".to_owned()
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_path_comes_first_with_its_percentiles() {
        let args = LogArgs {
            top: Some(SummaryKey::Path),
            by: Some(RankBy::Mean),
            lines: Some(1),
            ..LogArgs::default()
        };
        let mut summary = LogSummary::new(&args).unwrap();
        for number in 1..=100 {
            let slow = format!(
                "{{\"target\":\"/a/{number}?b\",\"status\":200,\"duration_ms\":{}}}",
                f64::from(number) * 1.024
            );
            let quick = "{\"target\":\"/\",\"status\":500,\"duration_ms\":1}";
            for line in [&slow, quick, quick, quick] {
                summary.add(&LogEntry::parse(line).unwrap());
            }
        }
        let expected = "\
PATH  REQUESTS  SHARE   ERRORS  BYTES  MEAN    P50     P90     P99    MAX
/a/*  100       25.0 %  0       0 B    51.7ms  51.2ms  92.2ms  101ms  102ms
and 1 more
";
        assert_eq!(summary.render(), expected);
    }
}
