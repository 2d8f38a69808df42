//! Turns the frames of a request stream into one HTTP/1.1 request (RFC 9114 section 4.1).
//!
//! In HTTP/3 no flag of a head says whether a body follows: the stream ends, perhaps a packet
//! later. So a head is translated only when the next frame or the end arrives, or when the input
//! pauses. A GET or HEAD without a length waits even then, because it would otherwise reach the
//! backend with a chunked body.

use super::frame::{
    DATA, FramePiece, FrameSplitter, HEADERS, Http3Code, Http3Error, UNKNOWN_BYTES_MAX, is_defined,
};
use super::qpack;
use super::session::Http3Session;
use crate::h1::chunk::write_chunk;
use crate::h2::Room;
use crate::h2::to_http1::{HeadWriter, Incoming, Section, TranslatedHead};

/// Length from which a DATA frame costs no points.
const TINY_BYTES: u64 = 5;

const MALFORMED: Http3Error = Http3Error::Stream(Http3Code::MessageError);

/// The context that a [`RequestReader`] uses in addition to its own state.
pub struct RequestContext<'c> {
    pub session: &'c mut Http3Session,
    pub room: &'c mut Room,
    pub now_micros: u64,
    /// The bytes of the HTTP/1.1 request are appended here.
    pub out: &'c mut Vec<u8>,
}

/// The part of a request that the last frame belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RequestPart {
    #[default]
    Nothing,
    /// The head, which is not translated yet.
    Head,
    /// A head that is translated when it is known whether a body follows.
    HeldHead,
    Body(Incoming),
    /// The trailers after this body.
    Trailers(Incoming),
}

/// Reads the stream of one request.
#[derive(Debug, Default)]
pub struct RequestReader {
    frames: FrameSplitter,
    /// The kind of the current frame.
    kind: u64,
    part: RequestPart,
    /// The encoded head or trailers, up to the limit for heads.
    section: Vec<u8>,
    /// True if the section is longer than that.
    is_cut: bool,
    unknown_bytes: u64,
    /// True for a HEAD request.
    pub is_head: bool,
    /// True if the head is malformed. It is passed on in a form that the parser rejects.
    pub is_malformed: bool,
}

impl RequestReader {
    /// Reads the next bytes of the stream.
    ///
    /// # Errors
    /// If the client violates the protocol, or exceeds a limit.
    pub fn read(
        &mut self,
        mut input: &[u8],
        context: &mut RequestContext<'_>,
    ) -> Result<(), Http3Error> {
        while let Some(piece) = self.frames.next(&mut input) {
            match piece {
                FramePiece::Start { kind, length } => self.begin(kind, length, context)?,
                FramePiece::Payload(bytes) => self.payload(bytes, context),
            }
        }
        Ok(())
    }

    /// Records that no more bytes have arrived for now.
    ///
    /// # Errors
    /// If the head cannot be decoded.
    pub fn pause(&mut self, context: &mut RequestContext<'_>) -> Result<(), Http3Error> {
        let is_complete = self.kind != HEADERS || self.frames.is_between_frames();
        if self.part != RequestPart::Head || !(is_complete || self.is_cut) {
            return Ok(());
        }
        let head = self.translate(Section::Request, false, context)?;
        let is_get = context.room.head_text(&head).starts_with(b"GET ");
        if head.body == Incoming::Chunked && (is_get || head.is_head) {
            self.part = RequestPart::HeldHead;
        } else {
            self.pass_on(&head, context);
        }
        Ok(())
    }

