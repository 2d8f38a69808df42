//! The policy `prefix`: the backend that has most of a request's text, unless it is too busy.
//!
//! The lowest score wins, and of equal ones the backend that has waited longest for a request:
//!
//! ```text
//! (4 x new + unread) x (requests in flight + 2) x handicap / weight
//! ```
//!
//! `new` is the part of the text that the backend lacks, and `unread` the new text of its requests
//! that have no byte of a response body yet. The product is that of LMetric (Zhang et al., 2026).
//!
//! The product alone never sends a long prefix that all requests share to a second backend while
//! the load is light, because it charges the whole prefix to one request. So a backend that has
//! missed [`TURNS_MISSED_MAX`] of its turns gets the next request that would go to a busier one, or
//! to an equally busy one if several backends have its prefix already.

use weir_base::id::BackendIndex;

use super::alias::below;
use super::least_load::{self, EXACT_MAX, ReadyBackends};
use super::weighted_schedule::Cycle;
use super::{Choice, PickState, Policy};
use crate::backends::prefix::text::MarkedText;
use crate::backends::prefix::{GroupPrefixes, PrefixMatches};
use crate::table::{Backend, Group};

/// The weight of a request's own new text relative to that of other requests. It counts more
/// because it also evicts other text from the cache.
const NEW_FACTOR: u64 = 4;

/// The load of an idle backend. With 1, a single request in flight doubles a score, and
/// conversations leave their caches whenever two of them meet.
const IDLE_LOAD: f64 = 2.0;

/// The number of random backends that are compared in a large group, besides those with marks.
const DRAWS: usize = 7;

/// With even traffic, a backend misses this many turns in a row once in 3,000 requests.
const TURNS_MISSED_MAX: u64 = 8;

pub(super) struct PrefixRule {
    /// For requests without prompt text.
    pub(super) cycle: Cycle,
    backends: ReadyBackends,
    /// The total weight of the backends that are ready.
    weight_total: u64,
}

impl PrefixRule {
    pub(super) fn new(backends: &[Backend], ready: &[u32], weights: &[u16]) -> PrefixRule {
        PrefixRule {
            cycle: Cycle::new(weights),
            backends: ReadyBackends::new(backends, ready),
            weight_total: weights.iter().copied().map(u64::from).sum(),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.cycle.memory_bytes() + self.backends.memory_bytes()
    }
}

/// The policy's rating of one backend for one text.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PrefixRating {
    pub new_bytes: u64,
    pub unread_bytes: u64,
    pub score: f64,
    in_flight: u32,
    passed_over: u64,
}

impl PrefixRating {
    fn new(
        policy: &Policy,
        prefixes: &GroupPrefixes,
        matches: &PrefixMatches,
        index: u32,
    ) -> PrefixRating {
        let load = prefixes.load(BackendIndex(index));
        let new_bytes = matches.new_bytes(BackendIndex(index));
        let in_flight = policy
            .in_flight(index)
            .saturating_add(load.remote_in_flight);
        let in_flight = policy.word(index).felt(in_flight);
        let work = (NEW_FACTOR * new_bytes + load.unread_bytes) as f64;
        PrefixRating {
            new_bytes,
            unread_bytes: load.unread_bytes,
            score: work * (f64::from(in_flight) + IDLE_LOAD)
                / f64::from(policy.weight(index).max(1)),
            in_flight,
            passed_over: load.passed_over,
        }
    }

    fn is_better_than(&self, other: &PrefixRating) -> bool {
        self.score < other.score
            || self.score == other.score && self.passed_over > other.passed_over
    }
}

/// Returns the rating of each backend of a group; none if the group does not use prefixes.
#[must_use]
pub fn prefix_ratings(group: &Group, text: &MarkedText) -> Vec<PrefixRating> {
    let Some(prefixes) = &group.placement().prefixes else {
        return Vec::new();
    };
    let matches = prefixes.matches(text);
    (0..group.backends().len() as u32)
        .map(|index| PrefixRating::new(group.policy(), prefixes, &matches, index))
        .collect()
}

#[inline(never)]
pub(super) fn pick(choice: &Choice<'_>, state: &mut PickState, rule: &PrefixRule) -> Option<u32> {
    if let (Some(text), Some(prefixes)) = (choice.ask.text, &choice.group.placement().prefixes)
        && let Some(index) = pick_for_text(choice, state, rule, prefixes, text)
    {
        return Some(index);
    }
    least_load::pick(choice, state, &rule.cycle, &rule.backends)
}

/// Returns `None` if none of the compared backends is eligible.
fn pick_for_text(
    choice: &Choice<'_>,
    state: &mut PickState,
    rule: &PrefixRule,
    prefixes: &GroupPrefixes,
    text: &MarkedText,
) -> Option<u32> {
    let policy = choice.policy;
    let matches = prefixes.matches(text);
    let mut best: Option<(u32, PrefixRating)> = None;
    let mut starved: Option<(u32, PrefixRating)> = None;
    let mut compare = |index: u32| {
        if !policy.candidates[index as usize].ready || !choice.is_eligible(index) {
            return;
        }
        let handicap = choice.error_handicap(index);
        let mut rating = PrefixRating::new(policy, prefixes, &matches, index);
        rating.score *= f64::from(handicap);
        if best.is_none_or(|(_, best)| rating.is_better_than(&best)) {
            best = Some((index, rating));
        }
        let turns_missed = rating.passed_over * u64::from(policy.weight(index)) / rule.weight_total;
        if turns_missed >= TURNS_MISSED_MAX
            && handicap == 1.0
            && starved.is_none_or(|(_, starved)| rating.is_better_than(&starved))
        {
            starved = Some((index, rating));
        }
    };
    let ready = &policy.ready;
    if ready.len() <= EXACT_MAX {
        ready.iter().copied().for_each(compare);
    } else {
        matches.holders().for_each(|index| compare(index.0));
        (0..DRAWS).for_each(|_| compare(ready[below(state.random(), ready.len())]));
    }
    let (best, best_rating) = best?;
    let starved = starved.filter(|(_, rating)| {
        rating.in_flight < best_rating.in_flight
            || rating.in_flight == best_rating.in_flight && matches.is_shared()
    });
    Some(starved.map_or(best, |(index, _)| index))
}
