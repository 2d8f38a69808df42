//! Tests with damaged records: what is served in their place, and how they are repaired.

use super::*;
use crate::{Operation, split};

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
    let salvage = Salvage::read(records(store), previous).unwrap();
    salvage.validate(&Section::new()).unwrap().0
}

fn patched(document: &Document, path: &str, value: Value) -> Document {
    let patch = Operation::Patch {
        path: path.parse().unwrap(),
        value: serde_json::from_value(value).unwrap(),
    };
    let mut changed = document.apply(&[patch]).unwrap();
    changed.damage = Damage::left_by(document, &changed);
    changed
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

        let third = patched(&second, BACKEND, json!({"state": null}));
        commit(&mut store, &second, &third);
        assert_eq!(Document::from_records(records(&store)).unwrap(), third);
    }
}

#[test]
fn damaged_object_is_closed_with_all_that_would_be_open_without_it() {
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
fn only_objects_without_access_rules_keep_their_previous_version() {
    for (key, is_kept) in [("groups/app", true), (BACKEND, true), ("sites/shop", false)] {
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
fn conflict_with_the_file_of_a_node_closes_nothing() {
    let mut store = store_with("applied", "[]");
    let process = json!({"admin": {"address": "127.0.0.1:80", "token": "x".repeat(32)}});
    let process: Section = serde_json::from_value(process).unwrap();
    let nothing = Document::default();
    let salvage = Salvage::read(records(&store), &nothing).unwrap();
    assert!(salvage.validate(&process).is_none());
    store.insert("settings".to_owned(), "{".into());
    assert!(Salvage::read(records(&store), &nothing).is_none());
}

#[test]
fn no_site_is_opened_while_the_defaults_are_closed() {
    let closed = served(&store_with("sites/site_defaults", "{"), &sound());
    let opened = patched(&closed, "sites/shop", json!({"deny": null}));
    assert!(Damage::check_sites(&closed, &opened).is_err());
    let both = patched(&opened, "sites/site_defaults", json!({"deny": "::1"}));
    assert_eq!(Damage::check_sites(&closed, &both), Ok(()));
}
