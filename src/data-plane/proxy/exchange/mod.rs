//! An exchange, which is a request with its response, as a state machine without I/O.
//!
//! [`Exchange::on_event`] gets an event, with all that is known of the connections, and returns
//! what to do. It decides when a request is sent again, when a hedge is sent, which side has timed
//! out, and what the client gets if there is no response. The steps that every request takes are
//! not events but separate methods.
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
//! **A request is sent twice only if that is safe.** Either the kernel took no byte of it; or it is
//! idempotent and fully buffered as it was sent, no byte of a response has arrived (RFC 9110
//! section 9.2.2), and its group retries such failures. If there is no other backend, the client
//! gets the response of the first backend, or the reason why there was none. A dead pooled
//! connection shows nothing about its backend, so its request goes to the same backend over a new
//! connection. A backend with HTTP/2 can announce that it did not process a request, which is then
//! sent again whatever its method. A group can choose to treat all methods as idempotent.
//!
//! **Hedging: the first response counts.** A request without a response for a long time is also
//! sent to a second backend, if it is safe to send twice, is no half-open probe and does not stick
//! to its backend. One attempt is *selected*. Before an event of the other attempt is handled, that
//! attempt is selected instead. So the attempt whose response begins is always the selected one,
//! and nothing of the other can reach the client. An attempt that fails while there is another is
//! only dropped; a 5xx counts as a failure then.

pub(crate) mod body_key;

pub(crate) mod attempts;
pub(crate) mod detached;
pub(crate) mod encoders;
pub(crate) mod events;
mod exchanges;
pub(crate) mod facts;
pub(crate) mod grpc;
mod label;
mod limits;
pub(crate) mod outcome;
pub(crate) mod request_body;
pub(crate) mod response_body;

mod original;
mod persistence;
mod times;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::availability::{BreakerState, ExchangeResult};
use weir_balance::backends::policy::response_observer::ResponseSample;
use weir_balance::backends::queue::{Call, Ticket};
use weir_balance::route::site::{Route, RoutePosition, Site};
use weir_balance::table::{Group, Listener};
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, ListenerSlot, WorkerId};
use weir_base::slab::Key;
use weir_base::ticks::{Timeout, ticks};
use weir_http::{Body, BodyFraming, Framing, Method, RefusalReason, RequestHead, Version};
use weir_runtime::buffers::Segment;
use weir_telemetry::access_log::Readers;
use weir_telemetry::access_log::record_builder::RecordBuilder;
use weir_tls::ClientCertificate;

use self::attempts::Pause;
use self::detached::{Detached, outlives_client};
use self::facts::RequestFacts;
use self::grpc::GrpcCall;
use self::outcome::RefusalCause;
use self::request_body::{BufferedRequest, MirrorCopy};
use self::response_body::ChangedBody;
use crate::transport::clock::LoopTime;
use crate::transport::read_buffer::ReadBuffer;
use crate::transport::{ExchangeId, SendQueue, is_worth_splicing};
use crate::upstreams::placement::{PinnedTable, Placement, SentAttempt, WaitEnd};
use crate::upstreams::{FailedAttempt, private};
pub(super) use exchanges::Exchanges;
pub(super) use label::RequestLabel;
use limits::empty_body;
pub(super) use limits::{head_limits, request_limits, response_head_limits, response_limits};
pub(super) use original::OriginalRequest;
pub(super) use persistence::Persistence;
pub(super) use times::Silence;
use times::Times;

/// Maximum number of times that a request is sent to the same backend again, because its connection
/// was dead or the backend did not process it. With `keepalive_requests 20` and 200 requests in
/// flight, nginx refuses one request of 10,000 more than 20 times.
const RECONNECTS_MAX: u8 = 50;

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

pub(super) struct QueuedRequest {
    /// Its place in the queue; `None` while it is being routed again.
    pub(super) ticket: Option<Ticket>,
    /// The bytes to send to the backend.
    pub(super) bytes: Vec<u8>,
    pub(super) since_micros: u64,
    pub(super) end: WaitEnd,
}

