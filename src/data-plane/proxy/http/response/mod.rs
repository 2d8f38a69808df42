//! Responses on their way to clients: those of the backends, and weir's own.
//!
//! The head of a response is checked and written anew; interim responses pass through; a 101 turns
//! both connections into a tunnel, but only if the request asked for it. The body is streamed:
//! unchanged if its framing can stay, otherwise decoded and encoded again. The end of a response is
//! the end of its exchange.

pub(crate) mod filter;
pub(crate) mod head;
pub(crate) mod legacy;
pub(crate) mod slow_clients;

use weir_balance::backends::availability::ExchangeResult;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_http::{FieldStorage, NoHead, parse_response};
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;
use weir_telemetry::access_log::Readers;

use self::head::{ResponseOutcome, begin_response, interim_response};
use self::legacy::read_again;
use super::client::{
    can_finish_early, end_attempts, is_last_request, linger, request_progress, send_local_reply,
};
use super::dispatch::events::{carry_out, on_event};
use super::grpc::record_end;
use super::reply::{ConfiguredReply, Reply, write_reply};
use super::route::incoming_request::{HeadView, IncomingRequest};
use super::{Http, compressor};
use crate::exchange::detached::is_too_long;
use crate::exchange::{
    Action, ClientBytes, Event, Exchange, Persistence, Phase, RefusalCause, ResponseEnd, Switched,
    response_head_limits,
};
use crate::parts::Parts;
use crate::transport::read_buffer::Input;
use crate::transport::{ExchangeId, Role, Roles, SendQueue, backlog};

