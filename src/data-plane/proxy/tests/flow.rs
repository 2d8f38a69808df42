//! When the connections of an exchange are read, and which timeout runs.

use crate::tests::peers::{Act, Service};
use crate::tests::rule::Fate;
use crate::tests::site::{WEB, millis, send, text};
use crate::tests::world::World;

const CHUNKED_POST: &str = "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";

#[test]
fn client_is_seen_to_leave_while_its_complete_request_waits_to_be_sent() {
    let mut world = World::site(1, "", "");
    world.decide(1, Fate::Unanswered);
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
