//! Requests whose body is received before they get a backend (`request_buffering`).
//!
//! In [`Phase::Buffering`] a request holds no permit and no place in a queue, and no backend knows
//! of it. The phase ends in one of two ways:
//!
//! - **The body is complete.** It is kept until the response begins, and every attempt gets it from
//!   its first byte. A chunked body gets a Content-Length, which WSGI and PHP need.
//! - **The body reaches its limit, or finds no space.** The client is not read until the backend
//!   has got what is there. Then the buffer is freed, and the rest passes as it arrives.

use std::io::IoSlice;
use std::time::Duration;

use weir_balance::backends::availability::ClientMark;
use weir_base::fault::Fault;
use weir_base::limits::{BUFFER_BYTES, BUFFERED_RATE_GRACE, BUFFERED_RATE_MIN};
use weir_base::slab::Key;
use weir_base::ticks::ticks;
use weir_http::{BodyFraming, with_length};
use weir_runtime::buffer_files::FileJob;
use weir_runtime::driver::Driver;

use super::Http;
use super::client::{keep_rest, request_progress, resume_client, take_body};
use super::reply::Reply;
use super::request::{with_proxy_header, write_head};
use super::route::incoming_request::IncomingRequest;
use super::route::reroute;
use crate::exchange::{BufferedFraming, BufferedRequest, DispatchReason, Exchange, Phase};
use crate::journal::trace::Trace;
use crate::parts::Parts;
use crate::transport::backlog::{self, send_now};
use crate::transport::read_buffer::Input;
use crate::transport::spool::{BodyBuffer, BodyGrowth};
use crate::transport::{ExchangeId, Next, Role, Roles};

/// Maximum number of blocks in one system call, after which other connections are served.
const BLOCKS_AT_ONCE: usize = 32;

/// Returns how much of its body a request must have before it gets a backend; `None` if it gets one
/// at once. `received` bytes have arrived, including the head.
#[cold]
pub(crate) fn limit_of(exchange: &Exchange, received: usize) -> Option<u64> {
    let group = exchange.placement().group()?;
    let of_route = exchange.matched_route().and_then(|it| it.request_buffering);
    let limit = of_route.or(group.config.request_buffering)?;
    let length = exchange.request.remaining();
    let total = length.map(|length| length.saturating_add(exchange.outcome().bytes_received));
    let is_here = received <= BUFFER_BYTES && total.is_some_and(|total| total <= received as u64);
    // These may wait for the response before they send all of their body.
    let is_duplex = exchange.info().wants_upgrade || exchange.info().grpc.is_some();
    let is_buffered = !is_here && !is_duplex && !exchange.request.is_oversized();
    Some(limit.0.filter(|_| is_buffered)?.0)
}

/// Begins to buffer a request that was routed to a group.
#[cold]
pub(crate) fn begin<D: Driver>(
    parts: &mut Parts<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    trace: Option<Trace>,
    limit: u64,
) {
    let client = exchange.client();
    exchange.send_continue(&mut parts.conns, parts.worker);
    let request = IncomingRequest {
        head: &request.head.without_expectation(),
        ..*request
    };
    let peer = parts.conns.remember_address(client);
    let mark = ClientMark::from(exchange.info().named_client.or(peer));
    exchange.buffered = Some(Box::new(BufferedRequest {
        head: write_head(&request, exchange, trace, || peer),
        body: BodyBuffer::new(client, mark, limit),
        framing: None,
        limit,
        upstream: None,
    }));
    exchange.request.set_output(BodyFraming::Raw);
    exchange.begin_buffering();
}

/// Adds the bytes of `input` after the first `used` ones to the body.
#[cold]
pub(crate) fn receive<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    input: Input,
    used: usize,
) {
    let Some(exchange) = http.exchanges.at(id) else {
        return input.give_back(&mut parts.conns);
    };
    match input {
        Input::Received(mut segment) if exchange.request.is_verbatim() => {
            segment.advance(used);
            take_body(parts, exchange, &mut segment);
            match &mut exchange.buffered {
                Some(request) => request.body.push(segment, parts.conns.driver.buffers()),
                None => parts.conns.give_back(segment),
            }
        }
        input => {
            let (bytes, mut content) = (&input.bytes()[used..], Vec::new());
            let taken = match exchange.request.transcode(bytes, &mut content) {
                Ok(taken) => taken,
                Err(refusal) => {
                    input.give_back(&mut parts.conns);
                    return http.respond(parts, id, Reply::from(refusal));
                }
            };
            exchange.count_received(taken);
            if let Some(request) = &mut exchange.buffered {
                (request.body.tail).extend(&content, parts.conns.driver.buffers());
            }
            keep_rest(parts, exchange.client(), input, used + taken);
        }
    }
    advance(http, parts, id);
}

