//! The work of [`Http`] that no event of a connection brings, or that involves a second exchange.
//!
//! Each task runs its steps like an event does, and has them concluded.

use std::net::IpAddr;
use std::time::Duration;

use weir_balance::backends::queue::Wakeup;
use weir_balance::route::site::Mirror;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::limits::COMPRESSION_TURN_BYTES;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_runtime::fs::buffer_files::FileJob;

use super::client::resume_client;
use super::dispatch::{mirror, restart};
use super::response::slow_clients::begin_backlog;
use super::route::authentication::AuthTask;
use super::route::incoming_request::IncomingRequest;
use super::route::reroute;
use super::step::Step;
use super::{Http, buffering};
use crate::context::WorkerContext;
use crate::exchange::detached::{DetachedKind, ignores_abort, is_given_up, outlives_client};
use crate::exchange::{END_WAIT, Event, Exchange, RequestInfo};
use crate::journal::trace::Trace;
use crate::transport::read_buffer::Input;
use crate::transport::{ExchangeId, Next, Role, Roles};

/// Maximum number of exchanges that are checked for a client that has left, each second. A check
/// may take a system call.
const DEPARTURE_CHECKS_MAX: usize = 4096;

/// Maximum number of responses that are cut off in one iteration of the worker's loop.
const OVERDUE_STREAMS_MAX: usize = 64;

impl Http {
    /// Returns an exchange, or `None` if it has ended.
    pub(crate) fn exchange(&self, id: ExchangeId) -> Option<&Exchange> {
        self.exchanges.peek(id)
    }

    /// Returns the exchanges from a position on, each with its position.
    pub(crate) fn exchanges_from(&self, first: u32) -> impl Iterator<Item = (u32, &Exchange)> {
        self.exchanges.iter_from(first)
    }

    pub(crate) fn exchange_mut(&mut self, id: ExchangeId) -> Option<&mut Exchange> {
        self.exchanges.find(id)
    }

    /// Whether requests go on whose clients have left.
    pub(crate) fn has_abandoned(&self) -> bool {
        self.detached.has_abandoned()
    }

    /// Frees the memory of exchanges that have ended; returns whether that was much.
    pub(crate) fn release_memory(&mut self) -> bool {
        self.exchanges.release_memory()
    }

