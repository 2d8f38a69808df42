//! Attempts: which backend a request is sent to, and whether another attempt follows a failure.
//!
//! HTTP requests, relayed connections, hedges and the simulator choose their backends here.
//! [`Attempts`] belongs to one request or connection and opens nothing. [`Attempts::next`] returns
//! a backend with the permits for it. The caller connects, and reports the result:
//!
//! - [`sent`](Attempts::sent): the attempt is being made, over an idle or a new connection;
//! - [`failed`](Attempts::failed): it has failed, so the next attempt is a retry;
//! - [`skip`](Attempts::skip): this node could not start a connection to the backend.
//!
//! Every attempt passes these checks, in this order:
//!
//! 1. the circuit breaker of the group, once, and again after waiting in the queue;
//! 2. for a retry: the number of retries;
//! 3. the choice: the backend the client sticks to, else the pick of
//!    the policy. Both pass over backends that were tried, or are unavailable or ejected.
//!    The policy also passes over full ones. A backend that has failed is tried again only if it
//!    has the client's session, or if the group has no other;
//! 4. permits for the request and, without an idle connection, for a new one;
//! 5. for a retry or a hedge: the retry budget, then the group's limit on concurrent retries.
//!
//! If another worker takes the last permit before step 4, the next backend is chosen. A retry
//! is counted and charged to the budget when it is sent, not before. Permits return when they are
//! dropped. While an attempt is in flight, an [`AttemptGuard`] holds them and counts it.

mod choice;
mod guard;
mod login;
mod resets;

use std::sync::Arc;

use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, BackendSlot, GroupSlot, WorkerId};

use self::choice::{by_long_connections, by_policy};
pub use self::guard::{AbandonedWork, AttemptGuard, HeldClaim};
pub use self::login::{LoginProgress, LoginTarget};
pub(crate) use self::resets::Substitute;
use self::resets::{Resets, substitute};
use super::judgement::{AttemptPurpose, EjectionFilter, RequestProfile};
use super::limit::{LimitCounter, LimitReached, Limited, Permit};
use super::policy::{
    AttemptedBackends, Exclusion, NoPick, PickRequest, PickState, TRIED_MAX, sticky_pick,
};
use super::prefix::text::MarkedText;
use super::restart::may_accept;
use super::retry_budget::RetryBudget;
use super::shared_limits::{awaited_by_key, key_waits_for};
use crate::failure::FailedRequests;
use crate::table::{Backend, Group};

/// The state that one worker keeps for a group between requests.
#[derive(Clone, Debug)]
pub struct LocalGroup {
    /// Selects the next source address.
    pub source_turn: u32,
    worker: WorkerId,
    picks: PickState,
    budget: RetryBudget,
}

impl LocalGroup {
    /// Creates the initial state; `seed` is the random seed of the node.
    #[must_use]
    pub fn new(seed: u64, worker: WorkerId, group: GroupSlot) -> LocalGroup {
        LocalGroup {
            source_turn: u32::from(worker.0),
            worker,
            picks: PickState::new(seed, worker, group),
            budget: RetryBudget::default(),
        }
    }
}

/// The preference of a request for one of the backends of its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Affinity {
    /// The backend that the client sticks to.
    pub preferred: Option<BackendIndex>,
    /// The hash by which a backend is chosen: that of the client's address if clients stick by
    /// address, else that of the request's key if the policy needs one, else that of its marked id.
    pub place: Option<u64>,
}

/// The parameters of one attempt.
pub struct AttemptRequest<'a> {
    pub group: &'a Group,
    /// The time, on a clock that all workers share.
    pub now_micros: u64,
    pub affinity: Affinity,
    /// The text of the request, for the policy `prefix`.
    pub text: Option<&'a MarkedText>,
    pub retries_max: u32,
    /// Returns whether the calling worker has an idle connection to a backend.
    pub has_idle: &'a dyn Fn(BackendSlot) -> bool,
}

