//! Tests for bodies: every framing, large bodies, and failures during a transfer.

use crate::tests::checker::content;
use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::{Act, Ending, Service};
use crate::tests::site::{ending, millis, reply, request, request_with, respond, send, text};
use crate::tests::world::World;

#[test]
fn chunked_response_passes_to_a_client_of_http_1_1() {
    let mut world = World::site(1, "", "");
    let chunks = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
                  3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
    world.backend(1, move |_, _| vec![send(chunks)]);
    let client = world.connect();
    let response = world.ask(&client, &request("GET", "/")).unwrap();
    assert_eq!(response.field("transfer-encoding"), Some("chunked"));
    assert_eq!(text(&response), "abcde");
}

#[test]
fn chunked_response_is_decoded_for_a_client_of_http_1_0() {
    let mut world = World::site(1, "", "");
    let chunks = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n";
    world.backend(1, move |_, _| vec![send(chunks)]);
    let client = world.connect();
    let response = world
        .ask(&client, "GET / HTTP/1.0\r\nHost: h\r\n\r\n")
        .unwrap();
    assert_eq!(response.field("transfer-encoding"), None);
    assert_eq!(text(&response), "abc");
    assert_eq!(ending(&client), Some(Ending::Finished));
}

#[test]
fn response_until_close_is_chunked_for_a_client_that_stays() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| {
        let head = send("HTTP/1.1 200 OK\r\n\r\nabc");
        vec![head, Act::Wait(1_000), send("def"), Act::Close]
    });
    let client = world.connect();
    for _ in 0..2 {
        let response = world.ask(&client, &request("GET", "/")).unwrap();
        assert_eq!(text(&response), "abcdef");
    }
}

#[test]
fn long_bodies_arrive_unchanged_in_both_directions() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| {
        let length = request.body.len();
        assert!(request.body == content(1, false, length), "other bytes");
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n");
        vec![
            Act::Send(head.into_bytes()),
            Act::Send(content(2, true, length)),
        ]
    });
    for length in [16_000, 16_384, 20_000, 65_536, 300_000, 2_000_000] {
        let head = format!("PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n");
        let mut request = head.into_bytes();
        request.extend(content(1, false, length));
        let client = world.connect();
        world.go_on(&client, vec![Act::Send(request)]);
        let response = world.wait_for(&client, 0).unwrap();
        assert!(response.body == content(2, true, length), "{length} bytes");
        world.go_on(&client, vec![Act::Close]);
    }
}

#[test]
fn slow_reader_gets_everything_and_holds_few_buffers() {
    let mut world = World::site(1, "", "response_buffering = \"none\"");
    let length = 3_000_000;
    world.backend(1, move |_, _| {
        let head = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{length:x}\r\n");
        let mut bytes = head.into_bytes();
        bytes.extend(content(3, true, length));
        bytes.extend(b"\r\n0\r\n\r\n");
        vec![Act::Send(bytes)]
    });
    let client = world.connect();
    world.go_on(&client, vec![Act::Read(false), send(&request("GET", "/"))]);
    world.run_for(millis(500));
    assert!(world.buffers() < 20, "{} buffers", world.buffers());
    world.go_on(&client, vec![Act::Read(true)]);
    let response = world.wait_for(&client, 0).unwrap();
    assert!(response.body == content(3, true, length));
}

#[test]
fn expectation_is_served_by_the_backend() {
    let mut world = World::site(1, "", "");
    let go_on = "HTTP/1.1 100 Continue\r\n\r\n";
    let respond = Box::new(move |_: &mut _, _: &_, number| {
        vec![send(go_on), Act::Await(number), reply("done")]
    });
    world.serve("10.0.0.1:80", Service::Early, respond);
    let client = world.connect();
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n";
    world.go_on(&client, vec![send(head)]);
    world.run_for(millis(5));
    assert_eq!(client.borrow().talk.reader.interims, [100]);
    world.go_on(&client, vec![send("body")]);
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "done");
}

