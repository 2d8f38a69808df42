//! Received bytes that cannot be processed yet: an incomplete head, or pipelined requests.
//!
//! Few connections have such bytes at a time, so an empty buffer is only a null pointer. Processed
//! bytes are skipped by an offset, so a request in a long pipeline costs no copy of the requests
//! behind it.

use weir_base::cold::unlikely;
use weir_http as http;
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;

use crate::transport::{Connections, HELD_MAX};

/// Bytes received and not parsed yet.
#[derive(Default)]
pub(crate) struct ReadBuffer(Option<Box<Held>>);

struct Held {
    bytes: Vec<u8>,
    /// Offset of the first byte not processed yet; always less than the length.
    used: usize,
}

impl ReadBuffer {
    /// Creates a buffer with a copy of `bytes`.
    pub(crate) fn copy_from(bytes: &[u8]) -> ReadBuffer {
        ReadBuffer((!bytes.is_empty()).then(|| {
            Box::new(Held {
                bytes: bytes.to_vec(),
                used: 0,
            })
        }))
    }

    /// Takes the contents and leaves the buffer empty.
    #[inline]
    pub(crate) fn take(&mut self) -> ReadBuffer {
        ReadBuffer(unlikely(self.0.take()))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |held| &held.bytes[held.used..])
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        let held = self.0.as_mut();
        held.map_or(&mut [], |held| &mut held.bytes[held.used..])
    }

    /// Skips the first `count` bytes; frees the memory when none are left.
    pub(crate) fn advance(&mut self, count: usize) {
        if let Some(held) = &mut self.0 {
            held.used += count;
            if held.used >= held.bytes.len() {
                self.0 = None;
            } else if held.used > (2 * HELD_MAX).max(held.bytes.len() / 2) {
                // Otherwise one byte behind a searched body would keep megabytes that no limit
                // counts.
                *self = ReadBuffer::copy_from(&held.bytes[held.used..]);
            }
        }
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Some(held) if held.used == 0 => held.bytes.extend_from_slice(bytes),
            // A new allocation of the exact size, so that the memory of a burst is freed.
            Some(held) => {
                held.bytes = [&held.bytes[held.used..], bytes].concat();
                held.used = 0;
            }
            None => *self = ReadBuffer::copy_from(bytes),
        }
    }

    /// Appends another part of a head. Returns whether to parse the head again: only a line feed
    /// can complete it, so a head that arrives byte by byte is parsed once per line. It is also
    /// parsed when it reaches `head_max` bytes, to be rejected.
    pub(crate) fn append_to_head(&mut self, piece: &[u8], head_max: usize) -> bool {
        self.append(piece);
        self.len() >= head_max || memchr::memchr(b'\n', piece).is_some()
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes().len()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the bytes of memory that it takes.
    pub(crate) fn held_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |held| held.bytes.capacity())
    }
}

/// Bytes to parse a head from: a block from the kernel, or gathered from several receives.
pub(crate) enum Input {
    Gathered(ReadBuffer),
    Received(Segment),
}

impl Input {
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Input::Gathered(stash) => stash.bytes(),
            Input::Received(segment) => segment.bytes(),
        }
    }

    /// Returns the bytes after the first `used` ones; what was gathered is kept without a copy.
    pub(crate) fn into_rest<D: Driver>(
        self,
        used: usize,
        conns: &mut Connections<D>,
    ) -> ReadBuffer {
        match self {
            Input::Gathered(mut buffer) => {
                buffer.advance(used);
                buffer
            }
            Input::Received(segment) => {
                let rest = ReadBuffer::copy_from(&segment.bytes()[used..]);
                conns.give_back(segment);
                rest
            }
        }
    }

    /// Returns its block to the pool.
    pub(crate) fn give_back<D: Driver>(self, conns: &mut Connections<D>) {
        if let Input::Received(segment) = self {
            conns.give_back(segment);
        }
    }

    /// Rewrites the version of the head at `start` if it is HTTP/1.2 to 1.9, else returns false.
    #[cold]
    pub(crate) fn lower_version(&mut self, start: usize) -> bool {
        let bytes = match self {
            Input::Gathered(stash) => stash.bytes_mut(),
            Input::Received(segment) => segment.bytes_mut(),
        };
        http::lower_version(&mut bytes[start..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stash_gives_back_what_was_appended_and_not_used() {
        let mut stash = ReadBuffer::default();
        assert!(stash.is_empty() && stash.take().is_empty());
        stash.append(b"GET / ");
        stash.append(b"HTTP");
        assert_eq!((stash.len(), stash.is_empty()), (10, false));
        stash.advance(4);
        assert_eq!(stash.bytes(), b"/ HTTP");
        stash.append(b"/1.1");
        assert_eq!(stash.take().bytes(), b"/ HTTP/1.1");
        assert!(stash.is_empty());
        stash.append(b"");
        assert!(stash.is_empty(), "no bytes take no memory");
    }

    #[test]
    fn stash_used_up_frees_its_memory() {
        let mut stash = ReadBuffer::copy_from(b"ab");
        stash.advance(2);
        assert!(stash.is_empty());
    }

    #[test]
    fn stash_shrinks_to_what_is_left_when_more_comes() {
        let mut stash = ReadBuffer::copy_from(&[b'x'; 100_000]);
        stash.advance(99_000);
        stash.append(b"y");
        let capacity = stash.0.as_ref().map(|held| held.bytes.capacity());
        assert!(capacity.is_some_and(|bytes| bytes < 2000), "{capacity:?}");
    }

    #[test]
    fn head_in_pieces_is_read_again_for_each_line_only() {
        let mut stash = ReadBuffer::copy_from(b"GET ");
        assert!(!stash.append_to_head(b"/", 100));
        assert!(stash.append_to_head(b" HTTP/1.1\r\n", 100));
        assert!(!stash.append_to_head(b"Host", 100));
        assert!(stash.append_to_head(b"y", stash.len() + 1), "too long");
    }

    #[test]
    fn costs_a_connection_a_pointer() {
        assert_eq!(size_of::<ReadBuffer>(), size_of::<usize>());
    }

    #[test]
    fn short_rest_does_not_keep_the_memory_of_a_long_body() {
        let mut buffer = ReadBuffer::copy_from(&[&vec![0; 4 * HELD_MAX][..], b"GET"].concat());
        buffer.advance(4 * HELD_MAX);
        assert_eq!(buffer.bytes(), b"GET");
        assert!(buffer.0.unwrap().bytes.capacity() < HELD_MAX);
    }
}
