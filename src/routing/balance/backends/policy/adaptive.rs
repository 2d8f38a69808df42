//! The adaptive policy: availability first, then capacity, then latency. Among the eligible
//! backends it takes the one with the least product of requests in flight, including the new
//! request, and expected response time.
//!
//! In a small group all backends are compared, and those with equal scores take turns by weight. In
//! a large one only a few are: the group is divided into equal parts, beginning at a random
//! position, and one backend is drawn from each. So the drawn backends are distinct, and all are
//! equally likely. With unequal weights backends are drawn by weight instead, and drawing one twice
//! does no harm. If scores are equal, the backend drawn first wins.
//!
//! Until a worker has seen a response of the group, the requests in flight from this node do not
//! count. So relayed TCP connections, which have no responses and may last for days, take turns;
//! otherwise a backend that has just started would get every new one.
//!
//! The expected time comes from [`crate::backends::latency`]. Within `tolerance` of the group's
//! usual time it counts as usual: among equal backends the difference is noise, and following it
//! would make the queues longer than ignoring it. Requests to an idle group then go to all
//! backends, and a backend that looked slow is tried again once its time has decayed into the
//! tolerance. A difference of less than a millisecond always counts as noise: the schedulers of the
//! machines cause such delays, and following them would send nearly all requests of a second to one
//! of several equal backends. While a small group has no request in flight, the tolerance is wider:
//! requests that come one at a time all go to the best backend, so one late response would keep a
//! backend out of use for seconds.
//!
//! A backend that serves several requests at a time takes no longer for one more while it has
//! capacity. So a constant is added to the requests in flight of each backend, which gives the
//! response times more influence: half of the group's usual number of requests in flight, at most
//! one.
//!
//! Nodes that do not know of each other's requests each see only a part of them, and each of fifty
//! nodes has almost none in flight. Then the policy must rely on response times, which show how
//! busy a backend is. So the tolerance shrinks with the requests in flight here, and observations
//! live for at least fifty responses, unless those take very long. The number of nodes can be
//! configured: a node then assumes that the others have the same load. Or the node learns the real
//! number of requests in flight, by probes or from the other nodes: see [`Outside`]. Requests of
//! direct clients, as far as the backend reports them, always count.
//!
//! The rule was chosen by simulating a uniform and a mixed fleet; README.md has the figures, and
//! the rejected alternatives.

use weir_base::id::{BackendIndex, WorkerId};
use weir_config::Adaptive;

use super::alias::below;
use super::external_load::Outside;
use super::least_load::EXACT_MAX;
use super::weighted_schedule::Cycle;
use super::{CHOICES_MAX, Choice, Lottery, PickState, Policy, around};
use crate::backends::latency::{
    CONCURRENCY_BUCKETS, Decay, GroupBaseline, GroupTraffic, bucket_of,
};
use crate::backends::load::stamp;
use crate::table::Group;

/// Maximum number of draws to find an eligible backend in each part of a group.
const DRAWS_MAX: usize = 4;

/// Minimum mean lifetime of an observation, as a number of responses of the backend.
const LIFE_ANSWERS: f32 = 50.0;

/// The largest factor by which [`LIFE_ANSWERS`] extends the configured lifetime.
const LIFE_STRETCH_MAX: f32 = 6.0;

/// The fraction of the group's usual requests in flight that is added to those of each backend.
const ADDED_SHARE: f32 = 0.5;

/// The largest number of requests added. With more requests in flight a larger number is not
/// needed, and would only lengthen the queues of fast backends.
const ADDED_MAX: f32 = 1.0;

/// The part of the tolerance that remains when almost nothing is in flight.
const TOLERANCE_LEAST: f32 = 1.0 / 3.0;

/// Differences of expected times below this are noise.
const NOISE_MICROS: f32 = 1000.0;

/// In an idle group, times within this factor or this difference of the usual one count as usual.
const IDLE_WITHIN: f32 = 2.0;
const IDLE_NOISE_MICROS: f32 = 5000.0;

/// Minimum number of recently probed backends to choose among. With fewer, the candidates come from
/// the whole group.
const PROBED_LEAST: usize = 2;

