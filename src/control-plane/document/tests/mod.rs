//! Tests of documents: reading and writing files, changes, and errors reported by object.

use proptest::prelude::*;
use serde_json::json;
use weir_fixtures::any_file::any_file;
use weir_fixtures::simulated::sweep_size;

use super::*;

mod changes;
mod holds;
mod hostile;
mod identity;
mod removed_keys;
mod secrets;
mod shard_entries;

const FILE: &str = r#"
workers = 2
[admin]
address = "127.0.0.1:9901"
[shutdown]
drain_timeout = "3s"
[[listener]]
name = "web"
address = "127.0.0.1:8080"
[[site]]
group = "app"
[listener.timeouts]
head = "5s"
[[site.route]]
path = "/a"
group = "app"
[[site.route]]
name = "b"
path_prefix = ["/b/", "/quo\"te\\"]
group = "api"
[[group]]
name = "app"
backends = ["127.0.0.1:9001", "[::1]:9002"]
[[group]]
name = "api"
policy = "least_connections"
backends = "127.0.0.1:9003"
"#;

fn file() -> Split {
    weir_config::load(FILE, "weir.toml").unwrap();
    split(FILE).unwrap()
}

fn path(text: &str) -> ObjectPath {
    text.parse().unwrap()
}

fn section(value: Value) -> Section {
    match value {
        Value::Object(section) => section,
        other => panic!("{other} is no object"),
    }
}

fn whole(document: &Document, path: &ObjectPath) -> Section {
    section(serde_json::to_value(document.whole(path)).unwrap())
}

fn put(at: &str, value: Value) -> Operation {
    Operation::Put {
        path: path(at),
        value: section(value),
        place: None,
    }
}

fn patch(at: &str, value: Value) -> Operation {
    Operation::Patch {
        path: path(at),
        value: section(value),
    }
}

fn delete(at: &str) -> Operation {
    Operation::Delete { path: path(at) }
}

fn names(document: &Document, family: &Family) -> Vec<String> {
    let members = document.members(family);
    members
        .iter()
        .map(|path| path.name().unwrap().to_string())
        .collect()
}

