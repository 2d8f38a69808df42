//! Policies that place by a key: every worker picks the same backend for a key, and few keys move.

use super::*;

const PLACING: [PolicyKind; 3] = [
    PolicyKind::Maglev,
    PolicyKind::Rendezvous,
    PolicyKind::RingHash,
];

fn keys(count: u32) -> impl Iterator<Item = u64> {
    (0..count).map(|key| hash_key(7, &key.to_le_bytes()))
}

fn placed(group: &Group, state: &mut PickState, key: u64) -> Result<BackendIndex, NoPick> {
    let ask = PickRequest {
        key: Some(key),
        ..PickRequest::new(&AttemptedBackends::NONE, 0)
    };
    pick(group, state, &ask)
}

#[test]
fn key_has_the_same_backend_for_any_seed_and_list_order() {
    for kind in PLACING {
        let group = weighted(kind, &[1, 2, 3, 4, 5]);
        let turned = changed(kind, &[5, 4, 3, 2, 1], |index, backend| {
            let id = format!("b{}", 4 - index);
            backend.identity = hash_key(0, id.as_bytes());
        });
        for key in keys(2000) {
            let one = placed(&group, &mut seeded(1), key).unwrap();
            let two = placed(&group, &mut seeded(2), key).unwrap();
            let other = placed(&turned, &mut seeded(3), key).unwrap();
            assert_eq!((one.0, one.0), (two.0, 4 - other.0));
        }
    }
}

#[test]
fn backend_in_drain_or_maintenance_loses_only_its_own_keys() {
    for kind in PLACING {
        let weights = [3, 1, 4, 1, 5, 9, 2, 6];
        let whole = weighted(kind, &weights);
        for state in [BackendState::Drain, BackendState::Maint] {
            let drained = changed(kind, &weights, |index, backend| {
                if index == 4 {
                    backend.standing.set(Availability {
                        state,
                        ..Availability::default()
                    });
                }
            });
            let mut moved = 0;
            for key in keys(4000) {
                let before = placed(&whole, &mut seeded(1), key).unwrap();
                let after = placed(&drained, &mut seeded(1), key).unwrap();
                assert!(after.0 != 4 && (before == after || before.0 == 4));
                moved += u32::from(before != after);
            }
            assert!(moved > 400, "{moved}");
        }
    }
}

#[test]
fn requests_without_a_key_are_spread_by_weight() {
    for kind in PLACING {
        let group = weighted(kind, &[1, 3]);
        let counts = counts(&group, &picks(&group, &mut seeded(1), 8000));
        assert!((1000..3400).contains(&counts[0]), "{counts:?}");
    }
}

#[test]
fn bounded_load_spreads_a_hot_key_and_is_never_exceeded() {
    for kind in PLACING {
        let group = even(bounded(kind, Some(125)), 10);
        let mut state = seeded(1);
        for placed_before in 0..1000_u64 {
            let chosen = placed(&group, &mut state, 42).unwrap();
            let load = u64::from(group.backends()[chosen.index()].load.in_flight());
            let most = (125 * (placed_before + 1)).div_ceil(1000).max(8);
            assert!(load < most, "{load} {most}");
            group.enter(chosen, WorkerId(0));
        }
        let unbounded = even(kind, 10);
        let one = placed(&unbounded, &mut state, 42);
        for _ in 0..100 {
            let chosen = placed(&unbounded, &mut state, 42);
            assert_eq!(chosen, one);
            unbounded.enter(chosen.unwrap(), WorkerId(0));
        }
    }
}

#[test]
fn bounded_load_moves_a_key_only_from_its_floor_on() {
    for bounded_load_floor in [1, 8] {
        let settings = PolicySettings {
            bounded_load_floor,
            ..bounded(PolicyKind::Rendezvous, Some(125))
        };
        let group = even(settings, 10);
        let home = placed(&group, &mut seeded(1), 42).unwrap();
        for _ in 0..bounded_load_floor {
            assert_eq!(placed(&group, &mut seeded(1), 42).unwrap(), home);
            group.enter(home, WorkerId(0));
        }
        assert_ne!(placed(&group, &mut seeded(1), 42).unwrap(), home);
    }
}

#[test]
fn retries_of_a_key_use_the_same_backends_in_the_same_order() {
    for kind in PLACING {
        let group = even(kind, 30);
        for key in keys(200) {
            let order = |seed| {
                let mut tried = AttemptedBackends::NONE;
                let mut order = Vec::new();
                for _ in 0..4 {
                    let ask = PickRequest {
                        key: Some(key),
                        ..PickRequest::new(&tried, 0)
                    };
                    let chosen = pick(&group, &mut seeded(seed), &ask).unwrap();
                    tried.insert(chosen);
                    order.push(chosen);
                }
                order
            };
            assert_eq!(order(1), order(2));
        }
    }
}
