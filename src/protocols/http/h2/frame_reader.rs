//! Splits the bytes of a connection into frames, and rejects frames with a wrong length or stream
//! (RFC 9113 sections 4 and 6).

use std::borrow::Cow;

use super::frame::{ACK, ErrorCode, FrameHeader, FrameKind, HEADER_BYTES, PADDED, PAYLOAD_MAX};

/// The beginning of a frame whose rest has not arrived. An idle connection holds nothing.
#[derive(Debug, Default)]
pub(super) struct FrameReader {
    partial: Vec<u8>,
}

impl FrameReader {
    pub(super) fn is_empty(&self) -> bool {
        self.partial.is_empty()
    }

    /// Returns the next frame, but of a DATA frame only the bytes before the data. Keeps an
    /// incomplete frame until the rest arrives.
    #[inline]
    pub(super) fn next<'i>(
        &mut self,
        input: &mut &'i [u8],
    ) -> Result<Option<Cow<'i, [u8]>>, ErrorCode> {
        if self.partial.is_empty() {
            let needed = bytes_needed(input)?;
            if let Some((frame, rest)) = input.split_at_checked(needed) {
                *input = rest;
                return Ok(Some(Cow::Borrowed(frame)));
            }
        }
        loop {
            let missing = bytes_needed(&self.partial)? - self.partial.len();
            if missing == 0 {
                return Ok(Some(Cow::Owned(std::mem::take(&mut self.partial))));
            }
            let (bytes, rest) = input.split_at(missing.min(input.len()));
            if bytes.is_empty() {
                return Ok(None);
            }
            self.partial.extend_from_slice(bytes);
            *input = rest;
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.partial.capacity()
    }
}

/// Returns the length of the frame at the start of `bytes`, or of its header if that is incomplete.
/// For a DATA frame, only the bytes before the data count.
#[inline]
fn bytes_needed(bytes: &[u8]) -> Result<usize, ErrorCode> {
    match FrameHeader::read(bytes) {
        None => Ok(HEADER_BYTES),
        Some(header) if header.length > PAYLOAD_MAX => Err(ErrorCode::FrameSize),
        Some(header) if header.kind == FrameKind::Data => {
            Ok(HEADER_BYTES + usize::from(header.has(PADDED) && header.length > 0))
        }
        Some(header) => Ok(HEADER_BYTES + header.length),
    }
}

/// Checks that the length of a frame is valid, and that it concerns a stream or the connection, as
/// its type requires.
#[inline]
pub(super) fn check_shape(header: FrameHeader) -> Result<(), ErrorCode> {
    let FrameHeader { length, stream, .. } = header;
    let (fits, is_in_place) = match header.kind {
        FrameKind::Data => (length > 0 || !header.has(PADDED), stream > 0),
        FrameKind::Headers | FrameKind::Continuation => (true, stream > 0),
        FrameKind::PushPromise | FrameKind::Unknown => (true, true),
        FrameKind::Priority => (length == 5, stream > 0),
        FrameKind::ResetStream => (length == 4, stream > 0),
        FrameKind::Settings if header.has(ACK) => (length == 0, stream == 0),
        FrameKind::Settings => (length % 6 == 0, stream == 0),
        FrameKind::Ping => (length == 8, stream == 0),
        FrameKind::GoAway => (length >= 8, stream == 0),
        FrameKind::WindowUpdate => (length == 4, true),
    };
    match (fits, is_in_place) {
        (true, true) => Ok(()),
        (false, _) => Err(ErrorCode::FrameSize),
        (true, false) => Err(ErrorCode::Protocol),
    }
}