/// A request and its response.
pub(super) struct Exchange {
    pub(super) id: ExchangeId,
    /// The connection of its client.
    pub(super) client: Key,
    pub(super) listener: ListenerSlot,
    /// The address of the client, if a trusted proxy names it.
    pub(super) named_client: Option<SocketAddr>,
    /// The certificate with which the client has authenticated.
    pub(super) certificate: Option<Arc<ClientCertificate>>,
    /// The properties of the request that rules may refer to; `None` if there are no rules.
    pub(super) facts: Option<Box<RequestFacts>>,
    pub(super) original: OriginalRequest,
    /// Position of the matched route.
    pub(super) route: Option<RoutePosition>,
    /// Its group, and the selected attempt there.
    pub(super) placement: Placement,
    /// The other attempt, while two are in flight.
    pub(super) other: Option<Box<SentAttempt>>,
    /// When to send a hedge, in microseconds; 0 for never.
    pub(super) hedge_due: u64,
    pub(super) phase: Phase,
    /// Set once the request has waited for a backend to accept connections.
    pub(super) pause: Option<Pause>,
    /// Its copy for a mirror, until the request is complete.
    pub(super) mirror: Option<Box<MirrorCopy>>,
    /// Set if no client reads the response.
    pub(super) detached: Option<Detached>,
    pub(super) method: Method,
    pub(super) version: Version,
    pub(super) wants_upgrade: bool,
    pub(super) wants_continue: bool,
    /// True if the backend may authenticate its connection by this request.
    pub(super) authenticates: bool,
    pub(super) grpc: Option<GrpcCall>,
    pub(super) request: Body,
    pub(super) response: Body,
    /// What the client gets in place of the content of `response`, if that differs.
    pub(super) changed_body: Option<Box<ChangedBody>>,
    /// Number of interim responses so far.
    pub(super) interims: u32,
    /// Number of times that it was sent again to the same backend, which is no retry.
    pub(super) reconnects: u8,
    pub(super) persistence: Persistence,
    /// True if the rest of the request is discarded because the backend takes no more of it.
    pub(super) discards_request: bool,
    /// The request as sent, while it may have to be sent again: its connection came from a pool and
    /// may have just died, its group retries failures, or an HTTP/2 backend may refuse it.
    pub(super) copy: Option<Segment>,
    /// What follows `copy`, if a request to an HTTP/2 backend is longer than one block.
    pub(super) copy_rest: SendQueue,
    /// True if the request was not sent in one piece, or is still arriving. Then `copy` is used
    /// only if the backend did not process the request.
    pub(super) is_copy_partial: bool,
    /// The request with its body, if that is buffered. It takes the place of `copy`.
    pub(super) buffered: Option<Box<BufferedRequest>>,
    /// True while a check is planned whether the client is too slow for the response.
    pub(super) has_client_check: bool,
    pub(super) status: u16,
    pub(super) fault: Option<Fault>,
    /// Why the request, or the last response to it, was refused.
    pub(super) refusal: Option<RefusalCause>,
    pub(super) times: Times,
    pub(super) bytes_received: u64,
    pub(super) bytes_sent: u64,
    pub(super) number: u64,
    pub(super) readers: Readers,
    /// Its access log record; the texts are filled in once the head was parsed.
    pub(super) record: RecordBuilder,
    pub(super) label: RequestLabel,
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
    pub(crate) early: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// The client will send nothing more; `pipelined` is true if further requests are buffered.
    ClientEnded {
        pipelined: bool,
    },
    ClientFailed,
    /// No byte has moved for as long as the present phase permits.
    TimedOut(Silence),
    /// The connection of the selected attempt has failed, and its last completion has arrived.
    AttemptFailed(FailedAttempt),
    Answered {
        status: u16,
    },
    /// The backend has sent something that is no valid response.
    BadResponse,
    /// The response has broken off, for this reason.
    BrokeOff(Fault),
    /// The deadline that the client has set for its gRPC call has passed.
    Expired,
    /// It is time for the hedge; `answering` is true if a part of a response has arrived.
    HedgeDue {
        answering: bool,
    },
}

