//! Rules that lead to each other, and handovers of several of them.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;
use weir_telemetry::stats::PerWorker;

use super::*;
use crate::route::shard::body::{BodyKey, BodyPlace};
use crate::route::shard::function::KeyFunction;
use crate::route::shard::handover::Handover;
use crate::route::shard::key::KeySource;
use crate::route::shard::pointer::Pointer;
use crate::route::shard::{KeyOutcome, Outcomes, ShardRule};

/// A request with the header fields `a` to `d`.
struct Request([&'static str; 4]);

/// A request that counts how often its fields are searched.
struct Counting(Request, Cell<u32>);

impl RequestView for Counting {
    fn client(&self) -> Option<IpAddr> {
        unreachable!("no rule needs it")
    }

    fn fields_named<'r>(&'r self, name: &str) -> impl Iterator<Item = &'r [u8]> {
        self.1.set(self.1.get() + 1);
        self.0.fields_named(name)
    }

    fn host(&self) -> &[u8] {
        unreachable!("no rule needs it")
    }

    fn method(&self) -> &[u8] {
        unreachable!("no rule needs it")
    }

    fn path(&self) -> &[u8] {
        unreachable!("no rule needs it")
    }

    fn target(&self) -> &[u8] {
        unreachable!("no rule needs it")
    }

    fn chance(&self) -> u64 {
        unreachable!("no rule needs it")
    }
}

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

impl RequestView for Request {
    fn client(&self) -> Option<IpAddr> {
        None
    }

    fn fields_named<'r>(&'r self, name: &str) -> impl Iterator<Item = &'r [u8]> {
        let at = NAMES.iter().position(|known| *known == name);
        at.map(|at| self.0[at].as_bytes()).into_iter()
    }

    fn host(&self) -> &[u8] {
        b""
    }

    fn method(&self) -> &[u8] {
        b""
    }

    fn path(&self) -> &[u8] {
        b""
    }

    fn target(&self) -> &[u8] {
        b""
    }
}

fn group(number: u32) -> ShardTarget {
    ShardTarget::Group(GroupIndex(number))
}

fn rule(number: u32) -> ShardTarget {
    ShardTarget::Rule(ShardIndex(number))
}

/// Returns a rule that maps the values of a header.
fn mapping(header: &str, keys: &[(&str, ShardTarget)]) -> ShardRule {
    ShardRule {
        name: Arc::from(header),
        source: KeySource::Header(header.into()),
        key_bytes_max: 8,
        function: KeyFunction::map(keys.iter().copied()),
        outcomes: Outcomes {
            compressed: KeyOutcome::Reject,
            malformed: KeyOutcome::Reject,
            missing: KeyOutcome::Reject,
            oversized: KeyOutcome::Reject,
            unplaced: KeyOutcome::Reject,
        },
        handover: None,
        on_move: weir_config::OnMove::Keep,
        stateful: None,
    }
}

/// Adds a handover that began at this second, with the previous targets of keys.
fn since(second: u64, rule: ShardRule, before: &[(&str, ShardTarget)]) -> ShardRule {
    let handover = Handover {
        began: Duration::from_secs(second),
        until: Duration::from_secs(100),
        before: Box::new(mapping(&rule.name, before)),
        stats: PerWorker::new(1),
    };
    ShardRule {
        handover: Some(handover),
        ..rule
    }
}

fn table(shards: impl Into<Vec<ShardRule>>) -> Table {
    Table {
        shards: shards.into().into_iter().map(Arc::new).collect(),
        ..Table::default()
    }
}

fn follow(table: &Table, request: &Request, second: u64) -> ShardRoute {
    let now = Duration::from_secs(second);
    table.follow(ShardIndex(0), request, now).unwrap()
}

