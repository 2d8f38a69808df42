//! The queue of a group: requests and connections that wait for capacity, on all workers of a node.
//!
//! Each waiting request or connection holds a [`Ticket`] in one of the subqueues of the
//! [`scheduler`](super::scheduler). When capacity is released, a ticket is *woken*: its worker gets
//! a [`Wakeup`] and looks for a backend again. New requests do not overtake, because they queue up
//! as long as there is a ticket in their subqueue. While the queue is empty, a request takes no
//! lock.
//!
//! A free place goes to the highest priority that waits, except that every tenth goes to a lower
//! one. Within a priority it goes to the key and URL class with the fewest requests in flight
//! (`fair_order.rs`) unless they are capped (`caps.rs`), and there to the oldest request, or to the
//! newest while clients give up (`losses.rs`).
//!
//! Releases are not counted while nothing waits. So the first ticket of a subqueue is woken at
//! once, because there may be free capacity, and so are the next ones until a wakeup finds none.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::{Debug, Formatter};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{OnceLock, PoisonError};
use std::task::Waker;

use weir_base::id::{BackendSlot, ListenerSlot};
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};

use super::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use super::sync::atomic::{AtomicU32, fence};
use super::sync::{Arc, Mutex, MutexGuard};
use crate::backends::limit::LimitReached;
use crate::backends::queue::caps::Scarcity;
use crate::backends::queue::claim::{Claim, KeyIndex, UrlName};
use crate::backends::queue::loads::KeyLoads;
use crate::backends::queue::scheduler::{Congestion, FreedCapacity, SubqueueId};
use crate::backends::queue::scheduler::{QueueEntry, QueueScheduler};

/// The number of the next ticket. All queues share it, because a wakeup can arrive after its waiter
/// has moved to another queue, and must not be taken for one from there.
static NEXT_TICKET: AtomicU64 = AtomicU64::new(1);

/// The queue of one group; outlives every table. A clone is the same queue.
#[derive(Clone, Default)]
pub struct WaitQueue(Arc<Queue>);

struct Queue {
    /// The number of tickets; changed only while `scheduler` is locked.
    tickets: AtomicU32,
    scheduler: Mutex<QueueScheduler<TicketHolder>>,
    loads: KeyLoads,
    watcher: OnceLock<Waker>,
    /// Changed only while `scheduler` is locked.
    has_caps: AtomicBool,
    has_adaptive_caps: AtomicBool,
    /// The requests that were rejected for lack of capacity, by priority.
    rejected: [AtomicU64; Priority::ALL.len()],
}

/// A request for a ticket.
#[derive(Clone, Copy, Debug)]
pub struct TicketRequest {
    pub subqueue: SubqueueId,
    pub waiter: Waiter,
    pub claim: Claim,
    pub url: UrlName,
    /// The order of its subqueue.
    pub order: QueueOrder,
    /// The time, on a clock that all workers share.
    pub now_micros: u64,
}

/// The owner of a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    /// The request or the relayed connection of this client.
    Client(Key),
    /// The clients of this listener that one worker has accepted.
    Listener(ListenerSlot),
}

/// A waiter, and where it is woken.
#[derive(Clone)]
struct TicketHolder {
    waiter: Waiter,
    wakeups: Wakeups,
}

/// A notice to the holder of a ticket that there may be capacity for it now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wakeup {
    pub waiter: Waiter,
    /// The number of the ticket.
    pub ticket: u64,
    /// True if instead the ticket has lost its place in a full queue, and its holder must give up.
    pub is_displaced: bool,
    /// The number of releases before the wakeup.
    releases: u64,
}

impl Default for Queue {
    fn default() -> Queue {
        let loads = KeyLoads::default();
        Queue {
            tickets: AtomicU32::new(0),
            scheduler: Mutex::new(QueueScheduler::new(loads.clone())),
            loads,
            watcher: OnceLock::new(),
            has_caps: AtomicBool::new(false),
            has_adaptive_caps: AtomicBool::new(false),
            rejected: Default::default(),
        }
    }
}

impl WaitQueue {
    /// Returns the number of tickets.
    #[inline]
    #[must_use]
    pub fn len(&self) -> u32 {
        self.0.tickets.load(Acquire)
    }

    /// Returns whether there is no ticket.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Wakes `watcher` whenever a ticket enters the empty queue. Only the first call has an effect.
    pub fn watch(&self, watcher: &Waker) {
        self.0.watcher.get_or_init(|| watcher.clone());
    }

    /// Returns whether new requests may have to wait although there is capacity.
    #[inline]
    #[must_use]
    pub fn is_contended(&self) -> bool {
        !self.is_empty() || self.has_caps()
    }

