//! The schedule of load probes: how many are due, and which backends they go to.
//!
//! The number of probes is proportional to the number of requests, which use their results. A
//! minimum rate keeps results available for requests that arrive after a pause. A maximum rate
//! exists because one thread sends all probes. All backends are probed in turn, in an order that is
//! shuffled for each round. This is sampling without replacement, and keeps the oldest result as
//! recent as possible. Prequal draws a new sample for each probe, and so leaves some backends
//! unprobed by chance.

use super::Moment;

/// Lowest rate, in probes a second.
const RATE_LEAST: f64 = 10.0;

/// Largest backlog of overdue probes, in seconds at the highest rate; the rest is dropped.
const LATE_MAX: f64 = 0.1;

#[derive(Clone, Debug, Default)]
pub struct LoadProbeSchedule {
    per_request: f64,
    rate_max: f64,
    /// Number of probes that are due, including a fraction of the next.
    credit: f64,
    /// The total number of requests at the last call of `due`, and the time of that call.
    looked: Option<(u64, Moment)>,
    order: Vec<u32>,
    at: usize,
}

impl LoadProbeSchedule {
    /// Creates a schedule with this many probes for each request, and at most `rate_max` a second.
    #[must_use]
    pub fn new(per_request: f64, rate_max: f64) -> LoadProbeSchedule {
        LoadProbeSchedule {
            per_request,
            rate_max: rate_max.max(RATE_LEAST),
            ..LoadProbeSchedule::default()
        }
    }

    /// Returns how many probes are due, after `requests` requests in total.
    pub fn due(&mut self, requests: u64, now: Moment) -> u32 {
        let Some((before, then)) = self.looked.replace((requests, now)) else {
            return 0;
        };
        let passed = now.saturating_sub(then).as_secs_f64();
        let more = requests.wrapping_sub(before) as f64 * self.per_request;
        self.credit += more.clamp(passed * RATE_LEAST, passed * self.rate_max);
        self.credit = self.credit.min((self.rate_max * LATE_MAX).max(1.0));
        let due = self.credit.floor();
        self.credit -= due;
        due as u32
    }

    /// Returns the next of `count` backends to probe; `draw` returns 64 random bits.
    pub fn next(&mut self, count: usize, mut draw: impl FnMut() -> u64) -> Option<u32> {
        if self.order.len() != count || self.at >= self.order.len() {
            self.order.clear();
            self.order.extend((0_u32..).take(count));
            for left in (1..count).rev() {
                let other = (u128::from(draw()) * (left as u128 + 1)) >> 64;
                self.order.swap(left, other as usize);
            }
            self.at = 0;
        }
        let next = self.order.get(self.at).copied();
        self.at += 1;
        next
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    fn probes(asking: &mut LoadProbeSchedule, rate: u64, seconds: u64) -> u32 {
        let mut due = 0;
        let begun = asking.looked.map_or((0, Moment::ZERO), |looked| looked);
        for step in 0..=seconds * 100 {
            let now = begun.1 + Duration::from_millis(10 * step);
            due += asking.due(begun.0 + rate * step / 100, now);
        }
        due
    }

    #[test]
    fn probe_rate_follows_requests_within_its_limits() {
        for (per_request, rate, expected) in [
            (1.0, 300, 600),
            (0.5, 300, 300),
            (3.0, 300, 1000),
            (1.0, 0, 20),
        ] {
            let mut asking = LoadProbeSchedule::new(per_request, 500.0);
            let due = probes(&mut asking, rate, 2);
            let near = due.abs_diff(expected) <= 2;
            assert!(near, "{per_request} of {rate}: {due}, not {expected}");
        }
    }

    #[test]
    fn missed_probes_are_not_made_up_for() {
        let mut asking = LoadProbeSchedule::new(1.0, 1000.0);
        asking.due(0, Moment::ZERO);
        assert_eq!(asking.due(1_000_000, Duration::from_secs(60)), 100);
        assert_eq!(asking.due(1_000_001, Duration::from_secs(60)), 0);
    }

    #[test]
    fn each_backend_is_probed_once_per_round_in_a_new_order() {
        let mut asking = LoadProbeSchedule::new(1.0, 100.0);
        let mut state = 7_u64;
        let mut draw = || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            state
        };
        let mut round = |asking: &mut LoadProbeSchedule| -> Vec<u32> {
            (0..20).filter_map(|_| asking.next(20, &mut draw)).collect()
        };
        let (first, second) = (round(&mut asking), round(&mut asking));
        for one in [&first, &second] {
            assert_eq!(one.iter().collect::<BTreeSet<_>>().len(), 20, "{one:?}");
        }
        assert_ne!(first, second);
        // When the number of backends changes, a new round begins.
        let smaller: BTreeSet<u32> = (0..3).filter_map(|_| asking.next(3, || 1)).collect();
        assert_eq!(smaller, BTreeSet::from([0, 1, 2]));
        assert_eq!(asking.next(0, || 1), None);
    }
}
