//! How long connections end when weir ends them.

use std::cell::RefCell;
use std::rc::Rc;

use weir_base::fault::Fault;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_fixtures::simulated::for_seeds;
use weir_http::h2::Http2Settings;

use crate::tests::decoder::decoded;
use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::{Act, Backend, Ending, Service};
use crate::tests::site::{Caller, WEB, ending, millis, request, send, text};
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::world::World;

const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
const GOING_AWAY: [u8; 4] = [0x88, 2, 0x03, 0xe9];
const SERVICE_RESTART: [u8; 4] = [0x88, 2, 0x03, 0xf4];
const REPLY: [u8; 8] = [0x88, 0x82, 0, 0, 0, 0, 0x03, 0xf4];

/// The head of a stream of events that ends with its connection.
const EVENTS: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";

#[test]
fn simulated_websockets_are_closed_between_messages_in_both_directions() {
    for_seeds("simulated_websockets_are_closed", 40, |seed| {
        let lengths = [3, 200, 20_000, 0, 150_000, 70_000, 9].map(|length| length + seed as usize);
        let down = lengths.map(|length| frame(0x82, length, false));
        let up = lengths.map(|length| frame(0x82, length, true)).concat();
        let listener = if seed % 4 == 0 { "tls = {}" } else { "" };
        let mut tunnel = Tunnel::open(listener, in_pieces(&down.concat()));
        tunnel.world.go_on(&tunnel.client, in_pieces(&up));
        tunnel.world.run_for(millis(seed % 30));
        assert_eq!(end_long(&mut tunnel.world, Fault::Overload), 1);
        tunnel.world.run_for(millis(200));
        tunnel.reply();

        let received = tunnel.received_by_client();
        let messages = received.strip_suffix(&SERVICE_RESTART).expect("a close");
        assert!((0..=down.len()).any(|count| down[..count].concat() == messages));
        assert!(tunnel.received_before_going_away() == up);
        assert_eq!(tunnel.world.failed_requests().len(), 0);
    });
}

#[test]
fn close_frame_waits_a_second_for_the_last_fragment_of_a_message() {
    let fragments = [frame(0x01, 5, false), frame(0x80, 5, false)];
    for (pause_micros, count) in [(500_000, 2), (5_000_000, 1)] {
        let [first, last] = fragments.clone().map(Act::Send);
        let mut tunnel = Tunnel::open("", vec![first, Act::Wait(pause_micros), last]);
        end_long(&mut tunnel.world, Fault::Shutdown);
        tunnel.world.run_for(millis(1_300));
        let expected = [&fragments[..count].concat()[..], &GOING_AWAY].concat();
        assert_eq!(tunnel.received_by_client(), expected);
    }
}

#[test]
fn websocket_that_stalls_inside_a_frame_gets_no_close_frame() {
    let half = frame(0x82, 100, false)[..50].to_vec();
    let mut tunnel = Tunnel::open("", vec![Act::Send(half.clone())]);
    end_long(&mut tunnel.world, Fault::Shutdown);
    tunnel.world.run_for(millis(2_500));
    assert_eq!(tunnel.received_by_client(), half);
    assert_eq!(tunnel.received_before_going_away(), b"");
    assert_eq!(tunnel.world.open_links(), 0);
}

#[test]
fn websocket_whose_client_never_replies_is_closed_after_two_seconds() {
    let mut tunnel = Tunnel::open("", Vec::new());
    assert_eq!(end_long(&mut tunnel.world, Fault::Shutdown), 1);
    assert_eq!(end_long(&mut tunnel.world, Fault::Shutdown), 0);
    tunnel.world.run_for(millis(2_500));
    assert_eq!(tunnel.received_by_client(), GOING_AWAY);
    assert_eq!(tunnel.received_before_going_away(), b"");
    assert_eq!(tunnel.world.open_links(), 0);
}

#[test]
fn closing_handshake_of_the_peers_is_left_alone() {
    let mut tunnel = Tunnel::open("", vec![Act::Send(SERVICE_RESTART.to_vec())]);
    end_long(&mut tunnel.world, Fault::Shutdown);
    tunnel.reply();
    assert_eq!(tunnel.received_by_client(), SERVICE_RESTART);
    assert_eq!(tunnel.received_by_backend(), REPLY);
}

#[test]
fn old_tcp_connection_gets_an_end_of_file_although_both_peers_keep_sending() {
    let mut world = World::site(1, "protocol = \"tcp\"", "");
    let mut acts = vec![send("a"), Act::Wait(60_000_000)];
    acts.extend((0..200).flat_map(|_| [send("b"), Act::Wait(1_000)]));
    acts.push(Act::Close);
    let script = acts.clone();
    let respond = Box::new(move |_: &mut _, _: &_, _| script.clone());
    let backend = world.serve("10.0.0.1:80", Service::Plain, respond);
    let client = world.client(WEB, [vec![Act::Tunnel], acts].concat());
    world.run_for(millis(59_000));
    assert_eq!(end_long(&mut world, Fault::Shutdown), 0);
    world.run_for(millis(1_100));
    assert_eq!(end_long(&mut world, Fault::Shutdown), 1);
    world.run_for(millis(300));
    let backend = backend.borrow();
    for talk in backend.talks.values().chain([&client.borrow().talk]) {
        assert_eq!(talk.ending, Some(Ending::Finished));
        assert!((50..150).contains(&talk.reader.messages[0].body.len()));
    }
    assert_eq!(world.open_links(), 0);
}

