//! Policies that take turns: exact order, exact shares.

use proptest::prelude::*;

use super::*;

#[test]
fn backends_of_an_idle_group_are_picked_in_order() {
    for kind in [PolicyKind::LeastConnections, PolicyKind::RoundRobin] {
        let group = even(kind, 3);
        let mut state = PickState::default();
        assert_eq!(picks(&group, &mut state, 7), [0, 1, 2, 0, 1, 2, 0]);
    }
}

#[test]
fn weighted_order_is_that_of_nginx_from_any_start() {
    for (weights, cycle) in [
        (vec![5, 1, 1], vec![0, 0, 1, 0, 2, 0, 0]),
        (vec![4, 2, 1], vec![0, 1, 0, 2, 0, 1, 0]),
        (vec![1, 2, 3], vec![2, 1, 0, 2, 1, 2]),
    ] {
        for kind in [PolicyKind::RoundRobin, PolicyKind::LeastConnections] {
            let group = weighted(kind, &weights);
            assert_eq!(picks(&group, &mut PickState::default(), cycle.len()), cycle);
            let turned = picks(&group, &mut seeded(5), 2 * cycle.len());
            let endless = cycle.repeat(4);
            assert!(
                endless.windows(turned.len()).any(|part| part == turned),
                "{turned:?}"
            );
        }
    }
}

#[test]
fn second_pick_of_an_exchange_uses_up_no_turn() {
    for weight in [1, 2] {
        let group = weighted(PolicyKind::RoundRobin, &[1, weight]);
        let mut state = seeded(1);
        let mut firsts = [0; 2];
        for _ in 0..30 {
            let first = one(&group, &mut state, &AttemptedBackends::NONE).unwrap();
            firsts[first.index()] += 1;
            let (mut tried, before) = (AttemptedBackends::NONE, state);
            tried.insert(first);
            assert_ne!(one(&group, &mut state, &tried).unwrap(), first);
            state.return_turn(before);
        }
        let light = 30 / (1 + usize::from(weight));
        assert_eq!(firsts, [light, 30 - light]);
    }
}

#[test]
fn backends_already_tried_are_skipped() {
    let group = even(PolicyKind::RoundRobin, 4);
    let mut state = PickState::default();
    let mut tried = AttemptedBackends::NONE;
    tried.insert(BackendIndex(0));
    tried.insert(BackendIndex(1));
    assert_eq!(one(&group, &mut state, &tried), Ok(BackendIndex(2)));
    assert_eq!(picks(&group, &mut state, 3), [3, 0, 1]);
}

#[test]
fn backend_of_weight_zero_is_never_picked() {
    let group = weighted(PolicyKind::RoundRobin, &[1, 0, 1]);
    assert_eq!(picks(&group, &mut PickState::default(), 5), [0, 2, 0, 2, 0]);
}

#[test]
fn policy_reports_whether_weights_were_scaled() {
    let scaled = |weights: &[u16]| {
        weighted(PolicyKind::RoundRobin, weights)
            .policy()
            .has_scaled_weights()
    };
    assert!(scaled(&[65535, 2]));
    assert!(!scaled(&[60000, 30000, 10000]));
}

#[test]
fn pick_state_stays_valid_when_the_policy_changes() {
    let mut state = seeded(3);
    for policy in policies().into_iter().chain(policies().into_iter().rev()) {
        for backends in [100, 2, 7] {
            let group = even(policy, backends);
            let chosen = picks(&group, &mut state, 20);
            assert!(chosen.iter().all(|index| (*index as usize) < backends));
        }
    }
}

#[test]
fn workers_groups_and_nodes_start_at_different_backends() {
    let begin =
        |seed, worker, slot| PickState::new(seed, WorkerId(worker), GroupSlot(slot)).start(1000);
    let mut begins: Vec<u32> = (0..4)
        .flat_map(|seed| {
            (0..4).flat_map(move |worker| (0..4).map(move |slot| (seed, worker, slot)))
        })
        .map(|(seed, worker, slot)| begin(seed, worker, slot))
        .collect();
    begins.sort_unstable();
    begins.dedup();
    assert!(begins.len() > 55, "{} of 64 differ", begins.len());
    assert_eq!(begin(1, 2, 3), begin(1, 2, 3));
}

proptest! {
    #[test]
    fn any_window_as_long_as_a_cycle_has_exact_shares(
        weights in proptest::collection::vec(1_u16..20, 1..30),
        skip in 0_usize..300,
        seed in any::<u64>(),
    ) {
        let group = weighted(PolicyKind::RoundRobin, &weights);
        let mut state = seeded(seed);
        let _ = picks(&group, &mut state, skip);
        let expected: Vec<usize> = weights.iter().map(|weight| usize::from(*weight)).collect();
        let total = expected.iter().sum();
        let counts = counts(&group, &picks(&group, &mut state, total));
        prop_assert_eq!(counts, expected);
    }
}
