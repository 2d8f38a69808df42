//! Stability and proportion of rendezvous, in both of its forms.

use proptest::prelude::*;

use super::{DEVIATIONS_MAX, SEED, chi_square_deviations, equal, hashes, members, mixed, without};
use crate::rendezvous::ROWS;
use crate::{Member, Rendezvous};

fn counts(rendezvous: &Rendezvous, members: usize, hashes: impl Iterator<Item = u64>) -> Vec<u32> {
    let mut counts = vec![0; members];
    for hash in hashes {
        counts[rendezvous.lookup(hash).unwrap() as usize] += 1;
    }
    counts
}

/// Returns one hash for each row of a table.
fn row_hashes() -> impl Iterator<Item = u64> {
    let width = (1_u128 << 64) / u128::from(ROWS);
    (0..u64::from(ROWS)).map(move |row| row * width as u64)
}

#[test]
fn shares_of_keys_are_in_proportion_to_weights() {
    let cases: [&[u32]; 4] = [
        &[1, 2, 5, 10],
        &[1; 10],
        &[3, 1000, 40, 7, 7, 65_535],
        &[100; 64],
    ];
    for (seed, weights) in (0..).zip(cases) {
        let rendezvous = Rendezvous::new(&members(seed, weights.iter().copied()));
        let counts = counts(&rendezvous, weights.len(), hashes(seed, 30_000));
        let deviations = chi_square_deviations(&counts, weights);
        println!(
            "rendezvous, {} members: chi-square {deviations:+.2} sd",
            weights.len()
        );
        assert!(deviations < DEVIATIONS_MAX, "{weights:?}: {counts:?}");
    }
}

/// Rows are distributed like keys: the chi-square over them is that of random placement.
#[test]
fn rows_are_in_proportion_to_weights() {
    for seed in 0..6 {
        for weights in [
            vec![1; 100],
            mixed(100).collect(),
            vec![1, 2, 5, 10, 60_000],
        ] {
            let table = Rendezvous::with_table(&members(seed, weights.clone()));
            let counts = counts(&table, weights.len(), row_hashes());
            let deviations = chi_square_deviations(&counts, &weights);
            assert!(deviations < DEVIATIONS_MAX, "seed {seed}: {deviations} sd");
        }
    }
}

#[test]
fn doubling_a_weight_moves_keys_only_to_that_member() {
    for make in [Rendezvous::new, Rendezvous::with_table] {
        for seed in 0..5 {
            for weights in [vec![1; 20], mixed(20).collect()] {
                let given = members(seed, weights);
                let mut heavier = given.clone();
                heavier[7].weight *= 2;
                let (before, after) = (make(&given), make(&heavier));
                let moves = hashes(seed, 10_000)
                    .map(|hash| (before.lookup(hash), after.lookup(hash)))
                    .filter(|(from, to)| from != to);
                let moves: Vec<_> = moves.collect();
                assert!(!moves.is_empty());
                assert!(moves.iter().all(|(_, to)| *to == Some(7)));
            }
        }
    }
}

#[test]
fn table_is_used_for_more_than_64_members() {
    let direct = Rendezvous::new(&equal(SEED, 64)).memory_bytes();
    assert!(direct < 1_500, "{direct}");
    let weighted = Rendezvous::new(&members(SEED, mixed(64))).memory_bytes();
    assert!(weighted < 1_800, "{weighted}");
    let rows = ROWS as usize;
    for (count, row_bytes) in [(65, 1), (256, 1), (257, 2), (10_000, 2)] {
        let bytes = Rendezvous::new(&equal(SEED, count)).memory_bytes();
        let least = rows * row_bytes;
        assert!(
            (least..least + 4 * count + 200).contains(&bytes),
            "{count}: {bytes}"
        );
    }
}

/// The two forms must agree, or keys would move when a group grows past 64 members.
#[test]
fn table_and_direct_comparison_agree() {
    for weights in [vec![3; 64], mixed(64).collect(), vec![1, 2, 60_000]] {
        let given = members(SEED, weights);
        let (direct, table) = (Rendezvous::new(&given), Rendezvous::with_table(&given));
        for hash in hashes(3, 100_000) {
            assert_eq!(direct.lookup(hash), table.lookup(hash));
        }
    }
}

/// A member's order visits every row once, so a member that is alone owns all rows.
#[test]
fn the_only_member_owns_every_row() {
    for seed in 0..3 {
        let alone = Rendezvous::with_table(&equal(seed, 1));
        assert_eq!(counts(&alone, 1, row_hashes()), [ROWS]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Read in reverse, this also covers a member that joins.
    #[test]
    fn no_key_moves_between_members_that_stay(
        weights in proptest::collection::vec(prop_oneof![Just(1_u32), 1..70_000_u32], 2..40),
        leaving in any::<prop::sample::Index>(),
        seed in any::<u64>(),
        table in any::<bool>(),
    ) {
        let leaving = leaving.index(weights.len());
        let given = members(seed, weights);
        let make = |members: &[Member]| {
            if table {
                Rendezvous::with_table(members)
            } else {
                Rendezvous::new(members)
            }
        };
        let (before, after) = (make(&given), make(&without(&given, leaving)));
        for hash in hashes(seed, 1_000) {
            let owner = before.lookup(hash);
            if owner != Some(leaving as u32) {
                prop_assert_eq!(owner, after.lookup(hash));
            } else if !table {
                prop_assert_eq!(before.candidates(hash).nth(1), after.lookup(hash));
            }
        }
    }

    /// Candidates of the direct form are the successive winners.
    #[test]
    fn each_candidate_would_win_without_those_before_it(
        weights in proptest::collection::vec(1_u32..10, 1..12),
        hash in any::<u64>(),
    ) {
        let mut left = members(SEED, weights);
        let order: Vec<u32> = Rendezvous::new(&left).candidates(hash).collect();
        for candidate in order {
            prop_assert_eq!(Rendezvous::new(&left).lookup(hash), Some(candidate));
            left[candidate as usize].weight = 0;
        }
    }
}

/// As soon as one weight differs, the times of visits are compared instead of their numbers. That
/// alone must move no key.
#[test]
fn changing_one_of_equal_weights_moves_only_keys_of_that_member() {
    let given = members(SEED, [6; 30]);
    let mut lighter = given.clone();
    lighter[3].weight = 5;
    let (before, after) = (Rendezvous::new(&given), Rendezvous::new(&lighter));
    for hash in hashes(9, 100_000) {
        let owner = before.lookup(hash);
        assert!(owner == Some(3) || owner == after.lookup(hash));
    }
}
