//! The attempts of an exchange at its backends.
//!
//! **Hedging: the first response counts.** A request without a response for a long time is also
//! sent to a second backend, if it is safe to send twice and does not stick to its backend.
//! One attempt is *selected*. Before an event of the other attempt is handled, that
//! attempt is selected instead. So the attempt whose response begins is always the selected one,
//! and nothing of the other can reach the client. An attempt that fails while there is another is
//! only dropped; a 5xx counts as a failure then.

use std::time::Duration;

use weir_balance::backends::attempt::{Attempt, AttemptGuard, BackendPermits};
use weir_balance::backends::availability::{ClientMark, ExchangeResult};
use weir_balance::backends::queue::{InFlightGuard, Ticket};
use weir_balance::backends::restart::hold_time;
use weir_base::cold::unlikely;
use weir_base::decision::{SelectionReason, WaitReason};
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, WorkerId};
use weir_base::slab::Key;
use weir_base::time::ticks::{Timeout, ticks};
use weir_runtime::driver::Driver;
use weir_telemetry::outcome::Outcome;

use crate::transport::clock::LoopTime;
use crate::transport::{Connections, ExchangeId, Roles};
use crate::upstreams::placement::{PinnedTable, Placement};
use crate::upstreams::reserved::Reservation;
use crate::upstreams::sent_attempt::SentAttempt;
use crate::upstreams::wait_end::WaitEnd;
use crate::upstreams::{AttemptConnection, FailedAttempt, Upstreams, private};

/// The attempts of a request: those in flight, and what is known from earlier ones.
pub(crate) struct ExchangeAttempts {
    /// Its group, and the selected attempt there.
    pub(super) placement: Placement,
    /// The other attempt, while two are in flight.
    pub(super) other: Option<Box<SentAttempt>>,
    /// When to send a hedge, in microseconds; 0 for never.
    pub(super) hedge_due: u64,
    /// Number of times that it was sent again to the same backend, which is no retry.
    pub(super) reconnects: u8,
    /// The backend that has closed a pooled connection after the request was sent.
    suspect: Option<BackendIndex>,
    /// Set once the request has waited for a backend to accept connections.
    pause: Option<Pause>,
}

/// A request that waits for its next attempt.
pub(crate) struct QueuedRequest {
    /// Its place in the queue; `None` while it is being routed again.
    pub(crate) ticket: Option<Ticket>,
    /// The bytes to send to the backend.
    pub(crate) bytes: Vec<u8>,
    pub(crate) since_micros: u64,
    pub(crate) end: WaitEnd,
    pub(super) reason: WaitReason,
}

/// The state of a request that has waited for a backend to accept connections.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pause {
    pub(crate) refusals: u8,
    /// True while an attempt is started that must open a connection: an idle one would not show
    /// that the backend accepts new ones.
    pub(crate) is_probe: bool,
}

impl ExchangeAttempts {
    #[inline(always)]
    pub(super) fn new(table: PinnedTable) -> ExchangeAttempts {
        ExchangeAttempts {
            placement: Placement::new(table),
            other: None,
            hedge_due: 0,
            reconnects: 0,
            suspect: None,
            pause: None,
        }
    }

    #[inline]
    pub(crate) fn pause(&self) -> Option<Pause> {
        self.pause
    }

    pub(crate) fn set_pause(&mut self, pause: Option<Pause>) {
        self.pause = pause;
    }

    /// Pauses the request. Its next attempt is like a first one.
    pub(crate) fn begin_pause(&mut self, pause: Pause) {
        self.pause = Some(pause);
        self.placement.start_over();
    }

    /// Lets a paused request skip the backends that refuse connections.
    pub(crate) fn avoid_refusing(&mut self) {
        if self.pause.is_some() {
            self.placement.avoid_refusing();
        }
    }

    /// Records that a waiting request has found no backend. If it `is_refused`, or has skipped
    /// backends that refuse, it may try all of them next time.
    pub(crate) fn not_started(&mut self, is_refused: bool) {
        if is_refused || self.pause.is_some() && !self.placement.attempts().has_failed() {
            self.placement.start_over();
        }
    }

    /// Whether two attempts are in flight.
    #[inline]
    pub(crate) fn is_hedged(&self) -> bool {
        self.other.is_some()
    }

