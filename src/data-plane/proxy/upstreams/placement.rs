//! Where a request or a relayed connection goes: its table, its group, and its attempts there.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::attempt::{Affinity, Attempts, BackendPermits};
use weir_balance::backends::auto_limit::AttemptEnd;
use weir_balance::backends::breaker::Overflow;
use weir_balance::backends::limit::LimitReached;
use weir_balance::backends::policy::response_observer::{AttemptProgress, ResponseSample};
use weir_balance::backends::prefix::text::MarkedText;
use weir_balance::backends::queue::claim::Claim;
use weir_balance::backends::queue::{
    Calls, FreedCapacity, InFlightGuard, LineId, Ticket, TicketRequest, Waiter,
};
use weir_balance::backends::shared_limits::{self, SLOTS_MOVE_WITHIN};
use weir_balance::route::shard::chain::FormerOwner;
use weir_balance::route::shard::kept::KeptKeys;
use weir_balance::route::shard::key::RequestView;
use weir_balance::route::site::RouteLimits;
use weir_balance::table::{Backend, Group, Table};
use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::epoch::Epoch;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, GroupIndex, ShardIndex, WorkerId};
use weir_base::slab::Key;
use weir_base::time::ticks::{Timeout, ticks};
use weir_config::{Priority, QueueOrder};
use weir_http::Method;
use weir_link::worker_side;
use weir_telemetry::top::shard_keys::RoutedKey;

use super::held_text::HeldText;
use crate::transport::clock::LoopTime;
use crate::transport::pooling::ConnectionNeeds;

/// The longest time that a request or a connection in a queue does not notice a new table.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A table in use by this worker.
pub(crate) type PinnedTable = worker_side::Pinned<Arc<Table>>;

/// The time at which a request or a connection has been in a queue for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaitEnd {
    micros: u64,
}

impl WaitEnd {
    pub(crate) fn after(timeout: Duration, now_micros: u64) -> WaitEnd {
        let timeout = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
        let micros = now_micros.saturating_add(timeout);
        WaitEnd { micros }
    }

    /// Returns the number of ticks until the wait ends or must look for a new table; `None` if it
    /// has ended.
    pub(crate) fn next_check(self, now_micros: u64) -> Option<u64> {
        let left = Duration::from_micros(self.micros.saturating_sub(now_micros));
        (!left.is_zero()).then(|| ticks(left.min(CHECK_INTERVAL)))
    }

    pub(crate) fn first_check(self, now_micros: u64) -> u64 {
        self.next_check(now_micros).unwrap_or(0)
    }
}

/// The previous owner of a shard key, during a handover.
#[derive(Debug)]
pub(crate) struct PreviousOwner {
    pub(crate) owner: FormerOwner,
    pub(crate) affinity: Affinity,
    pub(crate) text: Option<Arc<MarkedText>>,
    pub(crate) needs: Option<Box<ConnectionNeeds>>,
}

/// One attempt of a request or a relayed connection at a backend.
pub(crate) struct SentAttempt {
    pub(crate) backend: BackendIndex,
    /// The connection; `None` after the attempt has ended.
    pub(crate) upstream: Option<Key>,
    pub(crate) permits: BackendPermits,
    pub(crate) reason: SelectionReason,
    /// True for a hedge, until a response begins.
    pub(crate) is_hedge: bool,
    /// True while it counts against the automatic limit of its group.
    pub(crate) uses_auto_limit: bool,
    /// True while it counts among the long connections of its backend.
    pub(crate) is_long: bool,
    pub(crate) progress: AttemptProgress,
    pub(crate) sent_micros: u64,
    /// Time from the start of the attempt until its connection was established; `None` before that.
    pub(crate) connect_micros: Option<u32>,
}

impl SentAttempt {
    /// Records that the backend has finished with this attempt, and offers the free capacity to
    /// waiting requests.
    #[inline(always)]
    pub(crate) fn end(&mut self, group: &Group, worker: WorkerId) {
        group.leave(self.backend, worker);
        if unlikely(std::mem::take(&mut self.is_long)) {
            let stats = &group.backends[self.backend.index()].stats;
            stats.of(worker).long_connections.down();
        }
        self.leave_auto_limit(group, worker, |_| AttemptEnd::Dropped);
        group.ended(self.backend, worker, &mut self.progress);
        // A permit notifies the queue when it is returned. There is no permit if the backend
        // reports its own capacity, or if the request began before there was a limit.
        let queue = &group.queue.waiting;
        if self.permits.request.take().is_none() && unlikely(!queue.is_empty()) {
            queue.release(FreedCapacity::Request);
        }
    }

