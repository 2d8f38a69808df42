//! The grammar of the Prometheus text format 0.0.4: families, labels, numbers.

use strum::IntoStaticStr;

use crate::batch_histogram::{BATCH_BOUNDS, BatchHistogram};
use crate::histogram::LatencyHistogram;

/// Maximum number of bounds of a latency histogram.
const BOUNDS_MAX: usize = 32;

/// Approximate size of a part of a page in bytes: small enough to stay in a cache, and to be sent
/// by one call that does not occupy the CPU for long.
pub const PART_BYTES: usize = 64 * 1024;

/// The receiver of the parts of a page; the flag is true for the last part.
pub type PageParts = Box<dyn FnMut(String, bool)>;

/// Writes a table of families. A row has the help as its doc comment, the kind, the name, and an
/// expression that writes the samples.
macro_rules! metrics {
    ($page:ident; $($(#[doc = $help:literal])+ $kind:ident $name:literal => $samples:expr;)+) => {
        $(
            let kind = $crate::exposition::page::MetricKind::$kind;
            $page.family($name, kind, concat!($($help),+).trim_start());
            $samples;
        )+
    };
}
pub(super) use metrics;

/// Writes a page of metrics, one part at a time.
pub(super) struct MetricsWriter {
    text: String,
    name: &'static str,
    parts: PageParts,
}

/// The type of a family.
#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

impl MetricsWriter {
    pub(super) fn new(parts: PageParts) -> Self {
        MetricsWriter {
            text: room(),
            name: "",
            parts,
        }
    }

    pub(super) fn finish(mut self) {
        (self.parts)(self.text, true);
    }

    /// Begins a family, to which the following samples belong.
    pub(super) fn family(&mut self, name: &'static str, kind: MetricKind, help: &str) {
        self.name = name;
        for part in [
            "# HELP ",
            name,
            " ",
            help,
            "\n# TYPE ",
            name,
            " ",
            kind.into(),
            "\n",
        ] {
            self.text.push_str(part);
        }
    }

    /// Writes the only sample of a family without labels.
    pub(super) fn value(&mut self, value: u64) {
        self.sample("", value);
    }

    /// Writes the samples of a family with one label, whose values need no escaping.
    pub(super) fn by(
        &mut self,
        label: &str,
        samples: impl IntoIterator<Item = (impl AsRef<str>, u64)>,
    ) {
        for (word, value) in samples {
            self.sample_by("", label, word.as_ref(), value);
        }
    }

    /// Writes one sample. The function [`labels`] formats the text for `labels`.
    pub(super) fn sample(&mut self, labels: &str, value: u64) {
        self.series("", labels, "", "");
        self.number(value);
    }

    /// Writes one sample with a further label, whose value needs no escaping.
    pub(super) fn sample_by(&mut self, labels: &str, label: &str, word: &str, value: u64) {
        self.series("", labels, label, word);
        self.number(value);
    }

    /// Writes one sample that is a time.
    pub(super) fn seconds(&mut self, labels: &str, micros: u64) {
        self.series("", labels, "", "");
        push_seconds(&mut self.text, micros);
        self.text.push('\n');
    }

    /// Writes one sample that is given in thousandths.
    pub(super) fn thousandths(&mut self, labels: &str, value: u64) {
        self.seconds(labels, value.saturating_mul(1000));
    }

    /// Writes one sample with a status code; its labels come in parts, any of which may be empty.
    pub(super) fn sample_with_code(&mut self, labels: &[&str], code: u16, value: u64) {
        self.text.push_str(self.name);
        self.text.push('{');
        for part in labels.iter().filter(|part| !part.is_empty()) {
            self.text.push_str(part);
            self.text.push(',');
        }
        self.text.push_str("code=\"");
        self.text.push_str(itoa::Buffer::new().format(code));
        self.text.push_str("\"} ");
        self.number(value);
    }

    /// Writes one histogram: the sum of all workers, cumulative over `bounds` (microseconds, each a
    /// lower bound of a bucket, so no bucket is split).
    pub(super) fn histogram<'a>(
        &mut self,
        labels: &str,
        bounds: &[u64],
        workers: impl Iterator<Item = &'a LatencyHistogram>,
    ) {
        debug_assert!(bounds.len() < BOUNDS_MAX);
        let mut counts = [0_u64; BOUNDS_MAX];
        let mut sum = 0_u64;
        for histogram in workers {
            sum = sum.wrapping_add(histogram.sum_micros());
            histogram.visit(|low, _, count| counts[bounds.partition_point(|b| *b <= low)] += count);
        }
        let mut total = 0;
        let mut le = String::with_capacity(16);
        for (place, count) in counts[..=bounds.len()].iter().enumerate() {
            total += count;
            le.clear();
            match bounds.get(place) {
                Some(bound) => push_seconds(&mut le, *bound),
                None => le.push_str("+Inf"),
            }
            self.series("_bucket", labels, "le", &le);
            self.number(total);
        }
        self.series("_sum", labels, "", "");
        push_seconds(&mut self.text, sum);
        self.text.push('\n');
        self.series("_count", labels, "", "");
        self.number(total);
    }

    /// Writes one histogram of completions; `sum` is their number in all iterations.
    pub(super) fn batches(&mut self, labels: &str, turns: &BatchHistogram, sum: u64) {
        let mut total = 0;
        let bounds = BATCH_BOUNDS.iter().map(Some).chain([None]);
        for (bound, count) in bounds.zip(turns.iter()) {
            total += count;
            let mut number = itoa::Buffer::new();
            let le = bound.map_or("+Inf", |bound| number.format(*bound));
            self.series("_bucket", labels, "le", le);
            self.number(total);
        }
        self.series("_sum", labels, "", "");
        self.number(sum);
        self.series("_count", labels, "", "");
        self.number(total);
    }

    fn series(&mut self, suffix: &str, labels: &str, label: &str, value: &str) {
        self.text.push_str(self.name);
        self.text.push_str(suffix);
        if !labels.is_empty() || !label.is_empty() {
            self.text.push('{');
            self.text.push_str(labels);
            if !label.is_empty() {
                let comma = if labels.is_empty() { "" } else { "," };
                for part in [comma, label, "=\"", value, "\""] {
                    self.text.push_str(part);
                }
            }
            self.text.push('}');
        }
        self.text.push(' ');
    }

    /// Writes the value and ends the line. Sends the current part of the page if it is large
    /// enough.
    fn number(&mut self, value: u64) {
        self.text.push_str(itoa::Buffer::new().format(value));
        self.text.push('\n');
        if self.text.len() >= PART_BYTES {
            (self.parts)(std::mem::replace(&mut self.text, room()), false);
        }
    }
}

/// Allocates the buffer for a part, which may become slightly longer than [`PART_BYTES`].
fn room() -> String {
    String::with_capacity(PART_BYTES + PART_BYTES / 16)
}

/// Formats labels for use between the braces, with escaped values.
pub(super) fn labels(pairs: &[(&str, &str)]) -> String {
    let mut out = String::new();
    for (name, value) in pairs {
        if !out.is_empty() {
            out.push(',');
        }
        out.push_str(name);
        out.push_str("=\"");
        for c in value.chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                '"' => out.push_str("\\\""),
                '\n' => out.push_str("\\n"),
                c => out.push(c),
            }
        }
        out.push('"');
    }
    out
}

/// Writes seconds with six decimals, exactly.
fn push_seconds(out: &mut String, micros: u64) {
    let mut buffer = itoa::Buffer::new();
    out.push_str(buffer.format(micros / 1_000_000));
    out.push('.');
    let decimals = buffer.format(1_000_000 + micros % 1_000_000);
    out.push_str(&decimals[1..]);
}
