//! Copies of requests for a second group.

use std::cell::RefCell;
use std::rc::Rc;

use weir_base::limits::MIRRORED_MAX;
use weir_http::h2::Http2Settings;

use crate::tests::checker::check_nothing_is_left;
use crate::tests::message::Message;
use crate::tests::peers::{Act, Backend};
use crate::tests::site::{WEB, millis, reply, request, request_with, respond, send, site, text};
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::world::{World, load};

const ALL: &str = "mirror = { group = \"copy\" }";

/// Returns the group `copy`, whose backend has the number 9.
fn copy(keys: &str) -> String {
    format!("\n[[group]]\nname = \"copy\"\nbackends = [\"10.0.0.9:80\"]\n{keys}\n")
}

/// Creates a site whose mirror responds with 500.
fn mirrored(settings: &str, app: &str, of_copy: &str) -> (World, Rc<RefCell<Backend>>) {
    let mut world = World::site(1, &format!("{settings}{}", copy(of_copy)), app);
    let mirror = world.backend(9, |_, _| vec![respond(500, &"x".repeat(40_000))]);
    (world, mirror)
}

fn copies(mirror: &RefCell<Backend>) -> Vec<Message> {
    mirror.borrow().requests().cloned().collect()
}

/// Returns the numbers of copies that were sent, too large, without a backend, and shed.
fn counts(world: &mut World) -> [u64; 4] {
    let stats = &world.worker().data_plane.cx.conns.stats.mirror;
    [
        &stats.sent,
        &stats.too_large,
        &stats.no_backend,
        &stats.overload,
    ]
    .map(|it| it.read())
}

fn assert_nothing_is_left(world: &mut World) {
    world.run_for(millis(130_000));
    check_nothing_is_left(world);
    assert_eq!(world.worker().data_plane.cx.conns.keys().count(), 0);
}

#[test]
fn mirror_gets_whole_requests_over_one_connection_and_clients_see_nothing_of_it() {
    let (mut world, mirror) = mirrored(ALL, "", "");
    let long = "0123456789".repeat(6_000);
    let chunked = "PUT /c HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n\
                   2\r\nab\r\n1\r\nc\r\n0\r\n\r\n";
    for request in [
        &request("GET", "/a"),
        &request_with("POST", "/b", &long),
        chunked,
    ] {
        assert_eq!(world.fetch(request).0, 200);
        world.run_for(millis(5));
    }
    assert_eq!(world.seen_by(9), ["GET /a", "POST /b", "PUT /c"]);
    let bodies: Vec<String> = copies(&mirror).iter().map(text).collect();
    assert!(bodies == ["", &long, "abc"]);
    assert_eq!(world.backend_connections(9), 1);
    assert_eq!([200, 500].map(|it| world.requests_with(it)), [3, 0]);
    assert_nothing_is_left(&mut world);
}

#[test]
fn each_of_several_mirrors_gets_the_requests_that_its_own_limit_admits() {
    let settings = "mirror = [{ group = \"copy\" }, { group = \"small\", body_bytes = 100 }]\n\
                    [[group]]\nname = \"small\"\nbackends = [\"10.0.0.8:80\"]";
    let (mut world, mirror) = mirrored(settings, "", "");
    world.backend(8, |_, _| vec![respond(200, "")]);
    let long = "0123456789".repeat(6_000);
    for request in [
        request_with("PUT", "/a", "x"),
        request_with("PUT", "/b", &long),
    ] {
        assert_eq!(world.fetch(&request).0, 200);
        world.run_for(millis(5));
    }
    assert_eq!(world.seen_by(8), ["PUT /a"]);
    let bodies: Vec<String> = copies(&mirror).iter().map(text).collect();
    assert!(bodies == ["x", &long]);
    assert_nothing_is_left(&mut world);
}

#[test]
fn buffered_request_is_copied_as_well() {
    let (mut world, mirror) = mirrored(ALL, "request_buffering = \"1MiB\"", "");
    let long = "0123456789".repeat(6_000);
    assert_eq!(world.fetch(&request_with("POST", "/", &long)).0, 200);
    world.run_for(millis(5));
    assert!(copies(&mirror).iter().map(text).eq([long]));
}