    /// Stops counting against the automatic limit of `group`. `end` gets the time at which the
    /// attempt was sent.
    #[inline(always)]
    pub(crate) fn leave_auto_limit(
        &mut self,
        group: &Group,
        worker: WorkerId,
        end: impl FnOnce(u64) -> AttemptEnd,
    ) {
        if unlikely(self.uses_auto_limit)
            && let Some(limit) = &group.auto_limit
        {
            self.uses_auto_limit = false;
            limit.leave(worker, end(self.sent_micros));
        }
    }

    /// Records that its connection was established `micros` after the attempt was sent.
    pub(crate) fn connected(&mut self, micros: u64) {
        self.connect_micros = Some(u32::try_from(micros).unwrap_or(u32::MAX));
    }
}

/// The claim of a request, and its count while an attempt is in flight.
struct HeldClaim {
    claim: Claim,
    in_flight: Option<InFlightGuard>,
}

/// The parts of a [`Placement`] that few have. Boxed together, because each idle relay has one.
#[derive(Default)]
struct RarePlacement {
    needs: Option<Box<ConnectionNeeds>>,
    /// The previous owner of the shard key, during a handover.
    former: Option<PreviousOwner>,
    /// `None` if it is not expected to wait.
    claim: Option<HeldClaim>,
    /// The key by which a shard rule has chosen the group, if it may be counted.
    shard_key: Option<RoutedKey>,
    /// The text of the request, for the policy `prefix`.
    text: Option<Box<HeldText>>,
    /// Its shard keys, if it has to follow them.
    keys: Option<KeptKeys>,
}

/// Where a request or a relayed connection goes: its group, and its attempts there.
pub(crate) struct Placement {
    pub(crate) table: PinnedTable,
    /// The epoch of the table it was routed with.
    pub(crate) epoch: Epoch,
    pub(crate) group: Option<GroupIndex>,
    /// Its preference for a backend of the group.
    pub(crate) affinity: Affinity,
    /// Declared before `attempt`, so that its claim is dropped before the permits.
    rare: Option<Box<RarePlacement>>,
    pub(crate) attempts: Attempts,
    /// The attempt in flight, or the last one.
    pub(crate) attempt: Option<SentAttempt>,
    /// Timeouts and retries of its route, which replace those of the group.
    pub(crate) limits: Option<Box<RouteLimits>>,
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

    /// Returns what its connection must have; `None` if it can use every one of the group.
    #[inline]
    pub(crate) fn needs(&self) -> Option<&ConnectionNeeds> {
        unlikely(self.rare.as_ref())?.needs.as_deref()
    }

    #[inline]
    pub(crate) fn set_needs(&mut self, needs: Option<Box<ConnectionNeeds>>) {
        if unlikely(needs.is_some() || self.rare.is_some()) {
            self.rare.get_or_insert_default().needs = needs;
        }
    }

    #[inline]
    pub(crate) fn shard_key(&self) -> Option<&RoutedKey> {
        unlikely(self.rare.as_ref())?.shard_key.as_ref()
    }

    pub(crate) fn set_shard_key(&mut self, key: RoutedKey) {
        self.rare.get_or_insert_default().shard_key = Some(key);
    }

    #[inline]
    pub(crate) fn text(&self) -> Option<&Arc<MarkedText>> {
        Some(unlikely(self.rare.as_ref())?.text.as_ref()?.text())
    }

    pub(crate) fn set_text(&mut self, text: Option<Arc<MarkedText>>) {
        if let Some(text) = text {
            self.rare.get_or_insert_default().text = Some(Box::new(HeldText::new(text)));
        }
    }

    /// Records that a backend gets its text, if it has one: that of `hedge`, or else that of its
    /// attempt.
    #[inline(always)]
    pub(crate) fn send_text(&mut self, hedge: Option<&SentAttempt>, worker: WorkerId) {
        if let Some(held) = held_text(&mut self.rare)
            && let (Some(group), Some(attempt)) = (self.group, hedge.or(self.attempt.as_ref()))
        {
            held.sent(self.table.group(group), attempt, worker);
        }
    }

    /// Records that the body of the response has begun, or that there is none.
    #[cold]
    pub(crate) fn body_began(&mut self, status: u16, worker: WorkerId, now_micros: u64) {
        if let (Some(held), Some(group), Some(attempt)) =
            (held_text(&mut self.rare), self.group, &self.attempt)
        {
            held.responded(self.table.group(group), attempt, status, worker, now_micros);
        }
    }

