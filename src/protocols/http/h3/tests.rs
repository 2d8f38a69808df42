//! Requests and responses between frames and HTTP/1.1. The violations of the protocol that h3spec
//! checks are tested over QUIC, in `quic`.

use proptest::prelude::*;

use super::client::{Http3Response, data_frame, headers_frame, request_frame};
use super::fuzz::{HEAD_BYTES, fuzz_http3, read_request, read_unidirectional};
use super::*;
use crate::fuzz::drive::carry;

fn request_text(stream: &[u8], piece: usize) -> String {
    let (text, result) = read_request(stream, piece);
    assert_eq!(result, Ok(()));
    String::from_utf8(text).unwrap()
}

fn respond(response: &str, to_head: bool, piece: usize) -> Http3Response {
    let (mut writer, mut out) = (ResponseWriter::default(), Vec::new());
    for mut input in response.as_bytes().chunks(piece) {
        while !input.is_empty() {
            let mut used = writer.verbatim(input.len());
            out.extend_from_slice(&input[..used]);
            writer.sent_verbatim(used);
            if used == 0 {
                used = writer.translate(input, to_head, &mut out);
            }
            input = &input[used..];
        }
    }
    assert!(writer.is_complete());
    Http3Response::parse(&out).unwrap()
}

#[test]
fn indexed_fields_and_huffman_code_are_decoded() {
    // GET, https, the authority from RFC 7541 C.4.1, and the path from RFC 9204 B.1.
    let section = b"\0\0\xd1\xd7\x50\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff\
                    \x51\x0b/index.html";
    let stream = [&[1, section.len() as u8][..], section].concat();
    let expected = "GET /index.html HTTP/1.1\r\nHost: www.example.com\r\n\r\n";
    assert_eq!(request_text(&stream, 1), expected);
}

#[test]
fn end_that_arrives_after_a_get_gives_it_no_body() {
    let stream = [request_frame("GET", "h", "/", &[]), data_frame(b"")].concat();
    assert_eq!(
        request_text(&stream, 1),
        "GET / HTTP/1.1\r\nHost: h\r\n\r\n"
    );
}

#[test]
fn body_without_a_length_becomes_chunks_with_trailers() {
    let stream = [
        request_frame("POST", "h", "/", &[("cookie", "a=1"), ("cookie", "b=2")]),
        vec![0x21, 2, 0, 0],
        data_frame(b"hello"),
        headers_frame(&[("x-sum", "1")]),
    ];
    assert_eq!(
        request_text(&stream.concat(), usize::MAX),
        "POST / HTTP/1.1\r\nHost: h\r\nCookie: a=1; b=2\r\nTransfer-Encoding: chunked\r\n\r\n\
         5\r\nhello\r\n0\r\nx-sum: 1\r\n\r\n"
    );
}

#[test]
fn body_that_contradicts_its_length_is_never_complete() {
    for (length, content) in [("0", "x"), ("3", "GET /smuggled"), ("9", "short")] {
        let head = request_frame("POST", "h", "/", &[("content-length", length)]);
        let (text, result) = read_request(&[head, data_frame(content.as_bytes())].concat(), 1);
        assert_eq!(result, Err(Http3Error::Stream(Http3Code::MessageError)));
        assert!(carry(&text, usize::MAX).requests.iter().all(|it| !it.1));
    }
}

#[test]
fn large_heads_are_cut_at_the_limit() {
    let long = request_frame("GET", "h", "/", &[("x", &"y".repeat(3 * HEAD_BYTES))]);
    // Each byte stands for the longest entry of the static table.
    let mut bomb = request_frame("GET", "h", "/", &[]);
    bomb.extend([0xff, 85 - 63].repeat(5000));
    let length = (bomb.len() as u32 - 5) | 1 << 31;
    bomb[1..5].copy_from_slice(&length.to_be_bytes());
    // A frame that claims 2^60 bytes.
    let endless = [&[1, 0xd0, 0, 0, 0, 0, 0, 0, 0], &long[5..]].concat();
    for stream in [long, bomb, endless] {
        let (text, _) = read_request(&stream, 1000);
        assert_eq!(text.len(), HEAD_BYTES);
        let rejection = carry(&text, usize::MAX).rejected;
        assert!(format!("{rejection:?}").contains("431"), "{rejection:?}");
    }
}

