//! The requests in flight that were sent recently.
//!
//! A long poll or an idle stream is in flight, but is no work for its backend, so old requests must
//! stop counting. A timer for each request would cost more than the pick. Instead, a worker counts
//! its requests by the period in which it sent them: those of the current period count fully, those
//! of the previous one fade out during the current one, and older ones do not count. On average a
//! request counts for one period. Readers apply the time themselves, so the count of an idle worker
//! ages too.
//!
//! Periods begin at the same moments for all backends, and fade instead of ending at once.
//! Otherwise the load of one backend would drop suddenly, and it would get a burst.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The shortest period is 2^20 microseconds, about a second.
const PERIOD_BITS: u32 = 20;

/// The longest period is 2^10 times as long, about 18 minutes.
const SCALE_MAX: u32 = 10;

const WEIGHT_BITS: u32 = 8;

/// The weight of a request that counts fully.
pub(super) const WHOLE: u32 = 1 << WEIGHT_BITS;

const COUNT_MAX: u32 = (1 << 18) - 1;

/// The period in which a request was counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Period(u8);

/// The recent requests of one worker at one backend. Only that worker writes it.
#[derive(Default)]
pub(super) struct RecentRequests(AtomicU64);

/// The fields of [`RecentRequests`].
#[derive(Clone, Copy)]
struct PeriodCounts {
    /// The end of the current period, in shortest periods; wraps around.
    end: u16,
    /// The number of the current period; wraps around.
    number: u8,
    /// The current period is 2^scale shortest periods long.
    scale: u32,
    current: u32,
    previous: u32,
}

impl RecentRequests {
    /// Counts a request for about `patience_micros`.
    #[inline]
    pub(super) fn add(&self, now_micros: u64, patience_micros: u64) -> Period {
        let mut counts = self.load();
        // A period of minutes must not outlast the slow responses that it was made for.
        let is_too_long = 4 * patience_micros < 1 << (PERIOD_BITS + counts.scale);
        if counts.weights(now_micros).1 == 0 || is_too_long {
            counts = counts.advance(now_micros, patience_micros);
        }
        counts.current = (counts.current + 1).min(COUNT_MAX);
        self.store(counts);
        Period(counts.number)
    }

    /// Removes a request, unless it is too old to count.
    #[inline]
    pub(super) fn remove(&self, period: Period) {
        let mut counts = self.load();
        match counts.number.wrapping_sub(period.0) {
            0 => counts.current = counts.current.saturating_sub(1),
            1 => counts.previous = counts.previous.saturating_sub(1),
            _ => return,
        }
        self.store(counts);
    }

    /// Returns the sum of the weights of the requests.
    #[inline]
    pub(super) fn weight(&self, now_micros: u64) -> u32 {
        let counts = self.load();
        if counts.current | counts.previous == 0 {
            return 0;
        }
        let (current, previous) = counts.weights(now_micros);
        counts.current * current + counts.previous * previous
    }

    #[inline]
    fn load(&self) -> PeriodCounts {
        let word = self.0.load(Relaxed);
        PeriodCounts {
            end: word as u16,
            number: (word >> 16) as u8,
            scale: (word >> 24) as u32 & 0xf,
            current: (word >> 28) as u32 & COUNT_MAX,
            previous: (word >> 46) as u32,
        }
    }

    #[inline]
    fn store(&self, counts: PeriodCounts) {
        let word = u64::from(counts.end)
            | u64::from(counts.number) << 16
            | u64::from(counts.scale) << 24
            | u64::from(counts.current) << 28
            | u64::from(counts.previous) << 46;
        self.0.store(word, Relaxed);
    }
}

impl PeriodCounts {
    /// Returns the weights of a request of the current and of the previous period. The second is 0
    /// exactly if the current period is over.
    #[inline]
    fn weights(self, now_micros: u64) -> (u32, u32) {
        const LENGTH: i32 = WHOLE.cast_signed();
        // With both times in the upper bits, the difference wraps around as they do.
        let end = u32::from(self.end) << 16;
        let now = (now_micros >> (PERIOD_BITS - 16)) as u32;
        let left = end.wrapping_sub(now).wrapping_sub(1).cast_signed();
        let left = (left >> (16 - WEIGHT_BITS + self.scale)) + 1;
        if left > 2 * LENGTH {
            // The clock was set back.
            return (0, 0);
        }
        let weight = |left: i32| left.clamp(0, LENGTH).cast_unsigned();
        (weight(left + LENGTH), weight(left))
    }

    /// Begins the period that contains `now_micros`.
    #[cold]
    fn advance(self, now_micros: u64, patience_micros: u64) -> PeriodCounts {
        let periods = (patience_micros + patience_micros / 2) >> PERIOD_BITS;
        let scale = periods.max(1).ilog2().min(SCALE_MAX);
        let is_next = self.weights(now_micros).0 > 0;
        PeriodCounts {
            end: (((now_micros >> (PERIOD_BITS + scale)) + 1) << scale) as u16,
            number: self.number.wrapping_add(if is_next { 1 } else { 2 }),
            scale,
            current: 0,
            previous: if is_next { self.current } else { 0 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: u64 = 1 << PERIOD_BITS;

    #[test]
    fn request_fades_during_the_next_period() {
        // The last start is just before the end of a period wraps around.
        for (start, length) in [
            (0, PERIOD),
            (64 * PERIOD, 8 * PERIOD),
            (0xffff * PERIOD, PERIOD),
        ] {
            let recent = RecentRequests::default();
            recent.add(start + length / 2, length);
            let weights = [2, 4, 5, 6, 8, 400].map(|at| recent.weight(start + at * length / 4));
            assert_eq!(weights, [256, 256, 192, 128, 0, 0], "{start}");
        }
    }

    #[test]
    fn end_of_a_request_removes_it_only_from_its_own_period() {
        let recent = RecentRequests::default();
        let [old, previous, current] = [1, 2, 3].map(|at| recent.add(at * PERIOD, PERIOD));
        let now = 3 * PERIOD + PERIOD / 2;
        let weights = [old, previous, current].map(|period| {
            recent.remove(period);
            recent.weight(now)
        });
        assert_eq!(weights, [384, 256, 0]);

        let before_pause = recent.add(now, PERIOD);
        recent.add(10 * PERIOD, PERIOD);
        recent.add(11 * PERIOD, PERIOD);
        recent.remove(before_pause);
        assert_eq!(recent.weight(11 * PERIOD), 2 * WHOLE);
    }

    #[test]
    fn long_period_ends_when_patience_falls() {
        let recent = RecentRequests::default();
        recent.add(0, 512 * PERIOD);
        recent.add(PERIOD, PERIOD);
        assert_eq!(recent.weight(3 * PERIOD), 0);
    }

    #[test]
    fn clock_that_lags_or_is_set_back_does_no_harm() {
        let recent = RecentRequests::default();
        recent.add(5000 * PERIOD, PERIOD);
        assert_eq!(recent.weight(5000 * PERIOD - 3000), WHOLE);
        recent.add(1000 * PERIOD, PERIOD);
        assert_eq!(recent.weight(1000 * PERIOD), WHOLE);
        assert_eq!(recent.weight(1002 * PERIOD), 0);
    }
}
