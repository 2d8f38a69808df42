//! Policies that read the body: `prefix`, and hashing by a key in it.

use std::collections::BTreeSet;

use weir_balance::backends::policy::prefix_ratings;
use weir_config::{BufferConfig, Bytes};

use crate::tests::peers::{Act, Ending};
use crate::tests::rule::Rule;
use crate::tests::site::{Caller, millis, reply, request_with, respond, send, site, text};
use crate::tests::world::{World, load};

const PREFIX: &str = "policy = 'prefix'";
const STREAM_HEAD: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
const BY_MODEL: &str = "[[site.route]]\npath = '/'\nshard = 'model'\n[[shard]]\nname = 'model'\n\
    key = { json = '/model', body_bytes = '16MiB' }\nmap = [{ key = 'm', group = 'app' }]";

/// Returns the body of a conversation in which each message has `bytes` bytes.
fn body(topic: char, messages: usize, bytes: usize) -> String {
    let messages = vec![topic.to_string().repeat(bytes); messages];
    format!("{{\"messages\":{messages:?},\"model\":\"m\"}}")
}

fn turn(topic: char, messages: usize) -> String {
    request_with("PUT", "/", &body(topic, messages, 2000))
}

fn start(world: &mut World, request: &str) -> Caller {
    let client = world.connect();
    world.go_on(&client, vec![send(request)]);
    world.run_for(millis(5));
    client
}

/// Returns the new bytes of a turn and the unread bytes, for each backend.
fn ratings(world: &World, topic: char) -> Vec<(u64, u64)> {
    let group = &world.tables.last().unwrap().1.groups[0];
    let source = group.placement().prefixes.as_ref().unwrap().source();
    let text = source
        .extract_text(body(topic, 1, 2000).as_bytes())
        .unwrap();
    let ratings = prefix_ratings(group, &text).into_iter();
    ratings
        .map(|rating| (rating.new_bytes, rating.unread_bytes))
        .collect()
}

fn unread(world: &World) -> Vec<u64> {
    ratings(world, 'a')
        .iter()
        .map(|(_, unread)| *unread)
        .collect()
}

fn buffered(world: &World) -> u64 {
    world.stats.buffering.memory_bytes.read()
}

#[test]
fn conversations_stay_with_their_backends_across_a_reload() {
    let mut world = World::site(3, BY_MODEL, PREFIX);
    let first = ['a', 'b', 'c'].map(|topic| world.fetch(&turn(topic, 1)));
    assert_eq!(BTreeSet::from(first.clone()).len(), 3);
    world.publish(&load(&site(4, BY_MODEL, PREFIX)));
    world.run_for(millis(1));
    for messages in [2, 40] {
        for (topic, expected) in ['a', 'b', 'c'].into_iter().zip(&first).rev() {
            assert_eq!(world.fetch(&turn(topic, messages)), *expected);
        }
    }
}

#[test]
fn chunked_turn_that_expects_continue_finds_its_backend() {
    let mut world = World::site(3, "", PREFIX);
    let (_, expected) = world.fetch(&turn('a', 1));
    let head = "POST / HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\n\
                Transfer-Encoding: chunked\r\n\r\n";
    let client = start(&mut world, head);
    for piece in body('a', 2, 2000).as_bytes().chunks(700).chain([&b""[..]]) {
        let piece = String::from_utf8_lossy(piece);
        world.go_on(
            &client,
            vec![send(&format!("{:x}\r\n{piece}\r\n", piece.len()))],
        );
        world.run_for(millis(1));
    }
    world.run_for(millis(5));
    let talk = &client.borrow().talk;
    assert_eq!(text(talk.reader.messages.last().unwrap()), expected);
}