#[test]
fn tunnel_whose_client_sends_no_frames_gets_no_close_frame() {
    let mut tunnel = Tunnel::open("", Vec::new());
    tunnel.world.go_on(&tunnel.client, vec![send("SSH-2.0")]);
    tunnel.world.run_for(millis(50));
    end_long(&mut tunnel.world, Fault::Shutdown);
    tunnel.world.run_for(millis(2_500));
    assert_eq!(tunnel.received_by_client(), b"");
    assert_eq!(tunnel.received_by_backend(), b"SSH-2.0");
}

#[test]
fn tcp_connection_is_reset_only_if_its_bulk_transfer_goes_on() {
    for (pause_micros, expected) in [(500_000, Ending::Reset), (9_000_000, Ending::Finished)] {
        let mut world = World::site(1, "protocol = \"tcp\"", "");
        let bulk = Act::Send(vec![0; 64 * BUFFER_BYTES]);
        let acts = vec![
            send("a"),
            Act::Wait(60_500_000),
            bulk.clone(),
            Act::Wait(pause_micros),
            bulk,
        ];
        let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
        world.serve("10.0.0.1:80", Service::Plain, respond);
        let client = world.client(WEB, vec![Act::Tunnel, send("a")]);
        world.run_for(millis(60_800));
        assert_eq!(end_long(&mut world, Fault::Shutdown), 1);
        world.run_for(millis(2_500));
        assert_eq!((ending(&client), world.open_links()), (Some(expected), 0));
    }
}

#[test]
fn events_in_response_to_a_post_are_not_long() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| two_events());
    let client = world.connect();
    world.go_on(&client, vec![send(&request("POST", "/"))]);
    world.run_for(millis(100));
    assert_eq!(end_long(&mut world, Fault::Shutdown), 0);
}

#[test]
fn event_stream_is_completed_behind_its_current_event() {
    let compressed = "compression = { types = [\"text/event-stream\"] }";
    for (settings, version) in [
        ("", "1.1"),
        ("", "1.0"),
        ("tls = {}", "1.1"),
        (compressed, "1.1"),
    ] {
        let mut world = World::site(1, settings, "");
        world.backend(1, |_, _| two_events());
        let client = world.connect();
        let get = format!("GET / HTTP/{version}\r\nHost: h\r\nAccept-Encoding: gzip\r\n\r\n");
        world.go_on(&client, vec![send(&get)]);
        world.run_for(millis(100));
        assert_eq!(end_long(&mut world, Fault::Shutdown), 1);
        let response = world.wait_for(&client, 0).expect("a whole response");
        assert_eq!(decoded(&response), b"data: 1\n\ndata: 2\n\n");
        let is_compressed = response.field("content-encoding").is_some();
        assert_eq!(is_compressed, settings == compressed);
    }
}

#[test]
fn event_stream_over_http2_ends_without_a_reset() {
    let mut world = World::site(1, HTTP2, "");
    world.backend(1, |_, _| two_events());
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let id = browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 100, true);
    assert_eq!(end_long(&mut world, Fault::Shutdown), 1);
    browser.run(&mut world, 300, true);
    assert_eq!(text(&browser.message(id)), "data: 1\n\ndata: 2\n\n");
}

#[test]
fn event_stream_that_stalls_inside_an_event_is_aborted() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![send(EVENTS), send("data: half")]);
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", "/"))]);
    world.run_for(millis(100));
    end_long(&mut world, Fault::Shutdown);
    world.run_for(millis(900));
    assert_eq!(ending(&client), None);
    world.run_for(millis(200));
    assert!(ending(&client).is_some());
    assert_eq!((client.borrow().talk.whole(), world.open_links()), (0, 0));
}

#[test]
fn download_is_not_long() {
    let mut world = World::site(1, "", "timeouts = { response = \"1h\" }");
    world.backend(1, |_, _| vec![send("HTTP/1.1 200 OK\r\n\r\nsome\n\n")]);
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", "/"))]);
    world.run_for(millis(70_000));
    assert_eq!(
        (end_long(&mut world, Fault::Shutdown), ending(&client)),
        (0, None)
    );
}

