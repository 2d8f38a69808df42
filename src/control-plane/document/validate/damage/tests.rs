//! Tests with damaged records: what is served in their place, and how they are repaired.

use std::time::Duration;

use super::*;
use crate::{TrialTerms, split};

const FILE: &str = "
    listener = [{ name = 'web', address = '127.0.0.1:80' }]
    site_defaults = { deny = '192.0.2.0/24' }
    [[site]]
    name = 'shop'
    hosts = 'shop.test'
    group = 'app'
    route = [{ name = 'admin', path_prefix = '/admin/', allow = '10.0.0.0/8' }]
    [[site]]
    name = 'blog'
    hosts = 'blog.test'
    shard = 'tenants'
    [[site]]
    name = 'rest'
    group = 'db'
    [[shard]]
    name = 'tenants'
    key = { host = true }
    map = [{ key = 'a', group = 'app' }]
    [[group]]
    name = 'app'
    backend = [{ id = 'a', address = '10.0.0.1:80' }, { id = 'b', address = '10.0.0.2:80' }]
    [[group]]
    name = 'db'
    policy = 'failover'
    check.kind = 'tcp'
    backend = [{ id = 'a', address = '10.0.0.3:80' }, { id = 'b', address = '10.0.0.4:80' }]";

const BACKEND: &str = "groups/app/backends/a";
const INVALID: &str = r#"{"order": 0, "value": {"hosts": "shop.test", "alow": 1}}"#;

type Records = BTreeMap<String, Vec<u8>>;

fn sound() -> Document {
    split(FILE).unwrap().document
}

fn store_with(key: &str, record: &str) -> Records {
    let mut store = Records::new();
    commit(&mut store, &Document::default(), &sound());
    store.insert(key.to_owned(), record.into());
    store
}

fn commit(store: &mut Records, before: &Document, after: &Document) {
    let writes = records_to_commit(before, after, &Vault::default(), || [0; NONCE_BYTES]);
    for (key, record) in writes.unwrap() {
        match record {
            Some(record) => store.insert(key, record),
            None => store.remove(&key),
        };
    }
}

fn records(store: &Records) -> impl Iterator<Item = (&str, &[u8])> {
    store.iter().map(|(key, record)| (&**key, &**record))
}

fn served(store: &Records, previous: &Document) -> Document {
    let salvage = Salvage::read(records(store), previous);
    salvage.validate(&Section::new()).unwrap().0
}

fn patch(path: &str, value: Value) -> Operation {
    Operation::Patch {
        path: path.parse().unwrap(),
        value: serde_json::from_value(value).unwrap(),
    }
}

fn put(path: &str, value: Value) -> Operation {
    Operation::Put {
        path: path.parse().unwrap(),
        value: serde_json::from_value(value).unwrap(),
        place: None,
    }
}

fn merge(file: &str) -> Operation {
    Operation::Merge {
        file: split(file).unwrap(),
        prune: false,
    }
}

fn changed(document: &Document, op: Operation) -> Result<Document, OperationError> {
    document.changed(&[op], Duration::ZERO)
}

fn patched(document: &Document, path: &str, value: Value) -> Document {
    document.apply(&[patch(path, value)]).unwrap()
}

fn nested(depth: usize) -> String {
    "[".repeat(depth) + &"]".repeat(depth)
}

