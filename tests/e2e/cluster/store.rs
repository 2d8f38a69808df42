//! A change made on one node is served by another, and nodes keep working without etcd.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::json;

use crate::support::{
    Client, Etcd, Nodes, PATIENCE, Proxy, Settings, Upstream, Wire, eventually, eventually_within,
    port,
};

fn settings(etcd: &Etcd, upstream: &Upstream) -> Settings {
    let settings = Settings::http_to(&[upstream]).with("share_port", "true");
    settings.section(&etcd.section())
}

fn sight(node: &Proxy) -> String {
    let status = node.api().get("/v1/status").json();
    let sight = status["store"]["sight"].as_str();
    sight.unwrap_or_else(|| panic!("{status}")).to_owned()
}

/// Returns the hash of the configuration that a node serves.
fn hash(node: &Proxy) -> serde_json::Value {
    node.status()["epoch"]["hash"].clone()
}

#[test]
#[ignore = "needs etcd"]
fn every_node_accepts_changes_and_all_agree_on_epochs() {
    let etcd = Etcd::start(1);
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let settings = settings(&etcd, &one);
    let (first, second) = (settings.start(), Nodes::beside(&settings).start());
    assert_eq!((first.epoch(), second.epoch()), (Some(1), Some(1)));
    assert_eq!(
        hash(&first),
        hash(&second),
        "both nodes serve what one of them stored"
    );
    let address = two.address().to_string();
    let done = second
        .api()
        .put("/v1/groups/app/backends/b", json!({"address": address}));
    done.expect(201);
    assert_eq!(done.epoch(), 2);
    eventually("the other node serves the change", || {
        first.epoch() == Some(2)
    });
    assert_eq!(hash(&first), hash(&second));
    // Conditions are checked on any node, whichever one created the epoch.
    let late = first.api().with("If-Match", "\"1\"");
    late.patch("/v1/groups/app", json!({"retries": 1}))
        .rejected(412);
    let fresh = first.api().with("If-Match", "\"2\"");
    fresh
        .patch("/v1/groups/app", json!({"retries": 1}))
        .expect(200);
    // Concurrent changes on both nodes: both are applied, in either order.
    std::thread::scope(|scope| {
        for (node, key) in [(&first, "x"), (&second, "y")] {
            scope.spawn(move || {
                for number in 0..10 {
                    let path = format!("/v1/groups/{key}{number}");
                    let backend = json!({"backends": ["127.0.0.1:9"]});
                    node.api().put(&path, backend).expect(201);
                }
            });
        }
    });
    eventually("both nodes serve all changes", || {
        first.epoch() == Some(23) && second.epoch() == Some(23)
    });
    assert_eq!(hash(&first), hash(&second));
    let groups = second.api().get("/v1/groups").expect(200);
    assert_eq!(groups["items"].as_array().unwrap().len(), 21);
    assert!(second.metrics().count("weir_store_writes_total", &[]) >= 11.0);
}

