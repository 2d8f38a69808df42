//! Requests whose body is received before they get a backend (`request_buffering`).
//!
//! In `Phase::Buffering` a request holds no permit and no place in a queue, and no backend knows
//! of it. The phase ends in one of two ways:
//!
//! - **The body is complete.** It is kept until the response begins, and every attempt gets it from
//!   its first byte. A chunked body gets a Content-Length, which WSGI and PHP need.
//! - **The body reaches its limit, finds no space, or loses it.** The client is not read until the
//!   backend has got what is there. Then the buffer is freed, and the rest passes as it arrives.

use weir_balance::backends::availability::ClientMark;
use weir_balance::rules::RuleError;
use weir_base::fault::Fault;
use weir_base::limits::BUFFER_BYTES;
use weir_http::with_length;
use weir_runtime::driver::Driver;
use weir_runtime::fs::buffer_files::FileJob;

use super::dispatch::Dispatcher;
use super::request::{with_proxy_header, write_head};
use super::route::incoming_request::IncomingRequest;
use super::route::reroute;
use super::step::Step;
use crate::context::WorkerContext;
use crate::exchange::flow::Progress;
use crate::exchange::{BufferedFraming, BufferedRequest, DispatchReason, Exchange};
use crate::journal::trace::Trace;
use crate::transport::spool::BodyGrowth;
use crate::upstreams::stateful::StatefulKey;

/// Number of bytes of a body that are buffered if a backend may pass its request on.
const REDIRECTED_BYTES: u64 = 64 * 1024;

/// Returns how much of its body a request must have before it gets a backend; `None` if it gets one
/// at once. `received` bytes have arrived, including the head.
#[cold]
pub(super) fn request_buffer_limit(exchange: &Exchange, received: usize) -> Option<u64> {
    let group = exchange.placement().group()?;
    let for_route = exchange
        .matched_route()
        .and_then(|route| route.bodies.request_buffering);
    let configured = for_route
        .or(group.config().request_buffering)
        .and_then(|limit| Some(limit.0?.0));
    let may_be_redirected = exchange
        .placement()
        .stateful()
        .is_some_and(StatefulKey::follows_redirects);
    let limit = configured.max(may_be_redirected.then_some(REDIRECTED_BYTES))?;
    let length = exchange.request().body().remaining();
    let total = length.map(|length| length.saturating_add(exchange.summary().bytes_received));
    let is_here = received <= BUFFER_BYTES && total.is_some_and(|total| total <= received as u64);
    let is_buffered = (may_be_redirected || !is_here)
        && !exchange.is_duplex()
        && !exchange.request().body().is_oversized();
    is_buffered.then_some(limit)
}

/// Begins to buffer a request that was routed to a group.
#[cold]
pub(crate) fn begin<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    trace: Option<Trace>,
    limit: u64,
) -> Result<(), RuleError> {
    let client = exchange.client();
    exchange.send_continue(&mut cx.conns, cx.worker);
    let request = IncomingRequest {
        head: &request.head.without_expectation(),
        ..*request
    };
    let peer = cx.conns.remember_address(client);
    let mark = ClientMark::from(exchange.info().named_client.or(peer));
    let head = write_head(&request, exchange, trace, || peer)?;
    // The buffer counts the body from here on.
    exchange.original_mut().release_memory();
    exchange.begin_buffering(BufferedRequest::new(head, client, mark, limit));
    Ok(())
}

/// Continues to buffer after bytes have arrived, or a job of the file has finished.
#[cold]
pub(super) fn advance<D: Driver>(
    cx: &mut WorkerContext<D>,
    dispatcher: &mut Dispatcher,
    exchange: &mut Exchange,
) -> Step {
    if !exchange.has_request()
        && let Some(request) = exchange.request_mut().buffered_mut()
        && request.make_room(&mut cx.conns) != BodyGrowth::Denied
    {
        return Step::Continue(Progress::Request);
    }
    pass_on(cx, dispatcher, exchange)
}

/// Gives a request to a backend, with as much of its body as has arrived.
pub(super) fn pass_on<D: Driver>(
    cx: &mut WorkerContext<D>,
    dispatcher: &mut Dispatcher,
    exchange: &mut Exchange,
) -> Step {
    end_buffering(cx, exchange);
    cx.journal.forwarded.requests += 1;
    if reroute::is_outdated(cx, exchange) {
        reroute::suspend(exchange, cx.conns.clock.now.micros);
        return Step::Reroute;
    }
    Step::dispatched(dispatcher.dispatch(cx, exchange, DispatchReason::NewRequest))
}

/// Decides the framing of the body, and completes the head.
fn end_buffering<D: Driver>(cx: &mut WorkerContext<D>, exchange: &mut Exchange) {
    exchange.end_buffering(&mut cx.conns);
    if let Some(request) = exchange.request_mut().buffered_mut() {
        let head = request.take_head();
        set_head(cx, exchange, head);
    }
}

/// Sets the head for the backends. After the buffering has ended, it gets the framing of the body
/// and the PROXY header.
pub(crate) fn set_head<D: Driver>(
    cx: &WorkerContext<D>,
    exchange: &mut Exchange,
    mut head: Vec<u8>,
) {
    if let Some(framing) = exchange
        .request()
        .buffered()
        .and_then(BufferedRequest::framing)
    {
        if let BufferedFraming::Length(length) = framing {
            head = with_length(&head, length);
        }
        head = with_proxy_header(cx, exchange, head);
        // The buffer of an incomplete request may be freed before a backend has taken its bytes.
        exchange.original_mut().set_written(head.len());
        if let BufferedFraming::FirstChunk(length) = framing {
            head.extend(format!("{length:x}\r\n").bytes());
        }
    }
    if let Some(request) = exchange.request_mut().buffered_mut() {
        request.set_head(head);
    }
}

/// Takes back a finished job of the file of a buffered request.
pub(super) fn job_finished<D: Driver>(
    cx: &mut WorkerContext<D>,
    dispatcher: &mut Dispatcher,
    exchange: &mut Exchange,
    job: FileJob,
) -> Step {
    if let Some(request) = exchange.request_mut().buffered_mut()
        && request.job_finished(&mut cx.conns, job).is_err()
    {
        return Step::respond(Fault::Overload);
    }
    if exchange.is_buffering() {
        return advance(cx, dispatcher, exchange);
    }
    Step::Continue(Progress::Request)
}
