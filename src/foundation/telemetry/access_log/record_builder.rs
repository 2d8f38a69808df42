//! The log record of a request in progress: space for its numbers, followed by its texts.
//!
//! The bytes of a request are gone when its response ends, so its texts are copied when its head is
//! parsed, and the numbers are added at the end. Both are then contiguous, and are copied into the
//! ring together. A builder is reused for one request after the other.

use weir_base::limits::LOG_TEXT_BYTES_MAX;
use weir_base::log_template::CAPTURED_BYTES_MAX;

use crate::access_log::frame::{HEADER_BYTES, RecordTexts, TEXTS, decode_texts};

/// Offset of the texts: after the numbers and the length of each text.
const TEXTS_BEGIN: usize = HEADER_BYTES + 2 * TEXTS;

/// Numbers and texts of one record, as [`super::frame::decode`] reads them.
#[derive(Debug, Default)]
pub struct RecordBuilder {
    /// Never shortened, so that reused bytes need not be cleared.
    bytes: Vec<u8>,
    used: usize,
}

impl RecordBuilder {
    /// Replaces the texts with those of a request, each cut at [`LOG_TEXT_BYTES_MAX`]. Its refusal
    /// comes later, if at all.
    #[inline]
    pub fn write(&mut self, texts: &RecordTexts<'_>) {
        let texts = texts.all();
        let most: usize = texts.iter().map(|text| text.len()).sum();
        self.make_room(TEXTS_BEGIN + most.min(TEXTS * LOG_TEXT_BYTES_MAX));
        let (head, room) = self.bytes.split_at_mut(TEXTS_BEGIN);
        let (lengths, _) = head[HEADER_BYTES..].as_chunks_mut();
        let mut used = 0;
        for (place, text) in lengths.iter_mut().zip(texts) {
            let length = text.len().min(LOG_TEXT_BYTES_MAX);
            // The length is at most LOG_TEXT_BYTES_MAX, which fits (asserted in frame.rs).
            *place = (length as u16).to_le_bytes();
            if length > 0 {
                room[used..][..length].copy_from_slice(&text[..length]);
                used += length;
            }
        }
        self.used = TEXTS_BEGIN + used;
    }

    /// Appends the value of a captured header to the last text, which contains all of them.
    pub fn capture(&mut self, value: &[u8]) {
        const LENGTH_AT: usize = HEADER_BYTES + 2 * (TEXTS - 1);
        if self.used < TEXTS_BEGIN {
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
    pub fn refuse(&mut self, why: &str) {
        if self.used < TEXTS_BEGIN {
            self.write(&RecordTexts::default());
        }
        let end = self.used + why.len();
        self.make_room(end);
        self.bytes[self.used..end].copy_from_slice(why.as_bytes());
        self.used = end;
    }

    /// Returns the texts so far.
    #[must_use]
    pub fn texts(&self) -> RecordTexts<'_> {
        let texts = self.bytes.get(HEADER_BYTES..self.used);
        texts.and_then(decode_texts).unwrap_or_default()
    }

    /// Removes the texts, and keeps the memory.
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