#[test]
#[ignore = "needs etcd"]
fn node_starts_and_serves_without_etcd_and_catches_up_later() {
    let mut etcd = Etcd::start(1);
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let settings = settings(&etcd, &one);
    let (first, mut second) = (settings.start(), Nodes::beside(&settings).start());
    let backends = json!({"backends": [two.address().to_string()]});
    first.api().put("/v1/groups/app", backends).expect(200);
    eventually("the other node serves the change", || {
        second.epoch() == Some(2)
    });
    let copy = second.directory().join("copy.redb");
    eventually("the node has copied the change", || {
        let said = std::process::Command::new(env!("CARGO_BIN_EXE_weir"))
            .args(["export", "--store"])
            .arg(&copy)
            .output()
            .unwrap();
        String::from_utf8_lossy(&said.stdout).contains(&two.address().to_string())
    });
    etcd.kill(0);
    eventually("the node reports that etcd is away", || {
        sight(&second) == "away"
    });
    let rejected = second.api().patch("/v1/groups/app", json!({"retries": 1}));
    rejected.rejected(503);
    assert!(
        rejected.text.contains("the store is unreachable"),
        "{}",
        rejected.text
    );
    drop(first);
    second.kill_and_start();
    // Both nodes listened on the same address, and the kernel may still give connections to a
    // socket of the stopped one.
    eventually("the restarted node serves its copy", || {
        let Ok(wire) = Wire::try_connect(second.address()) else {
            return false;
        };
        let mut client = Client::on(wire);
        client.try_send("GET / HTTP/1.1\r\nHost: test\r\n\r\n")
            && client
                .try_response()
                .is_ok_and(|response| response.text() == "two")
    });
    assert_eq!(second.epoch(), Some(2));
    second
        .api()
        .patch("/v1/groups/app", json!({"retries": 1}))
        .rejected(503);
    let status = second.api().get("/v1/status").json();
    assert_eq!(
        (&status["store"]["served"], &status["store"]["revision"]),
        (&2.into(), &2.into())
    );
    let age = |node: &Proxy| node.metrics().sum("weir_store_age_seconds", &[]);
    assert!(
        age(&second).is_some(),
        "there is no metric for the age of the copy"
    );
    etcd.run(0);
    eventually("the node is connected again", || {
        sight(&second) == "current"
    });
    assert_eq!(second.epoch(), Some(2));
    second
        .api()
        .patch("/v1/groups/app", json!({"retries": 1}))
        .expect(200);
    assert!(age(&second).is_some_and(|age| age < 60.0));
}

#[test]
#[ignore = "needs etcd"]
fn node_that_has_lost_etcd_rejects_a_change_within_two_seconds() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let node = settings(&etcd, &upstream).start();
    let change = |retries| {
        node.api()
            .patch("/v1/groups/app", json!({"retries": retries}))
    };
    let endpoint = etcd.endpoints();
    let endpoint = endpoint.trim_matches(['[', ']', '"']);
    // The machine may be busy, so this is repeated until one rejection is fast.
    eventually("a change is rejected in time", || {
        eventually("a change is stored", || change(1).status() == 200);
        // A paused process keeps its connections open and never responds.
        etcd.signal(0, Signal::STOP);
        let begun = Instant::now();
        let rejected = change(2);
        let took = begun.elapsed();
        etcd.signal(0, Signal::CONT);
        rejected.rejected(503);
        assert!(rejected.text.contains(endpoint), "{}", rejected.text);
        took < Duration::from_secs(2)
    });
}

/// The second node is asked to restore the old value before it has read the new one.
#[test]
#[ignore = "needs etcd"]
fn change_back_to_the_old_value_is_applied_by_an_outdated_node() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let settings = settings(&etcd, &upstream);
    let (first, second) = (settings.start(), Nodes::beside(&settings).start());
    let (path, one) = ("/v1/groups/app", json!({"retries": 1}));
    second.api().patch(path, one.clone()).expect(200);
    for _ in 0..10 {
        second.signal(Signal::STOP);
        let other = first.api().patch(path, json!({"retries": 5}));
        let back = std::thread::scope(|scope| {
            let asking = scope.spawn(|| second.api().patch(path, one.clone()));
            std::thread::sleep(Duration::from_millis(20));
            second.signal(Signal::CONT);
            asking.join().unwrap()
        });
        back.expect(200);
        assert_eq!(back.epoch(), other.epoch() + 1);
        assert_eq!(back.json()["value"]["retries"], 1);
    }
}

