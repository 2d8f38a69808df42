//! Nodes find each other, notice missing ones, and ignore all others.

use rustix::process::Signal;

use crate::support::{Nodes, PATIENCE, Proxy, Settings, Upstream, eventually, eventually_within};

fn all_alive(nodes: &[&Proxy]) -> bool {
    let others = nodes.len() as u64 - 1;
    nodes.iter().all(|node| node.nodes("alive") == others)
}

#[test]
fn nodes_find_each_other_and_distinguish_dead_from_left() {
    let upstream = Upstream::named("one");
    let settings = Settings::http_to(&[&upstream]);
    let nodes = Nodes::new(3);
    let mut started: Vec<Proxy> = (0..3).map(|node| nodes.start(node, &settings)).collect();
    let [first, second, third] = &mut started[..] else {
        unreachable!("three nodes");
    };
    eventually("all nodes find each other", || {
        all_alive(&[first, second, third])
    });
    // SWIM takes time to declare a node dead, and more of it on a slow machine.
    third.signal(Signal::KILL);
    eventually_within(2 * PATIENCE, "the killed node is reported dead", || {
        first.nodes("dead") == 1 && second.nodes("dead") == 1
    });
    third.kill_and_start();
    eventually_within(2 * PATIENCE, "the restarted node is alive", || {
        all_alive(&[first, second, third])
    });
    second.signal(Signal::TERM);
    second.wait_for_exit(PATIENCE);
    eventually("the stopped node is reported as left", || {
        first.nodes("left") == 1 && third.nodes("left") == 1
    });
}

#[test]
fn datagrams_with_another_cluster_key_are_rejected() {
    let upstream = Upstream::named("one");
    let settings = Settings::http_to(&[&upstream]);
    let nodes = Nodes::new(2);
    let first = nodes.start(0, &settings);
    let strange = Nodes::beside(&settings).section(&nodes.strange_section(1));
    let strange = strange.start();
    eventually("datagrams of the other cluster are rejected", || {
        let labels = [("reason", "foreign")];
        let name = "weir_cluster_datagrams_rejected_total";
        first.metrics().count(name, &labels) >= 2.0
    });
    for node in [&first, &strange] {
        assert_eq!(node.nodes("alive"), 0);
        assert_eq!(
            node.metrics()
                .count("weir_cluster_datagrams_received_total", &[]),
            0.0
        );
    }
}

#[test]
fn upgraded_node_stays_in_the_cluster() {
    let upstream = Upstream::named("one");
    let settings = Settings::http_to(&[&upstream]);
    let nodes = Nodes::new(2);
    let first = nodes.start(0, &settings);
    let mut second = nodes.start(1, &settings);
    eventually("both nodes find each other", || {
        all_alive(&[&first, &second])
    });
    second.upgrade();
    eventually("the new process finds the other node", || {
        all_alive(&[&first, &second])
    });
    assert_eq!((first.nodes("dead"), first.nodes("left")), (0, 0));
}

#[test]
fn node_with_an_invalid_cluster_key_does_not_start() {
    let upstream = Upstream::named("one");
    let section = "[cluster]\nbind = \"127.0.0.1:1\"\nkey_file = \"DIRECTORY/weir.toml\"";
    let mut node = Settings::http_to(&[&upstream]).section(section).launch();
    assert!(!node.wait_for_exit(PATIENCE).success());
    let said = node.stderr();
    assert!(said.contains("cluster.key_file"), "{said}");
    assert!(said.contains("line 1 is not a key"), "{said}");
}
