//! Buffered requests and responses: slow clients occupy no backend, whatever the disk does.

use std::time::Duration;

use weir_http::h2::Http2Settings;

use crate::tests::checker::{check_nothing_is_left, content};
use crate::tests::http2_end::Http2Backends;
use crate::tests::message::Message;
use crate::tests::peers::{Act, Service};
use crate::tests::rule::Rule;
use crate::tests::site::{Caller, ending, millis, reply, request, respond, send, site, text};
use crate::tests::world::{World, load};

const MB: usize = 1_000_000;

/// Creates a site whose backends check the body of each request, and respond with its length.
fn world(count: u8, settings: &str, group: &str, buffer: &str) -> World {
    let config = load(&format!(
        "{}[buffer]\n{buffer}",
        site(count, settings, group)
    ));
    let mut world = World::with_space(1, 1, Rule::FAIR, &config.buffer);
    for number in 1..=count {
        world.backend(number, |request, _| vec![checked(request)]);
    }
    world.publish(&config);
    world.run_for(millis(1));
    world
}

fn checked(request: &Message) -> Act {
    let length = request.body.len();
    assert!(request.body == content(1, false, length), "other bytes");
    reply(&length.to_string())
}

fn upload(method: &str, length: usize) -> Vec<u8> {
    let head = format!("{method} / HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n");
    [head.into_bytes(), content(1, false, length)].concat()
}

fn chunked(head: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = format!("{head}Transfer-Encoding: chunked\r\n\r\n").into_bytes();
    for chunk in body.chunks(10_000) {
        bytes.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
    }
    [&bytes[..], b"0\r\n\r\n"].concat()
}

fn chunked_upload(length: usize) -> Vec<u8> {
    chunked("POST / HTTP/1.1\r\nHost: h\r\n", &content(1, false, length))
}

fn start(world: &mut World, acts: Vec<Act>) -> Caller {
    let client = world.connect();
    world.go_on(&client, acts);
    client
}

/// Returns status and body of the response to a client, and closes its connection.
fn outcome(world: &mut World, client: &Caller) -> (u16, String) {
    let response = world.wait_for(client, 0).expect("a response");
    world.go_on(client, vec![Act::Close]);
    (response.status(), text(&response))
}

fn exchange(world: &mut World, request: Vec<u8>) -> (u16, String) {
    let client = start(world, vec![Act::Send(request)]);
    outcome(world, &client)
}

fn first_request(world: &World) -> Message {
    let backend = world.backends.values().next().unwrap().borrow();
    backend.requests().next().unwrap().clone()
}

fn finish(mut world: World) {
    world.run_for(Duration::from_secs(70));
    check_nothing_is_left(&mut world);
}

const BUFFERED: &str = "request_buffering = \"10MB\"";
const ONE_AT_A_TIME: &str = "[[group.backend]]\naddress = \"10.0.0.1:80\"\nrequests_max = 1";

#[test]
fn slow_uploads_leave_the_only_worker_to_others() {
    let mut world = world(0, "", &format!("{BUFFERED}\n{ONE_AT_A_TIME}"), "");
    world.backend(1, |request, _| vec![checked(request)]);
    let slow = [(); 10].map(|()| {
        let mut first = upload("POST", 100_000);
        let rest = Act::Send(first.split_off(40_000));
        start(&mut world, vec![Act::Send(first), Act::Wait(900_000), rest])
    });
    let began = world.micros();
    assert_eq!(world.get("/").0, 200);
    assert!(world.micros() - began < 5_000);
    assert_eq!(world.seen_by(1), ["GET /"]);
    for client in &slow {
        assert_eq!(outcome(&mut world, client), (200, "100000".to_owned()));
    }
    finish(world);
}

#[test]
fn body_goes_to_a_file_only_beyond_one_mebibyte() {
    let mut world = world(1, "", BUFFERED, "");
    for (length, has_file) in [(1 << 20, false), (3 * MB, true)] {
        let response = exchange(&mut world, upload("POST", length));
        assert_eq!(response, (200, length.to_string()));
        assert_eq!(world.disk.longest > 0, has_file);
    }
    assert_eq!(world.attempts_at(1), 1, "the connection is reused");
    finish(world);
}

