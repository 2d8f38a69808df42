//! What nodes share without a store: rate limits, results of external health checks, and the
//! latency that each of them adds.

use std::thread::sleep;
use std::time::Duration;

use serde_json::json;

use crate::support::{Nodes, PATIENCE, Proxy, Settings, Upstream, eventually_within};

/// Starts nodes that each have a port of their own, and waits until they know each other.
fn start<const N: usize>(nodes: &Nodes, settings: impl Fn() -> Settings) -> [Proxy; N] {
    let started: [Proxy; N] = std::array::from_fn(|node| nodes.start(node, &settings()));
    eventually_within(2 * PATIENCE, "all know each other", || {
        let mut each = started.iter();
        each.all(|node| node.nodes("alive") == N as u64 - 1)
    });
    started
}

#[test]
fn small_rate_limit_can_be_used_at_one_node_and_then_at_no_other() {
    let upstream = Upstream::named("ok");
    let limit = "{ requests = 5, per = \"1h\", key = { path = true } }";
    let settings = || Settings::http_to(&[&upstream]).with("rate_limit", limit);
    let nodes = Nodes::new(3);
    let [first, second, third] = start(&nodes, settings);
    // Asking uses up the limit, so each try has another key.
    let mut key = 0;
    eventually_within(2 * PATIENCE, "the others count the requests", || {
        key += 1;
        let status = |node: &Proxy| node.client().get(&format!("/{key}")).status();
        assert_eq!([&first; 6].map(status), [200, 200, 200, 200, 200, 429]);
        sleep(Duration::from_millis(100));
        [&second, &third].map(status) == [429; 2]
    });
}

#[test]
fn result_of_an_external_check_reaches_all_nodes_but_a_new_server_does_not() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let settings = || Settings::http_to(&[&two]).member(&one, "id = \"one\"");
    let nodes = Nodes::new(3);
    let [first, second] = start(&nodes, settings);
    let call = |node: &Proxy, name: &str, body| {
        let reply = node.api().post(&format!("/v1/rpc/{name}"), body);
        reply.expect(200)
    };
    let uses_one = |node: &Proxy| {
        let backend = node.api().get("/v1/backends/one").expect(200);
        backend["items"][0]["source"] != "verdict"
    };
    let failed = call(&first, "health_check_failed", json!({"server_id": "one"}));
    assert_eq!(failed["this_node_only"], json!(null));
    let late = nodes.start(2, &settings());
    eventually_within(2 * PATIENCE, "all nodes know of the failure", || {
        ![&first, &second, &late].into_iter().any(uses_one)
    });
    assert!((0..4).all(|_| late.client().get("/").text() == "two"));
    call(&late, "health_check_passed", json!({"server_id": "one"}));
    eventually_within(2 * PATIENCE, "all nodes use the backend again", || {
        [&first, &second, &late].into_iter().all(uses_one)
    });

    late.api()
        .post("/v1/transaction", json!({"operations": [{"op": "undo"}]}))
        .expect(200);
    eventually_within(2 * PATIENCE, "the undo reaches all nodes", || {
        ![&first, &second, &late].into_iter().any(uses_one)
    });
    late.api()
        .patch(
            "/v1/groups/app",
            json!({"policy": "failover", "outlier": null, "check": {"kind": "tcp"}}),
        )
        .expect(200);
    assert!(
        late.ctl()
            .rejected("backend maint app one")
            .contains("two writers")
    );
    let path = "/v1/groups/app/backends/one";
    late.api()
        .patch(path, json!({"state": "maint"}))
        .expect(409);
    let drained = json!({"address": "127.0.0.1:9", "state": "drain"});
    late.api().put(path, drained).expect(409);
    late.api()
        .patch(path, json!({"state": "ready"}))
        .expect(200);

    let server = json!({"server_id": "new", "address": "127.0.0.1:9"});
    assert_eq!(call(&first, "add_server", server)["this_node_only"], true);
    let words = ["ctl", "rpc", "remove_server", "server_id=new"];
    let said = first.ctl().weir(&words);
    assert!(said.err.contains("this node only"), "{said:?}");
}

#[test]
fn latency_that_a_node_adds_is_in_its_metrics_and_in_the_status_of_all() {
    let upstream = Upstream::named("ok");
    let nodes = Nodes::new(2);
    let [busy, idle] = start(&nodes, || Settings::http_to(&[&upstream]));
    let mut client = busy.client();
    let measured = |node: &Proxy| {
        let metrics = node.metrics();
        metrics.count("weir_added_latency_seconds_count", &[("to", "request")])
    };
    assert_eq!(client.get("/").status(), 200);
    eventually_within(PATIENCE, "one request is enough", || measured(&busy) > 0.0);
    eventually_within(2 * PATIENCE, "the idle node has the figures", || {
        assert_eq!(client.get("/").status(), 200);
        let added = &idle.status()["system"]["added_by_node"];
        added[0]["to_requests_ms"]["mean"].is_number() && added[1]["node"] == "n1"
    });
    assert_eq!(measured(&idle), 0.0);
    let status = idle.ctl().run("status");
    let line = status.lines().find(|line| line.starts_with("n0 "));
    assert!(line.is_some_and(|line| line.contains("mean ")), "{status}");
}