#[test]
fn bodies_without_text_go_by_load_and_arrive_unchanged() {
    let mut world = World::site(2, "", PREFIX);
    for number in 1..=2 {
        world.backend(number, |request, _| vec![reply(&text(request))]);
    }
    let whole = body('a', 1, 2000);
    for body in [&whole[..1900], &whole.replace(']', "}"), "a=1", "{}", ""] {
        let before = [1, 2].map(|number| world.seen_by(number).len() + 1);
        for _ in 0..2 {
            assert_eq!(
                world.fetch(&request_with("POST", "/", body)),
                (200, body.to_owned())
            );
        }
        assert_eq!([1, 2].map(|number| world.seen_by(number).len()), before);
    }
}

#[test]
fn text_is_unread_until_the_first_byte_of_the_body() {
    let mut world = World::site(1, "", PREFIX);
    world.backend(1, |_, _| {
        vec![send(STREAM_HEAD), Act::Wait(50_000), send("1\r\na\r\n")]
    });
    start(&mut world, &turn('a', 1));
    assert_eq!(unread(&world), [2007]);
    world.run_for(millis(60));
    assert_eq!(unread(&world), [0]);
    let prefixes = world.tables[0].1.groups[0]
        .placement()
        .prefixes
        .clone()
        .unwrap();
    let stats = prefixes.stats().iter().next().unwrap();
    assert!((50_000..60_000).contains(&stats.first_byte.sum_micros()));
    assert_eq!(
        (stats.cached_bytes.read(), stats.new_bytes.read()),
        (0, 2007)
    );
}

#[test]
fn client_that_leaves_ends_the_request_at_the_backend() {
    for head in ["", STREAM_HEAD] {
        let mut world = World::site(1, "", PREFIX);
        let backend = world.backend(1, move |_, _| vec![send(head), Act::Wait(9_000_000)]);
        let client = start(&mut world, &turn('a', 1));
        assert_eq!(unread(&world), [2007]);
        world.go_on(&client, vec![Act::Close]);
        world.run_for(millis(2));
        let ending = backend.borrow().talks.values().next().unwrap().ending;
        assert!(matches!(ending, Some(Ending::Finished | Ending::Reset)));
        assert_eq!(unread(&world), [0]);
    }
}

#[test]
fn attempt_that_ends_early_leaves_nothing_unread() {
    for (keys, first) in [
        ("", vec![Act::Reset]),
        ("retry.on = ['5xx']", vec![respond(503, "")]),
        ("retry.per_try_timeout = '20ms'", vec![]),
        ("hedge = '10ms'", vec![]),
    ] {
        let keys = format!("{PREFIX}\nrequest_buffering = '1MiB'\n{keys}");
        let mut world = World::site(2, "", &keys);
        world.backend(1, move |_, _| first.clone());
        world.backend(2, |_, _| vec![send(STREAM_HEAD)]);
        start(&mut world, &request_with("PUT", "/", &body('a', 10, 2000)));
        world.run_for(millis(200));
        assert_eq!(unread(&world), [0, 20_043], "{keys}");
    }
}

#[test]
fn connection_is_closed_before_the_timeout_that_a_stream_announces() {
    let mut world = World::site(1, "", PREFIX);
    let head = STREAM_HEAD.replace("OK\r\n", "OK\r\nKeep-Alive: timeout=5, max=100\r\n");
    world.backend(1, move |_, _| {
        vec![send(&head), send("1\r\na\r\n0\r\n\r\n")]
    });
    assert_eq!(world.fetch(&turn('a', 1)).0, 200);
    world.run_for(millis(3900));
    assert_eq!(world.open_links(), 1);
    world.run_for(millis(300));
    assert_eq!(world.open_links(), 0);
}

#[test]
fn timeout_leaves_nothing_unread() {
    let mut world = World::site(1, "", &format!("{PREFIX}\ntimeouts.response = '50ms'"));
    world.backend(1, |_, _| Vec::new());
    assert_eq!(world.fetch(&turn('a', 1)).0, 504);
    assert_eq!(unread(&world), [0]);
}

