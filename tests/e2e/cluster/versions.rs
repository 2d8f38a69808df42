//! Nodes show their versions, store nothing that another cannot read, and do not take over a store
//! that they cannot read themselves.

use rustix::process::Signal;
use serde_json::json;

use crate::support::{Etcd, Nodes, PATIENCE, Proxy, Settings, Upstream, eventually};

#[test]
fn node_list_shows_versions() {
    let upstream = Upstream::named("one");
    let settings = Settings::http_to(&[&upstream]);
    let nodes = Nodes::new(2);
    let started = [0, 1].map(|node| nodes.start(node, &settings));
    let version = format!(" {} ", env!("CARGO_PKG_VERSION"));
    eventually("both versions are listed", || {
        started[0].ctl().run("node list").matches(&version).count() == 2
    });
    let other = &started[0].status()["cluster"][1];
    assert!(other["formats"]["store"][0].is_u64(), "{other}");
}

/// Requests an upgrade, and returns the line in which the old process says why it continues.
fn rejected_upgrade(node: &Proxy) -> String {
    let failures = || node.status()["node"]["upgrades_failed"].as_u64();
    let before = failures();
    node.signal(Signal::USR2);
    eventually("the upgrade has failed", || failures() > before);
    assert_eq!(node.serving_pid(), node.pid());
    assert_eq!(node.client().get("/").status(), 200);
    let log = node.stderr();
    let line = log.lines().rfind(|line| line.contains("upgrade failed"));
    line.unwrap().to_owned()
}

#[test]
#[ignore = "needs etcd"]
fn nothing_is_stored_or_taken_over_that_a_node_cannot_read() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    // Without a key, so that the test can write to the store.
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let mut node = settings.start();

    // A node that is away, and whose vocabulary is empty.
    let formats = json!({"oldest": 1, "newest": 200});
    let report = json!({"version": "0.0.1", "store": formats, "datagrams": formats,
        "upgrade": formats, "vocabulary": ""});
    let granted = etcd.ctl(0, &["lease", "grant", "600"]);
    let lease = format!("--lease={}", granted.split(' ').nth(1).unwrap());
    let key = "/weir/version/old";
    eventually("etcd has the report", || {
        etcd.ctl(0, &["put", key, &report.to_string(), &lease])
            .trim()
            == "OK"
    });
    let change = || node.api().patch("/v1/groups/app", json!({"hedge": "1s"}));
    let problem = change().expect(422).to_string();
    assert!(problem.contains("group.hedge is unknown"), "{problem}");
    assert!(problem.contains("old (weir 0.0.1)"), "{problem}");
    let patch = json!({"op": "patch", "path": "groups/app", "value": {"hedge": "1s"}});
    let plan = node.api().post("/v1/plan", json!({"operations": [patch]}));
    assert_eq!(plan.expect(422).to_string(), problem);
    eventually("the node is forgotten", || {
        etcd.ctl(0, &["del", key]);
        change().status() == 200
    });

    // The new process would lose a store that the old one reaches.
    let text = node.text();
    let file = node.directory().join("weir.toml");
    let elsewhere = text.replace(&etcd.endpoints(), "[\"http://127.0.0.1:1\"]");
    std::fs::write(&file, elsewhere).unwrap();
    let why = rejected_upgrade(&node);
    assert!(why.contains("cannot take over: store http"), "{why}");
    std::fs::write(&file, text).unwrap();

    eventually("etcd has another format", || {
        etcd.ctl(0, &["put", "/weir/head", r#"{"layout":200}"#])
            .trim()
            == "OK"
    });
    let why = rejected_upgrade(&node);
    assert!(why.contains("the store has format 200"), "{why}");
    node.kill_and_launch(|| {});
    assert_eq!(node.wait_for_exit(PATIENCE).code(), Some(4));
}
