//! The client's side of HTTP/3, as far as `weir bench` and tests need it.

use super::frame::{DATA, FramePiece, FrameSplitter, GOAWAY, HEADERS, read_varint, write_frame};
use super::qpack;

/// The first bytes of a client's control stream: its kind, and empty settings.
pub const CONTROL_START: [u8; 3] = [0, 4, 0];

/// Returns a HEADERS frame with these fields.
#[must_use]
pub fn headers_frame(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(&mut frame, HEADERS, |out| {
        out.extend_from_slice(&qpack::PREFIX);
        for (name, value) in fields {
            qpack::write_field(out, name.as_bytes(), value.as_bytes());
        }
    });
    frame
}

/// Returns the HEADERS frame of a request, with further fields after the pseudo fields.
#[must_use]
pub fn request_frame(method: &str, host: &str, path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let pseudo = [
        (":method", method),
        (":scheme", "https"),
        (":authority", host),
        (":path", path),
    ];
    headers_frame(&[&pseudo, more].concat())
}

#[must_use]
pub fn data_frame(content: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(&mut frame, DATA, |out| out.extend_from_slice(content));
    frame
}

/// Returns the stream in the last GOAWAY among the bytes of a server's control stream.
#[must_use]
pub fn last_go_away(control: &[u8]) -> Option<u64> {
    let frames = whole_frames(control.get(1..)?)?;
    let (_, mut payload) = frames.into_iter().rfind(|(kind, _)| *kind == GOAWAY)?;
    read_varint(&mut payload)
}

/// A complete response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Http3Response {
    /// The fields of interim heads, the final head and the trailers, in this order.
    pub fields: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Http3Response {
    /// Parses all bytes of a stream; `None` if they are invalid.
    #[must_use]
    pub fn parse(stream: &[u8]) -> Option<Http3Response> {
        let mut response = Http3Response::default();
        for (kind, payload) in whole_frames(stream)? {
            match kind {
                DATA => response.body.extend_from_slice(payload),
                HEADERS => qpack::decode(payload, &mut Vec::new(), |name, value| {
                    let name = String::from_utf8_lossy(name).into_owned();
                    let value = String::from_utf8_lossy(value).into_owned();
                    response.fields.push((name, value));
                })
                .ok()?,
                _ => {}
            }
        }
        Some(response)
    }

    /// Returns the value of the last field with this name.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&str> {
        let found = self.fields.iter().rfind(|field| field.0 == name);
        found.map(|(_, value)| &**value)
    }

    #[must_use]
    pub fn status(&self) -> Option<u16> {
        self.field(":status")?.parse().ok()
    }
}

/// Returns kind and payload of each frame; `None` if the last one is incomplete.
fn whole_frames(mut bytes: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut splitter = FrameSplitter::default();
    let mut frames = Vec::new();
    while let Some(piece) = splitter.next(&mut bytes) {
        match piece {
            FramePiece::Start { kind, .. } => frames.push((kind, &[][..])),
            FramePiece::Payload(payload) => frames.last_mut()?.1 = payload,
        }
    }
    splitter.is_between_frames().then_some(frames)
}
