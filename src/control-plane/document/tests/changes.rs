//! Tests that a change is validated with the same result as the whole document, that all objects
//! which it does not touch are shared, and that its cost does not depend on their number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};
use weir_balance::route::matcher::Destination;
use weir_balance::route::shard::function::KeyPlacement;
use weir_balance::route::shard::{ShardRule, ShardTarget};
use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_config::Config;
use weir_fixtures::simulated::{SeededRng, for_seeds, sweep_size};
use weir_planner::compile::{Resolved, plan};
use weir_planner::registry::Registry;

use super::{delete, patch, put, section};
use crate::validate::changes;
use crate::{Document, Operation, Section, TrialTerms, split, to_toml, validate, validate_change};

const FILE: &str = r#"
[[listener]]
name = "web"
address = "127.0.0.1:8080"
[[listener]]
name = "secure"
address = "127.0.0.1:8443"
tls = {}
[[listener]]
name = "db"
protocol = "tcp"
address = "127.0.0.1:5432"
group = "g0"
[[certificate]]
name = "own"
cert_file = "/etc/own.pem"
[[certificate]]
name = "other"
cert_file = "/etc/other.pem"
[[shard]]
name = "by-host"
key = { host = true }
hash = { groups = [{ group = "g0" }, { group = "g1" }] }
[[shard]]
name = "by-address"
key = { client_address = true }
map = [{ key = "::a", group = "g1" }]
missing = { group = "g0" }
[[site]]
name = "s0"
hosts = "a.example"
shard = "by-host"
[[group]]
name = "g3"
backend = [{ address = "127.0.0.1:9003", labels = ["gpu"] }]
[[group]]
name = "g0"
backends = ["127.0.0.1:9001", "127.0.0.1:9002"]
[[group]]
name = "g1"
backends = ["127.0.0.1:9001"]
"#;

const TERMS: TrialTerms = TrialTerms {
    duration: TrialTerms::DURATION_MAX,
    percent: 10,
    keeps_if_unsure: false,
};

/// A key with one of a few values, valid and invalid ones, or without any.
fn key(name: &'static str, values: Value) -> impl Strategy<Value = Section> {
    let Value::Array(values) = values else {
        panic!("{values} is no list");
    };
    let values = values.into_iter().map(|value| match value {
        Value::Null => Section::new(),
        value => Section::from_iter([(name.to_owned(), value)]),
    });
    select(values.collect::<Vec<_>>())
}

fn joined(sections: impl IntoIterator<Item = Section>) -> Value {
    Value::Object(sections.into_iter().flatten().collect())
}

fn action() -> impl Strategy<Value = Section> {
    select(vec![
        json!({"group": "g0"}),
        json!({"group": "g1"}),
        json!({"group": "g2"}),
        json!({"group": "g3"}),
        json!({"shard": "by-host"}),
        json!({"shard": "by-address"}),
        json!({"shard": "new"}),
        json!({"return": {"status": 404}}),
        json!({}),
    ])
    .prop_map(section)
}

/// Rarely a rate limit, in a zone whose other limits may have another rate.
fn rate_limit() -> impl Strategy<Value = Section> {
    let limits = [5, 6].map(|requests| json!({"zone": "z", "requests": requests}));
    let values = std::iter::repeat_n(Value::Null, 12).chain(limits);
    key("rate_limit", values.collect())
}

fn route() -> impl Strategy<Value = Value> {
    let keys = (
        action(),
        key("path_prefix", json!(["/a/", "/a/b/", "/", null])),
        key("path_regex", json!([null, null, null, "^/x", "("])),
        key("require", json!([null, null, null, "gpu"])),
        key("sni", json!([null, null, null, null, "a.example"])),
        rate_limit(),
    );
    keys.prop_map(|(a, b, c, d, e, f)| joined([a, b, c, d, e, f]))
}

