//! Half-open permits: a limited number of exchanges, over all workers, that test an ejected
//! backend.

use std::sync::atomic::Ordering::{AcqRel, Acquire};

use super::BackendAvailability;

/// The half-open permit of an exchange, if it has one; returned on drop, unless it was spent.
#[derive(Default)]
pub struct HalfOpenProbe(Option<Box<BackendAvailability>>);

impl HalfOpenProbe {
    /// Takes a permit, if one is left.
    pub(super) fn take(tested: &BackendAvailability) -> HalfOpenProbe {
        let permits = &tested.account().half_open_permits;
        let taken = permits.fetch_update(AcqRel, Acquire, |left| left.checked_sub(1));
        HalfOpenProbe(taken.ok().map(|_| Box::new(tested.clone())))
    }

    /// Returns whether there is a permit.
    #[inline]
    #[must_use]
    pub fn is_some(&self) -> bool {
        self.0.is_some()
    }

    /// Spends the permit, because its exchange has a result; returns whether there was one.
    #[inline]
    pub fn spend(&mut self) -> bool {
        self.0.take().is_some()
    }
}

impl Drop for HalfOpenProbe {
    fn drop(&mut self) {
        if let Some(tested) = &self.0
            && tested.is_half_open()
        {
            tested.account().half_open_permits.fetch_add(1, AcqRel);
        }
    }
}
