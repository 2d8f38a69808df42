//! Tests what a connection does at each of its limits.

use super::super::abuse_budget::{LAST_POINTS, POINTS_MAX};
use super::super::flow_control::WindowPool;
use super::super::from_http1::write_string;
use super::super::headers::CONTINUATIONS_FREE;
use super::*;

fn get(stream: u32) -> Vec<u8> {
    frame(
        FrameKind::Headers,
        END_HEADERS | END_STREAM,
        stream,
        REQUEST,
    )
}

#[test]
fn stream_above_the_limit_is_refused_until_another_was_closed() {
    let mut server = server();
    let limit = Http2Settings::default().concurrent_streams;
    for number in 0..limit {
        server.receive(&get(2 * number + 1));
    }
    server.receive(&get(2 * limit + 1));
    let frames = server.frames();
    assert_eq!(
        (frames[0].0.kind, &frames[0].1[..]),
        (FrameKind::ResetStream, &[0, 0, 0, 7][..])
    );
    server.connection.close(StreamId(1), false, &mut server.out);
    server.out.clear();
    server.receive(&get(2 * limit + 3));
    assert!(server.frames().is_empty());
    assert_eq!(server.seen.messages.len(), limit as usize + 1);
    assert_eq!(server.connection.take_abuse().refused_streams, 1);
    assert_eq!(server.connection.take_abuse(), AbuseCounts::default());
}

/// The client may use the place of a stream as soon as it has reset it. But the request may still
/// be in progress, so there is a limit to that.
#[test]
fn reset_makes_room_for_another_stream_once() {
    let mut server = server();
    let limit = Http2Settings::default().concurrent_streams;
    for number in 0..limit {
        server.receive(&get(2 * number + 1));
    }
    server.now_micros = 1_000_000;
    for number in 0..2 * limit {
        let reset = frame(FrameKind::ResetStream, 0, 2 * number + 1, &[0, 0, 0, 8]);
        server.receive(&[reset, get(2 * (limit + number) + 1)].concat());
    }
    assert_eq!(server.seen.messages.len(), 2 * limit as usize);
}

#[test]
fn too_large_a_head_is_cut_so_that_it_gets_431() {
    let limits = HeadLimits::default();
    let status = |block: &[u8]| {
        let mut server = server();
        let flags = END_HEADERS | END_STREAM;
        assert!(server.receive(&frame(FrameKind::Headers, flags, 1, block)));
        let text = server.seen.messages[&1].0.clone();
        assert!(text.len() <= limits.head_bytes);
        match parse_request(&text, &limits, &mut FieldStorage::new()) {
            Err(NoHead::Rejected(rejection)) => rejection.status,
            other => panic!("{other:?}"),
        }
    };
    let value = "y".repeat(100);
    let indexed = [&b"\x40\x01x\x64"[..], value.as_bytes()].concat();
    let bomb = [REQUEST, &indexed, &[0xbe; 10_000]].concat();
    assert_eq!(status(&bomb), 431);
    let small = [REQUEST, b"\x40\x01x\0", &[0xbe; 120]].concat();
    assert_eq!(status(&small), 431, "fields");
    let crumbs = [
        REQUEST,
        &field("cookie", "a=b"),
        b"\x60\x03a=b",
        &[0xbe; 9000],
    ]
    .concat();
    assert_eq!(status(&crumbs), 431, "pieces of cookie");
    // 17,600 times "a" in the Huffman code.
    let long = b"\x18\xc6\x31\x8c\x63".repeat(2200);
    let first = [REQUEST, b"\0\x01x\xff\xf9\x54", &long].concat();
    assert_eq!(status(&first), 431, "first field");
    let target = [&b"\x82\x86\x04\x7f\xf1\x7d"[..], &[b'/'; 16_240]].concat();
    assert_eq!(status(&target), 414);
}