fn site() -> impl Strategy<Value = Value> {
    let hosts = json!([
        "a.example",
        "b.example",
        ["b.example", "c.example"],
        "d.example",
        "e.example",
        "f.example",
        "*.a.example",
        null
    ]);
    let listeners = json!([
        null,
        null,
        null,
        null,
        null,
        "web",
        "web",
        "secure",
        "secure",
        "db",
        ["web", "db"],
        "none"
    ]);
    let keys = (
        action(),
        key("hosts", hosts),
        key("listeners", listeners),
        key(
            "certificate",
            json!([null, null, null, null, "own", "own", "other", "none", false]),
        ),
        key("tls", json!([null, null, null, null, null, "passthrough"])),
        key(
            "timeouts",
            json!([null, null, null, null, null, {"body": "9s"}, {"idle": "9s"}]),
        ),
        key(
            "mirror",
            json!([null, null, null, null, null, false, {"group": "g2"}, {"group": "g3"}]),
        ),
        key(
            "forward_auth",
            json!([null, null, null, {"url": "http://a:1/"}, {"url": "http://a:1/b"}]),
        ),
        prop::collection::vec(route(), 0..3),
    );
    keys.prop_map(|(a, b, c, d, e, f, g, h, routes)| {
        let routes = Section::from_iter([("route".to_owned(), routes.into())]);
        joined([a, b, c, d, e, f, g, h, routes])
    })
}

fn backend() -> impl Strategy<Value = Value> {
    let addresses = json!([
        "127.0.0.1:9001",
        "127.0.0.1:9002",
        "127.0.0.1:9003",
        "a.example:80",
        "127.0.0.1:9901"
    ]);
    let keys = (
        key("address", addresses),
        key("weight", json!([null, 0, 5, 60_000, 70_000])),
        key("state", json!([null, null, "maint", "drain"])),
        key("labels", json!([null, ["gpu"]])),
    );
    keys.prop_map(|(a, b, c, d)| joined([a, b, c, d]))
}

fn group() -> impl Strategy<Value = Value> {
    let keys = (
        key(
            "policy",
            json!([null, "maglev", "ring_hash", "adaptive", "none"]),
        ),
        key("retries", json!([null, 1, 99])),
        key(
            "request",
            json!([null, null, {"replace_path": {"prefix": "/a", "with": "/b"}}]),
        ),
        prop::collection::vec(backend(), 0..4),
    );
    keys.prop_map(|(a, b, c, backends)| {
        joined([
            a,
            b,
            c,
            Section::from_iter([("backend".to_owned(), backends.into())]),
        ])
    })
}

fn shard() -> impl Strategy<Value = Value> {
    select(vec![
        json!({"map": [{"key": "b", "group": "g1"}]}),
        json!({"map": [{"key": "b", "group": "g2"}]}),
        json!({"map": [{"key": "b", "shard": "by-host"}]}),
        json!({"require": ["gpu"]}),
        json!({"require": null}),
        json!({"key": {"client_address": true}}),
        json!({"key": {"sni": true}}),
        json!({"handover": "10m"}),
    ])
}

fn new_shard() -> impl Strategy<Value = Value> {
    select(vec![
        json!({"key": {"host": true}, "map": [{"key": "a", "group": "g3"}], "require": "gpu"}),
        json!({"key": {"path": true}, "modulo": ["g1", "g2"]}),
        json!({"key": {"sni": true}, "modulo": ["g1"]}),
        json!({"key": {"host": true}, "modulo": [{"shard": "by-address"}]}),
        json!({"key": {"host": true}, "modulo": [{"shard": "new"}]}),
    ])
}

fn set_entry(rule: &str, key: &str, destination: Option<Value>) -> Operation {
    Operation::SetMapEntry {
        path: format!("shards/{rule}").parse().unwrap(),
        key: key.to_owned(),
        destination: destination.map(section),
    }
}

fn map_entry() -> impl Strategy<Value = Operation> {
    let parts = (
        select(vec!["by-address", "by-address", "new"]),
        select(vec!["::a", "::b", "c", ""]),
        prop::option::of(action()),
    );
    parts.prop_map(|(rule, key, to)| set_entry(rule, key, to.map(Value::Object)))
}

fn certificate() -> impl Strategy<Value = Value> {
    select(vec![
        json!({"cert_file": "/etc/new.pem"}),
        json!({"names": ["a.example"]}),
        json!({"names": ["a.example"], "automatic": true}),
        json!({"names": ["*.example"]}),
        json!({"key_file": "/etc/new.key"}),
    ])
}

