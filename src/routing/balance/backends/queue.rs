//! The queue of a group: requests and connections that wait for capacity, on all workers of a node,
//! in order of arrival.
//!
//! Each waiting request or connection holds a [`Ticket`] in one of the *lines* of the queue. When
//! capacity is released, the oldest ticket of each line is *called*: its worker is woken and looks
//! for a backend again. New requests do not overtake, because they queue up as long as there is a
//! ticket in their line. While the queue is empty, a request only reads the number of tickets, and
//! takes no lock.
//!
//! **Every released unit of capacity is offered.** In each line it goes to the oldest ticket that
//! was not called. If there is none, the unit is *spare*, and the next new ticket is called at
//! once. Releases are not counted while nothing waits. So the first ticket of a line is called at
//! once, because there may be free capacity, and so are the next ones until a call finds no
//! capacity. Such a call is repeated if capacity was released after it was made.
//!
//! **There are several lines**, so that a request never waits behind others for capacity that only
//! it could use. The requests to each subset of a group have a line of their own, and so do those
//! that need a new connection: retries and relayed connections. For backends with HTTP/2 the
//! requests of each worker have their own line, too, because only that worker can open streams on
//! its connections.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::{Debug, Formatter};
use std::sync::PoisonError;
use std::task::Waker;

use weir_base::id::{GroupSlot, ListenerSlot, WorkerId};
use weir_base::slab::Key;

use super::limit::LimitReached;
use super::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use super::sync::atomic::{AtomicU32, fence};
use super::sync::{Arc, Mutex, MutexGuard};

/// The value of [`Line::spare`] while the free capacity is unknown.
const UNKNOWN: u32 = u32::MAX;

/// The number of the next ticket. All queues share it, because a call can arrive after its waiter
/// has moved to another queue, and must not be taken for one from there.
static NEXT_TICKET: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);

/// The queue of one group; outlives every table. A clone is the same queue.
#[derive(Clone, Default)]
pub struct WaitQueue(Arc<Queue>);

#[derive(Default)]
struct Queue {
    /// The number of tickets.
    tickets: AtomicU32,
    lines: Mutex<Lines>,
}

/// Identifies a line of a queue: its group or subset, whether its requests need a new connection,
/// and for backends with HTTP/2 the worker of its requests.
pub type LineId = (GroupSlot, bool, Option<WorkerId>);

#[derive(Default)]
struct Lines {
    lines: BTreeMap<LineId, Line>,
}

/// Tickets that wait for the same capacity.
#[derive(Default)]
struct Line {
    /// The tickets that were not called, by number.
    waiting: BTreeMap<u64, TicketHolder>,
    /// The number of tickets that were called.
    called: u32,
    /// Units of capacity that were released while there was no ticket to call; [`UNKNOWN`] if there
    /// may be any number.
    spare: u32,
    /// Counts releases of capacity.
    releases: u64,
}

/// The owner of a ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    /// The request or the relayed connection of this client.
    Client(Key),
    /// The clients of this listener that one worker has accepted.
    Listener(ListenerSlot),
}

/// A waiter, and where it is called.
#[derive(Clone)]
struct TicketHolder {
    waiter: Waiter,
    calls: Calls,
}

/// A notice to the holder of a ticket that there may be capacity for it now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    pub waiter: Waiter,
    /// The number of the ticket.
    pub ticket: u64,
    /// The number of releases before the call.
    releases: u64,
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

    /// Returns whether new requests must wait, because others wait in this line.
    #[cold]
    #[must_use]
    pub fn has_line(&self, line: LineId) -> bool {
        self.lock().lines.contains_key(&line)
    }

    /// Adds a ticket at the end of a line, unless there are `max` in the queue.
    ///
    /// # Errors
    /// If the queue is full.
    pub fn enter(
        &self,
        line: LineId,
        waiter: Waiter,
        calls: &Calls,
        max: u32,
    ) -> Result<Ticket, LimitReached> {
        if self
            .0
            .tickets
            .fetch_update(SeqCst, Relaxed, |tickets| {
                (tickets < max).then_some(tickets + 1)
            })
            .is_err()
        {
            return Err(LimitReached);
        }
        // Together with the fence in `release`, this ensures that the worker that releases capacity
        // sees this ticket, or the holder of the ticket sees the capacity.
        fence(SeqCst);
        let mut lines = self.lock();
        let number = NEXT_TICKET.fetch_add(1, Relaxed);
        let holder = TicketHolder {
            waiter,
            calls: calls.clone(),
        };
        let entry = lines.lines.entry(line).or_insert_with(|| Line {
            spare: UNKNOWN,
            ..Line::default()
        });
        entry.add(number, holder.clone());
        Ok(Ticket {
            queue: self.clone(),
            line,
            number,
            holder,
            served: false,
        })
    }

    /// Offers a unit of capacity that has become free.
    #[inline]
    pub fn release(&self) {
        fence(SeqCst);
        if !self.is_empty() {
            self.release_waiting(Line::release);
        }
    }

    /// Offers capacity of unknown size: a backend is new, available again or has a higher limit.
    pub fn open(&self) {
        fence(SeqCst);
        if !self.is_empty() {
            self.release_waiting(Line::open);
        }
    }

    #[cold]
    fn release_waiting(&self, release: fn(&mut Line)) {
        self.lock().lines.values_mut().for_each(release);
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        // No code panics while it holds the lock, so poisoning can be ignored.
        self.0.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Debug for WaitQueue {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "WaitQueue({})", self.len())
    }
}