impl Event {
    /// Returns the fault of the attempt that ends with this event.
    pub(super) fn fault(self) -> Fault {
        match self {
            Event::AttemptFailed(failed) => failed.fault,
            Event::BrokeOff(fault) => fault,
            Event::BadResponse => Fault::UpstreamBadResponse,
            Event::ClientEnded { .. } | Event::ClientFailed => Fault::ClientAborted,
            Event::Expired => Fault::DeadlineExceeded,
            Event::HedgeDue { .. } | Event::TimedOut(_) => Fault::UpstreamTimeout,
            Event::Answered { .. } => Fault::UpstreamAborted,
        }
    }

    /// Whether the event is counted for the backend of the attempt. If it ends the exchange, the
    /// fault is counted with the response instead.
    pub(super) fn counts_for_backend(self, action: Action) -> bool {
        match action {
            Action::DropAttempt(_) | Action::Retry(NextAttempt::OtherBackend(_), _) => true,
            _ => matches!(self, Event::AttemptFailed(failed) if !failed.established),
        }
    }

    /// Counts the event for the backend of `attempt`.
    pub(super) fn count(
        self,
        group: &Group,
        attempt: &SentAttempt,
        worker: WorkerId,
        now_micros: u64,
    ) {
        let stats = group.backends[attempt.backend.index()].stats.of(worker);
        match self {
            Event::AttemptFailed(failed) if failed.counted => {}
            Event::AttemptFailed(failed) if !failed.established => stats.connect_failures.inc(),
            Event::Answered { status } => {
                stats.requests.inc(status);
                let latency = now_micros.saturating_sub(attempt.sent_micros);
                stats.latency.record_micros(latency);
            }
            _ => stats.faults[self.fault() as usize].inc(),
        }
    }
}

/// The next step for an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Continue,
    /// End the selected attempt with this result, and start another one.
    Retry(NextAttempt, Option<ExchangeResult>),
    /// Start an attempt at another backend, and end the selected attempt with this result. If there
    /// is no other backend, keep the selected attempt.
    Replace(ExchangeResult),
    /// Send a second copy to another backend.
    Hedge,
    /// End the selected attempt with this result; the other attempt continues.
    DropAttempt(Option<ExchangeResult>),
    /// Treat the connection of the selected attempt as failed: it takes too long to establish.
    FailConnection,
    /// End the selected attempt with this result, and answer with the response for the fault.
    Respond(Fault, Option<ExchangeResult>),
    /// Close the client's connection: no response is possible, or it cannot be completed.
    Abort(Fault, Option<ExchangeResult>),
}

impl Action {
    /// Returns the result to record for the selected attempt, if this action ends that attempt with
    /// one.
    pub(super) fn result(self) -> Option<ExchangeResult> {
        match self {
            Action::Retry(_, result)
            | Action::DropAttempt(result)
            | Action::Respond(_, result)
            | Action::Abort(_, result) => result,
            Action::Continue | Action::Replace(_) | Action::Hedge | Action::FailConnection => None,
        }
    }
}

/// Where the request of a failed attempt is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextAttempt {
    /// To another backend than this one.
    OtherBackend(BackendIndex),
    /// To the same backend, because a pooled connection was dead.
    Reconnect(BackendIndex),
}

/// Why a request needs a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DispatchReason {
    NewRequest,
    /// The last attempt failed with this fault.
    AttemptFailed(Fault),
    /// Another backend may do better than the present one.
    BetterBackend,
}

/// The fallback for a request that no backend takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fallback {
    /// Wait in the queue of the group.
    Wait,
    /// Start an attempt in the group that owned the request's shard key before. The request now
    /// belongs to that group.
    PreviousOwner,
    None(Fault),
}