/// Returns the frames of a block that ends its stream: `start`, a value of this length, and a field
/// that is added to the table.
fn long_block(stream: u32, start: &[u8], length: usize) -> Vec<u8> {
    let mut block = [start, b"\x40\x01x"].concat();
    write_string(&mut block, &vec![b'y'; length]);
    block.extend_from_slice(b"\x40\x04last\x011");
    let mut frames = frame(FrameKind::Headers, END_STREAM, stream, b"");
    for piece in block.chunks(4096) {
        frames.extend(frame(FrameKind::Continuation, 0, stream, piece));
    }
    frames.extend(frame(FrameKind::Continuation, END_HEADERS, stream, b""));
    frames
}

#[test]
fn request_that_is_far_too_large_gets_431_and_its_connection_goes_on() {
    let mut server = server();
    for bytes in long_block(1, REQUEST, 900_000).chunks(1000) {
        assert!(server.receive(bytes));
        assert!(server.connection.held_bytes() < 100_000);
    }
    let text = &server.seen.messages[&1].0;
    let mut storage = FieldStorage::new();
    let parsed = parse_request(text, &HeadLimits::default(), &mut storage);
    assert!(matches!(parsed, Err(NoHead::Rejected(why)) if why.status == 431));
    let next = b"\x82\x86\x84\xbe";
    assert!(server.receive(&frame(
        FrameKind::Headers,
        END_HEADERS | END_STREAM,
        3,
        next
    )));
    assert_eq!(
        server.seen.messages[&3].0,
        b"GET / HTTP/1.1\r\nlast: 1\r\n\r\n"
    );
    assert!(server.out.is_empty());
}

#[test]
fn large_heads_and_trailers_of_a_server_do_not_end_its_connection() {
    let mut client = Driven::client();
    client.receive(&frame(FrameKind::Settings, 0, 0, b""));
    for number in 0..12 {
        let id = client.connection.open().expect("a stream");
        let get = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
        client.connection.send(id, get, &mut client.out);
        let start: &[u8] = match number % 3 {
            0 => b"\x88",
            1 => b"\x08\x03103",
            _ => {
                client.receive(&frame(FrameKind::Headers, END_HEADERS, id.0, b"\x88"));
                b""
            }
        };
        assert!(client.receive(&long_block(id.0, start, 2_000_000)));
        assert!(client.seen.messages[&id.0].0.len() < 17_000);
    }
    assert!(client.connection.streams_left() > 0);
}

#[test]
fn flood_of_continuation_frames_ends_the_connection() {
    let points = (POINTS_MAX + 1 + LAST_POINTS) as usize;
    let endless_value = b"\x04\x7f\xff\xff\xff\x01";
    for (start, bytes, expected) in [
        (&b""[..], 0, CONTINUATIONS_FREE + points),
        (endless_value, 100, CONTINUATIONS_FREE + points),
        (endless_value, 1024, 1024 + points),
        // Each byte is a field.
        (b"", 16_000, 3),
    ] {
        let mut server = server();
        assert!(server.receive(&frame(FrameKind::Headers, 0, 1, start)));
        let next = frame(FrameKind::Continuation, 0, 1, &vec![0x82; bytes]);
        let count = (0..10_000).take_while(|_| server.receive(&next)).count();
        assert_eq!(count, expected, "frames of {bytes} bytes");
        assert_eq!(server.seen.error, Some(ErrorCode::EnhanceYourCalm));
    }
}

#[test]
fn trailers_of_a_request_that_was_rejected_long_ago_are_ignored() {
    let mut server = server();
    for stream in (1..100).step_by(2) {
        server.receive(&frame(FrameKind::Headers, END_HEADERS, stream, POST));
        server
            .connection
            .close(StreamId(stream), true, &mut server.out);
    }
    let flags = END_HEADERS | END_STREAM;
    assert!(server.receive(&frame(FrameKind::Headers, flags, 1, &field("sum", "7"))));
    assert!(!server.receive(&get(1)));
}

