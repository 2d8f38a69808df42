//! Responses as old servers send them.

use crate::tests::peers::Act;
use crate::tests::site::{reply, request, send, text};
use crate::tests::world::World;

const RESPONSES: [&str; 6] = [
    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2  \r\nok\r\n0\r\n\r\n",
    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\nok\n0\n\n",
    "HTTP/1.1 200 OK\nContent-Length: 2\n\nok",
    "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n\
     2\r\nok\r\n0\r\n\r\n",
    "HTTP/1.1 100 Continue\n\nHTTP/1.1 200 OK\r\nX: 1\r\n 2\r\nContent-Length: 2\r\n\r\nok",
    "HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n\
     2\r\nok\r\n0\r\n\r\n",
];

/// Creates a site whose backend sends this response in pieces.
fn site(group: &str, response: &str, piece: usize) -> World {
    let mut world = World::site(1, "", group);
    let pieces = response.as_bytes().chunks(piece);
    let pieces = pieces.flat_map(|piece| [Act::Send(piece.to_vec()), Act::Wait(500)]);
    let acts: Vec<Act> = pieces.collect();
    world.backend(1, move |_, _| acts.clone());
    world
}

#[test]
fn legacy_response_is_accepted_on_request_and_ends_its_connection() {
    for (response, piece) in RESPONSES.iter().flat_map(|it| [(*it, 7), (*it, 1000)]) {
        let mut world = site("legacy_responses = true", response, piece);
        for connections in 1..=2 {
            assert_eq!(world.get("/"), (200, "ok".to_owned()), "{response:?}");
            assert_eq!(world.backend_connections(1), connections, "{response:?}");
        }
        let mut strict = site("", response, piece);
        let client = strict.connect();
        let rejected = strict.ask(&client, &request("GET", "/"));
        assert!(rejected.is_none_or(|it| it.status() == 502), "{response:?}");
    }
}

#[test]
fn response_with_more_fields_than_a_head_may_have_arrives_whole() {
    let fields: String = (0..130)
        .map(|number| format!("X-{number}: v\r\n"))
        .collect();
    let response = format!("HTTP/1.1 200 OK\r\n{fields}Content-Length: 2\r\n\r\nok");
    let rule = "response.remove_header = [\"x-1\", \"x-129\"]";
    for (rule, removed) in [("", vec![]), (rule, vec![1, 129])] {
        let mut world = site(&format!("legacy_responses = true\n{rule}"), &response, 4000);
        let client = world.connect();
        let got = world.ask(&client, &request("GET", "/")).unwrap();
        assert_eq!((got.status(), text(&got)), (200, "ok".to_owned()));
        for number in 0..130 {
            let expected = (!removed.contains(&number)).then_some("v");
            assert_eq!(got.field(&format!("x-{number}")), expected, "{number}");
        }
    }
}

#[test]
fn ordinary_response_of_such_a_group_keeps_its_connection() {
    let mut world = World::site(1, "", "legacy_responses = true");
    world.backend(1, |_, _| vec![reply("ok")]);
    world.get("/a");
    world.get("/b");
    assert_eq!(world.backend_connections(1), 1);
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    world.backend(1, move |_, _| vec![send(chunked)]);
    assert_eq!(world.get("/c"), (200, "ok".to_owned()));
}

#[test]
fn rewritten_response_has_the_request_id_of_a_trusted_proxy() {
    let trusted = "trusted_proxies = \"198.51.100.7\"\n";
    let mut world = World::site(1, trusted, "legacy_responses = true");
    world.backend(1, |_, _| vec![send(RESPONSES[2])]);
    let client = world.connect();
    let request = "GET / HTTP/1.1\r\nHost: h\r\nX-Request-Id: of-proxy\r\n\r\n";
    let response = world.ask(&client, request).unwrap();
    assert_eq!(response.field("x-request-id"), Some("of-proxy"));
}
