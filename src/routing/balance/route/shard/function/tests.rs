//! Where keys go, compared with a naive implementation.

use proptest::prelude::*;

use super::*;

fn idle(_: GroupIndex) -> u64 {
    0
}

fn owner(number: u32) -> ShardTarget {
    ShardTarget::Group(GroupIndex(number))
}

fn group(number: u32) -> KeyPlacement {
    KeyPlacement::To(owner(number))
}

fn integers(ranges: &[(i64, i64)]) -> KeyFunction {
    let ranges = (0..).zip(ranges).map(|(number, (from, to))| IntegerRange {
        from: *from,
        to: *to,
        target: owner(number),
    });
    KeyFunction::integers(ranges.collect())
}

fn strings(ranges: &[(&str, Option<&str>)]) -> KeyFunction {
    let ranges = (0..).zip(ranges).map(|(number, (from, to))| TextRange {
        from: from.as_bytes().into(),
        to: to.map(|to| to.as_bytes().into()),
        target: owner(number),
    });
    KeyFunction::strings(ranges.collect())
}

#[test]
fn integer_ranges_include_both_ends() {
    let function = integers(&[(1000, 1999), (i64::MIN, -1), (0, 999), (5000, i64::MAX)]);
    for (key, expected) in [
        ("0", group(2)),
        ("999", group(2)),
        ("1000", group(0)),
        ("1999", group(0)),
        ("2000", KeyPlacement::Nowhere),
        ("-1", group(1)),
        ("-0", group(2)),
        ("007", group(2)),
        ("-9223372036854775808", group(1)),
        ("9223372036854775807", group(3)),
        ("-9223372036854775809", KeyPlacement::Nowhere),
        ("9223372036854775808", KeyPlacement::Nowhere),
        ("123456789012345678901234567890", KeyPlacement::Nowhere),
        ("+1", KeyPlacement::Malformed),
        ("1.0", KeyPlacement::Malformed),
        ("-", KeyPlacement::Malformed),
        (" 1", KeyPlacement::Malformed),
        ("0x1", KeyPlacement::Malformed),
    ] {
        assert_eq!(function.place(key.as_bytes(), idle), expected, "{key}");
    }
}

#[test]
fn text_ranges_exclude_their_end() {
    let function = strings(&[("n", None), ("a", Some("m")), ("", Some("a"))]);
    for (key, expected) in [
        ("a", group(1)),
        ("lzzz", group(1)),
        ("m", KeyPlacement::Nowhere),
        ("mzz", KeyPlacement::Nowhere),
        ("n", group(0)),
        ("\u{e4}", group(0)),
        ("A", group(2)),
    ] {
        assert_eq!(function.place(key.as_bytes(), idle), expected, "{key}");
    }
}

#[test]
fn longest_prefix_wins_and_a_map_matches_whole_keys() {
    let keys = [("eu-", 0), ("eu-west-", 1), ("", 2), ("eu-", 3)];
    let keys = || keys.iter().map(|(key, group)| (*key, owner(*group)));
    let prefix = KeyFunction::prefix(keys());
    for (key, expected) in [
        ("eu-west-1", 1),
        ("eu-west", 0),
        ("eu-", 0),
        ("eu", 2),
        ("x", 2),
    ] {
        assert_eq!(prefix.place(key.as_bytes(), idle), group(expected), "{key}");
    }
    let map = KeyFunction::map(keys());
    assert_eq!(map.place(b"eu-", idle), group(0));
    assert_eq!(map.place(b"eu-w", idle), KeyPlacement::Nowhere);
    assert_eq!(map.place(b"EU-", idle), KeyPlacement::Nowhere);
}

#[test]
fn modulo_uses_the_non_negative_remainder() {
    let function = KeyFunction::modulo((0..7).map(owner).collect(), 0);
    for (key, expected) in [
        ("0", 0),
        ("13", 6),
        ("0013", 6),
        ("-1", 6),
        ("-7", 0),
        // 10^40 = 3^40 = 3^4 = 81 = 4 (mod 7)
        ("10000000000000000000000000000000000000000", 4),
    ] {
        assert_eq!(
            function.place(key.as_bytes(), idle),
            group(expected),
            "{key}"
        );
    }
    assert_eq!(
        KeyFunction::modulo(Box::new([]), 0).place(b"1", idle),
        KeyPlacement::Nowhere
    );
}

#[test]
fn modulo_spreads_other_keys_by_a_hash_that_never_changes() {
    let function = KeyFunction::modulo((0..4).map(owner).collect(), 0);
    let mut counts = [0_u32; 4];
    for number in 0..4_000 {
        match function.place(format!("user-{number}").as_bytes(), idle) {
            KeyPlacement::To(ShardTarget::Group(group)) => counts[group.index()] += 1,
            other => panic!("{other:?}"),
        }
    }
    assert!(
        counts.iter().all(|count| (880..1120).contains(count)),
        "{counts:?}"
    );
    let pinned: Vec<KeyPlacement> = ["acme", "globex", "initech", "umbrella", "hooli"]
        .iter()
        .map(|key| function.place(key.as_bytes(), idle))
        .collect();
    assert_eq!(pinned, PINNED.map(group));
}