fn failed_backend(state: &str) -> String {
    let value = format!(r#"{{"address": "10.0.0.1:80", "health": "failed", {state}}}"#);
    format!(r#"{{"order": 0, "value": {value}}}"#)
}

#[test]
fn state_of_a_failed_backend_is_validated() {
    for (patch, is_valid) in [
        (json!({"state": "drain", "drain_until": "never"}), true),
        (json!({"state": "nonsense"}), false),
        (json!({"state": "drain", "drain_since": [[]]}), false),
        (json!({"drain_close_by": "2030-01-01T00:00:00Z"}), false),
    ] {
        let failed = patched(&sound(), BACKEND, json!({"health": "failed"}));
        let result = validate(&Section::new(), &patched(&failed, BACKEND, patch.clone()));
        assert_eq!(result.is_ok(), is_valid, "{patch}");
    }
}

#[test]
fn record_that_cannot_be_read_back_is_not_committed() {
    let deep: Value = serde_json::from_str(&nested(126)).unwrap();
    let sealed = json!({"sticky": {"cookie": "c", "secret": "sealed:1:with-no-key"}});
    for (path, patch) in [(BACKEND, json!({"state": deep})), ("groups/app", sealed)] {
        let after = patched(&sound(), path, patch);
        let writes = records_to_commit(&sound(), &after, &Vault::default(), || [0; NONCE_BYTES]);
        assert!(writes.is_err(), "{path}");
    }
}

#[test]
fn backend_with_an_invalid_state_is_in_maintenance_until_it_is_changed() {
    let deep = format!(r#""drain_until": {}"#, nested(127));
    for state in [r#""state": "nonsense""#, &deep] {
        let mut store = store_with(BACKEND, &failed_backend(state));
        let first = served(&store, &Document::default());
        let expected = json!({"health": "failed", "state": "maint"});
        assert_eq!(first, patched(&sound(), BACKEND, expected));
        assert!(!first.damage.loses_settings());

        let second = patched(&first, "groups/app/backends/b", json!({"weight": 2}));
        commit(&mut store, &first, &second);
        assert_eq!(served(&store, &second).damage.count(), 1);

        let third = changed(&second, patch(BACKEND, json!({"state": null}))).unwrap();
        commit(&mut store, &second, &third);
        assert_eq!(Document::from_records(records(&store)).unwrap(), third);
    }
}

#[test]
fn damaged_object_is_closed_with_all_that_would_be_open_without_it() {
    let unknown_state = r#"{"order": 0, "value": {"address": "10.0.0.3:80", "state": "new"}}"#;
    let all_sites = "sites/blog sites/rest sites/shop sites/site_defaults";
    for (key, record, expected) in [
        ("sites/shop", INVALID, "sites/shop"),
        ("sites/shop", "{", "sites/rest sites/shop"),
        ("sites/shop/routes/admin", INVALID, "sites/shop"),
        ("sites/shop/routes/admin", "{", "sites/shop"),
        ("sites/site_defaults", INVALID, all_sites),
        ("sites/site_defaults", "{", all_sites),
        ("shards/tenants", "{", "shards/tenants sites/blog"),
        ("shards/tenants/map/0", "{", "shards/tenants sites/blog"),
        ("groups/app", INVALID, "groups/app"),
        ("groups/app", "{", "groups/app"),
        (BACKEND, "{", BACKEND),
        ("groups/db/backends/a", "{", "groups/db"),
        ("groups/db/backends/a", unknown_state, "groups/db"),
        ("listeners/other", INVALID, "listeners/other"),
        ("groups/gone/backends/a", INVALID, ""),
        ("trial/groups/app/backends/a", "{", ""),
        ("strange", "{", ""),
    ] {
        let mut store = store_with(key, record);
        let document = served(&store, &Document::default());
        let mut closed = document.damage.0.keys().cloned().collect::<Vec<_>>();
        closed.retain(|key| document.damage.0[key].substitute == ObjectSubstitute::Closed);
        assert_eq!(closed.join(" "), expected, "{key} {record}");
        let before = sound();
        for (path, value) in document.changed_objects(&before) {
            let is_closed = value.contains_key("empty_status")
                || value["deny"] == json!(["0.0.0.0/0", "::/0", "unix:"]);
            assert!(is_closed, "{path}");
            assert_eq!(document.members(&child_list(path).unwrap().1), []);
        }

        let restored = Document {
            damage: Damage::default(),
            ..document.clone()
        };
        commit(&mut store, &document, &restored);
        assert_eq!(Document::from_records(records(&store)).unwrap(), restored);
    }
}

#[test]
fn only_the_settings_keep_their_previous_version() {
    for (key, is_kept) in [
        ("settings", true),
        ("groups/app", false),
        ("groups/db/backends/a", false),
        ("sites/shop", false),
    ] {
        for record in [INVALID, "{"] {
            let store = store_with(key, record);
            let document = served(&store, &sound());
            assert_eq!(document == sound(), is_kept, "{key} {record}");
            assert_eq!(served(&store, &document), document);
            let closed = served(&store, &Document::default());
            assert_eq!(served(&store, &closed), closed);
        }
    }
}

#[test]
fn conflict_with_the_file_of_a_node_or_an_emptied_store_closes_nothing() {
    let store = store_with("applied", "[]");
    let process = json!({"admin": {"address": "127.0.0.1:80", "token": "x".repeat(32)}});
    let process: Section = serde_json::from_value(process).unwrap();
    let previous = sound();
    let salvage = Salvage::read(records(&store), &previous);
    assert!(salvage.validate(&process).is_none());
    for (address, is_damage) in [("127.0.0.1:80", false), ("nowhere", true)] {
        let record = json!({"order": 1, "value": {"address": address}});
        let store = store_with("listeners/other", &record.to_string());
        let salvaged = Salvage::read(records(&store), &previous).validate(&Section::new());
        assert_eq!(salvaged.is_some(), is_damage, "{address}");
    }
    let emptied = Salvage::read([], &previous);
    assert!(emptied.validate(&Section::new()).is_none());
}

#[test]
fn store_without_usable_settings_or_listeners_serves_nothing_until_they_are_written() {
    let backup = format!("hash_seed = 7\n{FILE}");
    for (key, record, file) in [
        ("settings", "{", &*backup),
        ("settings", INVALID, &backup),
        ("listeners/web", "{", FILE),
        ("listeners/web", INVALID, FILE),
    ] {
        let mut store = store_with(key, record);
        let closed = served(&store, &Document::default());
        assert!(Damage::closes_all_listeners(&closed), "{key} {record}");
        assert_eq!(
            closed.for_export(Duration::ZERO).hash_seed().is_none(),
            key == "settings"
        );
        let repaired = changed(&closed, merge(file)).unwrap();
        commit(&mut store, &closed, &repaired);
        let stored = Document::from_records(records(&store)).unwrap();
        assert_eq!(
            stored.hash_seed(),
            split(file).unwrap().document.hash_seed()
        );
        assert_eq!(
            validate(&Section::new(), &stored).unwrap().listeners.len(),
            1
        );
    }
    let closed = served(&store_with("settings", "{"), &Document::default());
    assert!(changed(&closed, merge(FILE)).is_err());
    assert!(changed(&closed, put("settings", json!({}))).is_err());
}

#[test]
fn substitute_is_not_stored_by_a_change_that_keeps_a_part_of_it() {
    let backend = json!({"address": "10.0.0.9:80"});
    let overload = json!({"overload": {"connections_max": 9}});
    for (key, op) in [
        ("groups/app", patch("groups/app", json!({"retries": 1}))),
        ("groups/app", put("groups/app/backends/c", backend)),
        (
            "sites/shop/routes/admin",
            patch("sites/shop", json!({"deny": null})),
        ),
        ("settings", patch("settings", overload)),
        ("shards/tenants", merge(FILE)),
    ] {
        let document = served(&store_with(key, "{"), &sound());
        let error = changed(&document, op).unwrap_err().to_string();
        assert!(error.contains("has a damaged record"), "{key}: {error}");
    }

    // The new group moves the closed one back.
    let mut store = store_with("groups/db", INVALID);
    let closed = served(&store, &sound());
    let groups = "group = [{ name = 'new', backends = '10.0.0.9:80' }, { name = 'app' }]";
    commit(
        &mut store,
        &closed,
        &changed(&closed, merge(groups)).unwrap(),
    );
    assert_eq!(store["groups/db"], INVALID.as_bytes());
}

#[test]
fn no_site_is_opened_while_one_that_it_depends_on_is_missing() {
    for key in ["sites/site_defaults", "sites/shop"] {
        let closed = served(&store_with(key, "{"), &sound());
        let open = || put("sites/rest", json!({"group": "db"}));
        assert!(changed(&closed, open()).is_err(), "{key}");
        let repaired = changed(&closed, put(key, json!({"deny": "::1"}))).unwrap();
        assert!(changed(&repaired, open()).is_ok(), "{key}");
    }
}

#[test]
fn trial_does_not_open_a_closed_site() {
    let before = sound();
    let after = patched(&before, "sites/shop", json!({"group": "db"}));
    let terms = TrialTerms {
        duration: Duration::from_secs(60),
        percent: 10,
        keeps_if_unsure: false,
    };
    let on_trial = before.with_trial(&after, terms, Duration::ZERO).unwrap();
    let mut store = store_with("sites/shop/routes/admin", "{");
    commit(&mut store, &before, &on_trial);
    let damaged = served(&store, &on_trial);
    assert_eq!(damaged.on_trial(), None);
    let after = patched(&damaged, "sites/rest", json!({"group": "app"}));
    assert!(damaged.with_trial(&after, terms, Duration::ZERO).is_err());
}

#[test]
fn listener_does_not_relay_the_connections_of_a_removed_site_to_its_own_group() {
    let file = "
        listener = [
            { name = 'tls', address = '127.0.0.1:443', protocol = 'tcp', group = 'other' },
            { name = 'tls2', address = '127.0.0.1:444', protocol = 'tcp' },
            { name = 'db', address = '127.0.0.1:5432', protocol = 'tcp', group = 'other' },
        ]
        site = [{ name = 'a', hosts = 'a.test', listeners = ['tls', 'tls2'], group = 'a' }]
        group = [
            { name = 'a', backends = '10.0.0.1:443' },
            { name = 'other', backends = '10.0.0.2:443' },
        ]";
    for (key, expected) in [("listeners/tls2", &["listeners/db"][..]), ("sites/a", &[])] {
        let mut store = Records::new();
        commit(
            &mut store,
            &Document::default(),
            &split(file).unwrap().document,
        );
        store.insert(key.to_owned(), "{".into());
        let listeners = served(&store, &Document::default()).members(&Family::Listeners);
        let open: Vec<_> = listeners.iter().map(ToString::to_string).collect();
        assert_eq!(open, expected, "{key}");
    }
}