    #[inline]
    pub(crate) fn has_caps(&self) -> bool {
        self.0.has_caps.load(Relaxed) || self.has_adaptive_caps()
    }

    #[inline]
    pub(crate) fn has_adaptive_caps(&self) -> bool {
        self.0.has_adaptive_caps.load(Relaxed)
    }

    /// Sets the most requests in flight that the adaptive limit permits to clients and URL classes.
    pub(crate) fn set_adaptive_caps(&self, caps: BTreeMap<KeyIndex, u32>) {
        if self.has_adaptive_caps() || !caps.is_empty() {
            self.change(|scheduler| {
                self.0.has_adaptive_caps.store(!caps.is_empty(), Relaxed);
                scheduler.set_adaptive_caps(caps);
            });
        }
    }

    /// Returns the clients and URL classes whose requests have waited for such a cap since the
    /// last call.
    pub(crate) fn take_adaptive_waits(&self) -> BTreeSet<KeyIndex> {
        if self.has_adaptive_caps() {
            self.lock().take_adaptive_waits()
        } else {
            BTreeSet::new()
        }
    }

    /// Returns the clients that have far more requests waiting than the others, under such caps.
    pub(crate) fn dominant_clients(&self) -> Vec<KeyIndex> {
        if self.has_adaptive_caps() {
            self.lock().dominant_clients()
        } else {
            Vec::new()
        }
    }

    /// Returns whether this client or URL class has reached a cap of the adaptive limit.
    pub(crate) fn waits_for_adaptive_cap(&self, claim: &Claim) -> bool {
        self.has_adaptive_caps() && self.lock().waits_for_adaptive_cap(claim)
    }

    /// Returns the name of a capped key, once one of its requests has waited.
    pub(crate) fn capped_name(&self, key: KeyIndex) -> Option<String> {
        self.lock().capped_name(key)
    }

    pub(crate) fn in_flight(&self, key: KeyIndex) -> u32 {
        self.0.loads.get(key)
    }

    /// Returns whether a new request must wait, because its client or URL class is at its cap.
    #[must_use]
    pub fn is_capped(&self, claim: &Claim) -> bool {
        self.has_caps() && self.lock().is_capped(claim)
    }

    /// Returns whether others wait for places that this client or URL class has held for long.
    #[must_use]
    pub fn holds_up_others(&self, claim: &Claim) -> bool {
        self.has_caps() && self.lock().holds_up_others(claim)
    }

    /// Like [`holds_up_others`](Self::holds_up_others), if those are nearly all places.
    #[must_use]
    pub fn locks_out_others(&self, claim: &Claim) -> bool {
        self.has_caps() && self.lock().locks_out_others(claim)
    }

    /// Returns whether clients with nothing in flight are held up.
    #[must_use]
    pub fn is_starving(&self) -> bool {
        self.has_caps() && self.lock().is_starving()
    }

    pub(super) fn review_caps(&self, scarcity: Option<Scarcity>, now_micros: u64) {
        if self.is_contended() {
            self.change(|scheduler| {
                scheduler.review_caps(scarcity, now_micros);
                self.0.has_caps.store(scheduler.has_caps(), Relaxed);
            });
        }
    }

    /// Returns whether new requests must wait, because others wait in this subqueue.
    #[cold]
    #[must_use]
    pub fn has_subqueue(&self, subqueue: SubqueueId) -> bool {
        self.lock().contains(subqueue)
    }

    /// Returns whether requests wait in a subqueue that satisfies `condition`.
    #[cold]
    #[must_use]
    pub fn has_any_subqueue(&self, condition: impl FnMut(SubqueueId) -> bool) -> bool {
        self.lock().subqueues().any(condition)
    }

    /// Returns the subqueues in which requests wait.
    #[must_use]
    pub fn subqueues(&self) -> Vec<SubqueueId> {
        self.lock().subqueues().collect()
    }

