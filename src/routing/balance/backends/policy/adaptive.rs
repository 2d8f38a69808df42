//! The adaptive policy: least connections, in which old requests do not count, and a backend that
//! does worse than its peers has a bounded handicap in some picks.
//!
//! The score of a backend is one plus its load, and the least score wins. The load consists of the
//! recent requests of this node, so idle WebSockets, long polls and relayed TCP connections are not
//! part of it. Each pick draws one random number. A backend whose [trust](crate::backends::trust)
//! is below that number has its score multiplied by a handicap, and a broken one is the last
//! resort. Since the handicap is bounded, a distrusted backend still gets requests when the others
//! are busy; a client that manages to discredit some backends cannot overload the rest.
//!
//! In a small group all backends are compared, and those with equal scores take turns by weight. In
//! a large one only a few are: the group is divided into equal parts, beginning at a random
//! position, and one backend is drawn from each. So the drawn backends are distinct, and all are
//! equally likely. With unequal weights backends are drawn by weight instead, and a draw is
//! repeated if it brings no new one. If scores are equal, the backend drawn first wins.
//!
//! Nodes that do not know of each other's requests each see only a part of them. The number of
//! nodes can be configured: a node then assumes that the others have the same load. Or the node
//! learns the real number of requests in flight, by probes or from the other nodes: see
//! [`Outside`]. Requests of direct clients, as far as the backend reports them, always count.
//!
//! README.md has the figures, and the rejected alternatives.

use weir_base::cold::unlikely;
use weir_base::id::BackendIndex;
use weir_config::Adaptive;

use super::alias::below;
use super::external_load::Outside;
use super::least_load::EXACT_MAX;
use super::weighted_schedule::Cycle;
use super::{BackendSampler, CHOICES_MAX, Choice, PickState, Policy, Rule, around};
use crate::backends::load::stamp;
use crate::backends::trust::Norm;

/// Maximum number of draws to find an eligible backend in each part of a group.
const DRAWS_MAX: usize = 4;

/// The share of picks that ignore that a backend is stalled, to find out whether it still is.
const STALL_PROBES: f32 = 1.0 / 32.0;

/// The handicap of a broken backend, which exceeds any load.
const LAST_RESORT: f32 = 1e12;

/// Minimum number of recently probed backends to choose among. With fewer, the candidates come from
/// the whole group.
const PROBED_LEAST: usize = 2;

/// The rule as built for one group.
pub(super) struct AdaptiveRule {
    choices: u8,
    /// The number of nodes that send to the same backends, this one included.
    nodes: u32,
    pub(super) sampler: BackendSampler,
    /// The turns of backends with equal scores; empty in a large group.
    pub(super) cycle: Cycle,
    /// The start of each part of the group, and the end of the last.
    parts: [u32; CHOICES_MAX + 1],
    /// The reciprocal of the mean weight, if the weights differ.
    per_weight: Option<f32>,
    outside: Outside,
}

impl AdaptiveRule {
    pub(super) fn new(
        adaptive: &Adaptive,
        compared: u8,
        sampler: BackendSampler,
        weights: &[u16],
    ) -> AdaptiveRule {
        let count = weights.len();
        let choices = usize::from(compared);
        let total: u64 = weights.iter().map(|weight| u64::from(*weight)).sum();
        let is_even = matches!(sampler, BackendSampler::Uniform);
        AdaptiveRule {
            choices: compared,
            nodes: u32::from(adaptive.nodes),
            sampler,
            cycle: Cycle::new(if count <= EXACT_MAX { weights } else { &[] }),
            parts: std::array::from_fn(|part| (part.min(choices) * count / choices) as u32),
            per_weight: (!is_even && total > 0).then(|| count as f32 / total as f32),
            outside: Outside::default(),
        }
    }
}