#[test]
fn client_must_respect_both_windows() {
    let settings = Http2Settings {
        stream_window: 100_000,
        connection_window: 150_000,
        ..Http2Settings::default()
    };
    let mut server = Driven::greeted_server(settings);
    server.receive(&frame(FrameKind::Settings, 0, 0, b""));
    let data = |stream| frame(FrameKind::Data, 0, stream, &[b'x'; 10_000]);
    for stream in [1, 3] {
        server.receive(&frame(FrameKind::Headers, END_HEADERS, stream, POST));
    }
    for _ in 0..10 {
        server.receive(&data(1));
    }
    assert!(server.seen.resets.is_empty());
    server.receive(&data(1));
    assert_eq!(server.seen.resets, [(1, ErrorCode::FlowControl)]);
    // 50,000 bytes of the connection's window are left for the other stream, because the last frame
    // was discarded.
    for _ in 0..5 {
        assert!(server.receive(&data(3)));
    }
    assert!(!server.receive(&data(3)));
    assert_eq!(server.seen.error, Some(ErrorCode::FlowControl));
}

#[test]
fn windows_open_again_when_data_is_passed_on() {
    let mut server = server();
    server.receive(&frame(FrameKind::Headers, END_HEADERS, 1, POST));
    for _ in 0..1000 {
        assert!(server.receive(&frame(FrameKind::Data, 0, 1, &[b'x'; 10_000])));
        server.connection.pass_on(StreamId(1), 0, &mut server.out);
    }
    assert_eq!((server.seen.resets.len(), server.seen.error), (0, None));
    assert!(server.frames().len() < 400, "an update for half a window");
}

#[test]
fn stalled_uploads_do_not_hold_up_another_one() {
    const BYTES: usize = 1_000_000;
    let (mut client, mut server) = (Driven::client(), Driven::server(Http2Settings::default()));
    let head = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {BYTES}\r\n\r\n");
    let body = vec![b'x'; BYTES];
    let mut uploads = [(); 10].map(|()| {
        let id = client.connection.open().expect("a stream");
        client.connection.send(id, head.as_bytes(), &mut client.out);
        (id, BYTES)
    });
    let last = uploads[9].0;
    for _ in 0..1000 {
        for (id, left) in &mut uploads {
            *left -= client.connection.send(*id, &body[..*left], &mut client.out);
        }
        assert!(server.receive(&std::mem::take(&mut client.out)));
        // The bytes of the other nine uploads are not forwarded.
        server.connection.pass_on(last, 0, &mut server.out);
        assert!(client.receive(&std::mem::take(&mut server.out)));
    }
    assert!(server.seen.messages[&last.0].1, "{uploads:?}");
    assert!(uploads[..9].iter().all(|(_, left)| *left > 0));
}

#[test]
fn room_that_is_left_is_announced_when_other_uploads_stall() {
    let mut server = server();
    let data = |stream, length| frame(FrameKind::Data, 0, stream, &vec![b'x'; length]);
    let streams = (0..18).map(|number| 2 * number + 1);
    for stream in streams.clone() {
        server.receive(&frame(FrameKind::Headers, END_HEADERS, stream, POST));
    }
    server.receive(&data(1, 15_000));
    server.connection.pass_on(StreamId(1), 0, &mut server.out);
    assert!(server.frames().is_empty());
    let mut left = 1024 * 1024 - 15_000;
    for stream in streams.skip(1) {
        while left > 0 && server.connection.streams.find(stream).unwrap().unread < 64_000 {
            let length = left.min(16_000);
            assert!(server.receive(&data(stream, length)));
            left -= length;
        }
    }
    let frames = server.frames();
    assert_eq!(
        (frames[0].0.kind, frames[0].0.stream),
        (FrameKind::WindowUpdate, 0)
    );
}

