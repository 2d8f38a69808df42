//! Metrics that a backend exports, read from a page in the text format of Prometheus (0.0.4).
//!
//! Only samples with a few names are needed, so a page is read once, line by line, and the rest is
//! not stored. Samples of one name with several label sets (one for each route, say) are summed.
//! Two crates were rejected: `prometheus-parse` ends the labels at the first closing brace, even
//! inside a value such as `path="/users/{id}"`, and `openmetrics-parser` rejects a whole page
//! because of one invalid line.
//!
//! Rates are computed from the counters of two pages, so [`MetricsReader`] keeps the last page.

use std::time::Duration;

use super::Moment;
use super::load_report::LoadReport;

/// Maximum number of lines that are read from a page.
const LINES_MAX: usize = 100_000;

/// Names of the metrics to read; `None` for metrics that the backend does not export.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetricNames<'n> {
    /// A gauge of requests in flight.
    pub active: Option<&'n str>,
    /// A gauge of the maximum number of requests in flight.
    pub capacity: Option<&'n str>,
    /// A counter of processor seconds, or a gauge of processor use from 0 to 1.
    pub cpu: Option<&'n str>,
    /// A gauge of memory use, in bytes or as a share from 0 to 1.
    pub memory: Option<&'n str>,
    /// A histogram or a summary of seconds.
    pub latency: Option<&'n str>,
}

/// The values of one page.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MetricsPage {
    /// Requests in flight.
    pub active: Option<f64>,
    /// Maximum number of requests that can be in flight.
    pub capacity: Option<f64>,
    /// Processor use as exported: total seconds, or a share from 0 to 1.
    pub cpu: Option<f64>,
    /// Memory use as exported: bytes, or a share from 0 to 1.
    pub memory: Option<f64>,
    /// Total seconds of all responses, and their number.
    pub latency: Option<(f64, f64)>,
}

/// Reads a page; lines that are not samples are skipped, and so are those after [`LINES_MAX`].
#[must_use]
pub fn read(text: &str, names: &MetricNames<'_>) -> MetricsPage {
    let mut page = MetricsPage::default();
    let mut seconds = None;
    let mut responses = None;
    for (name, value) in text.lines().take(LINES_MAX).filter_map(parse_sample) {
        let latency_part = names.latency.and_then(|latency| name.strip_prefix(latency));
        let sum = if names.active == Some(name) {
            &mut page.active
        } else if names.capacity == Some(name) {
            &mut page.capacity
        } else if names.cpu == Some(name) {
            &mut page.cpu
        } else if names.memory == Some(name) {
            &mut page.memory
        } else if latency_part == Some("_sum") {
            &mut seconds
        } else if latency_part == Some("_count") {
            &mut responses
        } else {
            continue;
        };
        *sum = Some(sum.unwrap_or(0.0) + value);
    }
    page.latency = seconds.zip(responses);
    page
}

/// Returns the name and the value of a line that is a sample.
fn parse_sample(line: &str) -> Option<(&str, f64)> {
    let line = line.trim_start();
    if line.starts_with('#') {
        return None;
    }
    let end = line.find(|c: char| c == '{' || c.is_whitespace())?;
    let (name, rest) = line.split_at(end);
    let rest = match rest.strip_prefix('{') {
        Some(labels) => after_labels(labels)?,
        None => rest,
    };
    // A timestamp may follow the value.
    let value: f64 = rest.split_whitespace().next()?.parse().ok()?;
    (!name.is_empty() && value.is_finite()).then_some((name, value))
}

/// Returns the text after the labels: a brace inside a value does not end them.
fn after_labels(labels: &str) -> Option<&str> {
    let mut quoted = false;
    let mut escaped = false;
    for (at, c) in labels.char_indices() {
        if escaped {
            escaped = false;
            continue;
        }
        match c {
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            '}' if !quoted => return labels.get(at + 1..),
            _ => {}
        }
    }
    None
}

/// Computes rates from successive pages of a backend.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetricsReader(Option<(MetricsPage, Moment)>);

