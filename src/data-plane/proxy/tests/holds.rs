//! Stateful shard rules: requests wait for a held key, and backends can pass them on.

use weir_link::connection_dump::{BusyKey, Inquiry};

use crate::tests::inspection::inquire;
use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::Rule;
use crate::tests::site::{Caller, WEB, millis, reply, send, text};
use crate::tests::world::{World, load};

const HELD: &str = "holds = [{ key = 'acme', id = 7, limit = '30s' }]";
const REDIRECTS: &str = "redirect_to = ['g1', 'g2']";
const BY_HEADER: &str = "header = 'x-tenant'";

/// Returns a configuration in which `acme` belongs to the group with this number, and all other
/// keys to the first.
fn config(owner: u8, keys: &str) -> String {
    let mut text = format!(
        "[[listener]]\nname = 'web'\naddress = '{WEB}'\n[[site]]\nshard = 't'\n\
         [[shard]]\nname = 't'\nkey = {{ {BY_HEADER} }}\nstateful = true\ndefault = 'g1'\n\
         map = [{{ key = 'acme', group = 'g{owner}' }}]\n{keys}\n"
    );
    for number in 1..=3 {
        text += &format!("[[group]]\nname = 'g{number}'\nbackends = ['10.0.0.{number}:80']\n");
        text += "timeouts.response = '3s'\n";
    }
    text
}

/// Each backend responds with its number, after the milliseconds in the path.
fn start(config: &str) -> World {
    let mut world = World::new(1, Rule::FAIR);
    for number in 1..=3 {
        world.backend(number, move |request, _| {
            let delay: u64 = request.target()[1..].parse().unwrap();
            vec![Act::Wait(1000 * delay), reply(&number.to_string())]
        });
    }
    change(&mut world, config);
    world
}

fn change(world: &mut World, config: &str) {
    world.publish(&load(config));
    world.run_for(millis(5));
}

fn post(key: &str, delay: u64, padding: usize) -> String {
    let body = format!("{{\"tenant\": \"{key}\"}}{}", " ".repeat(padding));
    let length = body.len();
    format!("POST /{delay} HTTP/1.1\r\nHost: h\r\nX-Tenant: {key}\r\n")
        + &format!("Content-Length: {length}\r\n\r\n{body}")
}

fn begin(world: &mut World, request: &str) -> Caller {
    let client = world.client(WEB, vec![send(request)]);
    client
        .borrow_mut()
        .talk
        .reader
        .asked
        .push_back("POST".to_owned());
    world.run_for(millis(2));
    client
}

fn busy(world: &mut World) -> Option<BusyKey> {
    inquire(world, Inquiry::Holds).remove(&7).expect("the hold")
}

fn redirect(world: &mut World, number: u8, value: &str) {
    let response = format!("HTTP/1.1 421 X\r\nWeir-Group: {value}\r\nContent-Length: 0\r\n\r\n");
    let respond = Box::new(move |_: &mut _, _: &_, _| vec![send(&response)]);
    world.serve(&format!("10.0.0.{number}:80"), Service::Early, respond);
}

#[test]
fn held_requests_wait_for_those_in_flight_and_reach_only_the_new_group() {
    for (from, to) in [
        (BY_HEADER, BY_HEADER),
        (BY_HEADER, "json = '/tenant'"),
        ("timeouts.", "request_buffering = '1MiB'\ntimeouts."),
    ] {
        let config = |owner, keys| config(owner, keys).replace(from, to);
        let mut world = start(&config(1, ""));
        let slow = begin(&mut world, &post("acme", 900, 0));
        change(&mut world, &config(1, HELD));
        let waiting = [1, 2, 3].map(|delay| begin(&mut world, &post("acme", delay, 70_000)));
        assert_eq!(world.fetch(&post("other", 0, 0)).1, "1");
        assert!(matches!(busy(&mut world), Some(BusyKey::InFlight(..))));
        // Another change routes the waiting requests again.
        change(&mut world, &config(1, HELD));
        world.wait_for(&slow, 0).unwrap();
        assert_eq!(busy(&mut world), None);
        change(&mut world, &config(2, ""));
        assert_eq!(world.seen_by(2), ["POST /1", "POST /2", "POST /3"], "{to}");
        for client in waiting {
            assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "2");
        }
        assert_eq!(world.seen_by(1), ["POST /900", "POST /0"]);
    }
}

