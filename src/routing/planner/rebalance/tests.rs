//! Single decisions of the planner. The simulator checks it over hours.

use weir_balance::backends::availability::Availability;
use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_base::key_load::KeyUsage;
use weir_base::time::date::parse_timestamp;

use super::*;
use crate::compile::{Resolved, plan};
use crate::registry::Registry;

const MINUTE: Duration = Duration::from_secs(60);
const START: &str = "2026-01-31T12:00:00Z";

fn minute(number: u32) -> Duration {
    parse_timestamp(START).unwrap() + number * MINUTE
}

/// Returns a table with the groups a to d, and these moved keys.
fn table(moved: &str) -> Arc<Table> {
    table_by("header = 'x-tenant'", moved)
}

fn table_by(source: &str, moved: &str) -> Arc<Table> {
    let mut text = format!(
        "[[site]]\nhosts = 'a.example'\nshard = 's'\n[[shard]]\nname = 's'\nrebalance = 'auto'\n\
         key = {{ {source} }}\nhash.moved = [{moved}]\n\
         hash.groups = [{{ group = 'a' }}, {{ group = 'b' }}, \
         {{ group = 'c' }}, {{ group = 'd' }}]\n"
    );
    for (name, port) in ["a", "b", "c", "d"].into_iter().zip(1..) {
        text += &format!("[[group]]\nname = '{name}'\nbackends = ['10.0.0.1:{port}']\n");
    }
    let config = weir_config::load(&text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    plan(
        &config,
        &Resolved::default(),
        Epoch(1),
        &mut Registry::new(1),
    )
    .table
}

/// Returns keys with this beginning that the hash gives to group a.
fn keys_of_a(beginning: &str) -> [String; 2] {
    let table = table("");
    let hash = table.shards[0].function.hashed().unwrap();
    let a = Some(hash.weights()[0].0);
    let keys = (0..).map(|number| format!("{beginning}{number}"));
    let mut keys = keys.filter(|key| hash.home(key.as_bytes()) == a);
    [keys.next().unwrap(), keys.next().unwrap()]
}

/// Returns a load in which each group has 1000 requests of small keys, and group a these keys too.
fn load(keys: &[(&str, u64)]) -> RuleLoad {
    let usage = |requests| KeyUsage {
        micros: 10_000 * requests,
        requests,
        connections: 0,
    };
    let mut groups = BTreeMap::<Arc<str>, GroupKeys>::new();
    for name in ["a", "b", "c", "d"] {
        groups.entry(name.into()).or_default().total = usage(1000);
    }
    let a = groups.get_mut("a").unwrap();
    for (key, requests) in keys {
        a.total += usage(*requests);
        a.keys.push((key.as_bytes().into(), usage(*requests)));
    }
    let span = MINUTE;
    RuleLoad { span, groups }
}

fn model<'t>(table: &'t Table, load: &RuleLoad, now: Duration) -> LoadModel<'t> {
    LoadModel::new(table, &table.shards[0], load, now).unwrap()
}

fn proposed(table: &Table, load: &RuleLoad) -> Vec<KeyMove> {
    propose(model(table, load, minute(0))).0
}

#[test]
fn one_of_two_hot_keys_moves_in_the_second_round() {
    let table = table("");
    let [first, second] = keys_of_a("k");
    let load = load(&[(&first, 5000), (&second, 4000)]);
    let mut rebalancer = Rebalancer::default();
    let rounds = [0, 1].map(|at| rebalancer.round(model(&table, &load, minute(at)), MINUTE));
    assert_eq!(rounds[0], []);
    assert_eq!(rounds[1].len(), 1);
    let expected = format!(
        "key {second:?} from group a to b: a had 3.08 times its share of the backend time, and \
         the key has 30.8 % of all"
    );
    assert_eq!(rounds[1][0].to_string(), expected);

    // An operator has undone the move.
    rebalancer.record(&rounds[1], minute(1));
    let mut later = (2..).map(|at| rebalancer.round(model(&table, &load, minute(at)), MINUTE));
    assert_eq!(later.position(|moves| !moves.is_empty()), Some(9));
}

#[test]
fn key_that_is_too_large_stays_and_others_leave_it() {
    let table = table("");
    let [large, small] = keys_of_a("k");
    let load = load(&[(&large, 5000), (&small, 300)]);
    let (moves, proposal) = propose(model(&table, &load, minute(0)));
    assert_eq!(Vec::from_iter(moves.iter().map(|made| &made.key)), [&small]);
    assert_eq!(proposal.attention.len(), 1);
    assert!(proposal.attention[0].contains(&format!("{large:?} in group a is too large")));
}

