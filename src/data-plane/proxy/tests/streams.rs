//! HTTP/2 clients: their streams behave like connections of HTTP/1.1.

use std::collections::BTreeMap;

use weir_http::h2::{Connection, ErrorCode, Http2Settings, Room, StreamEvent, StreamId};

use crate::tests::message::{Message, Reader};
use crate::tests::peers::{Act, Ending};
use crate::tests::site::{
    Caller, NO_QUEUE, WEB, ending, millis, reply, request, request_with, respond, send, text,
};
use crate::tests::world::World;

pub(super) const HTTP2: &str = "[listener.http2]";

/// A client that speaks HTTP/2.
pub(super) struct Browser {
    pub(super) client: Caller,
    http2: Connection,
    out: Vec<u8>,
    /// Number of received bytes that were read.
    read: usize,
    /// The HTTP/1.1 form of what arrived on each stream, and whether it is complete.
    responses: BTreeMap<StreamId, (Vec<u8>, bool)>,
    /// The order in which responses were completed.
    order: Vec<StreamId>,
    pub(super) resets: Vec<ErrorCode>,
    pub(super) has_go_away: bool,
}

impl Browser {
    pub(super) fn connect(world: &mut World, settings: Http2Settings) -> Browser {
        let mut out = Vec::new();
        let http2 = Connection::client(settings, "http", &mut out);
        let client = world.client(WEB, vec![Act::Tunnel]);
        world.run_for(millis(1));
        Browser {
            client,
            http2,
            out,
            read: 0,
            responses: BTreeMap::new(),
            order: Vec::new(),
            resets: Vec::new(),
            has_go_away: false,
        }
    }

    /// Sends a request; its response is read by [`Browser::run`].
    pub(super) fn ask(&mut self, world: &World, request: &str) -> StreamId {
        let id = self.http2.open().expect("a stream");
        let used = self.http2.send(id, request.as_bytes(), &mut self.out);
        assert_eq!(used, request.len());
        self.flush(world);
        id
    }

    /// Gives up a request.
    pub(super) fn cancel(&mut self, world: &World, id: StreamId) {
        self.http2.close(id, true, &mut self.out);
        self.flush(world);
    }

    /// Sends as much of a body as the windows allow; returns how much that is.
    pub(super) fn send_body(&mut self, world: &World, id: StreamId, body: &[u8]) -> usize {
        let mut sent = 0;
        loop {
            match self.http2.send(id, &body[sent..], &mut self.out) {
                0 => break,
                used => sent += used,
            }
        }
        self.flush(world);
        sent
    }

    /// Uploads a body over a round trip of 20 ms; returns the number of round trips.
    fn upload(&mut self, world: &mut World, body: &[u8]) -> usize {
        let length = body.len();
        let head = format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n");
        let (id, mut sent) = (self.ask(world, &head), 0);
        for number in 1.. {
            sent += self.send_body(world, id, &body[sent..]);
            world.run_for(millis(19));
            self.run(world, 1, true);
            if sent == length {
                assert_eq!(self.response(id).0, 200);
                return number;
            }
        }
        unreachable!()
    }

    fn flush(&mut self, world: &World) {
        let out = std::mem::take(&mut self.out);
        if !out.is_empty() {
            world.go_on(&self.client, vec![Act::Send(out)]);
        }
    }

    /// Lets time pass, and reads what arrives. With `opens` the windows are kept open.
    pub(super) fn run(&mut self, world: &mut World, time: u64, opens: bool) {
        let (mut room, until) = (Room::default(), world.micros() + 1000 * time);
        while world.micros() < until {
            world.run_for(millis(1));
            let received = self.client.borrow().talk.reader.messages[0].body.clone();
            let mut input = &received[self.read..];
            let (http2, out) = (&mut self.http2, &mut self.out);
            while let Some(event) = http2
                .receive(&mut input, 0, &mut room, out)
                .expect("frames")
            {
                match event {
                    StreamEvent::Message {
                        stream,
                        bytes,
                        is_end,
                    } => {
                        let response = self.responses.entry(stream).or_default();
                        response.0.extend_from_slice(bytes);
                        response.1 = is_end;
                        if is_end {
                            self.order.push(stream);
                        }
                    }
                    StreamEvent::Reset { code, .. } => self.resets.push(code),
                    StreamEvent::GoAway { .. } => self.has_go_away = true,
                    StreamEvent::WindowOpened { .. } => {}
                }
            }
            self.read = received.len();
            if opens {
                let streams = self.responses.keys();
                streams.for_each(|id| self.http2.pass_on(*id, 0, &mut self.out));
            }
            self.flush(world);
        }
    }