/// The groups of the five names. If they change, the data of every user moves.
const PINNED: [u32; 5] = [0, 0, 1, 2, 1];

const ALGORITHMS: [HashAlgorithm; 4] = [
    HashAlgorithm::Jump,
    HashAlgorithm::Maglev,
    HashAlgorithm::Rendezvous,
    HashAlgorithm::RingHash,
];

/// Returns how many of 6,000 keys each of these groups gets.
fn spread(function: &KeyFunction, load_of: impl Fn(GroupIndex) -> u64 + Copy) -> [u32; 3] {
    let mut counts = [0; 3];
    for number in 0..6_000 {
        match function.place(format!("user-{number}").as_bytes(), load_of) {
            KeyPlacement::To(ShardTarget::Group(group)) => counts[group.index()] += 1,
            other => panic!("{other:?}"),
        }
    }
    counts
}

#[test]
fn hash_functions_spread_keys_by_weight() {
    for algorithm in ALGORITHMS {
        let groups = [("a", owner(0), 1), ("b", owner(1), 2), ("c", owner(2), 0)];
        let counts = spread(&KeyFunction::hash(algorithm, &groups, None, 0), idle);
        assert_eq!(counts[2], 0, "{algorithm:?}");
        assert!(
            (1600..2400).contains(&counts[0]),
            "{algorithm:?} {counts:?}"
        );
    }
}

#[test]
fn group_above_its_load_bound_is_skipped() {
    for algorithm in ALGORITHMS {
        let groups = [("a", owner(0), 1), ("b", owner(1), 1), ("c", owner(2), 1)];
        let busy = |group: GroupIndex| if group.0 == 1 { 100 } else { 10 };
        let bounded = KeyFunction::hash(algorithm, &groups, Some(125), 0);
        let free = KeyFunction::hash(algorithm, &groups, None, 0);
        assert_eq!(
            spread(&bounded, idle),
            spread(&free, idle),
            "no group exceeds it when idle"
        );
        let counts = spread(&bounded, busy);
        assert_eq!(counts[1], 0, "{algorithm:?}");
        for number in 0..500 {
            let key = format!("user-{number}").into_bytes();
            let home = free.place(&key, idle);
            if home != group(1) {
                assert_eq!(
                    bounded.place(&key, busy),
                    home,
                    "other keys stay where they are"
                );
            }
        }
    }
}

#[test]
fn maglev_rendezvous_and_ring_ignore_the_order_of_groups() {
    let one = [("a", owner(0), 1), ("b", owner(1), 1), ("c", owner(2), 1)];
    let mut other = one;
    other.reverse();
    for algorithm in [
        HashAlgorithm::Maglev,
        HashAlgorithm::Rendezvous,
        HashAlgorithm::RingHash,
    ] {
        let (one, other) = (
            KeyFunction::hash(algorithm, &one, None, 0),
            KeyFunction::hash(algorithm, &other, None, 0),
        );
        for number in 0..500 {
            let key = format!("user-{number}").into_bytes();
            assert_eq!(
                one.place(&key, idle),
                other.place(&key, idle),
                "{algorithm:?}"
            );
        }
    }
}

proptest! {
    #[test]
    fn integer_ranges_agree_with_a_linear_search(
        ends in prop::collection::btree_set(-50_i64..50, 0..12),
        key in -60_i64..60,
    ) {
        let ends: Vec<i64> = ends.into_iter().collect();
        let ranges: Vec<(i64, i64)> = ends.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect();
        let expected = ranges.iter().position(|(from, to)| (*from..=*to).contains(&key));
        let expected = expected.map_or(KeyPlacement::Nowhere, |place| group(place as u32));
        prop_assert_eq!(integers(&ranges).place(key.to_string().as_bytes(), idle), expected);
    }

    #[test]
    fn remainder_agrees_with_rem_euclid(key in any::<i128>(), count in 1_u64..1000) {
        let expected = u64::try_from(key.rem_euclid(i128::from(count))).unwrap();
        prop_assert_eq!(remainder(key.to_string().as_bytes(), count), Some(expected));
    }

    #[test]
    fn text_ranges_agree_with_a_linear_search(
        ends in prop::collection::btree_set("[ab]{0,3}", 0..8),
        key in "[abc]{0,4}",
    ) {
        let ends: Vec<String> = ends.into_iter().collect();
        let ranges: Vec<(&str, Option<&str>)> =
            ends.chunks_exact(2).map(|pair| (&*pair[0], Some(&*pair[1]))).collect();
        let expected = ranges
            .iter()
            .position(|(from, to)| *from <= &*key && to.is_none_or(|to| &*key < to));
        let expected = expected.map_or(KeyPlacement::Nowhere, |place| group(place as u32));
        prop_assert_eq!(strings(&ranges).place(key.as_bytes(), idle), expected);
    }
}
