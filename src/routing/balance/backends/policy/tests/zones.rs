//! Requests stay in the zone of their node as far as it has capacity.

use std::collections::BTreeMap;

use super::*;
use crate::backends::rebalance::excess;

/// Creates a group with one backend for each letter, which is its zone.
fn zoned(kind: PolicyKind, zones: &str) -> Group {
    let settings = PolicySettings {
        locality: Locality::Zone,
        ..kind.into()
    };
    changed(settings, &vec![1; zones.len()], |index, backend| {
        backend.labels = vec![format!("zone={}", &zones[index as usize..][..1]).into()];
        backend.limits.requests_max = Some(1);
    })
}

#[test]
fn node_keeps_what_its_zone_can_take_and_gives_the_rest_to_those_with_room() {
    for (zones, requests, percents) in [
        ("aabbcc", [0, 0, 0], [49, 49, 0, 0, 0, 0]),
        ("abbbcc", [0, 0, 0], [54, 15, 15, 15, 0, 0]),
        ("aabbcc", [7000, 1500, 1500], [26, 26, 12, 12, 12, 12]),
        ("bbbccc", [5000, 5000, 0], [0, 0, 0, 33, 33, 33]),
    ] {
        for kind in [PolicyKind::Adaptive, PolicyKind::RoundRobin] {
            let group = zoned(kind, zones);
            let ids = ["a", "b", "c"].map(ZoneId::new);
            group
                .zones()
                .divide(ids[0], &ids.into_iter().zip(requests).collect());
            let counts = counts(&group, &picks(&group, &mut seeded(1), 5000));
            for (count, percent) in counts.iter().zip(percents) {
                assert!(count.abs_diff(50 * percent) < 120, "{zones}: {counts:?}");
            }
        }
    }
}

#[test]
fn request_waits_only_if_all_zones_are_full() {
    let group = zoned(PolicyKind::Adaptive, "abc");
    group.zones().divide(ZoneId::new("a"), &BTreeMap::new());
    let mut state = seeded(1);
    let mut permits = Vec::new();
    for _ in 0..3 {
        let index = one(&group, &mut state, &AttemptedBackends::NONE).unwrap();
        permits.push(group.backends()[index.index()].take_request().unwrap());
    }
    assert_eq!(
        one(&group, &mut state, &AttemptedBackends::NONE),
        Err(NoPick::Full)
    );
}

#[test]
fn long_connections_are_rebalanced_only_within_their_zone() {
    let group = zoned(PolicyKind::Adaptive, "aabb");
    for (counts, closed) in [([100, 100, 0, 0], 0), ([200, 0, 0, 0], 100)] {
        assert_eq!(
            excess(&group, |backend| counts[backend.slot.index()]),
            closed
        );
    }
}