#[test]
fn queued_request_of_a_held_key_leaves_its_place_to_others() {
    let config =
        |owner, keys| config(owner, keys).replace("timeouts.", "requests_max = 1\ntimeouts.");
    let mut world = start(&config(1, ""));
    begin(&mut world, &post("other", 100, 0));
    let queued = begin(&mut world, &post("acme", 1, 0));
    change(&mut world, &config(1, HELD));
    assert_eq!(busy(&mut world), None);
    assert_eq!(world.fetch(&post("other", 0, 0)).0, 200);
    world.run_for(millis(7000));
    change(&mut world, &config(2, ""));
    assert_eq!(text(&world.wait_for(&queued, 0).unwrap()), "2");
}

#[test]
fn held_key_gets_a_quarter_of_the_connections_until_its_timeout() {
    let mut world = start(&config(1, HELD).replace("[[site]]", "connections_max = 8\n[[site]]"));
    let first = begin(&mut world, &post("acme", 0, 0));
    begin(&mut world, &post("acme", 0, 0));
    assert_eq!(world.fetch(&post("acme", 0, 0)).0, 503);
    assert!(world.micros() < 100_000);
    let response = world.wait_for(&first, 0).unwrap();
    assert_eq!(
        (response.status(), response.field("retry-after")),
        (503, Some("1"))
    );
    assert!((10_000_000..10_050_000).contains(&world.micros()));
    assert_eq!(world.attempts_at(1), 0);
}

#[test]
fn key_is_busy_until_the_backend_responds_to_a_client_that_has_left() {
    for leaving in [Act::Close, Act::Reset] {
        let mut world = start(&config(1, ""));
        let client = begin(&mut world, &post("acme", 2500, 0));
        world.go_on(&client, vec![leaving]);
        change(&mut world, &config(1, HELD));
        world.run_for(millis(2000));
        assert!(matches!(busy(&mut world), Some(BusyKey::InFlight(..))));
        world.run_for(millis(600));
        assert_eq!(busy(&mut world), None);
    }
}

#[test]
fn request_without_a_response_keeps_only_its_own_key_busy_for_the_timeout() {
    for key in ["acme", "other"] {
        let mut world = start(&config(1, ""));
        assert_eq!(world.fetch(&post(key, 5000, 0)).0, 504);
        change(&mut world, &config(1, HELD));
        world.run_for(millis(2900));
        assert_eq!(
            matches!(busy(&mut world), Some(BusyKey::Unanswered(_))),
            key == "acme"
        );
        world.run_for(millis(100));
        assert_eq!(busy(&mut world), None);
    }
}

#[test]
fn short_timeout_of_a_route_keeps_the_key_busy_for_that_of_the_group() {
    let route = "[[site.route]]\npath_prefix = '/'\ntimeouts.response = '100ms'\n[[shard]]";
    let config = |keys| config(1, keys).replace("[[shard]]", route);
    let mut world = start(&config(""));
    assert_eq!(world.fetch(&post("acme", 2500, 0)).0, 504);
    change(&mut world, &config(HELD));
    world.run_for(millis(2900));
    assert!(matches!(busy(&mut world), Some(BusyKey::Unanswered(_))));
    world.run_for(millis(100));
    assert_eq!(busy(&mut world), None);
}

