//! A header block in several frames: HEADERS, then CONTINUATION until the block ends.
//!
//! Of a block that is too long only the beginning is kept. It fails its own message, and the
//! connection goes on.

use std::borrow::Cow;
use std::mem;

use super::frame::{
    END_HEADERS, END_STREAM, ErrorCode, FrameHeader, PADDED, PAYLOAD_MAX, PRIORITY, number,
};
use super::hpack_decode::{Decoded, Decoder};
use super::hpack_skip::Skipper;
use super::settings::NUMBER_MAX;

/// Number of CONTINUATION frames in a header block that cost no points even if they are short.
pub(super) const CONTINUATIONS_FREE: usize = 8;

/// Length below which a CONTINUATION frame counts as short.
const SHORT_BYTES: usize = 1024;

/// A header block that is not complete.
#[derive(Debug)]
pub(super) struct PartialBlock {
    pub(super) stream: u32,
    /// True if nothing follows the headers on their stream.
    pub(super) is_end: bool,
    bytes: Vec<u8>,
    /// The length so far, with what was not kept.
    length: usize,
    continuations: usize,
    /// The part of the length for which points were taken.
    charged_kib: usize,
    /// Set once the block is too long.
    skipper: Option<Skipper>,
}

/// A complete header block.
#[derive(Debug)]
pub(super) struct HeaderBlock<'i> {
    pub(super) stream: u32,
    pub(super) is_end: bool,
    pub(super) bytes: Cow<'i, [u8]>,
    /// True if `bytes` is only the beginning.
    pub(super) is_cut: bool,
}

/// The header block that begins with a HEADERS frame.
pub(super) enum Begun<'i> {
    Complete(HeaderBlock<'i>),
    Partial(Box<PartialBlock>),
}

/// Reads a HEADERS frame.
pub(super) fn begin(header: FrameHeader, payload: &[u8]) -> Result<Begun<'_>, ErrorCode> {
    let content = unpadded(header, payload)?;
    let bytes = match (header.has(PRIORITY), content.split_at_checked(5)) {
        (false, _) => content,
        (true, None) => return Err(ErrorCode::FrameSize),
        // Priorities are deprecated (RFC 9113 section 5.3.2), but a stream that depends on itself
        // is still an error for many programs.
        (true, Some((priority, _))) if number(priority) & NUMBER_MAX == header.stream => {
            return Err(ErrorCode::Protocol);
        }
        (true, Some((_, bytes))) => bytes,
    };
    let stream = header.stream;
    let is_end = header.has(END_STREAM);
    Ok(if header.has(END_HEADERS) {
        Begun::Complete(HeaderBlock {
            stream,
            is_end,
            bytes: Cow::Borrowed(bytes),
            is_cut: false,
        })
    } else {
        Begun::Partial(Box::new(PartialBlock {
            stream,
            is_end,
            bytes: bytes.to_vec(),
            length: bytes.len(),
            continuations: 0,
            charged_kib: 0,
            skipper: None,
        }))
    })
}

/// Returns the payload of a frame without its padding.
fn unpadded(header: FrameHeader, payload: &[u8]) -> Result<&[u8], ErrorCode> {
    if !header.has(PADDED) {
        return Ok(payload);
    }
    let (padding, rest) = payload.split_first().ok_or(ErrorCode::FrameSize)?;
    let length = rest.len().checked_sub(usize::from(*padding));
    Ok(&rest[..length.ok_or(ErrorCode::Protocol)?])
}

impl PartialBlock {
    /// Adds the payload of a CONTINUATION frame. At most `bytes_max` bytes of the block are kept.
    /// `room` is memory for decoded strings.
    pub(super) fn add(
        &mut self,
        payload: &[u8],
        bytes_max: usize,
        decoder: &Decoder,
        room: &mut Vec<u8>,
    ) -> Decoded<()> {
        self.continuations += 1;
        self.length += payload.len();
        let left = bytes_max.saturating_sub(self.bytes.len());
        let (kept, rest) = payload.split_at(left.min(payload.len()));
        self.bytes.extend_from_slice(kept);
        if rest.is_empty() {
            return Ok(());
        }
        if self.skipper.is_none() {
            let skipper = self.skipper.insert(Skipper::new(decoder.clone()));
            for piece in self.bytes.chunks(PAYLOAD_MAX) {
                skipper.skip(piece, room)?;
            }
        }
        self.skipper
            .as_mut()
            .map_or(Ok(()), |skipper| skipper.skip(rest, room))
    }

    /// Returns the points for the frame with this payload, which was just added: one if it is among
    /// many short frames, and one for each KiB beyond `bytes_free`, encoded or decoded.
    pub(super) fn take_points(&mut self, payload: &[u8], bytes_free: usize) -> usize {
        let decoded = self.skipper.as_ref().map_or(0, Skipper::decoded_bytes);
        let excess = self.length.max(decoded).saturating_sub(bytes_free) / 1024;
        let charged = mem::replace(&mut self.charged_kib, excess);
        let is_short = self.continuations > CONTINUATIONS_FREE && payload.len() < SHORT_BYTES;
        excess - charged + usize::from(is_short)
    }

    /// Ends the block. If it was cut, also returns the decoder as the whole block leaves it.
    pub(super) fn complete(self) -> Decoded<(HeaderBlock<'static>, Option<Decoder>)> {
        let decoder = self.skipper.map(Skipper::finish).transpose()?;
        let block = HeaderBlock {
            stream: self.stream,
            is_end: self.is_end,
            bytes: Cow::Owned(self.bytes),
            is_cut: decoder.is_some(),
        };
        Ok((block, decoder))
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.bytes.capacity() + self.skipper.as_ref().map_or(0, Skipper::held_bytes)
    }
}