fn operation() -> impl Strategy<Value = Operation> {
    let at = |kind: &'static str, count: usize| {
        (0..count).prop_map(move |number| format!("{kind}{number}"))
    };
    let backends = || {
        let id = select(vec!["127.0.0.1:9001", "127.0.0.1:9002", "b"]);
        (at("groups/g", 4), id).prop_map(|(group, id)| format!("{group}/backends/{id}"))
    };
    let routes = || {
        let name = select(vec!["route-1", "route-2", "r"]);
        (at("sites/s", 5), name).prop_map(|(site, name)| format!("{site}/routes/{name}"))
    };
    let removed = prop_oneof![at("sites/s", 5), at("groups/g", 4), backends(), routes()];
    let settings = select(vec![
        json!({"overload": {"connections_max": 9}}),
        json!({"site_defaults": {}}),
    ]);
    let defaults = select(vec![
        json!({}),
        json!({"deny": "10.0.0.1"}),
        json!({"route": []}),
    ]);
    let defaults_route = json!({"path_prefix": "/", "return": {"status": 503}});
    prop_oneof![
        4 => (at("sites/s", 5), site()).prop_map(|(at, value)| put(&at, value)),
        2 => (at("sites/s", 5), site()).prop_map(|(at, value)| patch(&at, value)),
        2 => (routes(), route()).prop_map(|(at, value)| put(&at, value)),
        2 => (at("groups/g", 4), group()).prop_map(|(at, value)| put(&at, value)),
        4 => (backends(), backend()).prop_map(|(at, value)| put(&at, value)),
        4 => (backends(), backend()).prop_map(|(at, value)| patch(&at, value)),
        1 => shard().prop_map(|value| patch("shards/by-address", value)),
        1 => shard().prop_map(|value| patch("shards/by-host", value)),
        2 => new_shard().prop_map(|value| put("shards/new", value)),
        1 => Just(delete("shards/new")),
        3 => map_entry(),
        2 => at("groups/g", 4).prop_map(|at| delete(&at)),
        1 => certificate().prop_map(|value| put("certificates/own", value)),
        1 => certificate().prop_map(|value| put("certificates/new", value)),
        1 => Just(delete("certificates/new")),
        3 => removed.prop_map(|at| delete(&at)),
        1 => settings.prop_map(|value| patch("settings", value)),
        1 => select(vec!["listeners/web", "listeners/secure"]).prop_map(delete),
        1 => defaults.prop_map(|value| patch("sites/site_defaults", value)),
        1 => Just(put("sites/site_defaults/routes/all", defaults_route)),
    ]
}

fn warnings(config: &Config) -> BTreeSet<String> {
    config.warnings.iter().map(ToString::to_string).collect()
}

/// Returns the content of a configuration, whatever positions its objects have.
fn content(config: &Config) -> String {
    let names: BTreeSet<_> = config.backend_names().collect();
    let mut text = config.to_toml();
    for kind in ["site", "shard", "group"] {
        text = text.replace(&format!("\n[[{kind}]]"), &format!("\0{kind}"));
    }
    // The order of sites and groups has no meaning.
    let (shards, others): (Vec<_>, Vec<_>) =
        text.split('\0').partition(|part| part.starts_with("shard"));
    let others = BTreeSet::from_iter(others);
    format!("{shards:?} {others:?} {names:?} {:?}", *config.trial)
}

/// Returns the rule or the group, with its backends, to which a target leads.
fn target_text(table: &Table, target: ShardTarget) -> String {
    match target {
        ShardTarget::Rule(rule) => table.shard(rule).name.to_string(),
        ShardTarget::Group(group) => {
            let group = table.group(group);
            let backends: Vec<_> = group.backends().iter().map(|backend| &backend.id).collect();
            format!("{} {:?} {backends:?}", group.name(), group.required())
        }
    }
}

fn place(table: &Table, rule: &ShardRule, key: &str) -> Option<String> {
    match rule.function.place(key.as_bytes(), |_| 0) {
        KeyPlacement::To(target) => Some(target_text(table, target)),
        KeyPlacement::Malformed | KeyPlacement::Nowhere => None,
    }
}

