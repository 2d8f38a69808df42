//! Imbalance and disruption of every placement at 10, 1,000 and 10,000 members, with equal
//! weights and with 1, 2, 5 and 10. Run with `--nocapture` to see the figures; their limits leave a
//! margin of a tenth or two for intended changes of a function.

use super::{ALGORITHMS, SEED, members, mixed, ordinals, without};
use crate::{HashAlgorithm, Member, MemberPlacement};

/// The number of hashes for each member, and the minimum for all together. The hashes are evenly
/// spaced, so that tables and the ring show their own unevenness. Jump, and rendezvous among few
/// members, place each hash on its own; there the random deviation of 200 keys for each member
/// remains, which is 7 %.
const HASHES_PER_MEMBER: u32 = 200;
const HASHES_MIN: u32 = 1 << 20;

fn spaced(count: u32) -> impl Iterator<Item = u64> {
    let step = u64::MAX / u64::from(count);
    (0..u64::from(count)).map(move |number| number * step)
}

/// The measurements of one placement, as fractions of the whole.
#[derive(Debug)]
struct Figures {
    /// The greatest and the least share, each as a multiple of the expected one.
    most: f64,
    least: f64,
    /// The keys that move when a member leaves, as a multiple of its share.
    moved: f64,
    /// The keys that move between members that stay, as a fraction of all keys.
    between: f64,
}

fn members_for(algorithm: HashAlgorithm, weights: impl Iterator<Item = u32>) -> Vec<Member> {
    match algorithm {
        HashAlgorithm::Jump => ordinals(weights),
        _ => members(SEED, weights),
    }
}

fn figures(algorithm: HashAlgorithm, weights: &[u32]) -> Figures {
    let given = members_for(algorithm, weights.iter().copied());
    // A member near the middle of the list that has the second of the four weights.
    let leaving = weights.len() / 2 / 4 * 4 + 1;
    let before = MemberPlacement::new(algorithm, &given);
    let after = MemberPlacement::new(algorithm, &without(&given, leaving));
    let count = HASHES_PER_MEMBER * u32::try_from(weights.len()).unwrap();
    let count = count.max(HASHES_MIN);
    let mut counts = vec![0_u32; weights.len()];
    let (mut moved, mut between) = (0, 0);
    for hash in spaced(count) {
        let owner = before.lookup(hash).unwrap();
        counts[owner as usize] += 1;
        if after.lookup(hash) != Some(owner) {
            moved += 1;
            between += u32::from(owner as usize != leaving);
        }
    }
    let total: f64 = weights.iter().map(|weight| f64::from(*weight)).sum();
    let share = |weight: u32| f64::from(weight) / total;
    let ratios = counts.iter().zip(weights);
    let ratios = ratios.map(|(have, weight)| f64::from(*have) / f64::from(count) / share(*weight));
    Figures {
        most: ratios.clone().fold(0.0, f64::max),
        least: ratios.fold(f64::MAX, f64::min),
        moved: f64::from(moved) / f64::from(count) / share(weights[leaving]),
        between: f64::from(between) / f64::from(count),
    }
}

/// The number of members, and whether their weights differ. Then the limits: the greatest and the
/// least share as multiples of the expected one, and the keys that move between members that stay,
/// in percent of all keys.
type Limits = (usize, bool, f64, f64, f64);

fn keeps(algorithm: HashAlgorithm, limits: &[Limits]) {
    for (count, weighted, most, least, between) in limits {
        let weights: Vec<u32> = if *weighted {
            mixed(*count).collect()
        } else {
            vec![1; *count]
        };
        let found = figures(algorithm, &weights);
        let name = if *weighted { "1,2,5,10" } else { "equal" };
        println!(
            "{algorithm:?}, {count} members, {name}: share {:.3} to {:.3}, moved {:.2} of a share, \
             {:.4} % between members that stay",
            found.least,
            found.most,
            found.moved,
            100.0 * found.between
        );
        assert!(
            found.most <= *most,
            "{algorithm:?}, {count} {name}: {found:?}"
        );
        assert!(
            found.least >= *least,
            "{algorithm:?}, {count} {name}: {found:?}"
        );
        assert!(
            100.0 * found.between <= *between,
            "{algorithm:?}, {count} {name}: {found:?}"
        );
    }
}

/// With different weights a hole shifts the buckets behind it, so about a tenth of all keys move.
#[test]
fn jump_imbalance_and_disruption_are_within_limits() {
    keeps(
        HashAlgorithm::Jump,
        &[
            (10, false, 1.02, 0.98, 0.0),
            (1_000, false, 1.2, 0.85, 0.0),
            (10_000, false, 1.4, 0.65, 0.0),
            (10, true, 1.03, 0.97, 13.0),
            (1_000, true, 1.3, 0.75, 13.0),
            (10_000, true, 1.8, 0.4, 13.0),
        ],
    );
}

#[test]
fn maglev_imbalance_and_disruption_are_within_limits() {
    keeps(
        HashAlgorithm::Maglev,
        &[
            (10, false, 1.01, 0.99, 3.5),
            (1_000, false, 1.02, 0.99, 0.7),
            (10_000, false, 1.1, 0.89, 0.1),
            (10, true, 1.02, 0.98, 4.0),
            (1_000, true, 1.03, 0.98, 0.4),
            (10_000, true, 1.45, 0.65, 0.1),
        ],
    );
}

#[test]
fn rendezvous_imbalance_and_disruption_are_within_limits() {
    keeps(
        HashAlgorithm::Rendezvous,
        &[
            (10, false, 1.02, 0.98, 0.0),
            (1_000, false, 1.4, 0.65, 0.0),
            (10_000, false, 1.8, 0.2, 0.0),
            (10, true, 1.03, 0.97, 0.0),
            (1_000, true, 1.9, 0.5, 0.0),
            (10_000, true, 2.4, 0.05, 0.0),
        ],
    );
}

#[test]
fn ring_imbalance_and_disruption_are_within_limits() {
    keeps(
        HashAlgorithm::RingHash,
        &[
            (10, false, 1.3, 0.75, 0.0),
            (1_000, false, 1.4, 0.7, 0.0),
            (10_000, false, 1.5, 0.6, 0.0),
            (10, true, 1.3, 0.75, 0.0),
            (1_000, true, 1.45, 0.65, 0.0),
            (10_000, true, 1.9, 0.45, 0.0),
        ],
    );
}

/// The most keys that may move besides the share of a new member, as a fraction of all keys.
const BESIDES_MAX: f64 = 0.05;

/// All pairs from 1 to 1,000 members take half a minute, so most of the large ones are left out.
#[test]
#[ignore = "takes a while"]
fn adding_a_member_moves_little_more_than_its_share() {
    for algorithm in ALGORITHMS {
        let grown = |count: usize| {
            let members = members_for(algorithm, std::iter::repeat_n(1, count));
            MemberPlacement::new(algorithm, &members)
        };
        let (mut most, mut at) = (0.0, 0);
        for count in (1..70).chain((70..1_000).step_by(93)).chain([999]) {
            let (before, after) = (grown(count), grown(count + 1));
            let moved = |hash: &u64| before.lookup(*hash) != after.lookup(*hash);
            let moved = spaced(HASHES_MIN / 16).filter(moved).count();
            let share = 1.0 / (count + 1) as f64;
            let besides = moved as f64 / f64::from(HASHES_MIN / 16) - share;
            if besides > most {
                (most, at) = (besides, count);
            }
        }
        println!("{algorithm:?}: {:.2} % besides at {at}", 100.0 * most);
        assert!(most <= BESIDES_MAX, "{algorithm:?}, {at} members: {most}");
    }
}
