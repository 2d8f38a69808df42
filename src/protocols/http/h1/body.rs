//! Relays a body from one connection to the other, and re-frames it where the two sides differ.
//!
//! A `Body` counts bytes that pass unchanged (`take_verbatim`), or decodes and encodes them
//! (`transcode`). It stops exactly at the end of the body, and writes an end that it has not
//! read only on request, so that a truncated body stays recognisably truncated (RFC 9112 8). Chunk
//! sizes and extensions are never forwarded (RFC 9112 7.1.1); their total size is limited in
//! proportion to the data, because the limit for bodies does not include them.

use super::chunk::{SizeLine, write_chunk};
use super::framing::Framing;
use super::trailers;
use crate::rejection::{Rejection, RejectionReason};

/// The framing by which the receiver finds the end of the body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFraming {
    /// Chunked transfer coding.
    Chunked,
    /// None: the content is taken out of its framing, to be changed before it is sent.
    Content,
    /// The bytes unchanged. The body ends by Content-Length or when the connection closes.
    Raw,
}

#[derive(Clone, Copy, Debug)]
pub struct BodyLimits {
    /// Maximum length of the content in bytes; `u64::MAX` for no limit. A longer body is rejected
    /// with 413.
    pub body_bytes: u64,
    /// Maximum length of a trailer section in bytes. A longer one is rejected with 431.
    pub trailer_bytes: usize,
}

impl BodyLimits {
    /// For a body that was checked before.
    pub const NONE: Self = Self {
        body_bytes: u64::MAX,
        trailer_bytes: usize::MAX,
    };
}

/// Bytes allowed in the chunk-size lines of every body, however little data it contains.
const OVERHEAD_MAX: u32 = 4096;
/// Further bytes allowed in chunk-size lines for each byte of data, so that even chunks of one byte
/// are accepted.
const OVERHEAD_PER_BYTE: usize = 16;

const TOO_LARGE: Rejection = Rejection::new(413, RejectionReason::BodyTooLarge);
const TRUNCATED: Rejection = Rejection::bad(RejectionReason::BodyTruncated);
const REJECTED_BEFORE: Rejection = Rejection::bad(RejectionReason::BodyRejected);

const _: () = assert!(
    size_of::<Body>() <= 48,
    "one per direction of every busy connection"
);

#[derive(Clone, Copy, Debug)]
enum State {
    /// In chunk data, or in a body that is not chunked.
    Data,
    DataCr,
    DataLf,
    Done,
    Failed,
    Size(SizeLine),
    /// The CR of the final empty line was read.
    TrailerEnd,
    TrailerLf,
    TrailerLine,
    TrailerStart,
}

/// Returns the head of a chunked request, as `write_request` has written it, with a Content-Length
/// instead.
#[must_use]
pub fn with_length(head: &[u8], length: u64) -> Vec<u8> {
    let lines = head.split_inclusive(|byte| *byte == b'\n');
    let kept = lines.filter(|line| !matches!(*line, b"Transfer-Encoding: chunked\r\n" | b"\r\n"));
    let mut written = kept.collect::<Vec<_>>().concat();
    written.extend(format!("Content-Length: {length}\r\n\r\n").bytes());
    written
}

/// The state of one body in transfer.
#[derive(Debug)]
pub struct Body {
    /// Bytes left in the chunk, or in the body if its length is known.
    remaining: u64,
    bytes: u64,
    body_bytes_max: u64,
    trailers: Option<Box<Section>>,
    state: State,
    overhead: u32,
    trailer_bytes_max: u32,
    input: InputFraming,
    output: BodyFraming,
    drops_trailers: bool,
    legacy: Legacy,
}

/// Whether the malformed chunks of old servers are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Legacy {
    Accepted,
    Rejected,
    /// Malformed chunks are accepted, and one has occurred.
    Seen,
}