impl Exchange {
    /// Creates an exchange with a table and nothing else.
    fn new(table: PinnedTable) -> Exchange {
        Exchange {
            id: ExchangeId::default(),
            client: Key::new(0, 0),
            listener: ListenerSlot(0),
            named_client: None,
            certificate: None,
            facts: None,
            original: OriginalRequest::default(),
            route: None,
            placement: Placement::new(table),
            other: None,
            hedge_due: 0,
            phase: Phase::Awaiting,
            pause: None,
            mirror: None,
            detached: None,
            method: Method::Other,
            version: Version::Http11,
            wants_upgrade: false,
            wants_continue: false,
            authenticates: false,
            grpc: None,
            request: empty_body(),
            response: empty_body(),
            changed_body: None,
            interims: 0,
            reconnects: 0,
            persistence: Persistence::KeepAlive,
            discards_request: false,
            copy: None,
            copy_rest: SendQueue::default(),
            is_copy_partial: false,
            buffered: None,
            has_client_check: false,
            status: 0,
            fault: None,
            refusal: None,
            times: Times::default(),
            bytes_received: 0,
            bytes_sent: 0,
            number: 0,
            readers: Readers::default(),
            record: RecordBuilder::default(),
            label: RequestLabel::EMPTY,
        }
    }

    /// Decides what follows an event.
    pub(super) fn on_event(&mut self, event: Event) -> Action {
        match event {
            // A response that has begun is sent to its end. A client that closes earlier counts as
            // gone, as in nginx and Envoy. A client that only half-closes and still waits looks the
            // same, but is rare.
            Event::ClientEnded { pipelined }
                if self.has_request() && !self.is_awaiting() || outlives_client(self) =>
            {
                if !pipelined {
                    self.persistence.end();
                }
                Action::Continue
            }
            Event::ClientEnded { .. } | Event::ClientFailed => {
                Action::Abort(Fault::ClientAborted, None)
            }
            Event::TimedOut(silence) => self.on_timeout(silence),
            Event::AttemptFailed(failed) => self.on_failure(failed),
            Event::Answered { status } => self.on_status(status),
            // It counts like a 5xx: a client can make a backend repeat a long URL in the head.
            Event::BadResponse => {
                let result = Some(ExchangeResult::ServerFailed);
                match self.other {
                    Some(_) => Action::DropAttempt(result),
                    None => self.give_up(Fault::UpstreamBadResponse, result),
                }
            }
            Event::BrokeOff(fault) => {
                let result = self.blames_backend().then_some(ExchangeResult::BrokeOff);
                Action::Abort(fault, result)
            }
            Event::Expired => self.give_up(Fault::DeadlineExceeded, None),
            Event::HedgeDue { answering } => {
                let group = self.placement.group();
                if self.is_replayable()
                    && !answering
                    && group.is_some_and(|group| group.standing.breaker() == BreakerState::Closed)
                {
                    Action::Hedge
                } else {
                    Action::Continue
                }
            }
        }
    }

    fn on_timeout(&mut self, silence: Silence) -> Action {
        if self.is_queued() {
            return Action::Respond(Fault::GroupFull, None);
        }
        let waits_for_client = !self.has_request() && !silence.upstream_busy;
        if silence.client_busy || waits_for_client {
            return self.give_up(Fault::ClientTimeout, None);
        }
        let no_answer = ExchangeResult::NoAnswer;
        if let Some(other) = &self.other {
            // The first attempt has timed out, and not the hedge. It is selected in order to be
            // dropped.
            if !other.is_hedge
                && let Some(upstream) = other.upstream
            {
                self.select(upstream);
            }
            return Action::DropAttempt(Some(no_answer));
        }
        let retry = self.placement.group().map(|group| &group.retry);
        if let Some(retry) = retry.filter(|_| self.placement.limits_attempts()) {
            // Nothing was sent, so any request may go to another backend.
            if silence.connecting {
                return Action::FailConnection;
            }
            if retry.retries_after_reset() && self.is_replayable() && !silence.answering {
                return Action::Replace(no_answer);
            }
        }
        self.give_up_late_backend()
    }