impl AttemptRequest<'_> {
    /// Reports whether the request has a session at `backend`, given that this was chosen for it.
    pub(super) fn is_bound_to(&self, backend: BackendIndex) -> bool {
        self.group.sessions().are_kept()
            && (self.affinity.preferred == Some(backend)
                || self.group.sessions().has_substitutes(&self.affinity))
    }

    /// Reports whether the request waits for the chosen `backend` if that has no permit left.
    fn waits_for(&self, backend: BackendIndex) -> bool {
        let chosen = &self.group.backends()[backend.index()];
        self.is_bound_to(backend) || key_waits_for(self.group, self.affinity.place, chosen)
    }
}

/// The permits of a backend that an attempt holds until it ends.
#[derive(Default)]
pub struct BackendPermits {
    /// The permit for a request, if requests are limited.
    pub request: Option<Permit>,
}

/// The permits that a connection holds until it is closed: one of its backend and one of the group,
/// if these limit connections.
pub type ConnectionPermits = [Option<Permit>; 2];

/// An attempt that may be made now.
pub struct Attempt {
    pub backend: BackendIndex,
    pub reason: SelectionReason,
    pub permits: BackendPermits,
    /// The permits for a new connection; `None` if the attempt must use an idle one.
    pub connection: Option<ConnectionPermits>,
}

impl Attempt {
    /// Repeats an attempt at `backend`, because the connection was dead or the backend did not
    /// process the request. The repetition does not count as a retry. It uses an open HTTP/2
    /// connection if `is_open` is true, else a new connection.
    ///
    /// # Errors
    /// [`Fault::GroupFull`] if no further connection is permitted, or if the group has a writer and
    /// this node may no longer use that backend.
    pub fn reconnect(
        group: &Group,
        backend: BackendIndex,
        reason: SelectionReason,
        permits: BackendPermits,
        is_open: bool,
    ) -> Result<Attempt, Fault> {
        let target = &group.backends()[backend.index()];
        if group.is_failover() && group.standing().failover().usable() != Some(target.slot) {
            return Err(Fault::GroupFull);
        }
        let connection = (!is_open)
            .then(|| group.take_connection(target))
            .transpose();
        Ok(Attempt {
            backend,
            reason,
            permits,
            connection: connection.map_err(|_| Fault::GroupFull)?,
        })
    }
}

/// The attempts of one request or relayed connection at the backends of its group.
#[derive(Debug, Default)]
pub struct Attempts {
    /// The permit of the group, if it limits requests.
    permit: Option<Permit>,
    /// The backend of the last attempt.
    last: Option<BackendIndex>,
    /// `None` while one attempt is enough.
    more: Option<Box<FurtherAttempts>>,
    /// True if the request was admitted to the group; false while it waits in the queue.
    admitted: bool,
    /// True if the retry budget has counted the request.
    counted: bool,
    /// True if the request has been in the queue.
    has_waited: bool,
    /// True if it may become a long connection, in a group that rebalances those.
    is_long: bool,
    /// `None` for a relayed connection without a login.
    profile: Option<RequestProfile>,
}

/// The state of a request for which one attempt is not enough.
#[derive(Debug, Default)]
struct FurtherAttempts {
    /// The backends that were tried before the last one, and those to which this node could not
    /// connect.
    tried: AttemptedBackends,
    /// Those of them that were sent the request, and must not get it again even after a pause.
    barred: AttemptedBackends,
    /// The backend that failed and its fault, if the next attempt is a retry.
    failure: Option<(BackendIndex, Fault)>,
    retries: u8,
    resets: Resets,
    /// The permit for retries, if the group limits them.
    permit: Option<Permit>,
    /// True if this node could not connect for lack of a local resource, such as ports.
    lacking: bool,
    purpose: AttemptPurpose,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    First,
    Retry,
    Hedge,
}

