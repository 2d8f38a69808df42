//! Decides which keys of a hash move to another group. Nodes and the simulator run the same code.
//!
//! [`LoadModel`] is the load of one rule as it was measured, and finds the best next move.
//! [`propose`] makes a plan from one measurement, for an operator. [`Rebalancer`] makes automatic
//! rounds: it also remembers earlier ones, so that noise moves nothing and clients cannot cause
//! more than a fixed number of moves.

mod model;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use weir_base::key_load::GroupKeys;
use weir_config::HIDDEN;
use weir_state::{LoadFigure, ProposedMove, RebalanceProposal};

pub use self::model::LoadModel;
use self::model::{HOT_RATIO, ModelKey};

/// Maximum number of keys that one automatic round moves.
pub const ROUND_MOVES_MAX: usize = 8;

/// Maximum number of automatic moves in [`HOUR_ROUNDS`].
pub const HOUR_MOVES_MAX: usize = 120;

/// The number of rounds in an hour, by default.
pub const HOUR_ROUNDS: u32 = 60;

/// The number of rounds for which a key stays after a move.
pub const REST_ROUNDS: u32 = 10;

/// The largest share of all load that one round moves, unless it moves a single key.
const ROUND_LOAD_MAX: f64 = 0.05;

/// The number of rounds in a row for which a key must be small before it returns to its hash.
const SMALL_ROUNDS: u32 = 30;

/// Weight of the latest round in the moving average of a group.
const SMOOTHING: f64 = 0.25;

/// The noise that a group is assumed to have until it has been measured.
const FIRST_NOISE: f64 = 0.2;

/// A key whose load has grown by more than this factor since the last round may be in a burst.
const BURST_FACTOR: f64 = 2.0;

/// Maximum number of moves that are proposed to an operator at once.
const PROPOSED_MAX: usize = 32;

/// The load of one rule over all nodes.
#[derive(Clone, Debug, Default)]
pub struct RuleLoad {
    /// Length of the time that it covers.
    pub span: Duration,
    pub groups: BTreeMap<Arc<str>, GroupKeys>,
}

/// The move of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyMove {
    pub key: String,
    /// True if the key must stay out of the log.
    pub may_be_secret: bool,
    pub from: Arc<str>,
    pub to: Arc<str>,
    /// True if the hash gives the key to that group, so that it needs no entry any more.
    pub is_home: bool,
    /// The key's share of the load of the rule.
    pub share: f64,
    pub reason: MoveReason,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MoveReason {
    /// Its group had this multiple of its share of this figure.
    Busy(f64, LoadFigure),
    Small,
}

impl fmt::Display for KeyMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyMove { key, from, to, .. } = self;
        if self.may_be_secret {
            write!(f, "key {HIDDEN}")?;
        } else {
            write!(f, "key {key:?}")?;
        }
        write!(f, " from group {from} to {to}: ")?;
        match self.reason {
            MoveReason::Busy(ratio, by) => write!(
                f,
                "{from} had {ratio:.2} times its share of the {}, and the key has {:.1} % of all",
                by.noun(),
                100.0 * self.share
            ),
            MoveReason::Small => f.write_str("it has become small, and returns to its hash"),
        }
    }
}

/// Returns the moves that would even out the load now, and their description. That lacks what only
/// the caller knows: the epoch and the scope.
#[must_use]
pub fn propose(mut model: LoadModel<'_>) -> (Vec<KeyMove>, RebalanceProposal) {
    let before = model.clone();
    let mut moves = Vec::new();
    while moves.len() < PROPOSED_MAX
        && let Some(next) = model.make_best_move(|key| before.ratio(key.group) > HOT_RATIO)
    {
        moves.push(next);
    }
    let proposed = moves.iter().map(|next| ProposedMove {
        key: if next.may_be_secret {
            HIDDEN.to_owned()
        } else {
            next.key.clone()
        },
        from: next.from.to_string(),
        to: next.to.to_string(),
        share: next.share,
    });
    let proposal = RebalanceProposal {
        by: model.figure(),
        moves: proposed.collect(),
        groups: model.compared_with(&before),
        attention: model.attention(),
        ..RebalanceProposal::default()
    };
    (moves, proposal)
}

/// Makes the automatic rounds of one rule.
#[derive(Default)]
pub struct Rebalancer {
    /// The time of the last round, since 1970.
    last_round: Option<Duration>,
    trends: BTreeMap<Arc<str>, GroupTrend>,
    /// The keys that were heavy in the last round, with their loads. Others may be invented.
    known: BTreeMap<Box<[u8]>, f64>,
    /// For each moved key that is small, the number of rounds in a row for which it has been.
    small_for: BTreeMap<Box<[u8]>, u32>,
    /// The moves of the last [`HOUR_ROUNDS`] with their times, the oldest first.
    recent: VecDeque<(Duration, String)>,
}

/// The load of a group divided by its share.
#[derive(Clone, Copy)]
struct GroupTrend {
    last: f64,
    average: f64,
    /// The moving average of its change from one round to the next.
    noise: f64,
}

