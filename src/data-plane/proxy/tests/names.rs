//! Connections whose site is chosen by the name in their TLS handshake.

use std::time::Duration;

use weir_fixtures::certificates::Ca;

use crate::tests::client_certificates::client_auth;
use crate::tests::message::Message;
use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::Rule;
use crate::tests::secure::SITE;
use crate::tests::site::{Caller, WEB, ending, millis, reply, send, text};
use crate::tests::world::{World, load};

/// Returns a listener `web` with these keys, these sites, and the groups `g1` to `g3`, each with
/// the backend of its number.
fn config(listener: &str, sites: &str) -> String {
    let mut text = format!("[[listener]]\nname = 'web'\naddress = '{WEB}'\n{listener}\n{sites}\n");
    for number in 1..=3 {
        text += &format!("[[group]]\nname = 'g{number}'\nbackends = '10.0.0.{number}:80'\n");
    }
    text
}

const CERTIFICATE: &str = "[[certificate]]\ncert_file = 'a.pem'\n";

/// Creates a world in which backends send their number to each connection. Clients send plain
/// bytes, also to a listener with TLS.
fn relaying(config: &str) -> World {
    let mut world = World::new(1, Rule::FAIR);
    for number in 1..=3 {
        let respond = Box::new(move |_: &mut _, _: &_, _| vec![send(&number.to_string())]);
        world.serve(&format!("10.0.0.{number}:80"), Service::Plain, respond);
    }
    world.publish(&load(config));
    world.network().secure_clients = None;
    world.run_for(millis(1));
    world
}

/// Connects a client that sends these bytes in pieces.
fn connect(world: &mut World, bytes: &[u8], piece: usize) -> Caller {
    let pieces = bytes.chunks(piece);
    let acts = pieces.flat_map(|piece| [Act::Send(piece.to_vec()), Act::Wait(100)]);
    let client = world.client(WEB, acts.collect());
    client.borrow_mut().talk.reader.tunnel();
    world.run_for(millis(200));
    client
}

fn received(client: &Caller) -> String {
    let client = client.borrow();
    client
        .talk
        .reader
        .messages
        .first()
        .map_or_else(String::new, text)
}

/// Returns the bytes that a backend has received on its last connection.
fn sent_to(world: &World, number: u8) -> Vec<u8> {
    let address = format!("10.0.0.{number}:80").parse().expect("an address");
    let backend = world.backends[&address].borrow();
    let last: Option<&Message> = backend.requests().last();
    last.map(|message| message.body.clone()).unwrap_or_default()
}

#[test]
fn tcp_connection_goes_to_the_site_of_its_name_or_else_to_the_group_of_the_listener() {
    let sites = "[[site]]\nhosts = 'a.test'\nlisteners = 'web'\ngroup = 'g1'\n\
                 [[site]]\nname = 'b'\nhosts = '*.test'\nlisteners = 'web'\ngroup = 'g2'\n";
    for (group, rest) in [("group = 'g3'", "3"), ("", "")] {
        let mut world = relaying(&config(&format!("protocol = 'tcp'\n{group}"), sites));
        for (bytes, expected) in [
            (SITE.1.hello("a.test"), "1"),
            (SITE.1.hello("b.a.test"), "2"),
            (SITE.1.hello("a.example"), rest),
            (b"no TLS at all".to_vec(), rest),
        ] {
            for piece in [bytes.len(), 100] {
                let client = connect(&mut world, &bytes, piece);
                assert_eq!(received(&client), expected);
                match expected.parse() {
                    Ok(number) => assert_eq!(sent_to(&world, number), bytes),
                    Err(_) => assert_eq!(ending(&client), Some(Ending::Reset)),
                }
            }
        }
    }
}

#[test]
fn passed_through_connection_is_relayed_with_the_rules_of_its_listener_and_site() {
    let sites = "[[site]]\nhosts = 'a.test'\ngroup = 'g1'\n\
                 [[site]]\nhosts = 'b.test'\ngroup = 'g2'\ntls = 'passthrough'\n\
                 timeouts.idle = '5s'\n\
                 [[site]]\nhosts = 'c.test'\ngroup = 'g3'\ntls = 'passthrough'\nallow = '::1'\n";
    let text = config("tls = {}\nrate_limit = { requests = 3 }", sites) + CERTIFICATE;
    let mut world = relaying(&text);
    let hello = SITE.1.hello("b.test");
    for piece in [hello.len(), 100] {
        let client = connect(&mut world, &hello, piece);
        assert_eq!((&*received(&client), ending(&client)), ("2", None));
        assert_eq!(sent_to(&world, 2), hello);
        world.run_for(Duration::from_secs(6));
        assert_eq!(
            ending(&client),
            Some(Ending::Finished),
            "it was silent for too long"
        );
    }
    let denied = connect(&mut world, &SITE.1.hello("c.test"), 10_000);
    assert_eq!(ending(&denied), Some(Ending::Reset));
    let mut served = 0;
    for _ in 0..6 {
        let client = connect(&mut world, &hello, 10_000);
        served += usize::from(received(&client) == "2");
        world.go_on(&client, vec![Act::Close]);
    }
    assert!((3..6).contains(&served), "{served}");
    let left = connect(&mut world, &hello[..100], 10_000);
    world.go_on(&left, vec![Act::Close]);
    world.run_for(Duration::from_secs(10));
    assert_eq!((world.open_links(), world.buffers()), (0, 0));
}

