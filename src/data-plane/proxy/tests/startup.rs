//! MQTT and PostgreSQL connections, which are routed by their first message.

use std::collections::BTreeSet;

use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::Rule;
use crate::tests::secure::SITE;
use crate::tests::site::{Caller, WEB, ending, millis, send};
use crate::tests::world::{World, load};

const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const GSS_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x30";
const CANCEL_REQUEST: &[u8] = b"\0\0\0\x10\x04\xd2\x16\x2epid.key.";

#[test]
fn devices_behind_one_address_are_spread_and_keep_their_brokers() {
    let group = "policy = 'rendezvous'\nhash_on = { mqtt = 'client_id' }";
    let mut world = world("mqtt", "group = 'both'", group);
    let mut brokers = BTreeSet::new();
    for number in 0..20 {
        let packet = connect_packet(4, &format!("device-{number}"));
        let whole = open(&mut world, &[&packet]);
        let split = open(&mut world, &Vec::from_iter(packet.chunks(3)));
        assert_eq!(received(&whole)[1..], packet);
        assert_eq!(received(&split), received(&whole));
        brokers.insert(received(&whole)[0]);
    }
    assert_eq!(brokers.len(), 2);
}

#[test]
fn client_without_a_session_gets_the_error_of_its_protocol() {
    let by_id = rule("{ mqtt = 'client_id' }", "a");
    for (sent, expected) in [
        (connect_packet(4, "b"), &b"\x20\x02\0\x02"[..]),
        (connect_packet(5, "b"), b"\x20\x03\0\x85\0"),
        (connect_packet(5, "a"), b"\x20\x03\0\x88\0"),
        (connect_packet(5, "a")[..12].into(), b"\x20\x03\0\x81\0"),
        (b"GET / HTTP/1.1\r\n".into(), b"\x20\x02\0\x01"),
    ] {
        let mut world = world("mqtt", &by_id, "");
        world.refuse(1);
        let client = open(&mut world, &[&sent]);
        world.run_for(millis(10_200));
        assert_eq!(received(&client), expected);
        assert_eq!(ending(&client), Some(Ending::Finished));
        assert_eq!((world.open_links(), world.buffers()), (0, 0));
    }
}

#[test]
fn encryption_is_declined_if_the_database_is_the_key() {
    let rule = rule("{ postgresql = 'database' }", "a") + "\nmissing = { group = 'both' }";
    let mut world = world("postgresql", &rule, "");
    let client = open(&mut world, &[GSS_REQUEST, SSL_REQUEST, &startup("a")]);
    assert_eq!(received(&client), [b"NN1", &startup("a")[..]].concat());
    assert_error(&open(&mut world, &[&startup("b")]), "3D000");
    assert_error(&open(&mut world, &[SSL_REQUEST; 3]), "08P01");
    let injected = [SSL_REQUEST, &startup("a")].concat();
    assert_error(&open(&mut world, &[&injected]), "08P01");
    let direct = open(&mut world, &[&SITE.1.hello("a.test")]);
    assert_eq!(ending(&direct), Some(Ending::Reset));
}

#[test]
fn site_does_not_let_other_names_hide_their_database() {
    let rule = rule("{ postgresql = 'database' }", "a")
        + "\nmissing = { group = 'both' }\n\
           [[site]]\nlisteners = 'web'\nhosts = 'a.test'\ngroup = 'one'";
    let mut world = world("postgresql", &rule, "");
    let hello = SITE.1.hello("b.test");
    for pieces in [&[SSL_REQUEST, &hello][..], &[&hello]] {
        assert_eq!(ending(&open(&mut world, pieces)), Some(Ending::Reset));
    }
    assert_eq!(world.attempts_at(1) + world.attempts_at(2), 0);
    let named = open(&mut world, &[&SITE.1.hello("a.test")]);
    assert_eq!(received(&named)[0], b'1');
}

#[test]
fn backend_replies_to_the_request_for_tls_if_no_key_is_needed() {
    let mut world = world("postgresql", "group = 'one'", "");
    let client = open(&mut world, &[SSL_REQUEST]);
    assert_eq!(received(&client), [b"1", SSL_REQUEST].concat());
}