impl GroupTrend {
    fn new(ratio: f64) -> GroupTrend {
        GroupTrend {
            last: ratio,
            average: ratio,
            noise: FIRST_NOISE,
        }
    }

    fn followed_by(self, ratio: f64) -> GroupTrend {
        GroupTrend {
            last: ratio,
            average: self.average + SMOOTHING * (ratio - self.average),
            noise: self.noise + SMOOTHING * ((ratio - self.last).abs() - self.noise),
        }
    }
}

impl Rebalancer {
    /// Reports whether a round is due. `every` is their interval, and `now` the time since 1970.
    #[must_use]
    pub fn is_due(&self, every: Duration, now: Duration) -> bool {
        self.last_round
            .is_none_or(|last| now.abs_diff(last) >= every)
    }

    /// Makes a round, and returns its moves. Call [`Rebalancer::record`] once they are made.
    pub fn round(&mut self, mut model: LoadModel<'_>, every: Duration) -> Vec<KeyMove> {
        let now = model.now();
        let last = self.last_round.replace(now);
        if last.is_none_or(|last| now.abs_diff(last) > 3 * every) {
            self.trends.clear();
            self.small_for.clear();
        }
        let hour = HOUR_ROUNDS * every;
        self.recent.retain(|(at, _)| now < *at + hour);
        let floors = self.follow_groups(&model);
        let listed = model.keys().iter().map(|key| (key.bytes.clone(), key.load));
        let known = std::mem::replace(&mut self.known, listed.collect());
        let small = self.follow_small_keys(&model);

        // The list also has the moves of a node that decided before this one.
        let made = self.recent.len().max(model.moved_within(hour));
        let allowed = ROUND_MOVES_MAX.min(HOUR_MOVES_MAX.saturating_sub(made));
        let resting: BTreeSet<&[u8]> = self
            .recent
            .iter()
            .filter(|(at, _)| now < *at + REST_ROUNDS * every)
            .map(|(_, key)| key.as_bytes())
            .collect();
        let mut moves: Vec<KeyMove> = Vec::new();
        let mut room = ROUND_LOAD_MAX;
        while moves.len() < allowed {
            let groups = floors.iter().enumerate();
            let is_hot: Vec<bool> = groups
                .map(|(group, floor)| model.ratio(group) > *floor)
                .collect();
            let may_move = |key: &ModelKey| {
                is_hot[key.group]
                    && (moves.is_empty() || key.load <= room)
                    && known
                        .get(&key.bytes)
                        .is_some_and(|before| key.load <= BURST_FACTOR * before)
                    && !resting.contains(&*key.bytes)
            };
            let Some(next) = model.make_best_move(may_move) else {
                break;
            };
            room -= next.share;
            moves.push(next);
        }
        for key in small {
            if moves.len() < allowed {
                moves.extend(model.return_home(&key, room));
                room = ROUND_LOAD_MAX - moves.iter().map(|made| made.share).sum::<f64>();
            }
        }
        for (group, name) in model.names().enumerate() {
            if let Some(trend) = self.trends.get_mut(name) {
                // Load that a group has given away must not count as its excess in later rounds.
                let given = (trend.last - model.ratio(group)).max(0.0);
                trend.average -= given;
                trend.last -= given;
            }
        }
        moves
    }

    /// Records that the moves of a round were made at `now`.
    pub fn record(&mut self, moves: &[KeyMove], now: Duration) {
        let moves = moves.iter().map(|made| (now, made.key.clone()));
        self.recent.extend(moves);
    }

    /// Returns for each group the ratio down to which it may give keys away. It gives only the
    /// excess that it has in this round, in the last one, and on average beyond its noise.
    fn follow_groups(&mut self, model: &LoadModel<'_>) -> Vec<f64> {
        let before = std::mem::take(&mut self.trends);
        let mut floors = Vec::new();
        for (group, name) in model.names().enumerate() {
            if model.is_degraded(group) {
                floors.push(f64::INFINITY);
                continue;
            }
            let last = model.ratio(group);
            let earlier = before.get(name);
            let trend = earlier.map_or(GroupTrend::new(last), |earlier| earlier.followed_by(last));
            let lowest = earlier.map_or(0.0, |earlier| {
                earlier.last.min(last).min(trend.average - trend.noise)
            });
            floors.push(last - (lowest - HOT_RATIO));
            self.trends.insert(Arc::clone(name), trend);
        }
        floors
    }

    /// Returns the moved keys that have been small for long enough.
    fn follow_small_keys(&mut self, model: &LoadModel<'_>) -> Vec<Box<[u8]>> {
        let before = std::mem::take(&mut self.small_for);
        for key in model.small_moved_keys() {
            let rounds = before.get(key).map_or(1, |rounds| rounds.saturating_add(1));
            self.small_for.insert(key.into(), rounds);
        }
        let small = self.small_for.iter();
        small
            .filter(|(_, rounds)| **rounds >= SMALL_ROUNDS)
            .map(|(key, _)| key.clone())
            .collect()
    }
}
