//! A change with `?wait=cluster` is served by every node, and nodes that are missing are named.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{
    Etcd, Nodes, PATIENCE, Proxy, Settings, Upstream, eventually, eventually_within, from_env, port,
};

/// Starts nodes that share an etcd and waits until they know each other.
fn cluster(etcd: &Etcd, nodes: &Nodes, count: usize, settings: &Settings) -> Vec<Proxy> {
    let settings = settings.clone().section(&etcd.section());
    let started: Vec<Proxy> = (0..count)
        .map(|node| nodes.start(node, &settings))
        .collect();
    eventually("all know each other", || {
        started
            .iter()
            .all(|node| node.nodes("alive") as usize == count - 1)
    });
    started
}

fn names(list: &Value) -> Vec<&str> {
    let items = list.as_array().unwrap().iter();
    items.map(|item| item["node"].as_str().unwrap()).collect()
}

#[test]
#[ignore = "needs etcd"]
fn wait_cluster_returns_once_every_node_serves_the_change() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let nodes = Nodes::new(3);
    let cluster = cluster(&etcd, &nodes, 3, &Settings::http_to(&[&upstream]));
    for (retries, node) in (2..8).zip(cluster.iter().cycle()) {
        let made = node
            .api()
            .patch("/v1/groups/app?wait=cluster", json!({"retries": retries}));
        made.expect(200);
        for other in &cluster {
            assert!(other.epoch() >= Some(made.epoch()));
        }
    }
    // This node did not wait for the last change, so it learns only from later datagrams which
    // nodes serve it.
    eventually("a node sees that all serve the change", || {
        let members = cluster[1].status()["cluster"].clone();
        assert_eq!(names(&members), ["n0", "n1", "n2"]);
        members.as_array().unwrap().iter().all(|member| {
            assert_eq!(member["this"], member["node"] == "n1");
            let reported = &member["reported"];
            let is_same = reported["hash"] == members[0]["reported"]["hash"];
            let has_adopted = reported["epoch"] == 7 && reported["adopted"] == 7;
            is_same && has_adopted && member["standing"] == "alive" && member["differs"] == false
        })
    });
    let listed = cluster[0].ctl().run("node list");
    assert!(listed.contains("n0 *") && listed.contains("n2"), "{listed}");
}

/// A node is stopped and started several times, while another one makes changes.
#[test]
#[ignore = "needs etcd"]
fn wait_cluster_covers_a_node_that_starts() {
    let (etcd, upstream, nodes) = (Etcd::start(1), Upstream::named("one"), Nodes::new(2));
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let first = nodes.start(0, &settings);
    let mut changes = 0;
    for _ in 0..4 {
        let second = Nodes::beside(&settings).section(&nodes.section(1));
        let (mut second, begun) = (second.launch(), Instant::now());
        while begun.elapsed() < Duration::from_secs(2) {
            changes += 1;
            let body = json!({"retries": changes % 9});
            let made = first.api().patch("/v1/groups/app?wait=cluster", body);
            if made.status() != 200 || !port::listens(second.admin_address()) {
                continue;
            }
            let page = second.status();
            let workers = page["workers"].as_array().unwrap().iter();
            let served = workers.map(|worker| worker["epoch"].as_u64().unwrap());
            let served = served.min().unwrap();
            assert!(
                served == 0 || served >= made.epoch(),
                "{page} {}",
                made.text
            );
        }
        second.signal(Signal::TERM);
        second.wait_for_exit(PATIENCE);
    }
}