    /// Adds a ticket. If the queue already holds `max` tickets, the new ticket may displace one of
    /// them.
    ///
    /// # Errors
    /// If the queue is full, and no ticket has to give way.
    pub fn enter(
        &self,
        request: TicketRequest,
        wakeups: &Wakeups,
        max: u32,
    ) -> Result<Ticket, LimitReached> {
        let mut scheduler = self.lock();
        scheduler.count_arrival(&request.claim, request.now_micros);
        let displaced = if self.len() >= max {
            let displaced = scheduler
                .displaced_by(&request.claim, request.order)
                .cloned();
            let lost = displaced
                .as_ref()
                .map_or(request.claim, |entry| entry.claim);
            scheduler.count_loss(&lost, request.now_micros);
            Some(displaced.ok_or(LimitReached)?)
        } else {
            self.0.tickets.fetch_add(1, SeqCst);
            None
        };
        // Together with the fence in `release`, this ensures that the worker that releases capacity
        // sees this ticket, or the holder of the ticket sees the capacity.
        fence(SeqCst);
        let entry = QueueEntry {
            subqueue: request.subqueue,
            number: NEXT_TICKET.fetch_add(1, Relaxed),
            claim: request.claim,
            url: request.url,
            since_micros: request.now_micros,
            holder: TicketHolder {
                waiter: request.waiter,
                wakeups: wakeups.clone(),
            },
        };
        scheduler.push(entry.clone(), request.order);
        if let Some(displaced) = displaced {
            scheduler.remove(&displaced);
            displaced.holder.wakeups.push(Wakeup {
                is_displaced: true,
                ..wakeup_for(&displaced, &scheduler)
            });
        }
        send_wakeups(&mut scheduler);
        if self.len() == 1
            && let Some(watcher) = self.0.watcher.get()
        {
            watcher.wake_by_ref();
        }
        Ok(Ticket {
            queue: self.clone(),
            entry,
            served_micros: None,
        })
    }

    /// Offers a unit of capacity that has become free.
    #[inline]
    pub fn release(&self, capacity: FreedCapacity) {
        fence(SeqCst);
        if !self.is_empty() {
            self.change(|scheduler| scheduler.release(capacity, None));
        }
    }

    /// Offers a unit of capacity to the requests that can use `backend`.
    #[inline]
    pub fn release_at(&self, capacity: FreedCapacity, backend: BackendSlot) {
        fence(SeqCst);
        if !self.is_empty() {
            self.change(|scheduler| scheduler.release(capacity, Some(backend)));
        }
    }

    /// Offers capacity of unknown size: a backend is new, available again or has a higher limit.
    pub fn open(&self) {
        fence(SeqCst);
        if !self.is_empty() {
            self.change(QueueScheduler::open);
        }
    }

    /// Counts a request as in flight for its key, until the result is dropped.
    #[must_use]
    pub fn count_in_flight(&self, claim: &Claim) -> InFlightGuard {
        let key = claim.key();
        self.0.loads.count_sent(claim);
        self.rank_again(key);
        InFlightGuard {
            queue: self.clone(),
            key,
            url: claim.url(),
        }
    }

    /// Records that a client has left before its response began, whether its request waited or was
    /// in flight.
    pub fn client_left(&self, claim: &Claim, now_micros: u64) {
        if !self.is_empty() {
            self.lock().count_loss(claim, now_micros);
        }
    }

    /// Counts a request that has found the queue full, was displaced, or has waited too long.
    pub fn count_rejected(&self, priority: Priority) {
        self.0.rejected[priority as usize].fetch_add(1, Relaxed);
    }

    /// Returns the number of rejected requests of a priority.
    #[must_use]
    pub fn rejected(&self, priority: Priority) -> u64 {
        self.0.rejected[priority as usize].load(Relaxed)
    }

    /// Returns the state of the queue, if it has not been empty for half a second.
    #[must_use]
    pub fn congestion(&self, now_micros: u64) -> Option<Congestion> {
        if self.is_empty() {
            return None;
        }
        self.lock().congestion(now_micros)
    }

    fn rank_again(&self, key: KeyIndex) {
        // Either this sees a new ticket of the key, or `enter` sees the new count.
        if self.0.tickets.load(SeqCst) > 0 {
            self.change(|scheduler| scheduler.rank_again(key));
        }
    }

    /// Reports whether a panic has interrupted a change, so that requests may never be woken.
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        self.0.scheduler.lock().is_err()
    }

    #[cold]
    fn change(&self, change: impl FnOnce(&mut QueueScheduler<TicketHolder>)) {
        let mut scheduler = self.lock();
        change(&mut scheduler);
        send_wakeups(&mut scheduler);
    }

    fn lock(&self) -> MutexGuard<'_, QueueScheduler<TicketHolder>> {
        // loom models the mutex of std. If it is poisoned, the process is about to end.
        self.0
            .scheduler
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Debug for WaitQueue {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "WaitQueue({})", self.len())
    }
}

/// Wakes all tickets for which there may be a place.
fn send_wakeups(scheduler: &mut QueueScheduler<TicketHolder>) {
    while let Some(entry) = scheduler.next_wakeup() {
        entry.holder.wakeups.push(wakeup_for(&entry, scheduler));
    }
}

fn wakeup_for(
    entry: &QueueEntry<TicketHolder>,
    scheduler: &QueueScheduler<TicketHolder>,
) -> Wakeup {
    Wakeup {
        waiter: entry.holder.waiter,
        ticket: entry.number,
        is_displaced: false,
        releases: scheduler.releases(),
    }
}

