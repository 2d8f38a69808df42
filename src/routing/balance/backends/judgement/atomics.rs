//! Numbers and times that workers share without a lock.
//!
//! All accesses are relaxed. If two workers write at the same moment, one observation is lost.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// A time may be this far ahead of a reader's clock, because threads read the clock at different
/// moments. Anything further ahead is from before the clock was set back, and counts as long ago.
const SKEW_MILLIS_MAX: u32 = 10_000;

/// A time in milliseconds, which wraps around after seven weeks. The default means "never".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MilliStamp(u32);

impl MilliStamp {
    pub(super) const NEVER: MilliStamp = MilliStamp(0);

    #[inline]
    pub(super) fn from_micros(micros: u64) -> MilliStamp {
        MilliStamp(((micros / 1000) as u32).max(1))
    }

    /// Returns the milliseconds from this time until `now`; `u32::MAX` for "never".
    #[inline]
    pub(super) fn age(self, now: MilliStamp) -> u32 {
        if self == MilliStamp::NEVER {
            u32::MAX
        } else if self.0.wrapping_sub(now.0) <= SKEW_MILLIS_MAX {
            0
        } else {
            now.0.wrapping_sub(self.0)
        }
    }
}

#[derive(Default)]
pub(super) struct AtomicStamp(AtomicU32);

impl AtomicStamp {
    #[inline]
    pub(super) fn get(&self) -> MilliStamp {
        MilliStamp(self.0.load(Relaxed))
    }

    /// Stores a time only if it differs, so that other workers keep the line in their caches.
    #[inline]
    pub(super) fn set(&self, stamp: MilliStamp) {
        if self.get() != stamp {
            self.0.store(stamp.0, Relaxed);
        }
    }

    /// Forgets the time, if it is this one.
    pub(super) fn withdraw(&self, stamp: MilliStamp) {
        if self.get() == stamp {
            self.0.store(MilliStamp::NEVER.0, Relaxed);
        }
    }

    #[inline]
    pub(super) fn age(&self, now: MilliStamp) -> u32 {
        self.get().age(now)
    }

    /// Stores `now` and returns true if at least `interval_millis` have passed since the last time.
    #[inline]
    pub(super) fn renew(&self, now: MilliStamp, interval_millis: u32) -> bool {
        let is_due = self.age(now) >= interval_millis;
        if is_due {
            self.0.store(now.0, Relaxed);
        }
        is_due
    }
}

#[derive(Default)]
pub(super) struct AtomicF32(AtomicU32);

impl AtomicF32 {
    #[inline]
    pub(super) fn get(&self) -> f32 {
        f32::from_bits(self.0.load(Relaxed))
    }

    #[inline]
    pub(super) fn set(&self, value: f32) {
        self.0.store(value.to_bits(), Relaxed);
    }
}
