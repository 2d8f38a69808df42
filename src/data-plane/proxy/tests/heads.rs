//! Heads: what backends and clients get to see, and what is rejected.

use std::cell::RefCell;
use std::rc::Rc;

use crate::tests::message::Message;
use crate::tests::peers::{Act, Ending};
use crate::tests::site::{ending, millis, reply, request, send, text};
use crate::tests::world::World;

/// Sends a request with these fields and returns it as its backend got it.
fn forwarded(listener: &str, fields: &str) -> Message {
    let mut world = World::site(1, listener, "");
    let seen = Rc::new(RefCell::new(Message::default()));
    let copy = Rc::clone(&seen);
    world.backend(1, move |request, _| {
        copy.replace(request.clone());
        vec![reply("")]
    });
    let request = format!("GET /a?b HTTP/1.1\r\nHost: h\r\n{fields}\r\n");
    assert_eq!(world.fetch(&request).0, 200);
    seen.take()
}

#[test]
fn backend_learns_the_address_of_the_client() {
    let request = forwarded("", "X-Forwarded-For: 1.2.3.4\r\n");
    assert_eq!(request.field("x-forwarded-for"), Some("198.51.100.7"));
    assert_eq!(request.field("x-forwarded-proto"), Some("http"));
}

#[test]
fn forwarding_headers_can_be_turned_off() {
    let request = forwarded("forwarded = \"none\"", "X-Forwarded-For: 1.2.3.4\r\n");
    assert_eq!(request.field("x-forwarded-for"), None);
}

#[test]
fn request_has_an_id_that_its_response_repeats() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| {
        vec![reply(request.field("x-request-id").unwrap())]
    });
    let client = world.connect();
    let mut ids = Vec::new();
    for _ in 0..2 {
        let response = world.ask(&client, &request("GET", "/")).unwrap();
        assert_eq!(response.field("x-request-id"), Some(&*text(&response)));
        ids.push(text(&response));
    }
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn fields_of_one_hop_are_not_forwarded() {
    let fields = "Connection: x-secret, keep-alive\r\nX-Secret: 1\r\nKeep-Alive: 5\r\n\
                  Proxy-Connection: x\r\nTE: trailers\r\nX-Other: 2\r\n";
    let request = forwarded("", fields);
    for name in ["x-secret", "keep-alive", "proxy-connection"] {
        assert_eq!(request.field(name), None, "{name}");
    }
    assert_eq!(request.field("x-other"), Some("2"));
    assert_eq!(request.start, "GET /a?b HTTP/1.1");
}

#[test]
fn response_names_epoch_and_backend_if_configured() {
    let mut world = World::site(1, "decision_headers = true", "");
    let client = world.connect();
    let response = world.ask(&client, &request("GET", "/")).unwrap();
    assert_eq!(response.field("x-weir-epoch"), Some("1"));
    assert_eq!(response.field("x-weir-backend"), Some("10.0.0.1:80"));
}

#[test]
fn ambiguous_requests_are_rejected_and_reach_no_backend() {
    let bad = [
        "Content-Length: 1\r\nContent-Length: 2\r\n",
        "Content-Length: 1\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked, identity\r\n",
        "Transfer-Encoding: gzip\r\n",
        "Content-Length: +1\r\n",
        "Content-Length: 1, 2\r\n",
        " folded: 1\r\n",
        "name : 1\r\n",
        "X: a\0b\r\n",
        "Host: second\r\n",
    ];
    let mut world = World::site(1, "", "");
    for fields in bad {
        let request = format!("POST / HTTP/1.1\r\nHost: h\r\n{fields}\r\nx");
        let status = world.fetch(&request).0;
        assert!([400, 501].contains(&status), "{fields:?}: {status}");
    }
    assert!(world.seen_by(1).is_empty());
}

#[test]
fn malformed_chunk_gets_400() {
    let mut world = World::site(1, "", "");
    let head = "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n";
    for chunk in ["x\r\n", "-1\r\n", "1\r\nabc", "ffffffffffffffffff\r\n"] {
        assert_eq!(world.fetch(&format!("{head}{chunk}")).0, 400, "{chunk:?}");
    }
}

#[test]
fn limits_of_a_head_have_statuses_of_their_own() {
    let limits = "limits = { head_bytes = \"1KiB\", fields = 5, target_bytes = 100 }";
    let mut world = World::site(1, limits, "");
    let fields = "a: 1\r\n".repeat(6);
    let long = "x".repeat(2000);
    let cases = [
        (format!("GET / HTTP/1.1\r\nHost: h\r\n{fields}\r\n"), 431),
        (
            format!("GET / HTTP/1.1\r\nHost: h\r\nx: {long}\r\n\r\n"),
            431,
        ),
        (
            format!("GET /{} HTTP/1.1\r\nHost: h\r\n\r\n", &long[..100]),
            414,
        ),
        (request("GET", &long[..99].replacen('x', "/", 1)), 200),
    ];
    for (request, status) in cases {
        assert_eq!(world.fetch(&request).0, status, "{request}");
    }
}

#[test]
fn head_in_single_bytes_is_understood() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    let bytes = request("GET", "/slowly").into_bytes();
    let acts = bytes
        .into_iter()
        .flat_map(|byte| [Act::Send(vec![byte]), Act::Wait(200)]);
    world.go_on(&client, acts.collect());
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "1 /slowly");
}

#[test]
fn response_head_in_single_bytes_is_understood() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| {
        let bytes = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        let acts = bytes
            .iter()
            .flat_map(|byte| [Act::Send(vec![*byte]), Act::Wait(200)]);
        acts.collect()
    });
    assert_eq!(world.get("/"), (200, "ok".to_owned()));
}

#[test]
fn response_head_over_the_limit_gives_502() {
    let mut world = World::site(1, "", "limits = { head_bytes = \"1KiB\" }");
    let long = format!("HTTP/1.1 200 OK\r\nx: {}\r\n\r\n", "x".repeat(2000));
    world.backend(1, move |_, _| vec![send(&long)]);
    assert_eq!(world.get("/").0, 502);
}

#[test]
fn client_of_http_1_0_stays_connected_if_it_asks_for_that() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    let stays = "GET / HTTP/1.0\r\nHost: h\r\nConnection: keep-alive\r\n\r\n";
    for _ in 0..2 {
        assert_eq!(world.ask(&client, stays).unwrap().status(), 200);
    }
    world
        .ask(&client, "GET / HTTP/1.0\r\nHost: h\r\n\r\n")
        .unwrap();
    world.run_for(millis(1));
    assert_eq!(ending(&client), Some(Ending::Finished));
}

#[test]
fn empty_lines_before_a_request_are_ignored() {
    let mut world = World::site(1, "", "");
    assert_eq!(
        world.fetch(&format!("\r\n\r\n{}", request("GET", "/"))).0,
        200
    );
}
