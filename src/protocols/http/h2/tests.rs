//! Tests of a whole connection: requests and responses in both directions.

mod attacks;
mod judge;
mod limits;
mod properties;

use super::frame::{
    ACK, END_HEADERS, END_STREAM, ErrorCode, FrameHeader, FrameKind, PADDED, PRIORITY, write_frame,
};
use super::fuzz::Driven;
use super::*;
use crate::{FieldStorage, HeadLimits, NoHead, RejectionReason, parse_request};

const REQUEST: &[u8] = b"\x82\x86\x84\x41\x01a";
const POST: &[u8] = b"\x83\x86\x84\x41\x01a";
const POST_TEXT: &str = "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";

fn frame(kind: FrameKind, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    write_frame(&mut out, kind, flags, stream, payload);
    out
}

/// Returns a literal field that is not indexed.
fn field(name: &str, value: &str) -> Vec<u8> {
    let (name_len, value_len) = (name.len() as u8, value.len() as u8);
    [
        &[0, name_len],
        name.as_bytes(),
        &[value_len],
        value.as_bytes(),
    ]
    .concat()
}

/// Accepts a connection whose client has sent its first SETTINGS.
fn server() -> Driven {
    let mut server = Driven::greeted_server(Http2Settings::default());
    assert!(server.receive(&frame(FrameKind::Settings, 0, 0, b"")));
    server.out.clear();
    server
}

/// Returns the text of a stream after these frames.
fn stream_text(frames: &[Vec<u8>]) -> (String, bool) {
    let mut server = server();
    assert!(server.receive(&frames.concat()), "{:?}", server.seen);
    let (text, is_end) = server.seen.messages.remove(&1).expect("a message");
    (String::from_utf8(text).unwrap(), is_end)
}

/// Returns the HTTP/1.1 text of a request with these fields, or the reason for which it gets 400.
fn request(fields: &[Vec<u8>]) -> Result<String, RejectionReason> {
    let mut server = server();
    let block = [&b"\x82\x86\x84"[..], &fields.concat()].concat();
    let flags = END_HEADERS | END_STREAM;
    assert!(server.receive(&frame(FrameKind::Headers, flags, 1, &block)));
    let (text, is_end) = server.seen.messages.remove(&1).expect("a message");
    assert!(is_end);
    let rejection = match parse_request(&text, &HeadLimits::default(), &mut FieldStorage::new()) {
        Ok(_) => None,
        Err(NoHead::Rejected(rejection)) => Some(rejection),
        Err(NoHead::Partial) => panic!("{text:?} waits"),
    };
    let response = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 1\r\n\r\nx";
    let id = StreamId(1);
    server.connection.send(id, response, &mut server.out);
    server.connection.close(id, false, &mut server.out);
    let last = server.frames().pop().expect("a frame");
    match rejection {
        None => {
            assert_eq!(last.0.kind, FrameKind::Data);
            Ok(String::from_utf8(text).unwrap())
        }
        Some(rejection) => {
            // The client is also notified that its request violates the protocol.
            assert_eq!(last.0.kind, FrameKind::ResetStream);
            assert_eq!(last.1, [0, 0, 0, ErrorCode::Protocol as u8]);
            assert_eq!(rejection.status, 400);
            Err(rejection.reason)
        }
    }
}

fn kinds(frames: &[(FrameHeader, Vec<u8>)]) -> Vec<(FrameKind, u8, usize)> {
    let of = |(header, _): &(FrameHeader, _)| (header.kind, header.flags, header.length);
    frames.iter().map(of).collect()
}

#[test]
fn request_without_body_becomes_one_head() {
    let flags = END_HEADERS | END_STREAM | PADDED | PRIORITY;
    let payload = [b"\x02\0\0\0\0\0", REQUEST, b"\0\0"].concat();
    let (text, is_end) = stream_text(&[frame(FrameKind::Headers, flags, 1, &payload)]);
    assert_eq!(
        (&text[..], is_end),
        ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", true)
    );
}

#[test]
fn body_of_unknown_length_arrives_in_chunks_with_its_trailers() {
    let (text, is_end) = stream_text(&[
        frame(FrameKind::Headers, END_HEADERS, 1, POST),
        frame(FrameKind::Data, PADDED, 1, b"\x01hello you\0"),
        frame(
            FrameKind::Headers,
            END_HEADERS | END_STREAM,
            1,
            &field("sum", "7"),
        ),
    ]);
    let body = "9\r\nhello you\r\n0\r\nsum: 7\r\n\r\n";
    assert_eq!((text, is_end), (format!("{POST_TEXT}{body}"), true));
}

