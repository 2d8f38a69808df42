//! The retry budget of a node.
//!
//! A retry is an additional request: when everything fails, retries multiply the load of what is
//! failing. So each worker limits the retries that it starts for a group: over the last ten
//! seconds, counted in whole seconds, to a percentage of its requests for the group plus a floor
//! for quiet groups. Each worker has its own budget and its share of the floor, rounded up, so no
//! cache line is shared and no lock is taken; the limit of a node is the sum over its workers.
//!
//! Rejected: a token bucket. If its cap is low, the tokens of a busy second are lost before a
//! failure that needs them; if it is high, it permits a storm of retries long after the busy time.

use weir_base::time::sliding_counter::{SlidingCounter, WINDOW_SECONDS};
use weir_config::Retry;

/// The retries that one worker may start in a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryAllowance {
    /// Retries in percent of requests.
    pub percent: u32,
    /// Number of retries in addition to the percentage.
    pub floor: u32,
}

impl RetryAllowance {
    /// Returns the share of one of `workers` workers in the budget of a group.
    #[must_use]
    pub fn for_worker(retry: &Retry, workers: usize) -> RetryAllowance {
        let workers = u32::try_from(workers).unwrap_or(u32::MAX).max(1);
        RetryAllowance {
            percent: retry.budget_percent,
            floor: (retry.budget_floor * WINDOW_SECONDS as u32).div_ceil(workers),
        }
    }
}

/// The retry budget of one group on one worker.
#[derive(Clone, Debug, Default)]
pub struct RetryBudget(SlidingCounter);

/// The columns of the counter in [`RetryBudget`].
const REQUESTS: usize = 0;
const RETRIES: usize = 1;

impl RetryBudget {
    /// Counts a request.
    #[inline]
    pub fn enter(&mut self, second: u64) {
        self.0.add(second, REQUESTS, 1);
    }

    /// Returns whether the budget permits one more retry.
    #[must_use]
    pub fn has_left(&mut self, second: u64, allowance: RetryAllowance) -> bool {
        let sums = self.0.sums(second);
        let paid = sums[REQUESTS] * u64::from(allowance.percent) / 100;
        sums[RETRIES] < paid + u64::from(allowance.floor)
    }

    /// Charges a retry.
    pub(crate) fn charge(&mut self, second: u64) {
        self.0.add(second, RETRIES, 1);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn take(budget: &mut RetryBudget, second: u64, allowance: RetryAllowance) -> bool {
        let has_left = budget.has_left(second, allowance);
        if has_left {
            budget.charge(second);
        }
        has_left
    }

    const ENVOY: RetryAllowance = RetryAllowance {
        percent: 20,
        floor: 100,
    };

    proptest! {
        #[test]
        fn any_ten_seconds_keep_to_their_allowance(
            // For each step: seconds passed, requests, and retries attempted.
            seconds in proptest::collection::vec((0_u64..4, 0_u32..60, 0_u32..60), 1..60),
            percent in 0_u32..=100,
            floor in 0_u32..20,
        ) {
            let allowance = RetryAllowance { percent, floor };
            let mut budget = RetryBudget::default();
            let (mut now, mut seen) = (0, Vec::new());
            for (passed, requests, wishes) in seconds {
                now += passed;
                (0..requests).for_each(|_| budget.enter(now));
                let taken = (0..wishes).filter(|_| take(&mut budget, now, allowance));
                let taken = taken.count() as u64;
                seen.push((now, u64::from(requests), taken));
                let window = seen.iter().filter(|(at, ..)| at + 10 > now);
                let sums = window.fold((0, 0), |sum, seen| (sum.0 + seen.1, sum.1 + seen.2));
                let most = sums.0 * u64::from(percent) / 100 + u64::from(floor);
                prop_assert!(sums.1 <= most.max(sums.1 - taken), "{sums:?} {most}");
                let more_wished = taken < u64::from(wishes);
                prop_assert!(!more_wished || sums.1 >= most, "given up too early");
            }
        }
    }

    #[test]
    fn in_a_total_outage_attempts_are_a_fifth_more_than_requests() {
        let mut budget = RetryBudget::default();
        let (mut requests, mut attempts) = (0_u64, 0_u64);
        for second in 0..600 {
            for _ in 0..1000 {
                budget.enter(second);
                requests += 1;
                attempts += 1 + (0..2).filter(|_| take(&mut budget, second, ENVOY)).count() as u64;
            }
        }
        let most = requests * 12 / 10 + 10 * 600 + 100;
        assert!(
            attempts <= most && attempts > requests * 11 / 10,
            "{attempts}"
        );
    }

    #[test]
    fn floor_permits_retries_of_a_quiet_group_on_each_worker() {
        let retry = Retry::default();
        let shares =
            [1, 2, 3, 256].map(|workers| RetryAllowance::for_worker(&retry, workers).floor);
        assert_eq!(shares, [100, 50, 34, 1]);
        let mut budget = RetryBudget::default();
        let taken =
            |budget: &mut RetryBudget, now| (0..1000).filter(|_| take(budget, now, ENVOY)).count();
        assert_eq!(taken(&mut budget, 5), 100);
        assert_eq!(taken(&mut budget, 14), 0);
        assert_eq!(taken(&mut budget, 15), 100);
        assert_eq!(taken(&mut budget, 1_000_000), 100);
    }
}
