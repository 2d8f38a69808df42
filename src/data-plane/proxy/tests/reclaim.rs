//! Clients lose connections and the space for bodies that they hold only when others need them.

use std::net::SocketAddr;

use weir_http::h2::Http2Settings;
use weir_telemetry::overload::Shed;

use crate::tests::peers::Act;
use crate::tests::rule::Rule;
use crate::tests::site::{Caller, WEB, ending, millis, reply, request, request_with, send, site};
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::world::{World, load};

const UPLOAD: &str = "POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 9000000\r\n\r\n";

/// New connections are rejected from the 38th on.
const FEW_CONNECTIONS: &str = "[overload]\nconnections_max = 40";

const LITTLE_MEMORY: &str = "[buffer]\nmemory_max = '4MB'\nfiles_max = 0";

const BY_BODY: &str = "[[site.route]]\npath = '/'\nshard = 's'\n[[shard]]\nname = 's'\n\
    key = { json = '/k', body_bytes = '16MiB' }\nmap = [{ key = 'a', group = 'app' }]";

fn world(workers: usize, settings: &str, group: &str, node: &str) -> World {
    let config = load(&format!("{}{node}", site(1, settings, group)));
    let mut world = World::with_space(workers, 1, Rule::FAIR, &config.buffer);
    world.backend(1, |request, _| match request.target() {
        "/poll" => Vec::new(),
        "/large" => vec![reply(&"x".repeat(600_000))],
        "/socket" => vec![
            send("HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n"),
            Act::Tunnel,
        ],
        _ => vec![reply("")],
    });
    world.publish(&config);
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

/// Returns the status of a request from a new client, which then stays connected; 0 for a reset.
fn visit(world: &mut World, host: u8, request: &str) -> u16 {
    let client = connect(world, host, vec![send(request)]);
    let response = world.wait_for(&client, 0);
    world.run_for(millis(20));
    response.map_or(0, |response| response.status())
}

/// Returns the script of a client that sends `first`, and then this many bytes each second.
fn dripping(first: &str, bytes: usize) -> Vec<Act> {
    let drops = std::iter::repeat_n([Act::Wait(1_000_000), send(&" ".repeat(bytes))], 30);
    [send(first)].into_iter().chain(drops.flatten()).collect()
}

fn aborted(world: &World) -> u64 {
    let counts = world.all_stats.iter();
    counts
        .map(|stats| stats.overload.shed[Shed::Aborted as usize].read())
        .sum()
}

#[test]
fn largest_holder_loses_one_connection_for_each_new_client() {
    let unread = vec![Act::Read(false), send(&request("GET", "/large"))];
    for (name, addresses, acts) in [
        ("stalled", 1, vec![send(UPLOAD)]),
        ("trickled", 9, dripping(UPLOAD, 1)),
        ("unread", 9, unread),
    ] {
        for workers in [1, 2] {
            let mut world = world(workers, "", "", FEW_CONNECTIONS);
            let honest = connect(&mut world, 100, dripping(UPLOAD, 1));
            for number in 0..37 {
                connect(&mut world, number % addresses, acts.clone());
            }
            world.run_for(millis(12_000));
            assert_eq!(aborted(&world), 0, "{name}");
            assert_eq!(visit(&mut world, 101, &request("GET", "/")), 200, "{name}");
            assert_eq!((aborted(&world), ending(&honest)), (1, None), "{name}");
        }
    }
}

#[test]
fn stalled_uploads_do_not_give_way_to_their_like() {
    for (addresses, newcomer) in [(1, 0), (3, 1)] {
        let mut world = world(2, "", "", FEW_CONNECTIONS);
        for number in 0..38 {
            connect(&mut world, number % addresses, vec![send(UPLOAD)]);
        }
        world.run_for(millis(12_000));
        assert_ne!(visit(&mut world, newcomer, &request("GET", "/")), 200);
        assert_eq!(aborted(&world), 0);
    }
}

#[test]
fn stranger_cannot_end_the_working_connections_of_one_address() {
    let upgrade = "GET /socket HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n";
    for (name, acts) in [
        ("upload", dripping(UPLOAD, 1000)),
        ("poll", vec![send(&request("GET", "/poll"))]),
        ("tunnel", vec![send(upgrade)]),
    ] {
        let mut world = world(2, "", "", FEW_CONNECTIONS);
        let users: Vec<_> = (0..30)
            .map(|_| connect(&mut world, 1, acts.clone()))
            .collect();
        for _ in 0..600 {
            connect(&mut world, 9, Vec::new());
            world.run_for(millis(20));
        }
        assert_eq!(users.iter().filter_map(ending).count(), 0, "{name}");
    }
}

#[test]
fn http2_connection_with_a_working_stream_loses_only_its_stalled_one() {
    let mut world = world(1, HTTP2, "", FEW_CONNECTIONS);
    let mut browsers = Vec::new();
    for _ in 0..38 {
        let mut browser = Browser::connect(&mut world, Http2Settings::default());
        browser.ask(&world, &request("GET", "/poll"));
        browser.ask(&world, UPLOAD);
        browser.run(&mut world, 2, true);
        browsers.push(browser);
    }
    world.run_for(millis(4000));
    visit(&mut world, 101, &request("GET", "/"));
    assert!(aborted(&world) > 0);
    assert!(
        browsers
            .iter()
            .all(|browser| ending(&browser.client).is_none())
    );
}

#[test]
fn http2_connection_with_stalled_streams_gives_way() {
    let mut world = world(1, HTTP2, "", FEW_CONNECTIONS);
    let mut browsers = Vec::new();
    for _ in 0..38 {
        let mut browser = Browser::connect(&mut world, Http2Settings::default());
        browser.ask(&world, UPLOAD);
        browser.ask(&world, UPLOAD);
        browser.run(&mut world, 2, true);
        browsers.push(browser);
    }
    world.run_for(millis(4000));
    assert_eq!(visit(&mut world, 101, &request("GET", "/")), 200);
    let closed = browsers
        .iter()
        .filter_map(|browser| ending(&browser.client));
    assert_eq!(closed.count(), 1);
}

#[test]
fn client_behind_a_proxy_header_displaces_another_one() {
    let from = |host: u8, request: &str| {
        format!("PROXY TCP4 203.0.113.{host} 192.0.2.1 4000 80\r\n{request}")
    };
    let mut world = world(1, "proxy_protocol_from = '192.0.2.7'", "", FEW_CONNECTIONS);
    for _ in 0..38 {
        connect(&mut world, 7, vec![send(&from(1, UPLOAD))]);
    }
    world.run_for(millis(4000));
    assert_ne!(visit(&mut world, 7, &from(1, &request("GET", "/"))), 200);
    world.run_for(millis(2500));
    assert_eq!(visit(&mut world, 7, &from(2, &request("GET", "/"))), 200);
    assert_eq!(aborted(&world), 1);
}

#[test]
fn slow_searches_lose_the_memory_that_another_one_needs() {
    let padding = " ".repeat(300_000);
    let searched = format!("{UPLOAD}{{{}", &padding[..130_000]);
    for (acts, is_stalled) in [
        (vec![send(&searched)], true),
        (dripping(&searched, 1), false),
    ] {
        for workers in [1, 2] {
            let mut world = world(workers, BY_BODY, "", LITTLE_MEMORY);
            for number in 0..32 {
                connect(&mut world, number % 10, acts.clone());
                world.run_for(millis(20));
            }
            let honest = request_with("POST", "/", &format!("{{{padding}\"k\":\"a\"}}"));
            assert_eq!(visit(&mut world, 100, &honest), 503);
            world.run_for(millis(12_000));
            assert_eq!(aborted(&world), 0);
            assert_eq!(visit(&mut world, 100, &honest), 200);
            let resets = if is_stalled { 1..=3 } else { 0..=0 };
            assert!(resets.contains(&aborted(&world)));
        }
    }
}

#[test]
fn downloads_keep_their_memory_and_leave_some_to_searches() {
    let mut world = world(1, BY_BODY, "", LITTLE_MEMORY);
    let pausing = vec![Act::Read(false), send(&request("GET", "/large"))];
    // None has paused for long enough to have stalled.
    for number in 0..32 {
        connect(&mut world, number % 10, pausing.clone());
        world.run_for(millis(200));
    }
    assert!(world.stats.buffering.full.read() > 0);
    let body = format!("{{{}\"k\":\"a\"}}", " ".repeat(300_000));
    assert_eq!(
        visit(&mut world, 100, &request_with("POST", "/", &body)),
        200
    );
    assert_eq!(aborted(&world), 0);
}

#[test]
fn buffered_upload_that_moves_gives_up_its_file_by_going_to_its_backend() {
    let buffer = "[buffer]\nmemory_max = 0\nfiles_max = '4MB'";
    let mut world = world(1, "", "request_buffering = '10MB'", buffer);
    let upload = request_with("POST", "/", &"x".repeat(450_000));
    let (first, rest) = upload.split_at(440_000);
    let holders: Vec<_> = (0..9)
        .map(|host| connect(&mut world, host, vec![send(first)]))
        .collect();
    world.run_for(millis(4000));
    assert!(world.seen_by(1).is_empty());
    assert_eq!(visit(&mut world, 100, &upload), 200);
    assert_eq!((world.stats.buffering.full.read(), aborted(&world)), (0, 0));
    assert!(world.seen_by(1).len() > 1);
    for holder in &holders {
        assert_eq!(world.ask(holder, rest).unwrap().status(), 200);
    }
}