#[test]
fn pipelined_requests_and_streams_are_copied_one_by_one() {
    let (mut world, mirror) = mirrored(&format!("{ALL}\n{HTTP2}"), "", "");
    let both = request_with("POST", "/", "1") + &request_with("POST", "/", "2");
    let client = world.client(WEB, vec![send(&both)]);
    world.wait_for(&client, 1).unwrap();
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    browser.ask(&world, &request_with("POST", "/", "3"));
    browser.run(&mut world, 10, true);
    let mut bodies: Vec<String> = copies(&mirror).iter().map(text).collect();
    bodies.sort();
    assert_eq!(bodies, ["1", "2", "3"]);
}

#[test]
fn percentage_and_routes_decide_what_is_copied() {
    let settings = "mirror = { group = \"copy\", percent = 20 }\n\
                    [[site.route]]\npath = \"/private\"\nmirror = false\n\
                    [[site.route]]\npath = \"/direct\"\ngroup = \"copy\"";
    let (mut world, _) = mirrored(settings, "", "");
    world.backend(9, |_, _| vec![reply("")]);
    let client = world.connect();
    for (target, times) in [("/", 500), ("/private", 50), ("/direct", 50)] {
        for _ in 0..times {
            world.ask(&client, &request("GET", target)).unwrap();
        }
    }
    let seen = world.seen_by(9);
    let count = |line| seen.iter().filter(|it| *it == line).count();
    assert!((70..130).contains(&count("GET /")), "{}", count("GET /"));
    assert_eq!([count("GET /private"), count("GET /direct")], [0, 50]);
}

#[test]
fn copy_has_the_rules_of_its_own_group_and_not_those_of_the_serving_one() {
    let secret = "request.set_header = \"X-Secret: 1\"";
    let marked = "request.set_header = \"X-Group: {group} {http_host}\"";
    for app in [secret, ""] {
        let (mut world, mirror) = mirrored(ALL, app, marked);
        let served = world.backend(1, |_, _| vec![reply("")]);
        world.get("/");
        let copy = &copies(&mirror)[0];
        assert_eq!(
            [copy.field("x-secret"), copy.field("x-group")],
            [None, Some("copy h")]
        );
        assert!(copy.field("x-forwarded-for").is_some());
        assert_eq!(copies(&served)[0].field("x-group"), None);
    }
}

#[test]
fn long_and_unfinished_bodies_are_not_copied() {
    let (mut world, _) = mirrored("mirror = { group = \"copy\", body_bytes = 4 }", "", "");
    let chunked = "PUT / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n\
                   3\r\nabc\r\n3\r\ndef\r\n0\r\n\r\n";
    assert_eq!(world.fetch(&request_with("POST", "/", "12345")).0, 200);
    assert_eq!(world.fetch(chunked).0, 200);
    let part = send(request_with("POST", "/", "1234").trim_end_matches('4'));
    world.client(WEB, vec![part, Act::Wait(2_000), Act::Close]);
    world.run_for(millis(10));
    assert_eq!(
        (world.attempts_at(9), counts(&mut world)),
        (0, [0, 2, 0, 0])
    );
}

#[test]
fn mirror_that_hangs_delays_no_client_and_gets_a_bounded_number_of_copies() {
    let (mut world, _) = mirrored(ALL, "", "");
    world.backend(9, |_, _| Vec::new());
    for _ in 0..MIRRORED_MAX + 10 {
        let began = world.micros();
        assert_eq!(world.get("/").0, 200);
        assert!(world.micros() - began < 5_000);
    }
    assert_eq!(counts(&mut world), [MIRRORED_MAX as u64, 0, 0, 10]);
    assert_nothing_is_left(&mut world);
    world.get("/");
    assert_eq!(world.backend_connections(9), MIRRORED_MAX + 1);
}