#[test]
fn body_of_known_length_arrives_as_it_is() {
    let post = [POST, &field("content-length", "9")].concat();
    let head = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n";
    let (text, is_end) = stream_text(&[
        frame(FrameKind::Headers, END_HEADERS, 1, &post),
        frame(FrameKind::Data, 0, 1, b"hello you"),
        frame(FrameKind::Data, END_STREAM, 1, b""),
    ]);
    assert_eq!((text, is_end), (format!("{head}hello you"), true));
}

#[test]
fn length_that_differs_from_the_data_resets_the_stream() {
    for (length, data) in [("1", "ab"), ("3", "ab"), ("0", "ab")] {
        let mut server = server();
        let post = [POST, &field("content-length", length)].concat();
        server.receive(&frame(FrameKind::Headers, END_HEADERS, 1, &post));
        server.receive(&frame(FrameKind::Data, END_STREAM, 1, data.as_bytes()));
        assert_eq!(
            server.seen.resets,
            [(1, ErrorCode::Protocol)],
            "{length} {data}"
        );
        let (text, is_end) = &server.seen.messages[&1];
        assert!(!is_end && !text.ends_with(b"b"));
    }
}

#[test]
fn pieces_of_cookie_are_joined() {
    let fields = [
        field(":authority", "a"),
        field("cookie", "a=b"),
        field("x", "1"),
        field("cookie", "c=d"),
    ];
    let text = "GET / HTTP/1.1\r\nHost: a\r\nx: 1\r\nCookie: a=b; c=d\r\n\r\n";
    assert_eq!(request(&fields).unwrap(), text);
}

#[test]
fn host_must_agree_with_the_authority() {
    let [authority, same, other] =
        [(":authority", "a.b"), ("host", "A.b"), ("host", "b.b")].map(|it| field(it.0, it.1));
    let text = "GET / HTTP/1.1\r\nHost: a.b\r\n\r\n";
    assert_eq!(request(&[authority.clone(), same.clone()]).unwrap(), text);
    assert_eq!(
        request(&[authority, other]),
        Err(RejectionReason::FieldValue)
    );
    let text = "GET / HTTP/1.1\r\nhost: A.b\r\n\r\n";
    assert_eq!(request(&[same]).unwrap(), text);
}

#[test]
fn request_with_malformed_fields_gets_400() {
    let authority = field(":authority", "a");
    for (reason, fields) in [
        (
            RejectionReason::FieldName,
            &[
                ("X", "1"),
                ("", "1"),
                ("a b", "1"),
                ("a:b", "1"),
                ("connection", "close"),
                ("keep-alive", "1"),
                ("proxy-connection", "close"),
                ("transfer-encoding", "chunked"),
                ("upgrade", "websocket"),
            ][..],
        ),
        (
            RejectionReason::FieldValue,
            &[
                ("x", "a\nb"),
                ("x", "a\0b"),
                ("te", "gzip"),
                ("content-length", "5"),
                ("content-length", "-1"),
            ],
        ),
        (
            RejectionReason::RequestLine,
            &[
                (":path", "/b"),
                (":status", "200"),
                (":protocol", "websocket"),
            ],
        ),
    ] {
        for (name, value) in fields {
            let result = request(&[authority.clone(), field(name, value)]);
            assert_eq!(result, Err(reason), "{name}: {value}");
        }
    }
    assert!(request(&[authority, field("te", "trailers")]).is_ok());
}

/// RFC 9113 calls such a field malformed, but clients and backends send it.
#[test]
fn blanks_around_a_value_are_removed() {
    let fields = [
        field(":authority", "a"),
        field("x", " \tb c\t "),
        field("y", " "),
        field("cookie", "d=e "),
        field("te", "trailers "),
    ];
    let head = "GET / HTTP/1.1\r\nHost: a\r\nx: b c\r\ny: \r\nte: trailers\r\nCookie: d=e\r\n\r\n";
    assert_eq!(request(&fields).unwrap(), head);
    let post = [POST, &field("content-length", " 1")].concat();
    let (text, _) = stream_text(&[
        frame(FrameKind::Headers, END_HEADERS, 1, &post),
        frame(FrameKind::Data, END_STREAM, 1, b"x"),
    ]);
    assert!(text.ends_with("Content-Length: 1\r\n\r\nx"), "{text}");
    let (text, _) = stream_text(&[
        frame(FrameKind::Headers, END_HEADERS, 1, POST),
        frame(
            FrameKind::Headers,
            END_HEADERS | END_STREAM,
            1,
            &field("sum", "7 "),
        ),
    ]);
    assert!(text.ends_with("0\r\nsum: 7\r\n\r\n"), "{text}");
}

