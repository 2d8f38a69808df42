//! An exchange: a request with its response.
//!
//! | [`Phase`] | until |
//! |---|---|
//! | `Buffering` | enough of the body has arrived (`request_buffering`) |
//! | `Queued` | a backend has capacity |
//! | `Awaiting` | the head of the final response has been queued for the client |
//! | `Relaying` | the last byte of the response has been queued |
//! | `Done` | the response has been sent; then the next request begins |
//!
//! The phase does not tell whether the request is complete, because a response may overtake it;
//! `has_request` does.
//!
//! | question | answered in |
//! |---|---|
//! | When is a side paused, and which timeout runs? | [`flow`] |
//! | What follows a failure, and is the request sent again? | [`events`] |
//! | What is kept of the request for that? | [`replay`] |
//! | Which attempts are in flight? | [`attempts`] |
//! | What happens to the bodies? | [`request_body`], [`response_body`] |

mod attempts;
pub(super) mod body_key;
mod buffered_request;
mod compressed_body;
pub(super) mod detached;
pub(super) mod encoders;
mod events;
mod exchanges;
mod facts;
pub(super) mod flow;
pub(super) mod grpc;
mod info;
mod limits;
pub(super) mod log;
mod original;
mod persistence;
pub(super) mod question;
mod replay;
mod request_body;
mod response_body;
mod summary;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::limit::LimitReached;
use weir_balance::backends::queue::claim::UrlName;
use weir_balance::backends::queue::{Ticket, Wakeup};
use weir_balance::route::shard::kept::KeptKeys;
use weir_balance::route::site::{Route, RoutePosition, Site};
use weir_balance::table::Listener;
use weir_base::cold::unlikely;
use weir_base::decision::WaitReason;
use weir_base::fault::Fault;
use weir_base::id::{ListenerSlot, WorkerId};
use weir_base::slab::Key;
use weir_config::Priority;
use weir_http::{
    Body, BodyFraming, BodyLimits, Framing, MessageStream, Method, Rejection, RequestHead,
    ResponseHead,
};
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;
use weir_telemetry::access_log::Readers;
use weir_telemetry::top::shard_keys::RoutedKey;
use weir_tls::ClientCertificate;

use self::body_key::CONTINUE;
use self::detached::Detached;
use self::grpc::GrpcCall;
use self::limits::response_limits;
use self::question::ServiceQuestion;
use self::replay::Replay;
use self::request_body::BodyTarget;
use crate::transport::clock::LoopTime;
use crate::transport::read_buffer::{Input, ReadBuffer};
use crate::transport::{Connections, ExchangeId, Roles, SendQueue};
use crate::upstreams::Upstreams;
use crate::upstreams::current_table::{CurrentTable, same_route};
use crate::upstreams::placement::{GroupAssignment, PinnedTable, Placement, PreviousOwner};
use crate::upstreams::stateful::{KeyWaiter, StatefulKey, StatefulKeys};
use crate::upstreams::wait_end::WaitEnd;
pub(super) use attempts::{ExchangeAttempts, Pause, QueuedRequest};
pub(super) use buffered_request::{BufferedFraming, BufferedRequest};
pub(super) use compressed_body::CompressedBody;
pub(super) use events::{
    Action, DispatchReason, Event, Fallback, NextAttempt, Silence, describe_failure,
};
pub(super) use exchanges::Exchanges;
pub(super) use facts::{HeadCopy, RequestFacts};
pub(super) use info::RequestInfo;
pub(super) use limits::{
    AUTHENTICATION_WAIT, END_WAIT, LONG_AFTER, empty_body, has_lasted_long, head_limits,
    request_limits, response_head_limits,
};
pub(super) use log::{RequestLabel, RequestLog};
pub(super) use original::OriginalRequest;
pub(super) use persistence::Persistence;
pub(super) use request_body::{MirrorCopy, RequestBody};
pub(super) use response_body::{BodyFilter, ResponseBody, ResponseEnd};
pub(super) use summary::{ExchangeSummary, RejectionCause};

