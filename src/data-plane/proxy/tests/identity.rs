//! Who the client is: trusted proxies, and PROXY headers in both directions.
//!
//! Clients connect from 198.51.100.7.

use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::Fate;
use crate::tests::site::{WEB, ending, millis, reply, respond, send, text};
use crate::tests::world::World;

const TRUSTED: &str = "trusted_proxies = [\"198.51.100.0/24\", \"10.0.0.0/8\"]\n";
const PROXIED: &str = "proxy_protocol_from = \"198.51.100.7\"\n";
const LINE: &str = "PROXY TCP4 192.0.2.9 192.0.2.1 4711 80\r\n";

/// Makes the only backend respond with these fields of its requests.
fn echoing(listener: &str, names: &'static [&'static str]) -> World {
    let mut world = World::site(1, listener, "");
    world.backend(1, move |request, _| {
        let values = names.iter().map(|name| request.field(name).unwrap_or("-"));
        vec![reply(&values.collect::<Vec<_>>().join("|"))]
    });
    world
}

fn ask_with(world: &mut World, fields: &str) -> String {
    world
        .fetch(&format!("GET / HTTP/1.1\r\nHost: h\r\n{fields}\r\n"))
        .1
}

#[test]
fn forwarding_headers_are_kept_only_from_trusted_proxies() {
    const NAMES: &[&str] = &["x-forwarded-for", "x-forwarded-proto", "cdn-client"];
    const SENT: &str =
        "X-Forwarded-For: 192.0.2.9\r\nX-Forwarded-Proto: https\r\nCDN-Client: 192.0.2.9\r\n";
    let by_cdn = "client_address_header = \"CDN-Client\"\n";
    let mut trusted = echoing(&format!("{TRUSTED}{by_cdn}"), NAMES);
    let kept = "192.0.2.9, 198.51.100.7|https|192.0.2.9";
    assert_eq!(ask_with(&mut trusted, SENT), kept);
    let others = format!("trusted_proxies = \"10.0.0.0/8\"\n{by_cdn}");
    let mut untrusted = echoing(&others, NAMES);
    assert_eq!(ask_with(&mut untrusted, SENT), "198.51.100.7|http|-");
    let twin = "CDN_Client: 192.0.2.9\r\n";
    for listener in [&others, &format!("{TRUSTED}{by_cdn}")] {
        let mut world = echoing(listener, &["cdn_client"]);
        assert_eq!(ask_with(&mut world, twin), "-");
    }
}

#[test]
fn requests_are_placed_by_the_client_that_a_trusted_proxy_names() {
    let place = |listener: &str, fields: fn(u32) -> String| {
        let mut world = World::site(4, listener, "policy = \"maglev\"");
        let bodies = (0..40).map(|number| ask_with(&mut world, &fields(number)));
        let mut used: Vec<_> = bodies.collect();
        used.sort_unstable();
        used.dedup();
        used.len()
    };
    let named = |number| format!("X-Forwarded-For: 192.0.2.{number}, 10.0.0.1\r\n");
    assert_eq!(place(TRUSTED, named), 4);
    assert_eq!(place("", named), 1);
    // The first address was written by the client itself, and must be ignored.
    let forged = |number| format!("X-Forwarded-For: 192.0.2.{number}, 203.0.113.1\r\n");
    assert_eq!(place(TRUSTED, forged), 1);
}

#[test]
fn proxy_header_names_the_client_however_it_is_cut() {
    let request = format!("{LINE}GET / HTTP/1.1\r\nHost: h\r\n\r\n");
    for cut in [
        1,
        20,
        LINE.len() - 1,
        LINE.len(),
        LINE.len() + 5,
        request.len(),
    ] {
        let mut world = echoing(PROXIED, &["x-forwarded-for"]);
        let (first, rest) = request.split_at(cut);
        let client = world.client(WEB, vec![send(first), Act::Wait(2_000), send(rest)]);
        client
            .borrow_mut()
            .talk
            .reader
            .asked
            .push_back("GET".into());
        let response = world.wait_for(&client, 0).expect("a response");
        assert_eq!(text(&response), "192.0.2.9", "cut at {cut}");
        // Further requests of the connection have no header of their own.
        let response = world.ask(&client, "GET / HTTP/1.1\r\nHost: h\r\n\r\n");
        assert_eq!(text(&response.expect("a response")), "192.0.2.9");
    }
}

