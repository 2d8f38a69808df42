//! Serves HTTP.
//!
//! For each event of a connection, [`Http`] finds the exchange, runs one step on it, and passes the
//! resulting [`Step`] to `conclude`. That is the only place where an exchange ends, and where its
//! connections are paused or timed. `tasks.rs` does the same for work that is not an event of a
//! connection.
//!
//! A connection has one exchange at a time. The next request is parsed only after the response
//! before it has been sent, so responses stay in order and a client gets at most one request served
//! in each iteration of the worker's loop, however many it has pipelined.

mod buffering;
pub(super) mod client;
mod compressor;
mod connection_age;
pub(super) mod dispatch;
mod grpc;
mod reply;
mod request;
mod response;
pub(super) mod route;
mod rules;
mod step;
mod tasks;

use std::collections::VecDeque;
use std::ops::ControlFlow::{Break, Continue};

use rustix::io::Errno;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_http::{FieldStorage, NoHead, Rejection};
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;

use self::client::{begin_http2, close_idle_client, keep_partial, keep_rest, resume_client};
use self::compressor::{Compressor, send_waiting_head};
use self::dispatch::{Dispatcher, end_attempts, events, held};
use self::reply::{NO_LONGER_SERVED, Reply};
use self::request::{apply_route, begin_exchange, parse_head};
use self::response::ResponseReader;
use self::response::slow_clients::{self, SlowClientChecks};
use self::route::authentication::Authentications;
use self::route::body_key::keeps_searching;
use self::route::incoming_request::{IncomingRequest, RequestSource};
use self::route::reroute::route_again;
use self::route::{Routed, route_request};
use self::step::{HeadOutcome, Step};
use crate::context::WorkerContext;
use crate::exchange::detached::DetachedCounts;
use crate::exchange::flow::{Deadline, Links, Progress, flow, time_for_slow_peer};
use crate::exchange::{Event, Exchange, Exchanges, Persistence, Phase, Switched};
use crate::transport::link::ReadMode;
use crate::transport::read_buffer::{Input, ReadBuffer};
use crate::transport::{ExchangeId, Role, Roles};
use crate::upstreams::placement::PinnedTable;

