//! Overloaded groups: whose requests are served, by key, priority and age.

use std::net::SocketAddr;

use weir_config::Priority;

use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::Rule;
use crate::tests::site::{Caller, WEB, ending, millis, reply, request, send, site};
use crate::tests::world::{World, load};

/// Returns a configuration with one backend that has these `limits`.
fn config(settings: &str, group: &str, limits: &str) -> String {
    let backend = format!("backend = [{{ address = '10.0.0.1:80', {limits} }}]");
    site(0, settings, &format!("{group}\n{backend}"))
}

/// Creates a world whose backend responds after 50 ms.
fn world(workers: usize, config: &str) -> World {
    let mut world = World::with_workers(workers, 1, Rule::FAIR);
    world.backend(1, |_, _| vec![Act::Wait(50_000), reply("")]);
    world.publish(&load(config));
    world.run_for(millis(1));
    world
}

/// Opens a connection from the address 192.0.2.`host`.
fn connect(world: &mut World, host: u8, acts: Vec<Act>) -> Caller {
    let client = world.client(WEB, acts);
    let address = SocketAddr::from(([192, 0, 2, host], 4000));
    world.network().links.last_mut().expect("a link").address = address;
    world.run_for(millis(1));
    client
}

fn get(world: &mut World, host: u8, target: &str) -> Caller {
    connect(world, host, vec![send(&request("GET", target))])
}

/// Returns the targets of the requests that the backend got, in their order.
fn targets(world: &World) -> Vec<String> {
    let backend = world.backends.values().next().expect("a backend").borrow();
    let mut requests: Vec<_> = backend.requests().collect();
    requests.sort_by_key(|request| request.at);
    requests
        .iter()
        .map(|request| request.target().to_owned())
        .collect()
}

fn count_served(clients: &[Caller]) -> usize {
    let is_served = |client: &&Caller| {
        let messages = &client.borrow().talk.reader.messages;
        messages
            .first()
            .is_some_and(|response| response.status() == 200)
    };
    clients.iter().filter(is_served).count()
}

#[test]
fn flood_of_impatient_requests_neither_starves_others_nor_wastes_the_backend() {
    for (workers, group, limits) in [
        (1, "", "requests_max = 2"),
        (2, "requests_max = 1024\nbreaker = {}", "requests_max = 2"),
        (2, "requests_max = 2", "weight = 1"),
        (2, "protocol = 'h2'", "requests_max = 2"),
    ] {
        let mut world = world(workers, &config("", group, limits));
        if group.contains("h2") {
            world.network().http2_backends = Some(Http2Backends::default());
        }
        let mut flood = Vec::new();
        let mut others = Vec::new();
        // 100 requests a second, of which the backend can serve 40.
        for number in 0..250_u8 {
            let acts = vec![send(&request("GET", "/")), Act::Wait(400_000), Act::Close];
            let (host, clients) = match number % 11 {
                0 => (number / 11 + 1, &mut others),
                _ => (200, &mut flood),
            };
            clients.push(connect(&mut world, host, acts));
            world.run_for(millis(9));
        }
        world.run_for(millis(500));
        assert_eq!(count_served(&others), others.len(), "{group} {limits}");
        // These arrive in the last 1.4 s, in which the others leave room for 43.
        let useful = count_served(&flood[100..]);
        assert!(useful >= 38, "{group} {limits}: {useful}");
    }
}

#[test]
fn requests_count_by_their_key_or_else_by_address() {
    let requests = [
        (1, "/0?t=a"),
        (2, "/1?t=a"),
        (3, "/2?t=a"),
        (3, "/3?t=b"),
        (3, "/4"),
    ];
    for (fair_by, expected) in [
        ("{ query = 't' }", [0, 1, 3, 4, 2]),
        ("false", [0, 1, 2, 3, 4]),
    ] {
        let group = format!("queue.fair_by = {fair_by}");
        let mut world = world(1, &config("", &group, "requests_max = 1"));
        for (host, target) in requests {
            get(&mut world, host, target);
        }
        world.run_for(millis(300));
        assert_eq!(targets(&world), expected.map(|number| requests[number].1));
    }
}