    /// Returns a complete response in its HTTP/1.1 form.
    pub(super) fn text(&self, id: StreamId) -> &str {
        let (bytes, is_end) = &self.responses[&id];
        let text = std::str::from_utf8(bytes).expect("text");
        assert!(is_end, "{text}");
        text
    }

    /// Returns a complete response whose body need not be text.
    pub(super) fn message(&self, id: StreamId) -> Message {
        let mut reader = Reader::default();
        reader.feed(&self.responses[&id].0);
        while reader.next(0).is_some() {}
        reader
            .messages
            .pop()
            .filter(|it| it.is_whole)
            .expect("a whole response")
    }

    /// Returns status and body of a complete response.
    pub(super) fn response(&self, id: StreamId) -> (u16, &str) {
        let (head, body) = self.text(id).split_once("\r\n\r\n").expect("a head");
        (head[9..12].parse().expect("a status"), body)
    }
}

#[test]
fn streams_of_one_connection_have_exchanges_at_the_same_time() {
    let mut world = World::site(1, HTTP2, "");
    let backend = world.backend(1, |request, _| match request.target() {
        "/slow" => vec![Act::Wait(50_000), reply("slow")],
        _ => vec![reply("fast")],
    });
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let targets = ["/slow", "/fast", "/fast"];
    let [slow, ..] = targets.map(|it| browser.ask(&world, &request("GET", it)));
    browser.run(&mut world, 200, true);
    assert_eq!(
        (browser.order.len(), browser.order.last()),
        (3, Some(&slow))
    );
    assert_eq!(browser.response(slow), (200, "slow"));
    assert_eq!(backend.borrow().talks.len(), 3, "one connection for each");
}

