//! Several requests of a client on one connection.

use crate::tests::message::Message;
use crate::tests::peers::{Act, Ending};
use crate::tests::site::{
    Caller, ending, millis, reply, request, request_with, respond, send, text,
};
use crate::tests::world::World;

/// Returns the bodies of all responses so far.
fn bodies(client: &Caller) -> Vec<String> {
    let messages = &client.borrow().talk.reader.messages;
    messages.iter().map(text).collect()
}

#[test]
fn pipelined_requests_are_served_in_order() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| {
        let slow = Act::Wait(if request.target() == "/0" { 9_000 } else { 0 });
        vec![slow, reply(request.target())]
    });
    let client = world.connect();
    let all: String = (0..5).map(|n| request("GET", &format!("/{n}"))).collect();
    world.go_on(&client, vec![send(&all)]);
    world.run_for(millis(50));
    assert_eq!(bodies(&client), ["/0", "/1", "/2", "/3", "/4"]);
}

#[test]
fn pipelined_bodies_stay_with_their_requests() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| vec![reply(&text(request))]);
    let client = world.connect();
    let chunked = "PUT / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n\
                   3\r\ntwo\r\n0\r\n\r\n";
    let all = request_with("PUT", "/", "one") + chunked + &request_with("PUT", "/", "three");
    world.go_on(&client, vec![send(&all)]);
    world.run_for(millis(50));
    assert_eq!(bodies(&client), ["one", "two", "three"]);
}

#[test]
fn pipelining_client_is_not_read_without_bound() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| Vec::new());
    let client = world.connect();
    let flood = request("GET", "/").repeat(50_000);
    world.go_on(&client, vec![send(&flood)]);
    world.run_for(millis(500));
    let taken = client.borrow().taken(&world.network());
    assert!(taken < 130_000, "{taken} of {} bytes", flood.len());
}

#[test]
fn client_that_closes_while_it_waits_is_counted_and_its_backend_told() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(1_000_000), reply("late")]);
    let client = world.connect();
    let all = request("GET", "/a") + &request("GET", "/b");
    world.go_on(&client, vec![send(&all), Act::Wait(10_000), Act::Close]);
    world.run_for(millis(50));
    assert_eq!(world.seen_by(1), ["GET /a"]);
    assert_eq!(world.open_links(), 0);
    assert_eq!(world.requests_with(499), 1);
}

#[test]
fn request_after_connection_close_is_not_served() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    let last = "GET /a HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    world.go_on(
        &client,
        vec![send(&(last.to_owned() + &request("GET", "/b")))],
    );
    world.run_for(millis(50));
    assert_eq!(world.seen_by(1), ["GET /a"]);
    assert_eq!(ending(&client), Some(Ending::Finished));
}

#[test]
fn pipelined_request_does_not_overtake_an_error() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| match request.target() {
        "/bad" => vec![Act::Wait(3_000), respond(500, "bad")],
        _ => vec![reply("good")],
    });
    let client = world.connect();
    let all = request("GET", "/bad") + &request("GET", "/good");
    world.go_on(&client, vec![send(&all)]);
    world.run_for(millis(50));
    assert_eq!(bodies(&client), ["bad", "good"]);
}

#[test]
fn malformed_request_ends_the_connection_after_its_response() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    world.go_on(
        &client,
        vec![send("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n")],
    );
    world.run_for(millis(3_000));
    let statuses = |client: &Caller| -> Vec<u16> {
        let messages = &client.borrow().talk.reader.messages;
        messages.iter().map(Message::status).collect()
    };
    assert_eq!(statuses(&client), [400]);
    assert_eq!(ending(&client), Some(Ending::Finished));
    assert!(world.seen_by(1).is_empty());
}

#[test]
fn limit_of_requests_closes_the_connection_after_the_last_one() {
    let listener = "limits = { requests_per_connection = 2 }";
    let mut world = World::site(1, listener, "");
    let client = world.connect();
    let first = world.ask(&client, &request("GET", "/")).unwrap();
    let second = world.ask(&client, &request("GET", "/")).unwrap();
    assert_eq!(first.field("connection"), None);
    assert_eq!(second.field("connection"), Some("close"));
    world.run_for(millis(1));
    assert_eq!(ending(&client), Some(Ending::Finished));
}

#[test]
fn request_sent_while_the_connection_closes_leaves_the_last_response_whole() {
    let mut world = World::site(1, "limits = { requests_per_connection = 1 }", "");
    world.backend(1, |_, _| vec![reply(&"x".repeat(200_000))]);
    let client = world.connect();
    let get = send(&request("GET", "/"));
    let pause = Act::Wait(5_000);
    let acts = [
        Act::Read(false),
        get.clone(),
        pause.clone(),
        get,
        pause,
        Act::Read(true),
    ];
    world.go_on(&client, acts.into());
    assert_eq!(world.wait_for(&client, 0).unwrap().body.len(), 200_000);
}