    /// Records that the backend on the connection `upstream` no longer works on its text.
    #[inline(always)]
    pub(crate) fn withdraw_text(&mut self, upstream: Key) {
        if let Some(held) = held_text(&mut self.rare) {
            held.withdraw(upstream);
        }
    }

    pub(crate) fn set_previous_owner(&mut self, former: PreviousOwner) {
        self.rare.get_or_insert_default().former = Some(former);
    }

    #[inline]
    pub(crate) fn take_previous_owner(&mut self) -> Option<PreviousOwner> {
        unlikely(self.rare.as_mut())?.former.take()
    }

    pub(crate) fn kept_keys(&self) -> Option<&KeptKeys> {
        self.rare.as_ref()?.keys.as_ref()
    }

    /// Keeps the keys by which the rules from `first` on route it, if it has to follow them.
    #[cold]
    pub(crate) fn keep_keys(&mut self, first: ShardIndex, view: &impl RequestView) {
        if let Some(keys) = KeptKeys::from_request(&self.table, first, view) {
            self.rare.get_or_insert_default().keys = Some(keys);
        }
    }

    /// Counts the attempt in flight among the long connections of its backend, once.
    #[cold]
    pub(crate) fn count_as_long(&mut self, worker: WorkerId) {
        if let (Some(group), Some(attempt)) = (self.group, &mut self.attempt)
            && attempt.upstream.is_some()
            && !std::mem::replace(&mut attempt.is_long, true)
        {
            let backend = &self.table.group(group).backends[attempt.backend.index()];
            backend.stats.of(worker).long_connections.up();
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
    pub(crate) fn answer_timeout(&self) -> Option<Timeout> {
        self.own_timeout()
            .or_else(|| self.group().map(Group::answer_timeout))
    }

    /// Returns the longest pause within a response.
    #[inline]
    pub(crate) fn response_timeout(&self) -> Option<Timeout> {
        self.own_timeout()
            .or_else(|| self.group().map(|group| group.timeouts.response))
    }

    /// Returns the longest silence on a tunnel.
    pub(crate) fn tunnel_timeout(&self) -> Option<Timeout> {
        let own = self
            .limits
            .as_ref()
            .and_then(|limits| limits.timeouts.tunnel);
        own.or_else(|| self.group().map(|group| group.timeouts.tunnel))
    }

    /// Whether each attempt has a timeout of its own (`per_try_timeout`).
    pub(crate) fn limits_attempts(&self) -> bool {
        self.group().is_some_and(|group| {
            self.own_timeout().is_none() && group.retry.per_try_timeout.is_some()
        })
    }

    /// Returns the maximum number of retries: that of the route if it sets one, else that of the
    /// group.
    #[inline]
    pub(crate) fn retries_max(&self, group: &Group) -> u32 {
        let own = unlikely(self.limits.as_ref()).and_then(|limits| limits.retries);
        own.unwrap_or(group.retries_max)
    }

    /// Whether a request with this method may be sent twice: it is idempotent, or the group retries
    /// all methods.
    #[inline]
    pub(crate) fn may_repeat(&self, method: Method) -> bool {
        method.is_idempotent()
            || self.group().is_some_and(|group| {
                group.retry.retries_non_idempotent() && self.retries_max(group) > 0
            })
    }

    #[inline]
    pub(crate) fn group(&self) -> Option<&Group> {
        self.group.map(|index| self.table.group(index))
    }

    #[inline]
    pub(crate) fn backend(&self) -> Option<&Backend> {
        let attempt = self.attempt.as_ref()?;
        self.group()?.backends.get(attempt.backend.index())
    }

    /// The connection of the attempt in flight.
    #[inline]
    pub(crate) fn upstream(&self) -> Option<Key> {
        self.attempt.as_ref()?.upstream
    }

    /// Tells the policies and the automatic limit of the group that the response to the attempt
    /// has begun. An upgraded connection is no load for the policies from here on. The time until
    /// `uploaded` is not measured, because the client has spent it.
    #[inline(always)]
    pub(crate) fn answered(&mut self, status: u16, worker: WorkerId, uploaded: u64, now: LoopTime) {
        let (Some(group), Some(attempt)) = (self.group, &mut self.attempt) else {
            return;
        };
        let group = self.table.group(group);
        let micros = now.micros.saturating_sub(attempt.sent_micros.max(uploaded));
        let sample = ResponseSample {
            micros,
            status,
            reason: attempt.reason,
        };
        let progress = &mut attempt.progress;
        group.answered(attempt.backend, worker, progress, sample, now.unix_micros());
        if unlikely(status == 101) {
            group.ended(attempt.backend, worker, progress);
        }
        // It holds no place any more, so it must not put the other requests of its key behind.
        if unlikely(attempt.uses_auto_limit) && !group.queue.fairness.is_limited() {
            self.stop_counting_in_flight();
        }
        self.leave_auto_limit(worker, |_| AttemptEnd::Answered { micros, status });
    }

    /// Ends the attempt in flight, if there is one, and returns its connection.
    #[inline(always)]
    pub(crate) fn end_attempt(&mut self, worker: WorkerId) -> Option<Key> {
        let attempt = self.attempt.as_mut()?;
        let upstream = attempt.upstream.take()?;
        if let Some(held) = held_claim(&mut self.rare) {
            held.in_flight = None;
        }
        attempt.end(self.table.group(self.group?), worker);
        attempt.permits = BackendPermits::default();
        self.withdraw_text(upstream);
        Some(upstream)
    }

    pub(crate) fn claim(&self) -> Option<Claim> {
        Some(self.rare.as_ref()?.claim.as_ref()?.claim)
    }

    pub(crate) fn set_claim(&mut self, claim: Claim) {
        let in_flight = None;
        self.rare.get_or_insert_default().claim = Some(HeldClaim { claim, in_flight });
    }

    /// Makes the address of its client its key, unless it has a claim.
    pub(crate) fn claim_by_address(&mut self, client: Option<IpAddr>, priority: Priority) {
        if let Some(group) = self.group()
            && self.claim().is_none()
        {
            self.set_claim(group.queue.fairness.claim_of_client(client, priority));
        }
    }

    /// Counts it as in flight for its key, as long as its attempt holds a place, and as a long
    /// connection if it may become one.
    #[inline(always)]
    pub(crate) fn count_in_flight(&mut self, worker: WorkerId) {
        if unlikely(self.attempts.is_long()) {
            self.count_as_long(worker);
        }
        if let (Some(held), Some(group)) = (held_claim(&mut self.rare), self.group) {
            let queue = &self.table.group(group).queue.waiting;
            held.in_flight
                .get_or_insert_with(|| queue.count_in_flight(&held.claim));
        }
    }

    fn stop_counting_in_flight(&mut self) {
        if let Some(held) = held_claim(&mut self.rare) {
            held.in_flight = None;
        }
    }

    /// Tells the queue of its group that it has ended with `fault` before any response.
    #[cold]
    pub(crate) fn report_unserved(&self, fault: Fault, priority: Priority, now_micros: u64) {
        let Some(group) = self.group() else {
            return;
        };
        let queue = &group.queue.waiting;
        match fault {
            Fault::ClientAborted | Fault::DeadlineExceeded => {
                let claim = self.claim().unwrap_or(Claim::anonymous(priority));
                queue.client_left(&claim, now_micros);
            }
            Fault::GroupFull => queue.count_refused(priority),
            _ => {}
        }
    }

    /// Records for the automatic limit of its group that no response is awaited any more.
    pub(crate) fn abandoned(&mut self, worker: WorkerId, uploaded: u64, now_micros: u64) {
        self.leave_auto_limit(worker, |sent_micros| AttemptEnd::Abandoned {
            micros: now_micros.saturating_sub(sent_micros.max(uploaded)),
        });
    }

    #[inline(always)]
    fn leave_auto_limit(&mut self, worker: WorkerId, end: impl FnOnce(u64) -> AttemptEnd) {
        if let Some(attempt) = &mut self.attempt
            && unlikely(attempt.uses_auto_limit)
            && let Some(group) = self.group
        {
            attempt.leave_auto_limit(self.table.group(group), worker, end);
        }
    }

    /// Whether a new request must wait because other requests of its group do. `pooled` is false if
    /// it needs a new connection. A circuit breaker that lacks slots decides by itself how many
    /// requests may wait.
    #[inline]
    pub(crate) fn must_wait(&self, pooled: bool, worker: WorkerId) -> bool {
        self.group().is_some_and(|group| {
            let queue = &group.queue.waiting;
            unlikely(!queue.is_empty())
                && queue.has_line(queue_line(group, !pooled || self.needs_http1(), worker))
                && !group.breaker.lacks_slots()
        })
    }

    /// Takes a place in the queue of its group for the connection of its client. `pooled` is false
    /// for a relayed connection.
    ///
    /// # Errors
    /// If the queue is full.
    pub(crate) fn enter_queue(
        &mut self,
        client: Key,
        pooled: bool,
        worker: WorkerId,
        calls: &Calls,
        now_micros: u64,
    ) -> Result<Ticket, LimitReached> {
        let group = self.group().ok_or(LimitReached)?;
        let needs_new = !pooled || self.needs_http1() || self.attempts.has_failed();
        let queue = &group.queue;
        // A connection may last long, so it is no loss if some clients do not wait for one.
        let default_order = if pooled {
            QueueOrder::Auto
        } else {
            QueueOrder::Oldest
        };
        let request = TicketRequest {
            line: queue_line(group, needs_new, worker),
            waiter: Waiter::Client(client),
            claim: self.claim().unwrap_or(Claim::anonymous(Priority::Normal)),
            order: queue.limits.order.unwrap_or(default_order),
            now_micros,
        };
        let room = shared_limits::room(group).unwrap_or(0);
        let max = queue.limits.requests_max.saturating_add(room);
        match queue.waiting.enter(request, calls, max) {
            Ok(ticket) => {
                self.stop_counting_in_flight();
                self.attempts.wait();
                Ok(ticket)
            }
            Err(full) => {
                group.breaker.overflows.inc(Overflow::Pending);
                Err(full)
            }
        }
    }

    /// Records that another request has taken its place in the full queue, and returns its fault.
    pub(crate) fn displaced(&self) -> Fault {
        if let Some(group) = self.group() {
            group.breaker.overflows.inc(Overflow::Pending);
        }
        Fault::GroupFull
    }

    /// Returns how long it may wait in the queue that it has entered. If it only waits for slots,
    /// that is long enough for them to arrive.
    pub(crate) fn queue_timeout(&self) -> Duration {
        self.group().map_or(Duration::ZERO, |group| {
            let queue = &group.queue;
            let is_too_short = queue.limits.timeout < SLOTS_MOVE_WITHIN
                && shared_limits::room(group).is_some_and(|room| queue.waiting() <= room);
            if is_too_short {
                SLOTS_MOVE_WITHIN
            } else {
                queue.limits.timeout
            }
        })
    }

    /// Returns whether it may stay in the queue after a call has found no capacity. Places beyond
    /// the size of the queue last only while slots can still arrive.
    pub(crate) fn keeps_place(&self) -> bool {
        self.group().is_some_and(|group| {
            let queue = &group.queue;
            let is_lost = queue.waiting() > queue.limits.requests_max
                && shared_limits::room(group) == Some(0);
            if is_lost {
                group.breaker.overflows.inc(Overflow::Pending);
            }
            !is_lost
        })
    }

    /// Takes over what has happened at the backends of `previous`, the placement before the request
    /// was routed again. Returns whether both wait in the same line of the same queue.
    #[cold]
    pub(crate) fn inherit(&mut self, mut previous: Placement) -> bool {
        let mut attempts = std::mem::take(&mut previous.attempts);
        let attempt = previous.attempt.take();
        let groups = previous.group().zip(self.group());
        let groups = groups.filter(|(before, now)| before.slot == now.slot);
        let find = |index: BackendIndex| {
            let (before, now) = groups?;
            let slot = before.backends[index.index()].slot;
            let position = now.backends.iter().position(|backend| backend.slot == slot);
            position.map(|position| BackendIndex(position as u32))
        };
        attempts.move_to(find);
        let attempt = attempt.and_then(|attempt| {
            let backend = find(attempt.backend)?;
            Some(SentAttempt { backend, ..attempt })
        });
        let is_same_line =
            groups.is_some_and(|(before, now)| before.http2.is_some() == now.http2.is_some());
        self.attempts = attempts;
        self.attempt = attempt;
        is_same_line
    }

    /// Switches to the group that owned the key before, which is possible once. Returns false if
    /// there is no such group.
    pub(crate) fn turn_to_previous_owner(&mut self, worker: WorkerId) -> bool {
        let Some(former) = self.take_previous_owner() else {
            return false;
        };
        self.table.shard(former.owner.rule).count_former(worker);
        self.group = Some(former.owner.group);
        self.affinity = former.affinity;
        let rare = self.rare.take().unwrap_or_default();
        if let Some(key) = rare.shard_key {
            self.set_shard_key(key);
        }
        if let Some(mut keys) = rare.keys {
            keys.fall_back();
            self.rare.get_or_insert_default().keys = Some(keys);
        }
        self.set_needs(former.needs);
        self.set_text(former.text);
        self.attempts = Attempts::default();
        self.attempt = None;
        true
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

/// Returns the line of the queue in which a request waits. With HTTP/2 each worker has its own
/// line, because only that worker can use its connections.
fn queue_line(group: &Group, needs_new: bool, worker: WorkerId) -> LineId {
    (group.slot, needs_new, group.http2.map(|_| worker))
}
