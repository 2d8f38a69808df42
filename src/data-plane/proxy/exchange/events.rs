//! The events of an exchange, and what follows from them.
//!
//! [`Exchange::on_event`] gets an event, with all that is known of the connections, and returns
//! what to do. It decides when a request is sent again, when a hedge is sent, which side has timed
//! out, and what the client gets if there is no response. The steps that every request takes are
//! not events but separate methods.
//!
//! **A request is sent again only if that is safe:**
//!
//! | what happened | sent again |
//! |---|---|
//! | the kernel took no byte of it | always |
//! | a backend with HTTP/2 announced that it did not process it | if it is kept whole |
//! | anything else before the first byte of a response | once, if it is kept whole and idempotent |
//! | a response has begun to reach the client | never |
//!
//! "Kept whole" means that `Replay` has all that was sent. A group can treat all methods as
//! idempotent (RFC 9110 section 9.2.2), and its `retry` says which failures and statuses count. If
//! there is no other backend, the client gets the response of the first, or the reason why there
//! was none. A dead pooled connection shows nothing about its backend, so its request goes to the
//! same backend over a new connection.

use std::time::Duration;

use weir_balance::backends::availability::{BreakerState, ExchangeResult};
use weir_balance::backends::judgement::{AttemptPurpose, ClientWait, RequestProfile};
use weir_balance::failure::FailureReason;
use weir_balance::table::Group;
use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, WorkerId};
use weir_http::{Method, RejectionReason};
use weir_telemetry::outcome::Outcome;

use super::detached::outlives_client;
use super::flow::{Flow, Links, Progress};
use super::summary::RejectionCause;
use super::{Exchange, Phase, ResponseEnd};
use crate::transport::clock::LoopTime;
use crate::transport::link::ReadMode;
use crate::upstreams::FailedAttempt;
use crate::upstreams::failures::{NO_HTTP1, NO_RESPONSE, classify_error, is_of_backend};
use crate::upstreams::sent_attempt::SentAttempt;

/// Maximum number of times that a request is sent to the same backend again, because its connection
/// was dead or the backend did not process it. With `keepalive_requests 20` and 200 requests in
/// flight, nginx refuses one request of 10,000 more than 20 times.
pub(super) const RECONNECTS_MAX: u8 = 50;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// The client will send nothing more; `pipelined` is true if further requests are buffered.
    ClientEnded {
        pipelined: bool,
    },
    ClientFailed,
    /// No data was transferred within the timeout of the current phase.
    TimedOut(Silence),
    /// The connection of the selected attempt has failed, and its last completion has arrived.
    AttemptFailed(FailedAttempt),
    Responded {
        status: u16,
    },
    /// The backend has sent something that is no valid response.
    BadResponse,
    /// The response has broken off, for this reason.
    BrokeOff(Fault),
    /// The deadline that the client has set for its gRPC call has passed.
    Expired,
    /// It is time for the hedge; `responding` is true if a part of a response has arrived.
    HedgeDue {
        responding: bool,
    },
}

impl Event {
    /// Returns the fault of the attempt that ends with this event.
    pub(crate) fn fault(self) -> Fault {
        match self {
            Event::AttemptFailed(failed) => failed.fault,
            Event::BrokeOff(fault) => fault,
            Event::BadResponse => Fault::UpstreamBadResponse,
            Event::ClientEnded { .. } | Event::ClientFailed => Fault::ClientAborted,
            Event::Expired => Fault::DeadlineExceeded,
            Event::HedgeDue { .. } | Event::TimedOut(_) => Fault::UpstreamTimeout,
            Event::Responded { .. } => Fault::UpstreamAborted,
        }
    }

    /// Returns the outcome of the attempt that ends with this event.
    pub(crate) fn outcome(self) -> Outcome {
        match self {
            Event::Responded { status } => Outcome::from_status(status),
            _ => Outcome::new(0, Some(self.fault()), false),
        }
    }

