//! Requests on their way from a client to a backend.
//!
//! `read_head` has the head parsed and routed. Then `begin` starts the exchange of the request, and
//! the [`Dispatcher`] chooses a backend, which gets the request in `forward`.
//!
//! A connection has one exchange at a time. The next request is parsed only after the response
//! before it has been sent, so responses stay in order and a client gets at most one request served
//! in each iteration of the worker's loop, however many it has pipelined.

pub(crate) mod buffering;
pub(crate) mod client;
pub(crate) mod compressor;
mod connection_age;
mod detached;
pub(crate) mod dispatch;
mod grpc;
mod reply;
mod request;
pub(crate) mod response;
pub(crate) mod route;
pub(crate) mod rules;

use std::num::NonZeroU64;
use std::time::Duration;

use weir_balance::admission::overload::Admission;
use weir_balance::backends::queue::Call;
use weir_balance::table::Listener;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_http::{FieldStorage, MaskedHead, NoHead, Refusal};
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;

use self::client::{
    Client, begin_http2, buffer, close_idle_client, keep_partial, keep_pipelined, keep_rest,
    request_progress, resume_client,
};
use self::compressor::Compressor;
use self::detached::abandon;
use self::dispatch::events::{exchange_due, on_event};
use self::dispatch::{Dispatcher, mirror};
use self::reply::{NO_LONGER_SERVED, Reply, refusal_of};
use self::request::{apply_route, begin_exchange, parse_head, with_proxy_header, write_head};
use self::response::slow_clients::SlowClientChecks;
use self::route::authentication::{self, Authentications};
use self::route::incoming_request::{IncomingRequest, RequestSource};
use self::route::{RouteDecision, Routed, reroute, route_request};
use crate::exchange::detached::{DetachedCounts, outlives_client};
use crate::exchange::{DispatchReason, Event, Exchanges, Phase, head_limits};
use crate::parts::Parts;
use crate::transport::peer::{Arrival, admit};
use crate::transport::read_buffer::Input;
use crate::transport::{ExchangeId, Role, Roles, carrier, streams};
use crate::upstreams::placement::PinnedTable;

/// Time for the request of a client that will get 503 because of overload.
const REFUSED_WAIT: Duration = Duration::from_secs(1);

enum HeadOutcome {
    /// The request goes to a backend, or waits for one.
    Dispatched {
        id: ExchangeId,
        /// The head as its backend gets it.
        head: Vec<u8>,
        /// The length of the head as received.
        received: usize,
    },
    /// The body of the request is buffered. It begins after this many bytes.
    Buffering(ExchangeId, usize),
    /// A local response is being sent. This many bytes were used; what follows them is a pipelined
    /// request, if the connection stays open.
    Answered(usize),
    /// More bytes are needed.
    Partial,
    /// The head is invalid.
    Refused(Refusal),
}

/// Serves HTTP: the exchanges in progress, and what finds backends for them.
pub(super) struct Http {
    pub(super) exchanges: Exchanges,
    pub(super) dispatcher: Dispatcher,
    pub(super) detached: DetachedCounts,
    pub(super) slow_clients: SlowClientChecks,
    pub(super) authentications: Authentications,
    pub(super) compressor: Compressor,
}

impl Http {
    pub(super) fn new(authentications: Authentications) -> Http {
        Http {
            exchanges: Exchanges::new(),
            dispatcher: Dispatcher::default(),
            detached: DetachedCounts::default(),
            slow_clients: SlowClientChecks::default(),
            authentications,
            compressor: Compressor::default(),
        }
    }