    /// Handles the end of the stream.
    ///
    /// # Errors
    /// If the request is incomplete.
    pub fn finish(&mut self, context: &mut RequestContext<'_>) -> Result<(), Http3Error> {
        if !self.frames.is_between_frames() {
            return Err(Http3Code::FrameError.into());
        }
        let body = match self.part {
            RequestPart::Nothing => return Err(Http3Error::Stream(Http3Code::RequestIncomplete)),
            RequestPart::Head | RequestPart::HeldHead => return self.end_head(true, context),
            RequestPart::Body(body) | RequestPart::Trailers(body) => body,
        };
        if !body.admits(0, true) {
            return Err(MALFORMED);
        }
        let is_chunked = body == Incoming::Chunked;
        if self.part == RequestPart::Trailers(body) && body != Incoming::Ignored {
            let trailers = self.translate(Section::Trailers { is_chunked }, true, context)?;
            context
                .out
                .extend_from_slice(context.room.head_text(&trailers));
        } else if is_chunked {
            context.out.extend_from_slice(b"0\r\n\r\n");
        }
        if body == Incoming::Empty {
            context.out.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    /// Whether any part of the request was passed on.
    #[must_use]
    pub fn has_head(&self) -> bool {
        matches!(self.part, RequestPart::Body(_) | RequestPart::Trailers(_))
    }

    /// Returns the most that may follow of the body; 0 before the head is complete.
    #[must_use]
    pub fn body_left(&self) -> u64 {
        match self.part {
            RequestPart::Body(Incoming::Length(left)) => left,
            RequestPart::Body(Incoming::Chunked) => u64::MAX,
            _ => 0,
        }
    }

    fn begin(
        &mut self,
        kind: u64,
        length: u64,
        context: &mut RequestContext<'_>,
    ) -> Result<(), Http3Error> {
        self.kind = kind;
        if !is_defined(kind) {
            self.unknown_bytes += length;
            if self.unknown_bytes > UNKNOWN_BYTES_MAX {
                return Err(Http3Error::Stream(Http3Code::ExcessiveLoad));
            }
            return Ok(context.session.ignored(context.now_micros)?);
        }
        if matches!(self.part, RequestPart::Head | RequestPart::HeldHead) {
            // Some clients end every request with an empty frame, which begins no body.
            if kind == DATA && length == 0 {
                return Ok(context.session.ignored(context.now_micros)?);
            }
            self.end_head(false, context)?;
        }
        self.part = match (kind, self.part) {
            (HEADERS, RequestPart::Nothing) => RequestPart::Head,
            (HEADERS, RequestPart::Body(body)) => RequestPart::Trailers(body),
            (DATA, RequestPart::Body(body)) => {
                if !body.admits(length, false) {
                    return Err(MALFORMED);
                }
                let budget = &mut context.session.budget;
                if length < TINY_BYTES {
                    let charged = budget.charge_tiny(context.now_micros);
                    charged.map_err(|_| Http3Code::ExcessiveLoad)?;
                } else {
                    budget.data_received();
                }
                self.part
            }
            _ => return Err(Http3Code::FrameUnexpected.into()),
        };
        Ok(())
    }

    fn payload(&mut self, bytes: &[u8], context: &mut RequestContext<'_>) {
        match (self.kind, &mut self.part) {
            (DATA, RequestPart::Body(Incoming::Length(left))) => {
                *left -= bytes.len() as u64;
                context.out.extend_from_slice(bytes);
            }
            (DATA, RequestPart::Body(Incoming::Chunked)) => write_chunk(context.out, bytes),
            (HEADERS, RequestPart::Head | RequestPart::Trailers(_)) => {
                let room = context.session.head_bytes - self.section.len();
                self.is_cut |= bytes.len() > room;
                self.section
                    .extend_from_slice(&bytes[..bytes.len().min(room)]);
            }
            _ => {}
        }
    }

    fn end_head(
        &mut self,
        is_end: bool,
        context: &mut RequestContext<'_>,
    ) -> Result<(), Http3Error> {
        let head = self.translate(Section::Request, is_end, context)?;
        self.pass_on(&head, context);
        Ok(())
    }

    fn pass_on(&mut self, head: &TranslatedHead, context: &mut RequestContext<'_>) {
        context.out.extend_from_slice(context.room.head_text(head));
        self.part = RequestPart::Body(head.body);
        self.is_head = head.is_head;
        self.is_malformed = head.is_malformed;
        self.section = Vec::new();
        self.is_cut = false;
    }

    /// Decodes the collected section into the room.
    fn translate(
        &self,
        section: Section,
        is_end: bool,
        context: &mut RequestContext<'_>,
    ) -> Result<TranslatedHead, Http3Error> {
        let (mut writer, strings) =
            HeadWriter::new(section, context.session.head_bytes, context.room);
        let decoded = qpack::decode(&self.section, strings, |name, value| {
            writer.field(name, value);
        });
        if self.is_cut {
            writer.cut_off();
        } else if decoded.is_err() {
            return Err(Http3Code::DecompressionFailed.into());
        }
        writer.finish(is_end).map_err(|_| MALFORMED)
    }

    /// Returns the bytes of memory for an unfinished head or trailers.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.section.capacity()
    }
}