/// The usual times before any observation. The value does not matter, as long as it is the same for
/// all buckets.
const UNSEEN: GroupBaseline = [1.0; CONCURRENCY_BUCKETS];

/// The rule as built for one group.
pub(crate) struct AdaptiveRule {
    choices: u8,
    /// Mean lifetime of an observed time.
    life_micros: f32,
    /// The tolerance, as a fraction.
    tolerance: f32,
    /// A failure counts as a response of this many times the usual time.
    pub(crate) failure_penalty: f32,
    /// The number of nodes that send to the same backends, this one included.
    nodes: u32,
    pub(super) lottery: Lottery,
    /// The turns of backends with equal scores; empty in a large group.
    pub(super) cycle: Cycle,
    /// The start of each part of the group, and the end of the last.
    parts: [u32; CHOICES_MAX + 1],
    /// The reciprocal of the mean weight, if the weights differ.
    per_weight: Option<f32>,
    outside: Outside,
}

impl AdaptiveRule {
    pub(super) fn new(adaptive: &Adaptive, lottery: Lottery, weights: &[u16]) -> AdaptiveRule {
        let count = weights.len();
        let choices = usize::from(adaptive.choices);
        let total: u64 = weights.iter().map(|weight| u64::from(*weight)).sum();
        let is_even = matches!(lottery, Lottery::Even);
        AdaptiveRule {
            choices: adaptive.choices,
            life_micros: adaptive.decay.as_secs_f32() * 1e6,
            tolerance: f32::from(adaptive.latency_tolerance_percent) / 100.0,
            failure_penalty: f32::from(adaptive.failure_penalty),
            nodes: u32::from(adaptive.nodes),
            lottery,
            cycle: Cycle::new(if count <= EXACT_MAX { weights } else { &[] }),
            parts: std::array::from_fn(|part| (part.min(choices) * count / choices) as u32),
            per_weight: (!is_even && total > 0).then(|| count as f32 / total as f32),
            outside: Outside::default(),
        }
    }
}

/// The reference values for expected times.
struct Scale {
    usual: GroupBaseline,
    fading: Decay,
    /// Times within this factor of the usual one count as usual.
    within: f32,
    /// So do times that differ from it by less than this.
    noise_micros: f32,
    /// The number added to the requests in flight of a backend. It includes the new request.
    beside: f32,
    /// True if the requests in flight of other nodes are taken into account.
    crowded: bool,
    /// True if a response was observed.
    has_times: bool,
}

impl AdaptiveRule {
    /// Returns the decay of observed times, slower for backends that respond rarely.
    pub(crate) fn fading(&self, now_micros: u64, traffic: Option<GroupTraffic>) -> Decay {
        let life = self.life_micros;
        let answers = traffic.map_or(0.0, |traffic| traffic.interval_micros * LIFE_ANSWERS);
        Decay::new(now_micros, answers.clamp(life, life * LIFE_STRETCH_MAX))
    }

    /// Returns whether backends respond so rarely that observations live longer than configured.
    pub(crate) fn is_seldom(&self, traffic: Option<GroupTraffic>) -> bool {
        traffic.is_some_and(|traffic| traffic.interval_micros * LIFE_ANSWERS > self.life_micros)
    }

    /// Returns the requests in flight at a backend: this node has sent `handed` of them, and has
    /// not sent `others`. If `others` is unknown, each other node is assumed to have as many as
    /// this one.
    #[inline]
    fn under_way(&self, handed: u32, others: Option<u32>) -> u32 {
        match others {
            Some(others) => handed.saturating_add(others),
            None => handed.saturating_mul(self.nodes),
        }
    }

