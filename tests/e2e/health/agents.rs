//! Agents that use HAProxy's protocol: weir applies their state, and only they can revert it.

use std::collections::BTreeSet;

use serde_json::json;

use super::{becomes, said_by, thought_of};
use crate::support::{Agent, Proxy, Settings, Upstream, eventually};

/// Returns a group of `one`, which has an agent, and `two`, which has none.
fn settings(one: &Upstream, two: &Upstream, agent: &Agent) -> Settings {
    Settings::http_to(&[])
        .group_with("agent", "{ interval = \"100ms\", send = \"who\\n\" }")
        .member(one, &format!("id = \"one\"\nagent_port = {}", agent.port()))
        .member(two, "id = \"two\"")
}

fn seen(proxy: &Proxy, requests: usize) -> Vec<String> {
    let mut client = proxy.client();
    (0..requests).map(|_| client.get("/").text()).collect()
}

fn asked(proxy: &Proxy, result: &str) -> f64 {
    let metrics = proxy.metrics();
    metrics.count("weir_agent_checks_total", &[("result", result)])
}

#[test]
fn state_sent_by_an_agent_is_applied_and_shown() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let agent = Agent::saying("up\n");
    let proxy = settings(&one, &two, &agent).start();
    eventually("the agent was queried", || asked(&proxy, "ok") >= 1.0);
    eventually("the agent has read the query", || agent.sent() == b"who\n");
    assert_eq!(said_by(&thought_of(&proxy, "one"), "agent"), "up");
    assert_eq!(thought_of(&proxy, "two")["agent"], json!(null));
    agent.says("down # disk full\r\n");
    becomes(&proxy, "one", "down");
    let thought = thought_of(&proxy, "one");
    assert_eq!(
        (&thought["source"], &thought["reason"]),
        (&json!("agent"), &json!("disk full"))
    );
    assert!(seen(&proxy, 10).iter().all(|name| name == "two"));
    agent.says("up maint");
    becomes(&proxy, "one", "maint");
    agent.says("drain");
    becomes(&proxy, "one", "drain");
    assert_eq!(thought_of(&proxy, "one")["agent"]["state"], "drain");
    assert!(seen(&proxy, 10).iter().all(|name| name == "two"));
    let transitions = proxy
        .metrics()
        .count("weir_backend_transitions_total", &[("source", "agent")]);
    assert_eq!(transitions, 3.0);
    agent.says("ready");
    becomes(&proxy, "one", "up");
    let both: BTreeSet<String> = seen(&proxy, 20).into_iter().collect();
    assert_eq!(both.len(), 2);
}

#[test]
fn weight_and_maxconn_sent_by_an_agent_are_applied() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let agent = Agent::saying("20% maxconn:7\n");
    let proxy = settings(&one, &two, &agent).start();
    let said = || thought_of(&proxy, "one")["agent"].clone();
    eventually("the reply is applied", || said()["weight"] == "20%");
    assert_eq!(said()["capacity"], 7);
    let of_one = seen(&proxy, 400)
        .iter()
        .filter(|name| *name == "one")
        .count();
    // `one` would get half of the requests at full weight, and gets a sixth at 20 %.
    assert!((25..=125).contains(&of_one), "{of_one}");
    agent.says("maxconn:0 0%");
    becomes(&proxy, "one", "drain");
    assert_eq!(said()["capacity"], json!(null));
}

#[test]
fn unreachable_agent_is_no_failure_and_invalid_reply_changes_nothing() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let settings = settings(&one, &two, &Agent::gone());
    let with = |agent: &str| {
        let mut other = settings.clone();
        other.groups[0].members[0] =
            format!("address = \"{}\"\nid = \"one\"\n{agent}", one.address());
        other
    };
    let mut proxy = settings.clone().start();
    eventually("the agent is unreachable", || {
        asked(&proxy, "unreachable") >= 2.0
    });
    let thought = thought_of(&proxy, "one");
    assert_eq!(thought["status"], "unknown");
    assert_eq!(thought["agent"]["trouble"], "connection refused");
    let agent = Agent::saying("down");
    proxy.reload(with(&format!("agent_port = {}", agent.port())));
    becomes(&proxy, "one", "down");
    agent.says("GET / HTTP/1.1 nonsense");
    eventually("the reply is not understood", || {
        asked(&proxy, "not_understood") >= 1.0
    });
    assert_eq!(thought_of(&proxy, "one")["status"], "down");
    // Neither an external monitor nor a health check reverts the agent's state.
    let passed = json!({"server_id": "one", "group": "app"});
    proxy
        .api()
        .post("/v1/rpc/health_check_passed", passed)
        .expect(200);
    assert_eq!(thought_of(&proxy, "one")["status"], "down");
    proxy.reload(with(""));
    assert_eq!(
        thought_of(&proxy, "one")["status"],
        "up",
        "the agent was removed"
    );
}