/// Returns where a table leads requests, whatever positions its objects have.
fn routing(table: &Table) -> BTreeSet<String> {
    let mut groups: Vec<_> = table.groups.iter().collect();
    groups.sort_by_key(|group| group.name());
    let groups: Vec<_> = groups
        .iter()
        .map(|group| (group.name(), group.required()))
        .collect();
    let mut found = BTreeSet::from([format!("{groups:?}")]);
    for listener in table.listeners.iter().flatten() {
        for (at, site) in listener.sites.positioned() {
            let routes = site.routes.iter().map(|route| match route.destination? {
                Destination::Group(group) => Some(target_text(table, ShardTarget::Group(group))),
                Destination::Shard(rule) => Some(target_text(table, ShardTarget::Rule(rule))),
                Destination::Local => None,
            });
            let routes: Vec<_> = routes.collect();
            let logins = site.routes.iter().flat_map(|route| &route.authentication);
            let logins: Vec<_> = logins
                .filter_map(|login| Some(table.group(login.service_group()?).name()))
                .collect();
            let tls = listener.tls_by_site.as_ref().map(|tls| tls.sites[at]);
            let name = site.name();
            found.insert(format!(
                "{} {name} {routes:?} {logins:?} {tls:?} {:?}",
                listener.address, site.path_guard
            ));
        }
        let withheld = ["a.example", "b.example", "x.a.example"]
            .map(|host| listener.withholds(host.as_bytes()));
        found.insert(format!("{} {withheld:?}", listener.address));
    }
    for rule in &table.shards {
        found.insert(format!(
            "{} {:?}",
            rule.name,
            ["a", "b", "c", "::a", "::b"].map(|key| place(table, rule, key))
        ));
    }
    found
}

/// Plans each table from the one before it.
struct Tables(Registry, u64);

impl Tables {
    fn new() -> Tables {
        Tables(Registry::new(1), 0)
    }

    fn plan(&mut self, config: &Config) -> Arc<Table> {
        self.1 += 1;
        plan(config, &Resolved::default(), Epoch(self.1), &mut self.0).table
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sweep_size(96)))]

    #[test]
    fn changes_are_validated_like_the_whole_document(
        changes in prop::collection::vec(prop::collection::vec(operation(), 1..3), 1..40),
    ) {
        let process = section(json!({"admin": {"address": "127.0.0.1:9901"}}));
        let mut document = split(FILE).unwrap().document;
        let mut config = validate(&process, &document).unwrap();
        let mut whole = config.clone();
        let mut tables = Tables::new();
        for ops in changes {
            let Ok(next) = document.changed(&ops, Duration::ZERO) else {
                continue;
            };
            let expected = validate(&process, &next);
            let found = validate_change(&process, &document, &config, &next);
            let contents = [&found, &expected].map(|config| config.as_ref().map(content));
            prop_assert_eq!(&contents[0], &contents[1], "{:?}", ops);
            let (Ok(found), Ok(expected)) = (found, expected) else {
                continue;
            };
            prop_assert_eq!(warnings(&found), warnings(&expected), "{:?}", ops);
            let mut served = vec![];
            if document.with_trial(&next, TERMS, Duration::ZERO).is_ok() {
                let joined = config.with_trial(&found, 1, 10);
                let of_whole = whole.with_trial(&expected, 1, 10);
                prop_assert_eq!(joined.as_ref().map(content), of_whole.as_ref().map(content));
                served.extend(joined.ok().zip(of_whole.ok()));
            }
            served.push((found.clone(), expected.clone()));
            for (found, expected) in served {
                let fresh = Tables::new().plan(&expected);
                prop_assert_eq!(routing(&tables.plan(&found)), routing(&fresh), "{:?}", ops);
            }
            (document, config, whole) = (next, found, expected);
        }
    }

    #[test]
    fn every_valid_document_is_exported_to_an_equal_configuration(
        ops in prop::collection::vec(operation(), 1..60),
    ) {
        let process = Section::new();
        let mut document = split(FILE).unwrap().document;
        for op in ops {
            if let Ok(next) = document.changed(&[op], Duration::ZERO)
                && validate(&process, &next).is_ok()
            {
                document = next;
            }
        }
        let text = to_toml(&process, &document);
        let loaded = weir_config::load(&text, "weir.toml");
        prop_assert!(loaded.is_ok(), "{}\n{}", loaded.unwrap_err(), text);
        let started = validate(&process, &split(&text).unwrap().document);
        prop_assert_eq!(started, validate(&process, &document), "{}", text);
    }
}

