#![allow(unsafe_code)]
//! Data buffers, whose ownership moves between the kernel and the data plane.
//!
//! A [`Buf`] is a unique handle on one block. Its owner may read and write the block; while an
//! operation is pending, the driver owns it, so no other code can. The block's address never
//! changes, as the kernel requires. Dropping a handle frees the block; returning it to the
//! [`BufPool`] keeps it hot: the free list is a stack, so the most recently used block, which is
//! still in the cache, is handed out first.
//!
//! Every block begins with head room that receives do not touch. A message head that grows when it
//! is rewritten is placed there, right before its body, and both leave in one send.

use std::ptr::NonNull;

use weir_base::cold::unlikely;
use weir_base::limits::BUFFER_BYTES;

/// Number of bytes kept free before received data.
pub(crate) const HEAD_ROOM: usize = 512;

/// Size of a block in bytes: head room and data. The odd size keeps neighbouring blocks from
/// starting in the same cache sets.
const BLOCK_BYTES: usize = HEAD_ROOM + BUFFER_BYTES;

/// Maximum number of free blocks that a pool keeps; further ones are freed.
const POOL_KEEP: usize = 512;

/// A unique handle on one block of memory.
pub struct Buf(NonNull<[u8; BLOCK_BYTES]>);

impl Buf {
    fn new() -> Buf {
        let block: Box<[u8; BLOCK_BYTES]> = vec![0_u8; BLOCK_BYTES]
            .into_boxed_slice()
            .try_into()
            .expect("the length is BLOCK_BYTES");
        Buf(NonNull::from(Box::leak(block)))
    }

    /// Returns the address of the block, for kernel operations.
    pub(super) fn address(&self) -> *mut u8 {
        self.0.as_ptr().cast()
    }

    #[inline]
    #[must_use]
    fn block(&self) -> &[u8] {
        // SAFETY: the pointer comes from a leaked Box that only this handle's Drop frees; the
        // handle is unique and moved to the driver while the kernel may write to the block, so
        // no write happens during this borrow.
        unsafe { &self.0.as_ref()[..] }
    }

    #[inline]
    pub(crate) fn block_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `block`; `&mut self` makes the borrow exclusive.
        unsafe { &mut self.0.as_mut()[..] }
    }
}

impl Drop for Buf {
    fn drop(&mut self) {
        // SAFETY: the pointer comes from `Box::leak` in `new` and is freed only here, once,
        // because the handle is neither Copy nor Clone.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

// SAFETY: a Buf is plain memory with one owner; nothing in it is tied to a thread.
unsafe impl Send for Buf {}

/// A range of bytes in a block.
///
/// It consists of two words, which Rust passes in registers. With a third field every step would
/// copy it through memory as a whole, and wait for the field that was written last.
pub struct Segment {
    buf: Buf,
    span: PackedRange,
}

/// The range `start..end` in one word.
#[derive(Clone, Copy)]
struct PackedRange(u64);

impl PackedRange {
    fn new(start: usize, end: usize) -> PackedRange {
        PackedRange(start as u64 | (end as u64) << 32)
    }

    fn start(self) -> usize {
        self.0 as u32 as usize
    }

    fn end(self) -> usize {
        (self.0 >> 32) as usize
    }
}

impl Segment {
    /// Creates the segment of `length` bytes that the kernel received behind the head room.
    pub(super) fn received(buf: Buf, length: usize) -> Segment {
        let span = PackedRange::new(HEAD_ROOM, HEAD_ROOM + length.min(BUFFER_BYTES));
        Segment { buf, span }
    }

    #[inline]
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.buf.block()[self.span.start()..self.span.end()]
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buf.block_mut()[self.span.start()..self.span.end()]
    }

    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.span.end() - self.span.start()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Drops the first `count` bytes.
    #[inline]
    pub fn advance(&mut self, count: usize) {
        let start = self.span.start();
        let end = self.span.end();
        self.span = PackedRange::new((start + count).min(end), end);
    }

    /// Keeps only the first `count` bytes.
    #[inline]
    pub fn truncate(&mut self, count: usize) {
        let start = self.span.start();
        let end = self.span.end();
        self.span = PackedRange::new(start, end.min(start + count));
    }

    /// Places `head` right before the bytes; returns false if there is no room for it.
    #[must_use]
    pub fn prepend(&mut self, head: &[u8]) -> bool {
        let behind = self.span.start();
        let Some(start) = behind.checked_sub(head.len()) else {
            return false;
        };
        self.buf.block_mut()[start..behind].copy_from_slice(head);
        self.span = PackedRange::new(start, self.span.end());
        true
    }

    /// Appends as much of `bytes` as fits; returns the number of bytes appended.
    #[inline]
    pub fn append(&mut self, bytes: &[u8]) -> usize {
        let end = self.span.end();
        let count = bytes.len().min(self.room());
        self.buf.block_mut()[end..end + count].copy_from_slice(&bytes[..count]);
        self.span = PackedRange::new(self.span.start(), end + count);
        count
    }

    /// Lets `write` append bytes; returns how many it has written.
    pub fn fill(&mut self, write: &mut dyn FnMut(&mut [u8]) -> usize) -> usize {
        let end = self.span.end();
        let count = write(&mut self.buf.block_mut()[end..]).min(BLOCK_BYTES - end);
        self.span = PackedRange::new(self.span.start(), end + count);
        count
    }

    /// Returns the number of bytes that can be appended.
    #[must_use]
    pub fn room(&self) -> usize {
        BLOCK_BYTES - self.span.end()
    }

    /// Returns the memory behind the bytes. [`Segment::fill`] appends what was written there.
    pub fn room_mut(&mut self) -> &mut [u8] {
        &mut self.buf.block_mut()[self.span.end()..]
    }

    pub(super) fn start_address(&self) -> *const u8 {
        self.bytes().as_ptr()
    }
}

/// Minimum number of freed blocks (4 MB) for which the allocator is asked to return memory to the
/// system.
const BURST: usize = 256;

/// A stack of free blocks.
///
/// Nearly all that a worker keeps for its clients has been in a block. So the pool also counts the
/// blocks that it hands out against an *allowance*, after which the worker measures its memory.
#[derive(Default)]
pub struct BufPool {
    free: Vec<Buf>,
    out: usize,
    /// Number of blocks freed since the last burst ended.
    freed: usize,
    /// The bytes of the current allowance, if there is one.
    allowance: Option<u64>,
    /// The bytes that were counted against it.
    charged: u64,
}

impl BufPool {
    /// Returns the most recently used free block, or a new one.
    #[inline]
    pub(super) fn take(&mut self) -> Buf {
        self.out += 1;
        self.charge(BLOCK_BYTES);
        self.free.pop().unwrap_or_else(Buf::new)
    }

