//! Hard limits of one backend or group over all workers, enforced by permits.
//!
//! Permits are counted in a word that all workers share. Without a limit, requests take no permit
//! and do not touch the word. A permit is returned when its holder is dropped, so no path can leak
//! one. If several nodes share a limit, each has a part of it, which the control thread can change.
//!
//! After a reload that adds a limit, running requests and connections hold no permit. So
//! `Backend::is_full` also compares the limit with the counters the workers keep anyway. The limit
//! therefore holds from the first moment, with one exception: while there are requests without a
//! permit, workers that start a request at the same instant may exceed it by one each.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use weir_base::id::BackendSlot;
use weir_config::Queue;

use super::queue::{FreedCapacity, WaitQueue};
use crate::backends::queue::claim::Fairness;

/// The kind of use that is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limited {
    /// Open connections, idle ones included.
    Connections,
    /// Requests in flight.
    Requests,
    /// Requests that are being retried.
    Retries,
}

/// The error of a limit that has no permit left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitReached;

/// Bounds this node's part of a shared limit while the control thread cannot. After a suspension,
/// the workers may run before that thread has found out what the other nodes have taken.
pub trait PartCeiling: Debug + Send + Sync {
    /// Returns how much of a limit of `max` this node may use at most.
    fn ceiling(&self, max: u32) -> u32;
}

/// The shared counters of one backend or group.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct LimitCounter {
    /// The queue in which requests wait for a permit.
    queue: WaitQueue,
    /// `None` if it counts for a whole group or a listener.
    backend: Option<BackendSlot>,
    /// One for each [`Limited`].
    permits: [PermitCounter; 3],
    starved: AtomicBool,
    /// Has the workers close idle connections.
    reclaimer: OnceLock<Waker>,
    ceiling: OnceLock<Arc<dyn PartCeiling>>,
}

/// The permits of one kind.
#[derive(Debug, Default)]
struct PermitCounter {
    /// The lower half is the number of permits taken. The upper half is the complement of this
    /// node's part of the limit, so that 0 means an unshared limit. In one word, both can be read
    /// and changed in one atomic operation.
    account: AtomicU64,
    /// True if this node's part of the limit has rejected a request or a connection.
    short: AtomicBool,
    /// True if this node's part cannot grow, because the rest of the limit is in use elsewhere.
    exhausted: AtomicBool,
}

/// Splits an account into the permits taken and this node's part of the limit.
fn parts(account: u64) -> (u32, u32) {
    (account as u32, !((account >> 32) as u32))
}

impl PermitCounter {
    fn parts(&self) -> (u32, u32) {
        parts(self.account.load(Ordering::Relaxed))
    }

    fn take(&self, max: u32) -> Result<(), LimitReached> {
        let taken = self
            .account
            .fetch_update(Ordering::AcqRel, Ordering::Relaxed, |account| {
                let (taken, part) = parts(account);
                (taken < max.min(part)).then_some(account + 1)
            });
        taken.map(drop).map_err(|account| {
            if parts(account).0 < max {
                self.short.store(true, Ordering::Relaxed);
            }
            LimitReached
        })
    }
}

impl LimitCounter {
    /// Creates the counter of a backend. Returned permits are offered to the requests in `queue`.
    #[must_use]
    pub fn for_backend(queue: &WaitQueue, backend: BackendSlot) -> LimitCounter {
        LimitCounter {
            backend: Some(backend),
            ..LimitCounter::for_group(queue)
        }
    }

    /// Creates the counter of a group. Returned permits are offered to the requests in `queue`.
    #[must_use]
    pub fn for_group(queue: &WaitQueue) -> LimitCounter {
        LimitCounter {
            queue: queue.clone(),
            ..LimitCounter::default()
        }
    }

    /// Returns the queue in which requests wait for a permit.
    #[must_use]
    pub fn queue(&self) -> &WaitQueue {
        &self.queue
    }

    /// Returns the number of permits taken.
    #[inline]
    #[must_use]
    pub fn taken(&self, what: Limited) -> u32 {
        self.permits[what as usize].parts().0
    }

    /// Returns this node's part of a limit that several nodes share; `u32::MAX` if the limit is not
    /// shared.
    #[must_use]
    pub fn part(&self, what: Limited) -> u32 {
        self.permits[what as usize].parts().1
    }

