//! Two of three backends fail in a way that only the first of three nodes can see. One second after
//! that node has detected it, no client of any node sees their failures. If only responses show
//! them, the other nodes need about half of the evidence.

use std::thread::sleep;
use std::time::Duration;

use serde_json::json;

use crate::support::{
    Backend, Nodes, PATIENCE, Proxy, ServerResponse, Settings, Upstream, closed_port,
    eventually_within,
};

const REQUESTS: usize = 10_000;

const EJECTION: &str = "{ max_ejection_percent = 100 }";

const NO_CHECK: &str = "{ kind = \"none\" }";

/// Three nodes with a healthy backend and two others, `b1` and `b2`. Each node has a listener of
/// its own.
struct Cluster {
    started: Vec<Proxy>,
    _healthy: Upstream,
    _nodes: Nodes,
}

fn start(check: &str, [one, two]: [&dyn Backend; 2]) -> Cluster {
    let (healthy, nodes) = (Upstream::named("healthy"), Nodes::new(3));
    let started = (0..3).map(|node| {
        let settings = Settings::http_to(&[])
            .group_with("outlier", EJECTION)
            .group_with("check", check)
            .member(&healthy, "id = \"b0\"")
            .member(one, "id = \"b1\"")
            .member(two, "id = \"b2\"");
        settings.section(&nodes.section(node)).start()
    });
    let started: Vec<Proxy> = started.collect();
    eventually_within(2 * PATIENCE, "all know each other", || {
        started.iter().all(|node| node.nodes("alive") == 2)
    });
    Cluster {
        started,
        _healthy: healthy,
        _nodes: nodes,
    }
}

/// Sends requests to the first node until it has taken both backends out, then checks that no node
/// uses them a second later.
fn check_that_no_node_uses_them(cluster: &Cluster) {
    let nodes = &cluster.started;
    let is_down = |id: &str| {
        let target = format!("/v1/backends/{id}");
        nodes[0].api().get(&target).expect(200)["items"][0]["status"] == "down"
    };
    eventually_within(2 * PATIENCE, "the first node takes both out", || {
        (0..20).for_each(|_| drop(nodes[0].client().get("/")));
        is_down("b1") && is_down("b2")
    });
    sleep(Duration::from_secs(1));
    for (node, proxy) in nodes.iter().enumerate() {
        let mut client = proxy.client();
        let responses = (0..REQUESTS / 3).map(|_| client.get("/").text());
        let well = responses.filter(|text| text == "healthy").count();
        assert_eq!(well, REQUESTS / 3, "node {node}");
    }
}

#[test]
fn backends_that_fail_their_checks_are_used_by_no_node() {
    let sick = || {
        Upstream::http(|request| match request.target() {
            "/health" => ServerResponse::new(404, "", b""),
            _ => ServerResponse::text("sick"),
        })
    };
    let check = "{ kind = \"http\", path = \"/health\", interval = \"200ms\" }";
    let (one, two) = (sick(), sick());
    check_that_no_node_uses_them(&start(check, [&one, &two]));
}

#[test]
#[ignore = "takes a while"]
fn backends_that_refuse_connections_are_used_by_no_node() {
    let (one, two) = (closed_port(), closed_port());
    check_that_no_node_uses_them(&start(NO_CHECK, [&one, &two]));
}

#[test]
#[ignore = "takes a while"]
fn backends_that_return_500_are_ejected_sooner_by_further_nodes() {
    let broken = || Upstream::http(|_| ServerResponse::new(500, "", b"broken"));
    let (one, two) = (broken(), broken());
    let cluster = start(NO_CHECK, [&one, &two]);
    let errors = |node: &Proxy| {
        let mut client = node.client();
        (0..200).filter(|_| client.get("/").status() == 500).count()
    };
    let first = errors(&cluster.started[0]);
    for node in &cluster.started[1..] {
        eventually_within(PATIENCE, "it knows of both ejections", || {
            ["b1", "b2"].iter().all(|id| {
                let backend = node.api().get(&format!("/v1/backends/{id}")).expect(200);
                backend["items"][0]["ejection"]["disputed"].is_string()
            })
        });
        let later = errors(node);
        assert!((1..first).contains(&later), "{later} of {first}");
    }
}

#[test]
#[ignore = "takes a while"]
fn backends_whose_heartbeats_to_one_node_end_are_used_by_no_node() {
    let (one, two) = (Upstream::named("silent"), Upstream::named("silent"));
    let check = "{ kind = \"none\", heartbeat_timeout = \"2s\" }";
    let cluster = start(check, [&one, &two]);
    let nodes = &cluster.started;
    for id in ["b1", "b2"] {
        let beat = json!({"server_id": id, "incarnation": 1, "sequence": 1, "active": 0});
        nodes[0].api().post("/v1/heartbeat", beat).expect(200);
    }
    eventually_within(PATIENCE, "the last node knows them", || {
        let backend = nodes[2].api().get("/v1/backends/b1").expect(200);
        backend["items"][0]["heartbeat"]["sequence"] == 1
    });
    check_that_no_node_uses_them(&cluster);
}
