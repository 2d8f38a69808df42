//! The adaptive policy: least connections, in which old requests do not count, and a backend that
//! does worse than its peers has a bounded handicap in some picks.
//!
//! The score of a backend is one plus its load, and the least score wins. The load consists of the
//! recent requests of this node, so idle WebSockets, long polls and relayed TCP connections are not
//! part of it. Each pick draws one random number. A backend whose trust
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
//! **Weights are shares.** Least connections alone would give a canary half of two concurrent
//! requests, because it is idle whatever its weight. So each request first falls to a backend by
//! weight. Backends of the same weight compete for it freely. Others get it only if they have
//! clearly less load for their weight, or if that backend is evidently worse than its group.
//!
//! Nodes that do not know of each other's requests each see only a part of them. The number of
//! nodes can be configured: a node then assumes that the others have the same load. Or the node
//! learns the real number of requests in flight, by probes or from the other nodes: see
//! [`Outside`]. Requests of direct clients, as far as the backend reports them, always count.
//!
//! README.md has the rejected alternatives.

use weir_base::cold::unlikely;
use weir_base::id::BackendIndex;
use weir_config::Adaptive;

use super::alias::below;
use super::external_load::Outside;
use super::least_load::EXACT_MAX;
use super::weighted_schedule::Cycle;
use super::{BackendSampler, CHOICES_MAX, Choice, PickState, Policy, Rule, around};
use crate::backends::load::stamp;

/// Maximum number of draws to find an eligible backend in each part of a group.
const DRAWS_MAX: usize = 4;

/// A backend takes a request from one of another weight only if it would still have less load for
/// its weight after taking this many. Smaller differences are mostly chance.
const MARGIN: f32 = 1.5;

/// While a backend lags, up to this many of its old requests count as load. The rest may be idle
/// WebSockets.
const OLD_REQUESTS_MAX: u32 = 2;

/// The share of picks that ignore a lag, to find out whether it is over.
const LAG_PROBES: f32 = 1.0 / 8.0;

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
    let owner = match &rule.sampler {
        BackendSampler::Uniform => None,
        BackendSampler::Weighted(alias) => (0..DRAWS_MAX)
            .filter_map(|_| alias.draw(state.random()))
            .find(|index| choice.is_eligible(*index) && scorer.keeps_share(*index)),
    };
    if let Some(owner) = owner {
        return Some(scorer.best_for_share(owner, found.all()));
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
    now_micros: u64,
    /// The age from which a request is old.
    patience_micros: u64,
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
            now_micros,
            patience_micros: choice.group.norm().patience_micros(state.worker()),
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

    /// Returns the backend for a request that belongs to the share of `owner`.
    fn best_for_share(&self, owner: u32, backends: &[u32]) -> u32 {
        let policy = self.choice.policy;
        let weight = policy.weight(owner);
        let mut best = owner;
        let mut least = self.score(owner);
        for &index in backends {
            if policy.weight(index) == weight && self.score(index) < least {
                best = index;
                least = self.score(index);
            }
        }
        // Trust often dips by chance, which must not move requests between different weights.
        let margin = MARGIN * self.rule.nodes as f32;
        least = Self::IDLE + self.load(best) - self.per_weight(best, margin);
        for &index in backends {
            if policy.weight(index) != weight {
                let score = self.score(index) + self.per_weight(index, margin);
                if score < least {
                    best = index;
                    least = score;
                }
            }
        }
        best
    }

    /// Reports whether a backend is entitled to the share of its weight in this pick.
    fn keeps_share(&self, index: u32) -> bool {
        let reputation = self.choice.policy.reputation(index);
        reputation.trust() >= self.trust_needed || !reputation.is_evidently_worse(self.now_micros)
    }

    #[inline]
    fn score(&self, index: u32) -> f32 {
        let reputation = self.choice.policy.reputation(index);
        let handicap = reputation.handicap(self.trust_needed, self.now_micros);
        // After a backlog, the probes of a drain would all wait at the one backend that is trusted.
        let is_excused = unlikely(handicap > 1.0)
            && reputation.is_stale(self.now_micros)
            && self.choice.group.queue().waiting.has_adaptive_caps();
        (Self::IDLE + self.load(index)) * if is_excused { 1.0 } else { handicap }
    }

    /// Returns the load of a backend relative to its weight. Without reports, each other node is
    /// assumed to have as many requests there as this one.
    #[inline]
    fn load(&self, index: u32) -> f32 {
        let policy = self.choice.policy;
        let slot = policy.candidates[index as usize].slot;
        let mut own = policy.board.recent(slot, self.now_micros);
        if unlikely(
            policy
                .reputation(index)
                .is_lagging(self.patience_micros, self.now_micros),
        ) && self.trust_needed > LAG_PROBES
        {
            own = own.max(policy.in_flight(index).min(OLD_REQUESTS_MAX));
        }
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
        self.per_weight(index, policy.word(index).felt(of_all_nodes) as f32)
    }

    #[inline]
    fn per_weight(&self, index: u32, requests: f32) -> f32 {
        match self.rule.per_weight {
            Some(per_weight) => {
                requests / (per_weight * f32::from(self.choice.policy.weight(index)))
            }
            None => requests,
        }
    }

    /// Returns whether all of three or more backends but one are distrusted in this pick, and only
    /// for being slow. The fast one may have lost its application and serve a default page.
    #[inline]
    fn has_lone_favourite(&self, backends: &[u32]) -> bool {
        let policy = self.choice.policy;
        let mut others = backends.iter().filter(|index| {
            let reputation = policy.reputation(**index);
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
    if cycle.is_even() {
        let best = scorer.best(backends)?;
        // Turns that were passed over are not made up for, or they would all go to the next one.
        let taken = around(turn, cycle.len()).find(|turn| ready[*turn as usize] == best);
        state.advance(taken.unwrap_or(turn), cycle.len());
        return Some(best);
    }
    state.advance(turn, cycle.len());
    let mut owners = EligibleBackends::default();
    for index in backends.iter().filter(|index| scorer.keeps_share(**index)) {
        owners.add(*index);
    }
    let owner = if owners.has(from[0]) {
        Some(from[0])
    } else {
        // The next in the list may be light, and must not inherit the turns of a heavy backend.
        draw_by_weight(choice.policy, owners.all(), state.random())
    };
    match owner {
        Some(owner) => Some(scorer.best_for_share(owner, backends)),
        None => scorer.best(backends),
    }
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
        for zone in self.zone_policies() {
            if zone.candidates[index.index()].ready {
                zone.record_load(index, own, others, probed, now_micros);
            }
        }
        if let Rule::Adaptive(rule) = &self.rule {
            let now = stamp(now_micros);
            rule.outside.record(own, others, now);
            if probed {
                rule.outside.probed(index.0, now);
            }
        }
    }
}