#[test]
fn backend_that_refuses_a_connection_has_forgotten() {
    let mut world = World::site(2, "", &format!("{PREFIX}\nidle_connections_max = 0"));
    assert_eq!(world.fetch(&turn('a', 1)).1, "1 /");
    assert_eq!(ratings(&world, 'a'), [(468, 0), (2007, 0)]);
    world.refuse(1);
    assert_eq!(world.fetch(&turn('a', 1)).1, "2 /");
    assert_eq!(ratings(&world, 'a'), [(2007, 0), (468, 0)]);
}

#[test]
fn waiting_request_chooses_when_it_is_called_even_after_a_reload() {
    let backends = "backend = [{ address = '10.0.0.1:80', requests_max = 1 }, \
                    { address = '10.0.0.2:80', requests_max = 1 }]";
    let keys = format!("{PREFIX}\n{backends}");
    let mut world = World::site(0, "", &keys);
    world.backend(1, |_, _| vec![Act::Wait(900_000), reply("1")]);
    world.backend(2, |_, _| vec![Act::Wait(400_000), reply("2")]);
    let clients = ['a', 'b', 'a'].map(|topic| start(&mut world, &turn(topic, 1)));
    assert_eq!(ratings(&world, 'a'), [(468, 2007), (2007, 2007)]);
    world.publish(&load(&site(0, "", &format!("retries = 1\n{keys}"))));
    assert_eq!(text(&world.wait_for(&clients[2], 0).unwrap()), "2");
    assert_eq!(ratings(&world, 'a')[1], (468, 0));
}

#[test]
fn hashing_policy_finds_its_key_in_json_and_in_forms() {
    for (key, format) in [
        ("json = '/user'", r#"{"a":"PAD","user":"ID"}"#),
        ("form = 'user'", "a=PAD&user=ID"),
    ] {
        let mut world = World::site(3, "", &format!("policy = 'maglev'\nhash_on = {{ {key} }}"));
        let mut backend_of = |user: usize, padding: usize| {
            let body = format
                .replace("ID", &user.to_string())
                .replace("PAD", &"x".repeat(padding));
            let kind = "Content-Type: application/x-www-form-urlencoded\r\nHost:";
            world.fetch(&request_with("POST", "/", &body).replace("Host:", kind))
        };
        let owners: Vec<_> = (0..12).map(|user| backend_of(user, 0)).collect();
        assert!(BTreeSet::from_iter(&owners).len() > 1);
        assert!((0..12).map(|user| backend_of(user, 20_000)).eq(owners));
        assert_eq!(backend_of(0, 70_000).0, 200);
    }
}

#[test]
fn long_body_takes_buffer_space_until_its_backend_has_it() {
    let mut world = World::site(1, BY_MODEL, PREFIX);
    let backend = world.backend(1, |_, _| Vec::new());
    let body = body('a', 1, 1_200_000);
    let request = request_with("POST", "/", &body);
    let (first, rest) = request.split_at(1_100_000);
    let client = start(&mut world, first);
    world.run_for(millis(200));
    assert_eq!(buffered(&world), 1_100_000);
    world.go_on(&client, vec![send(rest)]);
    world.run_for(millis(200));
    assert!(backend.borrow().requests().next().unwrap().body == body.as_bytes());
    assert_eq!(buffered(&world), 0);
}

#[test]
fn without_space_a_shard_rule_rejects_and_a_policy_uses_what_has_arrived() {
    for (settings, status) in [(BY_MODEL, 503), ("", 200)] {
        let space = BufferConfig {
            memory_max: Bytes(1024),
            ..BufferConfig::default()
        };
        let mut world = World::with_space(1, 1, Rule::FAIR, &space);
        world.backend(1, |_, _| vec![reply("")]);
        world.publish(&load(&site(1, settings, PREFIX)));
        world.run_for(millis(1));
        assert_eq!(world.fetch(&turn('b', 50)).0, 200);
        assert_eq!(world.fetch(&turn('a', 200)).0, status);
        assert_eq!(world.stats.buffering.full.read(), 1);
        assert_eq!(buffered(&world), 0);
    }
}