    /// Returns how to end an exchange whose backend did not respond in time, when no other backend
    /// takes over.
    pub(super) fn give_up_late_backend(&self) -> Action {
        let is_waiting = self.placement.upstream().is_some() && self.is_awaiting();
        let result = is_waiting.then_some(ExchangeResult::NoAnswer);
        self.give_up(Fault::UpstreamTimeout, result)
    }

    fn on_failure(&mut self, failed: FailedAttempt) -> Action {
        let next = self.next_attempt(failed);
        self.reconnects += u8::from(matches!(next, Some(NextAttempt::Reconnect(_))));
        let result = match (&self.phase, next) {
            (_, Some(NextAttempt::Reconnect(_))) | (Phase::Done, _) => None,
            (Phase::Relaying, _) => Some(ExchangeResult::BrokeOff),
            _ if failed.counted => None,
            _ if !failed.established => Some(ExchangeResult::ConnectFailed),
            // The pooled connection may have been closed while it was idle.
            _ if failed.reused && !failed.answering => None,
            _ => Some(ExchangeResult::NoAnswer),
        };
        match next {
            _ if self.other.is_some() => Action::DropAttempt(result),
            Some(next) => Action::Retry(next, result),
            None => self.give_up(failed.fault, result),
        }
    }

    /// Returns where the request of a failed attempt may be sent now.
    fn next_attempt(&self, failed: FailedAttempt) -> Option<NextAttempt> {
        if !self.is_awaiting() || failed.answering || self.interims > 0 {
            return None;
        }
        let may_repeat = self.may_repeat();
        // An established connection may also be untouched, if it is reset before the first byte is
        // sent.
        let is_kept = self.copy.is_some() || self.buffered.is_some();
        let is_unprocessed = failed.untouched || failed.refused && is_kept;
        let backend = self.placement.attempt.as_ref()?.backend;
        let may_reconnect = failed.reused && self.reconnects < RECONNECTS_MAX;
        let is_safe =
            is_unprocessed || may_repeat && self.placement.group()?.retry.retries_after_reset();
        if may_reconnect && (is_safe || may_repeat && self.method.is_idempotent()) {
            return Some(NextAttempt::Reconnect(backend));
        }
        is_safe.then_some(NextAttempt::OtherBackend(backend))
    }

    #[inline(always)]
    fn on_status(&self, status: u16) -> Action {
        let is_hedged = self.other.is_some();
        let is_failure = self
            .placement
            .group()
            .is_some_and(|group| group.retry.retries_status(status) || is_hedged && status >= 500);
        if !unlikely(is_failure) || !self.is_replayable() {
            return Action::Continue;
        }
        let result = ExchangeResult::of_status(status);
        if is_hedged {
            Action::DropAttempt(Some(result))
        } else {
            Action::Replace(result)
        }
    }

    /// Answers with the response for `fault`, or closes the client's connection if a response has
    /// already begun, so that the client cannot take it for complete.
    pub(super) fn give_up(&self, fault: Fault, result: Option<ExchangeResult>) -> Action {
        match self.phase {
            Phase::Buffering | Phase::Queued(_) | Phase::Awaiting => Action::Respond(fault, result),
            Phase::Relaying | Phase::Done => Action::Abort(fault, result),
        }
    }

    /// Whether the whole request has been received.
    #[inline]
    pub(super) fn has_request(&self) -> bool {
        self.request.is_done()
    }

    /// Whether the request has a body, although its method has no use for one (RFC 9110 9.3.1).
    /// Some applications do not read it, and would take it for the next request on the connection,
    /// which may be another client's.
    #[inline]
    pub(super) fn has_unexpected_body(&self) -> bool {
        let has_use = matches!(
            self.method,
            Method::Other | Method::Patch | Method::Post | Method::Put
        );
        !has_use && self.request.bytes() > 0
    }