impl Attempts {
    /// Returns the next attempt: the first one, or a retry after a failure.
    ///
    /// # Errors
    /// The fault to report to the client. After a failed attempt it is the fault of that attempt,
    /// unless the remaining backends are full or this node lacks a resource. After
    /// [`Fault::GroupFull`] the request may [`wait`](Self::wait) and try again.
    #[inline]
    pub fn next(
        &mut self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
    ) -> Result<Attempt, Fault> {
        let filter = EjectionFilter::new(request, self.profile);
        if unlikely(self.is_long || filter.is_some()) {
            return self.next_filtered(request, local, filter.as_ref());
        }
        self.next_with(request, local, |kind, tried, local| {
            by_policy(request, local, tried, None, kind)
        })
    }

    #[cold]
    fn next_filtered(
        &mut self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
        filter: Option<&EjectionFilter<'_>>,
    ) -> Result<Attempt, Fault> {
        let choose = if self.is_long {
            by_long_connections
        } else {
            by_policy
        };
        let mut purpose = self.purpose();
        let attempt = self.next_with(request, local, |kind, tried, local| {
            let mut pick =
                |excluded: Option<Exclusion<'_>>| choose(request, local, tried, excluded, kind);
            let is_first = kind == Kind::First;
            let (index, found) = match filter {
                Some(filter) => filter.choose(is_first, pick)?,
                None => (pick(None)?, purpose),
            };
            if is_first {
                purpose = found;
            }
            Ok(index)
        });
        if purpose != self.purpose() {
            self.more.get_or_insert_default().purpose = purpose;
        }
        attempt
    }

    /// Records that these are the attempts of a request or a login with this profile.
    #[inline]
    pub fn set_profile(&mut self, profile: RequestProfile) {
        self.profile = Some(profile);
    }

    #[inline]
    #[must_use]
    pub fn profile(&self) -> Option<RequestProfile> {
        self.profile
    }

    /// Returns what the first attempt is meant to find out.
    #[inline]
    #[must_use]
    pub fn purpose(&self) -> AttemptPurpose {
        unlikely(self.more.as_ref()).map_or(AttemptPurpose::Ordinary, |more| more.purpose)
    }

    /// Records that the request may become a long connection, and that its group rebalances those.
    pub fn expect_long(&mut self) {
        self.is_long = true;
    }