fn errors(document: &Document) -> Vec<String> {
    let errors = validate(&file().process, document).unwrap_err();
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn a_file_becomes_objects_in_its_order() {
    let Split { process, document } = file();
    assert_eq!(process.keys().collect::<Vec<_>>(), ["admin", "workers"]);
    assert_eq!(
        whole(&document, &ObjectPath::Settings),
        section(json!({"shutdown": {"drain_timeout": "3s"}}))
    );
    assert_eq!(names(&document, &Family::Groups), ["app", "api"]);
    assert_eq!(
        names(&document, &Family::Routes("default".into())),
        ["route-1", "b"]
    );
    let backends = names(&document, &Family::Backends("app".into()));
    assert_eq!(backends, ["127.0.0.1:9001", "[::1]:9002"]);
    let group = whole(&document, &path("groups/api"));
    let backend = json!({"id": "127.0.0.1:9003", "address": "127.0.0.1:9003"});
    assert_eq!(
        Value::Object(group),
        json!({"name": "api", "policy": "least_connections", "backend": [backend]})
    );
}

#[test]
fn names_in_file_order_survive_printing() {
    let Split { process, document } = file();
    let text = to_toml(&process, &document);
    let again = split(&text).unwrap();
    assert_eq!(again, Split { process, document }, "{text}");
    assert!(
        text.contains("backends = [\"127.0.0.1:9001\", \"[::1]:9002\"]"),
        "{text}"
    );
}

#[test]
fn exported_paths_lead_to_the_same_files_from_anywhere() {
    let text = format!(
        "{FILE}tls.ca_file = \"ca.pem\"\n[access_log]\npath = \"-\"\n\
         [[certificate]]\ncert_file = \"tls/a.pem\"\nkey_file = \"/etc/a.key\"\n"
    );
    let Split { process, document } = split(&text).unwrap();
    let export = to_movable_toml(&process, &document, "/srv".as_ref());
    let config = weir_config::load(&export, "/backup/weir.toml").unwrap();
    let served = weir_config::load(&text, "/srv/weir.toml").unwrap();
    assert_eq!(config.certificates, served.certificates);
    assert_eq!(config.groups, served.groups);
    assert_eq!(config.access_log, served.access_log);
}

#[test]
fn objects_that_no_file_can_express_are_rejected() {
    let document = file().document;
    let relay = patch(
        "listeners/web",
        json!({"protocol": "tcp", "group": "app", "timeouts": null}),
    );
    let told = errors(&document.apply(&[relay]).unwrap());
    assert!(told[0].contains("there is no http listener"), "{told:?}");
    let defaults = patch("settings", json!({"site_defaults": {"deny": "10.0.0.1"}}));
    assert!(document.apply(&[defaults]).is_err());
}

#[test]
fn a_change_is_whole_or_nothing() {
    let before = file().document;
    let ops = [
        put("groups/new", json!({"backends": ["127.0.0.1:1"]})),
        delete("groups/none"),
    ];
    assert_eq!(
        before.apply(&ops),
        Err(OperationError::Absent(path("groups/none")))
    );
    let after = before.apply(&ops[..1]).unwrap();
    assert!(after.contains(&path("groups/new/backends/127.0.0.1:1")));
    assert!(!before.contains(&path("groups/new")));
    assert_eq!(names(&after, &Family::Groups), ["app", "api", "new"]);
}

#[test]
fn a_put_replaces_and_a_patch_merges() {
    let before = file().document;
    let web = "listeners/web";
    let after = before
        .apply(&[patch(
            web,
            json!({"timeouts": {"head": null, "idle": "9s"}, "backlog": 7}),
        )])
        .unwrap();
    let value = whole(&after, &path(web));
    assert_eq!(value["timeouts"], json!({"idle": "9s"}));
    assert_eq!(value["backlog"], json!(7));
    let site = "sites/default";
    let value = whole(&after, &path(site));
    assert_eq!(value["route"].as_array().unwrap().len(), 2);
    let new = json!({"name": "default", "group": "app"});
    let after = after.apply(&[put(site, new.clone())]).unwrap();
    assert_eq!(Value::Object(whole(&after, &path(site))), new);
    let gone = after.apply(&[delete("groups/app")]).unwrap();
    assert!(names(&gone, &Family::Backends("app".into())).is_empty());
}

#[test]
fn section_round_trips_through_operations() {
    let before = file().document;
    for at in [
        "groups/app",
        "listeners/web",
        "sites/default/routes/b",
        "settings",
    ] {
        let same = put(at, Value::Object(whole(&before, &path(at))));
        let after = before.apply(&[same]).unwrap();
        assert_eq!(after, before);
        assert!(after.records_since(&before).is_empty());
    }
}

#[test]
fn route_order_is_kept_and_can_be_set() {
    let before = file().document;
    let routes = Family::Routes("default".into());
    let route = |place| Operation::Put {
        path: path("sites/default/routes/c"),
        value: section(json!({"path": "/c", "group": "api"})),
        place,
    };
    let last = before.apply(&[route(None)]).unwrap();
    assert_eq!(names(&last, &routes), ["route-1", "b", "c"]);
    let first = last
        .apply(&[route(Some(SiblingPosition::Before("route-1".into())))])
        .unwrap();
    assert_eq!(names(&first, &routes), ["c", "route-1", "b"]);
    let middle = last
        .apply(&[route(Some(SiblingPosition::After("route-1".into())))])
        .unwrap();
    assert_eq!(names(&middle, &routes), ["route-1", "c", "b"]);
    let stays = first.apply(&[route(None)]).unwrap();
    assert_eq!(names(&stays, &routes), ["c", "route-1", "b"]);
    let strange = last.apply(&[route(Some(SiblingPosition::After("none".into())))]);
    assert_eq!(
        strange,
        Err(OperationError::Absent(path("sites/default/routes/none")))
    );
}

#[test]
fn maintenance_page_may_cover_the_routes_after_it() {
    let before = |value| Operation::Put {
        path: path("sites/default/routes/maint"),
        value: section(value),
        place: Some(SiblingPosition::Before("route-1".into())),
    };
    let file = file();
    let page = json!({"return": {"status": 503, "body": "back at 4"}});
    let covered = file.document.apply(&[before(page)]).unwrap();
    let config = validate(&file.process, &covered).unwrap();
    let warnings: Vec<_> = config.warnings.iter().map(ToString::to_string).collect();
    for route in ["route-1", "b"] {
        let covered = format!("sites/default/routes/{route}: can never match");
        assert!(
            warnings.iter().any(|it| it.starts_with(&covered)),
            "{warnings:?}"
        );
    }
    weir_config::load(&to_toml(&file.process, &covered), "export.toml").unwrap();
    // Any other route in this position is an error, as it is in a file.
    let covered = file
        .document
        .apply(&[before(json!({"group": "app"}))])
        .unwrap();
    assert_eq!(errors(&covered).len(), 2);
}

#[test]
fn shapes_that_are_no_section_are_rejected_with_their_field() {
    let before = file().document;
    let rejected = |op: Operation| match before.apply(&[op]) {
        Err(OperationError::Shape(error)) => error.field,
        other => panic!("{other:?}"),
    };
    assert_eq!(
        rejected(put("groups/app", json!({"name": "other"}))),
        "name"
    );
    assert_eq!(
        rejected(put("groups/app", json!({"backends": ["a:1", 3]}))),
        "backends[#2]"
    );
    assert_eq!(
        rejected(put("groups/app", json!({"backend": {"address": "a:1"}}))),
        "backend"
    );
    assert_eq!(
        rejected(put("groups/app", json!({"backend": [{}]}))),
        "backend[#1]"
    );
    assert_eq!(
        rejected(put("groups/app", json!({"backends": ["a:1", "a:1"]}))),
        "backend[#2]"
    );
    assert_eq!(
        rejected(patch("settings", json!({"workers": 3}))),
        "workers"
    );
    assert_eq!(
        rejected(patch("settings", json!({"listener": []}))),
        "listener"
    );
}

#[test]
fn backend_with_a_url_is_reported_as_invalid_and_not_as_missing() {
    let change = put("groups/app", json!({"backends": ["http://127.0.0.1:9000"]}));
    let result = format!("{:?}", file().document.apply(&[change]).err());
    assert!(result.contains("has an invalid address"), "{result}");
}

#[test]
fn error_names_the_missing_object() {
    let Split { process, document } = file();
    for (value, missing) in [
        (json!({"group": "nowhere"}), Some("groups/nowhere")),
        (
            json!({"group": null, "shard": "nowhere"}),
            Some("shards/nowhere"),
        ),
        (json!({"group": 1}), None),
    ] {
        let after = document
            .apply(&[patch("sites/default/routes/b", value)])
            .unwrap();
        let errors = validate(&process, &after).unwrap_err();
        assert_eq!(
            errors[0].missing.as_deref(),
            missing.map(path).as_ref(),
            "{errors:?}"
        );
    }
}

#[test]
fn errors_name_object_and_field_and_no_line() {
    let before = file().document;
    let after = before
        .apply(&[
            put(
                "groups/app/backends/nonsense",
                json!({"address": "nonsense"}),
            ),
            patch("groups/api", json!({"polcy": "x"})),
            patch("listeners/web", json!({"timeouts": {"head": 3}})),
            patch("sites/default/routes/b", json!({"group": "nowhere"})),
            patch("settings", json!({"dns": {"refresh": "soon"}})),
            put(
                "listeners/two",
                json!({"address": "127.0.0.1:8080", "backlog": null}),
            ),
            put(
                "sites/default/routes/late",
                json!({"path": "/a", "group": "app"}),
            ),
        ])
        .unwrap();
    let told = errors(&after);
    for beginning in [
        "groups/app/backends/nonsense: address: \"nonsense\" has no port; fix: ",
        "groups/api: polcy: unknown key; fix: write policy",
        "listeners/web: timeouts.head: ",
        "sites/default/routes/b: group: no group is named \"nowhere\"",
        "settings: dns.refresh: ",
        "sites/default/routes/late: can never match: earlier routes, such as the one in",
        "listeners/two: address: 127.0.0.1:8080 is already used in listeners/web; fix",
        "listeners/two: backlog: expected an integer, found null",
    ] {
        assert!(
            told.iter().any(|line| line.starts_with(beginning)),
            "{beginning}: {told:#?}"
        );
    }
    assert_eq!(told.len(), 8, "{told:#?}");
}

#[test]
fn the_file_that_weir_writes_cannot_be_chosen_by_the_api() {
    let document = file().document;
    let change = |value| document.apply(&[patch("settings", value)]);
    let rejected = change(json!({"acme": {"storage": "/etc/passwd"}})).unwrap_err();
    assert!(rejected.to_string().contains("acme.storage"), "{rejected}");
    assert!(change(json!({"acme": {"email": "a@example.org"}})).is_ok());
}

#[test]
fn ten_thousand_errors_are_cut_to_a_hundred_quickly() {
    let before = file().document;
    let addresses: Vec<String> = (0..10_000).map(|index| format!("wrong-{index}")).collect();
    let after = before
        .apply(&[put("groups/app", json!({"backends": addresses}))])
        .unwrap();
    let told = errors(&after);
    assert_eq!(told.len(), 101);
    assert!(
        told[0].starts_with("groups/app/backends/wrong-0: address: "),
        "{}",
        told[0]
    );
    assert!(told[100].contains("9900 more"), "{}", told[100]);
}

#[test]
fn records_bring_the_document_back_and_strange_ones_are_rejected() {
    let document = file().document;
    let records = document.records_since(&Document::default());
    let read = |records: &[(String, Option<Vec<u8>>)]| {
        let records = records
            .iter()
            .map(|(key, record)| (&**key, record.as_deref().unwrap()));
        Document::from_records(records)
    };
    assert_eq!(read(&records).unwrap(), document);
    assert_eq!(
        read(&records).unwrap().content_hash(),
        document.content_hash()
    );
    let orphan: Vec<_> = records
        .iter()
        .filter(|(key, _)| *key != "groups/app")
        .cloned()
        .collect();
    assert!(
        read(&orphan)
            .unwrap_err()
            .key
            .starts_with("groups/app/backends/")
    );
    assert!(read(&[("groups/app".into(), Some(b"{}".to_vec()))]).is_err());
    let changed = document
        .apply(&[patch("groups/app", json!({"retries": 1}))])
        .unwrap();
    assert_ne!(changed.content_hash(), document.content_hash());
    for next in [&changed, &document.apply(&[delete("groups/api")]).unwrap()] {
        let derived = next.content_hash_since(&document, document.content_hash());
        assert_eq!(derived, next.content_hash());
    }
    let writes = changed.records_since(&document);
    assert_eq!(writes.len(), 1);
    assert_eq!(writes[0].0, "groups/app");
    let writes = document
        .apply(&[delete("groups/api")])
        .unwrap()
        .records_since(&document);
    assert!(writes.iter().all(|(_, record)| record.is_none()) && writes.len() == 2);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sweep_size(96)))]

    #[test]
    fn a_file_means_the_same_through_objects(text in any_file()) {
        // Files that do not load are skipped.
        if let Ok(config) = weir_config::load(&text, "weir.toml") {
            let Split { process, document } = split(&text).unwrap();
            let printed = to_toml(&process, &document);
            let again = validate(&process, &document).unwrap();
            prop_assert_eq!(&again, &config, "{}", printed);
            prop_assert_eq!(&weir_config::load(&printed, "printed").unwrap(), &config);
            let records = document.records_since(&Document::default());
            let stored = records.iter().map(|(key, record)| (&**key, record.as_deref().unwrap()));
            prop_assert_eq!(Document::from_records(stored).unwrap(), document);
        }
    }

    #[test]
    fn any_value_is_written_as_toml_that_reads_the_same(
        strings in proptest::collection::vec(any::<String>(), 1..5),
        number in any::<i64>(),
    ) {
        let value = json!({"a": strings, "b": {"c \u{1}": number, "d": [{"e": strings[0]}]}});
        let top = section(json!({"x": value}));
        let text = to_toml(&top, &Document::default());
        let read: Section = toml::from_str(&text.replace("$${", "${")).unwrap();
        prop_assert_eq!(read, top);
    }
}