    /// Whether the event is counted for the backend of the attempt. If it ends the exchange, the
    /// fault is counted with the response instead.
    pub(crate) fn counts_for_backend(self, action: Action) -> bool {
        match action {
            Action::DropAttempt(_) | Action::Retry(NextAttempt::OtherBackend(_), _) => true,
            _ => matches!(self, Event::AttemptFailed(failed) if !failed.established),
        }
    }

    /// Counts the event for the backend of `attempt`.
    pub(crate) fn count(
        self,
        group: &Group,
        attempt: &SentAttempt,
        worker: WorkerId,
        now_micros: u64,
    ) {
        let stats = group.backends()[attempt.backend().index()]
            .stats
            .for_worker(worker);
        match self {
            Event::AttemptFailed(failed) if failed.counted => {}
            Event::AttemptFailed(failed) if !failed.established => stats.connect_failures.inc(),
            Event::Responded { status } => {
                stats.requests.inc(status);
                let latency = now_micros.saturating_sub(attempt.sent_micros);
                stats.latency.record_micros(latency);
            }
            _ => stats.count_fault(self.fault()),
        }
    }
}

/// The state of both sides when a deadline has passed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Silence {
    /// True if bytes for the client are queued, because it does not read.
    pub(crate) client_busy: bool,
    /// True if bytes for the backend are queued, because it does not read.
    pub(crate) upstream_busy: bool,
    /// True if the connection to the backend is still being established.
    pub(crate) connecting: bool,
    /// True if a part of a response head has arrived.
    pub(crate) responding: bool,
}

/// The next step for an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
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
    /// End the selected attempt with this result, and send the response for the fault.
    Respond(Fault, Option<ExchangeResult>),
    /// Close the client's connection: no response is possible, or it cannot be completed.
    Abort(Fault, Option<ExchangeResult>),
}

impl Action {
    /// Returns the result to record for the selected attempt, if this action ends that attempt with
    /// one.
    pub(crate) fn result(self) -> Option<ExchangeResult> {
        match self {
            Action::Retry(_, result)
            | Action::DropAttempt(result)
            | Action::Respond(_, result)
            | Action::Abort(_, result) => result,
            Action::Continue | Action::Replace(_) | Action::Hedge | Action::FailConnection => None,
        }
    }
}

/// The backend on which a request is retried after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextAttempt {
    /// To another backend than this one.
    OtherBackend(BackendIndex),
    /// To the same backend, because a pooled connection was dead.
    Reconnect(BackendIndex),
}

/// Why a request needs a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DispatchReason {
    NewRequest,
    /// The last attempt failed with this fault.
    AttemptFailed(Fault),
    /// Another backend may do better than the current one.
    BetterBackend,
}

/// The fallback for a request that no backend takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fallback {
    /// Wait in the queue of the group.
    Wait,
    /// Start an attempt in the group that owned the request's shard key before. The request now
    /// belongs to that group.
    PreviousOwner,
    None(Fault),
}

impl Exchange {
    /// Decides what follows an event.
    pub(crate) fn on_event(&mut self, event: Event) -> Action {
        match event {
            // A client that closes while a backend works for it counts as gone, as in nginx and
            // Envoy. A client that only half-closes and still waits looks the same, but is rare.
            Event::ClientEnded { pipelined }
                if self.has_whole_response() || outlives_client(self) =>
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
            Event::Responded { status } => self.on_status(status),
            // It counts like a 5xx: a client can make a backend repeat a long URL in the head.
            Event::BadResponse => {
                let result = Some(ExchangeResult::ServerFailed);
                match self.attempts.other {
                    Some(_) => Action::DropAttempt(result),
                    None => self.give_up(Fault::UpstreamBadResponse, result),
                }
            }
            Event::BrokeOff(fault) if self.blames_backend() => {
                Action::Abort(fault, ExchangeResult::from_fault(fault, true))
            }
            Event::BrokeOff(fault) => Action::Abort(fault, None),
            Event::Expired => self.give_up(Fault::DeadlineExceeded, None),
            Event::HedgeDue { responding } => {
                let group = self.placement().group();
                if self.is_replayable()
                    && !responding
                    && group.is_some_and(|group| group.standing().breaker() == BreakerState::Closed)
                {
                    Action::Hedge
                } else {
                    Action::Continue
                }
            }
        }
    }