#[test]
fn response_becomes_frames() {
    let mut server = server();
    server.receive(&frame(
        FrameKind::Headers,
        END_HEADERS | END_STREAM,
        1,
        REQUEST,
    ));
    let response = b"HTTP/1.1 200 OK\r\nServer: x\r\nX-A: b\r\nConnection: close\r\n\
                     Content-Length: 2\r\n\r\nhi";
    assert_eq!(
        server
            .connection
            .send(StreamId(1), response, &mut server.out),
        response.len()
    );
    server.connection.close(StreamId(1), false, &mut server.out);
    let frames = server.frames();
    let block = b"\x20\x88\x1f\x27\x01x\x10\x03x-a\x01b\x1f\x0d\x012";
    assert_eq!(frames[0].1, block);
    let expected = [
        (FrameKind::Headers, END_HEADERS, block.len()),
        (FrameKind::Data, END_STREAM, 2),
    ];
    assert_eq!(kinds(&frames), expected);
}

#[test]
fn interim_response_precedes_the_final_one() {
    let mut server = server();
    server.receive(&frame(
        FrameKind::Headers,
        END_HEADERS | END_STREAM,
        1,
        REQUEST,
    ));
    let response = b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n";
    server
        .connection
        .send(StreamId(1), response, &mut server.out);
    let ends: Vec<_> = server
        .frames()
        .iter()
        .map(|it| it.0.has(END_STREAM))
        .collect();
    assert_eq!(ends, [false, true]);
}

#[test]
fn chunked_response_ends_with_trailers_whatever_the_pieces() {
    let response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
                     3\r\nabc\r\n2\r\nde\r\n0\r\ngrpc-status: 0\r\n\r\n";
    for piece in [1, 2, 7, response.len()] {
        let mut server = server();
        server.receive(&frame(
            FrameKind::Headers,
            END_HEADERS | END_STREAM,
            1,
            REQUEST,
        ));
        for bytes in response.chunks(piece) {
            let sent = server.connection.send(StreamId(1), bytes, &mut server.out);
            assert_eq!(sent, bytes.len());
        }
        let frames = server.frames();
        let data = frames.iter().filter(|it| it.0.kind == FrameKind::Data);
        assert_eq!(
            data.flat_map(|it| it.1.clone()).collect::<Vec<_>>(),
            b"abcde"
        );
        let (header, block) = frames.last().unwrap();
        assert_eq!(
            (header.kind, header.flags),
            (FrameKind::Headers, END_HEADERS | END_STREAM)
        );
        assert_eq!(block, b"\x10\x0bgrpc-status\x010");
    }
}

#[test]
fn body_until_close_ends_with_its_stream_unless_it_was_aborted() {
    for is_aborted in [false, true] {
        let mut server = server();
        server.receive(&frame(
            FrameKind::Headers,
            END_HEADERS | END_STREAM,
            1,
            REQUEST,
        ));
        server
            .connection
            .send(StreamId(1), b"HTTP/1.1 200 OK\r\n\r\nabc", &mut server.out);
        server.frames();
        server
            .connection
            .close(StreamId(1), is_aborted, &mut server.out);
        let expected = if is_aborted {
            (FrameKind::ResetStream, 0, 4)
        } else {
            (FrameKind::Data, END_STREAM, 0)
        };
        assert_eq!(kinds(&server.frames()), [expected]);
    }
}

#[test]
fn head_larger_than_a_frame_is_continued() {
    let mut server = server();
    server.receive(&frame(
        FrameKind::Headers,
        END_HEADERS | END_STREAM,
        1,
        REQUEST,
    ));
    let response = format!(
        "HTTP/1.1 204 No Content\r\nx: {}\r\n\r\n",
        "y".repeat(40_000)
    );
    for bytes in response.as_bytes().chunks(16_000) {
        server.connection.send(StreamId(1), bytes, &mut server.out);
    }
    let frames = server.frames();
    let flags: Vec<_> = frames.iter().map(|it| (it.0.kind, it.0.flags)).collect();
    let expected = [
        (FrameKind::Headers, END_STREAM),
        (FrameKind::Continuation, 0),
        (FrameKind::Continuation, END_HEADERS),
    ];
    assert_eq!(flags, expected);
}

