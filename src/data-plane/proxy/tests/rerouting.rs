//! Requests and connections that wait while the table changes.

use std::time::Duration;

use weir_http::h2::Http2Settings;

use crate::tests::message::Message;
use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::{Fate, Rule};
use crate::tests::site::{Caller, WEB, ending, millis, reply, send, text};
use crate::tests::streams::Browser;
use crate::tests::world::{World, load};

/// The ways in which a request can wait before any backend has seen it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Wait {
    InQueue,
    ForItsBody,
    ForRestart,
    ForConnection,
}

const WAITS: [Wait; 4] = [
    Wait::InQueue,
    Wait::ForItsBody,
    Wait::ForRestart,
    Wait::ForConnection,
];

/// A request whose only backend has not accepted its connection gets no second attempt there.
const IN_SAME_GROUP: &[Wait] = WAITS.split_at(3).0;

/// The head of the waiting request, with the right password of the user bob.
const HEAD: &str = "POST /up HTTP/1.1\r\nHost: a\r\nX-Key: k\r\n\
                    Authorization: Basic Ym9iOmJvYg==\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Returns a configuration with these sites, and with groups that each have one backend and mark
/// their requests.
fn config(listener: &str, sites: &str, groups: [(&str, u8); 2]) -> String {
    let mut text = format!("[[listener]]\nname = 'web'\naddress = '{WEB}'\n{listener}\n{sites}\n");
    for (name, number) in groups {
        text += &format!(
            "[[group]]\nname = '{name}'\nrequest.set_header = 'X-Token: {number}'\n\
             timeouts.connect = '1s'\n\
             backend = [{{ address = '10.0.0.{number}:80', requests_max = 1 }}]\n"
        );
    }
    text
}

const GROUPS: [(&str, u8); 2] = [("one", 1), ("two", 2)];

fn site(host: &str, keys: &str) -> String {
    format!("[[site]]\nhosts = '{host}'\nrequest_buffering = '1MiB'\n{keys}\n")
}

/// Lets a request for the host `a` wait for backend 1, changes the configuration, and ends the
/// wait. Returns the response and the backend that has got the request, with that request.
fn wait_through(wait: Wait, before: &str, after: &str) -> (Message, Option<(u8, Message)>) {
    let mut world = World::new(1, Rule::FAIR);
    for number in [1, 2] {
        world.backend(number, |request, _| {
            let micros = if request.target() == "/slow" {
                2_000_000
            } else {
                0
            };
            vec![Act::Wait(micros), reply("done")]
        });
    }
    let unbuffered = |text: &str| match wait {
        Wait::ForItsBody => load(text),
        _ => load(&text.replace("request_buffering = '1MiB'", "")),
    };
    world.publish(&unbuffered(before));
    world.run_for(millis(1));
    match wait {
        Wait::InQueue => {
            let slow = HEAD.replace("/up", "/slow") + "0\r\n\r\n";
            world.client(WEB, vec![send(&slow)]);
        }
        Wait::ForItsBody => {}
        Wait::ForRestart => world.refuse(1),
        Wait::ForConnection => world.decide(1, Fate::NoResponse),
    }
    world.run_for(millis(10));
    let rest = if wait == Wait::ForItsBody {
        "2\r\nde\r\n0\r\n\r\n"
    } else {
        ""
    };
    let whole = format!("{HEAD}3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n");
    let client = world.client(WEB, vec![send(whole.strip_suffix(rest).unwrap())]);
    client
        .borrow_mut()
        .talk
        .reader
        .asked
        .push_back("POST".into());
    world.run_for(millis(100));
    world.publish(&unbuffered(after));
    world.run_for(millis(1));
    world.decide(1, Fate::Fine);
    if !rest.is_empty() {
        world.go_on(&client, vec![send(rest)]);
    }
    let response = world.wait_for(&client, 0).expect("a response");
    world.go_on(&client, vec![Act::Close]);
    world.run_for(Duration::from_secs(4));
    assert_eq!((world.buffers(), world.tables_held()), (0, 1), "{wait:?}");
    let mut received = Vec::new();
    for (number, backend) in (1..=2).zip(world.backends.values()) {
        let backend = backend.borrow();
        let uploads = backend
            .requests()
            .filter(|request| request.target() != "/slow");
        received.extend(uploads.map(|request| (number, request.clone())));
    }
    assert!(received.len() <= 1, "{wait:?}: {received:?}");
    (response, received.pop())
}

