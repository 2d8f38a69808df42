//! Tests of trials in a document: their records, other changes meanwhile, and what is rejected.

use serde_json::{Value, json};

use super::*;
use crate::{Operation, Vault, split, validate};

const FILE: &str = r#"
    [[listener]]
    name = "web"
    address = "127.0.0.1:80"
    [[listener]]
    name = "db"
    address = "127.0.0.1:81"
    protocol = "tcp"
    group = "db"
    [[site]]
    name = "shop"
    hosts = ["shop.test"]
    group = "blue"
    route = [{ name = "api", path_prefix = "/api/", group = "green" }]
    [[site]]
    name = "blog"
    hosts = ["blog.test"]
    group = "green"
    [[site]]
    name = "users"
    shard = "by-user"
    [[shard]]
    name = "by-user"
    key = { header = "x-user" }
    map = [{ key = "a", group = "users" }]
    [[group]]
    name = "blue"
    backend = [{ id = "b1", address = "127.0.0.1:1" }, { id = "b2", address = "127.0.0.1:2" }]
    [[group]]
    name = "green"
    backends = ["127.0.0.1:3"]
    [[group]]
    name = "db"
    backends = ["127.0.0.1:4"]
    [[group]]
    name = "users"
    backends = ["127.0.0.1:5"]
"#;

const NOW: Duration = Duration::from_secs(1000);

const TERMS: TrialTerms = TrialTerms {
    duration: Duration::from_secs(300),
    percent: 10,
    keeps_if_unsure: false,
};

fn current() -> Document {
    split(FILE).unwrap().document
}

/// Patches an object, or creates it; `null` removes it.
fn change(document: &Document, path: &str, value: Value) -> Result<Document, OperationError> {
    let (path, place) = (path.parse().unwrap(), None);
    let op = match value {
        Value::Object(value) if document.contains(&path) => Operation::Patch { path, value },
        Value::Object(value) => Operation::Put { path, value, place },
        _ => Operation::Delete { path },
    };
    document.changed(&[op], NOW)
}

fn tried(path: &str, value: Value) -> Document {
    let changed = change(&current(), path, value).unwrap();
    current().with_trial(&changed, TERMS, NOW).unwrap()
}

fn ended(document: &Document, result: TrialResult) -> Document {
    let end = TrialEnd {
        result,
        reason: "a reason".to_owned(),
        example: None,
        node: "one".to_owned(),
        at: NOW,
    };
    let id = document.running_trial().unwrap().id;
    let ended = document.changed(&[Operation::EndTrial { id, end }], NOW);
    ended.unwrap()
}

fn joined(document: &Document) -> Result<Config, Vec<ObjectError>> {
    let process = Section::new();
    let joined = validate_trial(&process, document, &validate(&process, document)?)?;
    require_effect(joined.as_ref())?;
    Ok(joined.unwrap())
}

fn value(document: &Document, path: &str) -> Value {
    json!(document.value(&path.parse().unwrap()))
}