    /// Sets this node's part of a limit. Whatever holds a permit beyond it keeps the permit, but no
    /// new one is given until enough are returned.
    pub fn set_part(&self, what: Limited, part: u32) {
        let account = &self.permits[what as usize].account;
        let before = account.fetch_update(Ordering::AcqRel, Ordering::Relaxed, |account| {
            Some(u64::from(!part) << 32 | account & u64::from(u32::MAX))
        });
        if before.is_ok_and(|account| parts(account).1 != part) {
            // After a loss, waiting requests must find out again which slots they lack.
            self.queue.open();
            if self.exceeds_part()
                && let Some(reclaimer) = self.reclaimer.get()
            {
                reclaimer.wake_by_ref();
            }
        }
    }

    /// Sets what bounds this node's parts, unless that is set.
    pub fn bound_by(&self, ceiling: impl FnOnce() -> Arc<dyn PartCeiling>) {
        self.ceiling.get_or_init(ceiling);
    }

    fn bounded(&self, what: Limited, max: u32) -> u32 {
        match self.ceiling.get() {
            Some(bound) if self.is_shared(what) => bound.ceiling(max),
            _ => max,
        }
    }

    /// Returns whether the limit is divided among nodes or processes.
    pub(crate) fn is_shared(&self, what: Limited) -> bool {
        self.part(what) != u32::MAX
    }

    /// Records whether the rest of a shared limit is in use elsewhere. If so, the requests that
    /// wait for a larger part are called, so that they can give up.
    pub fn set_exhausted(&self, what: Limited, is_exhausted: bool) {
        let exhausted = &self.permits[what as usize].exhausted;
        // Reading first keeps the cache line with the workers while nothing changes.
        if exhausted.load(Ordering::Relaxed) != is_exhausted {
            exhausted.store(is_exhausted, Ordering::Relaxed);
            if is_exhausted {
                self.queue.open();
            }
        }
    }

    /// Returns the most permits that this node can get of a limit of `max` by waiting for a larger
    /// part.
    pub(crate) fn attainable(&self, what: Limited, max: u32) -> u32 {
        let permits = &self.permits[what as usize];
        if permits.exhausted.load(Ordering::Relaxed) {
            max.min(self.part(what))
        } else {
            max
        }
    }

    /// Returns whether a limit of `max`, or this node's part of it, is reached. `seen` returns the
    /// number of requests or connections, with or without a permit.
    pub(crate) fn is_reached(&self, what: Limited, max: u32, seen: impl Fn() -> u32) -> bool {
        let permits = &self.permits[what as usize];
        let (taken, part) = permits.parts();
        let limit = self.bounded(what, max).min(part);
        let is_reached = taken >= limit || seen() >= limit;
        if is_reached && part < max {
            permits.short.store(true, Ordering::Relaxed);
        }
        is_reached
    }

    /// Returns whether, since the last call, this node's part of a limit has rejected a request or
    /// connection that the whole limit would have allowed.
    #[must_use]
    pub fn take_short(&self, what: Limited) -> bool {
        let short = &self.permits[what as usize].short;
        short.load(Ordering::Relaxed) && short.swap(false, Ordering::Relaxed)
    }

    /// Returns whether there are more connections than this node's part of the limit.
    #[must_use]
    pub(crate) fn exceeds_part(&self) -> bool {
        let (taken, part) = self.permits[Limited::Connections as usize].parts();
        taken > part
    }

    /// Sets what is woken when this node's part falls below its connections, unless that is set.
    pub fn reclaim_by(&self, waker: impl FnOnce() -> Waker) {
        self.reclaimer.get_or_init(waker);
    }

    /// Takes a permit if fewer than `max` are taken, and fewer than this node's part.
    ///
    /// # Errors
    /// If none is left.
    pub fn take(self: &Arc<Self>, what: Limited, max: u32) -> Result<Permit, LimitReached> {
        self.permits[what as usize].take(self.bounded(what, max))?;
        Ok(Permit {
            gate: Arc::clone(self),
            what,
            on_drop: PermitEnd::Offer,
        })
    }

    /// Takes a permit whatever the limit is, for a connection that is open already.
    pub fn take_beyond_limit(self: &Arc<Self>, what: Limited) -> Permit {
        let account = &self.permits[what as usize].account;
        account.fetch_add(1, Ordering::AcqRel);
        Permit {
            gate: Arc::clone(self),
            what,
            on_drop: PermitEnd::Offer,
        }
    }