/// Returns the names of the sites and groups that `after` does not share with `before`.
fn read_again<'c>(before: &Config, after: &'c Config) -> Vec<&'c str> {
    let is_new_site = |site: &&Arc<_>| !before.sites.iter().any(|it| Arc::ptr_eq(it, site));
    let is_new_group = |group: &&Arc<_>| !before.groups.iter().any(|it| Arc::ptr_eq(it, group));
    let sites = after.sites.iter().filter(is_new_site);
    let groups = after.groups.iter().filter(is_new_group);
    let sites = sites.map(|site| &*site.name);
    sites.chain(groups.map(|group| &*group.name)).collect()
}

#[test]
fn changes_of_sites_and_groups_read_nothing_else() {
    let process = Section::new();
    let mut document = split(FILE).unwrap().document;
    let mut config = validate(&process, &document).unwrap();
    let new_site = json!({"hosts": "new.example", "group": "g1"});
    let backend = json!({"address": "127.0.0.1:9003"});
    for (op, expected) in [
        (put("sites/new", new_site), vec!["new"]),
        (
            put("sites/new/routes/r", json!({"path": "/r", "group": "g0"})),
            vec!["new"],
        ),
        (
            patch("sites/new", json!({"hosts": "other.example"})),
            vec!["new"],
        ),
        (delete("sites/new/routes/r"), vec!["new"]),
        (delete("sites/new"), vec![]),
        (put("groups/g0/backends/b", backend), vec!["g0"]),
        (
            patch("groups/g0/backends/b", json!({"weight": 5})),
            vec!["g0"],
        ),
        (delete("groups/g0/backends/b"), vec!["g0"]),
        (patch("groups/g0", json!({"policy": "maglev"})), vec!["g0"]),
        (
            put("groups/new", json!({"backends": "127.0.0.1:9001"})),
            vec!["new"],
        ),
        (
            put(
                "sites/newer",
                json!({"hosts": "new.example", "group": "new"}),
            ),
            vec!["newer"],
        ),
        (patch("sites/newer", json!({"group": "g1"})), vec!["newer"]),
        (delete("groups/new"), vec![]),
        (
            put(
                "sites/newer/routes/r",
                json!({"path": "/r", "group": "g3", "require": "gpu"}),
            ),
            vec!["newer"],
        ),
        (
            put("groups/g3/backends/b", json!({"address": "a.example:80"})),
            vec!["g3"],
        ),
        (delete("sites/newer/routes/r"), vec!["newer"]),
        (delete("groups/g3"), vec![]),
        (
            put(
                "shards/new",
                json!({"key": {"host": true}, "modulo": ["g1"]}),
            ),
            vec![],
        ),
        (
            set_entry("by-address", "::b", Some(json!({"group": "g0"}))),
            vec![],
        ),
        (
            put(
                "sites/newer/routes/r",
                json!({"path": "/r", "shard": "new"}),
            ),
            vec!["newer"],
        ),
    ] {
        let next = document
            .changed(std::slice::from_ref(&op), Duration::ZERO)
            .unwrap();
        let after = changes(&document, &next).and_then(|changes| config.changed(&changes));
        let after = after.unwrap_or_else(|| panic!("{op:?} needs all objects"));
        assert_eq!(read_again(&config, &after), expected, "{op:?}");
        (document, config) = (next, after);
    }
}

#[test]
fn changes_among_many_warnings_read_everything_only_to_find_those_left_out() {
    let process = Section::new();
    let path = |number| format!("groups/unused{number}");
    let unused = |number| put(&path(number), json!({"backends": "127.0.0.1:9001"}));
    let ops: Vec<Operation> = (0..120).map(unused).collect();
    let mut document = split(FILE).unwrap().document.apply(&ops).unwrap();
    let mut config = validate(&process, &document).unwrap();
    let mut apply = |op| {
        let next = document.apply(&[op]).unwrap();
        let found = changes(&document, &next).and_then(|changes| config.changed(&changes));
        let is_cheap = found.is_some();
        config = found.unwrap_or_else(|| validate(&process, &next).unwrap());
        document = next;
        (is_cheap, config.warnings.to_vec())
    };
    let (is_cheap, warnings) = apply(unused(120));
    assert!(is_cheap && warnings.len() == 100 && warnings[99].file == path(120));
    apply(delete(&path(120)));
    let removals: Vec<_> = (0..115).map(|at| apply(delete(&path(at)))).collect();
    assert_eq!(removals.iter().filter(|(cheap, _)| !cheap).count(), 1);
    assert!(removals[114].1.iter().any(|left| left.file == path(119)));
}