/// A place in a [`WaitQueue`]; dropping it leaves the queue.
pub struct Ticket {
    queue: WaitQueue,
    entry: QueueEntry<TicketHolder>,
    served_micros: Option<u64>,
}

impl Ticket {
    /// Returns whether `wakeup` is for this ticket.
    #[must_use]
    pub fn is_woken_by(&self, wakeup: &Wakeup) -> bool {
        self.entry.number == wakeup.ticket
    }

    /// Leaves the queue, because the wakeup found capacity. If the ticket is only dropped, the next
    /// ticket is woken instead.
    pub fn served(mut self, now_micros: u64) {
        self.served_micros = Some(now_micros);
    }

    /// Puts the ticket back in its place, because `wakeup` found no capacity.
    pub fn wait_again(&self, wakeup: &Wakeup) {
        let entry = self.entry.clone();
        self.queue
            .change(|scheduler| scheduler.put_back(entry, wakeup.releases));
    }

    /// Like [`wait_again`](Self::wait_again), for a holder that can now use only this `backend`, or
    /// else any.
    pub fn wait_for(&mut self, backend: Option<BackendSlot>, wakeup: &Wakeup) {
        let subqueue = SubqueueId {
            backend,
            ..self.entry.subqueue
        };
        if self.entry.subqueue == subqueue {
            return self.wait_again(wakeup);
        }
        let old = self.entry.clone();
        self.entry.subqueue = subqueue;
        let new = self.entry.clone();
        self.queue.change(|scheduler| scheduler.replace(&old, new));
    }

    /// Gives the ticket another key or priority. It keeps its age.
    pub fn set_claim(&mut self, claim: Claim) {
        if self.entry.claim != claim {
            let old = self.entry.clone();
            self.entry.claim = claim;
            let new = self.entry.clone();
            self.queue.change(|scheduler| scheduler.replace(&old, new));
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.queue.change(|scheduler| {
            match self.served_micros {
                Some(now_micros) => scheduler.count_served(&self.entry.claim, now_micros),
                None => scheduler.pass_on_wakeup(&self.entry),
            }
            // The place of a displaced ticket now belongs to another ticket.
            if scheduler.remove(&self.entry) {
                self.queue.0.tickets.fetch_sub(1, SeqCst);
            }
        });
    }
}

/// A request that counts as in flight for its key. Drop it before the permits of the request, so
/// that its place is given out by the new count.
pub struct InFlightGuard {
    queue: WaitQueue,
    key: KeyIndex,
    url: KeyIndex,
}

impl InFlightGuard {
    /// Returns the requests in flight of its key.
    pub(crate) fn key_load(&self) -> u32 {
        self.queue.0.loads.get(self.key)
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.queue.0.loads.down(self.key, self.url);
        self.queue.rank_again(self.key);
    }
}

/// The wakeups for the tickets of one worker. A clone is the same list.
#[derive(Clone)]
pub struct Wakeups(Arc<WakeupList>);

struct WakeupList {
    pending: Mutex<PendingWakeups>,
    waker: Waker,
}

#[derive(Default)]
struct PendingWakeups {
    wakeups: VecDeque<Wakeup>,
    /// True if the worker sleeps, so that the next wakeup must use its waker.
    is_asleep: bool,
}

impl Wakeups {
    /// Creates an empty list; `waker` wakes the worker.
    #[must_use]
    pub fn new(waker: Waker) -> Wakeups {
        let pending = Mutex::default();
        Wakeups(Arc::new(WakeupList { pending, waker }))
    }

    /// Returns whether this worker holds tickets, so that wakeups may arrive.
    #[inline]
    #[must_use]
    pub fn are_expected(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Marks the worker as asleep, so that the next wakeup wakes it. Returns false if a wakeup is
    /// pending.
    #[inline]
    #[must_use]
    pub fn may_sleep(&self) -> bool {
        !self.are_expected() || self.fall_asleep()
    }

    /// Removes and returns the first wakeup.
    #[must_use]
    pub fn pop(&self) -> Option<Wakeup> {
        let mut pending = self.lock();
        pending.is_asleep = false;
        pending.wakeups.pop_front()
    }

    #[cold]
    fn fall_asleep(&self) -> bool {
        let mut pending = self.lock();
        pending.is_asleep = pending.wakeups.is_empty();
        pending.is_asleep
    }

    fn push(&self, wakeup: Wakeup) {
        let mut pending = self.lock();
        pending.wakeups.push_back(wakeup);
        let is_asleep = std::mem::take(&mut pending.is_asleep);
        drop(pending);
        if is_asleep {
            self.0.waker.wake_by_ref();
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingWakeups> {
        self.0
            .pending
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
