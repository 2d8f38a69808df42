//! A buffer of log lines that are written together.

use crate::access_log::line_buffer::LineBuffer;

/// Consecutive lines. The free space after them was initialised once and is not cleared again, so
/// reserving the maximum for each line is cheap.
pub struct Batch {
    bytes: Vec<u8>,
    used: usize,
    lines: u64,
}

impl Batch {
    /// Creates an empty batch with room for `bytes` bytes; it grows when a line needs more.
    #[must_use]
    pub fn new(bytes: usize) -> Batch {
        Batch {
            bytes: vec![0; bytes],
            used: 0,
            lines: 0,
        }
    }

    /// Appends the line that `write` writes, of at most `bytes_max` bytes.
    #[inline]
    pub fn add(&mut self, bytes_max: usize, write: impl FnOnce(&mut LineBuffer<'_>)) {
        let most = self.used + bytes_max;
        if self.bytes.len() < most {
            self.bytes.resize(most, 0);
        }
        let mut room = LineBuffer::new(&mut self.bytes[self.used..]);
        write(&mut room);
        self.used += room.length();
        self.lines += 1;
    }

    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.used]
    }

    #[must_use]
    pub fn lines(&self) -> u64 {
        self.lines
    }

    pub fn clear(&mut self) {
        self.used = 0;
        self.lines = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access_log::line_buffer::Put;

    #[test]
    fn lines_are_appended_and_clear_removes_all_of_them() {
        let mut batch = Batch::new(4);
        batch.add(3, |room| room.put(b"ab\n"));
        // This line needs more room than is left.
        batch.add(90, |room| room.put(b"c\n"));
        assert_eq!((batch.bytes(), batch.lines()), (&b"ab\nc\n"[..], 2));
        batch.clear();
        assert_eq!((batch.bytes(), batch.lines()), (&b""[..], 0));
        batch.add(2, |room| room.put(b"d\n"));
        assert_eq!((batch.bytes(), batch.lines()), (&b"d\n"[..], 1));
    }
}