pub(super) enum Phase {
    /// The body of the request is received before a backend is chosen.
    Buffering,
    /// The request waits until a backend of its group has capacity.
    Queued(Box<QueuedRequest>),
    /// Nothing of the final response has been queued for the client.
    Awaiting,
    /// The head of the response has been queued for the client.
    Relaying,
    /// All of the response has been queued for the client.
    Done,
}

/// A request and its response.
pub(super) struct Exchange {
    id: ExchangeId,
    /// The connection of its client.
    client: Key,
    info: RequestInfo,
    phase: Phase,
    attempts: ExchangeAttempts,
    request: RequestBody,
    response: ResponseBody,
    persistence: Persistence,
    /// Set if no client reads the response.
    detached: Option<Detached>,
    summary: ExchangeSummary,
    log: RequestLog,
}

/// Two connections that are a tunnel from now on.
pub(crate) struct Switched {
    pub(crate) client: Key,
    pub(crate) upstream: Key,
    /// The request that opened it, which is counted and logged at its end.
    pub(crate) exchange: Box<Exchange>,
    /// Bytes that came behind the head of the request.
    pub(crate) ahead: ReadBuffer,
    /// Bytes that came behind the head of the response.
    pub(crate) early: ReadBuffer,
}

/// Bytes for a client.
pub(super) enum ClientBytes<'b> {
    /// These are copied.
    Bytes(&'b [u8]),
    /// This is sent as it is.
    Block(Segment),
    /// The beginning of a response: its head, which is put into the block with what follows it.
    Message(&'b [u8], Segment),
}

impl Exchange {
    /// Creates an exchange with a table and nothing else.
    #[inline(always)]
    fn new(table: PinnedTable) -> Exchange {
        Exchange {
            id: ExchangeId::default(),
            client: Key::new(0, 0),
            info: RequestInfo::default(),
            phase: Phase::Awaiting,
            attempts: ExchangeAttempts::new(table),
            request: RequestBody::new(),
            response: ResponseBody::new(),
            persistence: Persistence::KeepAlive,
            detached: None,
            summary: ExchangeSummary::default(),
            log: RequestLog::default(),
        }
    }

    #[inline]
    pub(super) fn id(&self) -> ExchangeId {
        self.id
    }

    /// Returns the connection of its client.
    #[inline]
    pub(super) fn client(&self) -> Key {
        self.client
    }

    /// Returns the connection of the selected attempt, while that is in flight.
    #[inline]
    pub(super) fn upstream(&self) -> Option<Key> {
        self.attempts.placement.upstream()
    }

    #[inline]
    pub(super) fn info(&self) -> &RequestInfo {
        &self.info
    }

    #[inline]
    pub(super) fn facts(&self) -> Option<&RequestFacts> {
        self.info.facts.as_deref()
    }

    #[inline]
    pub(super) fn facts_mut(&mut self) -> &mut Option<Box<RequestFacts>> {
        &mut self.info.facts
    }

    #[inline]
    pub(super) fn original_mut(&mut self) -> &mut OriginalRequest {
        &mut self.info.original
    }

    #[inline]
    pub(super) fn phase(&self) -> &Phase {
        &self.phase
    }

    #[inline]
    pub(super) fn attempts(&self) -> &ExchangeAttempts {
        &self.attempts
    }

    #[inline]
    pub(super) fn attempts_mut(&mut self) -> &mut ExchangeAttempts {
        &mut self.attempts
    }

    #[inline]
    pub(super) fn placement(&self) -> &Placement {
        &self.attempts.placement
    }

    pub(super) fn placement_mut(&mut self) -> &mut Placement {
        &mut self.attempts.placement
    }

    /// Hands its placement over, and keeps an empty one with the same table.
    pub(super) fn take_placement(&mut self) -> Placement {
        self.attempts.placement.take()
    }

    pub(super) fn replace_placement(&mut self, placement: Placement) -> Placement {
        std::mem::replace(&mut self.attempts.placement, placement)
    }

    /// Returns its key, if a stateful rule has routed it.
    #[inline]
    pub(super) fn stateful_key_mut(&mut self) -> Option<&mut StatefulKey> {
        self.attempts.placement.stateful_mut()
    }

    #[inline]
    pub(super) fn request(&self) -> &RequestBody {
        &self.request
    }

    #[inline]
    pub(super) fn request_mut(&mut self) -> &mut RequestBody {
        &mut self.request
    }

    #[inline]
    pub(super) fn response(&self) -> &ResponseBody {
        &self.response
    }

    #[inline]
    pub(super) fn response_mut(&mut self) -> &mut ResponseBody {
        &mut self.response
    }

    #[inline]
    pub(super) fn persistence(&self) -> Persistence {
        self.persistence
    }

    /// Whether no client reads the response.
    #[inline]
    pub(super) fn is_detached(&self) -> bool {
        self.detached.is_some()
    }

    /// Returns its question, if it asks an authentication service.
    pub(super) fn question(&self) -> Option<&ServiceQuestion> {
        match &self.detached {
            Some(Detached::Question(question)) => Some(question),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn question_mut(&mut self) -> Option<&mut ServiceQuestion> {
        match unlikely(self.detached.as_mut()) {
            Some(Detached::Question(question)) => Some(question),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn summary(&self) -> &ExchangeSummary {
        &self.summary
    }

    #[inline]
    pub(super) fn log(&self) -> &RequestLog {
        &self.log
    }

    #[inline]
    pub(super) fn log_mut(&mut self) -> &mut RequestLog {
        &mut self.log
    }

    /// Returns the log together with the request information to record in it.
    #[inline]
    pub(super) fn info_and_log_mut(&mut self) -> (&RequestInfo, &mut RequestLog) {
        (&self.info, &mut self.log)
    }

    #[inline]
    pub(super) fn listener(&self) -> Option<&Listener> {
        let listener = self.attempts.placement.table().listener(self.info.listener);
        listener.map(|listener| &**listener)
    }

    /// Returns the site of the request; `None` if no site has its host.
    pub(super) fn site(&self) -> Option<&Site> {
        Some(self.listener()?.site(self.info.route?))
    }

    pub(super) fn matched_route(&self) -> Option<&Route> {
        Some(self.listener()?.route(self.info.route?))
    }

    pub(super) fn priority(&self) -> Priority {
        let route = self.matched_route();
        route.map_or(Priority::Normal, |route| route.priority)
    }

    /// Whether the whole request has been received.
    #[inline]
    pub(super) fn has_request(&self) -> bool {
        self.request.body().is_done()
    }

    /// Whether the request has a body, although its method has no use for one (RFC 9110 9.3.1).
    /// Some applications do not read it, and would take it for the next request on the connection,
    /// which may be another client's.
    #[inline]
    pub(super) fn has_unexpected_body(&self) -> bool {
        let has_use = matches!(
            self.info.method,
            Method::Other | Method::Patch | Method::Post | Method::Put
        );
        !has_use && self.request.body().bytes() > 0
    }

    /// Whether the client has got nothing of the final response yet.
    #[inline]
    pub(super) fn is_awaiting(&self) -> bool {
        !matches!(self.phase, Phase::Relaying | Phase::Done)
    }

    /// Whether the client may wait for the response before it sends all of its body. A header alone
    /// does not make a gRPC call, because any client could then evade the rules for slow uploads.
    pub(crate) fn is_duplex(&self) -> bool {
        self.info.grpc.is_some()
            && self
                .placement()
                .group()
                .is_some_and(|group| group.transport().http2.is_some())
    }

    /// Whether this is a stream of events or an old gRPC call, and its end is not in sight.
    pub(super) fn is_long(&self, now_micros: u64) -> bool {
        let is_stream = match self.info.grpc {
            Some(_) => has_lasted_long(self.summary.times.started, now_micros),
            None => self.response.has_messages(),
        };
        is_stream && self.upstream().is_some() && !self.is_detached() && !self.is_ending()
    }

    /// Reports whether the response ends, or has ended, after the message that was in flight.
    pub(super) fn is_ending(&self) -> bool {
        self.response.is_ending()
    }

    /// Whether the body is being received before a backend is chosen.
    #[inline]
    pub(super) fn is_buffering(&self) -> bool {
        matches!(self.phase, Phase::Buffering)
    }

    /// Whether the request waits for capacity.
    pub(super) fn is_queued(&self) -> bool {
        matches!(self.phase, Phase::Queued(_))
    }

    pub(super) fn waiting(&self) -> Option<&QueuedRequest> {
        match &self.phase {
            Phase::Queued(waiting) => Some(waiting),
            _ => None,
        }
    }

    /// Returns its place in the queue of its group, if it has one.
    pub(super) fn ticket(&self) -> Option<&Ticket> {
        self.waiting()?.ticket.as_ref()
    }

    /// Reports whether the request still waits for this notification of free capacity.
    pub(super) fn is_woken_by(&self, wakeup: &Wakeup) -> bool {
        self.ticket()
            .is_some_and(|ticket| ticket.is_woken_by(wakeup))
    }

    /// Returns how much longer a paused request may wait. Its earlier waits count.
    pub(super) fn pause_left(&self, now_micros: u64) -> Duration {
        let (Phase::Queued(waiting), Some(group)) = (&self.phase, self.placement().group()) else {
            return Duration::ZERO;
        };
        let waited =
            self.summary.times.queue.micros + now_micros.saturating_sub(waiting.since_micros);
        let timeout = group.queue().limits.restart_timeout;
        timeout.saturating_sub(Duration::from_micros(waited))
    }

    /// Stores what the exchange needs to know of its request head.
    #[inline(always)]
    pub(super) fn describe(&mut self, head: &RequestHead<'_, '_>, limits: BodyLimits) {
        let framing = match head.framing() {
            Framing::Chunked => BodyFraming::Chunked,
            _ => BodyFraming::Raw,
        };
        self.info.describe(head, self.summary.times.started);
        self.request
            .begin(Body::new(head.framing(), framing, limits));
        self.summary.bytes_received = head.head_len() as u64;
        self.log.label.copy_from(head);
        if !head.keeps_alive() {
            self.persistence = Persistence::ClientCloses;
        }
    }

    /// Stores what can be known of a request whose head is invalid or incomplete.
    pub(super) fn describe_unreadable(&mut self, head: &[u8]) {
        self.info.method = Method::at_start(head);
        self.summary.bytes_received = head.len() as u64;
    }

    /// Makes this the exchange of a complete request for a mirror or an authentication service. It
    /// is not logged.
    pub(super) fn describe_copy(
        &mut self,
        placement: Placement,
        body: Body,
        method: Method,
        grpc: Option<GrpcCall>,
    ) {
        self.attempts.placement = placement;
        self.request.begin(body);
        self.info.method = method;
        self.info.grpc = grpc;
        self.persistence = Persistence::ClientCloses;
        self.log.readers = Readers::NONE;
    }

    /// Sets the position of its route on `listener`, whose timeouts and retries then apply.
    #[inline(always)]
    pub(super) fn set_route(&mut self, route: Option<RoutePosition>, listener: &Listener) {
        self.info.route = route;
        let limits = route.and_then(|at| listener.route(at).limits.as_deref().copied());
        self.attempts.placement.set_limits(limits);
    }

    #[inline(always)]
    pub(super) fn assign(&mut self, assignment: GroupAssignment) {
        self.attempts.placement.assign(assignment);
    }

    pub(super) fn set_previous_owner(&mut self, previous: PreviousOwner) {
        self.attempts.placement.set_previous_owner(previous);
    }

    pub(super) fn set_shard_key(&mut self, key: RoutedKey) {
        self.attempts.placement.set_shard_key(key);
    }

    /// Keeps the keys by which shard rules have routed it, because it has to follow them.
    pub(super) fn keep_shard_keys(&mut self, keys: KeptKeys) {
        self.attempts.placement.keep_keys(keys);
    }

    /// Records that it may become a long connection.
    pub(super) fn expect_long(&mut self) {
        self.attempts.placement.expect_long();
    }

    #[inline]
    pub(super) fn set_named_client(&mut self, client: Option<SocketAddr>) {
        self.info.named_client = client;
    }

    pub(super) fn set_certificate(&mut self, certificate: Option<Arc<ClientCertificate>>) {
        self.info.certificate = certificate;
    }

    /// Prepares a waiting request for being routed by another table. It keeps its stateful key if
    /// the rule there `is_stateful`. Returns its previous placement.
    pub(super) fn change_table(
        &mut self,
        table: PinnedTable,
        listener: ListenerSlot,
        is_stateful: bool,
    ) -> Placement {
        if self.info.listener != listener {
            self.info.listener = listener;
            // The listener that accepted the connection is gone.
            self.persistence.end();
        }
        self.info.certificate = None;
        self.log.record.clear();
        let mut previous = self.replace_placement(Placement::new(table));
        if let Some(key) = previous.take_stateful()
            && is_stateful
        {
            self.attempts.placement.set_stateful(key);
        }
        previous
    }

    /// Takes over the attempts of its `previous` placement after it was routed again. It keeps its
    /// place only if it still waits in the same queue.
    pub(super) fn inherit(&mut self, previous: Placement, keys: &StatefulKeys) {
        let keeps_slot =
            self.attempts.placement.inherit(previous) && !keys.blocks(self.placement());
        if !keeps_slot {
            self.attempts.set_pause(None);
        }
        if let Phase::Queued(waiting) = &mut self.phase {
            if !keeps_slot {
                waiting.ticket = None;
            } else if let (Some(ticket), Some(claim)) =
                (&mut waiting.ticket, self.attempts.placement.claim())
            {
                ticket.set_claim(claim);
            }
        }
    }

    /// Moves to the current table, if that still has its route and its backend.
    pub(super) fn move_to(&mut self, current: &mut CurrentTable<'_>, worker: WorkerId) {
        if PinnedTable::ptr_eq(self.placement().table(), current.table()) {
            return;
        }
        let Some(listener) = current.table().listener(self.info.listener) else {
            return;
        };
        let before = self.listener().zip(self.info.route);
        let route = before.and_then(|(before, at)| same_route(before, at, listener));
        if route.is_some() == self.info.route.is_some()
            && self.attempts.placement.move_to(current, worker)
        {
            self.info.route = route;
        }
    }

    /// Makes this exchange the last one on the connection of its client.
    #[inline]
    pub(super) fn end_keep_alive(&mut self) {
        self.persistence.end();
    }

    /// Lets the exchange go on without a client.
    pub(super) fn detach(&mut self, detached: Detached) {
        self.detached = Some(detached);
    }

    /// Enters [`Phase::Buffering`].
    pub(super) fn begin_buffering(&mut self, request: BufferedRequest) {
        self.request.begin_buffering(request);
        self.phase = Phase::Buffering;
    }

    /// Leaves [`Phase::Buffering`]: the request is about to get a backend.
    pub(super) fn end_buffering<D: Driver>(&mut self, conns: &mut Connections<D>) {
        self.request.end_buffering(conns);
        self.phase = Phase::Awaiting;
    }

    /// Enters [`Phase::Queued`]. Without a `ticket`, the request waits to be routed again.
    pub(super) fn queue(
        &mut self,
        ticket: Option<Ticket>,
        end: WaitEnd,
        reason: WaitReason,
        now_micros: u64,
    ) {
        self.phase = Phase::Queued(Box::new(QueuedRequest {
            ticket,
            bytes: Vec::new(),
            since_micros: now_micros,
            end,
            reason,
        }));
    }

    /// Enters [`Phase::Queued`] with a place in the queue of its group.
    ///
    /// # Errors
    /// If the queue is full.
    pub(super) fn enter_queue(
        &mut self,
        upstreams: &mut Upstreams,
        now: LoopTime,
    ) -> Result<(), LimitReached> {
        let address = self.log.label.client.map(|address| address.ip());
        let priority = self.priority();
        let [_, _, target] = self.log.label.strings();
        let url = UrlName::new(target);
        let placement = &mut self.attempts.placement;
        placement.claim_by_address(address, priority);
        let ticket = upstreams.enter_queue(placement, self.client, Some(url), now)?;
        let end = WaitEnd::after(placement.queue_timeout(), now.micros);
        let reason = placement.wait_reason();
        placement.forget_attempt();
        self.queue(Some(ticket), end, reason, now.micros);
        Ok(())
    }

    /// Stays in the queue, because no backend could take the request after `wakeup`.
    pub(super) fn wait_again(&mut self, wakeup: Option<&Wakeup>) {
        let needs = self.attempts.placement.wait_again();
        if let Some(waiting) = self.waiting_mut()
            && let (Some(ticket), Some(wakeup)) = (&mut waiting.ticket, wakeup)
        {
            ticket.wait_for(needs, wakeup);
        }
    }

    /// Enters [`Phase::Queued`] until its shard key is no longer held.
    ///
    /// # Errors
    /// If too many wait already.
    pub(super) fn wait_for_key(
        &mut self,
        keys: &mut StatefulKeys,
        waiter: &KeyWaiter,
        now_micros: u64,
    ) -> Result<(), Fault> {
        let end = keys.wait(&mut self.attempts.placement, waiter, now_micros)?;
        self.attempts.set_pause(None);
        self.attempts.forget_planned_hedge();
        match self.waiting_mut() {
            Some(waiting) => {
                waiting.end = end;
                waiting.reason = WaitReason::Hold;
            }
            None => self.queue(None, end, WaitReason::Hold, now_micros),
        }
        Ok(())
    }

    /// Ends that wait, because the request is about to be routed again. The timeout of a queue
    /// restarts.
    pub(super) fn end_wait_for_key(&mut self) {
        if let Some(key) = self.stateful_key_mut()
            && key.is_waiting()
        {
            key.stop_waiting();
            if let Some(waiting) = self.waiting_mut() {
                waiting.end = WaitEnd::after(Duration::MAX, 0);
            }
        }
    }

    pub(super) fn waiting_mut(&mut self) -> Option<&mut QueuedRequest> {
        match &mut self.phase {
            Phase::Queued(waiting) => Some(waiting),
            _ => None,
        }
    }

    /// Leaves [`Phase::Queued`], if the request waits, and adds up the waiting time.
    pub(super) fn end_wait(&mut self, now_micros: u64) -> Option<Box<QueuedRequest>> {
        match std::mem::replace(&mut self.phase, Phase::Awaiting) {
            Phase::Queued(waiting) => {
                let micros = now_micros.saturating_sub(waiting.since_micros);
                // A restart can also begin while the request waits for something else.
                let reason = match self.attempts.pause() {
                    Some(_) => WaitReason::Restart,
                    None => waiting.reason,
                };
                self.summary.times.queue.add(micros, reason);
                Some(waiting)
            }
            phase => {
                self.phase = phase;
                None
            }
        }
    }

    /// Enters [`Phase::Relaying`] with the head of the final response.
    #[inline(always)]
    pub(super) fn response_began(&mut self, head: &ResponseHead<'_, '_>, now_micros: u64) {
        let delivery = head.delivery(self.info.method, self.info.version);
        let framing = head.framing(self.info.method);
        let limits = response_limits(self);
        self.response
            .begin(Body::new(framing, delivery.output, limits));
        if unlikely(matches!(framing, Framing::Chunked | Framing::UntilClose)) {
            self.response.follow(match self.info.grpc {
                Some(_) => Some(MessageStream::GRPC),
                // Only `EventSource` reconnects and resumes, and it uses GET. The response to a
                // POST, such as that of a language model, must not look complete when it was cut
                // off.
                None if self.info.method == Method::Get => MessageStream::for_events(head),
                None => None,
            });
        }
        self.phase = Phase::Relaying;
        self.summary.times.responded = now_micros;
        self.summary.status = head.status();
        if delivery.until_close {
            self.persistence = Persistence::UntilClose;
        } else if !self.has_request() {
            // A response that overtakes its request leaves the rest of the request unread.
            self.persistence.end();
        }
    }

    /// Enters [`Phase::Done`]: no more response data will follow.
    #[inline]
    pub(super) fn response_queued(&mut self) {
        self.phase = Phase::Done;
    }

    /// Enters [`Phase::Done`] with a response of weir's own.
    pub(super) fn replied(&mut self, status: u16, now_micros: u64) {
        self.end_wait(now_micros);
        self.phase = Phase::Done;
        self.summary.status = status;
        if !self.has_request() {
            self.persistence.end();
        }
    }

    /// Records that the exchange ends without a complete response.
    pub(super) fn aborted(&mut self, fault: Fault, now_micros: u64) {
        self.end_wait(now_micros);
        self.summary.fault = Some(fault);
        if self.summary.status == 0 {
            self.summary.status = fault.status();
        }
    }

    /// Records that the backend has agreed to an upgrade to `protocol`.
    pub(super) fn upgraded(&mut self, protocol: &[u8], now_micros: u64) {
        self.info.is_websocket = protocol.eq_ignore_ascii_case(b"websocket");
        self.summary.status = 101;
        self.summary.times.responded = now_micros;
    }

    /// Records how the tunnel after an upgrade has ended.
    pub(super) fn tunnel_ended(&mut self, fault: Option<Fault>, bytes_sent: u64) {
        self.summary.fault = fault;
        self.summary.bytes_sent += bytes_sent;
    }

    /// Records that the client gets another status than that of the response that has begun.
    pub(super) fn replace_status(&mut self, status: u16) {
        self.summary.status = status;
    }

    pub(super) fn set_fault(&mut self, fault: Fault) {
        self.summary.fault = Some(fault);
    }

    pub(super) fn set_rejection(&mut self, cause: RejectionCause) {
        self.summary.rejection = Some(cause);
    }

    pub(super) fn set_call_status(&mut self, status: Option<u16>) {
        self.summary.call_status = status;
    }

    /// Passes on `head`, which may be empty, and the part of the body of the request that follows
    /// the first `used` bytes of `input`. Returns the bytes after the end of the body.
    ///
    /// # Errors
    /// If the body is invalid or too long.
    #[inline(always)]
    pub(super) fn forward_request<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        head: Vec<u8>,
        input: Input,
        used: usize,
    ) -> Result<ReadBuffer, Rejection> {
        let upstream = if self.request.is_discarded() {
            None
        } else {
            self.upstream()
        };
        let target = match (&mut self.phase, upstream) {
            (Phase::Queued(waiting), _) => BodyTarget::Queue(&mut waiting.bytes),
            (_, Some(upstream)) => BodyTarget::Upstream(upstream),
            (_, None) => BodyTarget::Nowhere,
        };
        let available = input.bytes().len() - used;
        match self.request.forward(conns, target, head, input, used) {
            Ok(rest) => {
                self.summary.bytes_received += (available - rest.len()) as u64;
                Ok(rest)
            }
            // The response has been sent. The rest of the request is read only so that the client
            // can receive the response.
            Err(_) if matches!(self.phase, Phase::Done) => Ok(ReadBuffer::default()),
            Err(rejection) => Err(rejection),
        }
    }

    /// Sends the next part of a buffered request, and frees the buffer as soon as no further
    /// attempt can need it.
    #[cold]
    pub(super) fn send_buffered<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        upstreams: &Upstreams,
    ) {
        let is_kept = self.has_request() && self.is_awaiting();
        let selected = self.upstream();
        if let Some(request) = self.request.buffered_mut()
            && request.send(conns, upstreams, selected)
            && !is_kept
        {
            self.request.release(conns);
        }
    }

    /// Takes back a segment of the request that was sent to `key`, and keeps it if the request may
    /// have to be sent again.
    #[inline]
    pub(super) fn keep_sent<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        key: Key,
        segment: Segment,
        is_first: bool,
    ) {
        if !is_first {
            return self.request.replay.keep_next(conns, segment);
        }
        let is_alone = conns.is_flushed(key);
        let Some(upstream) = conns.upstream(key) else {
            return conns.give_back(segment);
        };
        if is_alone && self.keeps_copy(upstream.reused, upstream.is_stream) {
            self.request.replay = Replay::Block(segment);
        } else if upstream.is_stream && !self.request.replay.is_kept() && self.is_awaiting() {
            self.request.replay = Replay::Blocks {
                first: segment,
                rest: SendQueue::default(),
            };
        } else {
            conns.give_back(segment);
        }
    }

    /// Gives the request to the attempt that follows a failed one, or keeps it while it waits for
    /// that. `unsent` is the part that the failed attempt has not sent.
    pub(super) fn replay_request<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        unsent: SendQueue,
    ) {
        let mut request = self.request.rewind(conns, unsent);
        let upstream = self.upstream();
        while let Some(segment) = request.pop() {
            match (&mut self.phase, upstream) {
                (Phase::Queued(waiting), _) => {
                    waiting.bytes.extend_from_slice(segment.bytes());
                    conns.give_back(segment);
                }
                (_, Some(upstream)) => conns.send(upstream, segment),
                (_, None) => conns.give_back(segment),
            }
        }
    }

    /// Records that a further part of the request body has arrived.
    pub(super) fn body_arrived(&mut self, now_micros: u64) {
        self.summary.times.uploaded = now_micros;
    }

    /// Counts bytes of the request that went to the backend by splice.
    pub(super) fn count_spliced_request(&mut self, count: u64) {
        let taken = self
            .request
            .count_spliced(usize::try_from(count).unwrap_or(usize::MAX));
        self.summary.bytes_received += taken as u64;
    }

    /// Queues bytes for the client, and counts them.
    #[inline(always)]
    pub(super) fn send_to_client<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        worker: WorkerId,
        bytes: ClientBytes<'_>,
    ) {
        match bytes {
            ClientBytes::Bytes(bytes) => {
                self.count_sent(bytes.len() as u64, worker);
                conns.send_bytes(self.client, bytes);
            }
            ClientBytes::Block(block) => {
                self.count_sent(block.len() as u64, worker);
                conns.send(self.client, block);
            }
            ClientBytes::Message(head, block) => {
                self.count_sent((head.len() + block.len()) as u64, worker);
                conns.send_message(self.client, head, block);
            }
        }
    }

    /// Sends 100 (Continue) in place of the backend, if the client waits for it.
    pub(super) fn send_continue<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        worker: WorkerId,
    ) {
        if std::mem::take(&mut self.info.wants_continue) {
            self.send_to_client(conns, worker, ClientBytes::Bytes(CONTINUE));
        }
    }

    /// Counts bytes of the response that went to the client by splice.
    pub(super) fn count_spliced_response(&mut self, count: u64, worker: WorkerId) {
        self.response.count_spliced(count);
        self.count_sent(count, worker);
    }

    #[inline]
    fn count_sent(&mut self, count: u64, worker: WorkerId) {
        self.summary.bytes_sent += count;
        if let Some(listener) = self.listener() {
            listener.stats.for_worker(worker).bytes_sent.add(count);
        }
    }

    /// Returns an estimate of its memory in bytes, without that of its connections.
    pub(super) fn held_bytes(&self) -> usize {
        let queued = self.waiting().map_or(0, |waiting| waiting.bytes.capacity());
        let facts = self
            .info
            .facts
            .as_ref()
            .and_then(|facts| facts.head.as_ref())
            .map_or(0, HeadCopy::held_bytes);
        let bodies = self.request.held_bytes() + self.response.held_bytes();
        size_of::<Exchange>() + self.info.original.held_bytes() + facts + queued + bodies
    }
}

#[cfg(test)]
mod tests;
