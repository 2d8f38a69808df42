//! Limits hold for all nodes together if they share a store, without further settings. The backend
//! itself counts the requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::{
    Agent, Client, Etcd, Nodes, PATIENCE, Proxy, ServerResponse, Settings, Upstream, Wire,
    eventually_within,
};

/// The limit of requests in flight at the backend.
const MAX: usize = 6;

/// The number of requests, and of clients that send them at once.
const REQUESTS: usize = 10_000;
const CLIENTS: usize = 24;

/// Requests in flight at the backend: now, and the most so far.
#[derive(Default)]
struct Count {
    now: AtomicUsize,
    most: AtomicUsize,
    done: AtomicUsize,
}

fn counting(count: &Arc<Count>) -> Upstream {
    let count = Arc::clone(count);
    Upstream::http(move |_| {
        let now = count.now.fetch_add(1, Ordering::SeqCst) + 1;
        count.most.fetch_max(now, Ordering::SeqCst);
        sleep(Duration::from_millis(1));
        count.now.fetch_sub(1, Ordering::SeqCst);
        count.done.fetch_add(1, Ordering::SeqCst);
        ServerResponse::text("done")
    })
}

/// Sends requests over kept-alive connections until the backend has served all. A connection to a
/// node that is killed breaks off.
fn send_requests(proxy: &Proxy, count: &Count) {
    while count.done.load(Ordering::SeqCst) < REQUESTS {
        let Ok(wire) = Wire::try_connect(proxy.address()) else {
            continue;
        };
        let mut client = Client::on(wire);
        while count.done.load(Ordering::SeqCst) < REQUESTS
            && client.try_send("GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            && client.try_response().is_ok()
        {}
    }
}

/// Returns the slots of all limits that these nodes hold.
fn held(nodes: &[Proxy]) -> usize {
    let each = nodes.iter().map(|node| {
        let labels = [("which", "held")];
        node.metrics().count("weir_cluster_slots", &labels) as usize
    });
    each.sum()
}

/// Sends requests through one of three nodes, another of which is killed meanwhile.
fn check_limit(settings: &Settings, count: &Count) {
    let etcd = Etcd::start(1);
    let nodes = Nodes::new(3);
    let settings = settings.clone().ejecting_nobody().section(&etcd.section());
    let first = nodes.start(0, &settings);
    eventually_within(PATIENCE, "a node that is alone has the whole limit", || {
        held(std::slice::from_ref(&first)) == MAX
    });
    let mut started = vec![first];
    started.extend((1..3).map(|node| nodes.start(node, &settings)));
    eventually_within(2 * PATIENCE, "the nodes share the limit", || {
        let parts = started.iter().map(|node| held(std::slice::from_ref(node)));
        let parts: Vec<usize> = parts.collect();
        parts.iter().sum::<usize>() == MAX && !parts.contains(&0)
    });
    let begun = Instant::now();
    scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| send_requests(&started[0], count));
        }
        while count.done.load(Ordering::SeqCst) < REQUESTS / 3 {
            sleep(Duration::from_millis(10));
        }
        started[2].signal(Signal::KILL);
    });
    let most = count.most.load(Ordering::SeqCst);
    eprintln!(
        "{REQUESTS} requests in {:?}, at most {most} in flight",
        begun.elapsed()
    );
    assert_eq!(most, MAX, "requests at once: all slots, and no more");
    started.pop();
    eventually_within(4 * PATIENCE, "the slots of the dead node return", || {
        held(&started) == MAX
    });
}

#[test]
#[ignore = "needs etcd"]
fn configured_limit_of_a_backend_holds_for_all_nodes() {
    let count = Arc::new(Count::default());
    let upstream = counting(&count);
    let settings = Settings::http_to(&[]).member(&upstream, &format!("requests_max = {MAX}"));
    check_limit(&settings, &count);
}

#[test]
#[ignore = "needs etcd"]
fn capacity_that_a_backend_reports_holds_for_all_nodes() {
    let count = Arc::new(Count::default());
    let upstream = counting(&count);
    let agent = Agent::saying(&format!("up maxconn:{MAX}\n"));
    let settings = Settings::http_to(&[])
        .group_with("agent", "{ interval = \"200ms\" }")
        .member(&upstream, &format!("agent_port = {}", agent.port()));
    check_limit(&settings, &count);
}