    #[inline]
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.is_long
    }

    /// Does the same as [`next`](Self::next), but `choose` picks the backend instead of the group's
    /// policy.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub fn next_by(
        &mut self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
        mut choose: impl FnMut(&AttemptedBackends) -> Result<BackendIndex, NoPick>,
    ) -> Result<Attempt, Fault> {
        let filter = EjectionFilter::new(request, self.profile);
        self.next_with(request, local, |kind, tried, _| {
            if let (Kind::First, Some(filter)) = (kind, &filter)
                && let Some(due) = filter.draw_due_backend()
            {
                filter.begin_probe(due);
                return Ok(due);
            }
            choose(tried)
        })
    }

    #[inline(always)]
    fn next_with(
        &mut self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
        pick: impl FnMut(Kind, &AttemptedBackends, &mut LocalGroup) -> Result<BackendIndex, NoPick>,
    ) -> Result<Attempt, Fault> {
        let group = request.group;
        if !self.admitted {
            if !std::mem::replace(&mut self.counted, true) {
                local.budget.enter(second(request.now_micros));
            }
            self.permit = group.breaker().admit(group.standing(), self.has_waited)?;
            self.admitted = true;
        }
        match unlikely(self.failure()) {
            None => self
                .find(request, local, Kind::First, pick)
                .map_err(|why| self.fault(why, Fault::NoBackend)),
            Some((_, fault)) => self.retry(request, local, fault, pick),
        }
    }

    #[cold]
    fn retry(
        &mut self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
        fault: Fault,
        pick: impl FnMut(Kind, &AttemptedBackends, &mut LocalGroup) -> Result<BackendIndex, NoPick>,
    ) -> Result<Attempt, Fault> {
        // If no backend is in rotation, one was tried that may have returned.
        let is_down = !request.group.backends().iter().any(Backend::is_in_rotation);
        let was_sent = !matches!(fault, Fault::ConnectFailed | Fault::ConnectTimeout);
        let fault = match fault {
            Fault::ConnectFailed if is_down => Fault::NoBackend,
            _ => fault,
        };
        if u32::from(self.retries()) >= request.retries_max {
            return Err(fault);
        }
        if was_sent
            && !request.group.retry().same_backend
            && let Some(last) = self.last
        {
            self.more.get_or_insert_default().barred.insert(last);
        }
        if !self.may_retry_same(request) {
            self.exclude_last();
        }
        let mut pick = pick;
        let reset_by = self.last_reset();
        let attempt = self
            .find(request, local, Kind::Retry, |kind, tried, local| {
                let picked = pick(kind, tried, local)?;
                Ok(reset_by.map_or(picked, |failed| substitute(request, failed, picked, tried)))
            })
            .map_err(|why| self.fault(why, fault))?;
        if self.may_repeat(request, local, attempt.backend) {
            Ok(attempt)
        } else {
            Err(fault)
        }
    }

    /// Returns a hedge: an attempt beside the current one, at another healthy backend. `None` if
    /// there is no such backend, or no retry is permitted. Only a probe is hedged at a backup.
    #[cold]
    pub fn hedge(
        &mut self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
    ) -> Option<Attempt> {
        // Backends that are behind need no further work.
        if request.group.throttles(self.profile) && self.purpose() != AttemptPurpose::Probe {
            return None;
        }
        // A request that no backend has reset is not suspected of causing a crash.
        if self.resets() >= request.group.retry().after_reset_max.max(1) {
            return None;
        }
        // Another response may have cleared the backend of this session since the probe was sent.
        if let Some(last) = self.last
            && request.is_bound_to(last)
            && self.purpose() == AttemptPurpose::Probe
            && !request.group.verdicts().is_ejected_for(last, self.profile)
        {
            return None;
        }
        self.exclude_last();
        let filter = EjectionFilter::new(request, self.profile);
        let attempt = self
            .find(request, local, Kind::Hedge, |kind, tried, local| {
                let Some(filter) = &filter else {
                    return by_policy(request, local, tried, None, kind);
                };
                let (index, _) = filter.choose(false, |excluded| {
                    by_policy(request, local, tried, excluded, kind)
                })?;
                Ok(index)
            })
            .ok()?;
        if request.group.backends()[attempt.backend.index()]
            .tier
            .is_backup()
            && self.purpose() != AttemptPurpose::Probe
        {
            return None;
        }
        let permitted = self.may_repeat(request, local, attempt.backend);
        permitted.then_some(attempt)
    }

    /// Continues an attempt that another process has made. Its connection is open, so it gets its
    /// permits even beyond the limits.
    #[cold]
    pub fn resume(
        &mut self,
        group: &Group,
        backend: BackendIndex,
        reason: SelectionReason,
        retries: u8,
    ) -> Attempt {
        let take = |gate: &Arc<LimitCounter>, what, max: Option<u32>| {
            max.is_some().then(|| gate.take_beyond_limit(what))
        };
        let breaker = group.breaker();
        self.permit = take(&breaker.gate, Limited::Requests, breaker.requests_max());
        self.admitted = true;
        self.last = Some(backend);
        if retries > 0 {
            self.more.get_or_insert_default().retries = retries;
        }
        let target = &group.backends()[backend.index()];
        let limits = &target.limits;
        let requests_max = target.requests_max(target.standing.word());
        Attempt {
            backend,
            reason,
            permits: BackendPermits {
                request: take(&limits.gate, Limited::Requests, requests_max),
            },
            connection: Some([
                take(&limits.gate, Limited::Connections, limits.connections_max),
                take(
                    &breaker.gate,
                    Limited::Connections,
                    breaker.connections_max(),
                ),
            ]),
        }
    }

    /// Records that `attempt` is being made.
    #[inline]
    pub fn sent(
        &mut self,
        group: &Group,
        local: &mut LocalGroup,
        attempt: &Attempt,
        now_micros: u64,
    ) {
        self.last = Some(attempt.backend);
        if let Some(more) = unlikely(self.more.as_deref_mut()) {
            if attempt.reason == SelectionReason::Hedge {
                let backend = &group.backends()[attempt.backend.index()];
                backend.stats.for_worker(local.worker).hedges.inc();
            } else if let Some((failed, _)) = more.failure.take() {
                more.retries = more.retries.saturating_add(1);
                let backend = &group.backends()[failed.index()];
                backend.stats.for_worker(local.worker).retries.inc();
            } else {
                return;
            }
            local.budget.charge(second(now_micros));
        }
    }

    /// Records that the attempt at `backend` failed with `fault`, so the next one is a retry.
    #[cold]
    pub fn failed(&mut self, backend: BackendIndex, fault: Fault) {
        self.more.get_or_insert_default().failure = Some((backend, fault));
    }

    /// Records that `backend` was sent the request, and closed the connection without a response.
    #[cold]
    pub fn count_reset(&mut self, backend: BackendIndex) {
        let resets = &mut self.more.get_or_insert_default().resets;
        resets.count = resets.count.saturating_add(1);
        resets.backend = Some(backend);
    }

    /// Returns whether the request was reset too often to be sent again in any way.
    #[must_use]
    pub fn has_too_many_resets(&self, group: &Group) -> bool {
        self.resets() > group.retry().after_reset_max
    }

    fn resets(&self) -> u32 {
        self.more
            .as_ref()
            .map_or(0, |more| more.resets.count.into())
    }

    /// Returns the backend that has last reset the request.
    #[inline]
    #[must_use]
    pub fn last_reset(&self) -> Option<BackendIndex> {
        self.more.as_ref()?.resets.backend
    }

    /// Passes over `backend`, to which this node cannot connect for lack of a resource. This does
    /// not count as a failed attempt.
    #[cold]
    pub fn skip(&mut self, backend: BackendIndex) {
        let more = self.more.get_or_insert_default();
        more.lacking = true;
        more.tried.insert(backend);
    }

    /// Gives back the permit of the group while the request waits in its queue.
    pub fn wait(&mut self) {
        if let Some(permit) = self.permit.take() {
            permit.return_unused();
        }
        self.leave_group();
        self.has_waited = true;
    }

    /// Returns the permits of the group.
    pub fn leave_group(&mut self) {
        self.permit = None;
        self.admitted = false;
        if let Some(more) = &mut self.more {
            more.permit = None;
        }
    }

    /// Returns whether the last attempt has failed because its backend refuses connections.
    #[must_use]
    pub fn was_refused(&self, group: &Group) -> bool {
        self.failure().is_some_and(|(backend, fault)| {
            let standing = &group.backends()[backend.index()].standing;
            fault == Fault::ConnectFailed && standing.refusing_since().is_some()
        })
    }

    /// Forgets which backends were tried, so that the next attempt is like a first one. The retries
    /// made so far still count, and so does `retry.same_backend`.
    pub fn start_over(&mut self) {
        self.last = None;
        if let Some(more) = &mut self.more {
            **more = FurtherAttempts {
                tried: more.barred,
                barred: more.barred,
                retries: more.retries,
                resets: more.resets,
                ..FurtherAttempts::default()
            };
        }
    }

    /// Continues with the group of a newer table; `find` returns the index that a backend has
    /// there. If the backend that has failed is gone, the next attempt is like a first one, because
    /// the failure says nothing about the new backends.
    pub fn move_to(&mut self, find: impl Fn(BackendIndex) -> Option<BackendIndex>) {
        self.leave_group();
        self.last = self.last.and_then(&find);
        let Some(more) = &mut self.more else {
            return;
        };
        more.resets.backend = more.resets.backend.and_then(&find);
        for set in [&mut more.tried, &mut more.barred] {
            for backend in std::mem::take(set).iter().filter_map(&find) {
                set.insert(backend);
            }
        }
        if let Some((failed, fault)) = more.failure {
            match find(failed) {
                Some(failed) => more.failure = Some((failed, fault)),
                None => self.start_over(),
            }
        }
    }

    /// Skips the backends that refuse connections, if another backend may accept them.
    pub fn avoid_refusing(&mut self, group: &Group) {
        if group.is_failover() || !group.backends().iter().any(may_accept) {
            return;
        }
        let tried = &mut self.more.get_or_insert_default().tried;
        let backends = (0..).map(BackendIndex).zip(group.backends());
        let refusing =
            backends.filter(|(_, backend)| backend.is_in_rotation() && !may_accept(backend));
        // A full set would permit no attempt.
        for (index, _) in refusing.take(TRIED_MAX - 1) {
            tried.insert(index);
        }
    }

    /// Returns the backend with a limit that the next attempt must wait for, if no other will do.
    #[cold]
    #[must_use]
    pub fn awaited_backend(&self, group: &Group, affinity: &Affinity) -> Option<BackendSlot> {
        let tried = self
            .more
            .as_ref()
            .map_or(&AttemptedBackends::NONE, |more| &more.tried);
        if !group.sessions().are_kept() || !group.sessions().is_followed(affinity) {
            return awaited_by_key(group, affinity.place, tried, self.profile);
        }
        let ask = PickRequest {
            excluded: Some(&|index| group.verdicts().diverts_session(index, self.profile)),
            ..PickRequest::new(tried, 0)
        };
        let own = &group.backends()[sticky_pick(group, affinity, &ask)?.index()];
        let is_limited =
            own.requests_max(own.standing.word()).is_some() || group.limits_connections(own);
        is_limited.then_some(own.slot)
    }

    /// Returns whether the next attempt is a retry.
    #[inline]
    #[must_use]
    pub fn has_failed(&self) -> bool {
        unlikely(self.failure()).is_some()
    }

    /// Returns the backend that has failed and its fault, if the next attempt is a retry.
    #[inline]
    #[must_use]
    pub fn failure(&self) -> Option<(BackendIndex, Fault)> {
        self.more.as_ref()?.failure
    }

    /// Returns the number of retries made.
    #[must_use]
    pub fn retries(&self) -> u8 {
        self.more.as_ref().map_or(0, |more| more.retries)
    }

    /// Returns the number of backends tried or skipped.
    #[must_use]
    pub fn tried(&self) -> usize {
        let before = self.more.as_ref().map_or(0, |more| more.tried.len());
        before + usize::from(self.last.is_some())
    }

    /// Chooses backends until one admits the attempt.
    #[inline(always)]
    fn find(
        &self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
        kind: Kind,
        pick: impl FnMut(Kind, &AttemptedBackends, &mut LocalGroup) -> Result<BackendIndex, NoPick>,
    ) -> Result<Attempt, NoPick> {
        let mut pick = pick;
        let tried = match unlikely(self.more.as_deref()) {
            Some(more) => &more.tried,
            None => &AttemptedBackends::NONE,
        };
        let mut passed = None::<AttemptedBackends>;
        let group = request.group;
        let mut full_tier = None;
        loop {
            let index = match pick(kind, passed.as_ref().unwrap_or(tried), local) {
                Ok(index) => index,
                Err(why) => return Err(full_tier.map_or(why, |_| NoPick::Full)),
            };
            let tier = || group.backends()[index.index()].tier;
            if unlikely(full_tier)
                .is_some_and(|full| full < tier() && !group.tiers().overflows_to_backups())
            {
                return Err(NoPick::Full);
            }
            match admit(request, index, kind) {
                Ok(attempt) => return Ok(attempt),
                Err(NoPick::Full) if request.waits_for(index) => return Err(NoPick::Full),
                Err(NoPick::Full) => full_tier = Some(tier()),
                Err(NoPick::Unavailable) => {}
            }
            // Another worker took the last permit. The backend is skipped for now, but does not
            // count as tried.
            passed.get_or_insert(*tried).insert(index);
        }
    }

    /// Returns whether the request may be sent to another backend. Takes a permit if the group
    /// limits concurrent retries.
    fn may_repeat(
        &mut self,
        request: &AttemptRequest<'_>,
        local: &mut LocalGroup,
        backend: BackendIndex,
    ) -> bool {
        let group = request.group;
        let second = second(request.now_micros);
        // Without the probe, another backend would have got the request anyway.
        let is_free = self.purpose() == AttemptPurpose::Probe && self.retries() == 0;
        let permit = &mut self.more.get_or_insert_default().permit;
        let permitted = (is_free
            || local
                .budget
                .has_left(second, group.attempts().retry_allowance))
            && (permit.is_some()
                || group
                    .breaker()
                    .take_retry()
                    .map(|new| *permit = new)
                    .is_ok());
        if !permitted {
            let stats = &group.backends()[backend.index()].stats;
            stats.for_worker(local.worker).retries_rejected.inc();
        }
        permitted
    }

    /// Returns whether a retry may go to the backend that has just failed. One that could not be
    /// connected to would fail in the same way.
    fn may_retry_same(&self, request: &AttemptRequest<'_>) -> bool {
        let group = request.group;
        let Some((failed, fault)) = self.failure() else {
            return false;
        };
        let must_stay = group.is_failover()
            || request.is_bound_to(failed) && self.purpose() == AttemptPurpose::Ordinary;
        let mut backends = group.backends().iter().enumerate();
        group.retry().same_backend
            && !matches!(fault, Fault::ConnectFailed | Fault::ConnectTimeout)
            && (must_stay
                || !backends.any(|(at, backend)| at != failed.index() && may_accept(backend)))
    }

    fn exclude_last(&mut self) {
        if let Some(last) = self.last.take() {
            self.more.get_or_insert_default().tried.insert(last);
        }
    }

    /// Returns the fault to report if no backend was picked: `otherwise`, unless all are full or
    /// this node lacks a resource.
    fn fault(&self, why: NoPick, otherwise: Fault) -> Fault {
        if self.more.as_ref().is_some_and(|more| more.lacking) {
            return Fault::Overload;
        }
        match why {
            NoPick::Full => Fault::GroupFull,
            NoPick::Unavailable => otherwise,
        }
    }
}