#[test]
fn simulated_entries_of_a_long_map_are_stored_validated_and_routed_like_the_whole_map() {
    for_seeds("entries_of_a_long_map", 2, |seed| {
        let mut rng = SeededRng::new(seed);
        let process = Section::new();
        // The length crosses that from which a map is stored in blocks.
        let mut model: BTreeMap<String, &str> =
            (0..258).map(|key| (format!("::a{key}"), "g0")).collect();
        let mut map = vec![json!({"key": ["::a0", "::a1", "::a2"], "group": "g0"})];
        map.extend((3..258).map(|key| json!({"key": format!("::a{key}"), "group": "g0"})));
        let rule = "shards/by-address";
        let first = split(FILE).unwrap().document;
        let mut document = first.apply(&[patch(rule, json!({"map": map}))]).unwrap();
        let mut config = validate(&process, &document).unwrap();
        let mut other_node = document.clone();
        let mut tables = Tables::new();
        for step in 0..30 {
            let key = format!(
                "::a{}",
                [0, 1, 2, 3, 100, 257, 258, 259][rng.below(8) as usize]
            );
            let group = [None, Some("g0"), Some("g1"), Some("g3")][rng.below(4) as usize];
            let mut ops = vec![set_entry(
                "by-address",
                &key,
                group.map(|group| json!({"group": group})),
            )];
            ops.extend((rng.below(3) == 0).then(|| patch(rule, json!({"handover": "10m"}))));
            let Ok(next) = document.changed(&ops, Duration::from_secs(step * 100)) else {
                assert!(group.is_none() && !model.contains_key(&key));
                continue;
            };
            match group {
                Some(group) => model.insert(key, group),
                None => model.remove(&key),
            };
            let found = changes(&document, &next).and_then(|changes| config.changed(&changes));
            let (found, expected) = (found.unwrap(), validate(&process, &next).unwrap());
            assert_eq!((&found, warnings(&found)), (&expected, warnings(&expected)));

            let records = next.records_since(&document);
            let writes = records
                .iter()
                .map(|(key, record)| (&**key, record.as_deref()));
            other_node = other_node.with_records(writes).unwrap();
            assert_eq!(
                (&other_node, other_node.content_hash()),
                (&next, next.content_hash())
            );

            let [table, fresh] = [tables.plan(&found), Tables::new().plan(&expected)];
            for key in (0..260).map(|key| format!("::a{key}")) {
                let owner = place(&table, &table.shards[1], &key);
                assert_eq!(
                    owner.as_ref().map(|text| &text[..2]),
                    model.get(&key).copied()
                );
                let [previous, expected] = [&table, &fresh]
                    .map(|table| place(table, &table.shards[1].handover.as_ref()?.before, &key));
                assert_eq!(previous, expected);
            }
            (document, config) = (next, found);
        }
        let records = document.records_since(&Document::default());
        let records = records
            .iter()
            .map(|(key, record)| (&**key, record.as_deref().unwrap()));
        assert_eq!(Document::from_records(records).unwrap(), document);
    });
}

#[test]
fn change_among_many_sites_takes_a_small_part_of_the_time_to_validate_all() {
    let process = Section::new();
    let mut file = FILE.to_owned();
    for number in 0..5000 {
        file += &format!(
            "[[site]]\nhosts = \"h{number}.example\"\ngroup = \"h{number}\"\n\
             [[group]]\nname = \"h{number}\"\nbackends = [\"127.0.0.1:9001\"]\n"
        );
    }
    let document = split(&file).unwrap().document;
    let start = Instant::now();
    let config = validate(&process, &document).unwrap();
    let all = start.elapsed();
    let ops = [
        put("sites/new", json!({"hosts": "new.example", "group": "g1"})),
        put("groups/h7/backends/b", json!({"address": "127.0.0.1:9003"})),
    ];
    let times = (0..50).map(|_| {
        let start = Instant::now();
        let next = document.changed(&ops, Duration::ZERO).unwrap();
        assert_eq!(next.records_since(&document).len(), 2);
        let _config = validate_change(&process, &document, &config, &next).unwrap();
        start.elapsed()
    });
    let one = times.min().unwrap();
    assert!(one < all / 20, "{one:?} for a change, {all:?} for all");
}