#[test]
fn request_without_a_response_keeps_its_key_busy_after_a_rename_of_the_rule() {
    // The request times out after 3 s, and its backend may work for another 3 s.
    for renamed_after in [1000, 4000] {
        let mut world = start(&config(1, ""));
        begin(&mut world, &post("acme", 9000, 0));
        world.run_for(millis(renamed_after));
        change(&mut world, &config(1, HELD).replace("'t'", "'u'"));
        world.run_for(millis(5500 - renamed_after));
        assert!(matches!(busy(&mut world), Some(BusyKey::Unanswered(_))));
        world.run_for(millis(1500));
        assert_eq!(busy(&mut world), None);
    }
}

#[test]
fn request_from_before_its_route_to_the_rule_keeps_the_key_busy() {
    for (from, to) in [("stateful = true", ""), ("shard = 't'", "group = 'g1'")] {
        let mut world = start(&config(1, "").replace(from, to));
        let slow = begin(&mut world, &post("acme", 500, 0));
        change(&mut world, &config(1, ""));
        change(&mut world, &config(1, HELD));
        assert!(
            matches!(busy(&mut world), Some(BusyKey::Unknown(..))),
            "{from}"
        );
        world.wait_for(&slow, 0).unwrap();
        assert_eq!(busy(&mut world), None);
    }
}

#[test]
fn requests_of_other_keys_and_sites_do_not_keep_a_key_busy() {
    const OTHER: &str = "[[site]]\nhosts = 'other'\ngroup = 'g1'\n";
    let mut world = start(&config(1, ""));
    begin(&mut world, &post("other", 500, 0));
    change(&mut world, &(config(1, "") + OTHER));
    begin(&mut world, "GET /500 HTTP/1.1\r\nHost: other\r\n\r\n");
    change(&mut world, &(config(1, HELD) + OTHER));
    assert_eq!(busy(&mut world), None);
}

#[test]
fn aborted_upload_keeps_its_key_busy_for_only_a_second() {
    for leaving in [Act::Close, Act::Reset] {
        let mut world = start(&config(1, ""));
        let client = begin(&mut world, post("acme", 0, 9).trim_end());
        world.go_on(&client, vec![leaving]);
        change(&mut world, &config(1, HELD));
        assert!(busy(&mut world).is_some());
        world.run_for(millis(1000));
        assert_eq!(busy(&mut world), None);
    }
}

#[test]
fn tunnel_of_a_held_key_is_busy_until_its_backend_has_closed() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: x\r\n\r\n";
    for (closing_millis, is_drained) in [(300, true), (2500, false)] {
        let mut world = start(&config(1, ""));
        world.backend(1, move |_, _| {
            let switch = send(&format!("HTTP/1.1 101 X\r\n{UPGRADE}"));
            vec![
                switch,
                Act::Await(9),
                Act::Wait(1000 * closing_millis),
                Act::Close,
            ]
        });
        begin(
            &mut world,
            &format!("GET /0 HTTP/1.1\r\nHost: h\r\nX-Tenant: acme\r\n{UPGRADE}"),
        );
        change(&mut world, &config(1, HELD));
        for _ in 0..2 {
            assert!(busy(&mut world).is_some());
            world.run_for(millis(200));
        }
        world.run_for(millis(1000));
        assert_eq!(busy(&mut world).is_none(), is_drained);
    }
}

#[test]
fn key_of_a_lost_client_is_busy_until_its_backend_has_closed() {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    const PONG: &[u8] = b"\x8a\x80\0\0\0\0";
    // The client is lost before the hold begins, or while weir ends its tunnel.
    for lost_millis in [5, 50] {
        for (closing_millis, is_drained) in [(300, true), (2500, false)] {
            let mut world = start(&config(1, ""));
            world.backend(1, move |_, _| {
                let switch = send(&format!("HTTP/1.1 101 X\r\n{UPGRADE}"));
                let wait = Act::Wait(1000 * closing_millis);
                vec![switch, Act::Tunnel, Act::Await(9), wait, Act::Close]
            });
            let head = format!("GET /0 HTTP/1.1\r\nHost: h\r\nX-Tenant: acme\r\n{UPGRADE}");
            let client = begin(&mut world, &head);
            let wait = Act::Wait(1000 * lost_millis);
            world.go_on(&client, vec![Act::Send(PONG.into()), wait, Act::Reset]);
            world.run_for(millis(20));
            change(&mut world, &config(1, HELD));
            for _ in 0..2 {
                assert!(busy(&mut world).is_some());
                world.run_for(millis(200));
            }
            world.run_for(millis(1500));
            assert_eq!(busy(&mut world).is_none(), is_drained, "{lost_millis}");
        }
    }
}