    /// Continues an exchange whose new connection `upstream` was held and has stayed open.
    pub(super) fn hold_ended<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        upstream: Key,
    ) {
        if let Some(exchange) = self.exchanges.at(id) {
            restart::hold_ended(&mut cx.conns, exchange, upstream);
        }
    }

    /// Ends an exchange before its timeout has expired.
    pub(crate) fn time_out<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        fault: Fault,
    ) {
        if fault == Fault::ClientTimeout
            && let Some(exchange) = self.exchanges.find(id)
            && let Some(in_flight) = exchange.attempts_mut().take_in_flight()
        {
            cx.upstreams
                .upkeep
                .penalize(in_flight, cx.conns.clock.now.unix_micros());
        }
        let step = match self.exchanges.peek(id) {
            Some(exchange) if exchange.is_awaiting() => Step::respond(fault),
            Some(_) => Step::Abort(fault),
            None => return,
        };
        self.conclude(cx, id, step);
    }

    /// Frees the space of a request whose body is being buffered, by sending it to a backend.
    pub(crate) fn stop_buffering<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId) {
        if let Some(exchange) = self.exchanges.at(id) {
            let step = buffering::pass_on(cx, &mut self.dispatcher, exchange);
            self.conclude(cx, id, step);
        }
    }

    /// Frees the space of a request whose body is being searched, as if it had found no more.
    pub(crate) fn stop_searching<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        if let Some(client) = cx.conns.client(key)
            && let Some(scan) = &mut client.scan
        {
            scan.is_displaced = true;
            let stash = client.stash.take();
            self.read_head(cx, key, Input::Gathered(stash));
        }
    }

    /// Aborts exchanges that hold a backend for a client that has left. If its connection is
    /// paused, no event shows that.
    pub(crate) fn notice_departures<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        for id in self.exchanges.next_round(DEPARTURE_CHECKS_MAX) {
            if let Some(exchange) = self.exchanges.peek(id)
                && exchange.upstream().is_some()
                && !exchange.is_detached()
                && cx.conns.is_paused(exchange.client())
                && is_given_up(&cx.conns, exchange)
            {
                self.conclude(cx, id, Step::Abort(Fault::ClientAborted));
            }
        }
    }

    /// Ends a stream of events or a gRPC call between two messages. Aborts other exchanges.
    #[cold]
    pub(crate) fn end_cleanly<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        fault: Fault,
    ) {
        let Some(exchange) = self
            .exchanges
            .find(id)
            .filter(|exchange| !exchange.is_ending())
        else {
            return;
        };
        if !exchange.response().has_messages() {
            let step = match exchange.info().grpc {
                Some(_) => Step::respond(fault),
                None => Step::Abort(fault),
            };
            return self.conclude(cx, id, step);
        }
        exchange.response_mut().end_after_message(fault);
        if exchange.response().due_end().is_some() {
            return self.end_stream(cx, id, fault);
        }
        let due = cx.conns.clock.now.micros + END_WAIT.as_micros() as u64;
        self.ending.push_back((due, id, fault));
    }

    /// Ends the responses whose last message has not been completed in time.
    #[cold]
    fn end_overdue_streams<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        let now = cx.conns.clock.now.micros;
        for _ in 0..OVERDUE_STREAMS_MAX {
            let Some((_, id, fault)) = self.ending.pop_front_if(|(due, ..)| *due <= now) else {
                break;
            };
            self.end_stream(cx, id, fault);
        }
        if self.ending.is_empty() {
            self.ending.shrink_to_fit();
        }
    }

    /// Ends a response with messages now, unless its backend has finished.
    fn end_stream<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId, fault: Fault) {
        let Some(upstream) = self.exchanges.peek(id).and_then(Exchange::upstream) else {
            return;
        };
        let Some(mut reader) = self.reader(cx, id, upstream) else {
            return;
        };
        // Half an event must not look complete. The status of a call shows that it has failed.
        let is_cut = reader.exchange.response().due_end().is_none();
        let step = if is_cut && reader.exchange.info().grpc.is_none() {
            Step::Abort(fault)
        } else {
            reader.end_early(fault)
        };
        self.conclude(cx, id, step);
    }

    /// Returns the time until the next task is due, at most `most`.
    #[inline]
    pub(crate) fn time_to_next_task(&mut self, now_micros: u64, most: Duration) -> Duration {
        if self.compressor.has_work() {
            return Duration::ZERO;
        }
        let mut most = self
            .slow_clients
            .time_to_next(&mut self.exchanges, now_micros, most);
        if unlikely(self.authentications.is_waiting()) {
            most = most.min(self.authentications.time_to_next_task());
        }
        if let Some((due, ..)) = unlikely(self.ending.front()) {
            most = most.min(Duration::from_micros(due.saturating_sub(now_micros)));
        }
        while let Some((due, id)) = self.dispatcher.next_hedge() {
            if self
                .exchanges
                .find(id)
                .is_some_and(|exchange| exchange.awaits_hedge(due))
            {
                return most.min(Duration::from_micros(due.saturating_sub(now_micros)));
            }
            self.dispatcher.remove_hedge();
        }
        most
    }

    /// Does the tasks that are due.
    #[inline]
    pub(crate) fn run_due_tasks<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        if unlikely(self.authentications.is_waiting()) {
            self.take_authentications(cx);
        }
        if unlikely(!self.slow_clients.is_empty()) {
            self.check_slow_clients(cx);
        }
        if unlikely(self.dispatcher.next_hedge().is_some()) {
            self.send_hedges(cx);
        }
        if unlikely(!self.ending.is_empty()) {
            self.end_overdue_streams(cx);
        }
    }

    #[cold]
    fn send_hedges<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        while let Some((due, id)) = self.dispatcher.next_hedge()
            && due <= cx.conns.clock.now.micros
        {
            self.dispatcher.remove_hedge();
            if let Some(exchange) = self.exchanges.find(id)
                && exchange.awaits_hedge(due)
            {
                let step = self.dispatcher.hedge_due(cx, exchange);
                self.conclude(cx, id, step);
            }
        }
    }

    /// Begins to buffer the responses that still wait for their clients when their check is due.
    #[cold]
    fn check_slow_clients<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        while let Some(id) = self.slow_clients.next_due(cx.conns.clock.now.micros) {
            let Some(exchange) = self.exchanges.find(id) else {
                continue;
            };
            exchange.response_mut().set_client_check(false);
            let upstream = exchange.upstream();
            match begin_backlog(&mut cx.conns, exchange) {
                Ok(false) => {}
                Ok(true) => {
                    // The end of the response may have been in the pipe.
                    let end = exchange.response().end_if_done(true);
                    if let Some(mut reader) = upstream.and_then(|key| self.reader(cx, id, key)) {
                        let step = reader.advance(end);
                        self.conclude(cx, id, step);
                    }
                }
                Err(_) => self.conclude(cx, id, Step::Abort(Fault::Overload)),
            }
        }
    }

    /// Begins and ends questions to authentication services, and continues the requests that have
    /// waited.
    #[cold]
    fn take_authentications<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        self.authentications.begin_turn();
        while let Some(task) = self.authentications.next_task(&mut cx.conns) {
            match task {
                AuthTask::Ask(question) => {
                    let (id, step) = question.send(cx, &mut self.exchanges, &mut self.dispatcher);
                    self.conclude(cx, id, step);
                }
                AuthTask::Cancel(id) => {
                    if self.exchanges.peek(id).is_some() {
                        self.on_event(cx, id, Event::ClientFailed);
                    }
                }
                AuthTask::Resume(client) => self.authenticated(cx, client),
            }
        }
    }

    /// Rejects a request that has waited too long for its authentication.
    #[cold]
    pub(super) fn authentication_due<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        if let Some(client) = cx.conns.client(key)
            && let Some(pending) = &mut client.authentication
        {
            pending.give_up();
        }
        self.authenticated(cx, key);
    }

    /// Closes the connection of a client that has left. If it has given up on its authentication,
    /// its request is rejected first, because only one with an exchange is counted and logged.
    pub(super) fn left_without_exchange<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        key: Key,
        fault: Option<Fault>,
    ) {
        let now = cx.conns.clock.now.micros;
        if let Some(client) = cx.conns.client(key)
            && client.is_auth_late(now)
            && let Some(pending) = &mut client.authentication
        {
            pending.give_up();
            let stash = client.stash.take();
            self.read_head(cx, key, Input::Gathered(stash));
            if cx.conns.find_role(key).is_none() {
                return;
            }
            if let Some(id) = cx.client_exchange(key) {
                return self.on_event(cx, id, Event::ClientFailed);
            }
        }
        cx.close_client(key, fault);
    }

    /// Routes a request again, now that its authentication has a result.
    fn authenticated<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        let now = cx.conns.clock.now.micros;
        let Some(client) = cx.conns.client(key) else {
            return;
        };
        if let Some(id) = client.exchange {
            return self.conclude(cx, id, Step::Reroute);
        }
        let has_failed = client.is_auth_late(now);
        let stash = client.stash.take();
        if !has_failed
            && !client.has_request_that_outlives_it()
            && cx.conns.is_paused(key)
            && cx.conns.has_left(key)
        {
            return cx.close_client(key, Some(Fault::ClientAborted));
        }
        self.read_head(cx, key, Input::Gathered(stash));
        if cx.conns.find_role(key).is_none() {
            return;
        }
        // The input of a stream ends with its request, although its client is still there.
        if cx.conns.has_ended(key) && cx.conns.has_left(key) {
            // The client left while there was no exchange to tell.
            self.client_ended(cx, key);
        } else {
            resume_client(cx, key);
        }
    }

    #[inline]
    pub(crate) fn has_content_to_compress(&self) -> bool {
        self.compressor.has_work()
    }

    /// Gives turns to the responses that have waited longest for the compressor, until the budget
    /// of an iteration is used up.
    #[inline(never)]
    pub(crate) fn compress<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        let mut spent = 0;
        while spent < COMPRESSION_TURN_BYTES
            && let Some(id) = self.compressor.next()
        {
            if let Some(exchange) = self.exchanges.find(id)
                && let Some(body) = exchange.response().compressed()
            {
                spent += body.work();
                let step = self.compressor.take_turn(cx, exchange);
                self.conclude(cx, id, step);
            }
        }
    }

    /// Returns a finished job of a file to its body. If that is a response, returns what is due on
    /// the connection of its client.
    #[cold]
    pub(crate) fn job_finished<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        job: FileJob,
    ) -> Next {
        let exchange = match cx.conns.find_role(job.owner) {
            Some(Role::Client(client)) => client.exchange.and_then(|id| self.exchanges.at(id)),
            _ => None,
        };
        let Some(exchange) = exchange else {
            for block in job.blocks {
                cx.conns.give_back(block);
            }
            return Next::Nothing;
        };
        let id = exchange.id();
        let step = if exchange
            .request()
            .buffered()
            .is_some_and(|request| request.owns(&job))
        {
            buffering::job_finished(cx, &mut self.dispatcher, exchange, job)
        } else {
            match cx.conns.backlog_job_finished(job) {
                Ok(next) => return next,
                Err(_) => Step::respond(Fault::Overload),
            }
        };
        self.conclude(cx, id, step);
        Next::Nothing
    }

    /// Routes a request again if it waits and its table is outdated. This may end its wait.
    pub(crate) fn follow_table<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId) {
        if self
            .exchanges
            .peek(id)
            .is_some_and(|exchange| reroute::is_due(cx, exchange))
        {
            self.conclude(cx, id, Step::Reroute);
        }
    }

    /// Routes a request again if it waits for its shard key.
    pub(crate) fn key_released<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId) {
        if self
            .exchanges
            .peek(id)
            .is_some_and(|exchange| exchange.placement().waits_for_key())
        {
            self.conclude(cx, id, Step::Reroute);
        }
    }

    /// Handles a notification of free capacity for a waiting request. If its client has left, the
    /// request is not sent to a backend.
    #[cold]
    pub(crate) fn capacity_freed<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        wakeup: &Wakeup,
    ) {
        self.follow_table(cx, id);
        let Some(exchange) = self
            .exchanges
            .find(id)
            .filter(|exchange| exchange.is_woken_by(wakeup))
        else {
            return;
        };
        let step = if is_given_up(&cx.conns, exchange) {
            Step::Abort(Fault::ClientAborted)
        } else if wakeup.is_displaced {
            Step::respond(exchange.placement().displaced())
        } else {
            Step::dispatched(self.dispatcher.capacity_freed(cx, exchange, Some(wakeup)))
        };
        self.conclude(cx, id, step);
    }

    /// Reads the rest of a request before the end of its stream is handled, if the request can then
    /// go on without its client. The body of a request that waits is not read until then.
    #[inline(never)]
    pub(crate) fn read_rest_of_stream<D: Driver>(&mut self, cx: &mut WorkerContext<D>, key: Key) {
        while matches!(cx.conns.find_role(key), Some(Role::Client(_)))
            && let Some(id) = cx.client_exchange(key)
            && self.exchanges.peek(id).is_some_and(ignores_abort)
            && let Some(segment) = cx
                .conns
                .stream_conn(key)
                .and_then(|mut stream| stream.take_unread())
        {
            self.further_bytes(cx, id, segment);
        }
    }

    /// Tells the adaptive limit that a client has given up, if its request goes on without it.
    pub(super) fn note_departure<D: Driver>(&mut self, cx: &WorkerContext<D>, id: ExchangeId) {
        if let Some(exchange) = self.exchanges.find(id)
            && exchange.is_awaiting()
            && outlives_client(exchange)
        {
            let uploaded = exchange.summary().times.uploaded;
            exchange
                .placement_mut()
                .give_up(uploaded, cx.conns.clock.now);
        }
    }

    /// Lets an exchange go on although the connection of its client has failed. Returns false if it
    /// must end instead.
    pub(super) fn abandon<D: Driver>(&mut self, cx: &mut WorkerContext<D>, id: ExchangeId) -> bool {
        if let Some(exchange) = self.exchanges.at(id)
            && !exchange.is_detached()
            && exchange.is_awaiting()
            && outlives_client(exchange)
        {
            let client = cx.client_address(exchange).map(|address| address.ip());
            if self.detached.admits(DetachedKind::Abandoned, client) {
                self.detach(cx, id, DetachedKind::Abandoned, client);
                self.note_departure(cx, id);
            }
        }
        let Some(exchange) = self
            .exchanges
            .at(id)
            .filter(|exchange| exchange.is_detached())
        else {
            return false;
        };
        exchange.set_fault(Fault::ClientAborted);
        exchange.end_keep_alive();
        let unsent = cx.conns.stop_sending(exchange.client());
        cx.conns.give_back_all(unsent);
        true
    }

    /// Gives an exchange the permit to go on without a client, and aborts the one that it
    /// displaces.
    fn detach<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        kind: DetachedKind,
        client: Option<IpAddr>,
    ) {
        let Some(exchange) = self.exchanges.at(id) else {
            return;
        };
        let (detached, displaced) = self.detached.take(kind, client, id);
        exchange.detach(detached);
        if let Some(displaced) = displaced.filter(|id| self.exchanges.peek(*id).is_some()) {
            self.on_event(cx, displaced, Event::ClientFailed);
        }
    }

    /// Begins the copies of a request for the mirrors of its route.
    #[cold]
    pub(super) fn begin_copies<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        id: ExchangeId,
        request: &IncomingRequest<'_, '_, '_>,
        mirrors: &[Mirror],
        trace: Option<Trace>,
    ) {
        let permits = &self.detached.incomplete_copies;
        for mirror in mirrors {
            if let Some(exchange) = self.exchanges.at(id)
                && let Some(displaced) =
                    mirror::begin(cx, permits, exchange, request, *mirror, trace)
                && let Some(displaced) = self.exchanges.find(displaced)
            {
                let dropped = displaced.request_mut().take_copies().count();
                cx.conns.stats.mirror.overload.add(dropped as u64);
            }
        }
    }

    /// Adds the next bytes from the client to the copies of its request, and sends those that are
    /// complete, each as an exchange of its own.
    #[cold]
    pub(super) fn copy_body<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        original: ExchangeId,
        input: &[u8],
    ) {
        let Some(original) = self.exchanges.at(original) else {
            return;
        };
        let RequestInfo { method, grpc, .. } = *original.info();
        let address = cx.client_address(original);
        let sender = address.map(|address| address.ip());
        for copy in mirror::copy_body(cx, original, input) {
            if !self.detached.admits(DetachedKind::Mirrored, sender) {
                cx.conns.stats.mirror.overload.inc();
                continue;
            }
            let id = mirror::open_exchange(cx, &mut self.exchanges, &copy.placement);
            self.detach(cx, id, DetachedKind::Mirrored, sender);
            if let Some(exchange) = self.exchanges.at(id) {
                exchange.describe_copy(copy.placement, copy.body, method, grpc);
                exchange.set_named_client(address);
                let step = mirror::send(cx, &mut self.dispatcher, exchange, &copy.bytes);
                self.conclude(cx, id, step);
            }
        }
    }
}