#[test]
fn objects_change_only_if_the_trial_ends_with_keeping_them() {
    let green = json!({"group": "green"});
    let changed = change(&current(), "sites/shop", green.clone()).unwrap();
    let running = tried("sites/shop", green);
    assert_eq!(running, current());
    assert_eq!(running.on_trial().unwrap(), changed);
    for (result, expected) in [
        (TrialResult::Accepted, &changed),
        (TrialResult::UnsureKept, &changed),
        (TrialResult::Reverted, &current()),
        (TrialResult::UnsureReverted, &current()),
    ] {
        let ended = ended(&running, result);
        assert_eq!(ended, *expected);
        assert!(ended.on_trial().is_none());
        assert_eq!(
            ended.last_trial().unwrap().changes,
            [r#"sites/shop (group "blue" -> "green")"#]
        );
        assert_eq!(ended.changed_states(&running), None);
    }
}

#[test]
fn store_carries_a_trial_with_its_secrets_sealed() {
    let secret = json!({"request": {"set_header": "Authorization: Bearer very-secret"}});
    let changed = change(&current(), "groups/blue", secret).unwrap();
    let changed = change(&changed, "groups/blue/backends/b2", Value::Null).unwrap();
    let running = current().with_trial(&changed, TERMS, NOW).unwrap();
    let (vault, mut before) = (Vault::new(&[[7; 32]]), current());
    let mut hash = before.content_hash();
    for next in [running.clone(), ended(&running, TrialResult::Accepted)] {
        let writes = next.sealed_records_since(&before, &vault, || [1; 24]);
        let mut records = writes.iter().filter_map(|(_, record)| record.as_ref());
        assert!(!records.any(|it| String::from_utf8_lossy(it).contains("very-secret")));
        let writes = writes.iter().map(|(key, it)| (&**key, it.as_deref()));
        let read = before.with_records(writes).unwrap();
        let read = read.opened_since(&before, &vault).unwrap();
        assert_eq!((&read, &read.trial), (&next, &next.trial));
        let hash_before = std::mem::replace(&mut hash, read.content_hash());
        assert_ne!(hash, hash_before);
        assert_eq!(hash, read.content_hash_since(&before, hash_before));
        before = read;
    }
}

#[test]
fn records_that_no_node_would_write_are_corrupt() {
    let mut trial = Trial::clone(
        tried("groups/blue", json!({"retries": 0}))
            .last_trial()
            .unwrap(),
    );
    trial.terms.percent = 0;
    let (trial, entry) = (json!(trial).to_string(), r#"{"order":0,"value":{}}"#);
    for (key, record) in [
        ("trial", &*trial),
        ("trial", "[]"),
        ("trial/settings", entry),
        ("trial/listeners/web", entry),
        ("trial/sites/shop", "1"),
    ] {
        let read = current().with_records([(key, Some(record.as_bytes()))]);
        assert_eq!(read.unwrap_err().key, key);
    }
}

#[test]
fn other_changes_apply_to_both_versions() {
    let b1 = "groups/blue/backends/b1";
    let running = tried(b1, json!({"weight": 5, "requests_max": 9}));
    let running = change(&running, b1, json!({"weight": 2, "state": "maint"})).unwrap();
    let running = change(&running, "groups/green", json!({"retries": 0})).unwrap();
    let mut expected = json!({"address": "127.0.0.1:1", "weight": 2, "state": "maint"});
    assert_eq!(value(&running, b1), expected);
    let accepted = ended(&running, TrialResult::Accepted);
    expected["requests_max"] = 9.into();
    assert_eq!(value(&accepted, b1), expected);
    assert_eq!(value(&accepted, "groups/green"), json!({"retries": 0}));
    let removed = change(&running, b1, Value::Null).unwrap();
    assert_eq!(value(&removed.on_trial().unwrap(), b1), Value::Null);
}

#[test]
fn backend_added_to_a_group_that_the_trial_removes_goes_with_it() {
    let changed = change(&current(), "sites/shop", json!({"group": "green"})).unwrap();
    let changed = change(&changed, "groups/blue", Value::Null).unwrap();
    let running = current().with_trial(&changed, TERMS, NOW).unwrap();
    let b3 = json!({"address": "127.0.0.1:9"});
    let running = change(&running, "groups/blue/backends/b3", b3).unwrap();
    assert_eq!(ended(&running, TrialResult::Accepted), changed);
}

#[test]
fn reload_keeps_the_replacement_of_backends_whose_drain_is_on_trial() {
    let b3 = "groups/blue/backends/b3";
    let added = change(&current(), b3, json!({"address": "127.0.0.1:9"})).unwrap();
    let drained = ["b1", "b2"].iter().fold(added.clone(), |document, id| {
        let path = format!("groups/blue/backends/{id}");
        change(&document, &path, json!({"state": "drain"})).unwrap()
    });
    let running = added.with_trial(&drained, TERMS, NOW).unwrap();
    let reloaded = running.reloaded(&current(), &split(FILE).unwrap());
    assert!(ended(&reloaded, TrialResult::Accepted).contains(&b3.parse().unwrap()));
}

#[test]
fn changes_of_objects_on_trial_are_rejected_with_its_end() {
    let running = tried("sites/shop/routes/api", json!({"group": "blue"}));
    for path in ["sites/shop/routes/api", "sites/shop/routes/new"] {
        let rejection = change(&running, path, json!({"path": "/a"})).unwrap_err();
        let text = rejection.to_string();
        assert!(
            text.contains("on trial until 1970-01-01T00:21:40Z"),
            "{text}"
        );
    }
    let other = change(&running, "sites/blog", json!({"group": "blue"})).unwrap();
    let second = running.with_trial(&other, TERMS, NOW).unwrap_err();
    assert!(second.to_string().starts_with("another change is on trial"));
    let reverted = ended(&running, TrialResult::Reverted);
    let next = reverted.with_trial(&other, TERMS, NOW).unwrap();
    assert!(next.last_trial().unwrap().id > running.last_trial().unwrap().id);
}

#[test]
fn edit_of_the_file_is_found_if_it_concerns_the_trial_and_is_not_in_effect() {
    let edited = split(&FILE.replace("group = \"blue\"", "group = \"green\"")).unwrap();
    let found = |now: &Document, path: &str, value: Value, file: &Split| {
        let changed = change(now, path, value).unwrap();
        let object = now.also_edited_in(&changed, &current(), file);
        object.map(|path| path.to_string())
    };
    let to = |group: &str| json!({"group": group});
    let object = found(&current(), "sites/shop", to("green"), &edited);
    assert_eq!(object.as_deref(), Some("sites/shop"));
    assert_eq!(found(&current(), "sites/blog", to("blue"), &edited), None);
    // An earlier trial was accepted, and may have been copied into the file since.
    let accepted = change(&current(), "sites/shop", to("green")).unwrap();
    for file in [edited, split(FILE).unwrap()] {
        assert_eq!(found(&accepted, "sites/shop", to("blue"), &file), None);
    }
}

#[test]
fn change_that_would_break_the_version_on_trial_is_an_error() {
    let spare = json!({"backends": ["127.0.0.1:9"]});
    let current = change(&current(), "groups/spare", spare).unwrap();
    let changed = change(&current, "sites/shop", json!({"group": "spare"})).unwrap();
    let running = current.with_trial(&changed, TERMS, NOW).unwrap();
    let errors = joined(&change(&running, "groups/spare", Value::Null).unwrap()).unwrap_err();
    assert!(
        errors[0]
            .to_string()
            .starts_with("sites/shop: group: on trial: ")
    );
}

#[test]
fn changed_group_puts_every_site_that_uses_it_on_trial() {
    let config = joined(&tried("groups/green", json!({"retries": 0}))).unwrap();
    let trial = config.trial.as_ref().unwrap();
    assert_eq!(
        json!([&*trial.sites[0], &*trial.sites[1]]),
        json!(["shop", "blog"])
    );
    assert_eq!(trial.groups, ["green".into()]);
    let group_of = |action: &Option<_>| match action {
        Some(weir_config::RouteAction::Group(group)) => &*config.group(*group).name,
        _ => "",
    };
    let (current, on_trial) = (&config.sites[0], &config.sites[3]);
    assert_eq!(&*on_trial.name, "shop@trial");
    assert_eq!(group_of(&current.routes[0].action), "green");
    assert_eq!(group_of(&on_trial.routes[0].action), "green@trial");
    assert_eq!(group_of(&on_trial.action), "blue");
}

#[test]
fn what_a_trial_does_not_cover_is_rejected_with_the_reason() {
    let new_site = json!({"hosts": ["new.test"], "group": "blue"});
    for (path, value, reason) in [
        ("listeners/web", json!({"backlog": 5}), "same for all"),
        ("settings", json!({"dns": {}}), "whole node"),
        (
            "shards/by-user",
            json!({"key": {"header": "x"}}),
            "two groups",
        ),
        ("groups/users", json!({"retries": 0}), "shard rule by-user"),
        ("groups/db", json!({"retries": 0}), "listener db"),
        ("sites/shop", json!({"hosts": ["a.test"]}), "TLS handshake"),
        ("sites/new", new_site, "a new site"),
        ("sites/blog", Value::Null, "a removed site"),
        (
            "groups/new",
            json!({"backends": ["127.0.0.1:9"]}),
            "affects no site",
        ),
    ] {
        let changed = change(&current(), path, value).unwrap();
        let errors = match current().with_trial(&changed, TERMS, NOW) {
            Ok(running) => joined(&running).unwrap_err(),
            Err(OperationError::NotForTrial(errors)) => errors,
            Err(other) => panic!("{other}"),
        };
        assert!(errors[0].problem.contains(reason), "{errors:?}");
    }
}