#[test]
fn request_body_reaches_the_backend() {
    let mut world = World::site(1, HTTP2, "");
    world.backend(1, |request, _| vec![reply(&text(request))]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let sized = browser.ask(&world, &request_with("POST", "/", "hello"));
    let chunked = "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n\
                   2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n";
    let chunked = browser.ask(&world, chunked);
    browser.run(&mut world, 20, true);
    assert_eq!(browser.response(sized), (200, "hello"));
    assert_eq!(browser.response(chunked), (200, "hello"));
}

#[test]
fn upload_from_afar_is_not_limited_by_the_first_window() {
    let mut world = World::site(1, HTTP2, "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let round_trips = browser.upload(&mut world, &vec![b'x'; 4_000_000]);
    assert!(round_trips < 10, "{round_trips}");
}

#[test]
fn cancelled_requests_end_no_other_one() {
    let mut world = World::site(1, HTTP2, "");
    world.backend(1, |_, _| vec![Act::Wait(3_000_000), reply("late")]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let slow = browser.ask(&world, &request("GET", "/"));
    for (wait, rounds) in [(150, 10), (1, 2)] {
        for _ in 0..rounds {
            assert!(!browser.has_go_away);
            let ids = [(); 60].map(|()| browser.ask(&world, &request("GET", "/")));
            browser.run(&mut world, wait, true);
            ids.into_iter().for_each(|id| browser.cancel(&world, id));
            browser.run(&mut world, 1, true);
        }
    }
    // Masses of requests that live for only an instant end the connection, but not the first one.
    assert!(browser.has_go_away && browser.http2.open().is_none());
    browser.run(&mut world, 3000, true);
    assert_eq!(browser.response(slow), (200, "late"));
    assert_eq!(ending(&browser.client), Some(Ending::Finished));
    let rejected = world.failed_requests();
    let why = rejected.iter().map(|it| (it.reason.text, it.count));
    let text = "too many cancelled requests or useless frames on an HTTP/2 connection";
    assert_eq!(why.collect::<Vec<_>>(), [(text, 1)]);
}

#[test]
fn head_and_trailers_of_a_request_have_one_limit() {
    let mut world = World::site(1, HTTP2, "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let start = "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n";
    for (length, status) in [(50_000, 431), (17_000, 431), (12_000, 200)] {
        let field = format!("X: {}\r\n", "x".repeat(length));
        for request in [
            format!("{start}{field}\r\n0\r\n\r\n"),
            format!("{start}\r\n0\r\n{field}\r\n"),
        ] {
            assert_eq!(world.fetch(&request).0, status);
            let id = browser.ask(&world, "");
            browser.send_body(&world, id, request.as_bytes());
            browser.run(&mut world, 20, true);
            assert_eq!(browser.response(id).0, status);
        }
    }
    assert!(!browser.has_go_away);
}

#[test]
fn malformed_request_gets_400() {
    let mut world = World::site(1, HTTP2, "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    // Our own client writes this field as it is, which HTTP/2 does not permit.
    let id = browser.ask(&world, "GET / HTTP/1.1\r\nHost: h\r\nx: \x01\r\n\r\n");
    browser.run(&mut world, 20, true);
    assert_eq!(
        browser.response(id),
        (400, "400 Bad Request: field-value\n")
    );
    assert_eq!(browser.resets, [ErrorCode::Protocol]);
}

#[test]
fn errors_of_weir_are_responses_on_their_stream() {
    let mut world = World::site(1, HTTP2, NO_QUEUE);
    world.refuse(1);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let rejected = browser.ask(&world, &request("GET", "/"));
    let invalid = browser.ask(&world, "GET / HTTP/1.1\r\nHost: a,b\r\n\r\n");
    browser.run(&mut world, 20, true);
    assert!(matches!(browser.response(rejected).0, 502 | 503));
    assert_eq!(browser.response(invalid).0, 400);
    assert!(browser.resets.is_empty() && !browser.has_go_away);
}

#[test]
fn response_waits_for_a_client_that_does_not_read() {
    let mut world = World::site(1, HTTP2, "");
    world.backend(1, |_, _| vec![reply(&"x".repeat(500_000))]);
    let settings = Http2Settings {
        stream_window: 70_000,
        ..Http2Settings::default()
    };
    let mut browser = Browser::connect(&mut world, settings);
    let before = world.buffers();
    let ids = [(); 10].map(|()| browser.ask(&world, &request("GET", "/")));
    browser.run(&mut world, 100, false);
    let held = world.buffers() - before;
    assert!(held < 100, "{held} blocks of 16 KiB for 5 MB");
    browser.run(&mut world, 300, true);
    for id in ids {
        let length = browser.response(id).1.len();
        assert_eq!(length, 500_000);
    }
}

#[test]
fn streams_without_a_window_hold_a_block_at_most() {
    for (length, blocks) in [(4000, 0), (500_000, 100)] {
        let mut world = World::site(1, HTTP2, "");
        world.backend(1, move |_, _| vec![reply(&"x".repeat(length))]);
        let settings = Http2Settings {
            stream_window: 0,
            ..Http2Settings::default()
        };
        let mut browser = Browser::connect(&mut world, settings);
        let before = world.buffers();
        for _ in 0..100 {
            browser.ask(&world, &request("GET", "/"));
        }
        browser.run(&mut world, 200, false);
        assert_eq!(browser.responses.len(), 100, "all heads arrive");
        let held = world.buffers() - before;
        assert_eq!(held, blocks, "for {length} bytes each");
    }
}

#[test]
fn stalled_response_ends_with_a_reset() {
    let mut world = World::site(1, "timeouts.body = \"1s\"\n[listener.http2]", "");
    world.backend(1, |_, _| vec![reply(&"x".repeat(5000))]);
    let settings = Http2Settings {
        stream_window: 1000,
        ..Http2Settings::default()
    };
    let mut browser = Browser::connect(&mut world, settings);
    browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 3000, false);
    assert_eq!(browser.resets, [ErrorCode::Internal]);
    let id = browser.ask(&world, &request("HEAD", "/"));
    browser.run(&mut world, 20, true);
    assert_eq!(browser.response(id).0, 200, "the connection goes on");
}

#[test]
fn backend_that_breaks_off_resets_the_stream() {
    let mut world = World::site(1, HTTP2, "");
    let cut = "HTTP/1.1 200 X\r\nContent-Length: 10\r\n\r\nabc";
    world.backend(1, move |_, _| vec![send(cut), Act::Close]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 20, true);
    assert_eq!(browser.resets, [ErrorCode::Internal]);
}

#[test]
fn request_that_its_client_gave_up_leaves_its_backend() {
    let mut world = World::site(1, HTTP2, "");
    let backend = world.backend(1, |_, _| vec![Act::Wait(1_000_000), reply("late")]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let id = browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 10, true);
    browser.http2.close(id, true, &mut browser.out);
    browser.flush(&world);
    browser.run(&mut world, 10, true);
    let ended = backend
        .borrow()
        .talks
        .values()
        .next()
        .expect("a connection")
        .ending;
    assert!(ended.is_some());
}

#[test]
fn drain_serves_all_requests_that_were_sent() {
    let mut world = World::site(1, HTTP2, "");
    world.backend(1, |_, _| vec![Act::Wait(20_000), respond(200, "done")]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let first = browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 10, true);
    world.drain(millis(60_000), millis(1000));
    let second = browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 100, true);
    assert_eq!(browser.response(first), (200, "done"));
    assert_eq!(browser.response(second), (200, "done"));
    assert!(browser.has_go_away && browser.http2.open().is_none());
    assert_eq!(ending(&browser.client), Some(Ending::Finished));
    world.go_on(&browser.client, vec![Act::Close]);
    world.run_for(millis(200));
    assert_eq!(world.aborted(), Some(0));
}

#[test]
fn connection_ends_after_the_permitted_number_of_requests() {
    let mut world = World::site(
        1,
        "[listener.http2]\n[listener.limits]\nrequests_per_connection = 3",
        "",
    );
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    for number in 1..=3 {
        assert!(!browser.has_go_away, "{number}");
        let id = browser.ask(&world, &request("GET", "/"));
        browser.run(&mut world, 10, true);
        assert_eq!(browser.response(id).0, 200);
    }
    assert!(browser.has_go_away);
    assert_eq!(ending(&browser.client), Some(Ending::Finished));
}

#[test]
fn idle_connection_is_closed_after_a_farewell() {
    let mut world = World::site(
        1,
        "[listener.http2]\n[listener.timeouts]\nidle = \"1s\"",
        "",
    );
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let id = browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 500, true);
    assert!(browser.response(id).0 == 200 && !browser.has_go_away);
    browser.run(&mut world, 1500, true);
    assert!(browser.has_go_away);
    assert_eq!(ending(&browser.client), Some(Ending::Finished));
}

#[test]
fn error_of_a_client_ends_its_connection_with_all_requests() {
    let mut world = World::site(1, HTTP2, "");
    let backend = world.backend(1, |_, _| vec![Act::Wait(1_000_000), reply("late")]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    for _ in 0..3 {
        browser.ask(&world, &request("GET", "/"));
    }
    browser.run(&mut world, 10, true);
    world.go_on(&browser.client, vec![Act::Send(vec![0xff; 9])]);
    browser.run(&mut world, 10, true);
    assert!(browser.has_go_away);
    assert_eq!(ending(&browser.client), Some(Ending::Finished));
    let talks = backend.borrow();
    assert!(talks.talks.values().all(|talk| talk.ending.is_some()));
    world.go_on(&browser.client, vec![Act::Close]);
    world.run_for(millis(5));
    assert_eq!((world.open_links(), world.buffers()), (0, 0));
}

#[test]
fn client_that_goes_on_after_an_error_is_cut_off() {
    let mut world = World::site(1, HTTP2, "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    browser.run(&mut world, 10, true);
    // A frame for a stream that was never opened.
    let data = b"\0\0\x01\0\0\0\0\0\x01x";
    for _ in 0..40 {
        world.go_on(&browser.client, vec![Act::Send(data.to_vec())]);
        world.run_for(millis(100));
    }
    assert_eq!((world.open_links(), world.buffers()), (0, 0));
}

#[test]
fn http2_without_its_section_is_rejected() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    let response = world.ask(&client, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    let response = response.expect("a response");
    assert_eq!(response.status(), 505);
    assert!(text(&response).contains("set http2 = {}"));
}

#[test]
fn early_response_does_not_reset_a_request_that_is_still_sent() {
    let mut world = World::site(1, HTTP2, "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let begun = "POST / HTTP/1.1\r\nHost: a,b\r\nContent-Length: 8\r\n\r\nhell";
    let id = browser.ask(&world, begun);
    browser.run(&mut world, 20, true);
    assert_eq!(browser.response(id).0, 400);
    browser.http2.send(id, b"o it", &mut browser.out);
    browser.flush(&world);
    browser.run(&mut world, 3000, true);
    assert!(browser.resets.is_empty());
    assert_eq!(
        world.worker().data_plane.cx.conns.keys().count(),
        1,
        "only the parent"
    );
}