    /// Stores what the exchange needs to know of its request head.
    #[inline(always)]
    pub(super) fn describe(&mut self, head: &RequestHead<'_, '_>, body_bytes_max: u64) {
        let framing = match head.framing() {
            Framing::Chunked => BodyFraming::Chunked,
            _ => BodyFraming::Raw,
        };
        self.method = head.method();
        self.version = head.version();
        self.request = Body::new(head.framing(), framing, request_limits(body_bytes_max));
        self.wants_upgrade = head.upgrade().is_some();
        self.wants_continue = head.expects_continue();
        let credentials = head.field("authorization");
        self.authenticates = credentials.is_some_and(private::is_of_connection);
        self.bytes_received = head.head_len() as u64;
        if unlikely(matches!(self.version, Version::Http2 | Version::Http3)) {
            self.grpc = GrpcCall::of(head, self.times.started);
        }
    }

    /// Whether to keep a copy of the request, which was sent in one segment, because it may have to
    /// be sent again. `reused` is true if its connection served a request before. With HTTP/2
    /// (`is_stream`) every request is kept, because the backend may refuse it.
    pub(super) fn keeps_copy(&self, reused: bool, is_stream: bool) -> bool {
        let is_wanted = reused
            || self.placement.group().is_some_and(|group| {
                let retries = self.placement.retries_max(group);
                group.hedge.is_some() || retries > 0 && group.retry.keeps_requests()
            });
        let is_whole = self.has_request() && self.is_awaiting();
        let may_repeat = is_wanted && self.placement.may_repeat(self.method);
        is_whole && self.copy.is_none() && (may_repeat || is_stream)
    }

    /// Whether the fault of the exchange tells something about the health of its backend. One that
    /// never sends close_notify is as healthy as others.
    pub(super) fn blames_backend(&self) -> bool {
        self.refusal != Some(RefusalCause::Response(RefusalReason::NoCloseNotify))
    }

    /// Whether the client has got nothing of the final response yet.
    #[inline]
    pub(super) fn is_awaiting(&self) -> bool {
        !matches!(self.phase, Phase::Relaying | Phase::Done)
    }

    /// Whether the request waits for capacity.
    pub(super) fn is_queued(&self) -> bool {
        matches!(self.phase, Phase::Queued(_))
    }

    /// Returns its place in the queue of its group, if it has one.
    pub(super) fn ticket(&self) -> Option<&Ticket> {
        match &self.phase {
            Phase::Queued(waiting) => waiting.ticket.as_ref(),
            _ => None,
        }
    }

    /// Reports whether the request still waits for this notification of free capacity.
    pub(super) fn is_called(&self, call: &Call) -> bool {
        self.ticket().is_some_and(|ticket| ticket.is_called(call))
    }

    /// Whether the request may be sent a second time: the client has got nothing of a response, it
    /// is idempotent, and the whole of it is buffered.
    pub(super) fn is_replayable(&self) -> bool {
        self.is_awaiting() && self.interims == 0 && self.may_repeat()
    }

    fn may_repeat(&self) -> bool {
        let is_buffered = self.buffered.is_some() && self.has_request();
        (self.copy.is_some() && !self.is_copy_partial || is_buffered)
            && self.placement.may_repeat(self.method)
    }

    /// Decides what follows if no backend takes the request, because of `refusal`. `queue_full` is
    /// true if it found no place in the queue of its group either.
    pub(super) fn choose_fallback(
        &mut self,
        reason: DispatchReason,
        refusal: Fault,
        queue_full: bool,
        worker: WorkerId,
    ) -> Fallback {
        let may_wait = refusal == Fault::GroupFull && !queue_full;
        match reason {
            DispatchReason::NewRequest if may_wait => Fallback::Wait,
            DispatchReason::NewRequest | DispatchReason::AttemptFailed(_)
                if self.placement.turn_to_previous_owner(worker) =>
            {
                Fallback::PreviousOwner
            }
            // A backend that fails at once always has capacity. Without this wait, every new
            // request would go there and fail while the other backends are busy.
            DispatchReason::AttemptFailed(_) | DispatchReason::BetterBackend
                if may_wait && self.has_request() =>
            {
                Fallback::Wait
            }
            // Nothing was sent, so an incomplete request can wait just as a new one does.
            DispatchReason::AttemptFailed(Fault::ConnectFailed | Fault::ConnectTimeout)
                if may_wait =>
            {
                Fallback::Wait
            }
            DispatchReason::AttemptFailed(fault) => Fallback::None(fault),
            DispatchReason::NewRequest | DispatchReason::BetterBackend => Fallback::None(refusal),
        }
    }