#[test]
fn reset_of_a_tcp_client_is_passed_on_but_an_idle_one_blocks_no_hold() {
    for (length, last, ending) in [
        (10, Act::Reset, Ending::Reset),
        (10, Act::Wait(9_000_000), Ending::Finished),
        (50_000, Act::Reset, Ending::Reset),
    ] {
        let config = |keys| {
            config(1, keys)
                .replace("[[site]]", "protocol = 'tcp'\ntimeouts.idle = '1s'")
                .replace(BY_HEADER, "client_address = true")
        };
        let mut world = start(&config(""));
        let respond = Box::new(|_: &mut _, _: &_, _| vec![Act::Await(9), Act::Close]);
        let backend = world.serve("10.0.0.1:80", Service::Plain, respond);
        world.client(
            WEB,
            vec![Act::Send(vec![0; length]), Act::Wait(20_000), last],
        );
        world.run_for(millis(2500));
        let endings: Vec<_> = backend
            .borrow()
            .talks
            .values()
            .map(|talk| talk.ending)
            .collect();
        assert_eq!(endings, [Some(ending)]);
        let is_blocked = world.stats.stateful.has_unanswered.read() != 0;
        assert_eq!(is_blocked, ending == Ending::Reset);
    }
}

#[test]
fn tcp_client_that_leaves_as_a_hold_begins_does_not_block_it() {
    // It has closed its side just before, or it resets the connection after weir's end of file.
    for (before, after) in [(Act::Finish, Act::Wait(0)), (Act::Wait(0), Act::Reset)] {
        for (closing_millis, is_drained) in [(300, true), (2500, false)] {
            let config = |keys: &str| {
                config(1, keys)
                    .replace("acme", "198.51.100.7")
                    .replace("[[site]]", "protocol = 'tcp'")
                    .replace(BY_HEADER, "client_address = true")
            };
            let mut world = start(&config(""));
            let acts = vec![Act::Await(9), Act::Wait(1000 * closing_millis), Act::Close];
            let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
            world.serve("10.0.0.1:80", Service::Plain, respond);
            let client = world.client(WEB, vec![Act::Tunnel, send("quit"), before.clone()]);
            world.run_for(millis(20));
            change(&mut world, &config(HELD));
            assert!(busy(&mut world).is_some());
            world.go_on(&client, vec![after.clone()]);
            world.run_for(millis(1500));
            assert_eq!(busy(&mut world).is_none(), is_drained, "{before:?}");
        }
    }
}

#[test]
fn requests_and_connections_wait_while_the_process_is_fenced() {
    let tcp = config(1, "")
        .replace("[[site]]", "protocol = 'tcp'")
        .replace(BY_HEADER, "client_address = true");
    for config in [config(1, ""), tcp] {
        let mut world = start(&config);
        world.stats.stateful.fenced.set(1);
        let client = begin(&mut world, &post("other", 0, 0));
        change(&mut world, &config);
        world.run_for(millis(1000));
        assert_eq!(world.attempts_at(1), 0);
        world.stats.stateful.fenced.set(0);
        assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "1");
    }
}

