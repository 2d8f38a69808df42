//! Output as a person sees it.

use serde_json::json;
use weir_state::{
    AttentionItem, AttentionKind, Member, RoutePlan, Severity, Store, Target, Worker,
};

use super::*;

fn shown_as(shape: ResponseFormat, body: &Value) -> String {
    render(shape, body).unwrap()
}

#[test]
fn columns_are_as_wide_as_their_content() {
    let backend = |id: &str, address: &str, weight: u16, state: &'static str, status| Backend {
        group: "app".to_owned(),
        id: id.to_owned(),
        address: address.to_owned(),
        weight,
        in_flight: 4,
        state: state.into(),
        status: std::borrow::Cow::Borrowed(status),
        source: Some("check".into()),
        reason: "status 503".to_owned(),
        ..Backend::default()
    };
    let listed = backends(&[
        backend("a", "127.0.0.1:9001", 1, "ready", "up"),
        backend("second", "[::1]:1", 20, "drain", "drain"),
        backend("c", "x:1", 1, "ready", "down"),
    ]);
    let expected = "\
GROUP  ID      ADDRESS         WEIGHT  IN FLIGHT  STATE  STATUS
app    a       127.0.0.1:9001  1       4          ready  up
app    second  [::1]:1         20      4          drain  drain
app    c       x:1             1       4          ready  down, check: status 503
";
    assert_eq!(listed, expected);
}

#[test]
fn object_is_shown_as_a_configuration_section() {
    let body = json!({"path": "groups/app", "epoch": 7, "value": {
        "name": "app", "retries": 3, "timeouts": {"connect": "1s"},
    }});
    let shown = shown_as(ResponseFormat::Object, &body);
    let expected =
        "# groups/app, epoch 7\nname = \"app\"\nretries = 3\n\n[timeouts]\nconnect = \"1s\"\n";
    assert_eq!(shown, expected);
}

#[test]
fn a_route_shows_every_condition() {
    let body = json!({"items": [{"path": "sites/web/routes/api", "value": {
        "name": "api", "host": ["a", "b"], "path": "/x", "path_prefix": ["/y/"],
        "method": "GET", "header": [{"name": "x-beta"}], "shard": "by-tenant",
    }}]});
    let shown = shown_as(ResponseFormat::Routes, &body);
    let line = shown.lines().nth(1).unwrap();
    let words: Vec<&str> = line.split_whitespace().collect();
    let expected = [
        "api",
        "a",
        "b",
        "/x",
        "/y/*",
        "GET",
        "x-beta",
        "shard",
        "by-tenant",
    ];
    assert_eq!(words, expected);
}

#[test]
fn lists_accept_single_values_and_show_every_kind_of_target() {
    let rows = |format, values: &[Value]| {
        let items: Vec<Value> = values.iter().map(|value| json!({"value": value})).collect();
        let shown = shown_as(format, &json!({"items": items}));
        let lines = shown.lines().skip(1);
        lines
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
    };
    let sites = [
        json!({"name": "a", "hosts": "a.test", "redirect": {"scheme": "https"}}),
        json!({"name": "b", "listeners": ["web"], "route": [{}], "return": {"status": 404}}),
    ];
    assert_eq!(
        rows(ResponseFormat::Sites, &sites),
        ["a a.test - 0 redirect", "b - web 1 return 404"]
    );
    let route = json!({"name": "r", "header": {"name": "x"}, "not": {"path": "/"}, "host": null});
    assert_eq!(
        rows(ResponseFormat::Routes, &[route]),
        ["r - - x not path -"]
    );
}

#[test]
fn required_labels_are_shown_with_the_target() {
    let body = json!({"items": [{"path": "sites/web/routes/r", "value": {
        "name": "r", "group": "app", "require": ["gpu", "zone=eu"],
    }}]});
    let shown = shown_as(ResponseFormat::Routes, &body);
    assert!(shown.contains("app (gpu zone=eu)"), "{shown}");
    let body = json!({"items": [{"path": "shards/s", "value": {
        "name": "s", "key": {"host": true}, "modulo": ["a"], "require": "gpu",
    }}]});
    let shown = shown_as(ResponseFormat::Shards, &body);
    assert!(
        shown
            .lines()
            .nth(1)
            .is_some_and(|line| line.ends_with("gpu")),
        "{shown}"
    );
    let to_group = |group: &str, labels: &[&str]| {
        Some(Target::Group {
            group: group.to_owned(),
            require: labels.iter().map(ToString::to_string).collect(),
        })
    };
    let route = |name: Option<&str>, before, after| RoutePlan {
        owner: "site web".to_owned(),
        route: name.map(str::to_owned),
        before,
        after,
    };
    let shard = Target::Shard {
        shard: "s".to_owned(),
    };
    let shown = plan_explain::plan(&Plan {
        routes: vec![
            route(Some("r"), to_group("a", &[]), to_group("b", &["gpu"])),
            route(None, None, Some(shard)),
            route(Some("down"), Some(Target::Local { local: true }), None),
        ],
        ..Plan::default()
    });
    for line in [
        "  site web, route r: group a -> group b (gpu required)\n",
        "  site web, unmatched requests: no target -> shard rule s\n",
        "  site web, route down: a response from weir -> no target\n",
    ] {
        assert!(shown.contains(line), "{shown}");
    }
}

