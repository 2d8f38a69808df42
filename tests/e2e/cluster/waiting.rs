//! Every operation that changes something accepts `?wait=`: it returns once all workers serve the
//! new epoch, on this node for `wait=node`, and on all nodes for `wait=cluster`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::support::port::Port;
use crate::support::{Etcd, Nodes, Proxy, Settings, Upstream, eventually};

/// Queries and reports create no epoch, and the others apply to one node only.
const WITHOUT_WAIT: [&str; 12] = [
    "DELETE /v1/nodes/{node}",
    "DELETE /v1/rate_limits",
    "POST /v1/connections/close",
    "POST /v1/explain",
    "POST /v1/heartbeat",
    "POST /v1/plan",
    "POST /v1/reload",
    "POST /v1/rpc/get_next_server",
    "POST /v1/store/restore",
    "PUT /v1/groups/{group}/backends/{backend}/node_state",
    "PUT /v1/log_level",
    "PUT /v1/rate_limits",
];

/// Object names for the path templates of the API description.
const NAMES: [(&str, &str); 9] = [
    ("{network}", "office"),
    ("{certificate}", "site"),
    ("{group}", "new"),
    ("{backend}", "b"),
    ("{listener}", "second"),
    ("{route}", "r"),
    ("{shard}", "s"),
    ("{site}", "a"),
    ("{key}", "y"),
];