#[test]
fn route_turns_off_the_buffering_of_its_group() {
    let route = "[[site.route]]\npath = \"/\"\nrequest_buffering = \"none\"";
    let mut world = world(1, route, BUFFERED, "");
    let part = upload("POST", 100_000)[..50_000].to_vec();
    start(&mut world, vec![Act::Send(part)]);
    world.run_for(millis(10));
    assert_eq!(world.seen_by(1), ["POST /"]);
}

#[test]
fn chunked_body_gets_a_length_unless_it_exceeds_the_limit() {
    for (length, field) in [(0, Some("0")), (90_000, Some("90000")), (MB, None)] {
        let mut world = world(1, "", "request_buffering = \"100KB\"", "");
        let response = exchange(&mut world, chunked_upload(length));
        assert_eq!(response, (200, length.to_string()));
        let request = first_request(&world);
        assert_eq!(request.field("content-length"), field);
        assert_eq!(
            request.field("transfer-encoding").is_some(),
            field.is_none()
        );
        finish(world);
    }
}

#[test]
fn expectation_is_served_by_weir_and_not_forwarded() {
    let mut world = world(1, "limits.body_bytes = 10", BUFFERED, "");
    let head = |length| {
        let fields = format!("Expect: 100-continue\r\nContent-Length: {length}");
        send(&format!("PUT / HTTP/1.1\r\nHost: h\r\n{fields}\r\n\r\n"))
    };
    let short = start(&mut world, vec![head(10)]);
    let long = start(&mut world, vec![head(11)]);
    world.run_for(millis(10));
    assert_eq!(short.borrow().talk.reader.interims, [100]);
    assert!(long.borrow().talk.reader.interims.is_empty());
    assert_eq!(outcome(&mut world, &long).0, 413);
    world.go_on(&short, vec![Act::Send(content(1, false, 10))]);
    assert_eq!(outcome(&mut world, &short).0, 200);
    assert_eq!(first_request(&world).field("expect"), None);
}

#[test]
fn failed_uploads_reach_no_backend() {
    let settings = "limits.body_bytes = \"2MB\"\ntimeouts.body = \"1s\"";
    let mut world = world(1, settings, BUFFERED, "");
    let part = upload("POST", 2 * MB)[..3 * MB / 2].to_vec();
    start(&mut world, vec![Act::Send(part.clone()), Act::Close]);
    assert_eq!(exchange(&mut world, part).0, 408);
    assert_eq!(exchange(&mut world, chunked_upload(2 * MB + 1)).0, 413);
    let broken = [&chunked_upload(50_000)[..30_000], &[b'x'; 20_000]].concat();
    assert_eq!(exchange(&mut world, broken).0, 400);
    assert_eq!(world.attempts_at(1), 0);
    finish(world);
}

#[test]
fn slow_body_keeps_its_space_while_no_other_needs_it() {
    for bytes_in_10_seconds in [100, 3_000] {
        let mut world = world(1, "", BUFFERED, "");
        let bytes = upload("POST", 12 * bytes_in_10_seconds);
        let pieces = bytes.chunks(bytes_in_10_seconds);
        let acts = pieces.flat_map(|piece| [Act::Send(piece.to_vec()), Act::Wait(10_000_000)]);
        let client = start(&mut world, acts.collect());
        world.run_for(Duration::from_secs(125));
        assert_eq!(outcome(&mut world, &client).0, 200);
    }
}

#[test]
fn idempotent_request_is_repeated_whatever_its_size() {
    for (method, status) in [("PUT", 200), ("POST", 502)] {
        let group = format!("{BUFFERED}\nretry.on = [\"reset\"]");
        let mut world = world(2, "", &group, "");
        let attempts = std::rc::Rc::new(std::cell::Cell::new(0));
        for number in 1..=2 {
            let attempts = attempts.clone();
            world.backend(number, move |request, _| match attempts.replace(1) {
                0 => vec![Act::Reset],
                _ => vec![checked(request)],
            });
        }
        assert_eq!(exchange(&mut world, upload(method, 3 * MB)).0, status);
        let seen = world.seen_by(1).len() + world.seen_by(2).len();
        assert_eq!(seen, if status == 200 { 2 } else { 1 });
        finish(world);
    }
}

