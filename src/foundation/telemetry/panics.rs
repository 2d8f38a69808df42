//! The panics of a worker.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The times at which a worker has panicked. The list stays short: too many panics end the node.
#[derive(Default)]
pub struct WorkerPanics(Mutex<Vec<Instant>>);

impl WorkerPanics {
    pub fn record(&self, now: Instant) {
        self.0.lock().push(now);
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns the number of panics in the `span` before `now`.
    #[must_use]
    pub fn count_within(&self, span: Duration, now: Instant) -> usize {
        self.0.lock().iter().filter(|at| now < **at + span).count()
    }

    #[must_use]
    pub fn last(&self) -> Option<Instant> {
        self.0.lock().last().copied()
    }
}