    fn scale(&self, group: &Group, worker: WorkerId, now_micros: u64) -> Scale {
        let traffic = group.norm.traffic(worker);
        let crowded = self.outside.mean_if_crowded(stamp(now_micros));
        let own = traffic.map_or(1.0, |traffic| traffic.under_way);
        let busy = crowded.unwrap_or(own);
        let within = 1.0 + self.tolerance * busy.clamp(TOLERANCE_LEAST, 1.0);
        let usual = group.norm.usual(worker);
        Scale {
            usual: usual.unwrap_or(UNSEEN),
            has_times: usual.is_some(),
            fading: self.fading(now_micros, traffic),
            within,
            noise_micros: NOISE_MICROS,
            beside: 1.0 + (ADDED_SHARE * busy).min(ADDED_MAX),
            crowded: crowded.is_some(),
        }
    }
}

impl Scale {
    /// Returns `expected`, or the usual time if the two are close.
    #[inline]
    fn tolerant(&self, expected: f32, bucket: usize) -> f32 {
        let usual = self.usual[bucket];
        let near = expected * self.within > usual && expected < usual * self.within;
        if near || (expected - usual).abs() < self.noise_micros {
            usual
        } else {
            expected
        }
    }
}

/// The adaptive policy's estimate for one backend.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    /// The expected response time of one more request, in microseconds.
    pub latency_micros: f32,
    /// The ratio of the backend's times to its group's: 2 is twice as slow.
    pub pace: f32,
    /// The value that the policy minimises.
    pub score: f32,
}

/// Returns the estimate of the adaptive policy of `group`, or of its shadow policy, for a
/// backend, as `worker` sees it; `None` before the first observed response.
#[must_use]
pub fn estimate(
    group: &Group,
    index: BackendIndex,
    worker: WorkerId,
    now_micros: u64,
) -> Option<Estimate> {
    let mut policies = group.policies();
    let (policy, rule) = policies.find_map(|policy| Some((policy, policy.adaptive_rule()?)))?;
    let latency = group.backends.get(index.index())?.load.latency();
    let _ = group.norm.usual(worker)?;
    let scale = rule.scale(group, worker, now_micros);
    let handed = policy.in_flight(index.0);
    let others = policy.others(index.0, &scale);
    let bucket = bucket_of(rule.under_way(handed, others).saturating_add(1));
    Some(Estimate {
        latency_micros: latency.expect(bucket, &scale.usual, scale.fading),
        pace: latency.pace(scale.fading),
        score: score(policy, rule, &scale, index.0),
    })
}

pub(super) fn pick(choice: &Choice<'_>, state: &mut PickState, rule: &AdaptiveRule) -> Option<u32> {
    let ready = &choice.policy.ready;
    if let [only] = **ready {
        return choice.is_eligible(only).then_some(only);
    }
    let group = choice.group;
    let now_micros = choice.ask.now_micros;
    let scale = rule.scale(group, state.worker(), now_micros);
    let mut found = EligibleBackends::default();
    if scale.crowded {
        for index in rule.outside.fresh(state.random(), scale.fading.now()) {
            // All backends are probed, even those that get no requests.
            let is_ready = choice.policy.candidates[index as usize].ready;
            if is_ready && choice.is_eligible(index) {
                found.add(index);
            }
        }
    }
    if found.count < PROBED_LEAST {
        if ready.len() <= EXACT_MAX {
            return best_of_all(choice, state, rule, scale);
        }
        match &rule.lottery {
            Lottery::Even => each_part(choice, state, rule, &mut found),
            Lottery::Weighted(alias) => {
                for _ in 0..rule.choices {
                    let mut draws = (0..DRAWS_MAX).filter_map(|_| alias.draw(state.random()));
                    let drawn = draws.find(|index| choice.is_eligible(*index));
                    drawn.into_iter().for_each(|index| found.add(index));
                }
            }
        }
    }
    let best = found.best(|index| score(choice.policy, rule, &scale, index));
    if best.is_some() {
        return best;
    }
    let start = below(state.random(), ready.len()) as u32;
    choice.first_from(start).map(|(_, index)| index)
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

    /// Returns the backend with the least score, or the first of several equal ones. The bits of
    /// non-negative floats are ordered as the numbers are, so score and position are packed into
    /// one number, and the search is a minimum without unpredictable branches.
    #[inline]
    fn best(&self, score: impl Fn(u32) -> f32) -> Option<u32> {
        let found = &self.indices[..self.count];
        let keys = (0_u64..)
            .zip(found)
            .map(|(order, index)| u64::from(score(*index).max(0.0).to_bits()) << 32 | order);
        let least = keys.min()?;
        found.get(least as u32 as usize).copied()
    }
}