#[test]
#[ignore = "needs etcd"]
fn backends_can_be_taken_out_of_service_without_etcd() {
    let mut etcd = Etcd::start(1);
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[])
        .member(&one, "id = \"one\"")
        .member(&two, "id = \"two\"")
        .section(&etcd.section())
        .start();
    let ctl = proxy.ctl();
    etcd.kill(0);
    let rejected = ctl.rejected("backend disable app one");
    let command = "weir ctl backend maint --this-node app one";
    assert!(rejected.contains(command), "{rejected}");
    let said = ctl.weir(&command.split(' ').skip(1).collect::<Vec<_>>());
    assert_eq!(said.code, 0, "{said:?}");
    assert_eq!(proxy.client().get("/").text(), "two");
    ctl.run("backend enable --this-node app one");
    ctl.run("rpc health_check_failed server_id=two");
    assert_eq!(proxy.client().get("/").text(), "one");
    etcd.run(0);
    eventually("the failed check is stored", || {
        let shown = ctl.json("backend list app");
        let items = shown["items"].as_array().unwrap();
        items.iter().any(|item| item["source"] == "verdict")
    });
    eventually("all three changes have their author", || {
        ctl.run("history").matches("admin token").count() == 3
    });
    ctl.run("rpc health_check_passed server_id=two");
}

#[test]
#[ignore = "needs etcd"]
fn killed_node_returns_with_the_newest_revision_or_is_not_ready() {
    let mut etcd = Etcd::start(1);
    let (upstream, nodes) = (Upstream::named("one"), Nodes::new(2));
    let settings = settings(&etcd, &upstream);
    let first = nodes.start(0, &settings);
    let mut second = nodes.start(1, &settings);
    let change = |retries: u32| {
        let body = json!({"retries": retries});
        first.api().patch("/v1/groups/app", body).expect(200);
    };

    // The node leaves this file if it dies while it applies revision 2.
    let marker = second.directory().join("copy.redb.applying");
    second.kill_and_launch(|| {
        change(7);
        std::fs::write(marker, "2").unwrap();
    });
    second.wait_until_ready();
    assert_eq!(second.epoch(), Some(2));

    second.kill_and_launch(|| {
        change(8);
        etcd.kill(0);
    });
    eventually("the node without the newest revision is not ready", || {
        port::listens(second.admin_address())
            && second.admin("/ready").text() == "this node serves revision 2, but others serve 3\n"
    });
    assert_eq!(first.admin("/ready").status(), 200);
    etcd.run(0);
    second.wait_until_ready();
    assert_eq!(second.epoch(), Some(3));
}

#[test]
#[ignore = "needs etcd"]
fn isolated_node_needs_attention_and_is_unready_only_if_configured() {
    for (stays_ready, status) in [(true, 200), (false, 503)] {
        let mut etcd = Etcd::start(1);
        let upstream = Upstream::named("one");
        let nodes = Nodes::new(2);
        let settings = settings(&etcd, &upstream);
        let section = format!("{}\nready_when_isolated = {stays_ready}", nodes.section(0));
        let node = Nodes::beside(&settings).section(&section).start();
        let other = nodes.start(1, &settings);
        eventually("the nodes know each other", || node.nodes("alive") == 1);
        node.ctl().run("group set app retries=3 --wait=cluster");

        other.signal(Signal::KILL);
        etcd.kill(0);
        eventually_within(3 * PATIENCE, "the node says that it is isolated", || {
            node.status()["attention"]
                .to_string()
                .contains("so it misses changes")
        });
        assert_eq!(node.admin("/ready").status(), status);
    }
}

#[test]
#[ignore = "needs etcd"]
fn change_that_a_node_has_not_applied_has_its_own_exit_code() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let nodes = Nodes::new(2);
    let settings = settings(&etcd, &upstream);
    let node = nodes.start(0, &settings);
    let other = nodes.start(1, &settings);
    eventually("the nodes know each other", || node.nodes("alive") == 1);
    other.signal(Signal::TERM);
    eventually("the other node has left", || node.nodes("left") == 1);
    let said = node
        .ctl()
        .weir(&["ctl", "group", "set", "app", "retries=3", "--wait=cluster"]);
    assert_eq!(said.code, 3, "{said:?}");
}