#[test]
fn buffered_request_is_hedged() {
    let mut world = world(2, "", &format!("{BUFFERED}\nhedge = \"50ms\""), "");
    world.backend(1, |_, _| vec![Act::Wait(5_000_000), respond(500, "")]);
    for _ in 0..2 {
        let response = exchange(&mut world, upload("PUT", 2 * MB));
        assert_eq!(response, (200, "2000000".to_owned()));
    }
    assert!(!world.seen_by(1).is_empty());
    finish(world);
}

#[test]
fn upload_that_an_http2_backend_refuses_is_sent_again() {
    // Without buffering, a request is kept as far as the usual first window of a backend reaches.
    refuse_upload_streams(BUFFERED, 200_000);
    refuse_upload_streams("", 40_000);
    refuse_upload_streams("", 200_000);
}

fn refuse_upload_streams(group: &str, length: usize) {
    let mut world = world(1, "", &format!("{group}\nprotocol = \"h2\""), "");
    world.network().http2_backends = Some(Http2Backends {
        settings: Http2Settings {
            concurrent_streams: 2,
            ..Http2Settings::default()
        },
        announced: Some(100),
        ..Http2Backends::default()
    });
    world.backend(1, |request, _| vec![Act::Wait(5_000), checked(request)]);
    let clients = [(); 6].map(|()| world.connect());
    for client in &clients {
        world.go_on(client, vec![Act::Send(upload("POST", length))]);
    }
    for client in &clients {
        assert_eq!(outcome(&mut world, client), (200, length.to_string()));
    }
    assert_eq!(world.seen_by(1).len(), 6);
    finish(world);
}

#[test]
fn connection_is_not_reused_after_a_response_to_a_part_of_a_body() {
    let mut world = world(1, "", BUFFERED, "");
    world.disk.delay_max = 20_000;
    let early = Box::new(|_: &mut _, _: &_, _| vec![respond(413, "")]);
    world.serve("10.0.0.1:80", Service::Early, early);
    assert_eq!(exchange(&mut world, upload("POST", 3 * MB)).0, 413);
    assert_eq!(world.get("/").0, 413);
    assert_eq!(world.attempts_at(1), 2);
    finish(world);
}

#[test]
fn upload_follows_a_change_of_backends_and_keeps_no_old_table() {
    let mut world = world(1, "", BUFFERED, "");
    world.backend(2, |request, _| vec![checked(request)]);
    let mut first = upload("POST", 100_000);
    let rest = first.split_off(50_000);
    let client = start(&mut world, vec![Act::Send(first)]);
    world.run_for(millis(10));
    world.publish(&load(&site(1, "", BUFFERED).replace("0.0.1:", "0.0.2:")));
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.tables_held(), 1);
    world.go_on(&client, vec![Act::Send(rest)]);
    assert_eq!(outcome(&mut world, &client).0, 200);
    assert_eq!(world.seen_by(2), ["POST /"]);
}

#[test]
fn uploads_pass_unharmed_without_space_or_with_a_failing_disk() {
    for (buffer, failing, reach_backend_early) in [
        ("", 100, false),
        ("files_max = 0", 0, false),
        ("memory_max = 0", 0, false),
        ("memory_max = 0", 20, true),
        ("memory_max = \"1MB\"\nfiles_max = \"1MB\"", 0, true),
    ] {
        let mut world = world(1, "", BUFFERED, buffer);
        world.disk.failing_writes_percent = failing;
        let mut first = chunked_upload(3 * MB);
        let rest = first.split_off(first.len() - 100);
        let client = start(&mut world, vec![Act::Send(first)]);
        world.run_for(millis(500));
        assert_eq!(world.attempts_at(1) == 1, reach_backend_early, "{buffer}");
        let counted = world.stats.buffering.full.read();
        assert_eq!(counted, u64::from(reach_backend_early));
        world.go_on(&client, vec![Act::Send(rest)]);
        assert_eq!(outcome(&mut world, &client), (200, "3000000".to_owned()));
        finish(world);
    }
}

