//! Models of other balancers, for comparison. They contain no code of these balancers and are not
//! used by weir itself: each implements the algorithm that the documentation and sources of one
//! balancer describe. Two are for comparison with theory: `bandit` learns its weights, which weir
//! does not offer, for the reasons in src/routing/balance/README.md, and `join_shortest_queue` sees
//! the real load of every backend, which is impossible in practice. The others see only the
//! requests that their own balancer has sent, like weir's policies.

mod bandit;

use weir_balance::backends::policy::AttemptedBackends;
use weir_balance::table::Group;
use weir_base::id::BackendIndex;

use self::bandit::Bandit;
use super::rng::Rng;
use super::scenario::RivalKind;

/// The information that a model may use for one pick.
pub(super) struct Sight<'s> {
    pub(super) group: &'s Group,
    pub(super) tried: &'s AttemptedBackends,
    /// The real load of every backend.
    pub(super) present: &'s [u32],
}

impl Sight<'_> {
    fn len(&self) -> usize {
        self.group.backends().len()
    }

    fn is_open(&self, index: usize) -> bool {
        let backend = &self.group.backends()[index];
        let word = backend.standing.word();
        word.is_up()
            && !self.tried.contains(BackendIndex(index as u32))
            && !backend.is_full(&|_| false)
    }

    fn in_flight(&self, index: usize) -> u32 {
        self.group.backends()[index].load.in_flight()
    }

    fn weight(&self, index: usize) -> f64 {
        f64::from(self.group.backends()[index].weight)
    }

    fn weighted_load(&self, index: usize) -> f64 {
        f64::from(self.in_flight(index)) / self.weight(index)
    }

    fn any(&self, rng: &mut Rng) -> Option<usize> {
        let start = rng.below(self.len());
        (start..self.len())
            .chain(0..start)
            .find(|index| self.is_open(*index))
    }
}

/// A model and its state.
pub(super) struct Rival {
    rule: RivalRule,
    /// Index of the next backend in turn.
    cursor: usize,
}

enum RivalRule {
    Bandit(Bandit),
    EnvoyLeastRequest,
    HaproxyLeastconn(Vec<u64>),
    JoinShortest,
    NginxLeastConn(Smooth),
}

/// Smooth weighted round robin.
struct Smooth {
    weights: Vec<f64>,
    current: Vec<f64>,
}

impl Smooth {
    fn new(weights: Vec<f64>) -> Smooth {
        Smooth {
            current: vec![0.0; weights.len()],
            weights,
        }
    }

    fn pick(&mut self, among: impl Fn(usize) -> bool) -> Option<usize> {
        let mut best = None;
        let mut total = 0.0;
        for index in 0..self.weights.len() {
            if !among(index) {
                continue;
            }
            total += self.weights[index];
            self.current[index] += self.weights[index];
            if best.is_none_or(|best: usize| self.current[index] > self.current[best]) {
                best = Some(index);
            }
        }
        let best = best?;
        self.current[best] -= total;
        Some(best)
    }
}

impl Rival {
    pub(super) fn new(kind: RivalKind, group: &Group, number: usize) -> Rival {
        let rule = match kind {
            RivalKind::Bandit => RivalRule::Bandit(Bandit::new(group.backends().len())),
            RivalKind::EnvoyLeastRequest => RivalRule::EnvoyLeastRequest,
            RivalKind::HaproxyLeastconn => {
                RivalRule::HaproxyLeastconn(vec![0; group.backends().len()])
            }
            RivalKind::JoinShortest | RivalKind::KnownCaches => RivalRule::JoinShortest,
            RivalKind::NginxLeastConn => {
                let weights = group
                    .backends()
                    .iter()
                    .map(|backend| f64::from(backend.weight));
                RivalRule::NginxLeastConn(Smooth::new(weights.collect()))
            }
        };
        Rival {
            rule,
            cursor: number.wrapping_mul(7919) % group.backends().len().max(1),
        }
    }

    /// Returns the backend for one request.
    pub(super) fn pick(&mut self, sight: &Sight<'_>, rng: &mut Rng) -> Option<u32> {
        let cursor = self.cursor;
        let found = match &mut self.rule {
            RivalRule::Bandit(bandit) => bandit.pick(sight, rng),
            RivalRule::EnvoyLeastRequest => two_with_replacement(sight, rng),
            RivalRule::HaproxyLeastconn(turns) => leastconn(sight, turns),
            RivalRule::JoinShortest => {
                let all = (cursor..sight.len()).chain(0..cursor);
                let open = all.filter(|index| sight.is_open(*index));
                open.min_by_key(|index| sight.present[*index])
            }
            RivalRule::NginxLeastConn(smooth) => least_conn(sight, smooth),
        }?;
        self.cursor = (found + 1) % sight.len();
        Some(found as u32)
    }

    /// Learns from the end of an attempt, if the model does: `took` is the response time in
    /// seconds, or `None` after a failure.
    pub(super) fn learn(&mut self, backend: BackendIndex, took: Option<f64>) {
        if let RivalRule::Bandit(bandit) = &mut self.rule {
            bandit.learn(backend.index(), took);
        }
    }
}

fn two_with_replacement(sight: &Sight<'_>, rng: &mut Rng) -> Option<usize> {
    let first = sight.any(rng)?;
    let second = sight.any(rng)?;
    if sight.in_flight(second) < sight.in_flight(first) {
        Some(second)
    } else {
        Some(first)
    }
}

/// Picks the backend with the lowest load, which is 0 for an idle server whatever its weight. Among
/// equals, picks the one that was chosen longest ago.
fn leastconn(sight: &Sight<'_>, turns: &mut [u64]) -> Option<usize> {
    let open = (0..sight.len()).filter(|index| sight.is_open(*index));
    let loads = open.map(|index| match sight.in_flight(index) {
        0 => (0.0, index),
        some => (f64::from(some + 1) / sight.weight(index), index),
    });
    let (_, found) = loads.min_by(|(left_load, left), (right_load, right)| {
        let by_load = left_load.total_cmp(right_load);
        by_load.then(turns[*left].cmp(&turns[*right]))
    })?;
    turns[found] = turns.iter().max().map_or(0, |last| last + 1);
    Some(found)
}

fn least_conn(sight: &Sight<'_>, smooth: &mut Smooth) -> Option<usize> {
    let open = (0..sight.len()).filter(|index| sight.is_open(*index));
    let least = open
        .map(|index| sight.weighted_load(index))
        .min_by(f64::total_cmp)?;
    smooth.pick(|index| sight.is_open(index) && sight.weighted_load(index) <= least)
}
