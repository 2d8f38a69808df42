//! Frame headers, frame types, flags and error codes (RFC 9113 sections 4, 6 and 7).

/// Length of a frame header in bytes.
pub(super) const HEADER_BYTES: usize = 9;

/// Maximum length in bytes of a payload that we accept or send: the initial
/// SETTINGS_MAX_FRAME_SIZE.
pub(super) const PAYLOAD_MAX: usize = 16 * 1024;

pub(super) const END_STREAM: u8 = 0x1;
pub(super) const ACK: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;
pub(super) const PRIORITY: u8 = 0x20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum FrameKind {
    Data = 0,
    Headers = 1,
    Priority = 2,
    ResetStream = 3,
    Settings = 4,
    PushPromise = 5,
    Ping = 6,
    GoAway = 7,
    WindowUpdate = 8,
    Continuation = 9,
    /// Any other type. Such frames are ignored (RFC 9113 section 5.5).
    Unknown,
}

/// The reason why a stream or a connection was ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum ErrorCode {
    NoError = 0,
    Protocol = 1,
    Internal = 2,
    FlowControl = 3,
    SettingsTimeout = 4,
    StreamClosed = 5,
    FrameSize = 6,
    RefusedStream = 7,
    Cancel = 8,
    Compression = 9,
    Connect = 10,
    EnhanceYourCalm = 11,
    InadequateSecurity = 12,
    Http11Required = 13,
}

impl ErrorCode {
    const ALL: [Self; 14] = [
        Self::NoError,
        Self::Protocol,
        Self::Internal,
        Self::FlowControl,
        Self::SettingsTimeout,
        Self::StreamClosed,
        Self::FrameSize,
        Self::RefusedStream,
        Self::Cancel,
        Self::Compression,
        Self::Connect,
        Self::EnhanceYourCalm,
        Self::InadequateSecurity,
        Self::Http11Required,
    ];

    /// Returns the code with this number; an unknown one has no special meaning (RFC 9113 section
    /// 7) and is treated as an internal error of the peer.
    pub(super) fn from_number(number: u32) -> Self {
        let index = usize::try_from(number).unwrap_or(usize::MAX);
        Self::ALL.get(index).copied().unwrap_or(Self::Internal)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    /// Length of the payload in bytes.
    pub(super) length: usize,
    pub(super) kind: FrameKind,
    pub(super) flags: u8,
    /// The stream, 0 for the connection.
    pub(super) stream: u32,
}

impl FrameHeader {
    /// Reads the header at the start of `bytes`; returns `None` if it is incomplete.
    #[inline]
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = bytes.first_chunk::<HEADER_BYTES>()?;
        let kind = match kind {
            0 => FrameKind::Data,
            1 => FrameKind::Headers,
            2 => FrameKind::Priority,
            3 => FrameKind::ResetStream,
            4 => FrameKind::Settings,
            5 => FrameKind::PushPromise,
            6 => FrameKind::Ping,
            7 => FrameKind::GoAway,
            8 => FrameKind::WindowUpdate,
            9 => FrameKind::Continuation,
            _ => FrameKind::Unknown,
        };
        Some(Self {
            length: u32::from_be_bytes([0, *a, *b, *c]) as usize,
            kind,
            flags: *flags,
            stream: u32::from_be_bytes(*stream) & 0x7fff_ffff,
        })
    }

    pub(super) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Appends a frame header with length 0; [`end_frame`] sets the length.
#[inline]
pub(super) fn begin_frame(out: &mut Vec<u8>, kind: FrameKind, flags: u8, stream: u32) -> usize {
    let at = out.len();
    out.extend_from_slice(&[0, 0, 0, kind as u8, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    at
}

/// Sets the length of the frame that begins at `at` and ends with `out`, and returns that length.
#[inline]
pub(super) fn end_frame(out: &mut [u8], at: usize) -> usize {
    let length = out.len() - at - HEADER_BYTES;
    set_length(&mut out[at..], length);
    length
}

#[inline]
pub(super) fn set_length(header: &mut [u8], length: usize) {
    let [_, bytes @ ..] = (length as u32).to_be_bytes();
    header[..3].copy_from_slice(&bytes);
}

pub(super) fn write_frame(
    out: &mut Vec<u8>,
    kind: FrameKind,
    flags: u8,
    stream: u32,
    payload: &[u8],
) {
    let at = begin_frame(out, kind, flags, stream);
    out.extend_from_slice(payload);
    end_frame(out, at);
}

pub(super) fn write_reset(out: &mut Vec<u8>, stream: u32, code: ErrorCode) {
    let code = (code as u32).to_be_bytes();
    write_frame(out, FrameKind::ResetStream, 0, stream, &code);
}

pub(super) fn write_window_update(out: &mut Vec<u8>, stream: u32, increment: u32) {
    let increment = increment.to_be_bytes();
    write_frame(out, FrameKind::WindowUpdate, 0, stream, &increment);
}

pub(super) fn write_go_away(out: &mut Vec<u8>, last: u32, code: ErrorCode) {
    let last = last.to_be_bytes();
    let code = (code as u32).to_be_bytes();
    write_frame(out, FrameKind::GoAway, 0, 0, &[last, code].concat());
}

/// Reads the number at the start of a payload.
pub(super) fn number(payload: &[u8]) -> u32 {
    let bytes = payload.first_chunk();
    bytes.map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_keep_their_numbers() {
        for (number, code) in (0..).zip(ErrorCode::ALL) {
            assert_eq!(code as u32, number);
            assert_eq!(ErrorCode::from_number(number), code);
        }
        assert_eq!(ErrorCode::from_number(99), ErrorCode::Internal);
    }

    #[test]
    fn written_frame_is_read_back() {
        let mut out = Vec::new();
        write_frame(&mut out, FrameKind::Headers, END_STREAM, 7, b"abc");
        let header = FrameHeader::read(&out).unwrap();
        assert_eq!((header.length, header.stream), (3, 7));
        assert_eq!(header.kind, FrameKind::Headers);
        assert!(header.has(END_STREAM) && !header.has(END_HEADERS));
        assert_eq!(FrameHeader::read(&out[..8]), None);
    }
}