    /// Whether the response has arrived completely, so that no backend is needed any more. The
    /// client may have stopped its upload because of it (RFC 9112 section 9.5).
    fn has_whole_response(&self) -> bool {
        matches!(self.phase, Phase::Relaying | Phase::Done) && self.upstream().is_none()
    }

    /// Reports whether the response is a subscription to events, which may have none for any time.
    /// A stream that responds to a POST, such as that of a language model, is expected to finish.
    fn is_between_events(&self) -> bool {
        self.info.method == Method::Get && self.response.is_between_messages()
    }

    fn on_timeout(&mut self, silence: Silence) -> Action {
        if self.is_queued() {
            return Action::Respond(Fault::GroupFull, None);
        }
        let waits_for_client = !self.has_request() && !silence.upstream_busy;
        if silence.client_busy || waits_for_client {
            return self.give_up(Fault::ClientTimeout, None);
        }
        if self.is_between_events() {
            return Action::Abort(Fault::StreamIdle, None);
        }
        let no_response = ExchangeResult::NoResponse;
        if let Some(other) = &self.attempts.other {
            // The first attempt has timed out, and not the hedge. It is selected in order to be
            // dropped.
            if !other.is_hedge()
                && let Some(upstream) = other.upstream
            {
                self.attempts.select(upstream);
            }
            return Action::DropAttempt(Some(no_response));
        }
        let retry = self.placement().group().map(|group| group.retry());
        if let Some(retry) = retry
            && self.placement().limits_attempts()
        {
            // Nothing was sent, so any request may go to another backend.
            if silence.connecting {
                return Action::FailConnection;
            }
            if retry.retries_after_reset() && self.is_replayable() && !silence.responding {
                return Action::Replace(no_response);
            }
        }
        self.give_up_late_backend()
    }

    /// Returns how to end an exchange whose backend did not respond in time, when no other backend
    /// takes over.
    pub(crate) fn give_up_late_backend(&self) -> Action {
        let fault = Fault::UpstreamTimeout;
        if self.attempts.placement.upstream().is_none() {
            return self.give_up(fault, None);
        }
        self.give_up(
            fault,
            ExchangeResult::from_fault(fault, !self.is_awaiting()),
        )
    }

    fn on_failure(&mut self, failed: FailedAttempt) -> Action {
        if !failed.may_have_arrived()
            && let Some(key) = self.stateful_key_mut()
        {
            key.close_attempt();
        }
        let next = self.next_attempt(failed);
        let reconnects =
            matches!(next, Some(NextAttempt::Reconnect(_))) && !self.attempts.is_hedged();
        let may_resend = self.attempts.record_failure(failed, reconnects);
        let result = match (&self.phase, next) {
            (_, Some(NextAttempt::Reconnect(_))) | (Phase::Done, _) => None,
            (Phase::Relaying, _) => Some(ExchangeResult::BrokeOff),
            _ if self.may_have_caused(failed) => Some(ExchangeResult::ServerFailed),
            _ => result_before_response(failed),
        };
        if self.attempts.is_hedged() {
            return Action::DropAttempt(result);
        }
        match next {
            Some(next) if may_resend => Action::Retry(next, result),
            _ => self.give_up(failed.fault, result),
        }
    }

    /// Reports whether the backend may have rejected the name or the protocol that this request has
    /// asked for. That counts like a 5xx, because any client can cause it.
    fn may_have_caused(&self, failed: FailedAttempt) -> bool {
        let placement = self.placement();
        let is_in_handshake = !failed.established && placement.needs().is_some();
        (is_in_handshake || placement.needs_http1()) && !failed.counted && failed.was_reached()
    }