    /// Serves a client that was just accepted.
    pub(super) fn accepted<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        listener: &Listener,
        arrival: Arrival,
        admission: Admission,
    ) {
        let refused = admission != Admission::Admitted;
        let mut client = Client::new(listener.slot, refused);
        let tls = listener.tls.as_ref();
        client.began_micros = tls.and(NonZeroU64::new(parts.conns.clock.now.micros));
        let key = admit(&mut parts.conns, arrival, tls.is_some(), |_| {
            Role::Client(client)
        });
        // Every request is counted for its client.
        parts.conns.remember_address(key);
        let timeouts = listener.config.timeouts;
        let mut timeout = timeouts.head.min(timeouts.idle);
        if let Some(tls) = tls {
            timeout = tls.handshake_timeout;
        } else if refused {
            timeout = timeout.min(REFUSED_WAIT.into());
        }
        parts.conns.set_deadline(key, timeout.ticks());
    }

    #[inline(always)]
    pub(super) fn client_bytes<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        key: Key,
        segment: Segment,
    ) {
        let Some(client) = parts.conns.client(key) else {
            return parts.conns.give_back(segment);
        };
        match client.exchange {
            Some(id) => self.further_bytes(parts, id, segment),
            None if unlikely(client.lingering) => parts.conns.give_back(segment),
            None if client.stash.is_empty() => {
                self.read_head(parts, key, Input::Received(segment));
            }
            None => self.further_head(parts, key, segment),
        }
    }

    /// Handles a further part of a head, or of a body that contains the shard key.
    #[cold]
    fn further_head<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key, segment: Segment) {
        if let Some(client) = parts.conns.client(key) {
            let listener = parts.listeners.listener(client.listener);
            let head_max = listener.map_or(0, |listener| listener.config.limits.head_bytes.size());
            if client.stash.append_to_head(segment.bytes(), head_max) || client.scan.is_some() {
                let stash = client.stash.take();
                self.read_head(parts, key, Input::Gathered(stash));
            }
        }
        parts.conns.give_back(segment);
    }

    /// Parses a request head from `input` and starts its exchange.
    pub(super) fn read_head<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key, input: Input) {
        let client = parts.conns.client(key);
        if let Some(scan) = unlikely(client.and_then(|client| client.scan.as_mut()))
            && scan.advance(input.bytes())
        {
            return keep_partial(parts, key, input);
        }
        match self.start_request(parts, key, input.bytes()) {
            HeadOutcome::Dispatched { id, head, received } => {
                parts.journal.forwarded.requests += 1;
                self.forward(parts, id, head, input, received);
            }
            HeadOutcome::Buffering(id, used) => self.forward(parts, id, Vec::new(), input, used),
            HeadOutcome::Answered(used) => keep_rest(parts, key, input, used),
            HeadOutcome::Partial => keep_partial(parts, key, input),
            HeadOutcome::Refused(refusal) => self.refuse_head(parts, key, input, refusal),
        }
    }

    /// Responds to an invalid head. A later minor version alone is no error: the request is
    /// processed as HTTP/1.1 (RFC 9110 section 2.5).
    #[cold]
    fn refuse_head<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        key: Key,
        mut input: Input,
        refusal: Refusal,
    ) {
        if input.lower_version(0) {
            return self.read_head(parts, key, input);
        }
        if begin_http2(parts, key, input.bytes()) {
            return input.give_back(&mut parts.conns);
        }
        let reply = Reply::to_unreadable(refusal, input.bytes());
        self.refuse(parts, key, input.bytes(), reply);
        input.give_back(&mut parts.conns);
    }

    /// Responds to a request that is rejected before its head was parsed; `bytes` is the part
    /// received.
    #[cold]
    fn refuse<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key, bytes: &[u8], reply: Reply) {
        let now = parts.conns.clock.now.micros;
        let Some(client) = parts.conns.client(key) else {
            return;
        };
        let slot = client.listener;
        let Some(table) = parts.listeners.table(slot).map(PinnedTable::clone) else {
            return;
        };
        let began = client.take_head_start(now);
        let id = self.exchanges.begin(key, table, slot, began, now);
        client.exchange = Some(id);
        if let Some(exchange) = self.exchanges.at(id) {
            exchange.describe_unreadable(bytes);
            parts.journal.begin_unreadable(exchange.log_mut(), bytes);
            exchange.log_mut().label.client = parts.conns.address(key);
            let (refused, now) = (&mut parts.journal.refused, parts.conns.clock.now);
            if let Some((cause, listener)) = reply.refusal.zip(exchange.listener())
                && !refused.is_flooded(&listener.config.name, now)
            {
                let head = MaskedHead::of_request(bytes, &head_limits(&listener.config.limits));
                refused.add(exchange, cause, head, now);
            }
        }
        self.respond(parts, id, reply);
    }

    /// Parses and routes a request, and begins its exchange.
    #[inline(always)]
    fn start_request<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        key: Key,
        bytes: &[u8],
    ) -> HeadOutcome {
        let Some(client) = parts.conns.client(key) else {
            return HeadOutcome::Answered(bytes.len());
        };
        let accepted_by = client.listener;
        let first_routed = unlikely(client.scan.as_ref()).map(|scan| scan.routed_micros);
        let Some((table, listener)) = parts.listeners.current_http(accepted_by) else {
            carrier::leave(&mut parts.conns, key);
            self.refuse(parts, key, bytes, NO_LONGER_SERVED);
            return HeadOutcome::Answered(bytes.len());
        };
        let slot = listener.slot;
        let table = PinnedTable::clone(table);
        let Some(listener) = table.listener(slot) else {
            return HeadOutcome::Answered(bytes.len());
        };
        let stream = unlikely(client.is_stream).then(|| streams::version(&parts.conns, key));
        let mut storage = FieldStorage::new();
        match &parse_head(bytes, &listener.config.limits, stream, &mut storage) {
            Err(NoHead::Partial) => HeadOutcome::Partial,
            Err(NoHead::Refused(refusal)) => HeadOutcome::Refused(*refusal),
            Ok(head) => {
                let request = IncomingRequest {
                    client: key,
                    source: RequestSource::of(&mut parts.conns, key, listener, head),
                    table: &table,
                    listener,
                    head,
                    routed_micros: first_routed.unwrap_or(parts.conns.clock.now.unix_micros()),
                    authenticated_by: None,
                };
                match route_request(parts, &mut self.authentications, &request, bytes) {
                    Some(routed) => self.begin(parts, &request, routed, bytes),
                    None => HeadOutcome::Partial,
                }
            }
        }
    }

    /// Begins the exchange of a request that was routed, has a backend chosen, and writes the head
    /// that the backend gets. `bytes` is the request as far as it has arrived.
    #[inline(always)]
    fn begin<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        request: &IncomingRequest<'_, '_, '_>,
        routed: Routed,
        bytes: &[u8],
    ) -> HeadOutcome {
        let Routed { decision, matched } = routed;
        let client = request.client;
        let received = request.head.head_len();
        let scan = parts
            .conns
            .client(client)
            .and_then(|client| client.scan.take());
        let continued = unlikely(scan.as_ref()).filter(|scan| scan.continued);
        let without_expectation = continued.map(|_| request.head.without_expectation());
        let request = &IncomingRequest {
            head: without_expectation.as_ref().unwrap_or(request.head),
            ..*request
        };
        let Some(exchange) = begin_exchange(&mut self.exchanges, parts, request, matched.route)
        else {
            return HeadOutcome::Answered(received);
        };
        let id = exchange.id();
        exchange.original_mut().keep(
            &bytes[..received],
            request.routed_micros,
            request.table.epoch,
            scan,
        );
        let trace = apply_route(parts, exchange, request, routed);
        if parts.journal.is_reportable(exchange.log().readers) {
            // The address is looked up now, because the kernel may have forgotten it when the
            // request ends.
            parts.conns.remember_address(client);
        }
        if unlikely(decision == RouteDecision::Local) {
            self.respond_locally(parts, id, request);
            return HeadOutcome::Answered(received);
        }
        if !exchange.has_request()
            && let Some(limit) = buffering::limit_of(exchange, bytes.len())
        {
            buffering::begin(parts, exchange, request, trace, limit);
            mirror::offer(self, parts, id, request, matched.route, trace, bytes);
            return HeadOutcome::Buffering(id, received);
        }
        let dispatched = match decision {
            RouteDecision::Group(_) if !exchange.request().body().is_oversized() => self
                .dispatcher
                .dispatch(parts, exchange, DispatchReason::NewRequest)
                .map_err(Reply::from),
            _ => Err(refusal_of(parts, exchange, request.table, decision)),
        };
        if let Err(reply) = dispatched {
            self.respond(parts, id, reply);
            return HeadOutcome::Answered(received);
        }
        let head = write_head(request, exchange, trace, || {
            parts.conns.remember_address(client)
        });
        let head = with_proxy_header(parts, exchange, head);
        exchange.original_mut().set_written(head.len());
        mirror::offer(self, parts, id, request, matched.route, trace, bytes);
        HeadOutcome::Dispatched { id, head, received }
    }

    /// Passes on the head for the backend, unless it is empty, with the body bytes that follow the
    /// first `used` ones of `input`.
    #[inline(always)]
    fn forward<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        head: Vec<u8>,
        input: Input,
        used: usize,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return input.give_back(&mut parts.conns);
        };
        match exchange.forward_request(&mut parts.conns, head, input, used) {
            Ok(rest) => keep_pipelined(parts, exchange.client(), rest),
            Err(refusal) => return self.respond(parts, id, Reply::from(refusal)),
        }
        if unlikely(matches!(exchange.phase(), Phase::Buffering)) {
            buffering::advance(self, parts, id);
        } else {
            request_progress(parts, exchange);
        }
    }

    /// Handles further bytes during an exchange: the body of its request, or pipelined requests.
    fn further_bytes<D: Driver>(&mut self, parts: &mut Parts<D>, id: ExchangeId, segment: Segment) {
        if unlikely(
            self.exchanges
                .at(id)
                .is_some_and(|exchange| exchange.request().has_copies()),
        ) {
            mirror::copy_body(self, parts, id, segment.bytes());
        }
        let Some(exchange) = self.exchanges.at(id) else {
            return parts.conns.give_back(segment);
        };
        let client = exchange.client();
        if exchange.has_request() {
            buffer(parts, client, segment.bytes());
            return parts.conns.give_back(segment);
        }
        self.forward(parts, id, Vec::new(), Input::Received(segment), 0);
    }

    /// Handles the end of a client's input.
    pub(super) fn client_ended<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key) {
        let Some(client) = parts.conns.client(key) else {
            return;
        };
        let pipelined = !client.stash.is_empty();
        match client.exchange {
            Some(id) => on_event(self, parts, id, Event::ClientEnded { pipelined }),
            None => {
                let fault = client.scan.is_some().then_some(Fault::ClientAborted);
                parts.close_client(key, fault);
            }
        }
    }

    /// Takes back a segment of a request that was sent to a backend. `is_first` is true for the
    /// first one on that connection.
    pub(super) fn upstream_sent<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        key: Key,
        segment: Segment,
        is_first: bool,
    ) {
        let id = parts
            .conns
            .upstream(key)
            .and_then(|upstream| upstream.exchange);
        match id.and_then(|id| self.exchanges.at(id)) {
            Some(exchange) => exchange.keep_sent(&mut parts.conns, key, segment, is_first),
            None => parts.conns.give_back(segment),
        }
    }

    /// Handles a failed receive from or send to a client.
    #[cold]
    pub(super) fn client_failed<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key) {
        match parts.conns.client(key).and_then(|client| client.exchange) {
            Some(id) if abandon(self, parts, id) => {}
            Some(id) => on_event(self, parts, id, Event::ClientFailed),
            None => parts.close_client(key, None),
        }
    }

    /// Continues after everything queued for a client has been sent.
    #[inline(always)]
    pub(super) fn client_flushed<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key) {
        let Some(id) = parts.conns.client(key).and_then(|client| client.exchange) else {
            return;
        };
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        if matches!(exchange.phase(), Phase::Done) {
            self.finish(parts, id);
        } else if let Some(upstream) = exchange.upstream()
            && !exchange.response().is_full()
        {
            parts.conns.resume_reading(upstream);
        }
    }

    /// Handles the deadline of a client's connection.
    pub(super) fn client_due<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key) {
        let Some(client) = parts.conns.client(key) else {
            return;
        };
        match client.exchange {
            Some(id) => exchange_due(self, parts, id),
            None if client.lingering => parts.close_client(key, None),
            None if client.waits_for_authentication().is_some() => {
                authentication::give_up(self, parts, key);
            }
            None if client.stash.is_empty() => close_idle_client(parts, key),
            None => {
                client.scan = None;
                let stash = client.stash.take();
                self.refuse(parts, key, stash.bytes(), Reply::from(Fault::ClientTimeout));
            }
        }
    }

    pub(super) fn next_request<D: Driver>(&mut self, parts: &mut Parts<D>, key: Key) {
        let Some(client) = parts.conns.client(key) else {
            return;
        };
        let (slot, stash) = (client.listener, client.stash.take());
        let timeouts = parts.listeners.timeouts(slot);
        let idle = timeouts.map_or(0, |timeouts| timeouts.idle.ticks());
        parts.conns.set_deadline(key, idle);
        if !stash.is_empty() {
            self.read_head(parts, key, Input::Gathered(stash));
            // The client may have half-closed after its pipelined requests, or inside the last one.
            if parts.conns.has_ended(key) {
                return self.client_ended(parts, key);
            }
        } else if unlikely(parts.closes_when_idle(key, slot)) {
            return close_idle_client(parts, key);
        }
        resume_client(parts, key);
    }

    /// Handles a notification of free capacity for a waiting request. If its client has left, the
    /// request is not sent to a backend.
    #[cold]
    pub(super) fn capacity_freed<D: Driver>(
        &mut self,
        parts: &mut Parts<D>,
        id: ExchangeId,
        call: &Call,
    ) {
        reroute::follow_table(self, parts, id);
        let exchange = self.exchanges.find(id);
        let Some(exchange) = exchange.filter(|exchange| exchange.is_called(call)) else {
            return;
        };
        if parts.conns.has_left(exchange.client()) && !outlives_client(exchange) {
            return self.abort(parts, id, Fault::ClientAborted);
        }
        if let Err(fault) = self.dispatcher.capacity_freed(parts, exchange, Some(call)) {
            self.respond(parts, id, Reply::from(fault));
        }
    }
}