#[test]
fn response_waits_for_both_windows() {
    let mut server = server();
    let response = [
        &b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nffff\r\n"[..],
        &[b'x'; 65_535],
        b"\r\n0\r\n\r\n",
    ];
    let response = response.concat();
    let send = |server: &mut Driven, id, mut rest: &[u8]| {
        loop {
            match server.connection.send(StreamId(id), rest, &mut server.out) {
                0 => break,
                count => rest = &rest[count..],
            }
        }
        rest.len()
    };
    server.receive(&[get(1), get(3)].concat());
    // The last chunk contains no data, so it is sent although the window is closed.
    assert_eq!(send(&mut server, 1, &response), 0);
    assert!(server.frames().last().unwrap().0.has(END_STREAM));
    let left = send(&mut server, 3, &response);
    assert_eq!(left, 65_535 + 7, "the window of the connection is closed");
    server.receive(&frame(FrameKind::WindowUpdate, 0, 0, &[0, 0, 0, 5]));
    assert_eq!(
        send(&mut server, 3, &response[response.len() - left..]),
        left - 5
    );
}

#[test]
fn senseless_frames_end_the_connection() {
    let cases = [
        frame(FrameKind::Ping, 0, 0, &[0; 8]),
        frame(FrameKind::Settings, 0, 0, b""),
        frame(FrameKind::WindowUpdate, 0, 0, &[0, 0, 0, 1]),
        frame(FrameKind::Priority, 0, 1, &[0, 0, 0, 3, 0]),
        frame(FrameKind::Unknown, 0, 1, b""),
        frame(FrameKind::Data, 0, 1, b""),
        frame(FrameKind::Data, 0, 1, b"x"),
        frame(FrameKind::ResetStream, 0, 5, &[0; 4]),
        frame(FrameKind::Headers, END_HEADERS | END_STREAM, 1, b""),
    ];
    for bytes in cases {
        let mut server = server();
        for stream in [1, 5] {
            server.receive(&frame(FrameKind::Headers, END_HEADERS, stream, POST));
        }
        let count = (0..10_000).take_while(|_| server.receive(&bytes)).count();
        let points = POINTS_MAX + LAST_POINTS;
        assert!(count <= points as usize + 110, "{count} of {bytes:?}");
        assert!(server.out.len() < 30_000);
    }
}

#[test]
fn served_requests_pay_for_resets() {
    let mut server = server();
    for number in 0..10_000 {
        let stream = 2 * number + 1;
        assert!(server.receive(&get(stream)), "{stream}");
        let is_cancelled = number % 3 == 0;
        if is_cancelled {
            server.receive(&frame(FrameKind::ResetStream, 0, stream, &[0, 0, 0, 8]));
        } else {
            let response = b"HTTP/1.1 204 No Content\r\n\r\n";
            server
                .connection
                .send(StreamId(stream), response, &mut server.out);
        }
        server
            .connection
            .close(StreamId(stream), is_cancelled, &mut server.out);
    }
}

/// A backend must not be able to occupy a worker, or to fill its memory.
#[test]
fn senseless_frames_of_a_server_end_the_connection() {
    let headers = |flags, block: &[u8]| frame(FrameKind::Headers, flags, 1, block);
    let cases = [
        frame(FrameKind::Ping, 0, 0, &[0; 8]),
        frame(FrameKind::Settings, 0, 0, &[0, 4, 0, 1, 0, 0]),
        frame(FrameKind::WindowUpdate, 0, 0, &[0, 0, 0, 1]),
        frame(FrameKind::ResetStream, 0, 3, &[0; 4]),
        frame(FrameKind::Data, 0, 1, b""),
        frame(FrameKind::Continuation, 0, 1, b""),
        frame(FrameKind::PushPromise, END_HEADERS, 1, b"\0\0\0\x02"),
    ];
    for bytes in cases {
        let mut client = Driven::client();
        let get = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
        for _ in 0..2 {
            let id = client.connection.open().expect("a stream");
            client.connection.send(id, get, &mut client.out);
        }
        client.connection.close(StreamId(3), true, &mut client.out);
        client.out.clear();
        client.receive(&frame(FrameKind::Settings, 0, 0, b""));
        let is_continuation = bytes[3] == FrameKind::Continuation as u8;
        let first = headers(if is_continuation { 0 } else { END_HEADERS }, b"\x88");
        client.receive(&first);
        let count = (0..10_000).take_while(|_| client.receive(&bytes)).count();
        let points = POINTS_MAX + LAST_POINTS;
        assert!(count <= points as usize + 110, "{count} of {bytes:?}");
        assert!(client.out.len() < 30_000);
    }
}