#[test]
fn a_seed_stays_whatever_becomes_of_the_settings_around_it() {
    let document = file().document.or_hash_seed(7.into());
    assert_eq!(document.clone().or_hash_seed(8.into()), document);
    let path = ObjectPath::Settings;
    let value = |value: Value| value.as_object().unwrap().clone();
    let put = |said| Operation::Put {
        path: ObjectPath::Settings,
        value: value(said),
        place: None,
    };
    let patch = |said| Operation::Patch {
        path: ObjectPath::Settings,
        value: value(said),
    };
    for op in [
        put(json!({})),
        put(json!({"hash_seed": 7, "dns": {"refresh": "9s"}})),
        patch(json!({"shutdown": null})),
        patch(json!({"hash_seed": 7})),
        Operation::Delete { path: path.clone() },
    ] {
        let after = document.apply(std::slice::from_ref(&op)).unwrap();
        assert_eq!(after.hash_seed(), Some(&7.into()), "{op:?}");
    }
    for op in [
        put(json!({"hash_seed": 8})),
        patch(json!({"hash_seed": null})),
    ] {
        let told = document.apply(std::slice::from_ref(&op)).unwrap_err();
        assert!(told.to_string().contains("cannot be changed"), "{told}");
        // It is rejected even if the settings are deleted first.
        let ops = [Operation::Delete { path: path.clone() }, op];
        assert!(document.apply(&ops).is_err());
    }
    let without = file().document;
    assert!(without.apply(&[put(json!({"hash_seed": 1}))]).is_err());
    let default = without.apply(&[put(json!({"hash_seed": 0}))]).unwrap();
    assert_eq!(default.hash_seed(), None);
    assert_eq!(without.apply(&[put(json!({}))]).unwrap().hash_seed(), None);
}

