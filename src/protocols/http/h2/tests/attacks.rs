//! Replays the attacks in tests/fixtures/vectors. Each states how often its frames are repeated.

use super::super::frame::HEADER_BYTES;
use super::*;
use crate::tests::vectors::read_vectors;
use crate::{FieldStorage, HeadLimits, NoHead, parse_request};

struct Attack {
    id: String,
    setup: Vec<u8>,
    repeated: Vec<u8>,
    count: u32,
    vary: String,
}

fn attacks() -> Vec<Attack> {
    let hex = |value: &serde_json::Value| {
        let text = value.as_str().expect("hexadecimal digits");
        let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).expect("two digits");
        (0..text.len()).step_by(2).map(byte).collect()
    };
    let attack = |line: &str| {
        let value: serde_json::Value = serde_json::from_str(line).expect("a JSON line");
        Attack {
            id: value["id"].as_str().expect("an id").into(),
            setup: hex(&value["setup_hex"]),
            repeated: hex(&value["repeat_hex"]),
            count: value["count"].as_u64().expect("a count") as u32,
            vary: value["vary"].as_str().unwrap_or_default().into(),
        }
    };
    read_vectors("weir-h2-attacks.jsonl")
        .lines()
        .map(attack)
        .collect()
}

impl Attack {
    /// Returns the frames of one repetition.
    fn repetition(&self, number: u32) -> Vec<u8> {
        if self.vary.starts_with("CONTINUATION") {
            let name = format!("x{number}");
            return frame(FrameKind::Continuation, 0, 1, &field(&name, "1"));
        }
        let mut bytes = self.repeated.clone();
        let mut at = 0;
        while self.vary == "stream id += 2" && at < bytes.len() {
            let header = FrameHeader::read(&bytes[at..]).expect("a frame");
            let stream = header.stream + 2 * number;
            bytes[at + 5..at + HEADER_BYTES].copy_from_slice(&stream.to_be_bytes());
            at += HEADER_BYTES + header.length;
        }
        bytes
    }

    fn run(&self) -> Driven {
        let mut server = Driven::greeted_server(Http2Settings::default());
        let setup = self.setup.strip_prefix(PREFACE).expect("a preface");
        if server.receive(setup) {
            let _ = (0..self.count).all(|number| server.receive(&self.repetition(number)));
        }
        server
    }
}

#[test]
fn no_attack_succeeds() {
    let attacks = attacks();
    for attack in &attacks {
        let mut server = attack.run();
        let expected = match &attack.id[..] {
            "headers-priority-short" => Some(ErrorCode::FrameSize),
            "hpack-idx0" | "hpack-int-overflow" => Some(ErrorCode::Compression),
            "window-stall" | "zero-len-headers" => None,
            id if id.starts_with("dg-") => None,
            _ => Some(ErrorCode::EnhanceYourCalm),
        };
        assert_eq!(server.seen.error, expected, "{}", attack.id);
        assert!(
            server.out.len() < 30_000,
            "{}: {} bytes",
            attack.id,
            server.out.len()
        );
        assert!(server.seen.messages.len() <= 101, "{}", attack.id);
        if attack.id == "dg-lead-ws" {
            let (text, _) = &server.seen.messages[&1];
            assert!(text.ends_with(b"\r\nx: a\r\n\r\n"), "the blank is removed");
        } else if attack.id.starts_with("dg-") || attack.id == "zero-len-headers" {
            assert_nothing_reaches_a_backend(&attack.id, &server);
        }
        if attack.id == "window-stall" {
            assert_stalled_streams_take_nothing(&mut server);
        }
    }
    assert_eq!(attacks.len(), 35);
}

fn assert_nothing_reaches_a_backend(id: &str, server: &Driven) {
    for (text, _) in server.seen.messages.values() {
        let mut storage = FieldStorage::new();
        match parse_request(text, &HeadLimits::default(), &mut storage) {
            Err(NoHead::Rejected(_)) => {}
            Err(NoHead::Partial) => assert!(!server.seen.resets.is_empty(), "{id} waits"),
            Ok(head) => panic!("{id} passes: {head:?}"),
        }
    }
}

fn assert_stalled_streams_take_nothing(server: &mut Driven) {
    let response = [
        &b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"[..],
        &[b'x'; 9],
    ]
    .concat();
    server.out.clear();
    for stream in (1..200).step_by(2) {
        let used = server
            .connection
            .send(StreamId(stream), &response, &mut server.out);
        assert_eq!(used, response.len() - 9);
    }
    assert!(
        server
            .frames()
            .iter()
            .all(|it| it.0.kind == FrameKind::Headers)
    );
}
