//! Metrics of traffic that are summed over all workers, by feature.

use std::sync::Arc;

use strum::VariantArray;

use crate::counter::Counter;
use crate::exposition::page::{MetricsWriter, labels, metrics};
use crate::overload::OverloadAction;
use crate::stats::WorkerStats;
use crate::totals::overload_totals;

pub(super) fn traffic(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    let workers = AllWorkers(workers);
    overload(page, workers);
    http2(page, workers);
    http3(page, workers);
    bodies(page, workers);
}

#[derive(Clone, Copy)]
struct AllWorkers<'a>(&'a [Arc<WorkerStats>]);

impl AllWorkers<'_> {
    fn sum(self, counter: impl Fn(&WorkerStats) -> &Counter) -> u64 {
        self.total(|worker| counter(worker).read())
    }

    fn total(self, value: impl Fn(&WorkerStats) -> u64) -> u64 {
        self.0.iter().map(|worker| value(worker)).sum()
    }
}

fn overload(page: &mut MetricsWriter, workers: AllWorkers<'_>) {
    let totals = overload_totals(workers.0);
    metrics! { page;
        /// Use of a resource relative to its limit (1: limit reached), the highest of all workers.
        Gauge "weir_overload_pressure_ratio" => for (resource, pressure) in &totals.pressure {
            page.thousandths(&labels(&[("resource", resource)]), (pressure * 1e3).round() as u64);
        };
        /// Workers on which an overload action is active.
        Gauge "weir_overload_action_workers" => for &action in OverloadAction::VARIANTS {
            let active = workers.total(|worker| worker.overload.on[action as usize].read().into());
            page.sample_by("", "action", action.name(), active);
        };
        /// Times a worker started an overload action.
        Counter "weir_overload_actions_total" => for &action in OverloadAction::VARIANTS {
            let begun = workers.sum(|worker| &worker.overload.begun[action as usize]);
            page.sample_by("", "action", action.name(), begun);
        };
        /// Connections shed because of overload, by method.
        Counter "weir_overload_shed_total" => page.by("how", totals.shed);
    }
}

fn http2(page: &mut MetricsWriter, workers: AllWorkers<'_>) {
    metrics! { page;
        /// Events that use up the abuse budget of an HTTP/2 connection.
        Counter "weir_http2_abuse_total" => page.by("event", [
            ("cancelled_stream", workers.sum(|worker| &worker.http2.cancelled_streams)),
            ("refused_stream", workers.sum(|worker| &worker.http2.refused_streams)),
            ("stream_error", workers.sum(|worker| &worker.http2.stream_errors)),
            ("useless_frame", workers.sum(|worker| &worker.http2.useless_frames)),
        ]);
        /// HTTP/2 connections ended because the other end exceeded a limit or violated the
        /// protocol.
        Counter "weir_http2_connection_errors_total" => page.by("reason", [
            ("limit", workers.sum(|worker| &worker.http2.exceeded_limits)),
            ("protocol", workers.sum(|worker| &worker.http2.protocol_errors)),
        ]);
    }
}

