//! The limit of a group with `requests_max = "auto"`, as workers see it. The control thread reads
//! what they have observed and sets the limit (`tracker/auto_limit`).
//!
//! A request counts from its attempt until the head of its response, so downloads, streams and
//! tunnels do not use the limit up.
//!
//! Each worker counts in a cache line of its own, and reads those of the others only while there is
//! a limit. Workers that start a request at the same instant may exceed it by one each. A permit
//! would be exact, but all workers would write to one word for every request, overloaded or not.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use parking_lot::Mutex;
use weir_base::auto_limit::{LimitState, LimitUsage, TimeSamples};
use weir_base::id::WorkerId;
use weir_telemetry::outcome::Outcome;

use super::queue::{FreedCapacity, WaitQueue};

const UNLIMITED: u32 = u32::MAX;

const TOO_MANY_REQUESTS: u16 = 429;
const GATEWAY_TIMEOUT: u16 = 504;

/// The automatic limit of one group; outlives every table.
#[derive(Debug)]
pub struct AutoLimit {
    queue: WaitQueue,
    /// This node's part of the limit.
    part: AtomicU32,
    /// True if `part` was reached since the last reading.
    was_reached: AtomicBool,
    workers: Box<[WorkerUsage]>,
    /// Workers never lock it.
    state: Mutex<LimitState>,
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct WorkerUsage {
    in_flight: AtomicU32,
    responded: AtomicU64,
    abandoned: AtomicU64,
}

/// Why a request stops counting against the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptEnd {
    /// The head of a response has arrived after this time.
    Responded { micros: u64, status: u16 },
    /// The client has left or a timeout has expired after this time.
    Abandoned { micros: u64 },
    /// Anything else, which says nothing about the time that the backend needs.
    Dropped,
}

impl AutoLimit {
    /// Creates a limit that is not in force yet. Requests wait for it in `queue`.
    #[must_use]
    pub fn new(queue: &WaitQueue, workers: usize) -> AutoLimit {
        AutoLimit {
            queue: queue.clone(),
            part: AtomicU32::new(UNLIMITED),
            was_reached: AtomicBool::new(false),
            workers: (0..workers).map(|_| WorkerUsage::default()).collect(),
            state: Mutex::default(),
        }
    }

    /// Returns whether another request may be sent.
    #[must_use]
    pub fn has_room(&self) -> bool {
        let Some(part) = self.part() else {
            return true;
        };
        let room = part.saturating_sub(self.in_flight());
        // While requests wait, each takes the last place, and none is turned away.
        if room <= 1 && !self.was_reached.load(Relaxed) {
            self.was_reached.store(true, Relaxed);
        }
        room > 0
    }

    /// Counts a request that `worker` sends, until [`AutoLimit::leave`].
    pub fn enter(&self, worker: WorkerId) {
        self.workers[worker.index()].in_flight.fetch_add(1, Relaxed);
    }

    /// Stops counting a request of `worker`, and wakes a waiting one.
    pub fn leave(&self, worker: WorkerId, end: AttemptEnd) {
        let usage = &self.workers[worker.index()];
        let record = |times: &AtomicU64, micros| {
            times.fetch_add(TimeSamples::from_micros(micros).to_bits(), Relaxed);
        };
        match end {
            AttemptEnd::Abandoned { micros } => record(&usage.abandoned, micros),
            AttemptEnd::Responded { micros, status } => match Outcome::from_status(status) {
                // A timeout behind the backend is a lower bound of its time, like one of weir's.
                Outcome::Failed(_) if status == GATEWAY_TIMEOUT => record(&usage.abandoned, micros),
                // A backend fails or rejects requests much faster than it serves them.
                Outcome::Failed(_) => {}
                Outcome::ClientError if status == TOO_MANY_REQUESTS => {}
                _ => record(&usage.responded, micros),
            },
            AttemptEnd::Dropped => {}
        }
        usage.in_flight.fetch_sub(1, SeqCst);
        if self.part.load(SeqCst) != UNLIMITED {
            self.queue.release(FreedCapacity::GroupRequest);
        }
    }

    /// Returns what the workers have observed since the last call.
    #[must_use]
    pub fn take_usage(&self) -> LimitUsage {
        let mut usage = LimitUsage::default();
        for worker in &self.workers {
            usage += LimitUsage {
                in_flight: worker.in_flight.load(Relaxed),
                waiting: 0,
                responded: TimeSamples::from_bits(worker.responded.swap(0, Relaxed)),
                abandoned: TimeSamples::from_bits(worker.abandoned.swap(0, Relaxed)),
            };
        }
        if self.was_reached.swap(false, Relaxed) {
            // Requests may have been rejected, because the queue is turned off.
            usage.waiting = self.queue.len().max(1);
        } else if self.part().is_some_and(|part| usage.in_flight >= part) {
            usage.waiting = self.queue.len();
        }
        usage
    }

    /// Publishes what the controller has found, and this node's part of the limit. Requests beyond
    /// a lower part continue.
    pub fn set(&self, state: LimitState, part: Option<u32>) {
        *self.state.lock() = state;
        let part = part.unwrap_or(UNLIMITED);
        let before = self.part.swap(part, SeqCst);
        if part == UNLIMITED && before != UNLIMITED {
            self.queue.open();
        } else if part > before {
            self.queue
                .release_many(FreedCapacity::GroupRequest, part - before);
        }
    }

    /// Returns what the controller has found.
    #[must_use]
    pub fn state(&self) -> LimitState {
        *self.state.lock()
    }

    /// Returns this node's part of the limit, while there is one.
    #[must_use]
    pub fn part(&self) -> Option<u32> {
        Some(self.part.load(Relaxed)).filter(|part| *part != UNLIMITED)
    }

    /// Returns the number of requests that count against the limit.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        let workers = self.workers.iter();
        workers.map(|usage| usage.in_flight.load(SeqCst)).sum()
    }
}
