//! Least connections with learned weights, as by a multi-armed bandit: all it knows about a backend
//! is how its last requests went.
//!
//! Each response is a reward, the larger the shorter it took; a failure has a reward of 0. A reward
//! above the mean raises the weight of its backend by a factor, a reward below the mean lowers it.
//! As in EXP3 (Auer et al., 2002), a backend that is chosen less often learns more from each
//! response. Backends change, so old rewards count less and less. EXP3 also sends some requests at
//! random, to try all backends. Here a backend without requests has the least load, so it soon gets
//! one.
//!
//! A bandit looks for the best arm, but a backend becomes worse the more requests it gets. Even so,
//! the weights converge until all backends respond equally fast, also if several balancers learn
//! without knowing of each other (Kleinberg et al., 2009). EXP3 draws backends by these weights
//! alone. With equal backends, that causes a longer tail than round robin does: the weights are
//! never exact, and growing queues are noticed too late.

use super::Sight;
use crate::rng::Rng;

/// The step of a weight's logarithm for a reward of 1 above the mean.
const RATE: f64 = 0.1;

/// The share of a weight's logarithm that is forgotten with each response of its backend.
const FORGOTTEN: f64 = 0.02;

/// The step of a backend that is rarely chosen is multiplied by at most this.
const BOOST_MAX: f64 = 20.0;

/// The share of a new response in the means over all responses.
const MEAN_SHARE: f64 = 0.001;

/// The weights that one balancer has learned.
pub(super) struct Bandit {
    weights: Vec<f64>,
    /// Mean response time in seconds; 0 before the first response.
    usual: f64,
    /// Mean reward.
    mean: f64,
}

impl Bandit {
    pub(super) fn new(backends: usize) -> Bandit {
        Bandit {
            weights: vec![1.0; backends],
            usual: 0.0,
            mean: 0.5,
        }
    }

    /// Returns the backend with the least load for its weight. Among equals the choice is random.
    pub(super) fn pick(&self, sight: &Sight<'_>, rng: &mut Rng) -> Option<usize> {
        let start = rng.below(sight.len());
        (start..sight.len())
            .chain(0..start)
            .filter(|index| sight.is_open(*index))
            .map(|index| {
                (
                    index,
                    f64::from(sight.in_flight(index) + 1) / self.weights[index],
                )
            })
            .min_by(|(_, left), (_, right)| left.total_cmp(right))
            .map(|(index, _)| index)
    }

    /// Learns from the end of a request: `took` is its response time, or `None` if it failed.
    pub(super) fn learn(&mut self, backend: usize, took: Option<f64>) {
        let reward = took.map_or(0.0, |took| {
            let share = if self.usual == 0.0 { 1.0 } else { MEAN_SHARE };
            self.usual += (took - self.usual) * share;
            self.usual / (self.usual + took)
        });
        let surprise = reward - self.mean;
        self.mean += surprise * MEAN_SHARE;
        let fair = self.weights.iter().sum::<f64>() / self.weights.len() as f64;
        let weight = &mut self.weights[backend];
        let boost = (fair / *weight).min(BOOST_MAX);
        *weight = (weight.ln() * (1.0 - FORGOTTEN) + RATE * surprise * boost).exp();
    }
}
