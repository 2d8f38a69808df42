//! Where a request or a relayed connection goes: its table, its group, and its attempts there.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::attempt::{
    AbandonedWork, Affinity, Attempts, BackendPermits, HeldClaim, LoginTarget,
};
use weir_balance::backends::breaker::Overflow;
use weir_balance::backends::judgement::RequestProfile;
use weir_balance::backends::limit::LimitReached;
use weir_balance::backends::prefix::text::MarkedText;
use weir_balance::backends::queue::claim::{Claim, UrlName};
use weir_balance::backends::queue::{
    InFlightGuard, SubqueueId, Ticket, TicketRequest, Waiter, Wakeups,
};
use weir_balance::backends::shared_limits::{self, SLOTS_MOVE_WITHIN};
use weir_balance::backends::wait_reason;
use weir_balance::route::shard::chain::PreviousGroup;
use weir_balance::route::shard::kept::KeptKeys;
use weir_balance::route::site::RouteLimits;
use weir_balance::table::{Backend, Group, Table};
use weir_base::cold::unlikely;
use weir_base::decision::{SelectionReason, WaitReason};
use weir_base::epoch::Epoch;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, BackendSlot, GroupIndex, WorkerId};
use weir_base::slab::Key;
use weir_base::time::ticks::Timeout;
use weir_config::{Priority, QueueOrder};
use weir_http::Method;
use weir_link::worker_side;
use weir_telemetry::outcome::Outcome;
use weir_telemetry::top::shard_keys::RoutedKey;

use super::current_table::CurrentTable;
use super::held_text::HeldText;
use super::reserved::Reservation;
use super::sent_attempt::SentAttempt;
use super::stateful::StatefulKey;
use crate::transport::clock::LoopTime;
use crate::transport::pooling::ConnectionNeeds;

/// A table in use by this worker.
pub(crate) type PinnedTable = worker_side::Pinned<Arc<Table>>;

/// The previous owner of a shard key, during a handover.
#[derive(Debug)]
pub(crate) struct PreviousOwner {
    pub(crate) owner: PreviousGroup,
    pub(crate) affinity: Affinity,
    pub(crate) text: Option<Arc<MarkedText>>,
    pub(crate) needs: Option<Box<ConnectionNeeds>>,
}

/// The group to which a request is routed, and what decides its backend there.
pub(crate) struct GroupAssignment {
    pub(crate) group: GroupIndex,
    pub(crate) profile: RequestProfile,
    pub(crate) affinity: Affinity,
    pub(crate) needs: Option<Box<ConnectionNeeds>>,
    pub(crate) has_long_head: bool,
    pub(crate) text: Option<Arc<MarkedText>>,
    pub(crate) claim: Option<Claim>,
}

/// The parts of a [`Placement`] that few have. Boxed together, because each idle relay has one.
#[derive(Default)]
struct RarePlacement {
    needs: Option<Box<ConnectionNeeds>>,
    /// True if the request head is so long that a backend may close its connection for it.
    has_long_head: bool,
    /// The previous owner of the shard key, during a handover.
    previous: Option<PreviousOwner>,
    /// `None` if it is not expected to wait.
    claim: Option<HeldClaim>,
    /// The key by which a shard rule has chosen the group, if it may be counted.
    shard_key: Option<RoutedKey>,
    /// The text of the request, for the policy `prefix`.
    text: Option<Box<HeldText>>,
    /// Its shard keys, if it has to follow them.
    keys: Option<KeptKeys>,
    reservation: Option<Reservation>,
    stateful: Option<Box<StatefulKey>>,
    /// The address to connect from, if its group has `source = "client"`.
    client: Option<IpAddr>,
}

/// Where a request or a relayed connection goes: its group, and its attempts there.
pub(crate) struct Placement {
    table: PinnedTable,
    /// The epoch of the table it was routed with.
    epoch: Epoch,
    group: Option<GroupIndex>,
    /// Its preference for a backend of the group.
    affinity: Affinity,
    /// Declared before `attempt`, so that its claim is dropped before the permits.
    rare: Option<Box<RarePlacement>>,
    attempts: Attempts,
    /// The attempt in flight, or the last one.
    attempt: Option<SentAttempt>,
    /// Timeouts and retries of its route, which replace those of the group.
    limits: Option<Box<RouteLimits>>,
}

