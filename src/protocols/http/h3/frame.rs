//! Frames, integers and error codes (RFC 9114 sections 7 and 8).

pub(super) const DATA: u64 = 0;
pub(super) const HEADERS: u64 = 1;
pub(super) const CANCEL_PUSH: u64 = 3;
pub(super) const SETTINGS: u64 = 4;
pub(super) const GOAWAY: u64 = 7;
pub(super) const MAX_PUSH_ID: u64 = 0xd;

/// Maximum number of bytes in frames of unknown kinds: on a request stream in all of them, on the
/// control stream in each.
pub(super) const UNKNOWN_BYTES_MAX: u64 = 16 * 1024;

/// The error codes of HTTP/3 and QPACK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Http3Code {
    NoError = 0x100,
    GeneralProtocolError = 0x101,
    InternalError = 0x102,
    StreamCreationError = 0x103,
    ClosedCriticalStream = 0x104,
    FrameUnexpected = 0x105,
    FrameError = 0x106,
    ExcessiveLoad = 0x107,
    IdError = 0x108,
    SettingsError = 0x109,
    MissingSettings = 0x10a,
    RequestRejected = 0x10b,
    RequestCancelled = 0x10c,
    RequestIncomplete = 0x10d,
    MessageError = 0x10e,
    DecompressionFailed = 0x200,
    EncoderStreamError = 0x201,
    DecoderStreamError = 0x202,
}

/// A client error that ends either the connection or a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Http3Error {
    Connection(Http3Code),
    Stream(Http3Code),
}

impl From<Http3Code> for Http3Error {
    fn from(code: Http3Code) -> Http3Error {
        Http3Error::Connection(code)
    }
}

/// Whether HTTP/3 defines frames of this kind, or forbids them because HTTP/2 has them (RFC 9114
/// section 7.2).
pub(super) fn is_defined(kind: u64) -> bool {
    kind <= 9 || kind == MAX_PUSH_ID
}

pub(super) enum FramePiece<'i> {
    Start { kind: u64, length: u64 },
    Payload(&'i [u8]),
}

/// Reads an integer that may arrive in pieces (RFC 9000 section 16).
#[derive(Debug, Default)]
pub(super) struct VarintReader {
    value: u64,
    /// Number of bytes that are missing; 0 between two integers.
    missing: u8,
}

impl VarintReader {
    /// Takes bytes from `input`; returns the integer if they complete it.
    pub(super) fn next(&mut self, input: &mut &[u8]) -> Option<u64> {
        loop {
            let byte = *input.split_off_first()?;
            if self.missing == 0 {
                self.missing = 1 << (byte >> 6);
                self.value = u64::from(byte & 0x3f);
            } else {
                self.value = self.value << 8 | u64::from(byte);
            }
            self.missing -= 1;
            if self.missing == 0 {
                return Some(self.value);
            }
        }
    }
}

/// Splits the bytes of a stream into frames. It holds no payload, however long a frame claims to
/// be.
#[derive(Debug, Default)]
pub(super) struct FrameSplitter {
    integer: VarintReader,
    /// The kind of a frame whose length is still to come.
    kind: Option<u64>,
    /// The number of bytes remaining in the current payload.
    left: u64,
}

impl FrameSplitter {
    pub(super) fn next<'i>(&mut self, input: &mut &'i [u8]) -> Option<FramePiece<'i>> {
        if self.left > 0 {
            let (payload, rest) = input.split_at(self.left.min(input.len() as u64) as usize);
            *input = rest;
            self.left -= payload.len() as u64;
            return (!payload.is_empty()).then_some(FramePiece::Payload(payload));
        }
        if self.kind.is_none() {
            self.kind = Some(self.integer.next(input)?);
        }
        self.left = self.integer.next(input)?;
        Some(FramePiece::Start {
            kind: self.kind.take()?,
            length: self.left,
        })
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.left == 0 && self.kind.is_none() && self.integer.missing == 0
    }
}

/// Reads an integer that has arrived completely.
pub(super) fn read_varint(input: &mut &[u8]) -> Option<u64> {
    VarintReader::default().next(input)
}

/// Appends an integer below 2^62 (RFC 9000 section 16).
pub(super) fn write_varint(out: &mut Vec<u8>, value: u64) {
    match value {
        0..0x40 => out.push(value as u8),
        0x40..0x4000 => out.extend_from_slice(&(value as u16 | 0x4000).to_be_bytes()),
        0x4000..0x4000_0000 => out.extend_from_slice(&(value as u32 | 1 << 31).to_be_bytes()),
        _ => out.extend_from_slice(&(value | 3 << 62).to_be_bytes()),
    }
}

/// Appends a frame whose payload `write` appends; returns what `write` returns.
pub(super) fn write_frame<T>(
    out: &mut Vec<u8>,
    kind: u64,
    write: impl FnOnce(&mut Vec<u8>) -> T,
) -> T {
    write_varint(out, kind);
    // The length always takes 4 bytes, so that the payload need not be moved.
    let start = out.len() + 4;
    out.resize(start, 0);
    let result = write(out);
    let length = (out.len() - start) as u32 | 1 << 31;
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    result
}