    /// Returns a block to post to the kernel: it counts as handed out only when data arrives in it.
    pub(super) fn take_to_post(&mut self) -> Buf {
        self.free.pop().unwrap_or_else(Buf::new)
    }

    /// Counts a posted block that came back with data as handed out.
    pub(super) fn count_received(&mut self) {
        self.out += 1;
        self.charge(BLOCK_BYTES);
    }

    /// Returns an empty segment to append to.
    #[inline]
    pub fn empty(&mut self) -> Segment {
        Segment {
            buf: self.take(),
            span: PackedRange::new(0, 0),
        }
    }

    /// Returns an empty segment to append to. Like a received segment, it has room for a head
    /// before the data.
    pub fn empty_with_head_room(&mut self) -> Segment {
        Segment {
            buf: self.take(),
            span: PackedRange::new(HEAD_ROOM, HEAD_ROOM),
        }
    }

    /// Returns a segment's block to the pool. Not inlined: most callers rarely reach this call, and
    /// its code would take cache space from theirs.
    #[inline(never)]
    pub fn give(&mut self, segment: Segment) {
        self.give_buf(segment.buf);
    }

    #[inline]
    pub(super) fn give_buf(&mut self, buf: Buf) {
        self.out -= 1;
        if unlikely(self.free.len() >= POOL_KEEP) {
            self.freed += 1;
            return drop(buf);
        }
        self.free.push(buf);
    }

    /// Returns the number of blocks handed out and not given back yet.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.out
    }

    /// Frees half of the spare blocks; called periodically, so that the memory of a burst is freed.
    /// Returns whether a burst has ended: many blocks were freed and none is in use or spare.
    pub fn trim(&mut self) -> bool {
        let kept = self.free.len() / 2;
        self.freed += self.free.len() - kept;
        self.free.truncate(kept);
        let is_over = self.freed >= BURST && kept + self.out == 0;
        if is_over {
            self.freed = 0;
        }
        is_over
    }

    /// Frees all spare blocks.
    pub fn clear(&mut self) {
        self.freed += self.free.len();
        self.free.clear();
    }

    /// Begins a new allowance of this many bytes, or none.
    pub fn renew_allowance(&mut self, bytes: Option<u64>) {
        self.allowance = bytes;
        self.charged = 0;
    }

    /// Lowers the current allowance to `bytes`, if it is larger.
    pub fn limit_allowance(&mut self, bytes: u64) {
        self.allowance = Some(self.allowance.map_or(bytes, |current| current.min(bytes)));
    }

    /// Counts memory against the allowance. Blocks are counted by the pool itself.
    #[inline(always)]
    pub fn charge(&mut self, bytes: usize) {
        self.charged += bytes as u64;
    }

    /// Reports whether the allowance is used up.
    #[inline(always)]
    #[must_use]
    pub fn is_allowance_used(&self) -> bool {
        self.allowance.is_some_and(|bytes| self.charged >= bytes)
    }

    /// Returns the number of blocks that fit into one allowance.
    pub(super) fn allowed_blocks(&self) -> Option<u64> {
        self.allowance.map(|bytes| bytes / BLOCK_BYTES as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_is_placed_before_the_body_without_moving_it() {
        let mut pool = BufPool::default();
        let mut buf = pool.take();
        buf.block_mut()[HEAD_ROOM..HEAD_ROOM + 7].copy_from_slice(b"oldbody");
        let mut segment = Segment::received(buf, 7);
        segment.advance(3);
        assert!(segment.prepend(b"a longer head, "));
        assert_eq!(segment.bytes(), b"a longer head, body");
        assert!(!segment.prepend(&[b'x'; HEAD_ROOM + 1]));
        pool.give(segment);
        assert_eq!(pool.outstanding(), 0);
    }

    #[test]
    fn trim_reports_the_end_of_a_burst_once() {
        let mut pool = BufPool::default();
        let mut burst = |count: usize| {
            let taken: Vec<_> = (0..count).map(|_| pool.empty()).collect();
            assert!(!pool.trim(), "blocks are in use");
            taken.into_iter().for_each(|segment| pool.give(segment));
            (0..20).filter(|_| pool.trim()).count()
        };
        assert_eq!(burst(POOL_KEEP + 100), 1);
        assert_eq!(burst(BURST / 2), 0);
        assert_eq!(burst(BURST / 2), 1);
    }

    #[test]
    fn append_stops_at_the_end_of_the_block() {
        let mut pool = BufPool::default();
        let mut segment = pool.empty();
        assert_eq!(segment.append(&vec![1; BLOCK_BYTES + 5]), BLOCK_BYTES);
        assert_eq!(segment.room(), 0);
        assert_eq!(segment.append(b"x"), 0);
    }
}