    pub(crate) fn plan_hedge(&mut self, due_micros: u64) {
        self.hedge_due = due_micros;
    }

    pub(crate) fn forget_planned_hedge(&mut self) {
        self.hedge_due = 0;
    }

    /// Starts the next attempt: `admitted` if there is one, else one at the backend that the policy
    /// chooses. It may use an idle connection if it is `pooled`.
    ///
    /// # Errors
    /// The fault to report if no attempt is possible.
    #[inline(always)]
    pub(crate) fn start<D: Driver>(
        &mut self,
        upstreams: &mut Upstreams,
        conns: &mut Connections<D>,
        id: ExchangeId,
        client: Key,
        mut pooled: bool,
        admitted: Option<Attempt>,
    ) -> Result<(), Fault> {
        let placement = &mut self.placement;
        let mut private = None;
        if unlikely(private::is_in_use(upstreams))
            && admitted.is_none()
            && !placement.attempts().has_failed()
        {
            private = private::lend(upstreams, conns, client, placement);
            pooled |= private.is_some();
        }
        let chosen = upstreams.choose_backend(conns, placement, pooled, admitted);
        if let Some(lent) = unlikely(private) {
            private::end_loan(upstreams, conns, client, lent, &chosen);
        }
        if placement.needs().is_some()
            && let (Err(Fault::GroupFull), Some(group)) = (&chosen, placement.group())
        {
            upstreams.make_room(conns, group);
        }
        let (attempt, connection) = chosen?;
        match assign_connection(upstreams, conns, id, placement, attempt, connection) {
            Some(sent) => {
                placement.send_text(&sent, upstreams.worker());
                placement.begin_attempt(sent, upstreams.worker());
                placement.note_sent(conns.clock.now);
            }
            None => placement.forget_attempt(),
        }
        Ok(())
    }

    /// Starts an attempt beside the selected one, if that is possible; returns its connection.
    pub(crate) fn hedge<D: Driver>(
        &mut self,
        upstreams: &mut Upstreams,
        conns: &mut Connections<D>,
        id: ExchangeId,
        pooled: bool,
    ) -> Option<Key> {
        let placement = &mut self.placement;
        let (attempt, connection) = upstreams.hedge(conns, placement, pooled)?;
        let hedge = assign_connection(upstreams, conns, id, placement, attempt, connection)?;
        placement.send_text(&hedge, upstreams.worker());
        self.other.insert(Box::new(hedge)).upstream
    }

    /// Selects the attempt that uses the connection `upstream`, which had an event.
    #[inline]
    pub(crate) fn select(&mut self, upstream: Key) {
        if let Some(other) = unlikely(self.other.as_deref_mut())
            && other.upstream == Some(upstream)
        {
            self.placement.swap_attempt(other);
        }
    }

    /// Records that the connection of the selected attempt is established.
    pub(crate) fn connected(&mut self, now_micros: u64) {
        self.placement.connected(now_micros);
        if let Some((group, attempt)) = self.placement.attempt_in_group() {
            group
                .judge()
                .succeeded(attempt.backend(), ExchangeResult::Connected);
        }
    }

    /// Records what the selected attempt shows about the health of its backend.
    #[inline(always)]
    pub(crate) fn record_result(
        &mut self,
        upstreams: &mut Upstreams,
        result: ExchangeResult,
        client: impl FnOnce() -> ClientMark,
        now: LoopTime,
    ) {
        upstreams.record(&self.placement, result, client, now);
    }

    /// Records that the selected attempt ends with an outcome other than a good response.
    pub(crate) fn judge(&mut self, outcome: Outcome, now: LoopTime) {
        self.placement.judge_attempt(outcome, now);
    }

    pub(crate) fn count_as_long(&mut self, worker: WorkerId) {
        self.placement.count_as_long(worker);
    }

    /// Closes a connection that is reserved for the client when this request ends.
    pub(crate) fn forfeit_connection(&mut self) {
        if self.placement.reservation().is_some() {
            self.placement.reserve(Reservation::Request);
        }
    }

    pub(crate) fn take_in_flight(&mut self) -> Option<InFlightGuard> {
        self.placement.take_in_flight()
    }