    /// Selects the attempt that uses the connection `upstream`, which had an event.
    #[inline]
    pub(super) fn select(&mut self, upstream: Key) {
        if let (Some(other), Some(selected)) = (
            unlikely(self.other.as_deref_mut()),
            &mut self.placement.attempt,
        ) && other.upstream == Some(upstream)
        {
            std::mem::swap(other, selected);
        }
    }

    /// Records that the connection of the selected attempt is established. This does not end a
    /// half-open probe: only a response does.
    pub(super) fn connected(&mut self, now_micros: u64) {
        if let Some(attempt) = &mut self.placement.attempt {
            let backend = attempt.backend;
            attempt.connected(now_micros.saturating_sub(attempt.sent_micros));
            let group = self.placement.group();
            let _ = group.map(|group| group.succeeded(backend, ExchangeResult::Connected));
        }
    }

    /// Returns the delay of a hedge, if the group hedges and this request may be sent twice, as far
    /// as that is known when the first attempt is sent.
    pub(super) fn hedge_delay(&self) -> Option<Duration> {
        let delay = unlikely(self.placement.group()?.hedge)?;
        let attempt = self.placement.attempt.as_ref()?;
        let is_plain = !self.wants_upgrade && !self.wants_continue;
        let is_probe = attempt.permits.probe.is_some();
        let sticks = self.placement.affinity.preferred == Some(attempt.backend);
        let may_be_hedged = self.method.is_idempotent() && is_plain && !is_probe && !sticks;
        may_be_hedged.then_some(delay)
    }

    /// Whether a hedge was planned for `due` and is still of use.
    pub(super) fn awaits_hedge(&self, due: u64) -> bool {
        self.hedge_due == due && self.is_awaiting()
    }

    /// Ends the attempt that is not selected, if there is one; returns its connection.
    pub(super) fn end_other_attempt(&mut self, worker: WorkerId) -> Option<Key> {
        let mut other = unlikely(self.other.take())?;
        other.end(self.placement.group()?, worker);
        other.upstream
    }

    /// Commits to the selected attempt, because its response has begun; returns the connection of
    /// the other attempt.
    ///
    /// This does not count as a failure of the slower backend. But the policies of the group learn
    /// how long it had taken by then, as a lower bound of its latency. Otherwise they would send to
    /// the slow backend as often as before, and pay for a hedge each time.
    #[inline]
    pub(super) fn settle(&mut self, worker: WorkerId, now: LoopTime) -> Option<Key> {
        let selected = self.placement.attempt.as_mut()?;
        if unlikely(std::mem::take(&mut selected.is_hedge)) {
            let backend = selected.backend;
            let group = self.placement.group()?;
            let stats = group.backends[backend.index()].stats.of(worker);
            stats.hedges_won.inc();
            if let Some(other) = &self.other {
                let lasted = ResponseSample {
                    micros: now.micros.saturating_sub(other.sent_micros),
                    bucket: other.bucket,
                    status: 200,
                };
                group.answered(other.backend, worker, lasted, now.unix_micros());
            }
        }
        self.end_other_attempt(worker)
    }

    /// Ends the selected attempt and continues with the other one; returns the connection of the
    /// ended attempt.
    pub(super) fn drop_attempt(&mut self, worker: WorkerId) -> Option<Key> {
        let other = self.other.take()?;
        let ended = self.placement.end_attempt(worker);
        self.placement.attempt = Some(*other);
        ended
    }

