//! One of the nodes that check a backend gets no response in time, while the others do: every node,
//! including that one, follows the majority and shows which node disagrees.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::support::{
    Nodes, PATIENCE, Proxy, ServerResponse, Settings, Upstream, eventually_within,
};

/// The check timeout of the last node. A slow check (`SLOW`) takes longer than this, but less than
/// the timeout of the other nodes (`OTHERS_WAIT`).
const WAITS: Duration = Duration::from_millis(500);
const SLOW: Duration = Duration::from_millis(1000);
const OTHERS_WAIT: Duration = Duration::from_millis(4000);

/// Starts a backend that always responds, but delays health checks while `slow` is set.
fn backend(slow: &Arc<AtomicBool>) -> Upstream {
    let slow = Arc::clone(slow);
    Upstream::http(move |request| {
        let late = request.target() == "/health" && slow.load(Ordering::SeqCst);
        let response = ServerResponse::text("well");
        if late { response.after(SLOW) } else { response }
    })
}

fn start(nodes: &Nodes, node: usize, upstream: &Upstream) -> Proxy {
    let timeout = if node == 2 { WAITS } else { OTHERS_WAIT };
    let check = format!(
        "{{ kind = \"http\", path = \"/health\", interval = \"200ms\", fall = 2, rise = 2, \
         interval_fast = \"100ms\", timeout = \"{}ms\" }}",
        timeout.as_millis()
    );
    let settings = Settings::http_to(&[upstream]).group_with("check", &check);
    let section = format!("{}\nchecking_nodes = 3", nodes.section(node));
    settings.section(&section).start()
}

/// Returns the state of the backend as a node reports it.
fn seen(node: &Proxy, upstream: &Upstream) -> Value {
    let target = format!("/v1/backends/{}", upstream.address());
    node.api().get(&target).expect(200)["items"][0].clone()
}

/// Returns whether a node reports that all three check the backend, the last one with this result
/// and the others with `up`.
fn shows(seen: &Value, last: &str) -> bool {
    let seats = seen["observers"]["items"].as_array().unwrap();
    let mut found = seats.iter().map(|seat| {
        let (says, against) = if seat["node"] == "n2" {
            (last, last != "up")
        } else {
            ("up", false)
        };
        seat["says"] == says && seat["contradicts"] == against
    });
    seats.len() == 3 && found.all(|as_it_is| as_it_is)
}

#[test]
fn check_result_of_one_node_is_outvoted_and_flagged_on_all_nodes() {
    let slow = Arc::new(AtomicBool::new(false));
    let upstream = backend(&slow);
    let nodes = Nodes::new(3);
    let start = |node| start(&nodes, node, &upstream);
    let started: Vec<Proxy> = (0..3).map(start).collect();
    let flagged = |node: &Proxy| {
        let labels = [("node", "n2")];
        let name = "weir_cluster_check_disagreements";
        node.metrics().count(name, &labels)
    };
    let all = |last: &str, flags: f64| {
        let mut all = started.iter();
        all.all(|node| shows(&seen(node, &upstream), last) && flagged(node) == flags)
    };
    eventually_within(2 * PATIENCE, "three nodes check the backend", || {
        all("up", 0.0)
    });
    slow.store(true, Ordering::SeqCst);
    eventually_within(2 * PATIENCE, "one node disagrees", || {
        for node in &started {
            assert_eq!(
                seen(node, &upstream)["status"],
                "up",
                "two of three nodes report it up"
            );
        }
        all("down", 1.0)
    });
    let told = seen(&started[0], &upstream)["observers"]["items"].clone();
    let alone = told.as_array().unwrap().iter();
    let alone = alone.filter(|seat| seat["contradicts"] == true);
    let alone: Vec<&Value> = alone.collect();
    assert_eq!(alone.len(), 1, "{told}");
    let reason = alone[0]["reason"].as_str().unwrap();
    assert!(reason.contains("timed out"), "{told}");
    // The node whose checks fail still sends requests to the backend.
    assert_eq!(started[2].client().get("/").text(), "well");
    slow.store(false, Ordering::SeqCst);
    eventually_within(2 * PATIENCE, "all agree again", || all("up", 0.0));
}