/// Continues after bytes have arrived, or a job of the file has finished.
pub(super) fn advance<D: Driver>(http: &mut Http, parts: &mut Parts<D>, id: ExchangeId) {
    let Some(exchange) = http.exchanges.at(id) else {
        return;
    };
    if !matches!(exchange.phase(), Phase::Buffering) {
        return request_progress(parts, exchange);
    }
    let (client, conns) = (exchange.client(), &mut parts.conns);
    if !exchange.has_request() && is_too_slow(exchange, conns.clock.now.micros) {
        return http.respond(parts, id, Reply::from(Fault::ClientTimeout));
    }
    conns.set_deadline(client, exchange.client_timeout());
    if !exchange.has_request()
        && let Some(request) = &mut exchange.buffered
        && request.body.len() < request.limit
    {
        match (request.body).make_room(&mut conns.store, conns.driver.buffers()) {
            BodyGrowth::Permitted => return conns.resume_reading(client),
            BodyGrowth::AfterWrite => return conns.pause_reading(client),
            BodyGrowth::Denied => {}
        }
    }
    end_buffering(parts, exchange);
    parts.journal.forwarded.requests += 1;
    if reroute::is_outdated(parts, exchange) {
        reroute::suspend(parts, exchange);
        request_progress(parts, exchange);
        return reroute::route_again(http, parts, id);
    }
    exchange.end_buffering();
    let reason = DispatchReason::NewRequest;
    match http.dispatcher.dispatch(parts, exchange, reason) {
        Ok(()) => request_progress(parts, exchange),
        Err(fault) => http.respond(parts, id, Reply::from(fault)),
    }
}

/// Reports whether a body arrives so slowly that it only seems to be meant to occupy space.
fn is_too_slow(exchange: &Exchange, now_micros: u64) -> bool {
    let micros = now_micros.saturating_sub(exchange.outcome().times.started);
    let earned = exchange.request.bytes() / BUFFERED_RATE_MIN;
    let late = Duration::from_secs((micros / 1_000_000).saturating_sub(earned));
    late > BUFFERED_RATE_GRACE && ticks(late) > exchange.client_timeout()
}

/// Decides the framing of the body, and completes the head.
fn end_buffering<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange) {
    let is_complete = exchange.has_request();
    let Some(request) = &mut exchange.buffered else {
        return;
    };
    let length = request.body.len();
    request.framing = Some(if exchange.request.remaining().is_some() {
        BufferedFraming::Declared
    } else if is_complete {
        BufferedFraming::Length(length)
    } else {
        // The chunk is not empty, or the body would have found space.
        exchange.request.set_output(BodyFraming::Chunked);
        let buffers = parts.conns.driver.buffers();
        request.body.tail.extend(b"\r\n", buffers);
        BufferedFraming::FirstChunk(length)
    });
    request.body.count_memory(&parts.conns.store);
    let head = std::mem::take(&mut request.head);
    set_head(parts, exchange, head);
}

/// Sets the head for the backends. After the buffering has ended, it gets the framing of the body
/// and the PROXY header.
pub(crate) fn set_head<D: Driver>(parts: &Parts<D>, exchange: &mut Exchange, mut head: Vec<u8>) {
    if let Some(framing) = exchange
        .buffered
        .as_ref()
        .and_then(|request| request.framing)
    {
        if let BufferedFraming::Length(length) = framing {
            head = with_length(&head, length);
        }
        head = with_proxy_header(parts, exchange, head);
        // The buffer of an incomplete request may be freed before a backend has taken its bytes.
        exchange.original_mut().set_written(head.len());
        if let BufferedFraming::FirstChunk(length) = framing {
            head.extend(format!("{length:x}\r\n").bytes());
        }
    }
    if let Some(request) = &mut exchange.buffered {
        request.head = head;
    }
}