/// Returns the group of a request, the previous owner of its key and the rule that moved the key,
/// as numbers.
fn owners(table: &Table, request: [&'static str; 4], second: u64) -> (u32, Option<(u32, u32)>) {
    let route = follow(table, &Request(request), second);
    let previous = route
        .previous
        .map(|previous| (previous.group.0, previous.rule.0));
    (route.group.unwrap().0, previous)
}

#[test]
fn rules_lead_to_further_rules_until_one_names_a_group() {
    let mut last = mapping("c", &[("x", group(5))]);
    last.outcomes.missing = KeyOutcome::To(group(6));
    let table = table([
        mapping("a", &[("eu", rule(1)), ("us", group(2))]),
        mapping("b", &[("acme", group(3)), ("other", rule(2))]),
        last,
    ]);
    for (request, rule, group) in [
        (["us", "", "", ""], 0, Ok(2)),
        (["asia", "", "", ""], 0, Err(Reject::Unplaced)),
        (["eu", "acme", "", ""], 1, Ok(3)),
        (["eu", "", "", ""], 1, Err(Reject::Missing)),
        (["eu", "other", "x", ""], 2, Ok(5)),
        (["eu", "other", "", ""], 2, Ok(6)),
    ] {
        let expected = ShardRoute {
            rule: ShardIndex(rule),
            group: group.map(GroupIndex),
            previous: None,
        };
        assert_eq!(
            follow(&table, &Request(request), 0),
            expected,
            "{request:?}"
        );
    }
}

#[test]
fn each_rule_takes_its_key_once_unless_it_hands_keys_over() {
    let first = || mapping("a", &[("x", group(1)), ("y", rule(1))]);
    let second = mapping("b", &[("x", group(1))]);
    let table = table([first(), second, since(10, first(), &[("x", group(1))])]);
    for (first, key, second, searches) in [
        (0, "x", 50, 1),
        (0, "y", 50, 2),
        (2, "x", 50, 2),
        (2, "x", 100, 1),
    ] {
        let request = Counting(Request([key, "x", "", ""]), Cell::new(0));
        let now = Duration::from_secs(second);
        let route = table.follow(ShardIndex(first), &request, now).unwrap();
        assert_eq!(route.group, Ok(GroupIndex(1)));
        assert_eq!(
            request.1.get(),
            searches,
            "rule {first}, key {key}, second {second}"
        );
    }
}

#[test]
fn only_moved_keys_have_a_previous_owner_and_only_in_the_window() {
    let keys = [("x", group(1)), ("y", group(2)), ("new", group(2))];
    let before = [("x", group(1)), ("y", group(1)), ("gone", group(4))];
    let table = table([since(10, mapping("a", &keys), &before)]);
    assert_eq!(owners(&table, ["x", "", "", ""], 50), (1, None));
    assert_eq!(owners(&table, ["y", "", "", ""], 99), (2, Some((1, 0))));
    assert_eq!(owners(&table, ["y", "", "", ""], 100), (2, None));
    assert_eq!(owners(&table, ["new", "", "", ""], 50), (2, None));
    let gone = follow(&table, &Request(["gone", "", "", ""]), 50);
    assert_eq!((gone.group, gone.previous), (Err(Reject::Unplaced), None));
}

#[test]
fn handover_holds_in_every_rule_of_a_chain() {
    let second = mapping("b", &[("x", group(1)), ("y", group(2)), ("z", group(2))]);
    let table = table([
        since(10, mapping("a", &[("eu", rule(1))]), &[("eu", group(9))]),
        since(20, second, &[("x", group(1)), ("y", group(1))]),
    ]);
    // The later change did not move x, so its previous owner is the one before the earlier change.
    assert_eq!(owners(&table, ["eu", "x", "", ""], 50), (1, Some((9, 0))));
    assert_eq!(owners(&table, ["eu", "y", "", ""], 50), (2, Some((1, 1))));
    // No group had z between the two changes.
    assert_eq!(owners(&table, ["eu", "z", "", ""], 50), (2, None));
}

#[test]
fn previous_placements_that_form_a_circle_end_without_an_owner() {
    let first = since(10, mapping("a", &[("x", group(1))]), &[("x", rule(1))]);
    let second = since(10, mapping("b", &[("x", group(1))]), &[("x", rule(0))]);
    let table = table([first, second]);
    assert_eq!(owners(&table, ["x", "x", "", ""], 50), (1, None));
}

#[test]
fn body_is_needed_if_a_rule_or_a_previous_one_takes_its_key_from_it() {
    let mut in_body = mapping("b", &[("x", group(2))]);
    in_body.source = KeySource::Body(BodyKey {
        place: BodyPlace::Json(Pointer::new("/b")),
        body_bytes_max: 9,
    });
    let first = mapping("a", &[("x", rule(1)), ("y", group(1)), ("z", group(1))]);
    let before = [("y", rule(1)), ("z", group(4))];
    let table = table([since(10, first, &before), in_body]);
    for (key, expected) in [("x", Err(Unread)), ("y", Err(Unread)), ("z", Ok(1))] {
        let request = Request([key, "", "", ""]);
        let found = table.follow(ShardIndex(0), &request, Duration::from_secs(50));
        assert_eq!(found.map(|route| route.group.unwrap().0), expected, "{key}");
    }
}

/// The targets of the keys "x" and "y" in each of four rules, which lead to later rules only.
type Placement = [[u32; 2]; 4];

fn placement() -> impl Strategy<Value = Placement> {
    prop::array::uniform4(prop::array::uniform2(0_u32..8))
}

/// Returns the targets of the two keys of rule `at`. Numbers from 4 are rules if these come later,
/// else groups.
fn placed(at: usize, placement: &Placement) -> [(&'static str, ShardTarget); 2] {
    let target = |number: u32| match number as usize {
        next if next >= 4 && next - 4 > at => rule(number - 4),
        _ => group(number % 4),
    };
    [
        ("x", target(placement[at][0])),
        ("y", target(placement[at][1])),
    ]
}

proptest! {
    /// Applies two changes, each to one rule, and compares the owners with those in the tables
    /// before and after them.
    #[test]
    fn previous_owner_is_the_last_one_before_the_current_one(
        tables in prop::array::uniform3(placement()),
        changed in (0_usize..4, 0_usize..4),
        keys in prop::array::uniform4(prop::sample::select(vec!["x", "y"])),
    ) {
        prop_assume!(changed.0 != changed.1);
        let first = tables[0];
        let mut second = first;
        second[changed.0] = tables[1][changed.0];
        let mut third = second;
        third[changed.1] = tables[2][changed.1];
        let plain = |placement: &Placement| {
            let rules = (0..4).map(|at| mapping(NAMES[at], &placed(at, placement)));
            table(rules.collect::<Vec<_>>())
        };
        let history = [&first, &second, &third];
        let history = history.map(|placement| owners(&plain(placement), keys, 50).0);
        let rules = (0..4).map(|at| {
            let rule = mapping(NAMES[at], &placed(at, &third));
            match at {
                at if at == changed.0 => since(10, rule, &placed(at, &first)),
                at if at == changed.1 => since(20, rule, &placed(at, &second)),
                _ => rule,
            }
        });
        let (owner, previous) = owners(&table(rules.collect::<Vec<_>>()), keys, 50);
        prop_assert_eq!(owner, history[2]);
        let expected = [(1, changed.1), (0, changed.0)].into_iter().find_map(|(at, rule)| {
            (history[at] != owner).then_some((history[at], rule as u32))
        });
        prop_assert_eq!(previous, expected);
    }
}
