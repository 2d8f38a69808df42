//! How many requests a URL class has had over the last half hour. The adaptive limit begins with
//! that if its group gets the key in the middle of an incident.
//!
//! Rejected: counting responses, which misses URLs whose clients always leave; and sampling at
//! fixed intervals, which misses the bursts of browsers. Both would later look like floods.

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};

/// A request begins to count after about this many seconds, and then counts for about as long.
const LAG: f32 = 600.0;

/// For the current rate, a request counts less by a factor of e after this many seconds.
const CURRENT_MEMORY: f32 = 10.0;

/// About this many requests a second are sampled, which bounds the writes that workers share.
const SAMPLE_RATE: f32 = 30.0;

#[derive(Default)]
pub(super) struct UsualRate {
    requests: LaggedSum,
    /// The latest requests.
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
    /// Counts a request, and the `time` since the last one.
    #[inline]
    pub(super) fn count(&self, time: &CountedTime, now_micros: u64) {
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
            self.add_sample(weight, time, now);
        }
    }

    /// Returns the requests of about the last [`CURRENT_MEMORY`].
    fn current(&self, now: MilliStamp) -> f32 {
        self.current.get() * (-idle_seconds(&self.updated, now) / CURRENT_MEMORY).exp()
    }

    /// Returns the requests a second; `None` in the first ten seconds or so.
    pub(super) fn per_second(&self, time: &CountedTime, now: MilliStamp) -> Option<f32> {
        let seconds = time.seconds.usual.get();
        (seconds * LAG >= 50.0)
            .then(|| self.requests.usual_after(idle_seconds(&self.updated, now)) / seconds)
    }

    pub(super) fn start_over(&self) {
        self.requests.recent.set(0.0);
        self.requests.usual.set(0.0);
        self.current.set(0.0);
    }

    #[cold]
    fn add_sample(&self, weight: f32, time: &CountedTime, now: MilliStamp) {
        let idle = idle_seconds(&self.updated, now);
        let elapsed = idle_seconds(&time.updated, now);
        time.updated.renew(now, 1);
        self.current.set(self.current(now) + weight);
        self.updated.renew(now, 1);
        self.requests.add(weight, idle);
        time.seconds.add(elapsed.min(LAG), elapsed);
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
    use std::ops::Range;

    use super::*;

    /// Sends a `burst` of requests at this `interval` for the `period`, and returns the usual rate.
    fn send(
        (rate, time): &(UsualRate, CountedTime),
        burst: u32,
        interval: usize,
        period: Range<u64>,
    ) -> f32 {
        for micros in (period.start * 1_000_000..period.end * 1_000_000).step_by(interval) {
            (0..burst).for_each(|_| rate.count(time, micros));
        }
        rate.per_second(time, MilliStamp::from_micros(period.end * 1_000_000))
            .unwrap()
    }

    #[test]
    fn low_high_and_bursty_rates_are_measured() {
        for (burst, interval, expected) in
            [(1, 500_000, 2.0), (20, 200_000, 100.0), (3, 1000, 3000.0)]
        {
            let usual = send(&Default::default(), burst, interval, 1..200);
            assert!((0.85..1.2).contains(&(usual / expected)), "{usual}");
        }
    }

    #[test]
    fn flood_of_three_minutes_hardly_counts() {
        let rate = Default::default();
        send(&rate, 1, 500_000, 1..3600);
        let usual = send(&rate, 10, 500_000, 3600..3780);
        assert!((2.0..3.0).contains(&usual), "{usual}");
    }
}
