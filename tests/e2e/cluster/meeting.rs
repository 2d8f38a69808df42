//! Nodes without configured peers find each other through leases in etcd.

use std::net::TcpListener;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{Etcd, Nodes, PATIENCE, Proxy, Settings, Upstream, eventually_within};

/// Time limit for a registration to go after its node has ended, which waits only 0.5 s for etcd to
/// confirm the removal. The lease alone would last 27 s or more.
const UNREGISTERED_WITHIN: Duration = Duration::from_secs(20);

fn start(nodes: &Nodes, node: usize, settings: &Settings) -> Proxy {
    let section = nodes.section_alone(node);
    Nodes::beside(settings).section(&section).start()
}

/// Starts two nodes that share an etcd, and makes a change on the first with `?wait=cluster`.
fn change_everywhere(settings: &Settings, sections: [&str; 2]) -> ([Proxy; 2], Value) {
    let nodes = sections.map(|section| Nodes::beside(settings).section(section).start());
    eventually_within(2 * PATIENCE, "both are registered", || {
        nodes[0].nodes("unheard") == 1
    });
    let path = "/v1/groups/app?wait=cluster&timeout=1";
    let late = nodes[0].api().patch(path, json!({"retries": 1}));
    late.rejected(504);
    (nodes, late.json())
}

#[test]
#[ignore = "needs etcd"]
fn registered_node_of_another_cluster_is_named_and_both_warn() {
    let (etcd, upstream) = (Etcd::start(1), Upstream::named("one"));
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let nodes = Nodes::new(2);
    let second = format!("{}\nname = \"other\"", nodes.section_alone(1));
    let (mut nodes, late) = change_everywhere(&settings, [&nodes.section_alone(0), &second]);
    assert_eq!(late["missing"][0]["node"], "n1", "{late}");
    assert_eq!(late["missing"][0]["standing"], "unheard", "{late}");
    eventually_within(2 * PATIENCE, "both warn", || {
        let warns = |node: &Proxy| node.stderr().contains("another cluster.key_file");
        nodes.iter().all(warns)
    });
    // A node that shuts down cleanly removes its registration, so that no other node waits for it.
    nodes[1].signal(Signal::TERM);
    nodes[1].wait_for_exit(PATIENCE);
    eventually_within(UNREGISTERED_WITHIN, "the registration is gone", || {
        etcd.keys(0, "/weir/node/") == ["/weir/node/n0"]
    });
}

#[test]
#[ignore = "needs etcd"]
fn node_that_fails_to_start_removes_its_registration() {
    let (etcd, upstream) = (Etcd::start(1), Upstream::named("one"));
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let listen = format!("[[listen]]\nlistener = \"web\"\naddress = \"{address}\"");
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let nodes = Nodes::new(1);
    let settings = settings.section(&nodes.section_alone(0)).section(&listen);
    let mut node = settings.launch();
    assert!(!node.wait_for_exit(PATIENCE).success());
    let log = node.stderr();
    assert!(log.contains("registered in etcd") && log.contains("in use"));
    eventually_within(UNREGISTERED_WITHIN, "the registration is gone", || {
        etcd.keys(0, "/weir/node/").is_empty()
    });
}

#[test]
#[ignore = "needs etcd"]
fn two_nodes_with_the_same_name_both_warn() {
    let (etcd, upstream) = (Etcd::start(1), Upstream::named("one"));
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let nodes = Nodes::new(2);
    let second = nodes.section_alone(1).replace("\"n1\"", "\"n0\"");
    let (nodes, late) = change_everywhere(&settings, [&nodes.section_alone(0), &second]);
    assert_eq!(late["missing"][0]["node"], "n0", "{late}");
    eventually_within(2 * PATIENCE, "both warn", || {
        let warns = |node: &Proxy| node.stderr().contains("has the name of this one");
        nodes.iter().all(warns)
    });
}

/// `?wait=cluster` on another node would not wait for a node that is not registered.
#[test]
#[ignore = "needs etcd"]
fn node_stays_registered_during_an_upgrade() {
    let (etcd, upstream) = (Etcd::start(1), Upstream::named("one"));
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let nodes = Nodes::new(1);
    let mut node = start(&nodes, 0, &settings);
    let key = || {
        let found = etcd.ctl(0, &["get", "/weir/node/n0", "--write-out=json"]);
        serde_json::from_str::<Value>(&found).unwrap()["kvs"][0].take()
    };
    eventually_within(PATIENCE, "it is registered", || key().is_object());
    let created = key()["create_revision"].take();
    for _ in 0..3 {
        let before = key()["lease"].take();
        node.upgrade();
        eventually_within(PATIENCE, "the new process is registered", || {
            key()["lease"].as_i64().is_some_and(|lease| before != lease)
        });
        assert_eq!(key()["create_revision"], created);
    }
}

fn all_alive(nodes: &[Proxy]) -> bool {
    nodes
        .iter()
        .all(|node| node.nodes("alive") as usize == nodes.len() - 1)
}

#[test]
#[ignore = "needs etcd"]
fn nodes_find_each_other_in_etcd_and_register_again_when_a_lease_is_lost() {
    let mut etcd = Etcd::start(1);
    let upstream = Upstream::named("one");
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let nodes = Nodes::new(3);
    let mut started: Vec<Proxy> = (0..2).map(|node| start(&nodes, node, &settings)).collect();
    let registered = |etcd: &Etcd| etcd.keys(0, "/weir/node/");
    eventually_within(2 * PATIENCE, "both know each other", || {
        all_alive(&started) && registered(&etcd) == ["/weir/node/n0", "/weir/node/n1"]
    });
    // Nodes register again after their leases are revoked, maybe before the test can see that their
    // keys are gone.
    assert!(etcd.revoke_leases(0) >= 2);
    let registrations = |node: &Proxy| node.metrics().count("weir_store_registrations_total", &[]);
    eventually_within(2 * PATIENCE, "both are registered again", || {
        registered(&etcd).len() == 2 && started.iter().all(|node| registrations(node) >= 2.0)
    });
    // A node also registers again after its key is deleted, and all nodes find a node that joins
    // later.
    etcd.ctl(0, &["del", "/weir/node/n0"]);
    eventually_within(2 * PATIENCE, "the deleted key is registered again", || {
        registered(&etcd).len() == 2
    });
    started.push(start(&nodes, 2, &settings));
    eventually_within(2 * PATIENCE, "all know each other", || all_alive(&started));
    // The address of a dead node expires with its lease.
    started[1].signal(Signal::KILL);
    eventually_within(3 * PATIENCE, "the dead node is unregistered", || {
        registered(&etcd) == ["/weir/node/n0", "/weir/node/n2"]
    });
    // Without etcd, nodes still know each other, and they register once it is back.
    etcd.kill(0);
    started[1].kill_and_start();
    etcd.run(0);
    eventually_within(3 * PATIENCE, "all nodes are registered and alive", || {
        registered(&etcd).len() == 3 && all_alive(&started)
    });
}