    /// Returns where the request of a failed attempt may be sent now.
    fn next_attempt(&self, failed: FailedAttempt) -> Option<NextAttempt> {
        if !self.is_awaiting() || failed.responding || self.response.has_interims() {
            return None;
        }
        let may_repeat = self.may_repeat();
        // An established connection may also be untouched, if it is reset before the first byte is
        // sent.
        let is_kept = self.request.replay().is_kept();
        let is_unprocessed = failed.untouched || failed.refused && is_kept;
        let backend = self.attempts.placement.attempt()?.backend();
        let may_reconnect = failed.reused && self.attempts.reconnects < RECONNECTS_MAX;
        let is_safe =
            is_unprocessed || may_repeat && self.placement().group()?.retry().retries_after_reset();
        if may_reconnect && (is_safe || may_repeat && self.info.method.is_idempotent()) {
            return Some(NextAttempt::Reconnect(backend));
        }
        is_safe.then_some(NextAttempt::OtherBackend(backend))
    }

    #[inline(always)]
    fn on_status(&self, status: u16) -> Action {
        let is_hedged = self.attempts.other.is_some();
        let is_error = unlikely(Outcome::from_status(status) != Outcome::Served);
        if !is_error || !self.is_replayable() || !self.wants_other_response(status) {
            return Action::Continue;
        }
        let result = ExchangeResult::from_status(status);
        if is_hedged {
            Action::DropAttempt(Some(result))
        } else {
            Action::Replace(result)
        }
    }

    /// Reports whether another backend should be asked after an error with this status: because
    /// the group says so, or because another backend is known to do better.
    #[cold]
    fn wants_other_response(&self, status: u16) -> bool {
        let placement = self.placement();
        let Some((group, attempt)) = placement.attempt_in_group() else {
            return false;
        };
        let has_substitute = self.attempts.is_hedged() || self.is_repeatable_probe();
        group.retry().retries_status(status)
            || has_substitute && Outcome::from_status(status).is_unserved()
            || matches!(status, 502 | 503)
                && attempt.reason() == SelectionReason::Policy
                && self.may_repeat_unasked()
                && group.verdicts().has_more_trusted_than(attempt.backend())
    }

    /// Reports whether the request tests an ejected backend, and its client need not pay for that.
    #[inline]
    fn is_repeatable_probe(&self) -> bool {
        unlikely(self.placement().attempts().purpose() == AttemptPurpose::Probe)
            && self.may_repeat_unasked()
    }

    /// Reports whether this is the first attempt of a GET, in a group that may send those twice.
    fn may_repeat_unasked(&self) -> bool {
        let placement = self.placement();
        let attempts = placement.attempts();
        attempts.tried() == 1
            && attempts
                .profile()
                .is_some_and(|profile| profile.is_repeatable)
            && placement.group().is_some_and(|group| {
                group.retry().retries_after_reset() && placement.retries_max(group) > 0
            })
    }

    /// Begins or ends the wait for the backend after an event.
    #[inline(always)]
    pub(crate) fn note_progress(
        &mut self,
        links: &Links,
        flow: Flow,
        progress: Progress,
        now: LoopTime,
    ) {
        if !self.is_awaiting() {
            if progress == Progress::Response {
                self.summary.times.downloaded = now.micros;
            }
            return;
        }
        if unlikely(!self.has_request() || self.request.is_held_up) {
            let is_blocked = flow.client == ReadMode::Pause || links.client.is_in_pipe;
            self.note_upload(is_blocked, progress, now);
        }
        if self.waits_for_backend() {
            self.attempts.placement.await_response(now);
        }
    }

