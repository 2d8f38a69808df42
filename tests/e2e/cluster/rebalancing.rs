//! Hot shard keys are found over all nodes and moved by one of them, also after that one has died.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::support::{
    Client, Etcd, Nodes, PATIENCE, Proxy, ServerResponse, Settings, Upstream, eventually,
    eventually_within,
};

const GROUPS: [&str; 4] = ["a", "b", "c", "d"];

const RULE: &str = "name = 's'\nkey = { header = 'x-tenant' }\nrebalance_every = '4s'\n\
    hash.groups = [{ group = 'a' }, { group = 'b' }, { group = 'c' }, { group = 'd' }]\n\
    rebalance = 'auto'";

fn owner(client: &mut Client, key: &str) -> String {
    let response = client.ask(format!(
        "GET / HTTP/1.1\r\nHost: test\r\nX-Tenant: {key}\r\n\r\n"
    ));
    assert_eq!(response.status(), 200);
    response.text()
}

/// Returns the group of each moved key.
fn moved(node: &Proxy) -> BTreeMap<String, String> {
    let rule = node.api().get("/v1/shards/s").expect(200);
    let entries = rule["value"]["hash"]["moved"]
        .as_array()
        .into_iter()
        .flatten();
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    entries
        .map(|entry| (text(&entry["key"]), text(&entry["group"])))
        .collect()
}

/// Sends requests with two keys of `home` to all nodes, until one of the keys has moved. Returns
/// that key.
fn heat_two_keys(node: &Proxy, home: &str) -> String {
    let mut client = node.client();
    let keys = (0..).map(|number| format!("{home}{number}"));
    let mut keys = keys.filter(|key| owner(&mut client, key) == home);
    let keys = [keys.next().unwrap(), keys.next().unwrap()];
    let mut seen = BTreeSet::new();
    eventually_within(4 * PATIENCE, "a key moves", || {
        let mut client = node.client();
        for key in keys.iter().cycle().take(20) {
            seen.insert((key, owner(&mut client, key)));
        }
        seen.iter().any(|(_, group)| group != home)
    });
    eventually("the node has the move", || {
        keys.iter().any(|key| moved(node).contains_key(key))
    });
    let moved = moved(node);
    seen.retain(|(_, group)| group != home);
    assert_eq!(seen.len(), 1, "{seen:?}");
    let (key, group) = seen.pop_first().unwrap();
    assert_eq!(moved.get(key), Some(&group));
    key.clone()
}

#[test]
#[ignore = "needs etcd"]
fn one_of_two_hot_keys_moves_also_after_the_deciding_node_is_killed() {
    let etcd = Etcd::start(1);
    let nodes = Nodes::new(3);
    let upstreams = GROUPS.map(|name| {
        Upstream::http(move |_| ServerResponse::text(name).after(Duration::from_millis(5)))
    });
    let mut settings = Settings::new()
        .listener("web", "http")
        .with("shard", "\"s\"")
        .shard(RULE)
        .section(&etcd.section());
    settings.hash_seed = Some(7);
    for (name, upstream) in GROUPS.iter().zip(&upstreams) {
        settings = settings.group(name, &[upstream]);
    }
    let [mut first, second, third] = [0, 1, 2].map(|node| nodes.start(node, &settings));
    eventually("all nodes report", || {
        third.ctl().json("shard hot-keys s")["scope"]["nodes"] == 3
    });
    let has_logged =
        |node: &Proxy, key: &str| node.stderr().contains(&format!("moved key {key:?}"));

    let key = heat_two_keys(&third, "a");
    eventually("the oldest node logs the move", || has_logged(&first, &key));
    assert!(first.stderr().contains("changed by rebalancing: shards/s"));
    let moved_to = moved(&third).remove(&key).unwrap();

    first.kill();
    let idle = GROUPS[1..].iter().find(|name| **name != moved_to).unwrap();
    let key = heat_two_keys(&third, idle);
    eventually("the next node logs the move", || has_logged(&second, &key));
    assert!(!third.stderr().contains("moved key"));
}
