//! Metrics of HTTP/2 connections: events charged to the abuse budget, and errors that ended
//! connections.

use std::sync::Arc;

use crate::counter::Counter;
use crate::exposition::page::{MetricKind, MetricsWriter};
use crate::stats::{Http2Stats, WorkerStats};

type Count = fn(&Http2Stats) -> &Counter;

pub(super) fn http2(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    family(
        page,
        workers,
        "weir_http2_abuse_total",
        "Events that use up the abuse budget of an HTTP/2 connection.",
        "event",
        &[
            ("cancelled_stream", |stats| &stats.cancelled_streams),
            ("refused_stream", |stats| &stats.refused_streams),
            ("stream_error", |stats| &stats.stream_errors),
            ("useless_frame", |stats| &stats.useless_frames),
        ],
    );
    family(
        page,
        workers,
        "weir_http2_connection_errors_total",
        "HTTP/2 connections ended because the other end exceeded a limit or violated the protocol.",
        "reason",
        &[
            ("limit", |stats| &stats.exceeded_limits),
            ("protocol", |stats| &stats.protocol_errors),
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
    counts: &[(&str, Count)],
) {
    page.family(name, MetricKind::Counter, help);
    for (value, count) in counts {
        let each = workers.iter().map(|worker| count(&worker.http2).read());
        page.sample_by("", label, value, each.sum());
    }
}