    /// Records the failure of the selected attempt, and returns whether the request may be sent
    /// again although it may have caused that.
    ///
    /// A closed pooled connection was usually just stale. So if the request `reconnects`, the reset
    /// counts only when the new connection to that backend fails as well. That endangers no further
    /// backend, and is permitted even if a hedge has found its connection closed too.
    pub(super) fn record_failure(&mut self, failed: FailedAttempt, reconnects: bool) -> bool {
        let Some(backend) = self.placement.attempt().map(SentAttempt::backend) else {
            return false;
        };
        self.reconnects += u8::from(reconnects);
        let was_suspect = self
            .suspect
            .take_if(|suspect| *suspect == backend)
            .is_some();
        if was_suspect || failed.may_have_arrived() {
            if reconnects {
                self.suspect = Some(backend);
            } else {
                self.placement.count_reset(backend);
            }
        }
        let group = self.placement.group();
        reconnects
            || group.is_some_and(|group| !self.placement.attempts().has_too_many_resets(group))
    }

    /// Commits to the selected attempt, because its response has begun; returns the connection of
    /// the other attempt.
    ///
    /// This does not count as a failure of the slower backend. But the policies of the group learn
    /// how long it had taken by then, as a lower bound of its latency. Otherwise they would send to
    /// the slow backend as often as before, and pay for a hedge each time.
    #[inline]
    pub(crate) fn settle(&mut self, worker: WorkerId, now: LoopTime) -> Option<Key> {
        if unlikely(self.placement.count_won_hedge(worker))
            && let (Some(group), Some(other)) = (self.placement.group(), &self.other)
        {
            let lasted = now.micros.saturating_sub(other.sent_micros);
            other.guard.overtaken(group, lasted, now.unix_micros());
        }
        self.end_other(worker)
    }

    /// Ends the attempt that is not selected, if there is one; returns its connection.
    fn end_other(&mut self, worker: WorkerId) -> Option<Key> {
        let mut other = unlikely(self.other.take())?;
        other.end(self.placement.group()?, worker, None);
        self.discard(&other)
    }

    /// Ends the selected attempt and continues with the other one; returns the connection of the
    /// ended attempt.
    pub(crate) fn drop_selected(&mut self, worker: WorkerId) -> Option<Key> {
        let other = self.other.take()?;
        let ended = self.placement.end_attempt(worker);
        self.placement.begin_attempt(*other, worker);
        ended
    }

    /// Ends the selected attempt, whose response is complete, and gives its connection back.
    #[inline(always)]
    pub(crate) fn finish<D: Driver>(
        &mut self,
        upstreams: &mut Upstreams,
        conns: &mut Connections<D>,
        is_reusable: bool,
    ) {
        if let Some(upstream) = self.placement.end_attempt(upstreams.worker()) {
            upstreams.take_back(conns, upstream, &self.placement, is_reusable);
        }
    }

    /// Forgets the attempts, which have ended, because the request goes to another group.
    pub(crate) fn leave_group(&mut self) {
        self.placement.leave_group();
    }

    /// Ends the selected attempt, which has failed. Returns its permits for a new connection to the
    /// same backend, with the reason why that backend was chosen.
    pub(crate) fn close_failed<D: Driver>(
        &mut self,
        upstreams: &mut Upstreams,
        conns: &mut Connections<D>,
    ) -> Option<(SelectionReason, BackendPermits)> {
        let kept = self.placement.take_permits();
        if let Some(upstream) = self.placement.end_attempt(upstreams.worker()) {
            // Closed before the next attempt, because it may hold the last permit for a connection.
            upstreams.close(conns, upstream);
        }
        kept
    }

    /// Records that the attempt at `backend` failed with `fault`, so the next one is a retry.
    pub(crate) fn failed(&mut self, backend: BackendIndex, fault: Fault) {
        self.placement.failed(backend, fault);
    }

    /// Removes the selected attempt without ending it, while a better backend is looked for.
    pub(crate) fn set_aside(&mut self, fault: Fault) -> Option<SentAttempt> {
        self.placement.take_failed_attempt(fault)
    }

    /// Continues with an attempt that was set aside, because there is no other backend.
    pub(crate) fn restore(&mut self, attempt: SentAttempt) {
        self.placement.restore_attempt(attempt);
    }

