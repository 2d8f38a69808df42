//! gRPC calls, which are requests over HTTP/2.
//!
//! They are routed and balanced like all other requests, each by itself, and their messages pass as
//! a body. Three things are different: weir answers with a `grpc-status`, the client says how long
//! it waits, and the trailers at the end of a response show whether the backend has failed.

use std::time::Duration;

use weir_balance::backends::availability::ExchangeResult;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_base::ticks::ticks;
use weir_http::grpc::{GrpcStatus, http_status, is_grpc, timeout, trailing_status, write_end};
use weir_http::{Framing, RequestHead, ResponseHead};
use weir_runtime::driver::Driver;

use crate::exchange::{Exchange, Phase};
use crate::http::client::end_attempts;
use crate::http::route::Reply;
use crate::parts::Parts;
use crate::upstreams::failures::is_of_backend;

#[derive(Clone, Copy, Debug)]
pub(crate) struct GrpcCall {
    /// When its client stops waiting, in microseconds.
    deadline: Option<u64>,
    /// Its result as an HTTP status, once that was recorded for its backend.
    pub(crate) status: Option<u16>,
}

impl GrpcCall {
    /// Returns the gRPC call, if the request is one.
    #[cold]
    pub(crate) fn of(head: &RequestHead<'_, '_>, began_micros: u64) -> Option<GrpcCall> {
        head.field("content-type").filter(|it| is_grpc(it))?;
        let timeout = head.field("grpc-timeout").and_then(timeout);
        Some(GrpcCall {
            deadline: timeout.map(|timeout| {
                let micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
                began_micros.saturating_add(micros)
            }),
            status: None,
        })
    }

    /// Sets the deadline of this connection to that of the client's call. Only for HTTP/2 streams:
    /// on other connections, the deadline is the connect timeout.
    #[cold]
    pub(crate) fn limit<D: Driver>(self, parts: &mut Parts<D>, upstream: Key) {
        let is_stream = parts
            .conns
            .upstream(upstream)
            .is_some_and(|it| it.is_stream);
        if let Some(deadline) = self.deadline.filter(|_| is_stream) {
            let left = ticks(Duration::from_micros(
                deadline.saturating_sub(parts.conns.clock.now.micros),
            ))
            .max(1);
            parts.conns.set_deadline(upstream, left);
        }
    }

    /// Reports whether the client has stopped waiting.
    pub(crate) fn has_expired(self, now_micros: u64) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now_micros)
    }

    /// Returns the HTTP status that shows whether the backend has failed, or `None` if only the end
    /// of the response will. A half-open probe (`is_probe`) passes with the head, because a call
    /// can last for hours.
    #[cold]
    pub(crate) fn status_in_head(
        &mut self,
        head: &ResponseHead<'_, '_>,
        framing: Framing,
        is_probe: bool,
    ) -> Option<u16> {
        let status = match head.field("grpc-status") {
            _ if head.status() != 200 => head.status(),
            Some(status) => http_status(status),
            None if framing == Framing::Chunked && !is_probe => return None,
            None => 200,
        };
        self.status = Some(status);
        self.status
    }
}

/// Records the result of a call whose response ends with these chunks.
#[cold]
pub(crate) fn record_end<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange, chunks: &[u8]) {
    if let Some(call) = &mut exchange.grpc
        && exchange.response.is_done()
        && call.status.is_none()
    {
        let status = trailing_status(chunks).map_or(200, http_status);
        call.status = Some(status);
        parts.record_result(exchange, ExchangeResult::of_status(status));
    }
}

/// Ends the response to a gRPC call that has broken off, with a result in its trailers: clients do
/// not retry a call whose stream was merely reset. Returns false if the exchange is no call, or if
/// its backend is not to blame.
#[cold]
pub(crate) fn end_call<D: Driver>(
    parts: &mut Parts<D>,
    exchange: &mut Exchange,
    fault: Fault,
) -> bool {
    let is_relaying = matches!(exchange.phase, Phase::Relaying) && !exchange.response.is_verbatim();
    let has_failed = is_of_backend(fault) || fault == Fault::DeadlineExceeded;
    if exchange.grpc.is_none() || !is_relaying || !has_failed || exchange.detached.is_some() {
        return false;
    }
    end_attempts(parts, exchange, fault);
    exchange.phase = Phase::Done;
    exchange.fault = Some(fault);
    let mut end = Vec::new();
    write_end(&mut end, status_of(&Reply::from(fault)), fault.name());
    exchange.count_sent(end.len() as u64, parts.worker);
    parts.conns.send_bytes(exchange.client, &end);
    let timeout = exchange.client_timeout();
    parts.conns.set_deadline(exchange.client, timeout);
    true
}

/// Returns the result of a call that weir answers itself. UNAVAILABLE permits the client to try
/// again, so it is not used when the backend may have processed the call.
pub(crate) fn status_of(reply: &Reply) -> GrpcStatus {
    match reply.fault {
        Fault::DeadlineExceeded | Fault::UpstreamTimeout => GrpcStatus::DeadlineExceeded,
        _ => GrpcStatus::of_http(reply.status),
    }
}
