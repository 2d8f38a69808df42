//! The cases of h3spec: what a client sends, and the error that it must get. The one for a CRYPTO
//! frame in early data does not apply, since there is no early data.

use weir_http::h3::Http3Code;
use weir_http::h3::client::{data_frame, headers_frame};

use super::raw_client::{HANDSHAKE, INITIAL, PARAMETERS, RawClient, SHORT, crypto_frame, varint};
use super::*;

const FLOW_CONTROL: u64 = 3;
const STREAM_LIMIT: u64 = 4;
const STREAM_STATE: u64 = 5;
const FRAME_ENCODING: u64 = 7;
const PARAMETER: u64 = 8;
const VIOLATION: u64 = 0xa;
const UNEXPECTED_MESSAGE: u64 = 0x100 + 10;
const MISSING_EXTENSION: u64 = 0x100 + 109;
const NO_PROTOCOL: u64 = 0x100 + 120;

const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const END_OF_EARLY_DATA: [u8; 4] = [5, 0, 0, 0];

/// The one thing that a client does wrong.
#[derive(Debug)]
enum Offence {
    /// Its transport parameters.
    Parameters(Vec<u8>),
    /// Its only application protocol.
    Protocol(&'static [u8]),
    /// The type that it gives to the extension with the transport parameters.
    Extension([u8; 2]),
    /// A packet of this kind, with these reserved bits and frames.
    Packet(usize, u8, Vec<u8>),
}

/// Returns a frame that consists of integers and then bytes.
fn frame(integers: &[u64], bytes: &[u8]) -> Vec<u8> {
    let integers = integers.iter().flat_map(|it| varint(*it));
    integers.chain(bytes.iter().copied()).collect()
}

fn parameter(id: u64, value: &[u8]) -> Offence {
    Offence::Parameters([PARAMETERS, &frame(&[id, value.len() as u64], value)].concat())
}

fn short(integers: &[u64], bytes: &[u8]) -> Offence {
    Offence::Packet(SHORT, 0, frame(integers, bytes))
}

fn handshake_cases() -> Vec<(&'static str, Offence, u64)> {
    let preferred = [&[127, 0, 0, 1, 1, 187][..], &[0; 18], &[8], &[1; 24]].concat();
    let in_handshake = |frames| Offence::Packet(HANDSHAKE, 0, frames);
    vec![
        (
            "no source id",
            Offence::Parameters(PARAMETERS[10..].into()),
            PARAMETER,
        ),
        ("original id", parameter(0, b"other"), PARAMETER),
        ("preferred address", parameter(0xd, &preferred), PARAMETER),
        ("retry id", parameter(0x10, b"other"), PARAMETER),
        ("reset token", parameter(2, &[7; 16]), PARAMETER),
        ("small datagrams", parameter(3, &varint(1090)), PARAMETER),
        ("ack exponent", parameter(0xa, &[30]), PARAMETER),
        ("ack delay", parameter(0xb, &varint(1 << 15)), PARAMETER),
        (
            "reserved bits",
            Offence::Packet(HANDSHAKE, 8, vec![1]),
            VIOLATION,
        ),
        (
            "PATH_CHALLENGE",
            in_handshake(frame(&[0x1a], &[0; 8])),
            VIOLATION,
        ),
        (
            "KeyUpdate",
            in_handshake(crypto_frame(&KEY_UPDATE)),
            UNEXPECTED_MESSAGE,
        ),
        (
            "EndOfEarlyData",
            in_handshake(crypto_frame(&END_OF_EARLY_DATA)),
            UNEXPECTED_MESSAGE,
        ),
        ("protocol", Offence::Protocol(b"other"), NO_PROTOCOL),
        (
            "no parameters",
            Offence::Extension([0x7a, 0x7a]),
            MISSING_EXTENSION,
        ),
        (
            "parameters of a draft",
            Offence::Extension([0xff, 0xa5]),
            MISSING_EXTENSION,
        ),
    ]
}

/// Frames of integers alone: their name, the integers, and the error.
const FRAMES: [(&str, &[u64], u64); 9] = [
    ("unknown frame", &[0x20], FRAME_ENCODING),
    ("no frames", &[], VIOLATION),
    ("RESET_STREAM, send-only", &[4, 3, 0, 0], STREAM_STATE),
    ("STOP_SENDING, unopened", &[5, 101, 0], STREAM_STATE),
    ("MAX_STREAM_DATA, unopened", &[0x11, 101, 9], STREAM_STATE),
    ("MAX_STREAM_DATA, incoming", &[0x11, 2, 9], STREAM_STATE),
    ("MAX_STREAMS", &[0x12, (1 << 60) + 1], FRAME_ENCODING),
    ("STREAMS_BLOCKED", &[0x16, (1 << 60) + 1], FRAME_ENCODING),
    ("HANDSHAKE_DONE", &[0x1e], VIOLATION),
];

fn frame_cases() -> Vec<(&'static str, Offence, u64)> {
    let new_id = [&[8][..], &[1; 24]].concat();
    let mut cases = vec![
        (
            "large offset",
            short(&[0xe, 0, 100_000_000, 1], b"x"),
            FLOW_CONTROL,
        ),
        (
            "large stream id",
            short(&[0xa, 1_000_000_000, 1], b"x"),
            STREAM_LIMIT,
        ),
        (
            "reserved bits",
            Offence::Packet(SHORT, 8, vec![1]),
            VIOLATION,
        ),
        ("NEW_TOKEN", short(&[7, 5], b"token"), VIOLATION),
        ("STREAM, unopened", short(&[0xa, 1, 1], b"x"), STREAM_STATE),
        ("STREAM, send-only", short(&[0xa, 3, 1], b"x"), STREAM_STATE),
        (
            "Retire Prior To",
            short(&[0x18, 1, 2], &new_id),
            FRAME_ENCODING,
        ),
        (
            "empty id",
            short(&[0x18, 1, 0, 0], &[1; 16]),
            FRAME_ENCODING,
        ),
        (
            "KeyUpdate",
            Offence::Packet(SHORT, 0, crypto_frame(&KEY_UPDATE)),
            UNEXPECTED_MESSAGE,
        ),
    ];
    cases.extend(FRAMES.map(|(name, integers, code)| (name, short(integers, b""), code)));
    cases
}

/// Commits an offence; returns the code with which the worker closes the connection.
fn commit(world: &mut World, offence: &Offence) -> Option<u64> {
    let mut client = RawClient::new(world.micros());
    match offence {
        Offence::Parameters(parameters) => client.begin(parameters, b"h3"),
        Offence::Protocol(protocol) => client.begin(PARAMETERS, protocol),
        Offence::Extension(_) | Offence::Packet(..) => client.begin(PARAMETERS, b"h3"),
    }
    if let Offence::Extension(kind) = offence {
        let hello = &mut client.flights[INITIAL];
        let at = memchr::memmem::find(hello, PARAMETERS).unwrap() - 4;
        hello[at..at + 2].copy_from_slice(kind);
    }
    client.send_flight(INITIAL);
    let (client, at) = client.join(world);
    world.run_for(millis(5));
    if let Offence::Packet(kind, reserved, frames) = offence {
        if *kind == SHORT {
            client.borrow_mut().send_flight(HANDSHAKE);
            udp::run_peer(&mut world.network(), at);
            world.run_for(millis(5));
        }
        assert_eq!(
            client.borrow().closing_code,
            None,
            "closed before {offence:?}"
        );
        client.borrow_mut().send(*kind, *reserved, frames);
        udp::run_peer(&mut world.network(), at);
    }
    world.run_for(millis(100));
    client.borrow().closing_code
}

#[test]
fn violations_of_quic_and_tls_get_their_errors() {
    let mut world = world();
    assert_eq!(
        commit(&mut world, &short(&[1], b"")),
        None,
        "a PING is harmless"
    );
    let cases = handshake_cases().into_iter().chain(frame_cases());
    let results = cases.map(|(name, offence, code)| (name, commit(&mut world, &offence), code));
    let wrong: Vec<_> = results.filter(|it| it.1 != Some(it.2)).collect();
    assert!(wrong.is_empty(), "{wrong:x?}");
}

#[test]
fn violations_of_http3_and_qpack_close_the_connection() {
    use Http3Code::*;
    let head = request_frame("GET", "a.test", "/", &[]);
    let before_head = |frame: &[u8]| vec![(Dir::Bi, [frame, &head].concat(), true)];
    let uni = |bytes: &[u8]| vec![(Dir::Uni, bytes.to_vec(), false)];
    let mut world = world();
    for (streams, code) in [
        (before_head(&data_frame(b"")), FrameUnexpected),
        (before_head(&[3, 1, 0]), FrameUnexpected),
        (uni(&[0, 0, 0, 4, 0]), MissingSettings),
        (uni(&[0, 4, 0, 0, 0]), FrameUnexpected),
        (uni(&[0, 4, 0, 1, 0]), FrameUnexpected),
        (uni(&[0, 4, 0, 4, 0]), FrameUnexpected),
        (uni(&[0, 4, 2, 2, 1]), SettingsError),
        (
            vec![(Dir::Bi, vec![1, 4, 0, 0, 0xff, 0x24], true)],
            DecompressionFailed,
        ),
        (uni(&[2, 0x3f, 0xe1, 0x1f]), EncoderStreamError),
        (
            vec![(Dir::Uni, CONTROL_START.into(), true)],
            ClosedCriticalStream,
        ),
        (uni(&[3, 0]), DecoderStreamError),
        // The rest is not in h3spec: a second control stream, a push, a reference to the dynamic
        // table, and a frame that its stream cuts off.
        (
            [uni(&CONTROL_START), uni(&CONTROL_START)].concat(),
            StreamCreationError,
        ),
        (uni(&[1, 0]), StreamCreationError),
        (
            vec![(Dir::Bi, vec![1, 3, 0, 0, 0x80], true)],
            DecompressionFailed,
        ),
        (vec![(Dir::Bi, vec![1, 9, 0], true)], FrameError),
    ] {
        let caller = QuicCaller::dial(&mut world, settings(), "a.test").establish(&mut world);
        for (dir, bytes, is_end) in &streams {
            caller.try_open(&world, *dir, bytes, *is_end);
        }
        assert_eq!(caller.closing_code(&mut world), code as u64, "{streams:?}");
    }
    assert_eq!(stats(&world).protocol_errors.read(), 15);
    assert_eq!(world.seen_by(1), [""; 0]);
}

#[test]
fn malformed_requests_end_only_their_streams() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    let (method, scheme) = ((":method", "GET"), (":scheme", "https"));
    let (host, path) = ((":authority", "a.test"), (":path", "/"));
    for fields in [
        &[method, method, scheme, host, path][..],
        &[method, scheme, host],
        &[method, scheme, host, path, (":status", "200")],
        &[method, scheme, host, ("x", "y"), path],
        &[method, scheme, host, path, ("x", "y\r\nz: smuggled")],
    ] {
        let id = caller.open(&mut world, Dir::Bi, &headers_frame(fields), true);
        let outcome = caller.outcome(&mut world, id);
        assert_eq!(outcome, Err(Http3Code::MessageError as u64), "{fields:?}");
    }
    assert_eq!(world.requests_with(400), 5);
    caller.get(&mut world, "/fine");
    assert_eq!(world.seen_by(1), ["GET /fine"]);
}
