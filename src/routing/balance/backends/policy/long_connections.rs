//! Where long connections belong, in a group that rebalances them.

use weir_base::id::BackendIndex;

use super::alias::below;
use super::{AttemptedBackends, Choice, PickRequest, PickState, Rule, around, pick};
use crate::table::Group;

/// Maximum number of backends that are compared for one connection. It is high, because a client
/// that was closed for the sake of one new backend has to find that one.
const COMPARED_MAX: usize = 256;

/// Chooses the regular backend with the fewest long connections for its weight.
pub(crate) fn pick_fewest(
    group: &Group,
    state: &mut PickState,
    ask: &PickRequest<'_>,
) -> Option<BackendIndex> {
    let zone = group
        .policy()
        .zones
        .as_ref()
        .and_then(|zones| zones.draw(state, ask));
    let policy = zone.map_or(group.policy(), |(_, policy)| policy);
    if ask.tried.is_full() || policy.ready.is_empty() {
        return None;
    }
    let count = policy.ready.len();
    let start = below(state.random(), count) as u32;
    let choice = Choice::new(group, policy, state, ask);
    around(start, count as u32)
        .step_by(count.div_ceil(COMPARED_MAX))
        .map(|at| policy.ready[at as usize])
        .filter(|index| choice.is_eligible(*index))
        .min_by_key(|index| {
            let held = group.backends()[*index as usize].long_connections();
            let load = policy.word(*index).scaled(held + 1) as f32 * choice.error_handicap(*index);
            // The bits of positive floats are ordered as the numbers are.
            (load / f32::from(policy.weight(*index))).to_bits()
        })
        .map(BackendIndex)
}

/// Returns the backend to which the hash of a key leads, if that would take a connection now.
#[must_use]
pub fn pick_by_key(group: &Group, key: u64, now_micros: u64) -> Option<BackendIndex> {
    let Rule::Place(places) = &group.policy().rule else {
        return None;
    };
    let mut candidates = places.candidates(key).map(BackendIndex);
    let first = candidates.find(|index| {
        let backend = &group.backends()[index.index()];
        !backend.tier.is_backup() && backend.is_in_rotation()
    })?;
    let ask = PickRequest {
        key: Some(key),
        ..PickRequest::new(&AttemptedBackends::NONE, now_micros)
    };
    (pick(group, &mut PickState::default(), &ask) == Ok(first)).then_some(first)
}