/// The exchanges in progress, and what they share.
pub(super) struct Http {
    exchanges: Exchanges,
    dispatcher: Dispatcher,
    detached: DetachedCounts,
    slow_clients: SlowClientChecks,
    authentications: Authentications,
    compressor: Compressor,
    /// The responses that end behind their current message, each with the time in microseconds at
    /// which it is cut off instead, and the reason. The earliest is first.
    ending: VecDeque<(u64, ExchangeId, Fault)>,
    /// The connections of an upgraded request, until the worker takes them over.
    switched: Option<Box<Switched>>,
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
            ending: VecDeque::new(),
            switched: None,
        }
    }

    /// Carries out what a step has returned.
    #[inline]
    fn conclude<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId, step: Step) {
        match step {
            Step::Continue(progress) => self.regulate(cx, id, progress),
            Step::Finish => self.finish(cx, id),
            Step::Reroute => self.reroute(cx, id),
            Step::Respond(reply) => self.respond(cx, id, *reply),
            Step::Abort(fault) => self.end_with_fault(cx, id, fault),
            Step::Switch(early) => self.switched = self.switch(cx, id, early),
        }
    }

    /// Makes the connections of an exchange do what its [`flow`] says, after sending as much of a
    /// buffered request as the backend takes.
    #[inline(never)]
    fn regulate<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        progress: Progress,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        let conns = &mut cx.conns;
        if unlikely(exchange.request().is_buffered()) {
            exchange.send_buffered(conns, &cx.upstreams);
        }
        let Some(mut links) = Links::look_up(conns, exchange) else {
            return;
        };
        if unlikely(links.client.has_backlog) {
            links.backlog_has_room = slow_clients::make_room(conns, exchange, &links);
        }
        let flow = flow(exchange, &links, progress);
        exchange.note_progress(&links, flow, progress, conns.clock.now);
        let client = exchange.client();
        if unlikely(flow.client != ReadMode::Receive || links.client.reading != ReadMode::Receive) {
            conns.set_reading(client, flow.client);
        }
        if let Some((upstream, link)) = exchange.upstream().zip(links.upstream)
            && unlikely(flow.upstream != ReadMode::Receive || link.reading != ReadMode::Receive)
        {
            conns.set_reading(upstream, flow.upstream);
            self.slow_clients
                .plan(conns, exchange, flow.upstream, links.client);
        }
        let now = conns.clock.now.micros;
        let ticks = match flow.deadline {
            Deadline::Keep => return,
            Deadline::Restart(kind) => kind.ticks(exchange, now),
            Deadline::Extend => time_for_slow_peer(conns, exchange).unwrap_or(0),
        };
        conns.set_deadline(client, ticks);
    }

    /// Records the exchange whose response was sent, then starts the next one or closes the
    /// connection.
    fn finish<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.remove(id) else {
            return;
        };
        let key = exchange.client();
        cx.conns.cancel_transfer(key);
        let Some(client) = cx.conns.client(key) else {
            return;
        };
        client.exchange = None;
        client.forget_authentication();
        client.requests = client.requests.saturating_add(1);
        let is_last = exchange.persistence().is_over();
        let is_unread = unlikely(is_last) && client.has_unread_input(&exchange);
        self.record(cx, exchange);
        if !unlikely(is_last) {
            return self.next_request(cx, key);
        }
        if is_unread && !cx.conns.has_ended(key) {
            client::linger(cx, key)
        } else {
            cx.close_client(key, None)
        }
    }

    /// Counts and logs a finished exchange.
    #[inline(always)]
    fn record<D: Driver>(&mut self, cx: &mut WorkerContext<D>, mut exchange: Box<Exchange>) {
        cx.record(&mut exchange);
        self.exchanges.recycle(exchange);
    }

    fn next_request<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let Some(client) = cx.conns.client(key) else {
            return;
        };
        let slot = client.listener;
        let stash = client.stash.take();
        let timeouts = cx.listeners.timeouts(slot);
        let idle = timeouts.map_or(0, |timeouts| timeouts.idle().ticks());
        cx.conns.set_deadline(key, idle);
        if !stash.is_empty() {
            self.read_head(cx, key, Input::Gathered(stash));
            // The client may have half-closed after its pipelined requests, or inside the last one.
            if cx.conns.has_ended(key) {
                return self.client_ended(cx, key);
            }
        } else if unlikely(cx.closes_when_idle(key, slot)) {
            return close_idle_client(cx, key);
        }
        resume_client(cx, key);
    }

    #[cold]
    fn reroute<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId) {
        if let Some(exchange) = self.exchanges.at(id) {
            let step = route_again(
                cx,
                &mut self.authentications,
                &mut self.dispatcher,
                exchange,
            );
            self.conclude(cx, id, step);
        }
    }

    #[cold]
    fn respond<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId, reply: Reply) {
        if let Some(exchange) = self.exchanges.at(id) {
            let step = reply::respond(cx, exchange, reply);
            self.conclude(cx, id, step);
        }
    }

    /// Ends an exchange without a (complete) response.
    #[cold]
    fn end_with_fault<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        fault: Fault,
    ) {
        let Some(mut exchange) = self.exchanges.remove(id) else {
            return;
        };
        let key = exchange.client();
        send_waiting_head(cx, &mut exchange);
        end_attempts(cx, &mut exchange, fault);
        exchange.aborted(fault, cx.conns.clock.now.micros);
        if exchange.persistence() == Persistence::UntilClose {
            cx.conns.reset_on_close(key);
        }
        self.record(cx, exchange);
        cx.close_client(key, None);
    }

    /// Ends HTTP on both connections of an exchange, which become a tunnel.
    #[cold]
    fn switch<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        early: ReadBuffer,
    ) -> Option<Box<Switched>> {
        let mut exchange = self.exchanges.remove(id)?;
        exchange.request_mut().release(&mut cx.conns);
        let client = exchange.client();
        Some(Box::new(Switched {
            client,
            upstream: exchange.upstream()?,
            ahead: cx.conns.client(client)?.end_http(),
            early,
            exchange,
        }))
    }

    /// Ends an exchange at once, without a complete response.
    pub(super) fn abort<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        fault: Fault,
    ) {
        self.conclude(cx, id, Step::Abort(fault));
    }

    /// Passes an event to an exchange.
    #[cold]
    fn on_event<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId, event: Event) {
        if let Some(exchange) = self.exchanges.at(id) {
            let step = self.dispatcher.on_event(cx, exchange, event);
            self.conclude(cx, id, step);
        }
    }

    #[inline(always)]
    pub(super) fn client_bytes<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        segment: Segment,
    ) {
        let Some(client) = cx.conns.client(key) else {
            return cx.conns.give_back(segment);
        };
        match client.exchange {
            Some(id) => self.further_bytes(cx, id, segment),
            None if unlikely(client.lingering) => cx.conns.give_back(segment),
            None if client.stash.is_empty() => self.read_head(cx, key, Input::Received(segment)),
            None => self.further_head(cx, key, segment),
        }
    }

    /// Handles further bytes during an exchange.
    fn further_bytes<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        segment: Segment,
    ) {
        let exchange = self.exchanges.at(id);
        if unlikely(exchange.is_some_and(|exchange| exchange.request().has_copies())) {
            self.copy_body(cx, id, segment.bytes());
        }
        let Some(exchange) = self.exchanges.at(id) else {
            return cx.conns.give_back(segment);
        };
        let step = request::receive(cx, &mut self.dispatcher, exchange, segment);
        self.conclude(cx, id, step);
    }

    /// Parses a request head from `input` and starts its exchange.
    fn read_head<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key, input: Input) {
        let client = cx.conns.client(key);
        if unlikely(client.is_some_and(|client| client.scan.is_some()))
            && keeps_searching(cx, key, input.bytes())
        {
            return keep_partial(cx, key, input);
        }
        match self.start_request(cx, key, input.bytes()) {
            Some(HeadOutcome::Forward { id, head, received }) => {
                let Some(exchange) = self.exchanges.at(id) else {
                    return input.give_back(&mut cx.conns);
                };
                let step =
                    request::forward(cx, &mut self.dispatcher, exchange, head, input, received);
                self.conclude(cx, id, step);
            }
            Some(HeadOutcome::Responded { id, step, received }) => {
                keep_rest(cx, key, input, received);
                self.conclude(cx, id, step);
            }
            Some(HeadOutcome::Partial) => keep_partial(cx, key, input),
            Some(HeadOutcome::Rejected(rejection)) => self.reject_head(cx, key, input, rejection),
            None => input.give_back(&mut cx.conns),
        }
    }

    /// Parses and routes a request, and begins its exchange. Returns `None` if its bytes are of no
    /// further use.
    #[inline(always)]
    fn start_request<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        bytes: &[u8],
    ) -> Option<HeadOutcome> {
        let client = cx.conns.client(key)?;
        let accepted_by = client.listener;
        let first_routed = unlikely(client.scan.as_ref()).map(|scan| scan.routed_micros);
        let Some((table, listener)) = cx.listeners.current_http(accepted_by) else {
            cx.conns.go_away(key);
            self.reject(cx, key, bytes, NO_LONGER_SERVED);
            return None;
        };
        let slot = listener.slot;
        let table = PinnedTable::clone(table);
        let listener = table.listener(slot)?;
        let stream = unlikely(client.is_stream).then(|| cx.conns.stream_version(key));
        let mut storage = FieldStorage::new();
        match &parse_head(bytes, &listener.config.limits, stream, &mut storage) {
            Err(NoHead::Partial) => Some(HeadOutcome::Partial),
            Err(NoHead::Rejected(rejection)) => Some(HeadOutcome::Rejected(*rejection)),
            Ok(head) => {
                let request = IncomingRequest {
                    client: key,
                    source: RequestSource::for_connection(&mut cx.conns, key, listener, head),
                    table: &table,
                    listener,
                    head,
                    routed_micros: first_routed.unwrap_or(cx.conns.clock.now.unix_micros()),
                    identity_headers: None,
                    grant: None,
                };
                match route_request(cx, &mut self.authentications, &request, bytes) {
                    Some(routed) => self.begin(cx, &request, routed, bytes),
                    None => Some(HeadOutcome::Partial),
                }
            }
        }
    }

    /// Begins the exchange of a request that was routed, has a backend chosen, and writes the head
    /// that the backend gets. `bytes` is the request as far as it has arrived.
    #[inline(always)]
    fn begin<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        request: &IncomingRequest<'_, '_, '_>,
        routed: Routed,
        bytes: &[u8],
    ) -> Option<HeadOutcome> {
        let Routed { decision, matched } = routed;
        let client = request.client;
        let received = request.head.head_len();
        let scan = cx
            .conns
            .client(client)
            .and_then(|client| client.scan.take());
        let continued = unlikely(scan.as_ref()).filter(|scan| scan.continued);
        let without_expectation = continued.map(|_| request.head.without_expectation());
        let grant = route::authentication::grant(cx, request, matched.route);
        let request = &IncomingRequest {
            head: without_expectation.as_ref().unwrap_or(request.head),
            ..request.on_route(matched.route, grant.as_deref())
        };

        let exchange = begin_exchange(&mut self.exchanges, cx, request, matched.route)?;
        let id = exchange.id();
        if let Some(scan) = unlikely(scan.as_ref()) {
            exchange.request_mut().set_guards(scan.guards());
        }
        exchange.original_mut().keep(
            &bytes[..received],
            request.routed_micros,
            request.table.epoch,
            scan,
        );
        let trace = apply_route(cx, exchange, request, routed);
        if cx.journal.is_reportable(exchange.log().readers) {
            // The address is looked up now, because the kernel may have forgotten it when the
            // request ends.
            cx.conns.remember_address(client);
        }
        let head = match request::start(
            cx,
            &mut self.dispatcher,
            exchange,
            request,
            decision,
            trace,
            bytes.len(),
        ) {
            Continue(head) => head,
            Break(step) => return Some(HeadOutcome::Responded { id, step, received }),
        };
        let mirrors = matched
            .route
            .map_or(&[][..], |at| &request.listener.route(at).mirrors);
        if unlikely(!mirrors.is_empty()) {
            self.begin_copies(cx, id, request, mirrors, trace);
            self.copy_body(cx, id, &bytes[received..]);
        }
        Some(HeadOutcome::Forward { id, head, received })
    }

    /// Handles a further part of a head, or of a body that is being searched.
    #[cold]
    fn further_head<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key, segment: Segment) {
        if let Some(client) = cx.conns.client(key) {
            let listener = cx.listeners.listener(client.listener);
            let head_max = listener.map_or(0, |listener| listener.config.limits.head_bytes.size());
            if client.append_to_request(segment.bytes(), head_max) {
                let stash = client.stash.take();
                self.read_head(cx, key, Input::Gathered(stash));
            }
        }
        cx.conns.give_back(segment);
    }

    /// Responds to an invalid head. A later minor version alone is no error: the request is
    /// processed as HTTP/1.1 (RFC 9110 section 2.5).
    #[cold]
    fn reject_head<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        mut input: Input,
        rejection: Rejection,
    ) {
        if input.lower_version(0) {
            return self.read_head(cx, key, input);
        }
        if begin_http2(cx, key, input.bytes()) {
            return input.give_back(&mut cx.conns);
        }
        let reply = Reply::to_unreadable(rejection, input.bytes());
        self.reject(cx, key, input.bytes(), reply);
        input.give_back(&mut cx.conns);
    }

    /// Responds to a request that is rejected before its head was parsed; `bytes` is the part
    /// received.
    #[cold]
    fn reject<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        bytes: &[u8],
        reply: Reply,
    ) {
        let now = cx.conns.clock.now.micros;
        let Some(client) = cx.conns.client(key) else {
            return;
        };
        let slot = client.listener;
        let Some(table) = cx.listeners.table(slot).map(PinnedTable::clone) else {
            return;
        };
        let began = client.take_head_start(now);
        let id = self.exchanges.begin(key, table, slot, began, now);
        client.exchange = Some(id);
        if let Some(exchange) = self.exchanges.at(id) {
            exchange.describe_unreadable(bytes);
            cx.journal.begin_unreadable(exchange.log_mut(), bytes);
            exchange.log_mut().label.client = cx.conns.address(key);
            if let Some(cause) = reply.rejection {
                let now = cx.conns.clock.now;
                cx.journal
                    .rejected
                    .add_unreadable(exchange, cause, bytes, now);
            }
        }
        self.conclude(cx, id, Step::respond(reply));
    }

    /// Handles the end of a client's input.
    pub(super) fn client_ended<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let Some(client) = cx.conns.client(key) else {
            return;
        };
        let pipelined = !client.stash.is_empty();
        match client.exchange {
            Some(id) => {
                self.note_departure(cx, id);
                self.on_event(cx, id, Event::ClientEnded { pipelined });
            }
            None if client.waits_for_authentication().is_some()
                && client.has_request_that_outlives_it() => {}
            None => {
                let fault = client.has_routed_request().then_some(Fault::ClientAborted);
                self.left_without_exchange(cx, key, fault);
            }
        }
    }

    /// Handles a failed receive from or send to a client.
    #[cold]
    pub(super) fn client_failed<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        match cx.client_exchange(key) {
            Some(id) if self.abandon(cx, id) => {
                self.conclude(cx, id, Step::Continue(Progress::Nothing))
            }
            Some(id) => self.on_event(cx, id, Event::ClientFailed),
            None => self.left_without_exchange(cx, key, None),
        }
    }

    /// Continues after everything queued for a client has been sent.
    #[inline(always)]
    pub(super) fn client_flushed<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        if let Some(id) = cx.client_exchange(key)
            && let Some(exchange) = self.exchanges.at(id)
        {
            let step = match exchange.phase() {
                Phase::Done => Step::Finish,
                _ => Step::Continue(Progress::Nothing),
            };
            self.conclude(cx, id, step);
        }
    }

    /// Continues after a client has taken a part of its backlog, or a job of its file has finished.
    #[cold]
    pub(super) fn backlog_moved<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        if let Some(id) = cx.client_exchange(key) {
            self.conclude(cx, id, Step::Continue(Progress::Response));
        }
    }

    /// Handles the deadline of a client's connection.
    pub(super) fn client_due<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let Some(client) = cx.conns.client(key) else {
            return;
        };
        match client.exchange {
            Some(id) => self.exchange_due(cx, id),
            None if client.lingering => cx.close_client(key, None),
            None if client.waits_for_authentication().is_some() => self.authentication_due(cx, key),
            None if client.stash.is_empty() => close_idle_client(cx, key),
            None => {
                client.scan = None;
                let stash = client.stash.take();
                self.reject(cx, key, stash.bytes(), Reply::from(Fault::ClientTimeout));
            }
        }
    }

    fn exchange_due<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        if !exchange.is_queued() {
            let step = self.dispatcher.timed_out(cx, exchange);
            return self.conclude(cx, id, step);
        }
        if exchange.placement().waits_for_key() {
            let step = held::due(cx, exchange);
            return self.conclude(cx, id, step);
        }
        if exchange.ticket().is_none() {
            let client = exchange.client();
            return self.authentication_due(cx, client);
        }
        // The latest table decides whether it waits on.
        self.follow_table(cx, id);
        if let Some(exchange) = self.exchanges.find(id)
            && exchange.ticket().is_some()
        {
            let step = self.dispatcher.wait_due(cx, exchange);
            self.conclude(cx, id, step);
        }
    }

    /// Handles bytes from a backend. Returns both connections if they are a tunnel from now on.
    #[inline(always)]
    pub(super) fn upstream_bytes<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        segment: Segment,
    ) -> Option<Box<Switched>> {
        let Some(upstream) = cx.conns.upstream(key) else {
            cx.conns.give_back(segment);
            return None;
        };
        if let Some(stats) = cx.upstreams.stats(upstream.slot) {
            stats.bytes_received.add(segment.len() as u64);
        }
        let is_first = upstream.stash.is_empty();
        let Some(id) = upstream.exchange else {
            if upstream.closing {
                cx.upstreams
                    .received_while_closing(&mut cx.conns, key, segment.bytes());
            } else {
                // Unsolicited bytes could be taken for the response to the next request.
                cx.upstreams.close(&mut cx.conns, key);
            }
            cx.conns.give_back(segment);
            return None;
        };
        let Some(mut reader) = self.reader(cx, id, key) else {
            cx.conns.give_back(segment);
            return None;
        };
        let step = reader.receive(segment, is_first);
        self.conclude(cx, id, step);
        self.switched.take()
    }

    #[inline(always)]
    fn reader<'r, D>(
        &'r mut self,
        cx: &'r mut WorkerContext<D>,
        id: ExchangeId,
        upstream: Key,
    ) -> Option<ResponseReader<'r, D>> {
        Some(ResponseReader {
            cx,
            dispatcher: &mut self.dispatcher,
            compressor: &mut self.compressor,
            exchange: self.exchanges.at(id)?,
            upstream,
        })
    }

    /// Records that a connection to a backend is established.
    #[cold]
    pub(super) fn upstream_connected<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let Some(upstream) = cx.conns.upstream(key) else {
            return;
        };
        if let Some(stats) = cx.upstreams.stats(upstream.slot)
            && !upstream.is_stream
        {
            stats.connects.inc();
        }
        if let Some(exchange) = upstream.exchange.and_then(|id| self.exchanges.at(id)) {
            events::connected(exchange, key, cx.conns.clock.now);
        }
    }

    /// Takes back a segment of a request that was sent to a backend. `is_first` is true for the
    /// first one on that connection.
    pub(super) fn upstream_sent<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        segment: Segment,
        is_first: bool,
    ) {
        match cx
            .upstream_exchange(key)
            .and_then(|id| self.exchanges.at(id))
        {
            Some(exchange) => exchange.keep_sent(&mut cx.conns, key, segment, is_first),
            None => cx.conns.give_back(segment),
        }
    }

    /// Continues with a request after everything queued for its backend has been sent.
    #[inline]
    pub(super) fn upstream_flushed<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let Some(exchange) = cx
            .upstream_exchange(key)
            .and_then(|id| self.exchanges.at(id))
        else {
            return;
        };
        exchange.original_mut().release_memory();
        let progress = if unlikely(exchange.request().is_buffered()) {
            Progress::Request
        } else if unlikely(cx.conns.is_paused(exchange.client())) {
            Progress::Drained
        } else {
            // Nothing has waited for this, as with most requests.
            return;
        };
        let id = exchange.id();
        self.conclude(cx, id, Step::Continue(progress));
    }

    /// Handles the end of a backend's input.
    pub(super) fn upstream_ended<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let Some(id) = cx.upstream_exchange(key) else {
            return cx.upstreams.close(&mut cx.conns, key);
        };
        if let Some(mut reader) = self.reader(cx, id, key) {
            let step = reader.input_ended();
            self.conclude(cx, id, step);
        }
    }

    /// Handles a failed send to a backend.
    pub(super) fn upstream_send_failed<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        error: Errno,
    ) {
        self.on_failure(cx, key, error, Dispatcher::send_failed);
    }

    /// Handles a failed connection to a backend.
    pub(super) fn upstream_failed<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        error: Errno,
    ) {
        self.on_failure(cx, key, error, Dispatcher::connection_failed);
    }

    /// Handles the last completion of a failed connection to a backend.
    pub(super) fn upstream_lost<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        error: Errno,
    ) {
        self.on_failure(cx, key, error, Dispatcher::connection_lost);
    }

    /// Runs `step` for the exchange of a connection to a backend, or closes it if it has none.
    #[cold]
    fn on_failure<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        error: Errno,
        step: fn(&mut Dispatcher, &mut WorkerContext<D>, &mut Exchange, Key, Errno) -> Step,
    ) {
        let Some(exchange) = cx
            .upstream_exchange(key)
            .and_then(|id| self.exchanges.at(id))
        else {
            return cx.upstreams.close(&mut cx.conns, key);
        };
        let id = exchange.id();
        let next = step(&mut self.dispatcher, cx, exchange, key, error);
        self.conclude(cx, id, next);
    }

    /// Handles the deadline of a connection to a backend: it took too long to be established, or
    /// was idle for too long. An HTTP/2 stream has a deadline only if its gRPC call has one.
    pub(super) fn upstream_due<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let Some(upstream) = cx.conns.upstream(key) else {
            return;
        };
        match (upstream.exchange, upstream.is_stream) {
            (Some(id), true) => self.on_event(cx, id, Event::Expired),
            (Some(id), false) if cx.conns.end_hold(key) => self.hold_ended(cx, id, key),
            (Some(_), false) if cx.conns.is_connected(key) => {}
            _ => self.upstream_failed(cx, key, Errno::TIMEDOUT),
        }
    }

    /// Counts bytes that a transfer took from `source`, and continues with their exchange.
    pub(super) fn transferred<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        source: Key,
        count: u64,
        is_over: bool,
    ) {
        if let Some(Role::Upstream(upstream)) = cx.conns.role(source) {
            if let Some(stats) = cx.upstreams.stats(upstream.slot) {
                stats.bytes_received.add(count);
            }
            if let Some(id) = upstream.exchange
                && let Some(mut reader) = self.reader(cx, id, source)
            {
                let step = reader.spliced(count, is_over);
                self.conclude(cx, id, step);
            }
        } else if let Some(id) = cx.client_exchange(source)
            && let Some(exchange) = self.exchanges.at(id)
        {
            let step = request::spliced(cx, exchange, count);
            self.conclude(cx, id, step);
        }
    }

    /// Returns where the bytes of a transfer from `source` go, and how many may still be moved:
    /// `u64::MAX` for all until its end.
    pub(super) fn transfer_target<D: Driver>(
        &mut self,
        cx: &WorkerContext<D>,
        source: Key,
    ) -> Option<(Key, u64)> {
        match cx.conns.role(source)? {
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
            Role::Relay(_)
            | Role::Http2(_)
            | Role::Cancel(_)
            | Role::Udp
            | Role::ProxyHeader(_)
            | Role::Quic(_) => None,
        }
    }
}
