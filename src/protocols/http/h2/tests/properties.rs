//! Property tests over generated input: any bytes, any split, any fields.

use proptest::prelude::*;

use super::super::from_http1::{encode_fields, encode_request};
use super::super::hpack_decode::Decoder;
use super::super::huffman;
use super::*;
use crate::fuzz::fuzz_connection;

/// Generates a frame that a client might send, valid or not.
fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let kind = prop_oneof![
        Just(FrameKind::Data),
        Just(FrameKind::Headers),
        Just(FrameKind::Priority),
        Just(FrameKind::ResetStream),
        Just(FrameKind::Settings),
        Just(FrameKind::Ping),
        Just(FrameKind::GoAway),
        Just(FrameKind::WindowUpdate),
        Just(FrameKind::Continuation),
    ];
    let block = prop_oneof![
        Just(REQUEST.to_vec()),
        Just(POST.to_vec()),
        Just([POST, &field("content-length", "5")].concat()),
        Just(field("x", "1")),
        Just(vec![0, 0, 0, 1]),
        Just(vec![0; 8]),
        proptest::collection::vec(any::<u8>(), 0..40),
    ];
    let stream = prop_oneof![Just(0_u32), Just(1), Just(3), 0_u32..8];
    let flags = prop_oneof![Just(0_u8), Just(1), Just(4), Just(5), any::<u8>()];
    (kind, flags, stream, block)
        .prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload))
}

pub(super) fn fields() -> impl Strategy<Value = Vec<(String, String)>> {
    let name = prop_oneof![
        "x-[a-z0-9]{1,20}",
        Just("accept".into()),
        Just("user-agent".into())
    ];
    proptest::collection::vec((name, "([!-~]([ -~]{0,200}[!-~])?)?"), 0..20)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_frames_uphold_the_invariants(frames in proptest::collection::vec(any_frame(), 0..12)) {
        let settings = frame(FrameKind::Settings, 0, 0, b"");
        fuzz_connection(&[settings, frames.concat()].concat());
    }

    #[test]
    fn any_bytes_uphold_the_invariants(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        fuzz_connection(&bytes);
        let settings = frame(FrameKind::Settings, 0, 0, b"");
        let headers = frame(FrameKind::Headers, END_HEADERS | END_STREAM, 1, &bytes);
        fuzz_connection(&[settings, headers].concat());
    }

    #[test]
    fn huffman_code_is_decoded_to_the_same_text(
        text in proptest::collection::vec(any::<u8>(), 0..100)
    ) {
        let (mut code, mut again) = (Vec::new(), Vec::new());
        huffman::testing::encode(&text, &mut code);
        prop_assert_eq!(huffman::decode(&code, &mut again), Ok(()));
        prop_assert_eq!(again, text);
    }

    #[test]
    fn encoded_fields_are_decoded_to_the_same(fields in fields()) {
        let line = |(name, value): &(String, String)| format!("{name}: {value}\r\n");
        let lines: String = fields.iter().map(line).collect();
        let (mut block, mut again) = (Vec::new(), Vec::new());
        encode_fields(lines.as_bytes(), &mut block);
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let add = |name: &[u8], value: &[u8]| again.push((text(name), text(value)));
        prop_assert_eq!(Decoder::new().decode(&block, &mut Vec::new(), add), Ok(()));
        prop_assert_eq!(&again, &fields);

        let head = format!("GET /a HTTP/1.1\r\nHost: b\r\n{lines}\r\n");
        let mut block = Vec::new();
        encode_request(head.as_bytes(), "https", &mut block);
        let headers = frame(FrameKind::Headers, END_HEADERS | END_STREAM, 1, &block);
        let (text, _) = stream_text(&[headers]);
        prop_assert_eq!(text, head.replace("\r\n\r\n", "\r\nte: trailers\r\n\r\n"));
    }
}