#[test]
fn old_grpc_call_gets_unavailable_behind_its_current_message() {
    let group = "protocol = \"h2\"\ntimeouts = { response = \"1h\" }";
    let mut world = World::site(1, HTTP2, group);
    world.network().http2_backends = Some(Http2Backends::default());
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\n\
                Transfer-Encoding: chunked\r\n\r\n";
    world.backend(1, move |request, _| match request.target() {
        "/silent" => Vec::new(),
        _ => vec![
            send(head),
            send("7\r\n\0\0\0\0\x04ab\r\n"),
            Act::Wait(61_000_000),
            send("8\r\ncd\0\0\0\0\x01e\r\n"),
        ],
    });
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let mut open = |path: &str| {
        let fields = "Host: h\r\nContent-Type: application/grpc\r\nContent-Length: 0";
        browser.ask(&world, &format!("POST {path} HTTP/1.1\r\n{fields}\r\n\r\n"))
    };
    let watch = open("/watch");
    let silent = open("/silent");
    browser.run(&mut world, 20, true);
    assert_eq!(end_long(&mut world, Fault::Shutdown), 0);
    world.run_for(millis(60_800));
    assert_eq!(end_long(&mut world, Fault::Shutdown), 2);
    browser.run(&mut world, 400, true);
    assert_eq!(browser.message(watch).body, b"\0\0\0\0\x04abcd");
    for id in [watch, silent] {
        let response = browser.text(id);
        assert!(response.contains("grpc-status: 14\r\n"), "{response}");
    }
}

/// Begins to end all long connections; returns their number.
pub(super) fn end_long(world: &mut World, fault: Fault) -> usize {
    let plane = &mut world.worker().data_plane;
    let keys = plane.cx.conns.keys();
    let long: Vec<Key> = keys.filter(|key| plane.is_long(*key)).collect();
    for key in &long {
        plane.end_cleanly(*key, fault);
    }
    world.network().kick_all();
    long.len()
}

/// Sends an event and the beginning of a second one; after 300 ms its rest, and a third one.
pub(super) fn two_events() -> Vec<Act> {
    let first = send("data: 1\n\ndata:");
    vec![
        send(EVENTS),
        first,
        Act::Wait(300_000),
        send(" 2\n\ndata: 3\n\n"),
    ]
}

/// A WebSocket through a worker.
struct Tunnel {
    world: World,
    client: Caller,
    backend: Rc<RefCell<Backend>>,
}

impl Tunnel {
    /// Opens a WebSocket whose backend then performs `acts`.
    fn open(listener: &str, acts: Vec<Act>) -> Tunnel {
        let mut world = World::site(1, listener, "");
        let switch = send(&format!("HTTP/1.1 101 X\r\n{UPGRADE}"));
        let acts = [vec![switch, Act::Tunnel], acts].concat();
        let backend = world.backend(1, move |_, _| acts.clone());
        let client = world.connect();
        let upgrade = send(&format!("GET / HTTP/1.1\r\nHost: h\r\n{UPGRADE}"));
        world.go_on(&client, vec![upgrade, Act::AwaitSwitch(1)]);
        while client.borrow().talk.reader.messages.is_empty() {
            world.run_for(millis(1));
        }
        Tunnel {
            world,
            client,
            backend,
        }
    }

    /// Lets the client reply to a close frame and close; nothing may be left soon afterwards.
    fn reply(&mut self) {
        let acts = vec![Act::Send(REPLY.to_vec()), Act::Wait(20_000), Act::Close];
        self.world.go_on(&self.client, acts);
        self.world.run_for(millis(200));
        assert_eq!((self.world.open_links(), self.world.buffers()), (0, 0));
    }

    fn received_by_client(&self) -> Vec<u8> {
        let talk = &self.client.borrow().talk;
        assert_ne!(talk.ending, Some(Ending::Reset));
        talk.reader.messages.last().expect("a tunnel").body.clone()
    }

    fn received_by_backend(&self) -> Vec<u8> {
        let backend = self.backend.borrow();
        let talk = backend.talks.values().next().expect("a connection");
        assert_eq!(talk.ending, Some(Ending::Finished));
        talk.reader.messages.last().expect("a tunnel").body.clone()
    }

    /// Checks that the backend has got a masked close frame last, and returns what came before.
    fn received_before_going_away(&self) -> Vec<u8> {
        let mut received = self.received_by_backend();
        let close = received.split_off(received.len() - 8);
        assert_eq!(close[..2], [0x88, 0x82]);
        assert_eq!([close[6] ^ close[2], close[7] ^ close[3]], GOING_AWAY[2..]);
        received
    }
}

/// Returns a frame whose payload looks like the first bytes of close frames.
fn frame(first: u8, length: usize, is_masked: bool) -> Vec<u8> {
    let mut bytes = match length {
        0..126 => vec![first, length as u8],
        126..65_536 => [&[first, 126][..], &(length as u16).to_be_bytes()].concat(),
        _ => [&[first, 127][..], &(length as u64).to_be_bytes()].concat(),
    };
    if is_masked {
        bytes[1] |= 0x80;
        bytes.extend([0; 4]);
    }
    bytes.extend(vec![0x88; length]);
    bytes
}

/// Returns a script that sends `bytes` in 25 ms, without regard to frames.
fn in_pieces(bytes: &[u8]) -> Vec<Act> {
    let pieces = bytes.chunks(bytes.len() / 25);
    pieces
        .flat_map(|piece| [Act::Send(piece.to_vec()), Act::Wait(1_000)])
        .collect()
}
