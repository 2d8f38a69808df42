//! When the connections of an exchange are read, and which timeout runs.

use crate::tests::peers::{Act, Service};
use crate::tests::rule::Fate;
use crate::tests::site::{WEB, millis, request, request_with, send, text};
use crate::tests::world::World;

const CHUNKED_POST: &str = "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";

#[test]
fn client_is_seen_to_leave_while_its_complete_request_waits_to_be_sent() {
    let mut world = World::site(1, "", "");
    world.decide(1, Fate::NoResponse);
    let body = "x".repeat(70_000);
    let request = format!("{CHUNKED_POST}{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    world.client(WEB, vec![send(&request), Act::Wait(20_000), Act::Close]);
    world.run_for(millis(50));
    assert_eq!(world.requests_with(499), 1);
}

#[test]
fn request_that_ends_after_its_response_has_begun_does_not_start_the_timeout_of_an_attempt() {
    let mut world = World::site(1, "", "retry.per_try_timeout = \"50ms\"");
    let respond = Box::new(|_: &mut _, _: &_, _| {
        let head = send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n");
        vec![head, Act::Wait(500_000), send("late")]
    });
    world.serve("10.0.0.1:80", Service::Early, respond);
    let client = world.client(
        WEB,
        vec![send(CHUNKED_POST), Act::Wait(10_000), send("0\r\n\r\n")],
    );
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "late");
}

#[test]
fn client_that_leaves_a_silent_stream_frees_its_backend() {
    for departure in [Act::Close, Act::Finish, Act::Reset] {
        let mut world = World::site(1, "", "");
        world.backend(1, |_, _| {
            vec![send(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n",
            )]
        });
        world.client(
            WEB,
            vec![send(&request("GET", "/")), Act::Wait(20_000), departure],
        );
        world.run_for(millis(10));
        assert_eq!(world.open_links(), 2);
        world.run_for(millis(20));
        assert_eq!(world.open_links(), 0);
        world.run_for(millis(2_000));
        assert!(
            world.failed_requests().is_empty(),
            "the backend is not to blame"
        );
    }
}

#[test]
fn paused_client_that_leaves_gives_up_its_place_in_the_queue() {
    let group =
        "queue.timeout = \"10s\"\nbackend = [{ address = \"10.0.0.1:80\", requests_max = 1 }]";
    let mut world = World::site(0, "", group);
    world.backend(1, |_, _| Vec::new());
    world.client(WEB, vec![send(&request("GET", "/"))]);
    world.run_for(millis(5));
    world.client(WEB, vec![send(CHUNKED_POST), Act::Wait(20_000), Act::Close]);
    world.run_for(millis(400));
    assert_eq!(world.requests_with(499), 1);
}

#[test]
fn client_that_is_paused_for_its_pipelined_requests_frees_its_backend_when_it_leaves() {
    for (departure, links) in [(Act::Wait(0), 2), (Act::Close, 0), (Act::Reset, 0)] {
        let mut world = World::site(1, "", "");
        world.backend(1, |_, _| Vec::new());
        let get = request("GET", "/");
        let ahead = get.repeat(20_000 / get.len());
        let acts = vec![
            send(&get),
            Act::Wait(5_000),
            send(&ahead),
            Act::Wait(20_000),
            departure,
        ];
        world.client(WEB, acts);
        world.run_for(millis(1_100));
        assert_eq!(world.open_links(), links);
    }
}

#[test]
fn backend_that_does_not_read_a_spliced_upload_is_to_blame() {
    let mut world = World::site(1, "timeouts.body = '2s'", "timeouts.response = '5s'");
    let deaf = Box::new(|_: &mut _, _: &_, _| vec![Act::Read(false)]);
    world.serve("10.0.0.1:80", Service::Early, deaf);
    let upload = request_with("PUT", "/", &"x".repeat(3_000_000));
    assert_eq!(world.fetch(&upload).0, 504);
}
