//! What a worker counts for the keys of shard rules.

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use weir_base::key_load::{KeyUsage, shown_key};
use weir_link::connection_dump::Inquiry;
use weir_telemetry::top::shard_keys::{ShardKeyHistory, ShardRuleId};

use crate::tests::peers::Act;
use crate::tests::secure::SITE;
use crate::tests::site::{WEB, millis, reply, request_with, send};
use crate::tests::world::{World, load};

/// Creates a world whose rule `s` has this key. Its backend responds after 50 ms.
fn sharded(listener: &str, key: &str) -> World {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(50_000), reply("")]);
    world.publish(&load(&format!(
        "[[listener]]\nname = 'web'\naddress = '{WEB}'\n{listener}\nshard = 's'\n\
         [[shard]]\nname = 's'\nkey = {key}\nmodulo = ['app']\nmissing = {{ group = 'app' }}\n\
         [[group]]\nname = 'app'\nbackends = ['10.0.0.1:80']"
    )));
    world.run_for(millis(1));
    world
}

/// Takes the counts, and has the rule counted from now on. Returns the total, and each key.
fn take(world: &mut World) -> (KeyUsage, Vec<(String, KeyUsage)>) {
    let rule = ShardRuleId::from_name("s");
    let (sender, receiver) = sync_channel(1);
    world.requesters[0].ask(Inquiry::ShardKeys(vec![rule], 1, sender));
    world.run_for(millis(10));
    let mut history = ShardKeyHistory::new(1, Duration::ZERO);
    let taken = [receiver.try_recv().expect("a reply")];
    history.add(rule, &taken, Duration::MAX, millis(1));
    let group = history.groups().pop().map(|(_, group)| group);
    let group = group.unwrap_or_default();
    let keys = group.keys.iter();
    let keys = keys.map(|(key, usage)| (shown_key(key), *usage));
    (group.total, keys.collect())
}

#[test]
fn requests_are_counted_for_their_keys_once_that_is_asked_for() {
    let mut world = sharded("[[site]]", "{ json = '/tenant' }");
    let acme = request_with("POST", "/", r#"{"tenant": "acme"}"#);
    world.fetch(&acme);
    assert_eq!(take(&mut world), (KeyUsage::default(), Vec::new()));
    for request in [&acme, &acme, &request_with("POST", "/", "{}")] {
        assert_eq!(world.fetch(request).0, 200);
    }
    let (total, keys) = take(&mut world);
    assert_eq!((total.requests, keys.len()), (3, 1));
    let (key, usage) = &keys[0];
    assert_eq!((&**key, usage.requests), ("acme", 2));
    assert!((100_000..110_000).contains(&usage.micros), "{usage:?}");
}

#[test]
fn slow_upload_is_no_backend_time() {
    let mut world = sharded("[[site]]", "{ host = true }");
    take(&mut world);
    let client = world.connect();
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\na";
    world.go_on(&client, vec![send(head), Act::Wait(2_000_000), send("b")]);
    world.run_for(millis(1000));
    assert_eq!(take(&mut world).1[0].1.connections, 1);
    world.run_for(millis(2000));
    let (total, _) = take(&mut world);
    assert!((50_000..60_000).contains(&total.micros), "{total:?}");
}

#[test]
fn tunnels_and_tcp_connections_that_were_opened_earlier_are_counted() {
    let upgrade = "GET / HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    for listener in ["[[site]]", "protocol = 'tcp'"] {
        let mut world = sharded(listener, "{ client_address = true }");
        world.backend(1, move |_, _| {
            vec![send(switch), Act::Tunnel, Act::Echo, Act::Close]
        });
        let client = world.connect();
        world.go_on(&client, vec![send(upgrade), Act::AwaitSwitch(1)]);
        world.run_for(millis(200));
        let (total, keys) = take(&mut world);
        assert_eq!((total.connections, keys.len()), (1, 1), "{listener}");
        assert_eq!(keys[0].1, total);
    }
}

#[test]
fn tcp_connection_is_counted_for_its_server_name_while_open_and_when_it_ends() {
    let mut world = sharded("protocol = 'tcp'", "{ sni = true }");
    let client = world.client(WEB, vec![Act::Send(SITE.1.hello("a.test"))]);
    world.run_for(millis(10));
    let (_, keys) = take(&mut world);
    assert_eq!((&*keys[0].0, keys[0].1.connections), ("a.test", 1));
    world.go_on(&client, vec![Act::Reset]);
    world.run_for(millis(10));
    let (total, keys) = take(&mut world);
    assert_eq!((&*keys[0].0, keys[0].1.requests), ("a.test", 1));
    assert_eq!(total.connections, 0);
}
