//! An exchange, which is a request with its response.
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

pub(crate) mod body_key;

mod attempts;
pub(crate) mod detached;
pub(crate) mod encoders;
mod events;
mod exchanges;
mod facts;
pub(crate) mod grpc;
mod label;
mod limits;
mod outcome;
mod request_body;
mod response_body;

mod original;
mod persistence;
mod times;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::availability::ExchangeResult;
use weir_balance::backends::policy::response_observer::ResponseSample;
use weir_balance::backends::queue::{Call, Ticket};
use weir_balance::route::site::{Route, RoutePosition, Site};
use weir_balance::table::Listener;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::{ListenerSlot, WorkerId};
use weir_base::slab::Key;
use weir_base::ticks::{Timeout, ticks};
use weir_http::{Body, BodyFraming, Framing, Method, RequestHead, Version};
use weir_runtime::buffers::Segment;
use weir_telemetry::access_log::Readers;
use weir_telemetry::access_log::record_builder::RecordBuilder;
use weir_tls::ClientCertificate;

use self::detached::Detached;
use self::grpc::GrpcCall;
use crate::transport::clock::LoopTime;
use crate::transport::read_buffer::ReadBuffer;
use crate::transport::{ExchangeId, SendQueue, is_worth_splicing};
use crate::upstreams::placement::{PinnedTable, Placement, SentAttempt, WaitEnd};
use crate::upstreams::private;
pub(super) use attempts::Pause;
pub(super) use events::{Action, DispatchReason, Event, Fallback, NextAttempt, failure_of};
pub(super) use exchanges::Exchanges;
pub(super) use facts::RequestFacts;
pub(super) use label::RequestLabel;
use limits::empty_body;
pub(super) use limits::{head_limits, request_limits, response_head_limits, response_limits};
pub(super) use original::OriginalRequest;
pub(super) use outcome::RefusalCause;
pub(super) use persistence::Persistence;
pub(super) use request_body::{BufferedFraming, BufferedRequest, MirrorCopy};
pub(super) use response_body::{ChangedBody, CompressedBody, CompressionStage, bytes_sent};
pub(super) use times::Silence;
use times::Times;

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
