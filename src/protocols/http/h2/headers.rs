//! A header block in several frames: HEADERS, then CONTINUATION until the block ends.

use std::borrow::Cow;

use super::frame::{END_HEADERS, END_STREAM, ErrorCode, FrameHeader, PADDED, PRIORITY, number};
use super::settings::NUMBER_MAX;

/// Maximum number of CONTINUATION frames in a header block. A limit on their bytes is not enough,
/// because they may be empty.
pub(super) const CONTINUATIONS_MAX: u8 = 8;

/// A header block that is not complete.
#[derive(Debug)]
pub(super) struct PartialBlock {
    pub(super) stream: u32,
    /// True if nothing follows the headers on their stream.
    pub(super) is_end: bool,
    bytes: Vec<u8>,
    continuations: u8,
}

/// A complete header block.
#[derive(Debug)]
pub(super) struct HeaderBlock<'i> {
    pub(super) stream: u32,
    pub(super) is_end: bool,
    pub(super) bytes: Cow<'i, [u8]>,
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
        })
    } else {
        Begun::Partial(Box::new(PartialBlock {
            stream,
            is_end,
            bytes: bytes.to_vec(),
            continuations: 0,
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
    /// Adds the payload of a CONTINUATION frame; the block may have at most `bytes_max` bytes.
    ///
    /// # Errors
    /// If the block is too long. It cannot be skipped, because the table of HPACK depends on it.
    pub(super) fn add(&mut self, payload: &[u8], bytes_max: usize) -> Result<(), ErrorCode> {
        self.continuations += 1;
        if self.continuations > CONTINUATIONS_MAX || self.bytes.len() + payload.len() > bytes_max {
            return Err(ErrorCode::EnhanceYourCalm);
        }
        self.bytes.extend_from_slice(payload);
        Ok(())
    }

    pub(super) fn complete(self) -> HeaderBlock<'static> {
        HeaderBlock {
            stream: self.stream,
            is_end: self.is_end,
            bytes: Cow::Owned(self.bytes),
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.bytes.capacity()
    }
}