fn second(micros: u64) -> u64 {
    micros / 1_000_000
}

/// Takes the permits for an attempt at a backend. The error shows whether a limit is the reason.
#[inline(always)]
fn admit(request: &AttemptRequest<'_>, index: BackendIndex, kind: Kind) -> Result<Attempt, NoPick> {
    let group = request.group;
    let backend = &group.backends()[index.index()];
    // A retry does not use an idle connection, because that may be dead. With HTTP/2 it does,
    // because most retries would otherwise open a connection each.
    let may_reuse = kind != Kind::Retry || group.transport().http2.is_some();
    let pooled = may_reuse && (request.has_idle)(backend.slot);
    let connection = if pooled {
        None
    } else {
        Some(group.take_connection(backend)?)
    };
    let permits = BackendPermits {
        request: backend.take_request()?,
    };
    let reason = if kind == Kind::Hedge {
        SelectionReason::Hedge
    } else if request.affinity.preferred == Some(index) {
        SelectionReason::Sticky
    } else if kind == Kind::Retry {
        SelectionReason::Retry
    } else if group.sessions().has_substitutes(&request.affinity) {
        SelectionReason::Sticky
    } else if group.needs_key() {
        SelectionReason::Key
    } else {
        SelectionReason::Policy
    };
    Ok(Attempt {
        backend: index,
        reason,
        permits,
        connection,
    })
}

impl From<LimitReached> for NoPick {
    fn from(_: LimitReached) -> NoPick {
        NoPick::Full
    }
}

/// A report of a worker to the health tracker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthReport {
    /// The backend failed too often in a row, and this worker has ejected it.
    Ejected(BackendSlot),
    /// Requests have failed since the last report.
    Failed(FailedRequests),
}

#[cfg(test)]
mod tests;
