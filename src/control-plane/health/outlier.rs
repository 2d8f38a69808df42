//! Finds backends that differ from the rest of their group, by comparing exact counts of one
//! interval.
//!
//! The success rate is evaluated as in Envoy: a backend is an outlier if its rate is more than some
//! standard deviations below the mean of the group. Only backends with enough requests are
//! compared, and only if there are enough of them. Only the counts of one interval are used,
//! because a decaying mean would hide a short burst.

use weir_config::Outlier;

/// The counts of one backend in one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct BackendSample {
    /// Requests that ended.
    pub requests: u64,
    /// Requests that failed.
    pub failures: u64,
    /// Mean response time in microseconds, if one was measured.
    pub latency_micros: Option<f64>,
}

/// A success rate is an outlier only if this share of the requests has failed, too: if the other
/// backends have no failures, a single one is many deviations off.
const FAILED_SHARE_MIN: f64 = 0.1;

/// Returns the positions of the outliers of a group, the worst first.
#[must_use]
pub fn outliers(samples: &[BackendSample], rules: &Outlier) -> Vec<usize> {
    let mut rates: Vec<(usize, f64)> = samples
        .iter()
        .enumerate()
        .filter(|(_, sample)| sample.requests >= u64::from(rules.success_rate_request_volume))
        .map(|(at, sample)| (at, rate(sample)))
        .collect();
    if !may_find(rules, rates.len()) {
        return Vec::new();
    }
    let (mean, deviation) = spread(&rates);
    let factor = f64::from(rules.success_rate_stdev_factor) / 1000.0;
    let floor = (mean - factor * deviation).min(1.0 - FAILED_SHARE_MIN);
    rates.retain(|(_, rate)| *rate < floor);
    rates.sort_by(|a, b| a.1.total_cmp(&b.1));
    rates.into_iter().map(|(at, _)| at).collect()
}

/// True if a group of this size can have outliers: the rule is on, and there is enough to compare.
#[must_use]
pub fn may_find(rules: &Outlier, members: usize) -> bool {
    rules.success_rate_stdev_factor > 0 && members >= rules.success_rate_minimum_hosts as usize
}

fn rate(sample: &BackendSample) -> f64 {
    let failed = sample.failures.min(sample.requests) as f64;
    1.0 - failed / sample.requests.max(1) as f64
}

/// Returns the mean and the population standard deviation.
fn spread(figures: &[(usize, f64)]) -> (f64, f64) {
    let count = figures.len().max(1) as f64;
    let mean = figures.iter().map(|(_, figure)| figure).sum::<f64>() / count;
    let squares = figures.iter().map(|(_, figure)| (figure - mean).powi(2));
    (mean, (squares.sum::<f64>() / count).sqrt())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn samples(failures: &[u64]) -> Vec<BackendSample> {
        let sample = |failures: &u64| BackendSample {
            requests: 100,
            failures: *failures,
            latency_micros: None,
        };
        failures.iter().map(sample).collect()
    }

    #[test]
    fn outlier_is_found_only_among_enough_backends_and_requests() {
        let found = outliers(&samples(&[1, 0, 50, 1, 0]), &Outlier::default());
        assert_eq!(found, [2]);
        assert_eq!(
            outliers(&samples(&[0, 50, 0, 0]), &Outlier::default()),
            [0_usize; 0]
        );
        let mut few = samples(&[1, 0, 50, 1, 0]);
        few[4].requests = 99;
        assert_eq!(
            outliers(&few, &Outlier::default()),
            [0_usize; 0],
            "one has too few requests"
        );
    }

    #[test]
    fn groups_too_small_to_compare_have_no_outliers() {
        let found = |members: usize| {
            let mut failures = vec![0; members];
            failures.iter_mut().take(1).for_each(|first| *first = 90);
            outliers(&samples(&failures), &Outlier::default())
        };
        for members in 0..10 {
            let may = may_find(&Outlier::default(), members);
            assert_eq!(may, members >= 5);
            assert!(may || found(members).is_empty());
        }
    }

    #[test]
    fn equal_failure_rates_have_no_outliers() {
        assert_eq!(
            outliers(&samples(&[60; 10]), &Outlier::default()),
            [0_usize; 0]
        );
        assert_eq!(
            outliers(&samples(&[0; 10]), &Outlier::default()),
            [0_usize; 0]
        );
    }

    proptest! {
        #[test]
        fn every_outlier_failed_more_often_than_all_other_backends(
            failures in prop::collection::vec(0_u64..=100, 0..40),
        ) {
            let out = outliers(&samples(&failures), &Outlier::default());
            let best_out = out.iter().map(|at| failures[*at]).min();
            let kept = (0..failures.len()).filter(|at| !out.contains(at));
            let worst_in = kept.map(|at| failures[at]).max();
            if let (Some(out), Some(kept)) = (best_out, worst_in) {
                prop_assert!(out > kept);
            }
            prop_assert!(out.len() * 2 <= failures.len(), "never more than half of them");
        }
    }
}