    /// A backend that hangs can keep a request from becoming complete. So a client also waits if
    /// its upload is blocked, if it expects 100 (Continue), or if it has sent a gRPC message, to
    /// which it may need the reply. That wait ends with the next bytes of the request, so a
    /// transfer that moves is never late.
    fn note_upload(&mut self, is_blocked: bool, progress: Progress, now: LoopTime) {
        let expects_reply = match self.request.body().bytes() {
            0 => self.info.wants_continue && !self.response.has_interims(),
            _ => self.is_duplex(),
        };
        let is_held_up = !self.has_request() && (is_blocked || expects_reply);
        if self.request.is_held_up && (!is_held_up || progress == Progress::Request) {
            self.attempts.placement.resume_sending(now);
        }
        if !is_held_up && !self.has_request() {
            self.attempts.placement.note_uploading();
        }
        self.request.is_held_up = is_held_up;
    }

    /// Records that the response to the selected attempt has begun.
    #[inline(always)]
    pub(crate) fn backend_responded(&mut self, status: u16, now: LoopTime) {
        let uploaded = self.summary.times.uploaded;
        self.attempts.placement.responded(status, uploaded, now);
    }

    /// Tells the policy `prefix` when the body of the response has begun.
    #[inline(always)]
    pub(crate) fn note_body(&mut self, end: ResponseEnd, worker: WorkerId, now: LoopTime) {
        let placement = &mut self.attempts.placement;
        if unlikely(placement.has_text())
            && (end != ResponseEnd::Pending || self.response.body().bytes() > 0)
        {
            placement.body_began(self.summary.outcome(), worker, now.micros);
        }
    }

    /// Reports whether the client has sent all that it can before the response.
    #[inline]
    pub(crate) fn waits_for_backend(&self) -> bool {
        self.has_request() || self.request.is_held_up
    }

    /// Returns when the request last moved, if a client is still waiting for its response.
    pub(crate) fn waiting_since(&self) -> Option<u64> {
        let times = &self.summary.times;
        let is_waiting = self.is_awaiting() && self.waits_for_backend() && !self.is_detached();
        is_waiting.then(|| times.uploaded.max(times.started + times.head))
    }

    /// Records whether the request, which is ending early, has waited unusually long.
    pub(crate) fn note_wait(&mut self, fault: Fault, now: LoopTime) {
        if fault != Fault::UpstreamTimeout
            && let Some((group, wait)) = self.client_wait(now)
        {
            self.summary.is_overdue = wait.client_left(group, now.unix_micros());
        }
        if self.awaits_response() {
            let outcome = Outcome::new(0, Some(Fault::ClientAborted), self.is_backend_overdue(now));
            self.attempts.placement.judge_attempt(outcome, now);
        }
    }

    /// Records that the client has left a response whose backend was free to send more.
    pub(crate) fn note_unfinished_response(&self, now: LoopTime) {
        if let Some((group, attempt)) = self.placement().attempt_in_group() {
            let times = self.summary.times;
            let moved = times.downloaded.max(times.responded).max(times.uploaded);
            let silence = now.micros.saturating_sub(moved);
            attempt
                .guard
                .left_unfinished(group, silence, now.unix_micros());
        }
    }

    /// Reports whether the request has waited unusually long, for a backend or for its response.
    pub(crate) fn is_overdue(&self, now: LoopTime) -> bool {
        self.client_wait(now)
            .is_some_and(|(group, wait)| wait.is_unserved(group, now.unix_micros()))
    }

    /// Returns the wait of the client, if it is waiting for a response from a group.
    fn client_wait(&self, now: LoopTime) -> Option<(&Group, ClientWait)> {
        if !self.awaits_response() {
            return None;
        }
        let placement = self.placement();
        let group = placement.group()?;
        let profile = placement.attempts().profile()?;
        let times = self.summary.times;
        let connected = placement.attempt().and_then(SentAttempt::connected_micros);
        if connected.is_some() && self.may_be_quiet(group, profile) {
            return None;
        }
        let received = times.uploaded.max(times.started + times.head);
        let wait = ClientWait {
            profile,
            micros: now.micros.saturating_sub(received),
            unplaced_micros: connected.unwrap_or(now.micros).saturating_sub(received),
            is_backend_overdue: self.is_backend_overdue(now),
        };
        Some((group, wait))
    }