    /// Offers a returned permit to waiting requests.
    fn offer(&self, what: Limited) {
        let queue = &self.queue;
        match (what, self.backend) {
            (Limited::Connections, Some(slot)) => queue.release_at(FreedCapacity::Connection, slot),
            (Limited::Connections, None) => queue.release(FreedCapacity::GroupConnection),
            (Limited::Requests, Some(slot)) => queue.release_at(FreedCapacity::Request, slot),
            (Limited::Requests, None) => queue.release(FreedCapacity::GroupRequest),
            (Limited::Retries, _) => {}
        }
    }

    /// Records that the limit prevented a worker from opening a connection. Other workers may have
    /// idle connections that they can close.
    pub(crate) fn set_starved(&self) {
        self.starved.store(true, Ordering::Relaxed);
    }

    /// Returns whether, since the last call, the limit has prevented a worker from opening a
    /// connection.
    #[must_use]
    pub(crate) fn take_starved(&self) -> bool {
        // Reading first keeps the cache line shared while no worker lacks a connection.
        self.starved.load(Ordering::Relaxed) && self.starved.swap(false, Ordering::Relaxed)
    }
}

/// A permit for one request, connection or retry; returned on drop.
#[derive(Debug)]
pub struct Permit {
    gate: Arc<LimitCounter>,
    what: Limited,
    on_drop: PermitEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PermitEnd {
    /// It is returned, and offered to waiting requests.
    Offer,
    Return,
    /// It stays taken, as one of [`ListenerPermits`].
    Keep,
}

impl Permit {
    /// Returns the permit without calling a waiting request. A request that found no backend does
    /// this before it waits: otherwise it would call itself over and over.
    pub(crate) fn return_unused(mut self) {
        self.on_drop = PermitEnd::Return;
    }

    /// Returns the queue in which requests wait for this permit.
    #[must_use]
    pub fn queue(&self) -> &WaitQueue {
        &self.gate.queue
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.on_drop == PermitEnd::Keep {
            return;
        }
        let account = &self.gate.permits[self.what as usize].account;
        account.fetch_sub(1, Ordering::AcqRel);
        if self.on_drop == PermitEnd::Offer {
            self.gate.offer(self.what);
        }
    }
}

/// The permits of a worker for the connections of a listener, as a number. Returned on drop.
#[derive(Debug)]
pub struct ListenerPermits {
    gate: Arc<LimitCounter>,
    count: u32,
}

impl ListenerPermits {
    #[must_use]
    pub fn new(gate: &Arc<LimitCounter>) -> ListenerPermits {
        ListenerPermits {
            gate: Arc::clone(gate),
            count: 0,
        }
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.count as usize
    }

    /// Adds a permit for a connection. One of another limit is exchanged for one of this limit.
    pub fn add(&mut self, mut permit: Permit) {
        if Arc::ptr_eq(&permit.gate, &self.gate) {
            permit.on_drop = PermitEnd::Keep;
            self.count += 1;
        } else {
            self.take(1);
        }
    }

    pub fn return_one(&mut self) {
        self.give_back(self.count.min(1));
    }

    /// Lets all connections count for another limit, even if they exceed it.
    pub fn move_to(&mut self, gate: &Arc<LimitCounter>) {
        let previous = std::mem::replace(self, ListenerPermits::new(gate));
        self.take(previous.count);
    }

    fn take(&mut self, count: u32) {
        self.account().fetch_add(count.into(), Ordering::AcqRel);
        self.count += count;
    }

    fn give_back(&mut self, count: u32) {
        if count > 0 {
            self.account().fetch_sub(count.into(), Ordering::AcqRel);
            self.count -= count;
            self.gate.offer(Limited::Connections);
        }
    }

