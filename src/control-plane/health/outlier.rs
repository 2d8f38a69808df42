//! Finds backends that differ from the rest of their group, by comparing exact counts of one
//! interval.
//!
//! The success rate is evaluated as in Envoy: a backend is an outlier if its rate is more than some
//! standard deviations below the mean of the group. Only backends with enough requests are
//! compared, and only if there are enough of them. Failure percentage and latency can be evaluated
//! too; both are off by default. Only the counts of one interval are used, because a decaying mean
//! would hide a short burst.

use strum::IntoStaticStr;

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

/// The minimum data that a comparison needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MinimumData {
    /// Minimum number of backends with enough requests; with fewer, no backend is evaluated.
    pub hosts: u32,
    /// Minimum number of requests for a backend to be compared.
    pub requests: u32,
}

/// The rules of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OutlierRules {
    /// A backend is an outlier this many standard deviations below the mean success rate.
    pub success_rate: Option<(f64, MinimumData)>,
    /// A backend is an outlier if this percentage of its requests failed.
    pub failure_percentage: Option<(u32, MinimumData)>,
    /// A backend is an outlier this many standard deviations above the mean latency.
    pub latency: Option<(f64, MinimumData)>,
}

/// The rule by which a backend is an outlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Deviation {
    /// Too many of the backend's requests failed.
    FailurePercentage,
    /// The backend is much slower than the others.
    Latency,
    /// The backend fails more often than the others.
    SuccessRate,
}