#[test]
fn requests_whose_body_never_comes_do_not_keep_others_from_being_copied() {
    let (mut world, _) = mirrored(ALL, "", "");
    let head = "POST /held HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n";
    for _ in 0..MIRRORED_MAX + 10 {
        world.client(WEB, vec![send(head), Act::Wait(1_000_000), Act::Reset]);
    }
    world.run_for(millis(100));
    assert_eq!(counts(&mut world), [0, 0, 0, 10]);
    world.get("/a");
    world.fetch(&request_with("POST", "/b", &"x".repeat(60_000)));
    world.run_for(millis(5));
    assert_eq!(world.seen_by(9), ["GET /a", "POST /b"]);
    assert_nothing_is_left(&mut world);
}

#[test]
fn client_whose_copies_hang_loses_a_permit_to_another_client() {
    let settings = format!("{ALL}\ntrusted_proxies = [\"0.0.0.0/0\"]");
    let (mut world, _) = mirrored(&settings, "", "");
    let mirror = world.backend(9, |_, _| Vec::new());
    for _ in 0..MIRRORED_MAX {
        world.get("/slow");
    }
    world.fetch("GET /other HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n");
    world.run_for(millis(5));
    assert_eq!(world.seen_by(9).last().unwrap(), "GET /other");
    let open = mirror
        .borrow()
        .talks
        .values()
        .filter(|talk| talk.ending.is_none())
        .count();
    assert_eq!(open, MIRRORED_MAX);
    assert_nothing_is_left(&mut world);
}

#[test]
fn copy_neither_waits_for_a_full_mirror_nor_for_one_that_refuses() {
    let full = "[[group]]\nname = \"copy\"\n\
                backend = [{ address = \"10.0.0.9:80\", requests_max = 1 }]";
    let mut world = World::site(1, &format!("{ALL}\n{full}"), "");
    world.backend(9, |_, _| vec![Act::Wait(100_000), Act::Reset]);
    assert_eq!([world.get("/").0, world.get("/").0], [200; 2]);
    world.refuse(9);
    world.run_for(millis(200));
    assert_eq!(world.get("/").0, 200);
    assert_nothing_is_left(&mut world);
    assert_eq!(
        (world.attempts_at(9), counts(&mut world)),
        (2, [2, 0, 1, 0])
    );
}

#[test]
fn long_response_of_a_mirror_is_not_read() {
    let (mut world, _) = mirrored(ALL, "", "");
    let head = "HTTP/1.1 200 OK\r\nContent-Length: 2000000\r\n\r\n";
    let mirror = world.backend(9, move |_, _| vec![send(head)]);
    world.get("/");
    world.run_for(millis(5));
    let talks = &mirror.borrow().talks;
    assert_eq!(
        talks.values().filter(|talk| talk.ending.is_some()).count(),
        1
    );
}

#[test]
fn copies_follow_their_group_when_it_changes_or_moves() {
    let (mut world, _) = mirrored(ALL, "", "");
    world.backend(8, |_, _| vec![reply("")]);
    world.get("/first");
    let changed = copy("").replace(".9:", ".8:");
    world.publish(&load(&site(1, &format!("{ALL}{changed}"), "")));
    world.get("/changed");
    world.publish(&load(&(site(1, ALL, "") + &changed)));
    world.get("/moved");
    assert_eq!(world.seen_by(9), ["GET /first"]);
    assert_eq!(world.seen_by(8), ["GET /changed", "GET /moved"]);
}

#[test]
fn request_that_a_new_table_rejects_is_not_copied() {
    let (mut world, mirror) = mirrored(ALL, "request_buffering = '1MiB'", "");
    let upload = request_with("POST", "/", "secret");
    let (first, rest) = upload.split_at(upload.len() - 3);
    let client = world.client(WEB, vec![send(first)]);
    world.run_for(millis(10));
    let denying = format!("deny = '0.0.0.0/0'\n{ALL}{}", copy(""));
    world.publish(&load(&site(1, &denying, "")));
    world.run_for(millis(1));
    world.go_on(&client, vec![send(rest)]);
    assert_eq!(world.wait_for(&client, 0).unwrap().status(), 403);
    world.run_for(millis(10));
    assert_eq!(copies(&mirror), []);
    assert_eq!(world.stats.mirror.outdated.read(), 1);
}