/// The part of a trailer section read so far.
#[derive(Debug, Default)]
struct Section {
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InputFraming {
    Chunked,
    Length,
    UntilClose,
}

impl Body {
    #[must_use]
    pub fn new(input: Framing, output: BodyFraming, limits: BodyLimits) -> Self {
        let (input, remaining, state) = match input {
            Framing::Chunked => (InputFraming::Chunked, 0, State::Size(SizeLine::START)),
            Framing::Empty => (InputFraming::Length, 0, State::Done),
            // An empty body that is sent chunked still needs a last chunk.
            Framing::Length(0) if output == BodyFraming::Raw => {
                (InputFraming::Length, 0, State::Done)
            }
            Framing::Length(length) => (InputFraming::Length, length, State::Data),
            Framing::UntilClose => (InputFraming::UntilClose, 0, State::Data),
        };
        Self {
            remaining,
            bytes: 0,
            body_bytes_max: limits.body_bytes,
            trailers: None,
            state,
            overhead: 0,
            trailer_bytes_max: u32::try_from(limits.trailer_bytes).unwrap_or(u32::MAX),
            input,
            output,
            drops_trailers: false,
            legacy: Legacy::Rejected,
        }
    }

    /// Makes the body end without trailers, which are still checked. Needed if weir sets headers: a
    /// backend that merges trailers into the headers could take a client's trailer for a header
    /// that weir has set.
    pub fn drop_trailers(&mut self) {
        self.drops_trailers = true;
    }

    #[must_use]
    pub fn drops_trailers(&self) -> bool {
        self.drops_trailers
    }

    /// Sets another maximum length. Returns false, and changes nothing, if the body is known to be
    /// longer.
    pub fn limit_to(&mut self, body_bytes_max: u64) -> bool {
        let fits = self.bytes.saturating_add(self.remaining().unwrap_or(0)) <= body_bytes_max;
        if fits {
            self.body_bytes_max = body_bytes_max;
        }
        fits
    }

    /// Changes the framing of what is written from now on.
    pub fn set_output(&mut self, output: BodyFraming) {
        self.output = output;
    }

    /// Makes a body that has not begun yield its content without framing, always by `transcode`.
    pub fn extract_content(&mut self) {
        self.output = BodyFraming::Content;
    }

    /// Accepts padded chunk sizes and bare LF, as old servers send them.
    pub fn accept_legacy(&mut self) {
        self.legacy = Legacy::Accepted;
    }

    /// Reports whether a padded chunk size or a bare LF has occurred. The bytes after such a body
    /// cannot be trusted.
    #[must_use]
    pub fn was_legacy(&self) -> bool {
        self.legacy == Legacy::Seen
    }

    /// Reports whether the end of the body was reached and, if transcoding, written.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self.state, State::Done)
    }

    /// Reports whether bytes pass unchanged, so that `take_verbatim` works without a copy.
    #[must_use]
    pub fn is_verbatim(&self) -> bool {
        self.input != InputFraming::Chunked && self.output == BodyFraming::Raw
    }

    /// Reports whether the declared length, or the length so far, exceeds the limit. Call it at the
    /// start to reject a declared length at once, and after `take_verbatim`, which cannot reject.
    #[must_use]
    pub fn is_oversized(&self) -> bool {
        let declared = if self.input == InputFraming::Length {
            self.remaining
        } else {
            0
        };
        self.bytes.saturating_add(declared) > self.body_bytes_max
    }

    /// Counts bytes that will be relayed unchanged; returns fewer than `available` at the end of
    /// the body.
    pub fn take_verbatim(&mut self, available: usize) -> usize {
        debug_assert!(self.is_verbatim(), "transcode a body that changes");
        if !matches!(self.state, State::Data) {
            return 0;
        }
        let taken = self.data_within(available);
        self.count(taken);
        taken
    }

    /// Returns the number of bytes left, if the length is known.
    #[must_use]
    pub fn remaining(&self) -> Option<u64> {
        (self.input == InputFraming::Length).then_some(self.remaining)
    }

    /// Reports whether only the end of the connection completes the body.
    #[must_use]
    pub fn is_until_close(&self) -> bool {
        self.input == InputFraming::UntilClose
    }

    /// Reports whether the next byte is content and not framing.
    #[must_use]
    pub(crate) fn is_in_data(&self) -> bool {
        matches!(self.state, State::Data)
    }

    /// Returns the trailer fields of a complete body if its output framing cannot carry them.
    pub fn take_trailers(&mut self) -> Option<Vec<u8>> {
        let section = self.trailers.take_if(|_| matches!(self.state, State::Done));
        section.map(|section| section.bytes)
    }

