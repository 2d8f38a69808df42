//! Metrics of the compression of responses.

use std::sync::Arc;

use crate::counter::Counter;
use crate::exposition::page::{MetricKind, MetricsWriter};
use crate::stats::{CompressionStats, WorkerStats};

type CompressionCount = fn(&CompressionStats) -> &Counter;

pub(super) fn compression(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    family(
        page,
        workers,
        "weir_compression_responses_total",
        "Responses that were compressed, or skipped because a worker had too much to compress.",
        "result",
        &[
            ("gzip", |stats| &stats.gzip),
            ("skipped", |stats| &stats.skipped),
            ("zstd", |stats| &stats.zstd),
        ],
    );
    family(
        page,
        workers,
        "weir_compression_bytes_total",
        "Bytes of response bodies before and after compression.",
        "side",
        &[
            ("in", |stats| &stats.bytes_in),
            ("out", |stats| &stats.bytes_out),
        ],
    );
}

/// Writes a family of counters, each of which is the sum over all workers.
fn family(
    page: &mut MetricsWriter,
    workers: &[Arc<WorkerStats>],
    name: &'static str,
    help: &str,
    label: &str,
    counts: &[(&str, CompressionCount)],
) {
    page.family(name, MetricKind::Counter, help);
    for (value, count) in counts {
        let each = workers
            .iter()
            .map(|worker| count(&worker.compression).read());
        page.sample_by("", label, value, each.sum());
    }
}