#[track_caller]
fn assert_served_by(backend: u8, waits: &[Wait], before: &str, after: &str) {
    for &wait in waits {
        let (response, received) = wait_through(wait, before, after);
        assert_eq!(response.status(), 200, "{wait:?}");
        let (number, request) = received.unwrap();
        assert_eq!(number, backend, "{wait:?}");
        assert_eq!(
            request.field("x-token"),
            Some(&*backend.to_string()),
            "{wait:?}"
        );
        assert_eq!(text(&request), "abcde", "{wait:?}");
    }
}

#[test]
fn waiting_request_stays_with_its_site_when_groups_exchange_their_names() {
    let sites = |of_a, of_b| {
        site("a", &format!("group = '{of_a}'")) + &site("b", &format!("group = '{of_b}'"))
    };
    let before = config("", &sites("one", "two"), GROUPS);
    let after = config("", &sites("two", "one"), [("two", 1), ("one", 2)]);
    assert_served_by(1, &WAITS, &before, &after);
}

#[test]
fn waiting_request_follows_its_site_to_another_group() {
    let with = |keys| config("", &site("a", keys), GROUPS);
    assert_served_by(2, &WAITS, &with("group = 'one'"), &with("group = 'two'"));
}

#[test]
fn waiting_request_follows_its_key_to_another_shard() {
    let with = |group| {
        let rule = format!(
            "[[shard]]\nname = 's'\nkey = {{ header = 'x-key' }}\n\
             map = {{ key = 'k', group = '{group}' }}\n"
        );
        config("", &(site("a", "shard = 's'") + &rule), GROUPS)
    };
    assert_served_by(2, &WAITS, &with("one"), &with("two"));
}

#[test]
fn waiting_request_does_not_fall_to_another_site() {
    let rest = "[[site]]\ngroup = 'two'\n";
    let before = config("", &(site("a", "name = 'n'\ngroup = 'one'") + rest), GROUPS);
    let after = config("", &format!("{rest}name = 'n'"), GROUPS);
    assert_served_by(1, IN_SAME_GROUP, &before, &after);
}

#[test]
fn other_site_does_not_admit_a_waiting_request_to_one_that_has_moved() {
    let rest = "[[site]]\nname = 'rest'\ngroup = 'two'\n";
    let before = config("", &(site("a", "name = 'n'\ngroup = 'one'") + rest), GROUPS);
    let moved = site("b", "name = 'n'\ngroup = 'one'\ndeny = '0.0.0.0/0'");
    for wait in WAITS {
        let (response, seen) =
            wait_through(wait, &before, &config("", &(moved.clone() + rest), GROUPS));
        assert_eq!(
            (response.status(), seen.is_some()),
            (503, false),
            "{wait:?}"
        );
    }
}

#[test]
fn waiting_request_meets_the_current_rules_of_its_site() {
    let with = |keys| config("", &site("a", &format!("group = 'one'\n{keys}")), GROUPS);
    let bob = "basic_auth = { users = 'bob:$5$x', user_header = 'X-User' }";
    let limit = "rate_limit = { requests = 2, per = '1h' }";
    let limit_and_more = format!("{limit}\ndeny = '::1'");
    let bob_and_more = format!("{bob}\ndeny = '::1'");
    for (before, after, status, user) in [
        ("", "deny = '0.0.0.0/0'", 403, None),
        ("", "limits.body_bytes = 4", 413, None),
        (
            "",
            "route = [{ path = '/up', return = { status = 410 } }]",
            410,
            None,
        ),
        (
            "",
            "forward_auth = { url = 'http://10.0.0.9:80/v' }",
            302,
            None,
        ),
        ("", bob, 200, Some("bob")),
        (bob, &bob_and_more, 200, Some("bob")),
        (bob, "", 200, None),
        (limit, &limit_and_more, 200, None),
    ] {
        let waits = if status == 200 { IN_SAME_GROUP } else { &WAITS };
        for &wait in waits {
            let (response, received) = wait_through(wait, &with(before), &with(after));
            assert_eq!(response.status(), status, "{wait:?} {after}");
            assert_eq!(received.is_some(), status == 200, "{wait:?} {after}");
            let request = received.as_ref().map(|(_, request)| request);
            let seen = request.and_then(|request| request.field("x-user"));
            assert_eq!(seen, user, "{wait:?} {after}");
        }
    }
}

#[test]
fn request_whose_key_is_still_arriving_is_routed_by_the_current_table() {
    let with = |group| {
        let rule = format!(
            "[[shard]]\nname = 's'\nkey = {{ json = '/k' }}\n\
             map = {{ key = 'v', group = '{group}' }}\n"
        );
        load(&config("", &(site("a", "shard = 's'") + &rule), GROUPS))
    };
    let mut world = World::new(1, Rule::FAIR);
    for number in [1, 2] {
        world.backend(number, move |_, _| vec![reply(&number.to_string())]);
    }
    world.publish(&with("one"));
    world.run_for(millis(1));
    let client = world.connect();
    let head = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n";
    world.go_on(&client, vec![send(&format!("{head}{{\"k\":"))]);
    world.run_for(millis(10));
    world.publish(&with("two"));
    world.run_for(millis(10));
    assert_eq!(text(&world.ask(&client, "\"v\"}").unwrap()), "2");
}