#[test]
fn client_opens_no_more_streams_than_its_server_permits() {
    let open = |settings: &[u8]| {
        let mut client = Driven::client();
        client.receive(&frame(FrameKind::Settings, 0, 0, settings));
        (0..200)
            .take_while(|_| client.connection.open().is_some())
            .count()
    };
    assert_eq!(open(&[0, 3, 0, 0, 0, 7]), 7);
    assert_eq!(open(b""), 200, "no limit");
}

#[test]
fn frames_after_a_reset_are_an_error_of_their_stream_only() {
    for is_closed in [false, true] {
        for late in [
            frame(FrameKind::Data, 0, 1, b"hello"),
            frame(FrameKind::Headers, END_HEADERS | END_STREAM, 1, REQUEST),
        ] {
            let mut server = server();
            server.receive(&frame(FrameKind::Headers, END_HEADERS, 1, POST));
            server.receive(&frame(FrameKind::ResetStream, 0, 1, &[0, 0, 0, 8]));
            if is_closed {
                server.connection.close(StreamId(1), true, &mut server.out);
            }
            assert!(server.receive(&late));
            let frames = server.frames();
            let last = frames.last().expect("a frame");
            assert_eq!(
                (last.0.kind, &last.1[..]),
                (FrameKind::ResetStream, &[0, 0, 0, 5][..])
            );
        }
    }
}

#[test]
fn stream_that_depends_on_itself_is_an_error() {
    let itself = [0, 0, 0, 1, 9];
    let headers = [&itself, REQUEST].concat();
    let flags = END_HEADERS | END_STREAM | PRIORITY;
    assert!(!server().receive(&frame(FrameKind::Priority, 0, 1, &itself)));
    assert!(!server().receive(&frame(FrameKind::Headers, flags, 1, &headers)));
    assert!(server().receive(&frame(FrameKind::Headers, flags, 3, &headers)));
}

#[test]
fn interim_responses_are_limited_until_they_are_forwarded() {
    let mut client = Driven::client();
    let id = client.connection.open().expect("a stream");
    let get = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    client.connection.send(id, get, &mut client.out);
    client.receive(&frame(FrameKind::Settings, 0, 0, b""));
    let long = [
        b"\x48\x03103",
        &field("link", &"x".repeat(100)).repeat(30)[..],
    ]
    .concat();
    let hints = frame(FrameKind::Headers, END_HEADERS, 1, &long);
    for _ in 0..50 {
        assert!(client.receive(&hints));
        client.connection.pass_on(id, 0, &mut client.out);
    }
    assert!(client.seen.resets.is_empty());
    assert!(client.receive(&hints.repeat(50)));
    assert_eq!(client.seen.resets.len(), 1);
}

/// Go updates both windows for each read, however little that is.
#[test]
fn window_updates_for_each_read_are_free() {
    let mut server = server();
    server.receive(&get(1));
    let head = b"HTTP/1.1 200 OK\r\nContent-Length: 16000000\r\n\r\n";
    server.connection.send(StreamId(1), head, &mut server.out);
    let update = |stream| frame(FrameKind::WindowUpdate, 0, stream, &[0, 0, 4, 0]);
    let both = [update(0), update(1)].concat();
    for _ in 0..1000 {
        let used = server
            .connection
            .send(StreamId(1), &[0; 16_000], &mut server.out);
        assert_eq!(used, 16_000);
        server.out.clear();
        assert!(server.receive(&both.repeat(16)));
    }
}

#[test]
fn response_of_single_characters_is_free() {
    let mut client = Driven::client();
    let id = client.connection.open().expect("a stream");
    let get = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    client.connection.send(id, get, &mut client.out);
    client.receive(&frame(FrameKind::Settings, 0, 0, b""));
    client.receive(&frame(FrameKind::Headers, END_HEADERS, 1, b"\x88"));
    let character = frame(FrameKind::Data, 0, 1, b"x");
    assert!((0..1000).all(|_| client.receive(&character)));
}