    /// Reports whether this may be one of the many streams that get no response before their end.
    fn may_be_quiet(&self, group: &Group, profile: RequestProfile) -> bool {
        !self.has_request()
            && self.is_duplex()
            && !group.verdicts().expects_prompt_response(profile)
    }

    /// Reports whether the backend of the selected attempt takes unusually long to respond.
    pub(crate) fn is_backend_overdue(&self, now: LoopTime) -> bool {
        let placement = self.placement();
        let (Some(group), Some(attempt), Some(profile)) = (
            placement.group(),
            placement.attempt(),
            placement.attempts().profile(),
        ) else {
            return false;
        };
        let sent = attempt.sent_micros.max(self.summary.times.uploaded);
        let waited = now.micros.saturating_sub(sent);
        self.awaits_response()
            && !self.may_be_quiet(group, profile)
            && group
                .judge()
                .is_overdue(Some(attempt.backend()), profile, waited, now.unix_micros())
    }

    fn awaits_response(&self) -> bool {
        self.waits_for_backend() && self.summary.times.responded == 0
    }

    /// Sends the response for `fault`, or closes the client's connection if a response has already
    /// begun, so that the client cannot take it for complete.
    pub(crate) fn give_up(&self, fault: Fault, result: Option<ExchangeResult>) -> Action {
        match self.phase {
            Phase::Buffering | Phase::Queued(_) | Phase::Awaiting => Action::Respond(fault, result),
            Phase::Relaying | Phase::Done => Action::Abort(fault, result),
        }
    }

    /// Decides what follows if no backend takes the request, because of `rejection`. `queue_full`
    /// is true if it found no place in the queue of its group either.
    pub(crate) fn choose_fallback(
        &mut self,
        reason: DispatchReason,
        rejection: Fault,
        queue_full: bool,
        worker: WorkerId,
    ) -> Fallback {
        let may_wait = rejection == Fault::GroupFull && !queue_full;
        match reason {
            DispatchReason::NewRequest if may_wait => Fallback::Wait,
            DispatchReason::NewRequest | DispatchReason::AttemptFailed(_)
                if self.attempts.placement.turn_to_previous_owner(worker) =>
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
            DispatchReason::NewRequest | DispatchReason::BetterBackend => Fallback::None(rejection),
        }
    }

    /// Whether to keep a copy of the request, which was sent in one segment, because it may have to
    /// be sent again. `reused` is true if its connection served a request before. With HTTP/2
    /// (`is_stream`) every request is kept, because the backend may refuse it.
    pub(super) fn keeps_copy(&self, reused: bool, is_stream: bool) -> bool {
        let is_wanted = reused
            || self.placement().group().is_some_and(|group| {
                let retries = self.placement().retries_max(group);
                group.attempts().hedge.is_some() || retries > 0 && group.retry().keeps_requests()
            });
        let is_whole = self.has_request() && self.is_awaiting();
        let may_repeat = is_wanted && self.placement().may_repeat(self.info.method);
        is_whole && !self.request.replay().is_kept() && (may_repeat || is_stream)
    }

    /// Whether the request may be sent a second time: the client has got nothing of a response, it
    /// is idempotent, and the whole of it is buffered.
    pub(super) fn is_replayable(&self) -> bool {
        self.is_awaiting() && !self.response.has_interims() && self.may_repeat()
    }

    fn may_repeat(&self) -> bool {
        self.request.is_kept_whole() && self.placement().may_repeat(self.info.method)
    }