    /// Forgets an attempt that has ended and is not the selected one; returns its connection.
    pub(crate) fn discard(&mut self, attempt: &SentAttempt) -> Option<Key> {
        let upstream = attempt.upstream?;
        self.placement.withdraw_text(upstream);
        Some(upstream)
    }

    /// Ends all attempts, and closes their connections. If the backend may go on working for a
    /// client that has left, `uploaded` is the time at which that client last sent something.
    pub(crate) fn close_all<D: Driver>(
        &mut self,
        upstreams: &mut Upstreams,
        conns: &mut Connections<D>,
        uploaded: Option<u64>,
    ) {
        let now = conns.clock.now;
        let work = uploaded.and_then(|uploaded| self.placement.take_work(uploaded, now));
        let other = self.end_other(upstreams.worker());
        let selected = self.placement.end_attempt(upstreams.worker());
        if let Some(upstream) = other {
            upstreams.close(conns, upstream);
        }
        match (selected, work) {
            (Some(upstream), Some(work)) => upstreams.abandon(conns, upstream, work),
            (Some(upstream), None) => upstreams.close(conns, upstream),
            (None, _) => {}
        }
    }

    /// Returns how many ticks the selected attempt may still take to respond.
    pub(super) fn time_left(&self, now_micros: u64) -> u64 {
        let timeout = self
            .placement
            .attempt_timeout()
            .map_or(Duration::ZERO, Timeout::duration);
        let sent = self
            .placement
            .attempt()
            .map_or(0, |attempt| attempt.sent_micros);
        ticks(timeout.saturating_sub(Duration::from_micros(now_micros.saturating_sub(sent))))
    }
}

/// Makes `connection` serve an exchange, and counts the request at the backend of the attempt.
#[inline(always)]
fn assign_connection<D: Driver>(
    upstreams: &mut Upstreams,
    conns: &mut Connections<D>,
    id: ExchangeId,
    placement: &mut Placement,
    mut attempt: Attempt,
    connection: AttemptConnection,
) -> Option<SentAttempt> {
    if let Some(key) = placement.stateful_mut() {
        key.open_attempt();
    }
    let worker = upstreams.worker();
    let group = placement.group()?;
    let profile = placement.attempts().profile()?;
    let backend = attempt.backend;
    let now = conns.clock.now;
    group.enter(backend, worker);
    let (upstream, is_connected) = match connection {
        AttemptConnection::Idle(upstream) => {
            conns.clear_deadline(upstream);
            (upstream, true)
        }
        AttemptConnection::Shared(shared) => {
            let backend = &group.backends()[backend.index()];
            let upstream = upstreams.open_shared(conns, group, backend, *shared);
            (upstream, true)
        }
        AttemptConnection::Stream(parent) => {
            let slot = group.backends()[backend.index()].slot;
            let upstream = upstreams.open_stream(conns, slot, parent);
            (upstream, conns.is_established(upstream))
        }
        AttemptConnection::New(socket) => {
            let permits = attempt.connection.take();
            let needs = placement.needs();
            let upstream = upstreams.open(conns, group, backend, socket, permits, needs);
            hold(conns, placement, backend, upstream);
            (upstream, false)
        }
    };
    if unlikely(placement.has_long_head()) {
        upstreams.isolate(conns, group, backend, upstream);
    }
    let state = conns.upstream(upstream)?;
    state.exchange = Some(id);
    state.untouched = true;
    state.keeps_alive = false;
    let guard = AttemptGuard::for_request(attempt, group, worker, profile, now.unix_micros());
    Some(SentAttempt::new(guard, upstream, is_connected, now.micros))
}

/// Delays the request on the new connection `upstream`, if `backend` might close that at once.
fn hold<D: Driver>(
    conns: &mut Connections<D>,
    placement: &Placement,
    backend: BackendIndex,
    upstream: Key,
) {
    let reset_by = placement.attempts().last_reset();
    if let Some(group) = placement.group()
        && let Some(time) = hold_time(group, backend, reset_by, conns.clock.now.unix_micros())
        && let Some(timeout) = placement.attempt_timeout()
    {
        // Most of a short timeout is left to the backend.
        let longest = timeout.min(group.timeouts().connect).duration() / 4;
        conns.hold(upstream, ticks(time.min(longest)));
    }
}