/// An operation and its body, if it has one.
type Operation = (&'static str, Option<Value>);

/// Returns operations in an order in which each one is valid; the last ones remove all objects.
/// Each one changes something in every round.
fn operations(listener: &Port, round: usize) -> Vec<Operation> {
    let drained = |seconds: usize| json!({"shutdown": {"drain_timeout": format!("{seconds}s")}});
    let retries = json!([{"op": "patch", "path": "groups/new", "value": {"retries": 2}}]);
    let last = vec![
        ("POST /v1/trial/accept", None),
        ("POST /v1/trial/revert", None),
        ("PUT /v1/settings", Some(drained(10 + round))),
        ("PATCH /v1/settings", Some(drained(20 + round))),
        ("POST /v1/transaction", Some(json!({"operations": retries}))),
        ("DELETE /v1/groups/{group}/backends/{backend}", None),
        ("DELETE /v1/groups/{group}", None),
    ];
    let listener = of_a_listener(listener);
    [
        of_a_group(),
        of_a_server(),
        listener,
        of_a_certificate(),
        of_a_network(),
        last,
    ]
    .concat()
}

fn of_a_certificate() -> Vec<Operation> {
    let file = |path: &str| Some(json!({"cert_file": path}));
    vec![
        ("PUT /v1/certificates/{certificate}", file("/a.pem")),
        ("PATCH /v1/certificates/{certificate}", file("/b.pem")),
        ("DELETE /v1/certificates/{certificate}", None),
    ]
}

fn of_a_network() -> Vec<Operation> {
    let addresses = |network: &str| Some(json!({"addresses": network}));
    vec![
        ("PUT /v1/networks/{network}", addresses("192.0.2.1")),
        ("PATCH /v1/networks/{network}", addresses("192.0.2.2")),
        ("DELETE /v1/networks/{network}", None),
    ]
}

fn of_a_group() -> Vec<Operation> {
    let group = json!({"backends": ["127.0.0.1:9"]});
    let backend = json!({"address": "127.0.0.1:10"});
    vec![
        ("PUT /v1/groups/{group}", Some(group)),
        ("PATCH /v1/groups/{group}", Some(json!({"retries": 4}))),
        (
            "PUT /v1/groups/{group}/policy",
            Some(json!({"policy": "rendezvous"})),
        ),
        ("PUT /v1/groups/{group}/backends/{backend}", Some(backend)),
        (
            "PATCH /v1/groups/{group}/backends/{backend}",
            Some(json!({"weight": 2})),
        ),
        (
            "PUT /v1/groups/{group}/backends/{backend}/weight",
            Some(json!({"weight": 3})),
        ),
        (
            "POST /v1/groups/{group}/backends/{backend}/drain",
            Some(json!({})),
        ),
        ("POST /v1/groups/{group}/backends/{backend}/maint", None),
        ("POST /v1/groups/{group}/backends/{backend}/ready", None),
    ]
}

fn of_a_server() -> Vec<Operation> {
    let server = json!({"group": "new", "server_id": "s9"});
    let mut with_address = server.clone();
    with_address["address"] = "127.0.0.1:11".into();
    vec![
        ("POST /v1/rpc/add_server", Some(with_address)),
        ("POST /v1/rpc/health_check_failed", Some(server.clone())),
        ("POST /v1/rpc/health_check_passed", Some(server.clone())),
        ("POST /v1/rpc/remove_server", Some(server)),
    ]
}

fn of_a_listener(listener: &Port) -> Vec<Operation> {
    let address = listener.address().to_string();
    let keys = |group: &str| json!([{"key": ["x"], "group": group}]);
    let rule = json!({"key": {"header": "x-key"}, "map": keys("app")});
    let moved = json!({"map": keys("new"), "handover": "10m"});
    let route = json!({"path": "/a", "group": "new"});
    vec![
        ("PUT /v1/shards/{shard}", Some(rule)),
        (
            "PUT /v1/listeners/{listener}",
            Some(json!({"address": address, "share_port": true})),
        ),
        (
            "PUT /v1/sites/{site}",
            Some(json!({"listeners": ["second"], "shard": "s"})),
        ),
        ("PUT /v1/sites/{site}/routes/{route}", Some(route)),
        (
            "PATCH /v1/sites/{site}/routes/{route}",
            Some(json!({"path": "/b"})),
        ),
        ("PATCH /v1/shards/{shard}", Some(moved)),
        ("DELETE /v1/shards/{shard}/handover", None),
        (
            "PUT /v1/shards/{shard}/map/{key}",
            Some(json!({"group": "app"})),
        ),
        ("DELETE /v1/shards/{shard}/map/{key}", None),
        ("PATCH /v1/shards/{shard}", Some(json!({"stateful": true}))),
        ("PUT /v1/shards/{shard}/holds/{key}", Some(json!({}))),
        ("DELETE /v1/shards/{shard}/holds/{key}", None),
        (
            "PATCH /v1/shards/{shard}",
            Some(json!({"map": null, "hash": {"groups": [{"group": "app"}]}})),
        ),
        (
            "POST /v1/shards/{shard}/convert",
            Some(json!({"keys": ["x"]})),
        ),
        ("DELETE /v1/sites/{site}/routes/{route}", None),
        (
            "PATCH /v1/sites/{site}",
            Some(json!({"shard": null, "group": "new"})),
        ),
        (
            "PATCH /v1/listeners/{listener}",
            Some(json!({"connections_max": 7})),
        ),
        ("DELETE /v1/sites/{site}", None),
        ("DELETE /v1/listeners/{listener}", None),
        ("DELETE /v1/shards/{shard}", None),
    ]
}

/// Returns all operations in the API description except GET: those with the `wait` parameter, and
/// those without.
fn described(node: &Proxy) -> (BTreeSet<String>, BTreeSet<String>) {
    let description = node.api().get("/v1/openapi.json").expect(200);
    let mut all = Vec::new();
    for (path, item) in description["paths"].as_object().unwrap() {
        for method in ["put", "post", "patch", "delete"] {
            let Some(operation) = item.get(method) else {
                continue;
            };
            let mut parameters = operation["parameters"].as_array().into_iter().flatten();
            let waits = parameters.any(|one| one["$ref"] == "#/components/parameters/Wait");
            all.push((waits, format!("{} {path}", method.to_uppercase())));
        }
    }
    let of = |wanted: bool| {
        let some = all.iter().filter(|(waits, _)| *waits == wanted);
        some.map(|(_, name)| name.clone()).collect()
    };
    (of(true), of(false))
}

fn target(template: &str, wait: &str) -> String {
    let named = NAMES
        .iter()
        .fold(template.to_owned(), |path, (part, name)| {
            path.replace(part, name)
        });
    // The rule is stateful, and the site leads to it.
    if template == "/v1/shards/{shard}" || template.starts_with("/v1/sites/") {
        format!("{named}?wait={wait}&force=true")
    } else {
        format!("{named}?wait={wait}")
    }
}

#[test]
#[ignore = "needs etcd"]
fn every_change_can_wait_for_all_workers_of_one_or_all_nodes() {
    let etcd = Etcd::start(1);
    let (upstream, listener) = (Upstream::named("one"), Port::fresh());
    let nodes = Nodes::new(2);
    let settings = Settings::http_to(&[&upstream]).workers("2");
    let settings = settings.section(&etcd.section());
    let started: Vec<Proxy> = (0..2).map(|node| nodes.start(node, &settings)).collect();
    eventually("both know each other", || {
        started.iter().all(|node| node.nodes("alive") == 1)
    });
    let (mut waiting, others) = described(&started[0]);
    // It makes a change only if a group has too much traffic.
    assert!(waiting.remove("POST /v1/shards/{shard}/rebalance"));
    assert_eq!(others, WITHOUT_WAIT.map(str::to_owned).into());
    let mut newest = 1;
    for (round, wait) in ["node", "cluster"].into_iter().enumerate() {
        let operations = operations(&listener, round);
        let made = operations.iter().map(|(name, _)| (*name).to_owned());
        assert_eq!(made.collect::<BTreeSet<_>>(), waiting);
        for (turn, (name, body)) in operations.into_iter().enumerate() {
            let (method, template) = name.split_once(' ').unwrap();
            let asked = &started[if wait == "node" { 0 } else { turn % 2 }];
            if template.starts_with("/v1/trial/") {
                let change = json!({"retries": 3 + 2 * round + turn % 2});
                let target = "/v1/groups/app?trial=5m&wait=cluster";
                asked.api().patch(target, change).expect(200);
            }
            let body = body.map(|body| body.to_string());
            let done = asked.api().ask(method, &target(template, wait), body);
            let status = done.status();
            assert!([200, 201].contains(&status), "{name}: {}", done.text);
            let epoch = done.epoch();
            assert!(epoch > newest, "{name} creates no epoch");
            newest = epoch;
            let current = asked.api().get("/v1/groups").epoch();
            assert_eq!(epoch, current, "{name} reports an earlier epoch");
            let waited = if wait == "node" { 1 } else { 2 };
            for node in &started[..waited] {
                assert!(
                    node.epoch() >= Some(epoch),
                    "{name}: {}",
                    node.status()["epoch"]
                );
            }
        }
    }
}
