//! Turns an HTTP/1.1 response that weir has written into the frames of a stream (RFC 9114 section
//! 4.1).
//!
//! A body of known length is one DATA frame, so its bytes need no translation and no copy.

use super::frame::{DATA, HEADERS, write_frame, write_varint};
use super::qpack;
use crate::h1::body::{Body, BodyFraming, BodyLimits};
use crate::h1::framing::Framing;
use crate::h2::from_http1::{describe_response, permitted_fields, split_line};
use crate::h2::head_end;

/// Writes the response of one stream.
#[derive(Debug)]
pub struct ResponseWriter(ResponsePart);

#[derive(Debug)]
enum ResponsePart {
    /// A head, with the part of it that has arrived.
    Head(Vec<u8>),
    /// This many bytes of a body are left.
    Verbatim(u64),
    /// A body of unknown length.
    Chunks(Box<Body>),
    Complete,
    /// The body was invalid, so the stream must be reset.
    Broken,
}

impl Default for ResponseWriter {
    fn default() -> ResponseWriter {
        ResponseWriter(ResponsePart::Head(Vec::new()))
    }
}

impl ResponseWriter {
    /// Returns how many of the next `available` bytes go to the stream as they are. The caller
    /// reports them by [`ResponseWriter::sent_verbatim`].
    #[must_use]
    pub fn verbatim(&self, available: usize) -> usize {
        match self.0 {
            ResponsePart::Verbatim(left) => left.min(available as u64) as usize,
            _ => 0,
        }
    }

    pub fn sent_verbatim(&mut self, count: usize) {
        if let ResponsePart::Verbatim(left) = &mut self.0 {
            *left -= count as u64;
            if *left == 0 {
                self.0 = ResponsePart::Complete;
            }
        }
    }

    /// Appends the frames for the next part of the response, and returns how many bytes it used.
    /// `to_head` is true if the request was HEAD. Bytes after the end are ignored.
    pub fn translate(&mut self, bytes: &[u8], to_head: bool, out: &mut Vec<u8>) -> usize {
        match &mut self.0 {
            ResponsePart::Head(gathered) => {
                let before = gathered.len();
                if before == 0
                    && let Some(end) = head_end(bytes)
                {
                    self.0 = write_head(&bytes[..end], to_head, out);
                    return end;
                }
                gathered.extend_from_slice(bytes);
                let Some(end) = head_end(gathered) else {
                    return bytes.len();
                };
                self.0 = write_head(&gathered[..end], to_head, out);
                end - before
            }
            ResponsePart::Verbatim(_) => 0,
            ResponsePart::Chunks(body) => {
                let start = out.len();
                let (result, is_empty) = write_frame(out, DATA, |out| {
                    let before = out.len();
                    (body.transcode(bytes, out), out.len() == before)
                });
                if is_empty {
                    out.truncate(start);
                }
                if let Some(trailers) = body.take_trailers() {
                    write_frame(out, HEADERS, |out| {
                        out.extend_from_slice(&qpack::PREFIX);
                        write_fields(&trailers, out)
                    });
                }
                if result.is_err() {
                    self.0 = ResponsePart::Broken;
                } else if body.is_done() {
                    self.0 = ResponsePart::Complete;
                }
                bytes.len()
            }
            ResponsePart::Complete | ResponsePart::Broken => bytes.len(),
        }
    }

    /// Whether the stream ends after the frames that were written.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        matches!(self.0, ResponsePart::Complete)
    }
}

/// Appends the frames for a head; returns what follows it.
fn write_head(head: &[u8], to_head: bool, out: &mut Vec<u8>) -> ResponsePart {
    let (line, fields) = split_line(head);
    let status = line.get(9..12).unwrap_or(b"500");
    let (length, is_chunked) = write_frame(out, HEADERS, |out| {
        out.extend_from_slice(&qpack::PREFIX);
        qpack::write_field(out, b":status", status);
        write_fields(fields, out)
    });
    let response = describe_response(status, to_head, length, is_chunked);
    if response.is_interim {
        return ResponsePart::Head(Vec::new());
    }
    match response.framing {
        Framing::Empty | Framing::Length(0) => ResponsePart::Complete,
        // No stream can be longer than 2^62 bytes, and no frame.
        Framing::Length(length) if length < 1 << 62 => {
            write_varint(out, DATA);
            write_varint(out, length);
            ResponsePart::Verbatim(length)
        }
        framing => ResponsePart::Chunks(Box::new(Body::new(
            framing,
            BodyFraming::Raw,
            BodyLimits::NONE,
        ))),
    }
}

fn write_fields(fields: &[u8], out: &mut Vec<u8>) -> (Option<u64>, bool) {
    permitted_fields(fields, |name, value| qpack::write_field(out, name, value))
}
