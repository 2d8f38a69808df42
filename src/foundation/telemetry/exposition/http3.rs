//! Metrics of QUIC and HTTP/3.

use std::sync::Arc;

use crate::counter::Counter;
use crate::exposition::page::{MetricKind, MetricsWriter};
use crate::http3::Http3Stats;
use crate::stats::WorkerStats;

type Http3Count = fn(&Http3Stats) -> &Counter;

/// Counters without labels: name, help and value.
const SINGLE: [(&str, &str, Http3Count); 4] = [
    (
        "weir_http3_address_changes_total",
        "Times that the client of a QUIC connection has moved to another address or port.",
        |stats| &stats.address_changes,
    ),
    (
        "weir_http3_packets_lost_total",
        "QUIC packets that were sent and never acknowledged.",
        |stats| &stats.lost,
    ),
    (
        "weir_http3_panics_total",
        "Panics in QUIC or HTTP/3. Each is a defect, and ends the QUIC connections of a worker.",
        |stats| &stats.panics,
    ),
    (
        "weir_http3_retries_total",
        "New clients that were asked to prove their address, because many handshakes were open.",
        |stats| &stats.retries,
    ),
];

/// The values of a label, each with its counter.
type LabelledCounts = &'static [(&'static str, Http3Count)];

/// Counters with one label: name, help, label and its values.
const LABELLED: [(&str, &str, &str, LabelledCounts); 5] = [
    (
        "weir_http3_abuse_total",
        "Events that use up the abuse budget of an HTTP/3 connection.",
        "event",
        &[
            ("cancelled_stream", |stats| &stats.cancelled_streams),
            ("refused_stream", |stats| &stats.refused_streams),
            ("stream_error", |stats| &stats.stream_errors),
            ("useless_frame", |stats| &stats.useless_frames),
        ],
    ),
    (
        "weir_http3_connection_errors_total",
        "HTTP/3 connections ended because the client exceeded a limit or violated the protocol.",
        "reason",
        &[
            ("limit", |stats| &stats.exceeded_limits),
            ("protocol", |stats| &stats.protocol_errors),
        ],
    ),
    (
        "weir_http3_handshakes_total",
        "QUIC handshakes that have ended.",
        "result",
        &[
            ("completed", |stats| &stats.handshakes_completed),
            ("failed", |stats| &stats.handshakes_failed),
            ("refused", |stats| &stats.handshakes_refused),
        ],
    ),
    (
        "weir_http3_packets_dropped_total",
        "UDP datagrams of QUIC that this machine has dropped.",
        "reason",
        &[
            ("handshake_backlog", |stats| &stats.dropped_by_backlog),
            ("invalid_address", |stats| &stats.dropped_by_address),
            ("send_failed", |stats| &stats.dropped_by_send),
            ("socket_full", |stats| &stats.dropped_by_socket),
            ("unknown_id", |stats| &stats.dropped_as_foreign),
        ],
    ),
    (
        "weir_http3_packets_total",
        "UDP datagrams of QUIC.",
        "direction",
        &[
            ("received", |stats| &stats.received),
            ("sent", |stats| &stats.sent),
        ],
    ),
];

pub(super) fn http3(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    page.single(
        "weir_http3_connections",
        MetricKind::Gauge,
        "Open HTTP/3 connections.",
        workers
            .iter()
            .map(|worker| u64::from(worker.http3.connections.read()))
            .sum(),
    );
    for (name, help, count) in SINGLE {
        page.single(name, MetricKind::Counter, help, sum(workers, count));
    }
    for (name, help, label, counts) in LABELLED {
        page.family(name, MetricKind::Counter, help);
        for (value, count) in counts {
            page.sample_by("", label, value, sum(workers, *count));
        }
    }
}

fn sum(workers: &[Arc<WorkerStats>], count: Http3Count) -> u64 {
    workers
        .iter()
        .map(|worker| count(&worker.http3).read())
        .sum()
}