#[test]
fn connection_without_the_required_proxy_header_is_closed() {
    let mut world = echoing(PROXIED, &[]);
    let client = world.client(WEB, vec![send("GET / HTTP/1.1\r\nHost: h\r\n\r\n")]);
    let silent = world.client(WEB, vec![send("PROXY TCP4 ")]);
    world.run_for(millis(4_500));
    assert!(ending(&client).is_some() && client.borrow().talk.reader.messages.is_empty());
    assert_eq!(ending(&silent), None);
    world.run_for(millis(1_000));
    assert!(ending(&silent).is_some());
    assert_eq!(world.open_links(), 0);
    assert!(world.seen_by(1).is_empty());
}

#[test]
fn proxy_header_from_elsewhere_is_rejected() {
    let mut world = echoing("proxy_protocol_from = \"10.0.0.0/8\"", &["x-forwarded-for"]);
    assert_eq!(ask_with(&mut world, ""), "198.51.100.7");
    let (status, body) = world.fetch(&format!("{LINE}GET / HTTP/1.1\r\nHost: h\r\n\r\n"));
    assert_eq!(status, 400);
    assert!(body.contains("PROXY"), "{body}");
}

/// Makes backends store all bytes that they receive, and respond to the first request of each
/// connection.
fn keeping(world: &mut World, count: u8) {
    for number in 1..=count {
        let acts = vec![Act::Wait(2_000), respond(200, "ok")];
        let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
        world.serve(&format!("10.0.0.{number}:80"), Service::Plain, respond);
    }
}

/// Returns the first bytes of each connection to the backends.
fn beginnings(world: &World) -> Vec<String> {
    let mut seen = Vec::new();
    for backend in world.backends.values() {
        seen.extend(backend.borrow().requests().map(text));
    }
    seen
}

#[test]
fn each_request_to_a_backend_has_its_own_connection_and_proxy_header() {
    let mut world = World::site(2, TRUSTED, "proxy_protocol = \"v1\"");
    keeping(&mut world, 2);
    // If the connection is refused, the next attempt also sends exactly one header.
    world.decide(1, Fate::Refused);
    let client = world.connect();
    for number in 1..=3 {
        let request =
            format!("GET / HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: 192.0.2.{number}\r\n\r\n");
        assert_eq!(
            world.ask(&client, &request).expect("a response").status(),
            200
        );
    }
    let seen = beginnings(&world);
    assert_eq!(seen.len(), 3);
    for (number, bytes) in (1..).zip(seen) {
        let header = format!("PROXY TCP4 192.0.2.{number} 192.0.2.1 0 80\r\nGET / HTTP/1.1\r\n");
        assert!(bytes.starts_with(&header), "{bytes}");
        assert_eq!(bytes.matches("PROXY").count(), 1, "{bytes}");
    }
}

#[test]
fn relayed_connection_begins_with_the_header_of_its_client() {
    let listener = format!("protocol = \"tcp\"\n{PROXIED}");
    let mut world = World::site(2, &listener, "proxy_protocol = \"v1\"");
    keeping(&mut world, 2);
    world.decide(1, Fate::Refused);
    let client = world.client(WEB, vec![send(LINE), Act::Wait(1_000), send("hello")]);
    client.borrow_mut().talk.reader.tunnel();
    world.run_for(millis(20));
    assert_eq!(beginnings(&world), [format!("{LINE}hello")]);
    assert_eq!(ending(&client), None::<Ending>);
}
