//! The monitoring service: every node knows the state of all nodes and their backends, policies use
//! it for what their own node cannot observe, and without it they rely on local data.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{
    Nodes, PATIENCE, Proxy, ServerResponse, Settings, Upstream, eventually_within,
};

/// Starts a backend that exports metrics, with `says` as its number of requests in flight.
fn exporting(name: &'static str, says: &Arc<AtomicUsize>) -> Upstream {
    let (says, cpu) = (Arc::clone(says), AtomicUsize::new(0));
    Upstream::http(move |request| match request.target() {
        "/metrics" => {
            let seconds = cpu.fetch_add(1, Ordering::Relaxed);
            ServerResponse::text(format!(
                "# TYPE http_in_flight gauge\nhttp_in_flight{{path=\"/a/{{id}}\"}} {}\n\
                 workers 40\nprocess_cpu_seconds_total {seconds}\n\
                 process_resident_memory_bytes 104857600\n",
                says.load(Ordering::Relaxed)
            ))
        }
        _ => ServerResponse::text(name).after(Duration::from_millis(20)),
    })
}

fn settings(upstreams: [&Upstream; 2]) -> Settings {
    Settings::http_to(&[])
        .member(upstreams[0], "id = \"one\"")
        .member(upstreams[1], "id = \"two\"")
        .group_with("policy", "\"adaptive\"")
        .group_with(
            "scrape",
            "{ interval = \"200ms\", active = \"http_in_flight\", capacity = \"workers\" }",
        )
}

fn monitor(proxy: &Proxy) -> Value {
    proxy.api().get("/v1/monitor").expect(200)
}

fn of<'v>(page: &'v Value, list: &str, key: &str, name: &str) -> &'v Value {
    let items = page[list].as_array().unwrap();
    let found = items.iter().find(|item| item[key] == name);
    found.unwrap_or(&Value::Null)
}

/// Sends this many requests.
fn busy(proxy: &Proxy, requests: usize) {
    let mut client = proxy.client();
    for _ in 0..requests {
        assert_eq!(client.get("/").status(), 200);
    }
}

#[test]
#[ignore = "takes a while"]
fn any_node_reports_all_nodes_and_backends_with_their_history() {
    let says = Arc::new(AtomicUsize::new(7));
    let (one, two) = (exporting("one", &says), exporting("two", &says));
    let nodes = Nodes::new(2);
    // Each node listens on its own address. On a shared one, the kernel might still pass
    // connections to a socket of the stopped node.
    let start = |node| nodes.start(node, &settings([&one, &two]));
    let mut started: Vec<Proxy> = (0..2).map(start).collect();
    eventually_within(2 * PATIENCE, "each node reports nodes and backends", || {
        busy(&started[1], 10);
        started.iter().all(|node| {
            let page = monitor(node);
            let seen = |name: &str| of(&page, "nodes", "node", name)["cpu"].is_number();
            let first = of(&page, "backends", "id", "one");
            // Both nodes know the second one's traffic and the metrics that the backends export.
            seen("n0")
                && seen("n1")
                && first["responses_per_second"].as_u64() > Some(0)
                && first["latency_ms"].as_f64() >= Some(15.0)
                && (&first["active"], &first["capacity"]) == (&json!(7), &json!(40))
                && first["memory_mib"] == 100
                && first["cpu"].is_number()
        })
    });
    let page = monitor(&started[0]);
    assert_eq!(page["node"], "n0");
    assert_eq!(of(&page, "nodes", "node", "n0")["this"], true);
    assert_eq!(of(&page, "nodes", "node", "n1")["this"], false);
    // This node shows the capacity here only after its own scrape; the page above may already have
    // it from the other node.
    eventually_within(2 * PATIENCE, "this node has scraped the capacity", || {
        let thought = started[0].api().get("/v1/backends/one").expect(200);
        thought["items"][0]["metrics"]["capacity"] == 40.0
    });
    eventually_within(2 * PATIENCE, "there is a history", || {
        let page = monitor(&started[0]);
        let samples = |item: &Value| item["history"]["samples"].as_array().map_or(0, Vec::len);
        samples(of(&page, "nodes", "node", "n1")) >= 2
            && samples(of(&page, "backends", "id", "two")) >= 2
    });
    let part = started[0]
        .api()
        .get("/v1/monitor?seconds=0&backend=two&node=n1")
        .expect(200);
    let count = |list: &str| part[list].as_array().map(Vec::len);
    assert_eq!((count("nodes"), count("backends")), (Some(1), Some(1)));
    assert_eq!(part["nodes"][0]["history"]["at"], json!([]));
    assert_eq!(started[0].api().get("/v1/monitor?since=1").status(), 400);

    // Losing a node loses only its reports: the other one still serves, and knows its own data.
    drop(started.pop());
    eventually_within(2 * PATIENCE, "reports of the stopped node grow old", || {
        busy(&started[0], 20);
        let page = monitor(&started[0]);
        let silent = of(&page, "nodes", "node", "n1")["heard_ms"].as_u64();
        let first = of(&page, "backends", "id", "one");
        silent > Some(3000) && first["responses_per_second"].as_u64() > Some(0)
    });
}

