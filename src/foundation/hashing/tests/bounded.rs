//! Bounded loads.

use std::cell::Cell;

use proptest::prelude::*;

use super::{ALGORITHMS, equal, hashes, members, mixed};
use crate::bounded::{LoadBound, capacity, pick};
use crate::{MemberPlacement, Ring};

#[test]
fn a_capacity_is_the_share_times_the_factor_rounded_up() {
    assert_eq!(capacity(0, 1, 10, 125), 1);
    assert_eq!(capacity(9, 1, 10, 100), 1);
    assert_eq!(capacity(9, 1, 10, 125), 2);
    assert_eq!(capacity(99, 1, 10, 125), 13);
    assert_eq!(capacity(99, 5, 10, 120), 60);
    assert_eq!(capacity(100, 5, 10, 120), 61);
    assert_eq!(
        capacity(99, 5, 10, 10),
        50,
        "a percentage below 100 counts as 100"
    );
    assert_eq!(capacity(99, 0, 10, 125), 0);
    assert_eq!(capacity(99, 1, 0, 125), 0);
    assert_eq!(capacity(u64::MAX, u32::MAX, 1, u32::MAX), u64::MAX);
}

#[test]
fn first_candidate_below_capacity_is_picked_else_the_first() {
    let bound = LoadBound {
        load_total: 0,
        weight_total: 3,
        percent: 125,
        floor: 0,
    };
    assert_eq!(pick([2, 0, 1].into_iter(), &bound, |_| (9, 1)), Some(2));
    assert_eq!(
        pick([2, 0, 1].into_iter(), &bound, |index| (
            9 * u64::from(index),
            1
        )),
        Some(0)
    );
    assert_eq!(pick(std::iter::empty(), &bound, |_| (0, 1)), None);
}

/// Places 10,000 items on a hundred members, one after the other; the ring has a hundred points for
/// each member. `total_of` returns the total load that the bound assumes after a number of items.
/// Returns how many members were skipped for each item on average, and the greatest load.
fn fill(seed: u64, percent: u32, total_of: impl Fn(u64) -> u64) -> (f64, u64) {
    let (count, items) = (100_u32, 10_000_u32);
    let ring = Ring::with_points(&equal(seed, count as usize), 100);
    let mut loads = vec![0_u64; count as usize];
    let passed_over = Cell::new(0_u32);
    for (placed, hash) in (0..).zip(hashes(seed + 100, items)) {
        let load_total = total_of(placed);
        let bound = LoadBound {
            load_total,
            weight_total: u64::from(count),
            percent,
            floor: 0,
        };
        let load_of = |index: u32| {
            passed_over.set(passed_over.get() + 1);
            (loads[index as usize], 1)
        };
        let chosen = pick(ring.candidates(hash), &bound, load_of).unwrap();
        passed_over.set(passed_over.get() - 1);
        loads[chosen as usize] += 1;
        let most = (u64::from(percent) * (load_total + 1)).div_ceil(100 * u64::from(count));
        assert!(
            loads[chosen as usize] <= most,
            "never above the factor times the mean"
        );
    }
    let most = loads.iter().max().copied().unwrap();
    (f64::from(passed_over.get()) / f64::from(items), most)
}

/// The total is known from the start, so the capacity is the same for every item.
#[test]
fn no_member_exceeds_the_bound_and_few_items_overflow() {
    for (percent, overflow_max) in [(105, 0.13), (110, 0.064), (125, 0.01), (150, 0.001)] {
        let fills: Vec<(f64, u64)> = (0..10).map(|seed| fill(seed, percent, |_| 9_999)).collect();
        let overflow = fills.iter().map(|(overflow, _)| overflow).sum::<f64>() / 10.0;
        println!("bound {percent} %, ring of 100 points: {overflow:.4} passed over per item");
        assert!(overflow <= overflow_max, "{percent} %: {overflow}");
        assert!(fills.iter().all(|(_, most)| *most <= u64::from(percent)));
    }
}

/// With a total that grows with the items the capacity begins at 1, and most members are skipped
/// while they have a few items each.
#[test]
fn the_bound_holds_while_the_total_grows() {
    for percent in [105, 125, 150] {
        let fills: Vec<(f64, u64)> = (0..10)
            .map(|seed| fill(seed, percent, |placed| placed))
            .collect();
        let overflow = fills.iter().map(|(overflow, _)| overflow).sum::<f64>() / 10.0;
        println!("bound {percent} %, total growing from 0: {overflow:.4} passed over per item");
        assert!(overflow < 0.5, "{percent} %: {overflow}");
        assert!(fills.iter().all(|(_, most)| *most <= u64::from(percent)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// While loads and total agree, some member is below its capacity, so no member ever exceeds
    /// its own.
    #[test]
    fn the_bound_holds_for_every_placement_and_weight(
        algorithm in proptest::sample::select(ALGORITHMS.to_vec()),
        count in 1_usize..40,
        percent in 100_u32..200,
        seed in any::<u64>(),
    ) {
        let given = members(seed, mixed(count));
        let weight_total = given.iter().map(|member| u64::from(member.weight)).sum();
        let placement = MemberPlacement::new(algorithm, &given);
        let mut loads = vec![0_u64; count];
        for (load_total, hash) in (0..).zip(hashes(seed, 500)) {
            let bound = LoadBound { load_total, weight_total, percent, floor: 0 };
            let load_of = |index: u32| (loads[index as usize], given[index as usize].weight);
            let chosen = pick(placement.candidates(hash), &bound, load_of).unwrap();
            let (load, weight) = load_of(chosen);
            prop_assert!(load < capacity(load_total, weight, weight_total, percent));
            loads[chosen as usize] += 1;
        }
    }
}
