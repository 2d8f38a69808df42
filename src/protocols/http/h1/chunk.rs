//! Parses the chunk-size line, one byte at a time (RFC 9112 7.1, 7.1.1).
//!
//! Strict where decoders have differed: 1 to 16 hexadecimal digits up to 2^63 - 1, no sign, no
//! prefix, no whitespace except before the `;` and around the parts of an extension, no bare CR or
//! LF, no empty extension. Extensions are parsed only to be dropped. The malformed lines of old
//! servers are accepted only after `Body::accept_legacy`.

use crate::fields::{is_token_byte, is_value_byte};
use crate::rejection::{Rejection, RejectionReason};

const DIGITS_MAX: u8 = 16;
const REJECTED: Rejection = Rejection::bad(RejectionReason::ChunkSize);
const EXTENSION: Rejection = Rejection::bad(RejectionReason::ChunkExtension);

/// The position in the line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum SizeLineState {
    /// Only the LF is missing.
    Cr,
    /// After `;`, whitespace allowed.
    ExtensionStart,
    Name,
    /// Whitespace after a name: `=` or `;` must follow.
    NameEnd,
    Quoted,
    /// After a backslash in a quoted string.
    QuotedPair,
    Size,
    /// Whitespace after the size or a value: `;` must follow.
    SizeEnd,
    /// No digit yet.
    Start,
    Value,
    /// A quoted value has ended.
    ValueEnd,
    /// After `=`, whitespace allowed.
    ValueStart,
}

/// A chunk-size line in progress. The caller keeps `size`, to save memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SizeLine {
    place: SizeLineState,
    digits: u8,
}

impl SizeLine {
    pub(crate) const START: Self = Self {
        place: SizeLineState::Start,
        digits: 0,
    };

    /// Reads one byte; returns true when the line is complete.
    #[inline]
    pub(crate) fn take(&mut self, byte: u8, size: &mut u64) -> Result<bool, Rejection> {
        self.place = match self.place {
            SizeLineState::Start | SizeLineState::Size => match byte {
                b'\r' if self.digits > 0 => SizeLineState::Cr,
                b';' if self.digits > 0 => SizeLineState::ExtensionStart,
                b' ' | b'\t' if self.digits > 0 => SizeLineState::SizeEnd,
                _ => self.digit(byte, size)?,
            },
            SizeLineState::Cr if byte == b'\n' => return Ok(true),
            SizeLineState::Cr => return Err(REJECTED),
            place => extension(place, byte)?,
        };
        Ok(false)
    }

    /// Accepts a byte that old servers send in violation of the grammar: whitespace before the CR,
    /// or an LF without a CR. Returns whether the line is complete, or `None` for any other byte.
    pub(crate) fn take_legacy(&mut self, byte: u8) -> Option<bool> {
        match (self.place, byte) {
            (SizeLineState::SizeEnd, b'\r') => {
                self.place = SizeLineState::Cr;
                Some(false)
            }
            (SizeLineState::Size | SizeLineState::SizeEnd, b'\n') => Some(true),
            _ => None,
        }
    }

    #[inline]
    fn digit(&mut self, byte: u8, size: &mut u64) -> Result<SizeLineState, Rejection> {
        let value = char::from(byte).to_digit(16).ok_or(REJECTED)?;
        self.digits += 1;
        if self.digits > DIGITS_MAX {
            return Err(REJECTED);
        }
        *size = *size << 4 | u64::from(value);
        if i64::try_from(*size).is_err() {
            return Err(REJECTED);
        }
        Ok(SizeLineState::Size)
    }
}

fn extension(place: SizeLineState, byte: u8) -> Result<SizeLineState, Rejection> {
    Ok(match (place, byte) {
        (
            SizeLineState::SizeEnd
            | SizeLineState::NameEnd
            | SizeLineState::Name
            | SizeLineState::Value
            | SizeLineState::ValueEnd,
            b';',
        ) => SizeLineState::ExtensionStart,
        (SizeLineState::Name | SizeLineState::Value | SizeLineState::ValueEnd, b'\r') => {
            SizeLineState::Cr
        }
        (SizeLineState::Name | SizeLineState::NameEnd, b'=') => SizeLineState::ValueStart,
        (SizeLineState::Name | SizeLineState::NameEnd, b' ' | b'\t') => SizeLineState::NameEnd,
        (SizeLineState::SizeEnd | SizeLineState::Value | SizeLineState::ValueEnd, b' ' | b'\t') => {
            SizeLineState::SizeEnd
        }
        (SizeLineState::ExtensionStart | SizeLineState::ValueStart, b' ' | b'\t') => place,
        (SizeLineState::ExtensionStart | SizeLineState::Name, _) if is_token_byte(byte) => {
            SizeLineState::Name
        }
        (SizeLineState::ValueStart, b'"') => SizeLineState::Quoted,
        (SizeLineState::ValueStart | SizeLineState::Value, _) if is_token_byte(byte) => {
            SizeLineState::Value
        }
        (SizeLineState::Quoted, b'"') => SizeLineState::ValueEnd,
        (SizeLineState::Quoted, b'\\') => SizeLineState::QuotedPair,
        (SizeLineState::Quoted | SizeLineState::QuotedPair, _) if is_value_byte(byte) => {
            SizeLineState::Quoted
        }
        _ => return Err(EXTENSION),
    })
}

/// Appends a chunk. `data` must not be empty, because an empty chunk ends the body.
#[inline]
pub fn write_chunk(out: &mut Vec<u8>, data: &[u8]) {
    out.reserve(data.len() + 32);
    write_size(out, data.len());
    out.extend_from_slice(data);
    out.extend_from_slice(b"\r\n");
}

/// Appends `size` as a canonical chunk-size line.
#[inline]
pub(crate) fn write_size(out: &mut Vec<u8>, size: usize) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = [0_u8; 18];
    text[16] = b'\r';
    text[17] = b'\n';
    let mut at = 16;
    let mut rest = size;
    loop {
        at -= 1;
        text[at] = DIGITS[rest & 15];
        rest >>= 4;
        if rest == 0 {
            break;
        }
    }
    out.extend_from_slice(&text[at..]);
}
