//! Placement by a key: the same backend for the same key, on every worker and node.
//!
//! A backend that drains or is in maintenance keeps its place and is only skipped, like one that is
//! full or was tried: its keys move to the next candidates and come back when it returns, and all
//! other keys stay. A change of weight does move keys. A backend is not full while other processes
//! have unused slots of its limit, so it is chosen, and the request waits for one.
//!
//! An exchange without a key gets a random one, so such exchanges are distributed by weight.
//!
//! With a bound on the load ([`bounded`]) a key moves on to the next candidate if the first has
//! more than its share of the group's requests in flight, and is not nearly idle.

use std::sync::Arc;

use weir_hashing::bounded::{self, LoadBound};
use weir_hashing::{HashAlgorithm, Member, MemberPlacement, PlacementCache};

use super::{Choice, PickState};
use crate::table::{Backend, Tier};

/// Maximum number of candidates that are checked for capacity: to check all backends of a large,
/// full group would cost more than the request.
const BOUNDED_MAX: usize = 128;

/// The placement of keys.
pub(super) struct Places {
    placement: Arc<MemberPlacement>,
    /// The total weight of the backends that are ready.
    weight_total: u64,
    /// The largest load that a backend may have, in percent of its share.
    bounded_load: Option<u32>,
}

impl Places {
    pub(super) fn new(
        algorithm: HashAlgorithm,
        bounded_load: Option<u32>,
        members: Arc<[Member]>,
        ready_weights: &[u16],
        placements: &mut PlacementCache,
    ) -> Places {
        Places {
            placement: placements.get(algorithm, members),
            weight_total: ready_weights.iter().map(|weight| u64::from(*weight)).sum(),
            bounded_load,
        }
    }

    /// Returns the backends in the order in which a key prefers them.
    pub(super) fn candidates(&self, hash: u64) -> impl Iterator<Item = u32> {
        self.placement.candidates(hash)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.placement.memory_bytes()
    }
}

/// Returns the backends as members of a placement, in which only those of `tier` have a weight.
pub(crate) fn placement_members(backends: &[Backend], tier: Tier) -> Arc<[Member]> {
    let members = backends.iter().map(|backend| Member {
        key: backend.identity,
        weight: if backend.tier == tier {
            u32::from(backend.weight)
        } else {
            0
        },
    });
    members.collect()
}

pub(super) fn pick(choice: &Choice<'_>, state: &mut PickState, places: &Places) -> Option<u32> {
    let policy = choice.policy;
    let hash = choice.ask.key.unwrap_or_else(|| state.random());
    let may_be_chosen =
        |index: &u32| policy.candidates[*index as usize].ready && choice.is_eligible(*index);
    let Some(percent) = places.bounded_load else {
        let first = places.placement.lookup(hash).filter(may_be_chosen);
        return first.or_else(|| places.placement.candidates(hash).find(may_be_chosen));
    };
    let bound = LoadBound {
        load_total: u64::from(choice.group.load().in_flight()),
        weight_total: places.weight_total,
        percent,
        floor: policy.settings.bounded_load_floor,
    };
    let candidates = places.placement.candidates(hash).filter(may_be_chosen);
    bounded::pick(candidates.take(BOUNDED_MAX), &bound, |index| {
        let weight = u32::from(policy.weight(index));
        (u64::from(policy.in_flight(index)), weight)
    })
}