impl Line {
    /// Adds a ticket, and calls it if there may be capacity for it.
    fn add(&mut self, number: u64, holder: TicketHolder) {
        match self.spare {
            0 => {
                self.waiting.insert(number, holder);
                return;
            }
            UNKNOWN => {}
            _ => self.spare -= 1,
        }
        self.call(number, &holder);
    }

    fn call(&mut self, number: u64, holder: &TicketHolder) {
        self.called += 1;
        holder.calls.push(Call {
            waiter: holder.waiter,
            ticket: number,
            releases: self.releases,
        });
    }

    fn release(&mut self) {
        self.releases += 1;
        match self.waiting.pop_first() {
            Some((number, holder)) => self.call(number, &holder),
            None => self.spare = self.spare.saturating_add(1),
        }
    }

    fn open(&mut self) {
        self.releases += 1;
        self.spare = UNKNOWN;
        while let Some((number, holder)) = self.waiting.pop_first() {
            self.call(number, &holder);
        }
    }
}

/// A place in a [`WaitQueue`]; dropping it leaves the queue.
pub struct Ticket {
    queue: WaitQueue,
    line: LineId,
    number: u64,
    holder: TicketHolder,
    served: bool,
}

impl Ticket {
    /// Returns whether `call` is for this ticket.
    #[must_use]
    pub fn is_called(&self, call: &Call) -> bool {
        self.number == call.ticket
    }

    /// Leaves the queue, because the call found capacity. If the ticket is only dropped, the next
    /// ticket is called instead.
    pub fn served(mut self) {
        self.served = true;
    }

    /// Puts the ticket back in its place, because `call` found no capacity.
    pub fn wait_again(&self, call: &Call) {
        let mut lines = self.queue.lock();
        let Some(line) = lines.lines.get_mut(&self.line) else {
            return;
        };
        line.called -= 1;
        if line.releases == call.releases {
            line.spare = 0;
            line.waiting.insert(self.number, self.holder.clone());
        } else {
            line.call(self.number, &self.holder);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut lines = self.queue.lock();
        if let Some(line) = lines.lines.get_mut(&self.line) {
            if line.waiting.remove(&self.number).is_none() {
                line.called -= 1;
                if !self.served {
                    line.release();
                }
            }
            if line.called == 0 && line.waiting.is_empty() {
                lines.lines.remove(&self.line);
            }
        }
        self.queue.0.tickets.fetch_sub(1, SeqCst);
    }
}

/// The calls for the tickets of one worker. A clone is the same list.
#[derive(Clone)]
pub struct Calls(Arc<CallList>);

struct CallList {
    pending: Mutex<PendingCalls>,
    waker: Waker,
}

#[derive(Default)]
struct PendingCalls {
    calls: VecDeque<Call>,
    /// True if the worker must be woken for a call.
    is_asleep: bool,
}

impl Calls {
    /// Creates an empty list; `waker` wakes the worker.
    #[must_use]
    pub fn new(waker: Waker) -> Calls {
        let pending = Mutex::default();
        Calls(Arc::new(CallList { pending, waker }))
    }

    /// Returns whether this worker holds tickets, so that calls may arrive.
    #[inline]
    #[must_use]
    pub fn are_expected(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Marks the worker as asleep, so that the next call wakes it. Returns false if a call is
    /// pending.
    #[inline]
    #[must_use]
    pub fn may_sleep(&self) -> bool {
        !self.are_expected() || self.fall_asleep()
    }

    /// Removes and returns the first call.
    #[must_use]
    pub fn pop(&self) -> Option<Call> {
        let mut pending = self.lock();
        pending.is_asleep = false;
        pending.calls.pop_front()
    }

    #[cold]
    fn fall_asleep(&self) -> bool {
        let mut pending = self.lock();
        pending.is_asleep = pending.calls.is_empty();
        pending.is_asleep
    }

    fn push(&self, call: Call) {
        let mut pending = self.lock();
        pending.calls.push_back(call);
        let is_asleep = std::mem::take(&mut pending.is_asleep);
        drop(pending);
        if is_asleep {
            self.0.waker.wake_by_ref();
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingCalls> {
        self.0
            .pending
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
