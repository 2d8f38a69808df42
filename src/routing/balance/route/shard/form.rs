//! Finds one field of a form (`application/x-www-form-urlencoded`) that arrives in pieces.
//!
//! Names and values are decoded as the form parsers of backends do it: `+` is a blank, and `%` with
//! two hexadecimal digits is a byte. Names are compared byte by byte. Where backends differ, the
//! key is malformed, because the backend might read a different key:
//!
//! - **Two fields of the wanted name with different values.** PHP and Django take the last one, Go
//!   and Java the first. So a form is read to its end, in contrast to JSON.
//! - **A value with a `%` that is followed by something else.** Some backends keep the `%`, others
//!   reject the form.
//! - **A field that begins or ends with `;`.** Older parsers separate fields there. Browsers are
//!   not affected, because they encode the `;` of a value.
//!
//! PHP changes names: it reads `a.b` and `a b` as `a_b`. Rules for PHP backends should use names
//! without an underscore.
//!
//! Of each field, only as many bytes are kept as the wanted field can have, so memory does not
//! depend on the form.

use weir_base::limits::{FIELD_NAME_BYTES_MAX, SHARD_KEY_BYTES_MAX};

use super::json::Scan;
use super::key::{Extracted, Found, KeyRoom, form_bytes, has_broken_escape, split_at_equals};

/// Maximum length in bytes of a field with the wanted name and a value that is not too long, if
/// every byte is encoded.
const FIELD_BYTES_MAX: usize = 3 * (FIELD_NAME_BYTES_MAX + SHARD_KEY_BYTES_MAX) + 1;

/// The state of a search.
#[derive(Default)]
pub struct FormScanner {
    /// The current field as far as it has been read, cut after one byte more than
    /// `FIELD_BYTES_MAX`.
    field: Vec<u8>,
    /// True if the current field follows a `;`.
    after_semicolon: bool,
    /// The value of the wanted field.
    value: KeyRoom,
    has_value: bool,
    result: Option<Found>,
    bytes_max: usize,
}

impl FormScanner {
    /// Creates a search for a value of at most `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        FormScanner {
            bytes_max,
            ..FormScanner::default()
        }
    }

    /// Reads the next piece of the form; `name` must always be the same.
    pub fn feed(&mut self, name: &str, bytes: &[u8]) -> Scan {
        let mut rest = bytes;
        while self.result.is_none() {
            let Some(end) = memchr::memchr2(b'&', b';', rest) else {
                self.keep(rest);
                return Scan::More;
            };
            self.keep(&rest[..end]);
            self.result = self.end_field(name, rest[end] == b';').err();
            rest = &rest[end + 1..];
        }
        Scan::Done
    }

    /// Ends the form.
    pub fn finish(&mut self, name: &str) {
        if self.result.is_none() {
            let found = match self.end_field(name, false) {
                Err(found) => found,
                Ok(()) if self.has_value => Found::Key,
                Ok(()) => Found::Missing,
            };
            self.result = Some(found);
        }
    }

    /// Returns the result, once there is one.
    #[must_use]
    pub fn key(&self) -> Extracted<'_> {
        match self.result {
            Some(found) => found.extracted(&self.value, self.bytes_max),
            None => Extracted::Unread,
        }
    }

    fn keep(&mut self, piece: &[u8]) {
        let room = (FIELD_BYTES_MAX + 1).saturating_sub(self.field.len());
        self.field
            .extend_from_slice(&piece[..piece.len().min(room)]);
    }

    /// Compares the current field with the wanted one, and begins the next.
    fn end_field(&mut self, name: &str, at_semicolon: bool) -> Result<(), Found> {
        let after_semicolon = std::mem::replace(&mut self.after_semicolon, at_semicolon);
        let (own_name, value) = split_at_equals(&self.field);
        if form_bytes(own_name).eq(name.bytes()) {
            if at_semicolon || after_semicolon {
                return Err(Found::Malformed);
            }
            if self.field.len() > FIELD_BYTES_MAX {
                return Err(Found::Oversized);
            }
            if has_broken_escape(value) {
                return Err(Found::Malformed);
            }
            if !self.has_value {
                let mut bytes = form_bytes(value);
                let fits = bytes.try_for_each(|byte| self.value.push(byte)).is_ok();
                if !fits || self.value.bytes().len() > self.bytes_max {
                    return Err(Found::Oversized);
                }
                self.has_value = true;
            } else if !form_bytes(value).eq(self.value.bytes().iter().copied()) {
                return Err(Found::Malformed);
            }
        }
        self.field.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
