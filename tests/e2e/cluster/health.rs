//! Nodes share health checks: a fixed number of nodes checks each backend, however many nodes there
//! are, and the checks of a dead node are taken over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{
    Nodes, PATIENCE, Proxy, ServerResponse, Settings, Upstream, eventually_within,
};

const OBSERVERS: usize = 2;

/// A backend that counts its health checks and fails them on demand.
struct Checked {
    upstream: Upstream,
    count: Arc<AtomicU64>,
    ill: Arc<AtomicBool>,
}

fn checked() -> Checked {
    let (count, ill) = (
        Arc::new(AtomicU64::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let (counts, is_ill) = (Arc::clone(&count), Arc::clone(&ill));
    let upstream = Upstream::http(move |request| {
        if request.target() == "/health" {
            counts.fetch_add(1, Ordering::SeqCst);
            if is_ill.load(Ordering::SeqCst) {
                return ServerResponse::new(500, "", b"");
            }
        }
        ServerResponse::text("well")
    });
    Checked {
        upstream,
        count,
        ill,
    }
}

fn start(nodes: &Nodes, count: usize, backend: &Checked) -> Vec<Proxy> {
    let check = "{ kind = \"http\", path = \"/health\", interval = \"200ms\", \
                 interval_fast = \"100ms\", fall = 2, rise = 2 }";
    let settings = Settings::http_to(&[&backend.upstream]).group_with("check", check);
    let started = (0..count).map(|node| {
        let section = format!("{}\nchecking_nodes = {OBSERVERS}", nodes.section(node));
        Nodes::beside(&settings).section(&section).start()
    });
    let started: Vec<Proxy> = started.collect();
    eventually_within(2 * PATIENCE, "all know each other", || {
        started
            .iter()
            .all(|node| node.nodes("alive") as usize == count - 1)
    });
    started
}

/// Returns the state of the backend as a node reports it.
fn seen(node: &Proxy, backend: &Checked) -> Value {
    let target = format!("/v1/backends/{}", backend.upstream.address());
    node.api().get(&target).expect(200)["items"][0].clone()
}

/// Returns the nodes that check the backend, as a node reports them.
fn observers(node: &Proxy, backend: &Checked) -> Vec<String> {
    let seen = seen(node, backend);
    let seats = seen["observers"]["items"].as_array().unwrap().iter();
    let mut names: Vec<String> = seats
        .map(|seat| seat["node"].as_str().unwrap().to_owned())
        .collect();
    names.sort();
    names
}

fn agree(nodes: &[&Proxy], backend: &Checked) -> bool {
    let first = observers(nodes[0], backend);
    let spoken = |node: &&&Proxy| {
        let seen = seen(node, backend);
        let mut seats = seen["observers"]["items"].as_array().unwrap().iter();
        seats.all(|seat| seat["says"] != "unknown")
    };
    first.len() == OBSERVERS.min(nodes.len())
        && nodes.iter().all(|node| observers(node, backend) == first)
        && nodes.iter().filter(spoken).count() == nodes.len()
}

/// Returns the number of checks per second.
fn pace(backend: &Checked) -> f64 {
    let (begun, before) = (Instant::now(), backend.count.load(Ordering::SeqCst));
    sleep(Duration::from_secs(4));
    let made = backend.count.load(Ordering::SeqCst) - before;
    made as f64 / begun.elapsed().as_secs_f64()
}

#[test]
fn two_of_five_nodes_check_a_backend_and_a_dead_one_is_replaced() {
    let backend = checked();
    let nodes = Nodes::new(5);
    let mut started = start(&nodes, 5, &backend);
    let all: Vec<&Proxy> = started.iter().collect();
    eventually_within(2 * PATIENCE, "all agree which nodes check", || {
        agree(&all, &backend)
    });
    // Two nodes check five times a second each; with five nodes it would be 25 checks. A late
    // response makes both check faster for a moment, and a busy machine has late responses.
    eventually_within(2 * PATIENCE, "only two nodes check the backend", || {
        let pace = pace(&backend);
        eprintln!("{pace:.1} checks a second by 5 nodes");
        (1.0..13.0).contains(&pace)
    });
    let held = |node: &Proxy| node.metrics().count("weir_cluster_backends_checked", &[]);
    eventually_within(PATIENCE, "two nodes report that they check it", || {
        all.iter().map(|node| held(node)).sum::<f64>() == 2.0
    });
    // All nodes learn of the failure, although three have never checked the backend.
    backend.ill.store(true, Ordering::SeqCst);
    let is = |node: &Proxy, status: &str| seen(node, &backend)["status"] == status;
    eventually_within(2 * PATIENCE, "all nodes report the backend down", || {
        all.iter().all(|node| is(node, "down"))
    });
    eventually_within(PATIENCE, "the reason includes how many nodes agree", || {
        let reason = seen(all[0], &backend)["reason"].to_string();
        reason.contains("status 500 (2 of 2 observers)")
    });
    // A checking node dies: another one replaces it, and the status stays.
    let asked = observers(&started[0], &backend);
    let dies = (0..5).find(|node| format!("n{node}") == asked[0]).unwrap();
    started[dies].signal(Signal::KILL);
    let died = Instant::now();
    let left: Vec<&Proxy> = (0..5)
        .filter(|node| *node != dies)
        .map(|node| &started[node])
        .collect();
    eventually_within(2 * PATIENCE, "another node takes over its checks", || {
        assert!(
            left.iter().all(|node| is(node, "down")),
            "the backend stays down"
        );
        let seats = observers(left[0], &backend);
        !seats.contains(&asked[0]) && agree(&left, &backend)
    });
    eprintln!("taken over and first checked after {:?}", died.elapsed());
    backend.ill.store(false, Ordering::SeqCst);
    eventually_within(4 * PATIENCE, "all nodes report the backend up", || {
        left.iter().all(|node| is(node, "up"))
    });
    drop(left);
    started[dies].kill_and_start();
    let all: Vec<&Proxy> = started.iter().collect();
    eventually_within(2 * PATIENCE, "the restarted node checks again", || {
        agree(&all, &backend) && observers(all[0], &backend) == asked
    });
}
