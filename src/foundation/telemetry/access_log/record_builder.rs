//! The log record of a request in progress: space for its numbers, followed by its strings.
//!
//! The bytes of a request are gone when its response ends, so its strings are copied when its head
//! is parsed, and the numbers are added at the end. Both are then contiguous, and are copied into
//! the ring together. A builder is reused for one request after the other.

use weir_base::limits::LOG_TEXT_BYTES_MAX;
use weir_base::log_template::CAPTURED_BYTES_MAX;

use crate::access_log::frame::{HEADER_BYTES, RecordStrings, STRINGS, decode_strings};

/// Offset of the strings: after the numbers and the length of each string.
const STRINGS_BEGIN: usize = HEADER_BYTES + 2 * STRINGS;

/// Numbers and strings of one record, as `frame::decode` reads them.
#[derive(Debug, Default)]
pub struct RecordBuilder {
    /// Never shortened, so that reused bytes need not be cleared.
    bytes: Vec<u8>,
    used: usize,
}

impl RecordBuilder {
    /// Replaces the strings with those of a request, each cut at [`LOG_TEXT_BYTES_MAX`]. Its
    /// rejection comes later, if at all.
    #[inline]
    pub fn write(&mut self, strings: &RecordStrings<'_>) {
        let strings = strings.all();
        let most: usize = strings.iter().map(|text| text.len()).sum();
        self.make_room(STRINGS_BEGIN + most.min(STRINGS * LOG_TEXT_BYTES_MAX));
        let (head, room) = self.bytes.split_at_mut(STRINGS_BEGIN);
        let (lengths, _) = head[HEADER_BYTES..].as_chunks_mut();
        let mut used = 0;
        for (place, text) in lengths.iter_mut().zip(strings) {
            let length = text.len().min(LOG_TEXT_BYTES_MAX);
            // The length is at most LOG_TEXT_BYTES_MAX, which fits (asserted in frame.rs).
            *place = (length as u16).to_le_bytes();
            if length > 0 {
                room[used..][..length].copy_from_slice(&text[..length]);
                used += length;
            }
        }
        self.used = STRINGS_BEGIN + used;
    }

    /// Appends the value of a captured header to the last text, which contains all of them.
    pub fn capture(&mut self, value: &[u8]) {
        const LENGTH_AT: usize = HEADER_BYTES + 2 * (STRINGS - 1);
        if self.used < STRINGS_BEGIN {
            return;
        }
        let value = &value[..value.len().min(CAPTURED_BYTES_MAX)];
        let end = self.used + 2 + value.len();
        self.make_room(end);
        // Both lengths are at most LOG_TEXT_BYTES_MAX, which fits (asserted in frame.rs).
        self.bytes[self.used..][..2].copy_from_slice(&(value.len() as u16).to_le_bytes());
        self.bytes[self.used + 2..end].copy_from_slice(value);
        self.used = end;
        let length = &mut self.bytes[LENGTH_AT..][..2];
        let before = u16::from_le_bytes([length[0], length[1]]);
        length.copy_from_slice(&(before + 2 + value.len() as u16).to_le_bytes());
    }

    /// Appends why the request, the response or the connection was refused. No header can be
    /// captured after that.
    #[cold]
    pub fn reject(&mut self, why: &str) {
        if self.used < STRINGS_BEGIN {
            self.write(&RecordStrings::default());
        }
        let end = self.used + why.len();
        self.make_room(end);
        self.bytes[self.used..end].copy_from_slice(why.as_bytes());
        self.used = end;
    }

    /// Returns the strings so far.
    #[must_use]
    pub fn strings(&self) -> RecordStrings<'_> {
        let strings = self.bytes.get(HEADER_BYTES..self.used);
        strings.and_then(decode_strings).unwrap_or_default()
    }

    /// Removes the strings, and keeps the memory.
    pub fn clear(&mut self) {
        self.used = 0;
    }

    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns the length of the whole record.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.used.max(HEADER_BYTES)
    }

    /// Returns the whole record, after `fill` has written its numbers.
    #[inline]
    pub(super) fn finish(&mut self, fill: impl FnOnce(&mut [u8; HEADER_BYTES])) -> &[u8] {
        self.make_room(HEADER_BYTES);
        if let Some(numbers) = self.bytes.first_chunk_mut() {
            fill(numbers);
        }
        &self.bytes[..self.len()]
    }

    #[inline]
    fn make_room(&mut self, bytes: usize) {
        if self.bytes.len() < bytes {
            self.bytes.resize(bytes, 0);
        }
    }
}