/// The part of a [`Placement`] by which its next backend is chosen.
pub(super) struct BackendSearch<'p> {
    pub(super) group: &'p Group,
    pub(super) attempts: &'p mut Attempts,
    pub(super) affinity: Affinity,
    pub(super) text: Option<&'p MarkedText>,
    pub(super) needs: Option<&'p ConnectionNeeds>,
    pub(super) client: Option<&'p IpAddr>,
    pub(super) has_long_head: bool,
    pub(super) retries_max: u32,
}

impl Placement {
    pub(crate) fn new(table: PinnedTable) -> Placement {
        Placement {
            epoch: table.epoch,
            table,
            group: None,
            affinity: Affinity::default(),
            rare: None,
            attempts: Attempts::default(),
            attempt: None,
            limits: None,
        }
    }

    /// Creates the placement of a copy for a mirror, which has the same timeouts but no retries.
    pub(crate) fn for_mirror(&self, table: PinnedTable) -> Placement {
        let mut placement = Placement::new(table);
        placement.set_limits(Some(RouteLimits {
            retries: Some(0),
            ..self.limits.as_deref().copied().unwrap_or_default()
        }));
        placement
    }

    /// Returns this placement, and leaves an empty one with the same table.
    pub(crate) fn take(&mut self) -> Placement {
        let empty = Placement::new(PinnedTable::clone(&self.table));
        std::mem::replace(self, empty)
    }

    /// Sets the table of a placement that has no group yet.
    #[inline(always)]
    pub(crate) fn set_table(&mut self, table: PinnedTable) {
        self.epoch = table.epoch;
        self.table = table;
    }

    #[inline]
    pub(crate) fn table(&self) -> &PinnedTable {
        &self.table
    }

    #[inline]
    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    #[inline]
    pub(crate) fn set_group(&mut self, group: GroupIndex) {
        self.group = Some(group);
    }

    #[inline]
    pub(crate) fn affinity(&self) -> Affinity {
        self.affinity
    }

    #[inline]
    pub(crate) fn set_affinity(&mut self, affinity: Affinity) {
        self.affinity = affinity;
    }

    #[inline(always)]
    pub(crate) fn assign(&mut self, assignment: GroupAssignment) {
        self.group = Some(assignment.group);
        self.attempts.set_profile(assignment.profile);
        self.affinity = assignment.affinity;
        if unlikely(assignment.needs.is_some() || self.rare.is_some()) {
            self.rare.get_or_insert_default().needs = assignment.needs;
        }
        if unlikely(assignment.has_long_head) {
            self.rare.get_or_insert_default().has_long_head = true;
        }
        if let Some(text) = unlikely(assignment.text) {
            self.rare.get_or_insert_default().text = Some(Box::new(HeldText::new(text)));
        }
        if let Some(claim) = unlikely(assignment.claim) {
            self.set_claim(claim);
        }
    }

    pub(crate) fn set_profile(&mut self, profile: RequestProfile) {
        self.attempts.set_profile(profile);
    }

