//! Metrics about buffered bodies.

use std::sync::Arc;

use crate::counter::Counter;
use crate::exposition::page::{MetricKind, MetricsWriter};
use crate::stats::{BufferingStats, WorkerStats};

pub(super) fn buffering(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    page.family(
        "weir_buffer_bytes",
        MetricKind::Gauge,
        "Space that buffered bodies take.",
    );
    page.sample_by("", "place", "file", sum(workers, |stats| &stats.file_bytes));
    page.sample_by(
        "",
        "place",
        "memory",
        sum(workers, |stats| &stats.memory_bytes),
    );
    page.family(
        "weir_buffer_failures_total",
        MetricKind::Counter,
        "Failed reads and writes of buffer files, and bodies that found no space.",
    );
    page.sample_by(
        "",
        "reason",
        "file_error",
        sum(workers, |stats| &stats.file_errors),
    );
    page.sample_by("", "reason", "no_space", sum(workers, |stats| &stats.full));
    page.family(
        "weir_buffer_written_bytes_total",
        MetricKind::Counter,
        "Bytes of bodies written to buffer files.",
    );
    page.sample("", sum(workers, |stats| &stats.written_bytes));
}

fn sum(workers: &[Arc<WorkerStats>], count: fn(&BufferingStats) -> &Counter) -> u64 {
    workers
        .iter()
        .map(|worker| count(&worker.buffering).read())
        .sum()
}
