//! How many requests a URL class usually gets. That tells a flood from slower backends.
//!
//! A flood may go on for many seconds before any response is late. So a request counts as usual
//! only after a lag, and none counts while the backends may be behind.
//!
//! Rejected: counting responses, which misses URLs whose clients always leave; and sampling at
//! fixed intervals, which misses the bursts of browsers. Both would later look like floods.

use std::ops::Range;

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};

/// A request begins to count after about this many seconds, and then counts for about as long.
const LAG: f32 = 90.0;

/// For the current rate, a request counts less by a factor of e after this many seconds.
const CURRENT_MEMORY: f32 = 10.0;

/// A surge has this many times the usual rate, which retries alone do not reach.
const SURGE_FACTOR: f32 = 4.0;

/// About this many requests a second are sampled, which bounds the writes that workers share.
const SAMPLE_RATE: f32 = 30.0;

#[derive(Default)]
pub(super) struct UsualRate {
    requests: LaggedSum,
    /// The latest requests, even if the backends were behind.
    current: AtomicF32,
    updated: AtomicStamp,
}

/// The time that the usual rates of a group cover. A new class has had no requests for all of it.
#[derive(Default)]
pub(super) struct CountedTime {
    seconds: LaggedSum,
    updated: AtomicStamp,
}

/// A sum that passes through two exponential filters.
#[derive(Default)]
struct LaggedSum {
    recent: AtomicF32,
    usual: AtomicF32,
}

impl UsualRate {
    /// Counts a request, and the `time` since the last one, unless the group `is_behind`.
    #[inline]
    pub(super) fn count(
        &self,
        time: &CountedTime,
        is_behind: impl FnOnce() -> bool,
        now_micros: u64,
    ) {
        let now = MilliStamp::from_micros(now_micros);
        // After a flood, the next sample could otherwise take minutes.
        let weight = if self.updated.age(now) < 1000 {
            (self.current.get() * (1.0 / CURRENT_MEMORY / SAMPLE_RATE)).max(1.0)
        } else {
            1.0
        };
        // Fibonacci hashing makes the time random enough.
        let random = (now_micros.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32;
        if random as f32 * weight <= u32::MAX as f32 {
            self.add_sample(weight, time, is_behind(), now);
        }
    }

    /// Returns the requests of about the last [`CURRENT_MEMORY`].
    pub(super) fn current(&self, now: MilliStamp) -> f32 {
        self.current.get() * (-idle_seconds(&self.updated, now) / CURRENT_MEMORY).exp()
    }

    /// Returns the requests a second over these `seconds`. Few requests give a wide range.
    pub(super) fn per_second(&self, seconds: f32, now: MilliStamp) -> Range<f32> {
        // The square root of a Poisson count has this standard deviation.
        const DEVIATION: f32 = 0.5;
        let root = self
            .requests
            .usual_after(idle_seconds(&self.updated, now))
            .sqrt();
        let least = (root - DEVIATION).max(0.0);
        least.powi(2) / seconds..(root + DEVIATION).powi(2) / seconds
    }

    /// Reports whether the current rate is far above the usual one over these `seconds`.
    pub(super) fn is_surging(&self, seconds: f32, now: MilliStamp) -> bool {
        // Fewer requests may be those of a single page.
        const REQUESTS_MIN: f32 = 5.0;
        let usual = self.per_second(seconds, now).end * CURRENT_MEMORY;
        self.current(now) > REQUESTS_MIN.max(SURGE_FACTOR * usual)
    }

    pub(super) fn start_over(&self) {
        self.requests.recent.set(0.0);
        self.requests.usual.set(0.0);
        self.current.set(0.0);
    }

    #[cold]
    fn add_sample(&self, weight: f32, time: &CountedTime, is_behind: bool, now: MilliStamp) {
        let idle = idle_seconds(&self.updated, now);
        let elapsed = idle_seconds(&time.updated, now);
        time.updated.renew(now, 1);
        self.current.set(self.current(now) + weight);
        self.updated.renew(now, 1);
        if !is_behind {
            self.requests.add(weight, idle);
            time.seconds.add(elapsed.min(LAG), elapsed);
        }
    }
}

impl CountedTime {
    /// Returns `None` in the first ten seconds or so.
    pub(super) fn seconds(&self) -> Option<f32> {
        Some(self.seconds.usual.get()).filter(|seconds| *seconds >= 0.5)
    }
}

fn idle_seconds(updated: &AtomicStamp, now: MilliStamp) -> f32 {
    match updated.get() {
        MilliStamp::NEVER => 0.0,
        updated => updated.age(now) as f32 / 1000.0,
    }
}

impl LaggedSum {
    /// Lets these `seconds` pass, and then adds an `amount`.
    fn add(&self, amount: f32, seconds: f32) {
        self.usual.set(self.usual_after(seconds));
        self.recent
            .set(self.recent.get() * (-seconds / LAG).exp() + amount);
    }

    fn usual_after(&self, seconds: f32) -> f32 {
        let lags = seconds / LAG;
        (self.usual.get() + self.recent.get() * lags) * (-lags).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a `burst` of requests at this `interval` for the `period`, and returns the usual rate.
    fn send(
        (rate, time): &(UsualRate, CountedTime),
        burst: u32,
        interval: usize,
        period: Range<u64>,
        is_behind: bool,
    ) -> f32 {
        for micros in (period.start * 1_000_000..period.end * 1_000_000).step_by(interval) {
            (0..burst).for_each(|_| rate.count(time, || is_behind, micros));
        }
        rate.per_second(
            time.seconds().unwrap(),
            MilliStamp::from_micros(period.end * 1_000_000),
        )
        .end
    }

    #[test]
    fn low_high_and_bursty_rates_are_measured() {
        for (burst, interval, expected) in
            [(1, 500_000, 2.0), (20, 200_000, 100.0), (3, 1000, 3000.0)]
        {
            let usual = send(&Default::default(), burst, interval, 1..200, false);
            assert!((0.85..1.2).contains(&(usual / expected)), "{usual}");
        }
    }

    #[test]
    fn flood_does_not_become_usual() {
        let rate = Default::default();
        send(&rate, 1, 100_000, 1..300, false);
        send(&rate, 10, 100_000, 300..315, false);
        let usual = send(&rate, 10, 100_000, 315..600, true);
        assert!((10.0..13.0).contains(&usual), "{usual}");
    }

    #[test]
    fn surge_is_seen_while_the_backends_are_behind_and_ends_with_the_flood() {
        let rate = Default::default();
        for (burst, period, is_surging) in [
            (1, 1..300, false),
            (3, 300..340, false),
            (200, 340..345, true),
            (1, 345..400, false),
        ] {
            let now = MilliStamp::from_micros(period.end * 1_000_000);
            send(&rate, burst, 100_000, period.clone(), period.start > 1);
            let seconds = rate.1.seconds().unwrap();
            assert_eq!(rate.0.is_surging(seconds, now), is_surging, "{period:?}");
        }
    }
}