#[test]
fn waiting_requests_keep_their_order_through_other_changes() {
    let with = |other| {
        load(&config(
            "",
            &(site("a", "group = 'one'") + &site(other, "group = 'two'")),
            GROUPS,
        ))
    };
    let mut world = World::new(1, Rule::FAIR);
    world.backend(1, |_, _| vec![Act::Wait(400_000), reply("")]);
    world.publish(&with("b"));
    world.run_for(millis(1));
    for number in 0..5 {
        let request = format!("GET /{number} HTTP/1.1\r\nHost: a\r\n\r\n");
        world.client(WEB, vec![send(&request)]);
        world.run_for(millis(70));
    }
    for other in ["c", "d", "e", "f"] {
        world.publish(&with(other));
        world.run_for(millis(500));
    }
    assert_eq!(
        world.seen_by(1),
        ["GET /0", "GET /1", "GET /2", "GET /3", "GET /4"]
    );
}

/// Returns a world in which both backends are full, and further requests for `a` wait for the
/// first.
fn with_full_backends(listener: &str, keys: &str) -> World {
    let mut world = World::new(1, Rule::FAIR);
    for number in [1, 2] {
        world.backend(number, |request, _| {
            let micros = if request.target() == "/slow" {
                4_000_000
            } else {
                0
            };
            vec![Act::Wait(micros), reply("")]
        });
    }
    publish_both(&mut world, listener, &format!("group = 'one'\n{keys}"));
    for host in ["a", "b"] {
        world.client(
            WEB,
            vec![send(&format!("GET /slow HTTP/1.1\r\nHost: {host}\r\n\r\n"))],
        );
    }
    world.run_for(millis(20));
    world
}

/// Publishes the site `a` with these keys, beside the site `b` of the group `two`.
fn publish_both(world: &mut World, listener: &str, keys: &str) {
    let sites = format!("[[site]]\nhosts = 'a'\n{keys}\n[[site]]\nhosts = 'b'\ngroup = 'two'\n");
    let text =
        config(listener, &sites, GROUPS).replace("timeouts.connect = '1s'", "queue.timeout = '3s'");
    world.publish(&load(&text));
    world.run_for(millis(1));
}

#[test]
fn request_that_moves_between_queues_waits_no_longer() {
    let mut world = with_full_backends("", "");
    let client = world.client(WEB, vec![send("GET / HTTP/1.1\r\nHost: a\r\n\r\n")]);
    for group in ["two", "one"].into_iter().cycle().take(7) {
        world.run_for(millis(500));
        publish_both(&mut world, "", &format!("group = '{group}'"));
    }
    assert_eq!(client.borrow().talk.reader.messages[0].status(), 503);
}

#[test]
fn trailers_of_a_waiting_request_do_not_evade_new_rules() {
    let mut world = with_full_backends("", "");
    world.run_for(millis(2_000));
    let client = world.connect();
    world.go_on(
        &client,
        vec![send(&format!("{HEAD}1\r\na\r\n0\r\nX-User: root\r\n\r\n"))],
    );
    world.run_for(millis(10));
    publish_both(
        &mut world,
        "",
        "group = 'one'\nrequest.remove_header = 'x-user'",
    );
    assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    let backend = world.backends.values().next().unwrap().borrow();
    let received = backend
        .requests()
        .find(|request| request.target() == "/up")
        .unwrap();
    assert_eq!((&*text(received), received.trailers.len()), ("a", 0));
}

#[test]
fn request_that_outlives_its_http2_connection_outlives_a_change() {
    let listener = "tls = {}\nhttp2 = {}\n[[certificate]]\ncert_file = 'a.pem'";
    let mut world = with_full_backends(listener, "ignore_client_abort = true");
    world.run_for(millis(2_000));
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    browser.ask(&world, "GET /hook HTTP/1.1\r\nHost: a\r\n\r\n");
    browser.run(&mut world, 20, true);
    world.go_on(&browser.client, vec![Act::Reset]);
    world.run_for(millis(20));
    publish_both(
        &mut world,
        listener,
        "group = 'one'\nignore_client_abort = true\ndeny = '::1'",
    );
    world.run_for(millis(3_000));
    assert_eq!(world.seen_by(1), ["GET /slow", "GET /hook"]);
}