#[test]
fn defaults_of_sites_are_an_object_that_exists_without_being_created() {
    let Split { process, document } = file();
    let page = put(
        "sites/site_defaults/routes/maintenance",
        json!({"return": {"status": 503}}),
    );
    let down = document.apply(&[page]).unwrap();
    let config = validate(&process, &down).unwrap();
    let names = config.sites[0]
        .routes
        .iter()
        .map(|route| route.name.as_deref());
    assert_eq!(
        names.collect::<Vec<_>>(),
        [Some("maintenance"), Some("route-1"), Some("b")]
    );
    let printed = to_toml(&process, &down);
    assert!(printed.contains("[[site_defaults.route]]"), "{printed}");
    assert_eq!(split(&printed).unwrap().document, down);
    let records = down.records_since(&Document::default());
    let stored = records
        .iter()
        .map(|(key, record)| (&**key, record.as_deref().unwrap()));
    assert_eq!(Document::from_records(stored).unwrap(), down);
    let up = down
        .apply(&[delete("sites/site_defaults/routes/maintenance")])
        .unwrap();
    assert_eq!(validate(&process, &up).unwrap().sites[0].routes.len(), 2);

    let limits = Operation::Patch {
        path: path("sites/site_defaults"),
        value: section(json!({"limits": {"body_bytes": 1.5}})),
    };
    let wrong = document.apply(&[limits]).unwrap();
    let errors = validate(&process, &wrong).unwrap_err();
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(errors.len(), 1);
    assert!(
        errors[0].starts_with("sites/site_defaults: limits.body_bytes: expected"),
        "{errors:?}"
    );
}
