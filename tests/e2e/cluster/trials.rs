//! Changes on trial in a cluster: every node has the same clients on trial, and any node ends it.

use crate::api::trials::{begin, clients_with_new_at, failing, result, settings};
use crate::support::port::Port;
use crate::support::{Etcd, Nodes, Upstream, eventually};

#[test]
#[ignore = "needs etcd"]
fn trial_is_reverted_by_the_node_that_has_the_traffic_and_stopped_without_the_store() {
    let (mut etcd, nodes) = (Etcd::start(1), Nodes::new(2));
    let (current, new) = (Upstream::named("old"), failing());
    let settings = settings(&current, &new).section(&etcd.section());
    let own_port = Port::fresh();
    let own = format!(
        "[[listen]]\nlistener = \"web\"\naddress = \"{}\"",
        own_port.address()
    );
    let idle = nodes.start(0, &settings);
    let busy = nodes.start(1, &settings.section(&own));
    let [at_idle, at_busy] =
        [idle.address(), own_port.address()].map(|at| move || clients_with_new_at(at, 60));
    let begin_everywhere = || {
        begin(&idle, "1h");
        eventually("the other node has the trial", || !at_busy().is_empty());
        at_busy()
    };
    begin_everywhere();
    let trial = result(&idle);
    assert_eq!(trial["state"], "reverted", "{trial}");
    assert_eq!(trial["ended_by"], "n1", "{trial}");
    assert!(at_idle().is_empty() && at_busy().is_empty());

    // The group no longer fails, so that only the loss of the store ends the next trial.
    let good = Upstream::named("new");
    let backends = serde_json::json!({"backends": [good.address().to_string()]});
    idle.api().put("/v1/groups/new", backends).expect(200);
    assert_eq!(begin_everywhere(), at_idle());
    etcd.kill(0);
    for node in [&idle, &busy] {
        eventually("the node stops the trial", || {
            node.api().get("/v1/trial").expect(200)["state"] == "stopped"
        });
    }
    assert!(at_idle().is_empty() && at_busy().is_empty());
}
