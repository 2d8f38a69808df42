//! Changes on trial in a cluster: every node has the same clients on trial, and any node ends it.

use crate::api::trials::{begin, clients_with_new, failing, result, settings};
use crate::support::{Etcd, Nodes, Upstream, eventually};

#[test]
#[ignore = "needs etcd"]
fn node_with_the_traffic_reverts_the_trial_of_another_and_so_does_the_loss_of_the_store() {
    let (mut etcd, nodes) = (Etcd::start(1), Nodes::new(2));
    let (present, new) = (Upstream::named("old"), failing());
    let settings = settings(&present, &new).section(&etcd.section());
    let [idle, busy] = [0, 1].map(|node| nodes.start(node, &settings));
    let begin_everywhere = || {
        begin(&idle, "1h");
        eventually("the other node has the trial", || {
            !clients_with_new(&busy, 60).is_empty()
        });
    };
    begin_everywhere();
    clients_with_new(&busy, 60);
    let trial = result(&idle);
    assert_eq!(
        (&trial["state"], &trial["ended_by"]),
        (&"reverted".into(), &"n1".into())
    );
    assert!(clients_with_new(&idle, 60).is_empty());

    begin_everywhere();
    assert_eq!(clients_with_new(&idle, 60), clients_with_new(&busy, 60));
    etcd.kill(0);
    for node in [&idle, &busy] {
        eventually("the node stops the trial", || {
            node.api().get("/v1/trial").expect(200)["state"] == "stopped"
        });
        assert!(clients_with_new(node, 60).is_empty());
    }
}