#[test]
fn long_plan_is_a_summary_unless_every_change_is_wanted() {
    let mut changes: Vec<_> = (0..5000)
        .map(|number| json!({"path": format!("sites/s{number}"), "change": "added", "keys": []}))
        .collect();
    let backend = "groups/app/backends/unix:/run/a";
    changes.push(json!({"path": backend, "change": "removed", "keys": []}));
    let mut body = serde_json::to_value(Plan::default()).unwrap();
    body["changes"] = changes.into();
    let shown = shown_as(ResponseFormat::Plan { verbose: false }, &body);
    let expected = "changes to epoch 0:\n  0 backends added, 0 changed, 1 removed\n\
                    \x20 5,000 sites added, 0 changed\n--verbose lists";
    assert!(shown.starts_with(expected), "{shown}");
    let list = shown_as(ResponseFormat::Plan { verbose: true }, &body);
    assert_eq!(list.lines().count(), 5002);
}

#[test]
fn error_shows_every_error_and_the_workers_that_are_behind() {
    let body = json!({"detail": "2 errors; nothing was changed", "errors": [
        {"object": "groups/app", "field": "retries", "problem": "is 99", "fix": "write less"},
        {"object": null, "field": "weight", "problem": "is missing", "fix": "write it"},
    ]});
    let expected = "\
422: 2 errors; nothing was changed
  groups/app: retries: is 99; fix: write less
  weight: is missing; fix: write it
";
    assert_eq!(rejection(422, &body), expected);
    let late = json!({"detail": "epoch 3 is stored", "epoch": 3, "stragglers": [0, 2]});
    assert!(rejection(504, &late).ends_with("  workers behind: 0, 2\n"));
}

#[test]
fn control_characters_in_a_response_are_escaped() {
    let body = json!({"items": [{"path": "groups/a", "value": {"name": "a\u{1b}[2J\n"}}]});
    let shown = shown_as(ResponseFormat::Groups, &body);
    assert!(
        shown.chars().all(|c| c == '\n' || !c.is_control()),
        "{shown:?}"
    );
    assert_eq!(shown.lines().count(), 2);
}

#[test]
fn node_without_a_cluster_says_why_it_is_alone() {
    let node = |name: &str, address: Option<&str>| Member {
        node: name.to_owned(),
        this: name == "a",
        address: address.map(str::to_owned),
        ..Member::default()
    };
    let shown = nodes::member_table(&[node("a", None)]);
    assert!(shown.contains("no [cluster] section"), "{shown}");
    let shown = nodes::member_table(&[node("a", Some("10.0.0.1:1")), node("b", None)]);
    assert!(!shown.contains("[cluster]"), "{shown}");
}

#[test]
fn status_lists_every_worker_the_store_and_what_needs_attention() {
    let worker = |worker, epoch| Worker {
        worker,
        epoch,
        state: weir_state::WorkerStatus::Running,
        ..Worker::default()
    };
    let mut status = Status {
        workers: vec![worker(0, 9), worker(1, 8)],
        ..Status::default()
    };
    (status.epoch.published, status.epoch.hash) = (9, "00ff".to_owned());
    status.node.phase = weir_state::LifecyclePhase::Serving;
    let expected = "\
epoch 9, serving
configuration 00ff
WORKER  EPOCH  STATE
0       9      running
1       8      running
";
    assert_eq!(status::epoch(&status), expected);
    assert!(!status::whole(&status).contains("store"));
    status.store = Some(Store {
        served: 7,
        age_seconds: 80.2,
        ..Store::default()
    });
    assert!(status::whole(&status).contains("\nno problems found\n"));
    status.attention = vec![AttentionItem {
        severity: Severity::Critical,
        kind: AttentionKind::GroupDown,
        text: "group app: no backend is up".to_owned(),
        advice: "weir ctl backend list app".to_owned(),
        subject: None,
        count: 1,
    }];
    let expected = "needs attention: [critical] group app: no backend is up\n  \
                    next: weir ctl backend list app\n";
    let shown = status::whole(&status);
    assert!(shown.contains("store last read 80 s ago, revision 7\n"));
    assert!(shown.contains(expected), "{shown}");
}

#[test]
fn response_of_another_version_is_an_error() {
    assert!(render(ResponseFormat::Status, &json!({"version": "9"})).is_err());
}