#[test]
fn keys_that_may_be_secrets_stay_out_of_the_log_and_the_status() {
    let [large, small] = keys_of_a("k");
    let load = load(&[(&large, 5000), (&small, 300)]);
    for (source, is_shown) in [
        ("cookie = 'id'", false),
        ("header = 'x-key'", false),
        ("json = '/user/key'", false),
        ("form = 'pw'", false),
        ("query = 'tenant'", true),
    ] {
        let table = table_by(source, "");
        let (moves, proposal) = propose(model(&table, &load, minute(0)));
        assert_eq!(moves[0].to_string().contains(&small), is_shown, "{source}");
        assert_eq!(proposal.attention[0].contains(&large), is_shown, "{source}");
        assert_eq!(proposal.moves[0].key == small, is_shown, "{source}");
    }
}

#[test]
fn credentials_are_not_rebalanced() {
    for source in [
        "cookie = 'JSESSIONID'",
        "cookie = 'connect.sid'",
        "header = 'x-api-key'",
        "json = '/api_key'",
        "query = 'access_token'",
    ] {
        let table = table_by(source, "");
        let rule = table.shards.first().unwrap();
        assert!(LoadModel::movable_hash(rule).is_err(), "{source}");
    }
}

#[test]
fn load_that_was_measured_before_a_move_is_not_moved_again() {
    let [first, second] = keys_of_a("k");
    let table = table(&format!("{{ key = '{second}', group = 'b' }}"));
    assert_eq!(
        proposed(&table, &load(&[(&first, 500), (&second, 500)])),
        []
    );
}

#[test]
fn pinned_resting_and_hostile_keys_do_not_move() {
    let [first, second] = keys_of_a("k");
    let hot = load(&[(&first, 5000), (&second, 4000)]);
    for (at, moves) in [
        ("", 0),
        (", at = '2026-01-31T11:50:01Z'", 0),
        (", at = '2026-01-31T11:50:00Z'", 1),
    ] {
        let table = table(&format!("{{ key = '{second}', group = 'a'{at} }}"));
        assert_eq!(proposed(&table, &hot).len(), moves, "{at}");
    }
    let long = "k".repeat(80);
    for beginning in ["${HOME}", "\u{1b}[2J", "\u{202e}", &long] {
        let [hostile, _] = keys_of_a(beginning);
        let hot = load(&[(&first, 5000), (&hostile, 4000)]);
        assert_eq!(proposed(&table(""), &hot), [], "{beginning:?}");
    }
}

#[test]
fn degraded_group_neither_gives_nor_takes_keys() {
    let [first, second] = keys_of_a("k");
    let mut hot = load(&[(&first, 5000), (&second, 4000)]);
    let with_down = |group: usize| {
        let table = table("");
        table.groups[group].backends()[0]
            .standing
            .set(Availability {
                available: false,
                ..Availability::default()
            });
        table
    };
    assert_eq!(proposed(&with_down(0), &hot), []);
    assert_eq!(&*proposed(&with_down(1), &hot)[0].to, "c");
    hot.groups.get_mut("c").unwrap().errors = 200;
    assert_eq!(&*proposed(&with_down(1), &hot)[0].to, "d");
}

#[test]
fn few_requests_move_nothing_and_idle_connections_count_as_load() {
    let [first, second] = keys_of_a("k");
    let mut hot = load(&[(&first, 5000), (&second, 4000)]);
    hot.groups.get_mut("a").unwrap().total.requests = 99;
    assert_eq!(proposed(&table(""), &hot), []);
    for group in hot.groups.values_mut() {
        let keys = group.keys.iter_mut().map(|(_, usage)| usage);
        for usage in keys.chain([&mut group.total]) {
            usage.connections = std::mem::take(&mut usage.micros);
        }
    }
    assert_eq!(proposed(&table(""), &hot)[0].key, second);
}

#[test]
fn small_key_returns_to_its_hash_unless_it_is_pinned() {
    let [moved, pinned] = keys_of_a("k");
    let table = table(&format!(
        "{{ key = '{moved}', group = 'b', at = '{START}' }}, {{ key = '{pinned}', group = 'b' }}"
    ));
    let mut even = load(&[]);
    let b = even.groups.get_mut("b").unwrap();
    b.keys.push((b"other"[..].into(), KeyUsage::default()));
    let mut rebalancer = Rebalancer::default();
    for at in 1..SMALL_ROUNDS {
        assert_eq!(
            rebalancer.round(model(&table, &even, minute(at)), MINUTE),
            []
        );
    }
    let moves = rebalancer.round(model(&table, &even, minute(SMALL_ROUNDS)), MINUTE);
    assert_eq!(moves.len(), 1);
    assert!(moves[0].key == moved && moves[0].is_home);
}

#[test]
fn full_list_takes_no_further_key() {
    let entries = (0..1000).map(|number| format!("{{ key = 'p{number}', group = 'd' }}"));
    let table = table(&entries.collect::<Vec<_>>().join(","));
    let [first, second] = keys_of_a("k");
    let hot = load(&[(&first, 500), (&second, 400)]);
    let (moves, proposal) = propose(model(&table, &hot, minute(0)));
    assert_eq!(moves, []);
    assert!(proposal.attention[0].contains("no further key can move"));
}