#[test]
fn handshake_is_passed_through_once_a_backend_has_agreed() {
    let hello = SITE.1.hello("a.test");
    let by_name = rule("{ sni = true }", "a.test").replace("'one'", "'both'");
    for reply in ["S", "N"] {
        let mut world = world("postgresql", &by_name, "proxy_protocol = 'v2-tls'");
        world.refuse(1);
        let respond = Box::new(move |_: &mut _, _: &_, _| vec![Act::Wait(50_000), send(reply)]);
        let backend = world.serve("10.0.0.2:80", Service::Plain, respond);
        let seen = || {
            let backend = backend.borrow();
            let talk = backend.talks.values().next().expect("a connection");
            talk.reader.messages[0].body.clone()
        };
        let client = open(&mut world, &[SSL_REQUEST, &hello[..9], &hello[9..]]);
        let request = [b"\x02\0\x06a.test", SSL_REQUEST].concat();
        assert!(seen().ends_with(&request));
        world.run_for(millis(100));
        assert_eq!(received(&client), b"S");
        assert_eq!(
            seen().ends_with(&[request, hello.clone()].concat()),
            reply == "S"
        );
        assert_eq!(ending(&client).is_none(), reply == "S");

        let early = [SSL_REQUEST, &hello].concat();
        assert_error(&open(&mut world, &[&early]), "08P01");
    }
}

#[test]
fn cancel_reaches_the_backends_of_the_sessions_and_ends_after_them() {
    let mut world = world("postgresql", "group = 'both'", "");
    let respond = Box::new(|_: &mut _, _: &_, _| vec![Act::Wait(1_000_000), Act::Close]);
    let _session = open(&mut world, &[&startup("a")]);
    let number = if world.attempts_at(1) == 1 { 1 } else { 2 };
    let backend = world.serve(&format!("10.0.0.{number}:80"), Service::Plain, respond);
    let cancel = open(&mut world, &[CANCEL_REQUEST]);
    assert_eq!(ending(&cancel), None);
    world.run_for(millis(1100));
    assert_eq!(ending(&cancel), Some(Ending::Finished));
    assert_eq!(world.attempts_at(3 - number), 0);
    let backend = backend.borrow();
    let talk = backend.talks.values().last().expect("a connection");
    assert_eq!(talk.reader.messages[0].body, CANCEL_REQUEST);
}

/// Creates a listener, and two backends that send their number and then what they get.
fn world(protocol: &str, destination: &str, group: &str) -> World {
    let mut world = World::new(1, Rule::FAIR);
    for number in 1..=2 {
        let acts = vec![send(&number.to_string()), Act::Echo];
        let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
        world.serve(&format!("10.0.0.{number}:80"), Service::Plain, respond);
    }
    let policy = if group.contains("policy") {
        ""
    } else {
        "policy = 'round_robin'"
    };
    world.publish(&load(&format!(
        "[[listener]]\nname = 'web'\naddress = '{WEB}'\nprotocol = '{protocol}'\n{destination}\n\
         [[group]]\nname = 'one'\nbackends = '10.0.0.1:80'\n\
         [[group]]\nname = 'both'\nbackends = ['10.0.0.1:80', '10.0.0.2:80']\n{policy}\n{group}"
    )));
    world.run_for(millis(1));
    world
}

fn rule(source: &str, key: &str) -> String {
    format!(
        "shard = 's'\n[[shard]]\nname = 's'\nkey = {source}\n\
         map = [{{ key = '{key}', group = 'one' }}]"
    )
}

/// Connects a client that sends these pieces with pauses between them.
fn open(world: &mut World, pieces: &[&[u8]]) -> Caller {
    let acts = pieces
        .iter()
        .flat_map(|piece| [Act::Send(piece.to_vec()), Act::Wait(2000)]);
    let client = world.client(WEB, acts.collect());
    client.borrow_mut().talk.reader.tunnel();
    world.run_for(millis(30));
    client
}

fn received(client: &Caller) -> Vec<u8> {
    client.borrow().talk.reader.messages[0].body.clone()
}

fn assert_error(client: &Caller, state: &str) {
    let text = String::from_utf8_lossy(&received(client)).into_owned();
    assert!(text.contains(&format!("\0C{state}\0")), "{text:?}");
    assert_eq!(ending(client), Some(Ending::Finished));
}

pub(super) fn connect_packet(version: u8, id: &str) -> Vec<u8> {
    let properties: &[u8] = if version == 5 { &[0] } else { &[] };
    let length = [0, id.len() as u8];
    let flags = [version, 2, 0, 60];
    let body = [
        b"\0\x04MQTT",
        &flags[..],
        properties,
        &length,
        id.as_bytes(),
    ]
    .concat();
    [&[0x10, body.len() as u8], &body[..]].concat()
}

pub(super) fn startup(database: &str) -> Vec<u8> {
    let list = format!("user\0ann\0database\0{database}\0\0");
    [
        &[0, 0, 0, 8 + list.len() as u8, 0, 3, 0, 0],
        list.as_bytes(),
    ]
    .concat()
}