#[test]
fn long_trailers_and_unknown_frames_fail_only_their_request() {
    let head = request_frame("POST", "h", "/", &[]);
    let endless = [0x21, 0xd0, 0, 0, 0, 0, 0, 0, 0];
    let (_, result) = read_request(&[&head[..], &endless].concat(), 100);
    assert_eq!(result, Err(Http3Error::Stream(Http3Code::ExcessiveLoad)));
    let trailers = headers_frame(&[("x", &"y".repeat(3 * HEAD_BYTES))]);
    let text = request_text(&[head, data_frame(b"hello"), trailers].concat(), 1000);
    assert!(carry(text.as_bytes(), usize::MAX).rejected.is_some());
}

#[test]
fn floods_of_useless_frames_end_the_connection() {
    let excessive = Err(Http3Error::Connection(Http3Code::ExcessiveLoad));
    let head = request_frame("POST", "h", "/", &[]);
    for flood in [[0x21, 0].repeat(1300), [0, 1, 0].repeat(1400)] {
        assert_eq!(
            read_request(&[&head[..], &flood].concat(), 100).1,
            excessive
        );
    }
    for (start, flood) in [
        (&[0, 4, 0][..], &[0x21, 0][..]),
        (&[0, 4, 0], &[0xd, 1, 0]),
        (&[2], &[0x20]),
        (&[3], &[0x7f, 0x80, 1]),
    ] {
        assert_eq!(
            read_unidirectional(&[start, &flood.repeat(100)].concat(), 7),
            Ok(())
        );
        assert_eq!(
            read_unidirectional(&[start, &flood.repeat(1300)].concat(), 7),
            excessive
        );
    }
}

#[test]
fn responses_become_frames_however_they_are_split() {
    for piece in [1, 7, usize::MAX] {
        let known = "HTTP/1.1 103 X\r\nLink: a\r\n\r\n\
                     HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello";
        let response = respond(known, false, piece);
        let names: Vec<&str> = response.fields.iter().map(|it| &*it.0).collect();
        assert_eq!(names, [":status", "link", ":status", "content-length"]);
        assert_eq!(response.body, b"hello");
        let chunked = "HTTP/1.1 404 X\r\nTransfer-Encoding: chunked\r\n\r\n\
                       2\r\nab\r\n1\r\nc\r\n0\r\nGrpc-Status: 0\r\n\r\n";
        let response = respond(chunked, false, piece);
        assert_eq!(response.status(), Some(404));
        assert_eq!(response.field("grpc-status"), Some("0"));
        assert_eq!(response.body, b"abc");
        let head = respond("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", true, piece);
        assert_eq!(head.field("content-length"), Some("5"));
    }
}

proptest! {
    #[test]
    fn changed_bytes_never_yield_two_requests(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        has_length: bool,
    ) {
        let content = b"0\r\n\r\nGET /second HTTP/1.1\r\nHost: h\r\n\r\n";
        let length = content.len().to_string();
        let field = if has_length { ("content-length", &*length) } else { ("accept", "*/*") };
        let request = [
            request_frame("POST", "h", "/", &[field]),
            data_frame(content),
            headers_frame(&[("x", "y")]),
        ];
        for mut stream in [request.concat(), vec![0, 4, 2, 6, 1, 7, 1, 0, 0x21, 1, 0, 0xd, 1, 4]] {
            for (at, byte) in &changes {
                *at.get_mut(&mut stream) = *byte;
            }
            fuzz_http3(&stream);
        }
    }
}