/// Passes requests through one connection to the other and the responses back.
#[test]
fn both_ends_of_a_connection_understand_each_other() {
    let (mut client, mut server) = (Driven::client(), Driven::server(Http2Settings::default()));
    let requests = [
        "GET /a HTTP/1.1\r\nHost: b\r\nx: y\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: b\r\nContent-Length: 2\r\n\r\nhi",
        "POST / HTTP/1.1\r\nHost: b\r\nTransfer-Encoding: chunked\r\n\r\n\
         2\r\nhi\r\n0\r\nsum: 1\r\n\r\n",
        "HEAD / HTTP/1.1\r\nHost: b\r\n\r\n",
    ];
    let responses = [
        "HTTP/1.1 200 OK\r\na: b\r\nTransfer-Encoding: chunked\r\n\r\n\
         3\r\nabc\r\n0\r\ngrpc-status: 0\r\n\r\n",
        "HTTP/1.1 404 Not Found\r\nContent-Length: 1\r\n\r\nx",
        "HTTP/1.1 304 Not Modified\r\nContent-Length: 7\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n",
    ];
    for (request, response) in requests.iter().zip(responses) {
        let id = client.connection.open().expect("a stream");
        client
            .connection
            .send(id, request.as_bytes(), &mut client.out);
        assert!(
            server.receive(&std::mem::take(&mut client.out)),
            "{:?}",
            server.seen
        );
        let expected = request.replacen("\r\n\r\n", "\r\nte: trailers\r\n\r\n", 1);
        let (text, is_end) = &server.seen.messages[&id.0];
        let lines = |text: &str| {
            let mut lines: Vec<_> = text.split("\r\n").map(str::to_lowercase).collect();
            lines.sort();
            lines
        };
        assert_eq!(lines(std::str::from_utf8(text).unwrap()), lines(&expected));
        assert!(is_end);

        server
            .connection
            .send(id, response.as_bytes(), &mut server.out);
        server.connection.close(id, false, &mut server.out);
        assert!(
            client.receive(&std::mem::take(&mut server.out)),
            "{:?}",
            client.seen
        );
        let (text, is_end) = &client.seen.messages[&id.0];
        assert_eq!(lines(std::str::from_utf8(text).unwrap()), lines(response));
        assert!(is_end);
        client.connection.close(id, false, &mut client.out);
    }
    assert_eq!(
        (
            client.connection.stream_count(),
            server.connection.stream_count()
        ),
        (0, 0)
    );
}

#[test]
fn leaving_connection_still_serves_requests_on_their_way() {
    let mut server = server();
    server.connection.leave(&mut server.out);
    let frames = server.frames();
    assert_eq!(frames[0].1, [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
    let get = |stream| {
        frame(
            FrameKind::Headers,
            END_HEADERS | END_STREAM,
            stream,
            REQUEST,
        )
    };
    server.receive(&get(1));
    server.receive(&frame(FrameKind::Ping, ACK, 0, &frames[1].1));
    assert_eq!(server.frames()[0].1, [0, 0, 0, 1, 0, 0, 0, 0]);
    server.receive(&get(3));
    assert_eq!(
        server.seen.messages.len(),
        1,
        "the client knows that 3 is not served"
    );
    assert!(!server.connection.is_over());
    server.connection.close(StreamId(1), false, &mut server.out);
    assert!(server.connection.is_over());
}

#[test]
fn go_away_names_the_requests_that_were_not_processed() {
    let mut client = Driven::client();
    client.receive(&frame(FrameKind::Settings, 0, 0, b""));
    let id = client.connection.open().unwrap();
    let (mut room, mut out) = (Room::default(), Vec::new());
    let go_away = frame(FrameKind::GoAway, 0, 0, &[0; 8]);
    let event = client
        .connection
        .receive(&mut &go_away[..], 0, &mut room, &mut out);
    assert_eq!(event, Ok(Some(StreamEvent::GoAway { last: StreamId(0) })));
    assert!(id > StreamId(0));
    assert_eq!(client.connection.open(), None);
    // Go 1.19 ends the connection if it gets a reset for such a stream.
    out.clear();
    client.connection.close(id, true, &mut out);
    assert!(out.is_empty());
}

/// An idle connection must be cheap: there may be hundreds of thousands.
#[test]
fn connection_is_small() {
    let size = size_of::<Connection>();
    eprintln!("{size} bytes, {} for a stream", size_of::<stream::Stream>());
    assert!(size <= 512, "{size}");
}