fn http3(page: &mut MetricsWriter, workers: AllWorkers<'_>) {
    metrics! { page;
        /// Open HTTP/3 connections.
        Gauge "weir_http3_connections" =>
            page.value(workers.total(|worker| worker.http3.connections.read().into()));
        /// Times that the client of a QUIC connection has moved to another address or port.
        Counter "weir_http3_address_changes_total" =>
            page.value(workers.sum(|worker| &worker.http3.address_changes));
        /// QUIC packets that were sent and never acknowledged.
        Counter "weir_http3_packets_lost_total" =>
            page.value(workers.sum(|worker| &worker.http3.lost));
        /// Panics in QUIC or HTTP/3. Each is a defect, and ends the QUIC connections of a worker.
        Counter "weir_http3_panics_total" => page.value(workers.sum(|worker| &worker.http3.panics));
        /// New clients that were asked to prove their address, because many handshakes were open.
        Counter "weir_http3_retries_total" =>
            page.value(workers.sum(|worker| &worker.http3.retries));
        /// Events that use up the abuse budget of an HTTP/3 connection.
        Counter "weir_http3_abuse_total" => page.by("event", [
            ("cancelled_stream", workers.sum(|worker| &worker.http3.cancelled_streams)),
            ("refused_stream", workers.sum(|worker| &worker.http3.refused_streams)),
            ("stream_error", workers.sum(|worker| &worker.http3.stream_errors)),
            ("useless_frame", workers.sum(|worker| &worker.http3.useless_frames)),
        ]);
        /// HTTP/3 connections ended because the client exceeded a limit or violated the protocol.
        Counter "weir_http3_connection_errors_total" => page.by("reason", [
            ("limit", workers.sum(|worker| &worker.http3.exceeded_limits)),
            ("protocol", workers.sum(|worker| &worker.http3.protocol_errors)),
        ]);
        /// QUIC handshakes that have ended.
        Counter "weir_http3_handshakes_total" => page.by("result", [
            ("completed", workers.sum(|worker| &worker.http3.handshakes_completed)),
            ("failed", workers.sum(|worker| &worker.http3.handshakes_failed)),
            ("refused", workers.sum(|worker| &worker.http3.handshakes_refused)),
        ]);
        /// UDP datagrams of QUIC that this machine has dropped.
        Counter "weir_http3_packets_dropped_total" => page.by("reason", [
            ("handshake_backlog", workers.sum(|worker| &worker.http3.dropped_by_backlog)),
            ("invalid_address", workers.sum(|worker| &worker.http3.dropped_by_address)),
            ("send_failed", workers.sum(|worker| &worker.http3.dropped_by_send)),
            ("socket_full", workers.sum(|worker| &worker.http3.dropped_by_socket)),
            ("unknown_id", workers.sum(|worker| &worker.http3.dropped_as_foreign)),
        ]);
        /// UDP datagrams of QUIC.
        Counter "weir_http3_packets_total" => page.by("direction", [
            ("received", workers.sum(|worker| &worker.http3.received)),
            ("sent", workers.sum(|worker| &worker.http3.sent)),
        ]);
    }
}

/// Writes the metrics of mirrors, buffering and compression.
fn bodies(page: &mut MetricsWriter, workers: AllWorkers<'_>) {
    metrics! { page;
        /// Requests chosen for a mirror: those whose copy was sent, and the others by reason.
        Counter "weir_mirror_requests_total" => page.by("result", [
            ("no_backend", workers.sum(|worker| &worker.mirror.no_backend)),
            ("outdated", workers.sum(|worker| &worker.mirror.outdated)),
            ("overload", workers.sum(|worker| &worker.mirror.overload)),
            ("sent", workers.sum(|worker| &worker.mirror.sent)),
            ("too_large", workers.sum(|worker| &worker.mirror.too_large)),
        ]);
        /// Space that buffered bodies take.
        Gauge "weir_buffer_bytes" => page.by("place", [
            ("file", workers.sum(|worker| &worker.buffering.file_bytes)),
            ("memory", workers.sum(|worker| &worker.buffering.memory_bytes)),
        ]);
        /// Failed reads and writes of buffer files, and bodies that found no space.
        Counter "weir_buffer_failures_total" => page.by("reason", [
            ("file_error", workers.sum(|worker| &worker.buffering.file_errors)),
            ("no_space", workers.sum(|worker| &worker.buffering.full)),
        ]);
        /// Bytes of bodies written to buffer files.
        Counter "weir_buffer_written_bytes_total" =>
            page.value(workers.sum(|worker| &worker.buffering.written_bytes));
        /// Responses that were compressed, or skipped because a worker had too much to compress.
        Counter "weir_compression_responses_total" => page.by("result", [
            ("gzip", workers.sum(|worker| &worker.compression.gzip)),
            ("skipped", workers.sum(|worker| &worker.compression.skipped)),
            ("zstd", workers.sum(|worker| &worker.compression.zstd)),
        ]);
        /// Bytes of response bodies before and after compression.
        Counter "weir_compression_bytes_total" => page.by("side", [
            ("in", workers.sum(|worker| &worker.compression.bytes_in)),
            ("out", workers.sum(|worker| &worker.compression.bytes_out)),
        ]);
    }
}
