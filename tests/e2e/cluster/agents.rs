//! Nodes share agent checks: a fixed number of nodes queries each agent, however many nodes there
//! are, and all of them apply its replies.

use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{Agent, Nodes, PATIENCE, Proxy, Settings, Upstream, eventually_within};

const NODES: usize = 5;

/// The number of nodes that query each agent.
const ASKERS: usize = 2;

/// Starts five nodes with the backends `one`, which has the agent, and `two`.
fn start(nodes: &Nodes, agent: &Agent, [one, two]: [&Upstream; 2]) -> Vec<Proxy> {
    let settings = Settings::http_to(&[])
        .group_with("agent", "{ interval = \"200ms\", send = \"who\\n\" }")
        .member(one, &format!("id = \"one\"\nagent_port = {}", agent.port()))
        .member(two, "id = \"two\"");
    let started = (0..NODES).map(|node| {
        let section = format!("{}\nchecking_nodes = {ASKERS}", nodes.section(node));
        Nodes::beside(&settings).section(&section).start()
    });
    let started: Vec<Proxy> = started.collect();
    eventually_within(2 * PATIENCE, "all know each other", || {
        let others = NODES as u64 - 1;
        started.iter().all(|node| node.nodes("alive") == others)
    });
    started
}

/// Returns the state of `one` as a node reports it.
fn seen(node: &Proxy) -> Value {
    node.api().get("/v1/backends/one").expect(200)["items"][0].clone()
}

/// Returns the nodes that query the agent, as a node reports them.
fn askers(node: &Proxy) -> Vec<String> {
    let seen = seen(node);
    let items = seen["agent"]["pollers"]["items"].as_array().unwrap().iter();
    let names = items.map(|asker| asker["node"].as_str().unwrap().to_owned());
    names.collect()
}

/// Returns whether all nodes report the same querying nodes, in the configured number.
fn agree(nodes: &[&Proxy]) -> bool {
    let first = askers(nodes[0]);
    first.len() == ASKERS && nodes.iter().all(|node| askers(node) == first)
}

/// Waits until all nodes report this status of `one`, and prints how long that took.
#[track_caller]
fn all_become(nodes: &[&Proxy], status: &str) {
    let begun = Instant::now();
    eventually_within(PATIENCE, status, || {
        nodes.iter().all(|node| seen(node)["status"] == status)
    });
    eprintln!("all nodes have it {status} after {:?}", begun.elapsed());
}

/// Returns the number of agent queries per second.
fn pace(agent: &Agent) -> f64 {
    let (begun, before) = (Instant::now(), agent.asked());
    sleep(Duration::from_secs(4));
    (agent.asked() - before) as f64 / begun.elapsed().as_secs_f64()
}

#[test]
#[ignore = "takes a while"]
fn two_of_five_nodes_query_an_agent_and_all_apply_its_response() {
    let agent = Agent::saying("ready up 80%\n");
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let nodes = Nodes::new(NODES);
    let mut started = start(&nodes, &agent, [&one, &two]);
    let all: Vec<&Proxy> = started.iter().collect();
    eventually_within(2 * PATIENCE, "all agree on the nodes", || agree(&all));
    eventually_within(PATIENCE, "only two nodes query the agent", || {
        let asking = all.iter().map(|node| {
            let metrics = node.metrics();
            metrics.count("weir_cluster_agents_asked", &[])
        });
        asking.sum::<f64>() == ASKERS as f64
    });
    // Two nodes query it five times a second each; with five nodes it would be 25 queries.
    eventually_within(2 * PATIENCE, "the query rate is that of two nodes", || {
        let pace = pace(&agent);
        eprintln!("{pace:.1} queries a second by {NODES} nodes");
        (1.0..12.0).contains(&pace)
    });
    eventually_within(PATIENCE, "all nodes have the answer", || {
        all.iter()
            .all(|node| seen(node)["agent"]["weight"] == "80%")
    });
    agent.says("drain\n");
    all_become(&all, "drain");
    for node in &all {
        let agent = &seen(node)["agent"];
        // Values missing from the agent's line stay unchanged, on all nodes.
        assert_eq!(
            (&agent["state"], &agent["weight"]),
            (&json!("drain"), &json!("80%"))
        );
        assert_eq!(node.client().get("/").text(), "two");
        // The state may have come from the other querying node.
        eventually_within(PATIENCE, "the first querying node has heard it too", || {
            seen(node)["agent"]["pollers"]["items"][0]["heard"] == json!(["drain", "up", "80%"])
        });
    }
    // A querying node dies, and the agent sends no valid reply: its last state stays in effect.
    agent.says("nothing that is known\n");
    let asked = askers(all[0]);
    let dies = (0..NODES)
        .find(|node| format!("n{node}") == asked[0])
        .unwrap();
    started[dies].signal(Signal::KILL);
    let died = Instant::now();
    let left: Vec<&Proxy> = (0..NODES)
        .filter(|node| *node != dies)
        .map(|node| &started[node])
        .collect();
    eventually_within(2 * PATIENCE, "another node replaces the dead one", || {
        let same = |node: &&Proxy| seen(node)["status"] == "drain";
        assert!(left.iter().all(same), "the last valid answer stays");
        !askers(left[0]).contains(&asked[0]) && agree(&left)
    });
    eprintln!("taken over after {:?}", died.elapsed());
    agent.says("ready\n");
    all_become(&left, "up");
    drop(left);
    // A restarted node learns what the agent sent in the meantime, although it is not repeated.
    agent.says("maint\n");
    started[dies].kill_and_start();
    let all: Vec<&Proxy> = started.iter().collect();
    all_become(&all, "maint");
    eventually_within(
        2 * PATIENCE,
        "the restarted node queries again and has the earlier weight",
        || {
            let knows = |node: &&Proxy| seen(node)["agent"]["weight"] == "80%";
            all.iter().all(knows) && agree(&all) && askers(all[0]) == asked
        },
    );
}