    pub(crate) fn login_target(&mut self) -> Option<LoginTarget<'_>> {
        Some(LoginTarget {
            group: self.table.group(self.group?),
            backend: self.attempt.as_ref()?.backend(),
            claim: held_claim(&mut self.rare),
        })
    }

    pub(crate) fn prefer(&mut self, backend: BackendIndex) {
        self.affinity.preferred = Some(backend);
    }

    #[inline]
    pub(crate) fn set_limits(&mut self, limits: Option<RouteLimits>) {
        self.limits = limits.map(Box::new);
    }

    /// Returns what its connection must have; `None` if it can use every one of the group.
    #[inline]
    pub(crate) fn needs(&self) -> Option<&ConnectionNeeds> {
        unlikely(self.rare.as_ref())?.needs.as_deref()
    }

    #[inline]
    pub(crate) fn has_long_head(&self) -> bool {
        unlikely(self.rare.as_ref()).is_some_and(|rare| rare.has_long_head)
    }

    #[inline]
    pub(crate) fn shard_key(&self) -> Option<&RoutedKey> {
        unlikely(self.rare.as_ref())?.shard_key.as_ref()
    }

    /// Returns whose requests may share its connection; `None` if all may.
    #[inline]
    pub(crate) fn reservation(&self) -> Option<Reservation> {
        unlikely(self.rare.as_ref())?.reservation
    }

    pub(crate) fn reserve(&mut self, reservation: Reservation) {
        self.rare.get_or_insert_default().reservation = Some(reservation);
    }

    /// Records the address of its client, if its group connects from that.
    #[inline]
    pub(crate) fn offer_client(&mut self, client: impl FnOnce() -> Option<IpAddr>) {
        let group = self.group();
        if unlikely(group.is_some_and(|group| group.transport().connection.connects_as_client)) {
            self.rare.get_or_insert_default().client = client();
        }
    }

    /// Returns its key, if a stateful rule has routed it.
    #[inline]
    pub(crate) fn stateful(&self) -> Option<&StatefulKey> {
        unlikely(self.rare.as_ref())?.stateful.as_deref()
    }

    #[inline]
    pub(crate) fn stateful_mut(&mut self) -> Option<&mut StatefulKey> {
        unlikely(self.rare.as_mut())?.stateful.as_deref_mut()
    }

    pub(crate) fn set_stateful(&mut self, key: Box<StatefulKey>) {
        self.rare.get_or_insert_default().stateful = Some(key);
    }

    pub(crate) fn take_stateful(&mut self) -> Option<Box<StatefulKey>> {
        self.rare.as_mut()?.stateful.take()
    }

    pub(crate) fn waits_for_key(&self) -> bool {
        self.stateful().is_some_and(StatefulKey::is_waiting)
    }

    /// Forgets its attempts, which have ended, and returns all permits of its group.
    pub(crate) fn leave_group(&mut self) {
        if let Some(held) = held_claim(&mut self.rare) {
            held.stop_counting();
        }
        self.replace_attempts(Attempts::default());
        self.attempt = None;
    }

    pub(crate) fn set_shard_key(&mut self, key: RoutedKey) {
        self.rare.get_or_insert_default().shard_key = Some(key);
    }

    #[inline]
    pub(crate) fn has_text(&self) -> bool {
        unlikely(self.rare.as_ref()).is_some_and(|rare| rare.text.is_some())
    }

    /// Records that the backend of `attempt` gets its text, if it has one.
    #[inline(always)]
    pub(crate) fn send_text(&mut self, attempt: &SentAttempt, worker: WorkerId) {
        if let Some(held) = held_text(&mut self.rare)
            && let Some(group) = self.group
        {
            held.sent(self.table.group(group), attempt, worker);
        }
    }

    /// Records that the body of the response has begun, or that there is none.
    #[cold]
    pub(crate) fn body_began(&mut self, outcome: Outcome, worker: WorkerId, now_micros: u64) {
        if let (Some(held), Some(group), Some(attempt)) =
            (held_text(&mut self.rare), self.group, &self.attempt)
        {
            held.responded(
                self.table.group(group),
                attempt,
                outcome,
                worker,
                now_micros,
            );
        }
    }

    /// Records that the backend on the connection `upstream` no longer works on its text.
    #[inline(always)]
    pub(crate) fn withdraw_text(&mut self, upstream: Key) {
        if let Some(held) = held_text(&mut self.rare) {
            held.withdraw(upstream);
        }
    }

    pub(crate) fn set_previous_owner(&mut self, previous: PreviousOwner) {
        self.rare.get_or_insert_default().previous = Some(previous);
    }

    #[inline]
    fn take_previous_owner(&mut self) -> Option<PreviousOwner> {
        unlikely(self.rare.as_mut())?.previous.take()
    }

    pub(crate) fn kept_keys(&self) -> Option<&KeptKeys> {
        self.rare.as_ref()?.keys.as_ref()
    }

    /// Keeps the keys by which shard rules have routed it, because it has to follow them.
    pub(crate) fn keep_keys(&mut self, keys: KeptKeys) {
        self.rare.get_or_insert_default().keys = Some(keys);
    }

    /// Counts the attempt in flight among the long connections of its backend, once.
    #[cold]
    pub(crate) fn count_as_long(&mut self, worker: WorkerId) {
        if let Some((group, attempt)) = self.attempt_in_group_mut() {
            attempt.count_as_long(group, worker);
        }
    }

    /// Records that it may become a long connection, if its group rebalances those.
    pub(crate) fn expect_long(&mut self) {
        if self.group().is_some_and(Group::rebalances) {
            self.attempts.expect_long();
        }
    }

    /// Reports whether it needs a connection with HTTP/1.1 although its group speaks HTTP/2.
    #[inline]
    pub(crate) fn needs_http1(&self) -> bool {
        self.needs().is_some_and(|needs| needs.is_http1)
    }

    /// Returns the response timeout of its route, if that has one of its own.
    #[inline]
    fn own_timeout(&self) -> Option<Timeout> {
        unlikely(self.limits.as_ref())?.timeouts.response
    }

    /// Returns how long one attempt may wait for its response.
    #[inline]
    pub(crate) fn attempt_timeout(&self) -> Option<Timeout> {
        self.own_timeout()
            .or_else(|| Some(self.group()?.attempts().attempt_timeout()))
    }

    /// Returns the longest pause within a response.
    #[inline]
    pub(crate) fn response_timeout(&self) -> Option<Timeout> {
        self.own_timeout()
            .or_else(|| self.group().map(|group| group.timeouts().response))
    }

    /// Returns the longest silence on a tunnel.
    pub(crate) fn tunnel_timeout(&self) -> Option<Timeout> {
        let own = self
            .limits
            .as_ref()
            .and_then(|limits| limits.timeouts.tunnel);
        own.or_else(|| self.group().map(|group| group.timeouts().tunnel))
    }

    /// Whether each attempt has a timeout of its own (`per_try_timeout`).
    pub(crate) fn limits_attempts(&self) -> bool {
        self.group().is_some_and(|group| {
            self.own_timeout().is_none() && group.retry().per_try_timeout.is_some()
        })
    }

    /// Returns the maximum number of retries: that of the route if it sets one, else that of the
    /// group.
    #[inline]
    pub(crate) fn retries_max(&self, group: &Group) -> u32 {
        let own = unlikely(self.limits.as_ref()).and_then(|limits| limits.retries);
        own.unwrap_or(group.attempts().retries_max)
    }

    /// Whether a request with this method may be sent twice: it is idempotent, or the group retries
    /// all methods.
    #[inline]
    pub(crate) fn may_repeat(&self, method: Method) -> bool {
        method.is_idempotent()
            || self.group().is_some_and(|group| {
                group.retry().retries_non_idempotent() && self.retries_max(group) > 0
            })
    }

    #[inline]
    pub(crate) fn group(&self) -> Option<&Group> {
        self.group.map(|index| self.table.group(index))
    }

    #[inline]
    pub(crate) fn group_index(&self) -> Option<GroupIndex> {
        self.group
    }

    #[inline]
    pub(crate) fn backend(&self) -> Option<&Backend> {
        let attempt = self.attempt.as_ref()?;
        self.group()?.backends().get(attempt.backend().index())
    }

    /// The connection of the attempt in flight.
    #[inline]
    pub(crate) fn upstream(&self) -> Option<Key> {
        self.attempt.as_ref()?.upstream
    }

    #[inline]
    pub(crate) fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    /// Returns the attempt in flight, or the last one.
    #[inline]
    pub(crate) fn attempt(&self) -> Option<&SentAttempt> {
        self.attempt.as_ref()
    }

    /// Returns the attempt in flight, or the last one, together with its group.
    #[inline(always)]
    pub(crate) fn attempt_in_group(&self) -> Option<(&Group, &SentAttempt)> {
        Some((self.group()?, self.attempt.as_ref()?))
    }

    #[inline(always)]
    pub(super) fn attempt_in_group_mut(&mut self) -> Option<(&Group, &mut SentAttempt)> {
        Some((self.table.group(self.group?), self.attempt.as_mut()?))
    }

    /// Returns what is needed to choose its next backend; `None` if it has no group.
    #[inline(always)]
    pub(super) fn search(&mut self) -> Option<BackendSearch<'_>> {
        let group = self.table.group(self.group?);
        let rare = unlikely(self.rare.as_deref());
        Some(BackendSearch {
            group,
            retries_max: self.retries_max(group),
            attempts: &mut self.attempts,
            affinity: self.affinity,
            text: rare.and_then(|rare| Some(rare.text.as_ref()?.text())),
            needs: rare.and_then(|rare| rare.needs.as_deref()),
            client: rare.and_then(|rare| rare.client.as_ref()),
            has_long_head: rare.is_some_and(|rare| rare.has_long_head),
        })
    }

    /// Records for the adaptive limit that a request or a login is being sent.
    #[inline(always)]
    pub(crate) fn note_sent(&mut self, now: LoopTime) {
        if let (Some(held), Some(group)) = (held_claim(&mut self.rare), self.group) {
            held.note_sent(self.table.group(group), now.unix_micros());
        }
    }

    /// Makes `attempt` the one in flight, and counts the request for its key and, if it may become
    /// one, as a long connection.
    #[inline(always)]
    pub(crate) fn begin_attempt(&mut self, attempt: SentAttempt, worker: WorkerId) {
        self.attempt = Some(attempt);
        if unlikely(self.attempts.is_long()) {
            self.count_as_long(worker);
        }
        if let (Some(held), Some(group)) = (held_claim(&mut self.rare), self.group) {
            held.count_in_flight(self.table.group(group), self.attempts.profile());
        }
    }

    /// Exchanges the attempt in flight with `other`, which is in flight beside it.
    pub(crate) fn swap_attempt(&mut self, other: &mut SentAttempt) {
        if let Some(attempt) = &mut self.attempt {
            std::mem::swap(attempt, other);
        }
    }

    /// Records that the connection of the attempt is established.
    pub(crate) fn connected(&mut self, now_micros: u64) {
        if let Some(attempt) = &mut self.attempt {
            attempt.connected(now_micros);
        }
    }

    /// Counts the attempt as won if it is a hedge, once. Returns whether it was counted.
    #[inline]
    pub(crate) fn count_won_hedge(&mut self, worker: WorkerId) -> bool {
        let has_won = self.attempt.as_mut().is_some_and(SentAttempt::win_as_hedge);
        if unlikely(has_won)
            && let Some(backend) = self.backend()
        {
            backend.stats.for_worker(worker).hedges_won.inc();
        }
        has_won
    }

    /// Records that the backend owes a response from now on, unless it already does.
    #[inline(always)]
    pub(crate) fn await_response(&mut self, now: LoopTime) {
        if let Some((group, attempt)) = self.attempt_in_group_mut() {
            attempt.guard.await_response(group, now.unix_micros());
        }
        if let Some(held) = held_claim(&mut self.rare) {
            held.await_response(now.unix_micros());
        }
    }

    /// Records that the backend waits for more of the request.
    pub(crate) fn note_uploading(&mut self) {
        if let Some(held) = held_claim(&mut self.rare) {
            held.note_uploading();
        }
    }

    /// Records that an incomplete request, which has waited for the backend, has moved on.
    pub(crate) fn resume_sending(&mut self, now: LoopTime) {
        if let Some((group, attempt)) = self.attempt_in_group_mut() {
            attempt.guard.resume_sending(group, now.unix_micros());
        }
        self.note_uploading();
    }

    /// Records that the response to the attempt has begun. The time until `uploaded` is not
    /// measured, because the client has spent it.
    #[inline(always)]
    pub(crate) fn responded(&mut self, status: u16, uploaded: u64, now: LoopTime) {
        let (Some(group), Some(attempt)) = (self.group, &mut self.attempt) else {
            return;
        };
        let group = self.table.group(group);
        let claim = held_claim(&mut self.rare);
        let micros = now.micros.saturating_sub(attempt.sent_micros.max(uploaded));
        attempt
            .guard
            .responded(group, claim, status, micros, now.unix_micros());
    }

    /// Records that the attempt in flight ends with an outcome other than a good response.
    pub(crate) fn judge_attempt(&mut self, outcome: Outcome, now: LoopTime) {
        if let Some((group, attempt)) = self.attempt_in_group_mut() {
            attempt.guard.failed(group, outcome, now.unix_micros());
        }
    }

    /// Ends the attempt in flight, if there is one, and returns its connection.
    #[inline(always)]
    pub(crate) fn end_attempt(&mut self, worker: WorkerId) -> Option<Key> {
        let attempt = self.attempt.as_mut()?;
        let upstream = attempt.upstream.take()?;
        let group = self.table.group(self.group?);
        attempt.end(group, worker, held_claim(&mut self.rare));
        drop(attempt.guard.take_permits());
        self.withdraw_text(upstream);
        Some(upstream)
    }

    /// Takes the permits of the attempt for another connection to the same backend, and returns
    /// them with the reason why that backend was chosen.
    pub(crate) fn take_permits(&mut self) -> Option<(SelectionReason, BackendPermits)> {
        let guard = &mut self.attempt.as_mut()?.guard;
        Some((guard.reason(), guard.take_permits()))
    }

    /// Returns the permits of its group and its attempt, although that goes on.
    pub(crate) fn return_permits(&mut self) {
        self.attempts.leave_group();
        self.take_permits();
    }

    /// Records that the attempt at `backend` failed with `fault`, so the next one is a retry.
    pub(crate) fn failed(&mut self, backend: BackendIndex, fault: Fault) {
        self.attempts.failed(backend, fault);
    }

    /// Records that `backend` was sent the request, and closed the connection without a response.
    pub(crate) fn count_reset(&mut self, backend: BackendIndex) {
        self.attempts.count_reset(backend);
    }

    /// Records that the attempt failed with `fault`, and removes it without ending it.
    pub(crate) fn take_failed_attempt(&mut self, fault: Fault) -> Option<SentAttempt> {
        let attempt = self.attempt.take()?;
        self.failed(attempt.backend(), fault);
        Some(attempt)
    }

    /// Continues with a failed attempt, because there is no other backend.
    pub(crate) fn restore_attempt(&mut self, attempt: SentAttempt) {
        self.attempt = Some(attempt);
    }

    /// Forgets the last attempt, which has ended.
    pub(crate) fn forget_attempt(&mut self) {
        self.attempt = None;
    }

    /// Forgets which backends were tried, so that the next attempt is like a first one.
    pub(crate) fn start_over(&mut self) {
        self.attempts.start_over();
    }

    /// Reports whether the last attempt failed because its backend refuses connections.
    pub(crate) fn was_refused(&self) -> bool {
        self.group()
            .is_some_and(|group| self.attempts.was_refused(group))
    }

    /// Skips the backends that refuse connections, unless the next attempt is a retry.
    pub(crate) fn avoid_refusing(&mut self) {
        if let Some(group) = self.group
            && !self.attempts.has_failed()
        {
            self.attempts.avoid_refusing(self.table.group(group));
        }
    }

    pub(crate) fn claim(&self) -> Option<Claim> {
        Some(self.rare.as_ref()?.claim.as_ref()?.claim())
    }

    pub(crate) fn set_claim(&mut self, claim: Claim) {
        let claim = self.group().map_or(claim, |group| {
            claim.classified(group, self.attempts.profile())
        });
        self.rare.get_or_insert_default().claim = Some(HeldClaim::new(claim));
    }

    /// Makes the address of its client its key, unless it has a claim.
    pub(crate) fn claim_by_address(&mut self, client: Option<IpAddr>, priority: Priority) {
        if let Some(group) = self.group()
            && self.claim().is_none()
        {
            self.set_claim(group.queue().fairness.claim_of_client(client, priority));
        }
    }

    /// Tells the queue of its group that it has ended with `fault` before any response.
    #[cold]
    pub(crate) fn report_unserved(&self, fault: Fault, priority: Priority, now_micros: u64) {
        let Some(group) = self.group() else {
            return;
        };
        let queue = &group.queue().waiting;
        match fault {
            Fault::ClientAborted | Fault::DeadlineExceeded if !self.waits_for_key() => {
                let claim = self.claim().unwrap_or(Claim::anonymous(priority));
                queue.client_left(&claim, now_micros);
            }
            Fault::GroupFull => queue.count_rejected(priority),
            _ => {}
        }
    }

    /// Records that the response to the attempt in flight is no longer awaited.
    pub(crate) fn give_up(&mut self, uploaded: u64, now: LoopTime) {
        if let Some((group, attempt)) = self.attempt_in_group()
            && attempt.upstream.is_some()
        {
            let micros = now.micros.saturating_sub(attempt.sent_micros.max(uploaded));
            attempt.guard.given_up(group, micros, now.unix_micros());
            if let Some(held) = held_claim(&mut self.rare) {
                held.abandon(now.unix_micros());
            }
        }
    }

    /// Takes the places that the attempt in flight keeps after its client has left.
    pub(crate) fn take_work(&mut self, uploaded: u64, now: LoopTime) -> Option<AbandonedWork> {
        let group = self.table.group(self.group?);
        let attempt = self.attempt.as_mut()?;
        let micros = now.micros.saturating_sub(attempt.sent_micros.max(uploaded));
        let claim = held_claim(&mut self.rare);
        attempt
            .guard
            .take_work(group, &mut self.attempts, claim, micros, now.unix_micros())
    }

    pub(crate) fn take_in_flight(&mut self) -> Option<InFlightGuard> {
        held_claim(&mut self.rare)?.take_in_flight()
    }

    /// Whether a new request must wait because other requests of its group do. `pooled` is false if
    /// it needs a new connection. A circuit breaker that lacks slots decides by itself how many
    /// requests may wait.
    #[inline]
    pub(crate) fn must_wait(&self, pooled: bool, worker: WorkerId) -> bool {
        self.group().is_some_and(|group| {
            let queue = &group.queue().waiting;
            unlikely(queue.is_contended())
                && (queue.has_subqueue(self.subqueue(group, !pooled || self.needs_http1(), worker))
                    || self.claim().is_some_and(|claim| queue.is_capped(&claim)))
                && !group.breaker().lacks_slots()
        })
    }

    /// Takes a place in the queue of its group for the connection of its client. A relayed
    /// connection has no `url`.
    ///
    /// # Errors
    /// If the queue is full.
    pub(crate) fn enter_queue(
        &mut self,
        client: Key,
        url: Option<UrlName>,
        worker: WorkerId,
        wakeups: &Wakeups,
        now_micros: u64,
    ) -> Result<Ticket, LimitReached> {
        let group = self.table.group(self.group.ok_or(LimitReached)?);
        group.judge().note_waiting(now_micros);
        let pooled = url.is_some();
        let needs_new = !pooled
            || self.needs_http1()
            || self.reservation().is_some()
            || self.attempts.has_failed();
        let queue = group.queue();
        // A connection may last long, so it is no loss if some clients do not wait for one. But the
        // adaptive limit counts only its login.
        let default_order = if pooled || group.throttles(self.attempts.profile()) {
            QueueOrder::Auto
        } else {
            QueueOrder::Oldest
        };
        let request = TicketRequest {
            subqueue: self.subqueue(group, needs_new, worker),
            waiter: Waiter::Client(client),
            claim: self.claim().unwrap_or(Claim::anonymous(Priority::Normal)),
            url: url.unwrap_or_default(),
            order: queue.limits.order.unwrap_or(default_order),
            now_micros,
        };
        let room = shared_limits::room(group).unwrap_or(0);
        let max = group.queue_length_max(self.attempts.profile());
        let total = max.saturating_add(room);
        match queue.waiting.enter(request, wakeups, total) {
            Ok(ticket) => {
                if let Some(held) = held_claim(&mut self.rare) {
                    held.stop_counting();
                }
                self.attempts.wait();
                Ok(ticket)
            }
            Err(full) => {
                group.breaker().overflows.inc(Overflow::Pending);
                Err(full)
            }
        }
    }

    /// Returns the subqueue in which it waits. With HTTP/2 each worker has its own, because only
    /// that worker can use its connections.
    #[cold]
    fn subqueue(&self, group: &Group, needs_new_connection: bool, worker: WorkerId) -> SubqueueId {
        SubqueueId {
            group: group.slot(),
            needs_new_connection,
            worker: group.transport().http2.map(|_| worker),
            backend: self.attempts.awaited_backend(group, &self.affinity),
        }
    }

    /// Gives back the permit of its group, because it stays in the queue. Returns the backend that
    /// it waits for, if no other will do.
    pub(crate) fn wait_again(&mut self) -> Option<BackendSlot> {
        self.attempts.wait();
        self.attempts.awaited_backend(self.group()?, &self.affinity)
    }

    /// Returns why it has entered the queue of its group.
    pub(crate) fn wait_reason(&self) -> WaitReason {
        self.group().map_or(WaitReason::Backlog, |group| {
            let awaited = self.attempts.awaited_backend(group, &self.affinity);
            wait_reason::find(group, self.claim(), awaited)
        })
    }

    /// Reports whether it has a connection to a backend that `failover` no longer uses.
    pub(crate) fn is_at_inactive_backend(&self) -> bool {
        let found = self.group().zip(self.backend());
        self.upstream().is_some()
            && found.is_some_and(|(group, backend)| group.tiers().is_inactive(backend))
    }

    /// Records that another request has taken its place in the full queue, and returns its fault.
    pub(crate) fn displaced(&self) -> Fault {
        if let Some(group) = self.group() {
            group.breaker().overflows.inc(Overflow::Pending);
        }
        Fault::GroupFull
    }

    /// Returns how long it may wait in the queue that it has entered. If it only waits for slots,
    /// that is long enough for them to arrive.
    pub(crate) fn queue_timeout(&self) -> Duration {
        self.group().map_or(Duration::ZERO, |group| {
            let queue = group.queue();
            let is_too_short = queue.limits.timeout < SLOTS_MOVE_WITHIN
                && shared_limits::room(group).is_some_and(|room| queue.waiting() <= room);
            if group.waits_patiently(self.attempts.profile()) {
                self.own_timeout()
                    .unwrap_or(group.timeouts().response)
                    .duration()
            } else if is_too_short {
                SLOTS_MOVE_WITHIN
            } else {
                queue.limits.timeout
            }
        })
    }

    /// Returns whether it may stay in the queue after a wakeup has found no capacity. Places beyond
    /// the size of the queue last only while slots can still arrive.
    pub(crate) fn keeps_slot(&self) -> bool {
        self.group().is_some_and(|group| {
            let queue = group.queue();
            let is_lost = queue.waiting() > group.queue_length_max(self.attempts.profile())
                && shared_limits::room(group) == Some(0);
            if is_lost {
                group.breaker().overflows.inc(Overflow::Pending);
            }
            !is_lost
        })
    }

    /// Takes over what has happened at the backends of `previous`, the placement before the request
    /// was routed again. Returns whether both wait in the same subqueue of the same queue.
    #[cold]
    pub(crate) fn inherit(&mut self, mut previous: Placement) -> bool {
        let mut attempts = std::mem::take(&mut previous.attempts);
        let attempt = previous.attempt.take();
        let groups = previous.group().zip(self.group());
        let groups = groups.filter(|(before, now)| before.slot() == now.slot());
        let find = |index: BackendIndex| {
            let (before, now) = groups?;
            let slot = before.backends()[index.index()].slot;
            let position = now
                .backends()
                .iter()
                .position(|backend| backend.slot == slot);
            position.map(|position| BackendIndex(position as u32))
        };
        attempts.move_to(find);
        let attempt = attempt.and_then(|mut attempt| {
            attempt.guard.move_to(find(attempt.backend())?);
            Some(attempt)
        });
        let is_same_subqueue = groups.is_some_and(|(before, now)| {
            before.transport().http2.is_some() == now.transport().http2.is_some()
        });
        self.replace_attempts(attempts);
        self.attempt = attempt;
        is_same_subqueue
    }

    /// Moves it to the current table. Returns false, and changes nothing, if its group or backend
    /// is gone.
    pub(crate) fn move_to(&mut self, current: &mut CurrentTable<'_>, worker: WorkerId) -> bool {
        let table = current.table();
        if let Some(previous) = self.group {
            let before = self.table.group(previous);
            let Some(index) = current.find_group(before.slot(), previous) else {
                return false;
            };
            let after = table.group(index);
            let mut find = |at: BackendIndex| {
                current.find_backend(index, before.backends().get(at.index())?.slot)
            };
            if let Some(attempt) = &mut self.attempt {
                let Some(backend) = find(attempt.backend()) else {
                    return false;
                };
                if attempt.upstream.is_some() {
                    // The request is counted again, because the backend may now belong to other
                    // subsets of the group.
                    before.leave(attempt.backend(), worker);
                    after.enter(backend, worker);
                }
                attempt.guard.move_to(backend);
            }
            self.affinity.preferred = self.affinity.preferred.and_then(find);
            self.group = Some(index);
        }
        self.take_previous_owner();
        self.table = PinnedTable::clone(table);
        true
    }

    /// Switches to the group that owned the key before, which is possible once. Returns false if
    /// there is no such group.
    pub(crate) fn turn_to_previous_owner(&mut self, worker: WorkerId) -> bool {
        let Some(previous) = self.take_previous_owner() else {
            return false;
        };
        self.table.shard(previous.owner.rule).count_previous(worker);
        self.group = Some(previous.owner.group);
        self.affinity = previous.affinity;
        if let Some(rare) = self.rare.as_deref_mut() {
            if let Some(keys) = &mut rare.keys {
                keys.fall_back();
            }
            *rare = RarePlacement {
                needs: previous.needs,
                has_long_head: rare.has_long_head,
                shard_key: rare.shard_key.take(),
                text: previous.text.map(|text| Box::new(HeldText::new(text))),
                keys: rare.keys.take(),
                ..RarePlacement::default()
            };
        }
        self.replace_attempts(Attempts::default());
        self.attempt = None;
        true
    }

    /// Replaces its attempts, and keeps the profile of the request.
    fn replace_attempts(&mut self, attempts: Attempts) {
        if let Some(profile) = std::mem::replace(&mut self.attempts, attempts).profile() {
            self.attempts.set_profile(profile);
        }
    }
}

#[inline(always)]
fn held_claim(rare: &mut Option<Box<RarePlacement>>) -> Option<&mut HeldClaim> {
    unlikely(rare.as_mut())?.claim.as_mut()
}

#[inline(always)]
fn held_text(rare: &mut Option<Box<RarePlacement>>) -> Option<&mut HeldText> {
    unlikely(rare.as_mut())?.text.as_deref_mut()
}