#[test]
fn response_before_the_end_of_its_request_ends_the_connection() {
    let mut world = World::site(1, "", "");
    let early = Box::new(|_: &mut _, _: &_, _| vec![respond(413, "too much")]);
    world.serve("10.0.0.1:80", Service::Early, early);
    let client = world.connect();
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 1000000\r\n\r\nbegin";
    let response = world.ask(&client, head).unwrap();
    assert_eq!(response.status(), 413);
    assert_eq!(response.field("connection"), Some("close"));
}

#[test]
fn client_that_stops_its_upload_because_of_an_early_response_gets_all_of_that() {
    let mut world = World::site(1, "", "response_buffering = '4MiB'");
    let page = "x".repeat(1_000_000);
    let early = Box::new(move |_: &mut _, _: &_, _| vec![respond(413, &page)]);
    world.serve("10.0.0.1:80", Service::Early, early);
    let client = world.connect();
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 1000000\r\n\r\nbegin";
    let acts = vec![
        Act::Read(false),
        send(head),
        Act::Wait(500_000),
        Act::Finish,
        Act::Wait(100_000),
        Act::Read(true),
    ];
    client
        .borrow_mut()
        .talk
        .reader
        .asked
        .push_back("PUT".into());
    world.go_on(&client, acts);
    assert_eq!(world.wait_for(&client, 0).unwrap().body.len(), 1_000_000);
}

#[test]
fn body_over_the_limit_gets_413() {
    let mut world = World::site(1, "limits.body_bytes = 10", "");
    assert_eq!(world.fetch(&request_with("PUT", "/", "0123456789")).0, 200);
    assert_eq!(world.fetch(&request_with("PUT", "/", "0123456789a")).0, 413);
}

#[test]
fn interim_responses_reach_a_client_of_http_1_1_only() {
    let mut world = World::site(1, "", "");
    let hints = "HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\n";
    world.backend(1, move |_, _| vec![send(hints), reply("x")]);
    for (version, interims) in [("1.1", &[103][..]), ("1.0", &[])] {
        let client = world.connect();
        let request = format!("GET / HTTP/{version}\r\nHost: h\r\n\r\n");
        assert_eq!(world.ask(&client, &request).unwrap().status(), 200);
        assert_eq!(client.borrow().talk.reader.interims, interims);
    }
}

/// WebDAV servers send 102 every few seconds for as long as an operation takes.
#[test]
#[ignore = "takes a while"]
fn interim_responses_keep_a_request_alive_however_many_they_are() {
    for protocol in ["", "protocol = \"h2\"\n"] {
        let mut world = World::site(1, "", &format!("{protocol}timeouts.response = \"3s\""));
        if !protocol.is_empty() {
            world.network().http2_backends = Some(Http2Backends::default());
        }
        let processing = "HTTP/1.1 102 Processing\r\n\r\n";
        world.backend(1, move |_, _| {
            let mut acts = vec![send(&processing.repeat(1_990)), reply("done")];
            for _ in 0..10 {
                acts.splice(0..0, [send(processing), Act::Wait(2_000_000)]);
            }
            acts
        });
        let client = world.connect();
        let response = world.ask(&client, &request("COPY", "/")).unwrap();
        assert_eq!(text(&response), "done", "{protocol}");
        assert_eq!(client.borrow().talk.reader.interims, [102; 2_000]);
    }
}

#[test]
fn request_without_a_host_is_rejected_in_http_1_1() {
    let mut world = World::site(1, "", "");
    assert_eq!(world.fetch("GET / HTTP/1.1\r\n\r\n").0, 400);
    assert_eq!(world.fetch("GET / HTTP/1.0\r\n\r\n").0, 200);
}

#[test]
fn connection_with_the_rest_of_a_request_in_a_pipe_is_not_used_again() {
    let mut world = World::site(1, "", "");
    let early = vec![Act::Read(false), Act::Wait(20_000), reply("early")];
    let respond = Box::new(move |_: &mut _, _: &_, _| early.clone());
    world.serve("10.0.0.1:80", Service::Early, respond);
    let client = world.connect();
    // More than the buffers of the backend's connection hold.
    let body = "x".repeat(300_000);
    for request in [request_with("POST", "/", &body), request("GET", "/")] {
        assert_eq!(text(&world.ask(&client, &request).unwrap()), "early");
    }
    assert_eq!(world.backend_connections(1), 2);
}