    fn account(&self) -> &AtomicU64 {
        &self.gate.permits[Limited::Connections as usize].account
    }
}

impl Drop for ListenerPermits {
    fn drop(&mut self) {
        self.give_back(self.count);
    }
}

/// The queue of a group, with its limits.
#[derive(Clone, Debug)]
pub struct QueueLimit {
    pub limits: Queue,
    /// The waiting requests; outlives every table.
    pub waiting: WaitQueue,
    pub fairness: Fairness,
}

impl QueueLimit {
    /// Returns the number of waiting requests.
    #[must_use]
    pub fn waiting(&self) -> u32 {
        self.waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use super::*;

    #[test]
    fn permits_of_a_listener_stay_taken_and_move_together() {
        let gates = [(); 2].map(|()| Arc::new(LimitCounter::default()));
        let taken = || {
            gates
                .each_ref()
                .map(|gate| gate.taken(Limited::Connections))
        };
        let mut permits = ListenerPermits::new(&gates[0]);
        for gate in [0, 0, 1] {
            permits.add(gates[gate].take(Limited::Connections, 9).unwrap());
        }
        assert_eq!(taken(), [3, 0]);
        permits.move_to(&gates[1]);
        permits.return_one();
        assert_eq!((taken(), permits.count()), ([0, 2], 2));
        drop(permits);
        assert_eq!(taken(), [0, 0]);
    }

    #[test]
    fn the_limit_holds_and_a_dropped_permit_is_free_again() {
        let gate = Arc::new(LimitCounter::default());
        let first = gate.take(Limited::Requests, 2).unwrap();
        let _second = gate.take(Limited::Requests, 2).unwrap();
        assert_eq!(gate.take(Limited::Requests, 2).unwrap_err(), LimitReached);
        let _other = gate.take(Limited::Connections, 1).unwrap();
        drop(first);
        assert_eq!(gate.taken(Limited::Requests), 1);
        assert!(gate.take(Limited::Requests, 2).is_ok());
        assert_eq!(gate.taken(Limited::Connections), 1);
    }

    #[test]
    fn a_lower_limit_waits_for_what_is_out() {
        let gate = Arc::new(LimitCounter::default());
        let out: Vec<Permit> = (0..5)
            .map(|_| gate.take(Limited::Requests, 5).unwrap())
            .collect();
        assert!(gate.take(Limited::Requests, 2).is_err());
        drop(out);
        assert!(gate.take(Limited::Requests, 2).is_ok());
    }

    #[test]
    fn threads_never_hold_more_than_the_limit() {
        let gate = Arc::new(LimitCounter::default());
        let held = AtomicU32::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..20_000 {
                        if let Ok(permit) = gate.take(Limited::Requests, 3) {
                            let now = held.fetch_add(1, Ordering::SeqCst) + 1;
                            assert!(now <= 3);
                            held.fetch_sub(1, Ordering::SeqCst);
                            drop(permit);
                        }
                    }
                });
            }
        });
        assert_eq!(gate.taken(Limited::Requests), 0);
    }

    #[test]
    fn part_of_a_node_holds_beside_the_limit_and_can_be_lowered_below_what_is_taken() {
        for what in [Limited::Connections, Limited::Requests] {
            let gate = Arc::new(LimitCounter::default());
            assert_eq!(gate.part(what), u32::MAX);
            gate.set_part(what, 2);
            let first = gate.take(what, 9).unwrap();
            let second = gate.take(what, 9).unwrap();
            assert!(!gate.take_short(what));
            assert_eq!(gate.take(what, 9).unwrap_err(), LimitReached);
            assert!(gate.take_short(what) && !gate.take_short(what));
            gate.set_part(what, 1);
            drop(first);
            assert!(gate.take(what, 9).is_err(), "one is still out");
            drop(second);
            assert!(gate.take(what, 9).is_ok());
            gate.set_part(what, u32::MAX);
            assert_eq!(gate.taken(what), 0);
            assert!(gate.take(what, 1).is_ok());
        }
    }

    #[test]
    fn node_is_short_only_if_its_part_is_smaller_than_the_limit() {
        let gate = Arc::new(LimitCounter::default());
        let what = Limited::Requests;
        assert!(gate.is_reached(what, 3, || 3), "without permits");
        assert!(!gate.take_short(what));
        gate.set_part(what, 2);
        assert!(!gate.is_reached(what, 3, || 1));
        assert!(gate.is_reached(what, 3, || 2) && gate.take_short(what));
    }

    #[test]
    fn ceiling_bounds_only_a_limit_that_is_shared() {
        #[derive(Debug)]
        struct Half;

        impl PartCeiling for Half {
            fn ceiling(&self, max: u32) -> u32 {
                max / 2
            }
        }

        let gate = Arc::new(LimitCounter::default());
        gate.bound_by(|| Arc::new(Half));
        let what = Limited::Requests;
        let _first = gate.take(what, 2).unwrap();
        assert!(gate.take(what, 2).is_ok());
        gate.set_part(what, 2);
        assert!(gate.is_reached(what, 2, || 1) && gate.take(what, 2).is_err());
    }

    #[test]
    fn starvation_is_reported_once() {
        let gate = LimitCounter::default();
        assert!(!gate.take_starved());
        gate.set_starved();
        assert!(gate.take_starved() && !gate.take_starved());
    }
}