    /// Returns the number of content bytes so far, without framing.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads `input`, appends the bytes for the receiver to `out`, and returns how many bytes of
    /// `input` it read: all of them unless the body ended. After an error, every further call
    /// fails.
    pub fn transcode(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<usize, Rejection> {
        self.transcode_until(input, out, |_| None)
    }

    /// Does the same as [`Body::transcode`], but shows each piece of content to `find_stop` first.
    /// If that returns a number, only that many bytes of the piece are read, and nothing after
    /// them.
    pub fn transcode_until(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        find_stop: impl FnMut(&[u8]) -> Option<usize>,
    ) -> Result<usize, Rejection> {
        let result = match self.input {
            InputFraming::Chunked => self.decode(input, out, find_stop),
            InputFraming::Length | InputFraming::UntilClose => self.pass(input, out, find_stop),
        };
        if result.is_err() {
            self.state = State::Failed;
        }
        result
    }

    /// Handles the end of the connection. It completes a body that is delimited by close; any other
    /// unfinished body is truncated.
    pub fn finish_at_eof(&mut self, out: &mut Vec<u8>) -> Result<(), Rejection> {
        match self.state {
            State::Done => Ok(()),
            State::Failed => Err(REJECTED_BEFORE),
            // In this state, `remaining` is 0 only if Content-Length was 0 and `transcode` was
            // never called.
            State::Data if self.input == InputFraming::UntilClose || self.remaining == 0 => {
                self.finish(out);
                Ok(())
            }
            _ => {
                self.state = State::Failed;
                Err(TRUNCATED)
            }
        }
    }

    /// Ends a body of unknown length here, as if it were complete.
    pub fn end_early(&mut self, out: &mut Vec<u8>) {
        self.trailers = None;
        self.finish(out);
    }

    fn pass(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        mut find_stop: impl FnMut(&[u8]) -> Option<usize>,
    ) -> Result<usize, Rejection> {
        match self.state {
            State::Data => {}
            State::Failed => return Err(REJECTED_BEFORE),
            _ => return Ok(0),
        }
        if self.is_oversized() {
            return Err(TOO_LARGE);
        }
        let taken = self.data_within(input.len());
        if self.body_bytes_max - self.bytes < taken as u64 {
            return Err(TOO_LARGE);
        }
        let taken = find_stop(&input[..taken]).unwrap_or(taken);
        self.emit(&input[..taken], out);
        if self.input == InputFraming::Length && self.remaining == 0 {
            self.finish(out);
        }
        Ok(taken)
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        mut find_stop: impl FnMut(&[u8]) -> Option<usize>,
    ) -> Result<usize, Rejection> {
        let mut at = 0;
        while at < input.len() {
            match self.state {
                State::Done => break,
                State::Failed => return Err(REJECTED_BEFORE),
                State::Data => {
                    let available = self.data_within(input.len() - at);
                    let stop = find_stop(&input[at..at + available]);
                    let taken = stop.unwrap_or(available);
                    self.emit(&input[at..at + taken], out);
                    self.earn(taken);
                    at += taken;
                    if self.remaining == 0 {
                        self.state = State::DataCr;
                    }
                    if stop.is_some() {
                        break;
                    }
                }
                State::TrailerLine => at += self.collect_trailer(&input[at..])?,
                _ => {
                    self.step(input[at], out)?;
                    at += 1;
                }
            }
        }
        Ok(at)
    }

    /// Reads one byte of framing.
    fn step(&mut self, byte: u8, out: &mut Vec<u8>) -> Result<(), Rejection> {
        self.state = match (self.state, byte) {
            (State::Size(line), _) => return self.size_line(line, byte),
            (State::DataCr, b'\r') => State::DataLf,
            (State::DataLf, b'\n') => State::Size(SizeLine::START),
            (State::DataCr, b'\n') if self.accept_bare_lf() => State::Size(SizeLine::START),
            (State::TrailerStart, b'\n') if self.accept_bare_lf() => {
                return self.finish_chunked(out);
            }
            (State::TrailerStart, b'\r') => State::TrailerEnd,
            (State::TrailerStart, _) => {
                self.trailer_byte(byte)?;
                State::TrailerLine
            }
            (State::TrailerLf, b'\n') => {
                self.trailer_byte(byte)?;
                State::TrailerStart
            }
            (State::TrailerEnd, b'\n') => return self.finish_chunked(out),
            _ => return Err(Rejection::bad(RejectionReason::ChunkEnd)),
        };
        Ok(())
    }

    /// If malformed chunks are accepted, accepts a bare LF and records that one has occurred.
    /// Returns whether it was accepted.
    fn accept_bare_lf(&mut self) -> bool {
        if self.legacy != Legacy::Rejected {
            self.legacy = Legacy::Seen;
        }
        self.legacy == Legacy::Seen
    }

    fn size_line(&mut self, mut line: SizeLine, byte: u8) -> Result<(), Rejection> {
        self.overhead += 1;
        if self.overhead > OVERHEAD_MAX {
            return Err(Rejection::bad(RejectionReason::ChunkOverhead));
        }
        let taken_as_legacy = match self.legacy {
            Legacy::Rejected => None,
            Legacy::Accepted | Legacy::Seen => line.take_legacy(byte),
        };
        let is_complete = match taken_as_legacy {
            Some(is_complete) => {
                self.legacy = Legacy::Seen;
                is_complete
            }
            None => line.take(byte, &mut self.remaining)?,
        };
        if self.remaining > self.body_bytes_max.saturating_sub(self.bytes) {
            return Err(TOO_LARGE);
        }
        self.state = match (is_complete, self.remaining) {
            (false, _) => State::Size(line),
            (true, 0) => State::TrailerStart,
            (true, _) => State::Data,
        };
        Ok(())
    }

    /// Reads the rest of a trailer line up to its CR; returns the number of bytes read.
    fn collect_trailer(&mut self, input: &[u8]) -> Result<usize, Rejection> {
        let end = memchr::memchr2(b'\r', b'\n', input);
        let line = &input[..end.unwrap_or(input.len())];
        let section = self.trailers.get_or_insert_default();
        if section.bytes.len() + line.len() > self.trailer_bytes_max as usize {
            return Err(Rejection::new(431, RejectionReason::TrailersTooLarge));
        }
        section.bytes.extend_from_slice(line);
        let Some(end) = end else {
            return Ok(input.len());
        };
        if input[end] == b'\n' {
            return Err(Rejection::bad(RejectionReason::Trailer));
        }
        self.trailer_byte(b'\r')?;
        self.state = State::TrailerLf;
        Ok(end + 1)
    }

    fn trailer_byte(&mut self, byte: u8) -> Result<(), Rejection> {
        let section = self.trailers.get_or_insert_default();
        if section.bytes.len() >= self.trailer_bytes_max as usize {
            return Err(Rejection::new(431, RejectionReason::TrailersTooLarge));
        }
        section.bytes.push(byte);
        Ok(())
    }

    fn finish_chunked(&mut self, out: &mut Vec<u8>) -> Result<(), Rejection> {
        let Some(section) = self.trailers.take() else {
            self.finish(out);
            return Ok(());
        };
        let mut allowed = Vec::new();
        trailers::write_allowed(&mut allowed, &section.bytes)?;
        if self.drops_trailers {
            allowed.clear();
        }
        if self.output == BodyFraming::Chunked {
            out.extend_from_slice(b"0\r\n");
            out.extend_from_slice(&allowed);
            out.extend_from_slice(b"\r\n");
        } else if !allowed.is_empty() {
            self.trailers = Some(Box::new(Section { bytes: allowed }));
        }
        self.state = State::Done;
        Ok(())
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        if self.output == BodyFraming::Chunked {
            out.extend_from_slice(b"0\r\n\r\n");
        }
        self.state = State::Done;
    }

    /// Returns how many of `available` bytes are data before the next framing.
    fn data_within(&self, available: usize) -> usize {
        match self.input {
            InputFraming::UntilClose => available,
            _ => usize::try_from(self.remaining).map_or(available, |rest| rest.min(available)),
        }
    }

    fn emit(&mut self, data: &[u8], out: &mut Vec<u8>) {
        self.count(data.len());
        if data.is_empty() {
            // An empty chunk would end the body.
            return;
        }
        if self.output == BodyFraming::Chunked {
            write_chunk(out, data);
        } else {
            out.extend_from_slice(data);
        }
    }

    fn count(&mut self, taken: usize) {
        self.bytes = self.bytes.saturating_add(taken as u64);
        if self.input != InputFraming::UntilClose {
            self.remaining -= taken as u64;
            if self.remaining == 0 && self.is_verbatim() {
                self.state = State::Done;
            }
        }
    }

    fn earn(&mut self, data: usize) {
        let earned = u32::try_from(data.saturating_mul(OVERHEAD_PER_BYTE)).unwrap_or(u32::MAX);
        self.overhead = self.overhead.saturating_sub(earned);
    }
}
