//! Balance and disruption of maglev.

use super::{SEED, equal, hashes, members, mixed, without};
use crate::maglev::ROWS;
use crate::{Maglev, Member, hash_key};

/// Returns the number of rows of each member.
fn shares(maglev: &Maglev, members: usize) -> Vec<u32> {
    let mut shares = vec![0; members];
    for owner in owners(maglev) {
        shares[owner as usize] += 1;
    }
    shares
}

/// Returns the owner of each row, found as a request finds it.
fn owners(maglev: &Maglev) -> Vec<u32> {
    let hash = |row: u32| u64::try_from((u128::from(row) << 64).div_ceil(u128::from(ROWS)));
    let hashes = (0..ROWS).map(|row| hash(row).unwrap());
    hashes.map(|hash| maglev.lookup(hash).unwrap()).collect()
}

#[test]
fn a_thousand_equal_members_have_65_or_66_rows_each() {
    for seed in 0..5 {
        let maglev = Maglev::new(&equal(seed, 1000));
        let shares = shares(&maglev, 1000);
        assert!(shares.iter().all(|share| (65..=66).contains(share)));
        assert_eq!(shares.iter().sum::<u32>(), 65_537);
    }
}

#[test]
fn exactly_the_members_with_a_weight_have_rows() {
    let weights = [1, 0, 65_535, 1, 4_000_000_000, 7, 0];
    let maglev = Maglev::new(&members(SEED, weights));
    for (share, weight) in shares(&maglev, 7).iter().zip(weights) {
        assert_eq!(*share > 0, weight > 0);
    }
    let heavy = std::iter::repeat_n(1, 9_999).chain([u32::MAX]);
    let maglev = Maglev::new(&members(SEED, heavy));
    assert!(shares(&maglev, 10_000).iter().all(|share| *share > 0));
}

#[test]
fn every_member_with_a_weight_is_a_candidate_once() {
    for count in [1, 2, 16, 17, 300] {
        let weights = (0..count).map(|number| number % 4);
        let given = members(SEED, weights);
        let maglev = Maglev::new(&given);
        for hash in hashes(1, 20) {
            let mut candidates: Vec<u32> = maglev.candidates(hash).collect();
            assert_eq!(candidates.first().copied(), maglev.lookup(hash));
            candidates.sort_unstable();
            let wanted: Vec<u32> = (0..count).filter(|number| number % 4 > 0).collect();
            assert_eq!(candidates, wanted);
        }
    }
    let none: [Member; 0] = [];
    assert_eq!(Maglev::new(&none).lookup(1), None);
    assert_eq!(Maglev::new(&none).candidates(1).count(), 0);
}

/// A member of weight 1 has 14 or 15 of 65537 rows, so its share can be off by half a row in 14.6.
#[test]
fn shares_are_in_proportion_to_weights() {
    for seed in 0..5 {
        let weights: Vec<u32> = mixed(1000).collect();
        let maglev = Maglev::new(&members(seed, weights.clone()));
        let total: f64 = weights.iter().map(|weight| f64::from(*weight)).sum();
        let shares = shares(&maglev, 1000);
        for (share, weight) in shares.iter().zip(&weights) {
            let ratio = f64::from(*share) * total / f64::from(*weight) / f64::from(ROWS);
            assert!((0.98..1.03).contains(&ratio), "seed {seed}: {ratio}");
        }
    }
}

/// Returns the share of rows that change owners when one of `count` members leaves, including its
/// own rows, as a multiple of `1 / count`.
fn disruption(count: usize, trials: usize) -> f64 {
    let given = equal(SEED, count);
    let before = owners(&Maglev::new(&given));
    let mut changed = 0;
    for trial in 0..trials {
        let leaving = (hash_key(SEED, &trial.to_le_bytes()) % count as u64) as usize;
        let after = owners(&Maglev::new(&without(&given, leaving)));
        changed += before
            .iter()
            .zip(&after)
            .filter(|(before, after)| before != after)
            .count();
    }
    changed as f64 * count as f64 / f64::from(ROWS) / trials as f64
}

#[test]
fn few_rows_change_owners_when_a_member_leaves() {
    for (count, most) in [(10, 1.1), (50, 1.4), (100, 1.8), (1000, 7.5)] {
        let disruption = disruption(count, 100);
        println!("maglev, 1 of {count} leaves: {disruption:.2}/n change hands");
        assert!(disruption <= most, "{count}: {disruption}");
        assert!(disruption >= 1.0, "its own rows at least");
    }
}