impl Deviation {
    /// Returns the label in reasons and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A success rate is an outlier only if this share of the requests has failed, too: if the other
/// backends have no failures, a single one is many deviations off.
const FAILED_SHARE_MIN: f64 = 0.1;

/// A latency is an outlier only if it is also this many times the mean of the others: among
/// backends that all respond in 1.0 ms, one with 1.1 ms is many deviations off and does no harm.
const LATENCY_TIMES_MIN: f64 = 2.0;

/// Returns the outliers of a group, each once, the worst of each rule first.
#[must_use]
pub fn outliers(samples: &[BackendSample], rules: &OutlierRules) -> Vec<(usize, Deviation)> {
    let mut found = Vec::new();
    if let Some((factor, enough)) = rules.success_rate {
        let rates = known(samples, enough, |sample| Some(rate(sample)));
        let (mean, deviation) = spread(&rates);
        let floor = (mean - factor * deviation).min(1.0 - FAILED_SHARE_MIN);
        add(&mut found, &rates, Deviation::SuccessRate, |rate| {
            floor - rate
        });
    }
    if let Some((percent, enough)) = rules.failure_percentage {
        let rates = known(samples, enough, |sample| Some(rate(sample)));
        let floor = 1.0 - f64::from(percent) / 100.0;
        // A backend whose failures equal the threshold is an outlier too, so the result must be
        // above 0.
        add(&mut found, &rates, Deviation::FailurePercentage, |rate| {
            floor - rate + f64::EPSILON
        });
    }
    if let Some((factor, enough)) = rules.latency {
        let times = known(samples, enough, |sample| sample.latency_micros);
        let (mean, deviation) = spread(&times);
        // The latency is also compared with the mean of the other backends, which it has not raised
        // itself.
        let count = times.len() as f64;
        add(&mut found, &times, Deviation::Latency, |time| {
            let others = (mean * count - time) / (count - 1.0).max(1.0);
            let much = time - LATENCY_TIMES_MIN * others;
            (time - mean - factor * deviation).min(much)
        });
    }
    found
}

/// True if a group of this size can have outliers: a rule is on, and there is enough to compare.
#[must_use]
pub fn may_find(rules: &OutlierRules, members: usize) -> bool {
    let enough = [
        rules.success_rate.map(|(_, enough)| enough),
        rules.failure_percentage.map(|(_, enough)| enough),
        rules.latency.map(|(_, enough)| enough),
    ];
    let mut hosts = enough.into_iter().flatten().map(|enough| enough.hosts);
    hosts.any(|hosts| members >= hosts.max(1) as usize)
}

fn rate(sample: &BackendSample) -> f64 {
    let failed = sample.failures.min(sample.requests) as f64;
    1.0 - failed / sample.requests.max(1) as f64
}

/// Returns the figures of the backends that have enough requests, or none if there are too few such
/// backends.
fn known(
    samples: &[BackendSample],
    enough: MinimumData,
    figure: impl Fn(&BackendSample) -> Option<f64>,
) -> Vec<(usize, f64)> {
    let busy = samples
        .iter()
        .enumerate()
        .filter(|(_, sample)| sample.requests > 0 && sample.requests >= u64::from(enough.requests));
    let known: Vec<_> = busy
        .filter_map(|(at, sample)| Some((at, figure(sample)?)))
        .collect();
    if known.len() >= enough.hosts as usize {
        known
    } else {
        Vec::new()
    }
}

/// Returns the mean and the population standard deviation.
fn spread(figures: &[(usize, f64)]) -> (f64, f64) {
    let count = figures.len().max(1) as f64;
    let mean = figures.iter().map(|(_, figure)| figure).sum::<f64>() / count;
    let squares = figures.iter().map(|(_, figure)| (figure - mean).powi(2));
    (mean, (squares.sum::<f64>() / count).sqrt())
}

fn add(
    found: &mut Vec<(usize, Deviation)>,
    figures: &[(usize, f64)],
    deviation: Deviation,
    over: impl Fn(f64) -> f64,
) {
    let mut worst: Vec<(usize, f64)> = figures
        .iter()
        .map(|(at, figure)| (*at, over(*figure)))
        .filter(|(_, over)| *over > 0.0)
        .collect();
    worst.sort_by(|a, b| b.1.total_cmp(&a.1));
    for (at, _) in worst {
        if found.iter().all(|(known, _)| *known != at) {
            found.push((at, deviation));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ENOUGH: MinimumData = MinimumData {
        hosts: 5,
        requests: 100,
    };

    const SUCCESS_RATE: OutlierRules = OutlierRules {
        success_rate: Some((1.9, ENOUGH)),
        failure_percentage: None,
        latency: None,
    };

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
        let found = outliers(&samples(&[1, 0, 50, 1, 0]), &SUCCESS_RATE);
        assert_eq!(found, [(2, Deviation::SuccessRate)]);
        assert_eq!(outliers(&samples(&[0, 50, 0, 0]), &SUCCESS_RATE), []);
        let mut few = samples(&[1, 0, 50, 1, 0]);
        few[4].requests = 99;
        assert_eq!(
            outliers(&few, &SUCCESS_RATE),
            [],
            "one has too few requests"
        );
    }

    #[test]
    fn groups_too_small_to_compare_have_no_outliers() {
        let found = |members: usize| {
            let mut failures = vec![0; members];
            failures.iter_mut().take(1).for_each(|first| *first = 90);
            outliers(&samples(&failures), &SUCCESS_RATE)
        };
        for members in 0..10 {
            let may = may_find(&SUCCESS_RATE, members);
            assert_eq!(may, members >= 5);
            assert!(may || found(members).is_empty());
        }
        assert!(!may_find(&OutlierRules::default(), 1000));
    }

    #[test]
    fn equal_failure_rates_have_no_outliers() {
        assert_eq!(outliers(&samples(&[60; 10]), &SUCCESS_RATE), []);
        assert_eq!(outliers(&samples(&[0; 10]), &SUCCESS_RATE), []);
    }

    #[test]
    fn failure_percentage_is_judged_without_comparison() {
        let rules = OutlierRules {
            failure_percentage: Some((85, ENOUGH)),
            ..OutlierRules::default()
        };
        let found = outliers(&samples(&[85, 90, 84, 0, 100]), &rules);
        let places: Vec<usize> = found.iter().map(|(at, _)| *at).collect();
        assert_eq!(places, [4, 1, 0], "the worst first");
    }

    #[test]
    fn latency_outlier_must_be_far_off_and_twice_the_mean() {
        let rules = OutlierRules {
            latency: Some((1.9, ENOUGH)),
            ..OutlierRules::default()
        };
        let times = |times: [f64; 6]| {
            let sample = |time| BackendSample {
                requests: 100,
                failures: 0,
                latency_micros: Some(time),
            };
            outliers(&times.map(sample), &rules)
        };
        let slow = times([1000.0, 900.0, 1100.0, 9000.0, 1000.0, 950.0]);
        assert_eq!(slow, [(3, Deviation::Latency)]);
        assert_eq!(times([1000.0, 1000.0, 1000.0, 1100.0, 1000.0, 1000.0]), []);
    }

    proptest! {
        #[test]
        fn every_outlier_failed_more_often_than_all_other_backends(
            failures in prop::collection::vec(0_u64..=100, 0..40),
        ) {
            let found = outliers(&samples(&failures), &SUCCESS_RATE);
            let out: Vec<usize> = found.iter().map(|(at, _)| *at).collect();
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