/// Makes the next attempt get the request from its beginning. That is the attempt on the connection
/// `hedge` if there is one, and else the selected one.
#[cold]
pub(crate) fn rewind<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange, hedge: Option<Key>) {
    if let Some(request) = &mut exchange.buffered {
        let conns = &mut parts.conns;
        request.body.rewind(&conns.store, conns.driver.buffers());
        request.upstream = hedge;
        if let Some(upstream) = hedge {
            conns.send_bytes(upstream, &request.head);
        }
        exchange.discards_request = false;
    }
}

/// Sends the next part of the request if its backend has taken the one before, and frees the buffer
/// as soon as no further attempt can need it.
#[cold]
pub(crate) fn send<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange) {
    let selected = exchange.upstream();
    let is_kept = exchange.has_request() && exchange.is_awaiting();
    let Some(request) = &mut exchange.buffered else {
        return;
    };
    if let (None, Some(upstream)) = (request.upstream, selected) {
        request.upstream = Some(upstream);
        parts.conns.send_bytes(upstream, &request.head);
    }
    let mut is_over = false;
    if let Some(upstream) = request.upstream {
        is_over = parts.conns.find_role(upstream).is_none() || parts.conns.is_finished(upstream);
        if !is_over {
            send_part(parts, &mut request.body, upstream);
            is_over = request.body.is_sent();
        }
    }
    if is_over && !is_kept {
        release(parts, exchange);
    }
    if exchange.has_request() || exchange.buffered.is_none() {
        resume_client(parts, exchange.client());
    } else {
        parts.conns.pause_reading(exchange.client());
    }
}

/// Sends as much as a plain socket takes at once, which needs no copy. Then queues a copy of one
/// more block, whose completion shows when the backend takes more.
fn send_part<D: Driver>(parts: &mut Parts<D>, body: &mut BodyBuffer, upstream: Key) {
    let conns = &mut parts.conns;
    if conns.is_flushed(upstream) {
        let blocks = body.unsent().take(BLOCKS_AT_ONCE);
        let slices: Vec<_> = blocks.map(IoSlice::new).collect();
        let sent = send_now(conns, upstream, &slices);
        let slot = conns.upstream(upstream).map(|it| it.slot);
        if let Some(stats) = slot.and_then(|slot| parts.upstreams.stats(slot)) {
            stats.bytes_sent.add(sent as u64);
        }
        body.advance(sent, conns.driver.buffers());
        let block = body.unsent().next().unwrap_or_default();
        conns.send_bytes(upstream, block);
        body.advance(block.len(), conns.driver.buffers());
    }
    body.read_ahead(&mut conns.store, conns.driver.buffers());
}

/// Frees the buffer of a request, if it has one.
#[cold]
pub(crate) fn release<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange) {
    if let Some(request) = exchange.buffered.take() {
        let conns = &mut parts.conns;
        request.body.release(&conns.store, conns.driver.buffers());
    }
}

/// Returns a finished job to its body. If that is a response, returns its client's connection with
/// the next step for it.
#[cold]
pub(crate) fn job_finished<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    job: FileJob,
) -> Option<(Key, Next)> {
    let (client, conns) = (job.owner, &mut parts.conns);
    let exchange = match conns.find_role(client) {
        Some(Role::Client(client)) => client.exchange.and_then(|id| http.exchanges.at(id)),
        _ => None,
    };
    let Some(exchange) = exchange else {
        job.blocks.into_iter().for_each(|it| conns.give_back(it));
        return None;
    };
    let id = exchange.id();
    let request = exchange.buffered.as_mut().map(|request| &mut request.body);
    let result = if let Some(body) = request.filter(|body| body.owns(&job)) {
        let result = body.job_finished(job, &mut conns.store, conns.driver.buffers());
        result.map(|()| {
            advance(http, parts, id);
            None
        })
    } else {
        backlog::job_finished(conns, job).map(|next| Some((client, next)))
    };
    result.unwrap_or_else(|_| {
        http.respond(parts, id, Reply::from(Fault::Overload));
        None
    })
}