#[test]
#[ignore = "needs etcd"]
fn wait_cluster_times_out_and_names_the_stopped_node() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let nodes = Nodes::new(2);
    let cluster = cluster(&etcd, &nodes, 2, &Settings::http_to(&[&upstream]));
    let change = |retries: u64, timeout: u64| {
        let target = format!("/v1/groups/app?wait=cluster&timeout={timeout}");
        let body = json!({"retries": retries});
        cluster[0].api().patch(&target, body)
    };
    // A stopped node counts as missing for a few seconds, and then as dead. This test needs a
    // missing node: if a slow machine looks too late, the node is resumed and stopped again.
    let mut tries = 0;
    eventually_within(4 * PATIENCE, "the stopped node is named", || {
        tries += 1;
        cluster[1].signal(Signal::STOP);
        let late = change(tries % 7, 1);
        let members = cluster[0].status()["cluster"].clone();
        let metrics = cluster[0].metrics();
        cluster[1].signal(Signal::CONT);
        if metrics.count("weir_cluster_nodes", &[("standing", "dead")]) > 0.0 {
            eventually("the node is back", || {
                cluster[0].nodes("alive") == 1 && cluster[1].epoch() == cluster[0].epoch()
            });
            return false;
        }
        late.rejected(504);
        let missing = &late.json()["missing"];
        assert_eq!(names(missing), ["n1"], "{}", late.text);
        assert_eq!(missing[0]["epoch"].as_u64(), Some(tries));
        assert!(
            members[1]["reported"]["adopted"].as_u64() < members[0]["reported"]["epoch"].as_u64()
        );
        assert_eq!(metrics.count("weir_cluster_nodes_behind", &[]), 1.0);
        true
    });
    eventually("the node is alive again", || cluster[0].nodes("alive") == 1);
    let made = change(9, 60);
    made.expect(200);
    eventually("the node serves the change", || {
        cluster[1].epoch() == Some(made.epoch())
    });
}

/// A silent node may only be partitioned and still serve clients, so a change waits for it.
#[test]
#[ignore = "needs etcd"]
fn dead_node_is_waited_for_until_its_lease_expires() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let nodes = Nodes::new(2);
    let cluster = cluster(&etcd, &nodes, 2, &Settings::http_to(&[&upstream]));
    let change = |retries: u64| {
        let path = "/v1/groups/app?wait=cluster&timeout=1";
        cluster[0].api().patch(path, json!({"retries": retries}))
    };
    cluster[1].signal(Signal::STOP);
    eventually("the stopped node is reported dead", || {
        cluster[0].nodes("dead") == 1
    });
    let late = change(1);
    late.rejected(504);
    let missing = &late.json()["missing"][0];
    assert_eq!(
        (&missing["node"], &missing["standing"]),
        (&json!("n1"), &json!("dead"))
    );
    etcd.revoke_leases(0);
    let mut retries = 1;
    eventually("the dead node is not waited for", || {
        retries += 1;
        let made = change(retries % 7);
        made.status() == 200 && made.json()["not_waited_for"] == json!(["n1"])
    });
    cluster[1].signal(Signal::CONT);
}

#[test]
fn wait_cluster_without_a_cluster_gets_400() {
    let upstream = Upstream::named("one");
    let node = Settings::http_to(&[&upstream]).start();
    let rejected = node
        .api()
        .patch("/v1/groups/app?wait=cluster", json!({"retries": 1}));
    rejected.rejected(400);
    assert_eq!(node.epoch(), Some(1), "nothing was changed");
    let members = node.status()["cluster"].clone();
    assert_eq!(members.as_array().unwrap().len(), 1);
    assert_eq!(members[0]["this"], true);
    assert_eq!(members[0]["reported"]["epoch"], 1);
}

/// To measure: `WEIR_TEST_CHANGES=300 cargo test --release --test e2e five_nodes -- --nocapture`
#[test]
#[ignore = "needs etcd"]
fn five_nodes_serve_a_change_within_two_seconds() {
    let etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let nodes = Nodes::new(5);
    let cluster = cluster(&etcd, &nodes, 5, &Settings::http_to(&[&upstream]));
    let mut times: Vec<Duration> = Vec::new();
    for change in 0..from_env("WEIR_TEST_CHANGES", 20) {
        let node = &cluster[change as usize % 5];
        let begun = Instant::now();
        let body = json!({"retries": 1 + change % 9});
        node.api()
            .patch("/v1/groups/app?wait=cluster", body)
            .expect(200);
        times.push(begun.elapsed());
        // A node can sustain this write rate, so the measurement does not depend on its burst
        // allowance.
        std::thread::sleep(Duration::from_millis(10));
    }
    times.sort();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize];
    eprintln!("wait=cluster: p50 {:?}, p99 {:?}", at(0.5), at(0.99));
    assert!(at(0.5) < Duration::from_secs(2), "{times:?}");
}