#[test]
fn upload_whose_file_cannot_be_read_gets_503_and_is_not_completed() {
    let mut world = world(1, "", BUFFERED, "");
    world.disk.failing_reads_percent = 100;
    assert_eq!(exchange(&mut world, upload("POST", 2 * MB)).0, 503);
    let backend = world.backends.values().next().unwrap();
    assert!(backend.borrow().requests().all(|it| !it.is_whole));
    finish(world);
}

/// Creates a site with one worker, and a client that asks it for a download but does not read.
fn stalled_download(group: &str, length: usize, is_chunked: bool) -> (World, Caller) {
    let group = format!("{group}\nqueue.timeout = \"100ms\"\n{ONE_AT_A_TIME}");
    let mut world = world(0, "timeouts.body = \"2s\"", &group, "");
    world.backend(1, move |request, _| {
        let (start, body) = ("HTTP/1.1 200 OK\r\n", content(2, true, length));
        match request.target() {
            "/quick" => vec![reply("")],
            _ if is_chunked => vec![Act::Send(chunked(start, &body))],
            _ => vec![
                send(&format!("{start}Content-Length: {length}\r\n\r\n")),
                Act::Send(body),
            ],
        }
    });
    let acts = vec![Act::Read(false), send(&request("GET", "/"))];
    let client = start(&mut world, acts);
    world.run_for(millis(200));
    (world, client)
}

fn read_download(mut world: World, client: &Caller, length: usize) {
    world.go_on(client, vec![Act::Read(true)]);
    while client.borrow().talk.whole() == 0 {
        assert_eq!(ending(client), None);
        world.run_for(millis(10));
    }
    let is_same = client.borrow().talk.reader.messages[0].body == content(2, true, length);
    assert!(is_same, "other bytes");
    world.go_on(client, vec![Act::Close]);
    finish(world);
}

#[test]
fn backend_is_free_while_a_slow_client_reads_what_fits() {
    for is_chunked in [false, true] {
        for (group, length, quick) in [
            ("", MB, 200),
            ("", 2 * MB, 503),
            ("response_buffering = \"none\"", MB, 503),
            ("response_buffering = \"4MB\"", 3 * MB, 200),
        ] {
            let (mut world, client) = stalled_download(group, length, is_chunked);
            assert_eq!(world.get("/quick").0, quick, "{group} {length}");
            assert_eq!(world.disk.longest > 0, length == 3 * MB);
            read_download(world, &client, length);
        }
    }
}

#[test]
fn long_stream_to_a_slow_client_reuses_its_file_and_does_not_time_out() {
    let (mut world, client) = stalled_download("response_buffering = \"2MiB\"", 7 * MB, true);
    let sip = [Act::Read(true), Act::Wait(100), Act::Read(false)];
    while client.borrow().talk.whole() == 0 {
        assert_eq!(ending(&client), None);
        world.go_on(&client, sip.to_vec());
        world.run_for(millis(500));
    }
    assert!(world.micros() > 6_000_000, "three times timeouts.body");
    assert_eq!(world.disk.longest, 3 << 20);
    read_download(world, &client, 7 * MB);
}

#[test]
fn client_that_never_reads_loses_its_buffered_response() {
    let (mut world, _client) = stalled_download("response_buffering = \"4MB\"", 3 * MB, false);
    assert_eq!(world.disk.files.len(), 1);
    world.run_for(Duration::from_secs(5));
    assert!(world.disk.files.is_empty());
    assert_eq!(world.buffers(), 0);
}

#[test]
fn response_whose_file_cannot_be_read_is_cut() {
    let (mut world, client) = stalled_download("response_buffering = \"4MB\"", 3 * MB, true);
    world.disk.failing_reads_percent = 100;
    world.go_on(&client, vec![Act::Read(true)]);
    assert_eq!(world.wait_for(&client, 0), None);
    finish(world);
}
