//! The end of a gRPC call, which has its result in the trailers.

use weir_balance::backends::availability::ExchangeResult;
use weir_base::fault::Fault;
use weir_http::grpc::{GrpcStatus, http_status, trailing_status, write_end};
use weir_runtime::driver::Driver;
use weir_telemetry::outcome::Outcome;

use super::dispatch::end_attempts;
use super::reply::Reply;
use crate::context::WorkerContext;
use crate::exchange::{ClientBytes, Exchange, Phase};

/// Records the result of a call whose response ends with these chunks.
#[cold]
pub(super) fn record_end<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    chunks: &[u8],
) {
    if exchange.response().body().is_done() && exchange.summary().call_status.is_none() {
        let status = trailing_status(chunks).map_or(200, http_status);
        exchange.set_call_status(Some(status));
        let outcome = Outcome::from_status(status);
        if outcome != Outcome::Served {
            exchange.attempts_mut().judge(outcome, cx.conns.clock.now);
        }
        cx.record_result(exchange, ExchangeResult::from_status(status));
    }
}

/// Ends the response to a gRPC call that has broken off, with a result in its trailers: clients do
/// not retry a call whose stream was merely reset. Returns false if the exchange is no call, or if
/// its client has left or does not read.
#[cold]
pub(super) fn end_call<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    fault: Fault,
) -> bool {
    let is_relaying =
        matches!(exchange.phase(), Phase::Relaying) && !exchange.response().is_verbatim();
    let is_unreachable = fault == Fault::ClientAborted
        || fault == Fault::ClientTimeout && cx.conns.is_sending(exchange.client());
    if exchange.info().grpc.is_none() || !is_relaying || is_unreachable || exchange.is_detached() {
        return false;
    }
    end_attempts(cx, exchange, fault);
    exchange.response_queued();
    exchange.set_fault(fault);
    let mut end = Vec::new();
    write_failure(&mut end, fault);
    exchange.send_to_client(&mut cx.conns, cx.worker, ClientBytes::Bytes(&end));

    true
}

/// Appends the end of a response that has begun, with the result for `fault` in its trailers.
pub(super) fn write_failure(out: &mut Vec<u8>, fault: Fault) {
    write_end(out, reply_status(&Reply::from(fault)), fault.name());
}

/// Returns the result of a call that weir responds to itself. UNAVAILABLE permits the client to try
/// again, so it is not used when the backend may have processed the call.
pub(crate) fn reply_status(reply: &Reply) -> GrpcStatus {
    match reply.fault {
        Fault::ClientTimeout | Fault::DeadlineExceeded | Fault::UpstreamTimeout => {
            GrpcStatus::DeadlineExceeded
        }
        Fault::UpstreamBadResponse => GrpcStatus::Internal,
        // A gRPC client cannot follow a redirect to a login page.
        Fault::Unauthorized if reply.status < 400 => GrpcStatus::Unauthenticated,
        _ => GrpcStatus::from_http(reply.status),
    }
}