    /// Returns how many ticks the selected attempt may still take to respond.
    pub(super) fn time_left(&self, now_micros: u64) -> u64 {
        let timeout = self
            .placement
            .answer_timeout()
            .map_or(Duration::ZERO, Timeout::duration);
        let sent = self
            .placement
            .attempt
            .as_ref()
            .map_or(0, |attempt| attempt.sent_micros);
        ticks(timeout.saturating_sub(Duration::from_micros(now_micros.saturating_sub(sent))))
    }

    /// Returns how many ticks may pass until more of the request, or its response, must arrive.
    #[inline]
    pub(super) fn request_timeout(&self) -> u64 {
        if !self.has_request() {
            return self.client_timeout();
        }
        let timeout = self.placement.answer_timeout();
        timeout.map_or(0, Timeout::ticks)
    }

    /// Returns how many ticks may pass until more of the response must arrive.
    #[inline]
    pub(super) fn response_timeout(&self) -> u64 {
        let timeout = self.placement.response_timeout();
        timeout.map_or(0, Timeout::ticks)
    }

    /// Returns how many ticks the client may take to read what is queued for it.
    #[inline]
    pub(super) fn client_timeout(&self) -> u64 {
        let listener = self.listener();
        listener.map_or(0, |listener| listener.body_timeout(self.route).ticks())
    }

    /// Returns the site of the request; `None` if no site has its host.
    pub(super) fn site(&self) -> Option<&Site> {
        Some(self.listener()?.site(self.route?))
    }

    pub(super) fn matched_route(&self) -> Option<&Route> {
        Some(self.listener()?.route(self.route?))
    }

    #[inline]
    pub(super) fn listener(&self) -> Option<&Listener> {
        let listener = self.placement.table.listener(self.listener);
        listener.map(|listener| &**listener)
    }

    /// Ends the wait of the request, if it waits, and adds up the waiting time.
    pub(super) fn end_wait(&mut self, now_micros: u64) -> Option<Box<QueuedRequest>> {
        let Phase::Queued(_) = &self.phase else {
            return None;
        };
        let Phase::Queued(waiting) = std::mem::replace(&mut self.phase, Phase::Awaiting) else {
            return None;
        };
        self.times.queue += now_micros.saturating_sub(waiting.since_micros);
        Some(waiting)
    }

    /// Whether the remaining body is large enough to splice.
    pub(super) fn should_splice_request(&self) -> bool {
        let passes = self.request.is_verbatim() && !self.discards_request && !self.is_queued();
        passes
            && self.mirror.is_none()
            && self.buffered.is_none()
            && is_worth_splicing(0, self.request.remaining().unwrap_or(0))
    }

    /// Whether the remaining response is large enough to splice.
    #[inline]
    pub(super) fn should_splice_response(&self) -> bool {
        let left = self.response.remaining().unwrap_or(u64::MAX);
        self.response.is_verbatim() && is_worth_splicing(self.response.bytes(), left)
    }

    /// Returns how many of `available` bytes belong to the body of the request, and counts them.
    #[inline]
    pub(super) fn take_request_body(&mut self, available: usize) -> usize {
        let taken = self.request.take_verbatim(available);
        self.bytes_received += taken as u64;
        taken
    }

    /// Cuts `segment` to the body of the response; returns false if other bytes followed it.
    #[inline]
    pub(super) fn take_response_body(&mut self, segment: &mut Segment) -> bool {
        let taken = self.response.take_verbatim(segment.len());
        let is_clean = taken == segment.len();
        segment.truncate(taken);
        is_clean
    }

    /// Counts bytes queued for its client.
    #[inline]
    pub(super) fn count_sent(&mut self, count: u64, worker: WorkerId) {
        self.bytes_sent += count;
        if let Some(listener) = self.listener() {
            listener.stats.of(worker).bytes_sent.add(count);
        }
    }
}

#[cfg(test)]
mod tests;
