//! Drawing several backends and taking the best of them.
//!
//! Backends are drawn by weight, and none is drawn twice: otherwise a quarter of the picks in a
//! group of two would go to the busier one. A draw is repeated if it finds the same backend again
//! or one that is not eligible, with at most [`DRAWS_MAX`] draws for each choice. A group with no
//! more backends than choices is compared as a whole. Only if all draws failed are the remaining
//! backends searched in order, from a random position.
//!
//! See Azar, Broder, Karlin and Upfal, "Balanced Allocations", 1999, and Mitzenmacher, "The Power
//! of Two Choices in Randomized Load Balancing", 2001.

use super::alias::below;
use super::{BackendSampler, Choice, PickState};

/// Maximum number of draws for each of the choices.
const DRAWS_MAX: usize = 8;

/// The largest number of choices.
pub(super) const CHOICES_MAX: usize = 16;

/// Returns the best of `choices` backends, or the first drawn of several equal ones.
pub(super) fn pick(
    choice: &Choice<'_>,
    state: &mut PickState,
    sampler: &BackendSampler,
    choices: usize,
    is_better: impl Fn(u32, u32) -> bool,
) -> Option<u32> {
    let ready = &choice.policy.ready;
    let mut best = None;
    let mut consider = |index| match best {
        Some(held) if !is_better(index, held) => {}
        _ => best = Some(index),
    };
    if choices > 1 && ready.len() <= choices {
        // Of equal backends the first wins, so the first one is drawn by weight. That matters in an
        // idle group.
        let first = sampler.draw(ready, state.random());
        let rest = ready.iter().copied();
        let all = first.into_iter().chain(rest);
        all.filter(|index| choice.is_eligible(*index))
            .for_each(&mut consider);
        return best;
    }
    let mut drawn = [u32::MAX; CHOICES_MAX];
    let mut count = 0;
    for _ in 0..choices.min(CHOICES_MAX) {
        for _ in 0..DRAWS_MAX {
            let Some(index) = sampler.draw(ready, state.random()) else {
                break;
            };
            if !drawn[..count].contains(&index) && choice.is_eligible(index) {
                drawn[count] = index;
                count += 1;
                consider(index);
                break;
            }
        }
    }
    if best.is_some() {
        return best;
    }
    let start = below(state.random(), ready.len()) as u32;
    let (_, index) = choice.first_from(start)?;
    Some(index)
}

/// Draws two backends and returns the one with the shorter expected wait: its response time, times
/// (requests in flight + 1), divided by its weight. Idle backends are compared by response time
/// only, because their weights have already counted in the draw. A backend without observations is
/// assumed to be typical.
pub(super) fn pick_fastest(
    choice: &Choice<'_>,
    state: &mut PickState,
    sampler: &BackendSampler,
) -> Option<u32> {
    let policy = choice.policy;
    let typical = state.typical_micros();
    let seen = std::cell::Cell::new([None; 2]);
    let found = pick(choice, state, sampler, 2, |left, right| {
        let now_micros = choice.ask.now_micros;
        let left_cost = policy
            .board
            .cost(policy.candidates[left as usize].slot, now_micros);
        let right_cost = policy
            .board
            .cost(policy.candidates[right as usize].slot, now_micros);
        seen.set([left_cost, right_cost]);
        let left_load = choice.load(left);
        let right_load = choice.load(right);
        let left_wait = left_cost.unwrap_or(typical) * (left_load as f32 + 1.0);
        let right_wait = right_cost.unwrap_or(typical) * (right_load as f32 + 1.0);
        if left_load == 0 && right_load == 0 {
            return left_wait < right_wait;
        }
        left_wait * f32::from(policy.weight(right)) < right_wait * f32::from(policy.weight(left))
    });
    seen.get()
        .into_iter()
        .flatten()
        .for_each(|micros| state.saw(micros));
    found
}