impl MetricsReader {
    /// Processes a page, and returns its values with the rates since the page before it. A counter
    /// that is lower than before was reset by a restart of its process, so its rate is unknown
    /// until the next page.
    pub fn take(&mut self, page: MetricsPage, cpu_is_counter: bool, now: Moment) -> LoadReport {
        let (before, elapsed) = match self.0.replace((page, now)) {
            Some((before, then)) => (before, now.saturating_sub(then)),
            None => (MetricsPage::default(), Duration::ZERO),
        };
        let cpu = if !cpu_is_counter {
            page.cpu
        } else if elapsed.is_zero() {
            None
        } else {
            growth(page.cpu, before.cpu).map(|seconds| seconds / elapsed.as_secs_f64())
        };
        let (seconds, responses) = page.latency.unzip();
        let (seconds_before, responses_before) = before.latency.unzip();
        let latency = growth(seconds, seconds_before)
            .zip(growth(responses, responses_before))
            .filter(|(_, responses)| *responses > 0.0);
        LoadReport {
            active: page.active,
            // Some exporters use 0 for "no limit".
            capacity: page.capacity.filter(|capacity| *capacity >= 1.0),
            cpu,
            memory: page.memory,
            latency_ms: latency
                .map(|(seconds, responses)| seconds / responses * 1000.0)
                .filter(|millis| millis.is_finite()),
        }
    }
}

/// True if a processor metric counts seconds: by convention such names end in `_total`.
#[must_use]
pub fn is_counter(name: &str) -> bool {
    name.ends_with("_total")
}

/// Returns how much a counter has grown; `None` if it is unknown or was reset.
fn growth(now: Option<f64>, before: Option<f64>) -> Option<f64> {
    now.zip(before)
        .map(|(now, before)| now - before)
        .filter(|delta| *delta >= 0.0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAMES: MetricNames<'static> = MetricNames {
        active: Some("in_flight"),
        capacity: Some("workers"),
        cpu: Some("process_cpu_seconds_total"),
        memory: Some("process_resident_memory_bytes"),
        latency: Some("took_seconds"),
    };

    const PAGE: &str = r#"# HELP in_flight Requests.
# TYPE in_flight gauge
in_flight{path="/users/{id}",verb="a\"}"} 3
in_flight{path="/"} 4 1700000000000
workers 16
process_cpu_seconds_total 12.5
process_resident_memory_bytes 1.5e+08
took_seconds_bucket{le="+Inf"} 10
took_seconds_sum{path="/"} 2.5
took_seconds_count{path="/"} 10
broken{a="b
nan NaN
"#;

    #[test]
    fn samples_with_the_wanted_names_are_summed() {
        let page = read(PAGE, &NAMES);
        let expected = MetricsPage {
            active: Some(7.0),
            capacity: Some(16.0),
            cpu: Some(12.5),
            memory: Some(1.5e8),
            latency: Some((2.5, 10.0)),
        };
        assert_eq!(page, expected);
        assert_eq!(read(PAGE, &MetricNames::default()), MetricsPage::default());
    }

    #[test]
    fn long_page_is_read_to_the_maximum_number_of_lines() {
        let page = "\n".repeat(LINES_MAX - 1) + "workers 16\nworkers 16\n";
        assert_eq!(read(&page, &NAMES).capacity, Some(16.0));
    }

    #[test]
    fn counters_become_rates_between_two_pages() {
        let mut reader = MetricsReader::default();
        let first = read(PAGE, &NAMES);
        let before = reader.take(first, true, Moment::from_secs(10));
        assert_eq!(
            (before.active, before.cpu, before.latency_ms),
            (Some(7.0), None, None)
        );
        let second = MetricsPage {
            cpu: Some(13.5),
            latency: Some((3.5, 14.0)),
            ..first
        };
        let after = reader.take(second, true, Moment::from_secs(12));
        assert_eq!((after.cpu, after.latency_ms), (Some(0.5), Some(250.0)));
        // Counters fell because of a restart: no rates, and the next page is compared with this.
        let fresh = MetricsPage {
            cpu: Some(0.1),
            latency: Some((0.0, 0.0)),
            ..first
        };
        let restarted = reader.take(fresh, true, Moment::from_secs(14));
        assert_eq!((restarted.cpu, restarted.latency_ms), (None, None));
        let share = MetricsPage {
            cpu: Some(0.75),
            ..first
        };
        assert_eq!(
            reader.take(share, false, Moment::from_secs(16)).cpu,
            Some(0.75)
        );
    }

    proptest! {
        #[test]
        fn arbitrary_pages_yield_finite_values(text: String) {
            let page = read(&text, &NAMES);
            prop_assert!(page.active.is_none_or(f64::is_finite));
        }

        #[test]
        fn malformed_labels_do_not_panic(labels in "[{}\"\\\\ =a1.]{0,40}") {
            let _ = read(&format!("in_flight{{{labels}}} 1"), &NAMES);
        }
    }
}
