//! Drivers for tests and fuzzing: use a connection as the proxy does, without sockets.

use std::collections::BTreeMap;

use super::frame::{FrameHeader, FrameKind, HEADER_BYTES};
use super::{Connection, ErrorCode, Http2Settings, PREFACE, Room, StreamEvent};
use crate::fuzz::drive::carry;

/// The messages and events that a connection returned for its input.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    /// The HTTP/1.1 bytes of each stream, and whether it has ended.
    pub(super) messages: BTreeMap<u32, (Vec<u8>, bool)>,
    pub(super) resets: Vec<(u32, ErrorCode)>,
    pub(super) error: Option<ErrorCode>,
}

/// A connection with the bytes it wants to send.
pub(super) struct Driven {
    pub(super) connection: Connection,
    pub(super) out: Vec<u8>,
    pub(super) seen: Seen,
    pub(super) now_micros: u64,
    room: Room,
}

impl Driven {
    pub(super) fn server(settings: Http2Settings) -> Self {
        let mut out = Vec::new();
        Self {
            connection: Connection::server(settings, &mut out),
            out,
            seen: Seen::default(),
            now_micros: 0,
            room: Room::default(),
        }
    }

    /// Accepts a connection whose client has sent the preface.
    pub(super) fn greeted_server(settings: Http2Settings) -> Self {
        let mut driven = Self::server(settings);
        driven.receive(PREFACE);
        driven
    }

    pub(super) fn client() -> Self {
        let mut out = Vec::new();
        Self {
            connection: Connection::client(Http2Settings::default(), "http", &mut out),
            out,
            seen: Seen::default(),
            now_micros: 0,
            room: Room::default(),
        }
    }

    /// Reads all of `input`; returns false after an error.
    pub(super) fn receive(&mut self, mut input: &[u8]) -> bool {
        loop {
            let (now_micros, room) = (self.now_micros, &mut self.room);
            let connection = &mut self.connection;
            match connection.receive(&mut input, now_micros, room, &mut self.out) {
                Ok(None) => return true,
                Ok(Some(StreamEvent::Message {
                    stream,
                    bytes,
                    is_end,
                })) => {
                    let message = self.seen.messages.entry(stream.0).or_default();
                    assert!(!message.1, "bytes after the end of {stream:?}");
                    message.0.extend_from_slice(bytes);
                    message.1 = is_end;
                }
                Ok(Some(StreamEvent::Reset { stream, code })) => {
                    self.seen.resets.push((stream.0, code))
                }
                Ok(Some(StreamEvent::WindowOpened { .. } | StreamEvent::GoAway { .. })) => {}
                Err(code) => {
                    self.seen.error = Some(code);
                    return false;
                }
            }
        }
    }

    /// Takes the frames to send.
    pub(super) fn frames(&mut self) -> Vec<(FrameHeader, Vec<u8>)> {
        let out = std::mem::take(&mut self.out);
        let (mut rest, mut frames) = (&out[..], Vec::new());
        if rest.starts_with(PREFACE) {
            rest = &rest[PREFACE.len()..];
        }
        while !rest.is_empty() {
            let header = FrameHeader::read(rest).expect("a whole frame header");
            let (frame, after) = rest.split_at(HEADER_BYTES + header.length);
            assert!(header.kind != FrameKind::Unknown, "{frame:?}");
            frames.push((header, frame[HEADER_BYTES..].to_vec()));
            rest = after;
        }
        frames
    }
}

/// Treats any bytes as what a client sends after the preface. The result must not depend on how the
/// bytes are split, and each stream must yield at most one HTTP/1.1 message.
pub(crate) fn fuzz_connection(data: &[u8]) {
    let run = |piece: usize| {
        let mut driven = Driven::greeted_server(Http2Settings::default());
        for input in data.chunks(piece) {
            if !driven.receive(input) {
                break;
            }
        }
        driven.frames();
        driven.seen
    };
    let whole = run(usize::MAX);
    for (text, _) in whole.messages.values() {
        let carried = carry(text, usize::MAX);
        assert!(carried.requests.len() <= 1, "two requests in {text:?}");
    }
    let content = |seen: &Seen| -> Vec<_> {
        let strings = seen.messages.iter();
        strings
            .map(|(id, (text, is_end))| (*id, carry(text, usize::MAX).requests.len(), *is_end))
            .collect()
    };
    let pieces = run(1 + data.len() % 13);
    assert_eq!(
        whole.error, pieces.error,
        "a split changes the verdict on {data:?}"
    );
    assert_eq!(
        whole.resets, pieces.resets,
        "a split changes a reset of {data:?}"
    );
    assert_eq!(
        content(&whole),
        content(&pieces),
        "a split changes a message of {data:?}"
    );
}
