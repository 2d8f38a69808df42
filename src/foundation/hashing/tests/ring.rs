//! Stability and balance of the ring.

use proptest::prelude::*;

use super::{SEED, equal, hashes, members, without};
use crate::{Member, Ring};

/// The greatest of a thousand arcs is itself random: even on a perfect ring it exceeds 1.32 times
/// the mean with about one seed in twelve. So 1.32 applies to the mean of all seeds, and 1.40,
/// which is exceeded by chance once in thousands of seeds, to each.
#[test]
fn shares_of_a_thousand_equal_members_deviate_by_8_percent() {
    let seeds = 12;
    let mut greatest = Vec::new();
    for seed in 0..seeds {
        let arcs = Ring::new(&equal(seed, 1000)).arcs(1000);
        assert_eq!(arcs.iter().sum::<u64>(), 1 << 32);
        let mean = (1_u64 << 32) as f64 / 1000.0;
        let shares = || arcs.iter().map(|arc| *arc as f64 / mean);
        let deviation = (shares().map(|share| (share - 1.0).powi(2)).sum::<f64>() / 1000.0).sqrt();
        assert!(
            (0.07..=0.09).contains(&deviation),
            "seed {seed}: {deviation}"
        );
        greatest.push(shares().fold(0.0, f64::max));
    }
    let mean = greatest.iter().sum::<f64>() / seeds as f64;
    println!(
        "ring, 1000 members of 160 points: greatest share {mean:.3} of the mean; {greatest:.3?}"
    );
    assert!(mean <= 1.32, "{mean}");
    assert!(greatest.iter().all(|share| *share <= 1.40), "{greatest:?}");
}

#[test]
fn arcs_are_in_proportion_to_weights() {
    let weights = [1, 2, 5, 10];
    for seed in 0..20 {
        let arcs = Ring::new(&members(seed, weights)).arcs(4);
        for (arc, weight) in arcs.iter().zip(weights) {
            let wanted = (1_u64 << 32) as f64 * f64::from(weight) / 18.0;
            // The deviation is 1 / sqrt(160 * weight).
            let deviations = (*arc as f64 / wanted - 1.0) * f64::from(160 * weight).sqrt();
            assert!(
                deviations.abs() < 4.0,
                "seed {seed}, weight {weight}: {deviations}"
            );
        }
    }
}

#[test]
fn index_lookup_agrees_with_a_search_of_all_points() {
    for count in [1, 2, 3, 50] {
        for points in [1, 2, 7, 160] {
            let ring = Ring::with_points(&equal(SEED, count), points);
            for hash in hashes(5, 500).chain([0, u64::MAX]) {
                assert_eq!(ring.lookup(hash), ring.slow_lookup(hash));
            }
        }
    }
}

#[test]
fn points_are_bounded_and_every_member_has_some() {
    let ring = Ring::with_points(&members(SEED, [u32::MAX, 1, 1_000_000]), 160);
    assert!(ring.memory_bytes() < 20 << 20, "{}", ring.memory_bytes());
    assert!(ring.arcs(3).iter().all(|arc| *arc > 0));
}

/// The limit of what [`Ring::new`] guarantees: the divisor of the weights changes from 50 to 100.
#[test]
fn changed_weight_divisor_moves_keys_unless_with_points_is_used() {
    let given = members(SEED, [100, 100, 50]);
    let moved = |make: &dyn Fn(&[Member]) -> Ring| {
        let (before, after) = (make(&given), make(&without(&given, 2)));
        let stay = |hash: &u64| before.lookup(*hash) != Some(2);
        let moved = |hash: &u64| before.lookup(*hash) != after.lookup(*hash);
        let staying: Vec<u64> = hashes(6, 10_000).filter(stay).collect();
        staying.iter().filter(|hash| moved(hash)).count() * 100 / staying.len()
    };
    assert_eq!(moved(&|members| Ring::with_points(members, 160)), 0);
    let percent = moved(&Ring::new);
    println!("ring, weights 100, 100, 50 without the last: {percent} % of the others' keys move");
    assert!((15..35).contains(&percent), "{percent}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// Read in reverse, this also covers a member that joins.
    #[test]
    fn no_key_moves_between_members_that_stay(
        weights in proptest::collection::vec(1_u32..6, 2..40),
        leaving in any::<prop::sample::Index>(),
        seed in any::<u64>(),
        as_they_are in any::<bool>(),
    ) {
        let leaving = leaving.index(weights.len());
        // `Ring::new` guarantees this only while the divisor of the weights stays the same, so it
        // gets equal weights.
        let weights = weights.iter().map(|weight| if as_they_are { *weight } else { 7 });
        let given = members(seed, weights);
        let make = |members: &[Member]| {
            if as_they_are {
                Ring::with_points(members, 40)
            } else {
                Ring::new(members)
            }
        };
        let (before, after) = (make(&given), make(&without(&given, leaving)));
        for hash in hashes(seed, 1_000) {
            let owner = before.lookup(hash).unwrap();
            let heir = after.lookup(hash).unwrap();
            if owner as usize == leaving {
                // The next candidate takes over.
                prop_assert_eq!(before.candidates(hash).nth(1), Some(heir));
            } else {
                prop_assert_eq!(owner, heir);
            }
        }
    }
}
