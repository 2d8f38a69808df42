//! Takes a backend out of a new table while older tables still use it.
//!
//! The word of a backend is shared by all tables. It may say `drain` or `maint` only when every
//! worker has the new table, because the old one may lack the replacement. The new table must not
//! wait for that, though: the same change may send it clients that the backend should not get.
//! The exception is a group with `fail_open` that has no other backend in rotation.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};

use crate::table::BackendState;

/// Says that the state in a table applies to a backend, although its word does not have it yet.
/// A clone refers to the same mark.
#[derive(Clone, Default)]
pub struct LeavingMark(Option<Arc<AtomicBool>>);

impl LeavingMark {
    /// Creates the mark of a backend that has `state` in a new table. It is not set, and that of a
    /// ready backend never is.
    #[must_use]
    pub fn new(state: BackendState) -> LeavingMark {
        LeavingMark((state != BackendState::Ready).then(Arc::default))
    }

    /// Sets the mark, or clears it after the word was written. Workers must not call it.
    pub fn set(&self, is_set: bool) {
        if let Some(mark) = &self.0 {
            mark.store(is_set, Release);
        }
    }

    /// Reads the mark. Do so before you read the word, or both may miss the new state.
    #[inline]
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.as_ref().is_some_and(|mark| mark.load(Acquire))
    }
}