    /// Returns the delay of a hedge, if the group hedges or the request is a probe, and it may be
    /// sent twice, as far as that is known when the first attempt is sent.
    pub(crate) fn hedge_delay(&self) -> Option<Duration> {
        let group = self.placement().group()?;
        if self.is_repeatable_probe() {
            let overdue = group
                .verdicts()
                .overdue_after(self.placement().attempts().profile()?);
            return Some(
                group
                    .attempts()
                    .hedge
                    .map_or(overdue, |delay| delay.min(overdue)),
            );
        }
        let delay = unlikely(group.attempts().hedge)?;
        let attempt = self.attempts.placement.attempt()?;
        let is_plain = !self.info.wants_upgrade && !self.info.wants_continue;
        let affinity = self.attempts.placement.affinity();
        let sticks = affinity.preferred == Some(attempt.backend())
            || group.sessions().has_substitutes(&affinity);
        let may_be_hedged = self.info.method.is_idempotent() && is_plain && !sticks;
        may_be_hedged.then_some(delay)
    }

    /// Whether a hedge was planned for `due` and is still of use.
    pub(crate) fn awaits_hedge(&self, due: u64) -> bool {
        self.attempts.hedge_due == due && self.is_awaiting()
    }

    /// Reports whether the fault of the exchange reflects on the health of its backend. A backend
    /// that never sends close_notify is as healthy as any other.
    pub(crate) fn blames_backend(&self) -> bool {
        self.summary.rejection != Some(RejectionCause::Response(RejectionReason::NoCloseNotify))
    }
}

/// Returns what a connection that has failed before the response shows about its backend.
fn result_before_response(failed: FailedAttempt) -> Option<ExchangeResult> {
    if failed.counted {
        None
    } else if !failed.established {
        Some(ExchangeResult::ConnectFailed)
    } else if failed.reused && !failed.responding {
        // The pooled connection may have been closed while it was idle.
        None
    } else {
        Some(ExchangeResult::NoResponse)
    }
}

/// Returns why the selected attempt of an exchange has ended with `event`, if its backend has
/// failed.
#[cold]
pub(crate) fn describe_failure(
    exchange: &Exchange,
    event: Event,
    action: Action,
) -> Option<(Fault, FailureReason)> {
    let fault = match action {
        Action::Respond(fault, _) | Action::Abort(fault, _) => fault,
        Action::Retry(NextAttempt::OtherBackend(_), _) | Action::DropAttempt(_) => event.fault(),
        _ => return None,
    };
    let needs_http1 = exchange.placement().needs_http1();
    let reason = match event {
        Event::AttemptFailed(failed) if needs_http1 && failed.may_reject_protocol() => NO_HTTP1,
        Event::BadResponse if needs_http1 => NO_HTTP1,
        Event::AttemptFailed(failed) if !failed.counted => {
            classify_error(failed.error, failed.established)
        }
        Event::BadResponse | Event::BrokeOff(Fault::UpstreamBadResponse) => {
            let Some(RejectionCause::Response(reason)) = exchange.summary.rejection else {
                return None;
            };
            let fix = fix_of_response(reason, exchange.placement().group());
            FailureReason::specific(reason.name(), fix)
        }
        Event::BrokeOff(_) => FailureReason::unresponsive("connection closed during a response"),
        Event::TimedOut(_) if exchange.is_awaiting() => NO_RESPONSE,
        Event::TimedOut(_) => FailureReason::unresponsive("a response stopped"),
        _ => return None,
    };
    is_of_backend(fault).then_some((fault, reason))
}

/// Returns what an operator can do about responses of a group that are rejected for this reason.
fn fix_of_response(reason: RejectionReason, group: Option<&Group>) -> &'static str {
    let accepts_legacy = group.is_some_and(|group| group.transport().legacy_responses);
    if matches!(
        reason,
        RejectionReason::HeadTooLarge | RejectionReason::TrailersTooLarge
    ) {
        "raise limits.head_bytes of its group"
    } else if reason.is_accepted_as_legacy() && !accepts_legacy {
        "legacy_responses = true in its group accepts what old servers send"
    } else {
        ""
    }
}