#[test]
fn request_for_a_site_with_other_tls_settings_gets_421() {
    let sites = "[[site]]\ngroup = 'g1'\n\
                 [[site]]\nhosts = 'same.test'\ngroup = 'g1'\ntls.min_version = '1.2'\n\
                 [[site]]\nhosts = 'b.test'\ngroup = 'g2'\ntls.min_version = '1.3'\n\
                 [[site]]\nhosts = 'c.test'\ngroup = 'g3'\ntls = 'passthrough'\n";
    let mut world = World::new(1, Rule::FAIR);
    for number in 1..=3 {
        world.backend(number, |_, _| vec![reply("")]);
    }
    world.publish(&load(&(config("tls = {}", sites) + CERTIFICATE)));
    world.run_for(millis(1));
    // Its handshake is for a.test.
    let client = world.connect();
    for (host, status) in [
        ("a.test", 200),
        ("b.test", 421),
        ("same.test", 200),
        ("c.test", 421),
        ("a.test", 200),
    ] {
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
        let response = world.ask(&client, &request).expect("a response");
        assert_eq!(response.status(), status, "{host}");
    }
}

/// Makes the first message of a handshake longer by 16 KiB of padding (RFC 7685).
fn padded(hello: &[u8]) -> Vec<u8> {
    const PADDING: u16 = 16 * 1024;
    const RECORD_BYTES_MAX: usize = 16 * 1024;
    let mut message = hello[5..].to_vec();
    let length_at =
        |message: &[u8], at| usize::from(u16::from_be_bytes([message[at], message[at + 1]]));
    // Type, length, version and random come before the session id, the suites and the compression.
    let suites = 38 + 1 + usize::from(message[38]);
    let compression = suites + 2 + length_at(&message, suites);
    let extensions = compression + 1 + usize::from(message[compression]);
    let length = length_at(&message, extensions) as u16 + 4 + PADDING;
    message[extensions..extensions + 2].copy_from_slice(&length.to_be_bytes());
    message.extend([0, 21]);
    message.extend(PADDING.to_be_bytes());
    message.resize(message.len() + usize::from(PADDING), 0);
    let length = message.len() as u32 - 4;
    message[1..4].copy_from_slice(&length.to_be_bytes()[1..]);
    let records = message.chunks(RECORD_BYTES_MAX).map(|part| {
        let length = (part.len() as u16).to_be_bytes();
        [&[22, 3, 1], &length[..], part].concat()
    });
    records.collect::<Vec<_>>().concat()
}

#[test]
fn handshake_that_weir_cannot_read_is_not_served() {
    const WARNING_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 1, 90];
    let hello = SITE.1.hello("a.test");
    for tls in ["", "tls.min_version = '1.3'"] {
        let site = format!("[[site]]\nhosts = 'a.test'\ngroup = 'g1'\n{tls}\n");
        let mut world = relaying(&(config("tls = {}", &site) + CERTIFICATE));
        for (bytes, has_response) in [
            (hello.clone(), true),
            (padded(&hello), false),
            ([&WARNING_ALERT[..], &hello].concat(), false),
        ] {
            let client = connect(&mut world, &bytes, 10_000);
            assert_eq!(!received(&client).is_empty(), has_response, "{tls}");
            assert_eq!(ending(&client).is_none(), has_response, "{tls}");
        }
    }
}

#[test]
fn host_of_a_protected_site_reaches_no_backend_through_another_site() {
    let client_auth = client_auth("required", &Ca::new());
    let secure = "[[listener]]\nname = 'secure'\naddress = '192.0.2.1:443'\ntls = {}\n";
    for (protection, hosts) in [
        (&*client_auth, ""),
        ("tls = 'passthrough'", "hosts = '*.test'"),
    ] {
        let sites = format!(
            "{secure}[[site]]\nname = 'rest'\n{hosts}\nlisteners = 'web'\ngroup = 'g1'\n\
             route = [{{ path = '/away', redirect = {{ scheme = 'https' }} }}]\n\
             [[site]]\nhosts = 'open.b.test'\nlisteners = 'web'\ngroup = 'g1'\n"
        );
        let protected =
            format!("[[site]]\nhosts = ['b.test', '*.b.test']\ngroup = 'g1'\n{protection}\n");
        let mut world = World::new(1, Rule::FAIR);
        world.backend(1, |_, _| vec![reply("")]);
        for (sites, status) in [(sites.clone() + &protected, 404), (sites, 200)] {
            world.publish(&load(&(config("", &sites) + CERTIFICATE)));
            world.network().secure_clients = None;
            world.run_for(millis(1));
            for (host, target, status) in [
                ("b.test", "/", status),
                ("X.b.test.:80", "/", status),
                ("b.test", "/away", 302),
                ("open.b.test", "/", 200),
                ("c.test", "/", 200),
            ] {
                let request = format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n");
                assert_eq!(world.fetch(&request).0, status, "{host}{target}");
            }
        }
    }
}

#[test]
fn client_that_waits_for_a_greeting_reaches_the_group_of_the_listener() {
    let site = "[[site]]\nhosts = 'a.test'\nlisteners = 'web'\ngroup = 'g1'\n";
    let listener = "protocol = 'tcp'\ntimeouts.head = '100ms'\ngroup = 'g3'";
    let mut world = relaying(&config(listener, site));
    let silent = connect(&mut world, b"", 1);
    assert_eq!((world.backend_connections(3), ending(&silent)), (1, None));

    let unfinished = connect(&mut world, &SITE.1.hello("a.test")[..30], 30);
    assert!(ending(&unfinished).is_some());
    assert_eq!(world.backend_connections(3), 1);
}