/// Compares all eligible backends. Of equal ones, it returns the one whose turn is next.
fn best_of_all(
    choice: &Choice<'_>,
    state: &mut PickState,
    rule: &AdaptiveRule,
    mut scale: Scale,
) -> Option<u32> {
    let ready = &choice.policy.ready;
    let cycle = &rule.cycle;
    if !scale.crowded
        && ready
            .iter()
            .all(|index| choice.policy.in_flight(*index) == 0)
    {
        scale.within = scale.within.max(IDLE_WITHIN);
        scale.noise_micros = IDLE_NOISE_MICROS;
    }
    let turn = state.start(cycle.len());
    let (before, from) = ready.split_at(cycle.at(turn) as usize);
    let mut found = EligibleBackends::default();
    let all = from.iter().chain(before).copied();
    all.filter(|index| choice.is_eligible(*index))
        .for_each(|index| found.add(index));
    let best = found.best(|index| score(choice.policy, rule, &scale, index))?;
    // Turns that were passed over are not made up for, or they would all go to the next backend.
    let mut turns = around(turn, cycle.len()).take(EXACT_MAX);
    let taken = turns.find(|turn| ready[cycle.at(*turn) as usize] == best);
    state.advance(taken.unwrap_or(turn), cycle.len());
    Some(best)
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

#[inline]
fn score(policy: &Policy, rule: &AdaptiveRule, scale: &Scale, index: u32) -> f32 {
    let slot = policy.candidates[index as usize].slot;
    let handed = policy.board.in_flight(slot) * u32::from(scale.has_times);
    let others = policy.others(index, scale);
    let bucket = bucket_of(rule.under_way(handed, others).saturating_add(1));
    let latencies = policy.board.latencies();
    let expected = latencies.expect(slot, bucket, &scale.usual, scale.fading);
    let word = policy.word(index);
    let others = others.map(|others| word.scaled(others));
    let own = rule.under_way(word.scaled(handed), others);
    let mut felt = own as f32 + f32::from(word.others());
    if let Some(per_weight) = rule.per_weight {
        felt /= per_weight * f32::from(policy.weight(index));
    }
    (felt + scale.beside) * scale.tolerant(expected, bucket)
}

impl Policy {
    /// Returns the rule, if this is the adaptive policy.
    #[inline]
    pub(crate) fn adaptive_rule(&self) -> Option<&AdaptiveRule> {
        match &self.rule {
            super::Rule::Adaptive(rule) => Some(rule),
            _ => None,
        }
    }

    /// Returns the requests in flight at a backend that this node has not sent, if the policy takes
    /// them into account.
    #[inline]
    fn others(&self, index: u32, scale: &Scale) -> Option<u32> {
        let slot = self.candidates[index as usize].slot;
        scale
            .crowded
            .then(|| self.board.elsewhere().in_flight(slot, scale.fading.now()))
            .flatten()
    }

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
        if let Some(rule) = self.adaptive_rule() {
            let now = stamp(now_micros);
            rule.outside.record(own, others, now);
            if probed {
                rule.outside.probed(index.0, now);
            }
        }
    }
}

/// Returns the concurrency bucket of a request that was just sent to a backend, for the adaptive
/// policy of `group` or its shadow policy; 0 if neither is adaptive.
#[inline]
pub(crate) fn concurrency_bucket(group: &Group, index: BackendIndex, now_micros: u64) -> u8 {
    let found = group.policies().find_map(Policy::adaptive_rule);
    let Some(rule) = found else { return 0 };
    let load = &group.backends[index.index()].load;
    let crowded = rule.outside.mean_if_crowded(stamp(now_micros)).is_some();
    let others = crowded.then(|| load.others().in_flight(now_micros));
    let handed = load.in_flight().saturating_sub(1);
    let before = rule.under_way(handed, others.flatten());
    bucket_of(before.saturating_add(1)) as u8
}