#[test]
fn low_priority_is_served_last_and_displaced_first() {
    let route = "route = [{ path_prefix = '/low', priority = 'low' }]";
    let mut world = world(
        2,
        &config(route, "queue.length_max = 3", "requests_max = 1"),
    );
    let clients = ["/", "/low1", "/low2", "/a", "/b"].map(|target| get(&mut world, 1, target));
    let displaced = world.wait_for(&clients[1], 0).expect("a response");
    assert_eq!(displaced.status(), 503);
    assert!(displaced.at < 50_000 && displaced.field("retry-after").is_some());
    world.run_for(millis(300));
    assert_eq!(targets(&world), ["/", "/a", "/b", "/low2"]);
    let (_, table) = world.tables.last().expect("a table");
    let queue = &table.group_named("app").expect("a group").queue().waiting;
    assert_eq!(
        [Priority::Normal, Priority::Low].map(|priority| queue.rejected(priority)),
        [0, 1]
    );
}

#[test]
fn reload_keeps_the_counts_of_keys_and_applies_new_priorities() {
    let mut world = world(1, &config("", "", "requests_max = 2"));
    world.backend(1, |request, _| match request.target() {
        "/long" => Vec::new(),
        // Waiting requests look for a new table in this time.
        "/" => vec![Act::Wait(300_000), reply("")],
        _ => vec![Act::Wait(50_000), reply("")],
    });
    for (host, target) in [
        (1, "/long"),
        (2, "/"),
        (1, "/a"),
        (3, "/b"),
        (3, "/c"),
        (1, "/vip"),
    ] {
        get(&mut world, host, target);
    }
    let route = "route = [{ path = '/vip', priority = 'high' }]";
    world.publish(&load(&config(route, "", "requests_max = 2")));
    world.run_for(millis(600));
    assert_eq!(targets(&world), ["/long", "/", "/vip", "/b", "/c", "/a"]);
}

#[test]
fn tcp_connections_share_the_backends_by_address() {
    let tcp = config(
        "protocol = \"tcp\"",
        "queue.length_max = 3",
        "connections_max = 2",
    );
    let mut world = world(2, &tcp);
    let greet = Box::new(|_: &mut _, _: &_, _| vec![send("hello"), Act::Echo, Act::Close]);
    world.serve("10.0.0.1:80", Service::Plain, greet);
    let clients = [1, 1, 1, 1, 1, 2].map(|host| connect(&mut world, host, vec![Act::Tunnel]));
    world.run_for(millis(5));
    assert_eq!(ending(&clients[2]), Some(Ending::Reset));
    world.go_on(&clients[0], vec![Act::Close]);
    world.run_for(millis(20));
    let is_greeted = clients.map(|client| {
        let messages = &client.borrow().talk.reader.messages;
        messages
            .first()
            .is_some_and(|message| !message.body.is_empty())
    });
    assert_eq!(is_greeted, [true, true, false, false, false, true]);
}

#[test]
fn stalled_transfer_loses_its_place_only_while_another_client_waits() {
    let upload = send("POST /up HTTP/1.1\r\nhost: a\r\ncontent-length: 99000\r\n\r\nx");
    let steady = (0..40).flat_map(|_| [send(&"x".repeat(1000)), Act::Wait(500_000)]);
    for (acts, status) in [
        (vec![upload.clone()], 200),
        (vec![Act::Read(false), send(&request("GET", "/large"))], 200),
        ([upload].into_iter().chain(steady).collect(), 503),
    ] {
        let mut world = world(1, &config("", "", "requests_max = 1"));
        world.backend(1, |request, _| {
            vec![reply(&"x".repeat(if request.target() == "/large" {
                2 << 20
            } else {
                0
            }))]
        });
        let _holder = connect(&mut world, 1, acts);
        world.run_for(millis(12_000));
        assert_eq!(world.tables[0].1.groups[0].load().in_flight(), 1);
        let other = get(&mut world, 2, "/");
        assert_eq!(world.wait_for(&other, 0).unwrap().status(), status);
    }
}