pub(super) fn pick(choice: &Choice<'_>, state: &mut PickState, rule: &AdaptiveRule) -> Option<u32> {
    let ready = &choice.policy.ready;
    if let [only] = **ready {
        return choice.is_eligible(only).then_some(only);
    }
    let scorer = Scorer::new(choice, state, rule);
    let mut found = EligibleBackends::default();
    if scorer.is_crowded {
        for index in rule.outside.fresh(state.random(), stamp(scorer.now_micros)) {
            // All backends are probed, even those that get no requests.
            let is_ready = choice.policy.candidates[index as usize].ready;
            // Two probes of one backend are no choice.
            if is_ready && !found.has(index) && choice.is_eligible(index) {
                found.add(index);
            }
        }
    }
    if found.count < PROBED_LEAST {
        if ready.len() <= EXACT_MAX {
            return best_of_all(choice, state, &scorer);
        }
        match &rule.sampler {
            BackendSampler::Uniform => each_part(choice, state, rule, &mut found),
            BackendSampler::Weighted(alias) => {
                for _ in 0..rule.choices {
                    let mut draws = (0..DRAWS_MAX).filter_map(|_| alias.draw(state.random()));
                    let drawn =
                        draws.find(|index| !found.has(*index) && choice.is_eligible(*index));
                    drawn.into_iter().for_each(|index| found.add(index));
                }
            }
        }
    }
    scorer.best(found.all()).or_else(|| {
        let start = below(state.random(), ready.len()) as u32;
        choice.first_from(start).map(|(_, index)| index)
    })
}

/// Scores backends for one pick.
struct Scorer<'c> {
    choice: &'c Choice<'c>,
    rule: &'c AdaptiveRule,
    norm: &'c Norm,
    now_micros: u64,
    /// The trust that a backend needs in this pick: a random number below 1.
    trust_needed: f32,
    /// True if the requests in flight of other nodes are taken into account.
    is_crowded: bool,
}

impl<'c> Scorer<'c> {
    /// The score of an idle backend without a handicap; there is no lower one.
    const IDLE: f32 = 1.0;

    #[inline]
    fn new(choice: &'c Choice<'c>, state: &mut PickState, rule: &'c AdaptiveRule) -> Scorer<'c> {
        let now_micros = choice.ask.now_micros;
        Scorer {
            choice,
            rule,
            norm: choice.group.norm.for_worker(state.worker()),
            now_micros,
            trust_needed: (state.random() >> 40) as u32 as f32 / (1 << 24) as f32,
            is_crowded: rule.outside.is_crowded(stamp(now_micros)),
        }
    }

    /// Returns the backend with the least score, or the first of several equal ones. The bits of
    /// positive floats are ordered as the numbers are, so score and position are packed into one
    /// number, and the search is a minimum without unpredictable branches.
    #[inline]
    fn best(&self, backends: &[u32]) -> Option<u32> {
        let mut least = u64::MAX;
        for (order, index) in (0_u64..).zip(backends) {
            let score = self.score(*index);
            least = least.min(u64::from(score.to_bits()) << 32 | order);
            if score <= Self::IDLE {
                break;
            }
        }
        backends.get(least as u32 as usize).copied()
    }

    #[inline]
    fn score(&self, index: u32) -> f32 {
        let policy = self.choice.policy;
        let slot = policy.candidates[index as usize].slot;
        let reputation = policy.board.reputation(slot);
        let mut own = policy.board.recent(slot, self.now_micros);
        if reputation.is_stalled(self.norm, self.now_micros) && self.trust_needed > STALL_PROBES {
            own = own.max(self.choice.group.backends[index as usize].load.awaiting());
        }
        let score = Self::IDLE + self.load(index, own);
        if reputation.trust() >= self.trust_needed {
            score
        } else if reputation.is_broken(self.now_micros) {
            score * LAST_RESORT
        } else {
            score * reputation.handicap()
        }
    }

    /// Returns the load of a backend relative to its weight, if this node has sent `own` requests.
    /// Without reports, each other node is assumed to have as many as this one.
    #[inline]
    fn load(&self, index: u32, own: u32) -> f32 {
        let policy = self.choice.policy;
        let slot = policy.candidates[index as usize].slot;
        let reported = self.is_crowded.then(|| {
            policy
                .board
                .elsewhere()
                .in_flight(slot, stamp(self.now_micros))
        });
        let of_all_nodes = match reported.flatten() {
            Some(others) => own.saturating_add(others),
            None => own.saturating_mul(self.rule.nodes),
        };
        let load = policy.word(index).felt(of_all_nodes) as f32;
        match self.rule.per_weight {
            Some(per_weight) => load / (per_weight * f32::from(policy.weight(index))),
            None => load,
        }
    }

    /// Returns whether all of three or more backends but one are distrusted in this pick, and only
    /// for being slow. The fast one may have lost its application and serve a default page.
    #[inline]
    fn has_lone_favourite(&self, backends: &[u32]) -> bool {
        let policy = self.choice.policy;
        let mut others = backends.iter().filter(|index| {
            let slot = policy.candidates[**index as usize].slot;
            let reputation = policy.board.reputation(slot);
            reputation.trust() >= self.trust_needed || reputation.excess_errors().is_some()
        });
        backends.len() >= 3 && others.next().is_some() && others.next().is_none()
    }
}

/// The eligible backends among those that are compared.
#[derive(Default)]
struct EligibleBackends {
    indices: [u32; CHOICES_MAX],
    count: usize,
}

const _: () = assert!(
    EXACT_MAX <= CHOICES_MAX,
    "a group that is compared as a whole must fit"
);

impl EligibleBackends {
    #[inline]
    fn add(&mut self, index: u32) {
        if let Some(place) = self.indices.get_mut(self.count) {
            *place = index;
            self.count += 1;
        }
    }