/// A proxy may send the requests of many clients over one connection, and one of these may cancel
/// all of its own.
#[test]
fn masses_of_instant_resets_end_the_connection_after_its_requests() {
    let reset = |stream| frame(FrameKind::ResetStream, 0, stream, &[0, 0, 0, 8]);
    let mut server = server();
    assert!(server.receive(&get(1)));
    let mut stream = 3;
    while server.out.is_empty() {
        assert!(server.receive(&[get(stream), reset(stream)].concat()));
        server
            .connection
            .close(StreamId(stream), true, &mut server.out);
        stream += 2;
    }
    let last = stream - 2;
    assert_eq!(last, 3 + POINTS_MAX);
    let frames = server.frames();
    let [0, 0, 0, last_byte, 0, 0, 0, 0] = frames[0].1[..] else {
        panic!("{frames:?}");
    };
    assert_eq!(
        (frames[0].0.kind, u32::from(last_byte)),
        (FrameKind::GoAway, last)
    );
    // Anything the client sent before it learned of this is ignored.
    let late: Vec<u8> = (0..100).flat_map(|at| get(stream + 2 * at)).collect();
    assert!(server.receive(&late));
    assert!(!server.seen.messages.contains_key(&stream));
    let response = b"HTTP/1.1 204 No Content\r\n\r\n";
    server
        .connection
        .send(StreamId(1), response, &mut server.out);
    assert!(
        server.frames()[0].0.has(END_STREAM),
        "the first request is served"
    );
    assert!(!server.connection.is_over());
    server.connection.close(StreamId(1), false, &mut server.out);
    assert!(server.connection.is_over());
}

#[test]
fn upload_of_single_bytes_is_free_unless_thousands_arrive_at_once() {
    let byte = frame(FrameKind::Data, 0, 1, b"x");
    for (now_micros, ends) in [(10_000, false), (0, true)] {
        let mut server = server();
        server.receive(&frame(FrameKind::Headers, END_HEADERS, 1, POST));
        for _ in 0..10_000 {
            server.now_micros += now_micros;
            server.receive(&byte);
            server.connection.pass_on(StreamId(1), 0, &mut server.out);
        }
        assert_eq!(server.seen.error.is_some(), ends);
    }
}

/// Uploads `count` bytes over a round trip of 50 ms. Returns the number of round trips and the
/// amount by which the windows grew.
fn upload(count: usize, pool: &WindowPool) -> (u32, u32) {
    let (mut client, mut server) = (Driven::client(), Driven::server(Http2Settings::default()));
    server.connection = server.connection.growing(pool.clone(), 0);
    let id = client.connection.open().expect("a stream");
    let head = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {count}\r\n\r\n");
    client.connection.send(id, head.as_bytes(), &mut client.out);
    let (mut left, mut grown) = (vec![b'x'; count], 0);
    for round_trip in 1.. {
        loop {
            match client.connection.send(id, &left, &mut client.out) {
                0 => break,
                used => left.truncate(left.len() - used),
            }
        }
        server.now_micros += 50_000;
        assert!(server.receive(&std::mem::take(&mut client.out)));
        let (connection, out) = (&mut server.connection, &mut server.out);
        connection.pass_on(id, server.now_micros, out);
        grown = grown.max(pool.taken());
        if left.is_empty() {
            return (round_trip, grown);
        }
        assert!(client.receive(&std::mem::take(&mut server.out)));
    }
    unreachable!()
}

#[test]
fn windows_grow_while_a_body_is_taken_as_fast_as_it_comes() {
    let pool = WindowPool::default();
    let (round_trips, grown) = upload(10_000_000, &pool);
    assert!(round_trips <= 8, "{round_trips} round trips for 10 MB");
    assert!((3 << 20..4 << 20).contains(&grown), "{grown}");
    assert_eq!(pool.taken(), 0);
    pool.set_closed(true);
    let (round_trips, grown) = upload(1_000_000, &pool);
    assert_eq!((round_trips, grown), (16, 0));
}