#[test]
fn backend_without_metrics_has_no_capacity_and_fails_no_request() {
    let says = Arc::new(AtomicUsize::new(0));
    let (one, two) = (exporting("one", &says), Upstream::named("two"));
    let proxy = settings([&one, &two]).start();
    eventually_within(PATIENCE, "both backends were scraped", || {
        let metrics = proxy.metrics();
        let count = |result| metrics.count("weir_scrapes_total", &[("result", result)]);
        // The second backend's response is not a metrics page and provides no data.
        count("read") >= 4.0
    });
    busy(&proxy, 20);
    eventually_within(PATIENCE, "only the first backend has a capacity", || {
        let page = monitor(&proxy);
        let capacity = |id: &str| of(&page, "backends", "id", id)["capacity"].clone();
        (capacity("one"), capacity("two")) == (json!(40), Value::Null)
    });
}

#[test]
fn every_node_shows_the_requests_of_the_whole_cluster() {
    let slow = Upstream::http(|request| match request.target() {
        "/broken" => {
            ServerResponse::raw("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf").then_close()
        }
        _ => ServerResponse::text("slow").after(Duration::from_millis(60)),
    });
    let fast = Upstream::named("fast");
    let nodes = Nodes::new(2);
    let start = |node, upstream| nodes.start(node, &Settings::http_to(&[upstream]));
    let mut started = vec![start(0, &fast), start(1, &slow)];
    busy(&started[0], 180);
    busy(&started[1], 19);
    let mut client = started[1].client();
    client.send("GET /broken HTTP/1.1\r\nHost: test\r\n\r\n");
    let _ = client.read_to_end();
    eventually_within(PATIENCE, "both nodes show all 200 requests", || {
        started.iter().all(|node| {
            let system = monitor(node)["system"].clone();
            // The median is that of the fast node, which has served nine of ten requests.
            let latency = |share: &str| system["latency_ms"][share].as_f64();
            (&system["nodes"], &system["missing"]) == (&json!(2), &json!([]))
                && system["availability"] == 0.995
                && latency("p50") < Some(30.0)
                && latency("p95") >= Some(55.0)
        })
    });
    let text = started[0].ctl().run("status");
    assert!(text.contains("\n2 nodes, last "), "{text}");
    assert!(text.contains("available 99.5 %"), "{text}");
    assert_eq!(started[0].status()["system"]["availability"], 0.995);
    eventually_within(PATIENCE, "the time that the nodes themselves take", || {
        busy(&started[0], 50);
        let system = monitor(&started[1])["system"].clone();
        ["added_to_requests_ms", "added_to_responses_ms"]
            .iter()
            .all(|added| system[*added]["p50"].as_f64().is_some_and(|it| it < 30.0))
    });
    drop(started.pop());
    eventually_within(PATIENCE, "the stopped node is named", || {
        let system = monitor(&started[0])["system"].clone();
        system["nodes"] == 1 && system["missing"] == json!(["n1"])
    });
}