    #[inline]
    fn has(&self, index: u32) -> bool {
        self.all().contains(&index)
    }

    #[inline]
    fn all(&self) -> &[u32] {
        &self.indices[..self.count]
    }
}

/// Compares all eligible backends. Of equal ones, it returns the one whose turn is next.
fn best_of_all(choice: &Choice<'_>, state: &mut PickState, scorer: &Scorer<'_>) -> Option<u32> {
    let ready = &choice.policy.ready;
    let cycle = &scorer.rule.cycle;
    let turn = state.start(cycle.len());
    let (before, from) = ready.split_at(cycle.at(turn) as usize);
    let mut found = EligibleBackends::default();
    let all = from.iter().chain(before).copied();
    all.filter(|index| choice.is_eligible(*index))
        .for_each(|index| found.add(index));
    let backends = found.all();
    if unlikely(scorer.has_lone_favourite(backends)) {
        // With two choices, the favourite wins at most twice its share.
        let others = &backends[usize::from(cycle.is_even())..];
        let other = draw_by_weight(choice.policy, others, state.random())?;
        state.advance(turn, cycle.len());
        return scorer.best(&[backends[0], other]);
    }
    let best = scorer.best(backends)?;
    if cycle.is_even() {
        // Turns that were passed over are not made up for, or they would all go to the next one.
        let taken = around(turn, cycle.len()).find(|turn| ready[*turn as usize] == best);
        state.advance(taken.unwrap_or(turn), cycle.len());
        return Some(best);
    }
    state.advance(turn, cycle.len());
    if best == from[0] {
        return Some(best);
    }
    // The next in the list may be a light backend, which must not inherit the turns of a heavy one.
    let least = scorer.score(best);
    let mut equals = EligibleBackends::default();
    let is_equal = |index: &&u32| scorer.score(**index) <= least;
    for index in backends.iter().filter(is_equal) {
        equals.add(*index);
    }
    // Another worker may have changed the scores meanwhile.
    draw_by_weight(choice.policy, equals.all(), state.random()).or(Some(best))
}

/// Draws one of `backends`, each with a chance in proportion to its weight.
fn draw_by_weight(policy: &Policy, backends: &[u32], random: u64) -> Option<u32> {
    let weight = |index: &u32| usize::from(policy.weight(*index));
    let drawn = below(random, backends.iter().map(weight).sum());
    let mut sum = 0;
    backends.iter().copied().find(|index| {
        sum += weight(index);
        drawn < sum
    })
}

/// Finds one eligible backend in each part of the group.
#[inline]
fn each_part(
    choice: &Choice<'_>,
    state: &mut PickState,
    rule: &AdaptiveRule,
    found: &mut EligibleBackends,
) {
    let ready = &choice.policy.ready;
    let turned = below(state.random(), ready.len());
    let parts = rule.parts.windows(2).take(usize::from(rule.choices));
    for part in parts {
        let from = part[0] as usize;
        let count = (part[1] - part[0]) as usize;
        for _ in 0..DRAWS_MAX {
            let mut at = turned + from + below(state.random(), count);
            if at >= ready.len() {
                at -= ready.len();
            }
            let index = ready[at];
            if choice.is_eligible(index) {
                found.add(index);
                break;
            }
        }
    }
}

impl Policy {
    /// Records the requests in flight at a backend: those of this node, and those of others as a
    /// probe or the other nodes reported them. Workers must not call it.
    pub(crate) fn record_load(
        &self,
        index: BackendIndex,
        own: u32,
        others: u32,
        probed: bool,
        now_micros: u64,
    ) {
        if let Rule::Adaptive(rule) = &self.rule {
            let now = stamp(now_micros);
            rule.outside.record(own, others, now);
            if probed {
                rule.outside.probed(index.0, now);
            }
        }
    }
}