impl Http {
    /// Handles bytes from a backend. Returns a tunnel if they open one.
    #[inline(always)]
    pub(crate) fn upstream_bytes<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        key: Key,
        segment: Segment,
    ) -> Option<Box<Switched>> {
        let Some(upstream) = parts.conns.upstream(key) else {
            parts.conns.give_back(segment);
            return None;
        };
        if let Some(stats) = parts.upstreams.stats(upstream.slot) {
            stats.bytes_received.add(segment.len() as u64);
        }
        let is_first = upstream.stash.is_empty();
        let Some(id) = upstream.exchange else {
            let is_closing = upstream.closing;
            parts.conns.give_back(segment);
            if !is_closing {
                // Unsolicited bytes could be taken for the response to the next request.
                parts.upstreams.close(&mut parts.conns, key);
            }
            return None;
        };
        let Some(exchange) = self.exchanges.at(id) else {
            parts.conns.give_back(segment);
            return None;
        };
        exchange.attempts_mut().select(key);
        match exchange.phase() {
            Phase::Awaiting if is_first => {
                return self.read_response(parts, id, key, Input::Received(segment));
            }
            Phase::Awaiting => return self.further_response_head(parts, id, key, segment),
            Phase::Relaying => self.response_body(parts, id, key, segment),
            Phase::Buffering | Phase::Queued(_) | Phase::Done => parts.conns.give_back(segment),
        }
        None
    }

    /// Handles a further part of a response head.
    #[cold]
    fn further_response_head<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        key: Key,
        segment: Segment,
    ) -> Option<Box<Switched>> {
        let group = self
            .exchanges
            .at(id)
            .and_then(|exchange| exchange.placement().group());
        let head_max = group.map_or(0, |group| group.head_bytes_max);
        let upstream = parts.conns.upstream(key)?;
        let is_complete = upstream.stash.append_to_head(segment.bytes(), head_max);
        let stash = is_complete.then(|| upstream.stash.take());
        parts.conns.give_back(segment);
        self.read_response(parts, id, key, Input::Gathered(stash?))
    }

    /// Reads the head of a response, and the interim responses before it.
    #[inline(always)]
    pub(crate) fn read_response<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        key: Key,
        mut input: Input,
    ) -> Option<Box<Switched>> {
        let mut used = 0;
        loop {
            match self.response_head(parts, id, &input.bytes()[used..]) {
                ResponseOutcome::Final(head, length) => {
                    self.forward_response(parts, id, key, head, input, used + length);
                    return None;
                }
                ResponseOutcome::Interim(length) => used += length,
                ResponseOutcome::Again => {
                    input.give_back(&mut parts.conns);
                    return None;
                }
                ResponseOutcome::Partial => {
                    let rest = input.into_rest(used, &mut parts.conns);
                    parts.conns.upstream(key)?.stash = rest;
                    // Interim responses may have filled the queue of a client that does not read.
                    if parts.conns.is_congested(self.exchanges.at(id)?.client()) {
                        parts.conns.pause_reading(key);
                    }
                    return None;
                }
                ResponseOutcome::Switched(head, length) => {
                    let early = input.bytes()[used + length..].to_vec();
                    input.give_back(&mut parts.conns);
                    return self.switch(parts, id, key, &head, early);
                }
                ResponseOutcome::Bad(_) if input.lower_version(used) => {}
                ResponseOutcome::Bad(reason) => {
                    let rest = input.into_rest(used, &mut parts.conns);
                    return read_again(self, parts, id, key, rest, reason);
                }
            }
        }
    }

    #[inline(always)]
    pub(crate) fn response_head<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        bytes: &[u8],
    ) -> ResponseOutcome {
        let Some(exchange) = self.exchanges.at(id) else {
            return ResponseOutcome::Again;
        };
        let limits = response_head_limits(exchange);
        let mut storage = FieldStorage::new();
        let parsed = parse_response(bytes, &limits, &mut storage);
        let head = match &parsed {
            Ok(head) => head,
            Err(NoHead::Partial) => return ResponseOutcome::Partial,
            Err(NoHead::Refused(refusal)) => return ResponseOutcome::Bad(refusal.reason),
        };
        // This includes 101 (Switching Protocols).
        if unlikely(head.status() < 200) {
            return interim_response(parts, exchange, head);
        }
        let status = head.status();
        let event = Event::Answered { status };
        let action = exchange.on_event(event);
        if unlikely(action != Action::Continue)
            && carry_out(self, parts, id, event, action, SendQueue::default())
        {
            return ResponseOutcome::Again;
        }
        match self.exchanges.at(id) {
            Some(exchange) => {
                let written = begin_response(parts, &self.compressor, exchange, head);
                ResponseOutcome::Final(written, head.head_len())
            }
            None => ResponseOutcome::Again,
        }
    }

    /// Sends the head of a response with the body bytes after the first `used` ones of `input`.
    #[inline(always)]
    pub(crate) fn forward_response<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        key: Key,
        head: Vec<u8>,
        input: Input,
        used: usize,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return input.give_back(&mut parts.conns);
        };
        match input {
            Input::Received(mut segment) if exchange.response().is_verbatim() => {
                segment.advance(used);
                let end = exchange.response_mut().cut(&mut segment);
                exchange.send_to_client(
                    &mut parts.conns,
                    parts.worker,
                    ClientBytes::Message(&head, segment),
                );
                self.response_progress(parts, id, key, end);
            }
            input => {
                let body = &input.bytes()[used..];
                self.encode_response(parts, id, key, head, body);
                input.give_back(&mut parts.conns);
            }
        }
    }

    fn response_body<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        key: Key,
        mut segment: Segment,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return parts.conns.give_back(segment);
        };
        if !exchange.response().is_verbatim() {
            self.encode_response(parts, id, key, Vec::new(), segment.bytes());
            return parts.conns.give_back(segment);
        }
        let end = exchange.response_mut().cut(&mut segment);
        exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Block(segment));
        self.response_progress(parts, id, key, end);
    }

    /// Encodes the body bytes in `input` for the client, and sends them behind `out`.
    fn encode_response<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        key: Key,
        mut out: Vec<u8>,
        input: &[u8],
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        let result = exchange.response_mut().push(input, &mut out);
        if let Some(body) = unlikely(exchange.response_mut().compressed_mut()) {
            self.compressor.enqueue(id, body);
        }
        if unlikely(exchange.info().grpc.is_some()) {
            record_end(parts, exchange, &out);
        }
        exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Bytes(&out));
        match result {
            Ok(end) => {
                if end == ResponseEnd::Pending && exchange.response().is_full() {
                    parts.conns.pause_reading(key);
                }
                self.response_progress(parts, id, key, end);
            }
            Err(refusal) => {
                exchange.set_refusal(RefusalCause::Response(refusal.reason));
                on_event(self, parts, id, Event::BrokeOff(Fault::UpstreamBadResponse));
            }
        }
    }

    /// Continues after a part of a response was queued: finishes the response if it is complete,
    /// else sets the deadline and pauses reading from the backend if necessary.
    #[inline(always)]
    pub(crate) fn response_progress<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        key: Key,
        end: ResponseEnd,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        if end != ResponseEnd::Pending {
            return self.response_done(parts, id, end == ResponseEnd::Clean);
        }
        let client = exchange.client();
        parts
            .conns
            .set_deadline(client, exchange.response_timeout());
        if unlikely(exchange.is_detached()) {
            if is_too_long(exchange, parts.conns.clock.now.micros) {
                self.abort(parts, id, Fault::ClientAborted);
            }
        } else if exchange.response().permits_splice()
            && parts.conns.can_splice(key, client)
            && !backlog::exists(&parts.conns, client)
        {
            parts.conns.start_transfer(key);
            self.slow_clients.plan(&parts.conns, exchange);
        } else if self.slow_clients.must_pause(&mut parts.conns, exchange) {
            parts.conns.pause_reading(key);
        }
    }

    /// Handles a response that needs nothing more of its backend, whose connection may serve the
    /// next request.
    #[inline(always)]
    pub(crate) fn response_done<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        is_clean: bool,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        if let Some(attempt) = &exchange.placement().attempt
            && let Some(group) = exchange.placement().group()
        {
            group.succeeded(attempt.backend, ExchangeResult::Whole);
        }
        // A request that is still buffered was not sent completely.
        let is_cut = unlikely(exchange.request().is_buffered());
        if is_cut {
            exchange.request_mut().release(&mut parts.conns);
        }
        let is_reusable = is_clean
            && !is_cut
            && exchange.has_request()
            && !unlikely(exchange.has_unexpected_body())
            && !parts.listeners.is_draining();
        if let Some(upstream) = exchange.placement_mut().end_attempt(parts.worker) {
            let placement = exchange.placement();
            parts
                .upstreams
                .take_back(&mut parts.conns, upstream, placement, is_reusable);
        }
        if unlikely(exchange.response().compressed().is_some())
            && compressor::content_ended(parts, &mut self.compressor, exchange)
        {
            return;
        }
        if response_queued(parts, exchange) {
            self.finish(parts, id);
        }
    }

    /// Records the exchange whose response was sent, then starts the next one or closes the
    /// connection.
    pub(crate) fn finish<D: Driver>(&mut self, parts: &mut Parts<D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.remove(id) else {
            return;
        };
        let key = exchange.client();
        parts.conns.cancel_transfer(key);
        let Some(client) = parts.conns.client(key) else {
            return;
        };
        client.exchange = None;
        client.forget_authentication();
        client.requests = client.requests.saturating_add(1);
        let is_last = exchange.persistence().is_over();
        let is_unread = unlikely(is_last) && client.has_unread_input(&exchange);
        self.record(parts, exchange);
        if !unlikely(is_last) {
            return self.next_request(parts, key);
        }
        if is_unread && !parts.conns.has_ended(key) {
            linger(parts, key)
        } else {
            parts.close_client(key, None)
        }
    }

    /// Counts and logs a finished exchange.
    #[inline(always)]
    fn record<D: Driver>(&mut self, parts: &mut Parts<D>, mut exchange: Box<Exchange>) {
        parts.record(&mut exchange);
        self.exchanges.recycle(exchange);
    }

    /// Queues a response of weir's own, or closes the client's connection if a response has already
    /// begun, so that the client cannot take it for complete.
    #[cold]
    pub(crate) fn respond<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        mut reply: Reply,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        if reply.fault == Fault::NoBackend
            && let Some(group) = exchange.placement().group()
            && group.backends.is_empty()
        {
            reply.status = group.config.empty_status.unwrap_or(reply.status);
        }
        if let Some(cause) = reply.refusal {
            exchange.set_refusal(cause);
        }
        if !exchange.is_awaiting() || exchange.is_detached() {
            return self.abort(parts, id, reply.fault);
        }
        end_attempts(parts, exchange, reply.fault);
        let (client, now) = (exchange.client(), parts.conns.clock.now);
        exchange.replied(reply.status, now.micros);
        exchange.set_fault(reply.fault);
        if reply.close || is_last_request(parts, client) {
            exchange.end_keep_alive();
        }
        // Jitter for `Retry-After`. The client's index makes it differ between clients that are
        // answered in the same iteration, for which `now` is the same.
        let chance = (now.micros ^ u64::from(client.index())).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let date = parts.conns.clock.date();
        let bytes = write_reply(exchange, &reply, now.unix_micros(), chance, &date);
        send_local_reply(parts, exchange, &bytes);
    }

    /// Queues the response that the configuration gives to a request.
    #[cold]
    pub(crate) fn respond_locally<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        request: &IncomingRequest<'_, '_, '_>,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        let view = HeadView::new(request, &parts.conns);
        let mut reply = match ConfiguredReply::of(request.listener, exchange, &view) {
            Ok(reply) => reply,
            Err(refusal) => return self.respond(parts, id, refusal),
        };
        let client = exchange.client();
        let has_route = exchange.info().route.is_some();
        if !has_route {
            exchange.log_mut().readers = Readers::NONE;
        }
        let is_monitor = !has_route && reply.page.is_none();
        let is_ready = !parts.listeners.ends_after_request(exchange.info().listener)
            && parts.conns.stats.not_ready.read() == 0;
        if is_monitor && !is_ready {
            reply.status = 503;
        }
        exchange.replied(reply.status, parts.conns.clock.now.micros);
        if is_last_request(parts, client) {
            exchange.end_keep_alive();
        }
        let bytes = reply.write(exchange, &parts.conns.clock.date());
        send_local_reply(parts, exchange, &bytes);
    }

    /// Ends an exchange without a (complete) response.
    #[cold]
    pub(crate) fn abort<D: Driver>(&mut self, parts: &mut Parts<D>, id: ExchangeId, fault: Fault) {
        let Some(mut exchange) = self.exchanges.remove(id) else {
            return;
        };
        let key = exchange.client();
        compressor::send_waiting_head(parts, &mut exchange);
        end_attempts(parts, &mut exchange, fault);
        exchange.aborted(fault, parts.conns.clock.now.micros);
        if exchange.persistence() == Persistence::UntilClose {
            parts.conns.reset_on_close(key);
        }
        self.record(parts, exchange);
        parts.close_client(key, None);
    }

    /// Counts bytes that a transfer took from `source`, and continues the exchange if the transfer
    /// is over.
    pub(crate) fn transferred<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        source: Key,
        count: u64,
        is_over: bool,
    ) {
        if let Some(Role::Upstream(upstream)) = parts.conns.role(source) {
            if let Some(stats) = parts.upstreams.stats(upstream.slot) {
                stats.bytes_received.add(count);
            }
            if let Some(id) = upstream.exchange
                && let Some(exchange) = self.exchanges.at(id)
            {
                exchange.count_spliced_response(count, parts.worker);
                let wait = exchange.response_timeout();
                parts.conns.set_deadline(exchange.client(), wait);
                if is_over {
                    let end = exchange.response().end_if_done(true);
                    self.response_progress(parts, id, source, end);
                } else {
                    self.slow_clients.plan(&parts.conns, exchange);
                }
            }
        } else if let Some(id) = parts
            .conns
            .client(source)
            .and_then(|client| client.exchange)
            && let Some(exchange) = self.exchanges.at(id)
        {
            exchange.count_spliced_request(count);
            if let Some(backend) = exchange.placement().backend() {
                backend.stats.of(parts.worker).bytes_sent.add(count);
            }
            parts.conns.set_deadline(source, exchange.client_timeout());
            if is_over {
                request_progress(parts, exchange);
            }
        }
    }

    /// Returns where the bytes of a transfer from `source` go, and how many may still be moved:
    /// `u64::MAX` for all until its end.
    pub(crate) fn transfer_target<D: Driver>(
        &mut self,
        parts: &Parts<D>,
        source: Key,
    ) -> Option<(Key, u64)> {
        match parts.conns.role(source)? {
            Role::Client(client) => {
                let exchange = self.exchanges.at(client.exchange?)?;
                let left = exchange.request().body().remaining().unwrap_or(0);
                Some((exchange.upstream()?, left))
            }
            Role::Upstream(upstream) => {
                let exchange = self.exchanges.at(upstream.exchange?)?;
                let left = exchange.response().body().remaining().unwrap_or(u64::MAX);
                Some((exchange.client(), left))
            }
            Role::Relay(_) | Role::Carrier(_) | Role::ProxyHeader(_) | Role::Quic(_) => None,
        }
    }

    /// Turns both connections of an exchange into a tunnel.
    fn switch<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        upstream: Key,
        head: &[u8],
        early: Vec<u8>,
    ) -> Option<Box<Switched>> {
        let mut exchange = self.exchanges.remove(id)?;
        let client = exchange.client();
        exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Bytes(head));
        exchange.request_mut().release(&mut parts.conns);
        let ahead = parts.conns.client(client)?.end_http();
        Some(Box::new(Switched {
            client,
            upstream,
            exchange,
            ahead,
            early,
        }))
    }
}

/// Handles a response whose last byte is queued. Returns true if its exchange can end now, and need
/// not wait until that is sent.
#[inline(always)]
pub(crate) fn response_queued<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange) -> bool {
    exchange.response_queued();
    if can_finish_early(parts, exchange) {
        return true;
    }
    let client = exchange.client();
    parts.conns.set_deadline(client, exchange.client_timeout());
    let is_sent = parts.conns.is_flushed(client);
    if !is_sent {
        parts.conns.driver.expedite_completions();
    }
    is_sent
}
