//! Handover of shard keys on a TCP listener: new connections go to the new group, or to the
//! previous one while the new one is unreachable, or if the handover is aborted. Open connections
//! stay where they are.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use super::sni::hello;
use crate::support::handover::World;
use crate::support::upstream::Connection;
use crate::support::{Client, Upstream, Wire, eventually};

/// Returns a handler that sends a name after the hello, and then echoes all data.
fn named(name: &'static str, hello_bytes: usize) -> impl Fn(Connection) + Send + Sync + 'static {
    move |connection| {
        let mut wire = connection.into_wire();
        wire.read_exactly(hello_bytes);
        wire.send(name);
        while let Ok(bytes) = wire.read_some() {
            if bytes.is_empty() || !wire.try_send(bytes) {
                return;
            }
        }
    }
}

/// Starts a proxy with a rule that maps all keys to the group `old`.
fn world(rule: &str, hello_bytes: usize) -> World {
    let old = Upstream::scripted(named("old", hello_bytes));
    World::start(("relay", "tcp"), &format!("name = \"s\"\n{rule}"), old)
}

impl World {
    fn hand_over(&self, change: Value) {
        let target = "/v1/shards/s?wait=node";
        self.proxy.api().patch(target, change).expect(200);
    }

    fn abort(&self) {
        let api = self.proxy.api();
        api.delete("/v1/shards/s/handover?wait=node").expect(200);
        api.get("/v1/shards/s/handover").rejected(404);
    }
}

/// Sends these bytes and returns the name of the backend that responds.
fn owner(mut wire: Wire, hello: &[u8]) -> (String, Wire) {
    wire.send(hello);
    let name = wire.read_exactly(3);
    (String::from_utf8(name).unwrap(), wire)
}

#[track_caller]
fn is_open(wire: &mut Wire) {
    wire.send("still there");
    assert_eq!(wire.read_exactly(11), b"still there");
}

#[test]
fn server_names_follow_a_handover_and_its_abort() {
    let length = hello(Some("x.org"), 10_000).len();
    let rule = "key = { sni = true }\n\
                map = [{ key = [\"x.org\", \"y.org\", \"z.org\"], group = \"old\" }]";
    let world = world(rule, length);
    let ask = |name: &str| {
        let wire = Client::connect(world.proxy.address()).into_wire();
        owner(wire, &hello(Some(name), 10_000))
    };
    let (name, mut from_before) = ask("x.org");
    assert_eq!(name, "old");
    world.hand_over(json!({
        "map": [{"key": ["x.org", "y.org"], "group": "new"}, {"key": ["z.org"], "group": "old"}],
        "handover": "10m",
    }));
    // The new group is not running yet, so the previous one still responds.
    assert_eq!(ask("x.org").0, "old");
    assert_eq!(ask("z.org").0, "old");
    world.one_was_taken_by_the_previous();
    let new = Upstream::scripted_at(world.place.clone(), named("new", length));
    eventually("the new group gets its keys", || ask("y.org").0 == "new");
    let (name, mut moved) = ask("x.org");
    assert_eq!((&*name, &*ask("z.org").0), ("new", "old"));
    is_open(&mut from_before);
    world.abort();
    for name in ["x.org", "y.org", "z.org"] {
        assert_eq!(ask(name).0, "old", "{name}");
    }
    is_open(&mut from_before);
    is_open(&mut moved);
    drop((from_before, moved, new, world));
}

#[test]
fn client_addresses_follow_a_handover_and_its_abort() {
    let others = json!({"prefix": "127.0.6.", "group": "old"});
    let prefixes = |group: &str| json!([{"prefix": "127.0.5.", "group": group}, others]);
    let world = world(
        "key = { client_address = true }\nprefix = [{ prefix = \"127.0.5.\", group = \"old\" }, \
         { prefix = \"127.0.6.\", group = \"old\" }]",
        2,
    );
    let ask = |third: u8| {
        let source = Ipv4Addr::new(127, 0, third, 1);
        owner(Wire::connect_from(source, world.proxy.address()), b"hi").0
    };
    assert_eq!((&*ask(5), &*ask(6)), ("old", "old"));
    world.hand_over(json!({"prefix": prefixes("new"), "handover": "10m"}));
    assert_eq!(
        (&*ask(5), &*ask(6)),
        ("old", "old"),
        "the new group is not running yet"
    );
    assert_eq!(world.progress()["requests_to_previous"], 1);
    let new = Upstream::scripted_at(world.place.clone(), named("new", 2));
    eventually("the new group gets its keys", || ask(5) == "new");
    assert_eq!(ask(6), "old");
    world.abort();
    assert_eq!((&*ask(5), &*ask(6)), ("old", "old"));
    assert!(world.old.accepted() >= 6 && new.accepted() >= 1);
}
