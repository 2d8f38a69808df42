//! Keeps a panic in QUIC from ending the worker, which also serves clients over TCP.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::endpoint::QuicEndpoint;

/// An endpoint that is dropped if it panics.
pub struct GuardedEndpoint(Option<Box<QuicEndpoint>>);

impl GuardedEndpoint {
    #[must_use]
    pub fn new(endpoint: QuicEndpoint) -> GuardedEndpoint {
        GuardedEndpoint(Some(Box::new(endpoint)))
    }

    /// Calls the endpoint; returns `None` if it panics now, or has done so before.
    #[inline]
    pub fn run<T>(&mut self, call: impl FnOnce(&mut QuicEndpoint) -> T) -> Option<T> {
        let endpoint = self.0.as_deref_mut()?;
        // Nothing sees the state that a panic leaves behind, because it is dropped.
        let result = catch_unwind(AssertUnwindSafe(|| call(endpoint)));
        if result.is_err() {
            let broken = self.0.take();
            let _ = catch_unwind(AssertUnwindSafe(|| drop(broken)));
        }
        result.ok()
    }

    /// Whether the endpoint has panicked. Its connections are lost, and it must be replaced.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.0.is_none()
    }
}