/// Lets a TCP connection wait for backend 1, and changes its listener and the groups.
fn relay_through(listener: &str, groups: [(&str, u8); 2]) -> (World, Caller) {
    let with = |listener: &str, groups: [(&str, u8); 2]| {
        let mut text = format!(
            "[[listener]]\nname = 'web'\naddress = '{WEB}'\nprotocol = 'tcp'\n{listener}\n"
        );
        for (name, number) in groups {
            let header = if number == 1 {
                "proxy_protocol = 'v1'"
            } else {
                ""
            };
            text += &format!(
                "[[group]]\nname = '{name}'\n{header}\n\
                 backend = [{{ address = '10.0.0.{number}:80', requests_max = 1 }}]\n"
            );
        }
        load(&text)
    };
    let mut world = World::new(1, Rule::FAIR);
    for number in [1, 2] {
        let silent = Box::new(|_: &mut _, _: &_, _| Vec::new());
        world.serve(&format!("10.0.0.{number}:80"), Service::Plain, silent);
    }
    world.publish(&with("group = 'one'", GROUPS));
    world.run_for(millis(1));
    let first = world.connect();
    let waiting = world.client(WEB, vec![send("secret")]);
    world.run_for(millis(100));
    world.publish(&with(listener, groups));
    world.run_for(millis(300));
    world.go_on(&first, vec![Act::Reset]);
    world.run_for(millis(100));
    (world, waiting)
}

/// Returns what each backend has received on the connection that has the bytes of the client.
fn secrets(world: &World) -> Vec<Option<String>> {
    let backends = world.backends.values();
    let secret = |stream: &String| stream.ends_with("secret");
    backends
        .map(|backend| backend.borrow().requests().map(text).find(secret))
        .collect()
}

#[test]
fn waiting_connection_is_routed_by_the_current_table() {
    let (world, _) = relay_through("group = 'two'", [("two", 1), ("one", 2)]);
    let received = secrets(&world);
    assert_eq!(received[0].as_ref().unwrap().matches("PROXY ").count(), 1);
    assert_eq!(received[1], None);

    let (world, _) = relay_through("group = 'two'", GROUPS);
    assert_eq!(secrets(&world), [None, Some("secret".to_owned())]);

    let (world, waiting) = relay_through("group = 'one'\ndeny = '0.0.0.0/0'", GROUPS);
    assert_eq!(secrets(&world), [None, None]);
    assert_eq!(ending(&waiting), Some(Ending::Reset));
}

/// Returns a configuration whose listener has this name and port.
fn with_listener(text: &str, name: &str, port: u16) -> String {
    text.replace("'web'", &format!("'{name}'"))
        .replace(WEB, &format!("192.0.2.1:{port}"))
}

#[test]
fn request_follows_the_address_of_its_listener_and_not_the_name() {
    let before = config("", &site("a", "group = 'one'"), GROUPS);
    let after = config("", &site("a", "group = 'two'"), GROUPS);
    for wait in WAITS {
        for (name, port, expected) in [("www", 80, (200, Some(2))), ("web", 81, (503, None))] {
            let (response, seen) = wait_through(wait, &before, &with_listener(&after, name, port));
            let backend = seen.map(|(number, _)| number);
            assert_eq!((response.status(), backend), expected, "{wait:?} {name}");
            assert_eq!(response.field("connection") == Some("close"), port == 81);
        }
    }
}

#[test]
fn head_that_is_completed_after_its_listener_has_gone_is_routed_by_the_latest_table() {
    let open = config("", &site("a", "group = 'one'"), GROUPS);
    let closed = config("", &site("a", "return = { status = 403 }"), GROUPS);
    let relaying = config(
        "protocol = 'tcp'",
        "[[site]]\nlisteners = 'web'\nhosts = 'a'\ngroup = 'one'",
        GROUPS,
    );
    for (name, port, last, status) in [
        ("www", 80, &closed, 403),
        ("web", 81, &open, 503),
        ("web", 80, &relaying, 503),
    ] {
        let mut world = World::new(1, Rule::FAIR);
        world.backend(1, |_, _| vec![reply("")]);
        world.publish(&load(&open));
        world.run_for(millis(1));
        let client = world.client(WEB, vec![send("GET / HTTP/1.1\r\n")]);
        for text in [&open, last] {
            world.run_for(millis(10));
            world.publish(&load(&with_listener(text, name, port)));
        }
        world.run_for(millis(10));
        let response = world.ask(&client, "Host: a\r\n\r\n").unwrap();
        assert_eq!(response.status(), status, "{name}");
        assert_eq!(response.field("connection") == Some("close"), status == 503);
    }
}
