//! Dynamic weights: shares of the configured weights that follow the performance of backends.
//!
//! A policy that uses only weights sends a slow backend as many requests as a fast one, until the
//! slow one is full. So each backend has a cost: its response time multiplied by its requests in
//! flight plus one. Once per interval the cost is compared with the mean of the group, and the
//! backend's share is adjusted to bring the costs closer together.
//!
//! A step has its full effect only when earlier requests have ended, so steps are small. Larger
//! steps oscillate: with steps of up to a tenth that cover half of the way to equal costs,
//! benches/scenarios/weights.toml has a p99 of 860 ms instead of 505 ms. Differences within the
//! noise change nothing, and the largest share in a group is always the whole weight. A backend
//! without responses gets a larger share, because otherwise it could never show that it has
//! recovered.
//!
//! Rejected: throughput divided by utilisation, as in gRPC, because backends would have to report
//! their utilisation.

/// The minimum share, in percent: enough to measure the backend.
const LEAST: f64 = 5.0;

/// The largest step, as a part of the share.
const STEP_MAX: f64 = 0.05;

/// The part of the way to equal costs that a step covers, unless it is cut to [`STEP_MAX`].
const PULL: f64 = 0.25;

/// A cost within this fraction of the mean counts as equal to the mean.
const NOISE: f64 = 0.15;

/// The weight of one interval in the moving average of costs.
const SEEN_SHARE: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DynamicWeight {
    percent: f64,
    /// The cost of sending the backend one more request; `None` without responses.
    cost: Option<f64>,
}

impl Default for DynamicWeight {
    fn default() -> Self {
        DynamicWeight {
            percent: 100.0,
            cost: None,
        }
    }
}

impl DynamicWeight {
    /// Returns the backend's share of the configured weight, in percent from 5 to 100.
    #[must_use]
    pub fn percent(self) -> u8 {
        self.percent.round() as u8
    }

    /// Records an interval: the mean response time, if there is one, and the requests in flight.
    pub fn see(&mut self, took_micros: Option<f64>, under_way: u32) {
        self.cost = took_micros.map(|took| {
            let cost = took * (f64::from(under_way) + 1.0);
            let held = self.cost.unwrap_or(cost);
            held + (cost - held) * SEEN_SHARE
        });
    }

    fn moved(self, mean: f64) -> f64 {
        let factor = match self.cost {
            None => 1.0 + STEP_MAX,
            Some(cost) if (cost / mean - 1.0).abs() < NOISE => 1.0,
            Some(cost) => (mean / cost)
                .powf(PULL)
                .clamp(1.0 - STEP_MAX, 1.0 + STEP_MAX),
        };
        self.percent * factor
    }
}

/// Moves the shares of a group by one step.
pub fn balance(portions: &mut [DynamicWeight]) {
    let known = portions
        .iter()
        .filter_map(|one| Some((one.percent, one.cost?)));
    let (sum, all) = known.fold((0.0, 0.0), |(sum, all), (percent, cost)| {
        (sum + percent * cost, all + percent)
    });
    // Without any responses there is nothing to compare with.
    let mean = sum / all;
    if !mean.is_normal() {
        return;
    }
    let moved: Vec<f64> = portions.iter().map(|one| one.moved(mean)).collect();
    let largest = moved.iter().copied().fold(LEAST, f64::max);
    for (portion, moved) in portions.iter_mut().zip(moved) {
        portion.percent = (moved / largest * 100.0).clamp(LEAST, 100.0);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Simulates backends whose responses take longer the closer they are to their capacity.
    fn run(speeds: &[f64], steps: usize) -> Vec<DynamicWeight> {
        let mut portions = vec![DynamicWeight::default(); speeds.len()];
        for _ in 0..steps {
            let all: f64 = portions.iter().map(|one| one.percent).sum();
            for (portion, speed) in portions.iter_mut().zip(speeds) {
                let load = portion.percent / all * speeds.len() as f64;
                portion.see(Some(1000.0 * load / speed), 0);
            }
            balance(&mut portions);
        }
        portions
    }

    #[test]
    fn shares_converge_to_the_speed_of_backends() {
        let portions = run(&[1.0, 0.5, 0.25], 300);
        let percents: Vec<u8> = portions.iter().map(|one| one.percent()).collect();
        assert_eq!(percents[0], 100);
        assert!((40..=60).contains(&percents[1]), "{percents:?}");
        assert!((20..=32).contains(&percents[2]), "{percents:?}");
    }

    #[test]
    fn differences_within_the_noise_change_no_share() {
        let portions = run(&[1.0, 0.95, 1.05], 50);
        assert!(
            portions.iter().all(|one| one.percent() == 100),
            "{portions:?}"
        );
    }

    #[test]
    fn backend_without_responses_regains_its_share_unless_all_are_silent() {
        let mut portions = run(&[1.0, 0.05], 200);
        assert!(portions[1].percent() <= 10, "{portions:?}");
        for _ in 0..80 {
            portions[0].see(Some(1000.0), 0);
            portions[1].see(None, 0);
            balance(&mut portions);
        }
        assert_eq!(portions[1].percent(), 100);
        let before = portions.clone();
        portions.iter_mut().for_each(|one| one.see(None, 3));
        balance(&mut portions);
        let percents =
            |all: &[DynamicWeight]| all.iter().map(|one| one.percent()).collect::<Vec<_>>();
        assert_eq!(percents(&portions), percents(&before));
    }

    proptest! {
        #[test]
        fn steps_are_bounded_and_one_backend_keeps_its_whole_weight(
            seen in proptest::collection::vec(
                (any::<Option<u32>>(), any::<u32>(), 5_u8..=100),
                1..20,
            ),
        ) {
            let portion = |(took, under_way, percent): (Option<u32>, u32, u8)| {
                let mut portion = DynamicWeight { percent: f64::from(percent), cost: None };
                portion.see(took.map(f64::from), under_way);
                portion
            };
            let mut portions: Vec<DynamicWeight> = seen.into_iter().map(portion).collect();
            portions[0].percent = 100.0;
            let before = portions.clone();
            balance(&mut portions);
            prop_assert!(portions.iter().any(|one| one.percent() == 100));
            for (one, before) in portions.iter().zip(before) {
                let ratio = one.percent / before.percent;
                prop_assert!(one.percent >= LEAST && one.percent <= 100.0);
                prop_assert!((0.9..=1.11).contains(&ratio), "{ratio}");
            }
        }
    }
}
