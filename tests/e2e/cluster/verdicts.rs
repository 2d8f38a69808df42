//! Verdicts of external monitors are written to etcd in batches: the write rate does not grow with
//! the number of reports, and all nodes serve what was acknowledged.

use std::fmt::Write as _;
use std::thread::scope;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::{Etcd, Nodes, PATIENCE, Proxy, Settings, eventually_within};

const BACKENDS: usize = 40;
const LASTS: Duration = Duration::from_secs(6);

/// Reports a verdict until it is acknowledged, as monitors do: 503 means that the store did not
/// respond in time, so the verdict may or may not be stored. Returns the number of attempts.
fn tell(node: &Proxy, call: &str, backend: usize) -> usize {
    let body = json!({"group": "app", "server_id": format!("b{backend}")});
    for said in 1..=20 {
        let reply = node.api().post(&format!("/v1/rpc/{call}"), body.clone());
        if reply.status() != 503 {
            reply.expect(200);
            return said;
        }
    }
    panic!("the store does not answer")
}

#[test]
#[ignore = "needs etcd"]
fn flapping_verdicts_are_written_in_batches_and_none_is_lost() {
    let etcd = Etcd::start(1);
    let nodes = Nodes::new(3);
    let mut settings = Settings::http_to(&[]).section(&etcd.section());
    for backend in 0..BACKENDS {
        let mut body = format!("id = \"b{backend}\"\n");
        let _ = write!(body, "address = \"127.0.0.1:{}\"", 2000 + backend);
        settings = settings.backend(&body);
    }
    let started: Vec<Proxy> = (0..3).map(|node| nodes.start(node, &settings)).collect();
    eventually_within(2 * PATIENCE, "all know each other", || {
        started.iter().all(|node| node.nodes("alive") == 2)
    });
    let writes = || -> f64 {
        let each = started.iter();
        each.map(|node| node.metrics().count("weir_store_writes_total", &[]))
            .sum()
    };
    let (begun, before) = (Instant::now(), writes());
    // Several monitors per node concurrently report that their backends fail and recover, each as
    // fast as responses arrive.
    let told: usize = scope(|scope| {
        let monitors = (0..12).map(|monitor| {
            let node = &started[monitor % 3];
            scope.spawn(move || {
                let (mut told, mut failed) = (0, false);
                while begun.elapsed() < LASTS || failed {
                    failed = !failed;
                    let call = if failed {
                        "health_check_failed"
                    } else {
                        "health_check_passed"
                    };
                    told += tell(node, call, monitor);
                }
                // The final verdict of each monitor.
                told + tell(node, "health_check_failed", 20 + monitor)
            })
        });
        let monitors: Vec<_> = monitors.collect();
        monitors
            .into_iter()
            .map(|monitor| monitor.join().unwrap())
            .sum()
    });
    let (time, made) = (begun.elapsed().as_secs_f64(), writes() - before);
    eprintln!("{told} verdicts at 3 nodes: {made} transactions in {time:.1} s");
    // The limit is eight writes a second across all nodes and a burst of one per node, doubled for
    // repeats after conflicts.
    assert!(made <= 2.0 * (8.0 * time + 3.0), "{made} in {time} s");
    eventually_within(2 * PATIENCE, "all nodes have the last verdicts", || {
        started.iter().all(|node| {
            let listed = node.api().get("/v1/backends?group=app").expect(200);
            let items = listed["items"].as_array().unwrap();
            let down = items.iter().filter(|item| item["source"] == "verdict");
            down.count() == 12
        })
    });
}
