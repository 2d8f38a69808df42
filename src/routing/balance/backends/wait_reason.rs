//! Why a request enters the queue of its group, for the access log.
//!
//! A request also waits behind others while a slot is free for a moment, so no limit need be
//! reached. The reason is therefore the limit that has the fewest free slots.

use weir_base::decision::WaitReason;
use weir_base::id::BackendSlot;

use super::limit::{LimitCounter, Limited};
use super::queue::claim::Claim;
use crate::table::{Backend, Group};

/// The unused part of a limit.
#[derive(Clone, Copy)]
struct FreeSlots {
    count: u32,
    limit: WaitReason,
}

/// Returns why a request has to wait. `awaited` is its backend, if no other will do.
#[cold]
#[must_use]
pub fn find(group: &Group, claim: Option<Claim>, awaited: Option<BackendSlot>) -> WaitReason {
    if group.standing().awaits_checks() {
        return WaitReason::FirstChecks;
    }
    if claim.is_some_and(|claim| group.queue().waiting.waits_for_adaptive_cap(&claim)) {
        return WaitReason::AdaptiveLimit;
    }
    let at_backends = match awaited {
        Some(slot) => {
            let own = group.backends().iter().find(|backend| backend.slot == slot);
            own.map(FreeSlots::at_backend)
        }
        None => {
            let each = group.tiers().backends_in_use().map(FreeSlots::at_backend);
            each.max_by_key(|free| free.count)
        }
    };
    let breaker = group.breaker();
    FreeSlots::new(&breaker.gate, Limited::Requests, breaker.requests_max())
        .or_fewer(at_backends.unwrap_or(FreeSlots::UNLIMITED))
        .or_fewer(FreeSlots::new(
            &breaker.gate,
            Limited::Connections,
            breaker.connections_max(),
        ))
        .limit
}

impl FreeSlots {
    const UNLIMITED: FreeSlots = FreeSlots {
        count: u32::MAX,
        limit: WaitReason::Backlog,
    };

    fn new(gate: &LimitCounter, what: Limited, max: Option<u32>) -> FreeSlots {
        let Some(max) = max else {
            return FreeSlots::UNLIMITED;
        };
        FreeSlots {
            count: max.min(gate.part(what)).saturating_sub(gate.taken(what)),
            limit: if what == Limited::Connections {
                WaitReason::ConnectionsMax
            } else {
                WaitReason::RequestsMax
            },
        }
    }

    fn at_backend(backend: &Backend) -> FreeSlots {
        let requests_max = backend.requests_max(backend.standing.word());
        let mut requests = FreeSlots::new(&backend.limits.gate, Limited::Requests, requests_max);
        if requests_max != backend.limits.requests_max {
            requests.limit = WaitReason::ReportedCapacity;
        }
        requests.or_fewer(FreeSlots::new(
            &backend.limits.gate,
            Limited::Connections,
            backend.limits.connections_max,
        ))
    }

    /// Prefers `self` if both have as many. Callers put requests first, because idle connections
    /// count as taken.
    fn or_fewer(self, other: FreeSlots) -> FreeSlots {
        if other.count < self.count {
            other
        } else {
            self
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weir_config::{PolicyKind, Priority};

    use super::*;
    use crate::backends::policy::tests::changed;

    #[test]
    fn adaptive_limit_is_the_reason_only_for_the_client_that_has_reached_its_cap() {
        let group = changed(PolicyKind::RoundRobin, &[1], |_, _| {});
        let [flood, other] = [1, 2].map(|id| Claim::from_hash(id << 32 | id, Priority::Normal));
        let caps = BTreeMap::from([(flood.key(), 0), (other.key(), 1)]);
        group.queue().waiting.set_adaptive_caps(caps);
        let reasons = [flood, other].map(|claim| find(&group, Some(claim), None));
        assert_eq!(reasons, [WaitReason::AdaptiveLimit, WaitReason::Backlog]);
    }
}