#[test]
fn redirected_request_is_served_once_if_it_was_kept() {
    let mut world = start(&config(1, REDIRECTS));
    redirect(&mut world, 1, "g2");
    let second = world.backend(2, |request, _| vec![reply(&request.body.len().to_string())]);
    for padding in [0, 50 * 1024] {
        assert_eq!(
            world.fetch(&post("acme", 0, padding)),
            (200, (18 + padding).to_string())
        );
    }
    for _ in 0..2 {
        assert_eq!(
            world
                .fetch("GET / HTTP/1.1\r\nHost: h\r\nX-Tenant: acme\r\n\r\n")
                .1,
            "0"
        );
    }
    assert_eq!(world.backend_connections(1), 3);
    world.backend(1, |_, _| {
        vec![send("HTTP/1.1 421 X\r\nWeir-Group: g2\r\n\r\n")]
    });
    world.run_for(millis(120_000));
    assert_eq!(world.fetch(&post("acme", 0, 200_000)).0, 503);
    assert_eq!(second.borrow().requests().count(), 4);
}

#[test]
fn redirect_in_a_circle_or_to_an_unlisted_group_gets_502() {
    for (value, attempts) in [("g2", 3), ("g3", 1), ("", 1)] {
        let mut world = start(&config(1, REDIRECTS));
        redirect(&mut world, 1, value);
        redirect(&mut world, 2, "g1");
        assert_eq!(world.fetch(&post("acme", 0, 0)).0, 502);
        assert_eq!(
            (1..=3).flat_map(|number| world.seen_by(number)).count(),
            attempts
        );
    }
}

#[test]
fn owner_is_remembered_until_it_expires_or_the_key_is_held_or_mapped() {
    let mut world = start(&config(1, REDIRECTS));
    redirect(&mut world, 1, "g2; max-age=60");
    let lookups_after = |world: &mut World, key| {
        assert_eq!(world.fetch(&post(key, 0, 0)).1, "2");
        world.seen_by(1).len()
    };
    assert_eq!(
        ["acme", "acme", "other"].map(|key| lookups_after(&mut world, key)),
        [1, 1, 2]
    );
    world.run_for(millis(60_000));
    assert_eq!(lookups_after(&mut world, "acme"), 3);
    change(&mut world, &config(1, HELD));
    change(&mut world, &config(1, REDIRECTS));
    assert_eq!(lookups_after(&mut world, "acme"), 4);
    change(&mut world, &config(3, REDIRECTS));
    assert_eq!(world.fetch(&post("acme", 0, 0)).1, "3");
}

#[test]
fn redirected_request_in_a_queue_follows_a_quick_move() {
    let config = |keys: &str| {
        config(1, &format!("{REDIRECTS}\n{keys}"))
            .replace("timeouts.", "requests_max = 1\ntimeouts.")
    };
    let mut world = start(&config(""));
    redirect(&mut world, 1, "g2");
    begin(&mut world, &post("other", 900, 0));
    let queued = begin(&mut world, &post("acme", 0, 0));
    world.run_for(millis(20));
    change(&mut world, &config(HELD));
    if busy(&mut world).is_some() {
        world.run_for(millis(300));
        assert_eq!(busy(&mut world), None);
    }
    world.backend(1, |_, _| vec![reply("1")]);
    change(&mut world, &config(""));
    assert_eq!(text(&world.wait_for(&queued, 0).unwrap()), "1");
}

#[test]
fn client_can_neither_send_nor_see_the_headers_of_redirects() {
    const FORGED: &str = "Weir-Group: g2\r\nWeir-Epoch: 99\r\nWeir_Epoch: 99\r\n";
    let mut world = start(&config(1, REDIRECTS));
    let backend = world.backend(1, |_, _| {
        vec![send(&format!("HTTP/1.1 204 X\r\n{FORGED}\r\n"))]
    });
    let client = begin(
        &mut world,
        &post("acme", 0, 0).replace("Host", &format!("{FORGED}Host")),
    );
    let response = world.wait_for(&client, 0).unwrap();
    let request = backend.borrow().requests().next().cloned().unwrap();
    let names = ["weir-group", "weir-epoch", "weir_epoch"];
    assert_eq!(
        names.map(|name| request.field(name)),
        [None, Some("1"), None]
    );
    assert_eq!(names.map(|name| response.field(name)), [None; 3]);
}
