//! The buffered bytes of one body.
//!
//! New bytes join the `tail` in memory. When that is too long, its oldest blocks go to a file, from
//! which they are read back ahead of their use. So the order of the bytes is:
//!
//! ```text
//! loaded | unread part of the file | write in progress | tail
//! ```
//!
//! A response is read once, by [`BodyBuffer::pop`], and its file is a ring. A request may be sent
//! several times: it is read by [`BodyBuffer::unsent`], which leaves file and tail as they are.

pub(crate) mod space;

use rustix::io::Errno;
use weir_balance::backends::availability::ClientMark;
use weir_base::limits::{BODY_MEMORY_MAX, BUFFER_BYTES, FILE_BATCH_BYTES};
use weir_base::slab::Key;
use weir_runtime::buffers::{BufPool, Segment};
use weir_runtime::fs::buffer_files::{FileJob, FileOperation};

use self::space::{BufferStore, FileLease, MemoryLease, SpaceUsage};
use crate::transport::{HELD_MAX, SendQueue};

/// Whether a body may grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyGrowth {
    Permitted,
    /// Not until a write to its file has finished.
    AfterWrite,
    /// No, because there is no space.
    Denied,
}

/// A buffered body. It must end with [`BodyBuffer::release`].
pub(crate) struct BodyBuffer {
    /// The connection of the client.
    owner: Key,
    client: ClientMark,
    /// Blocks that were read back from the file.
    loaded: SendQueue,
    file: Option<BodyFile>,
    /// The size at which the file wraps around.
    ring_bytes: u64,
    pub(crate) tail: SendQueue,
    /// The first block of the tail that was not sent completely, and the bytes sent of it.
    sent: (usize, usize),
    memory: Option<MemoryLease>,
    /// True if it was counted as a body that found no space.
    was_denied: bool,
}

/// The file of a body. Positions count all bytes ever written, whether or not the file wraps.
struct BodyFile {
    lease: FileLease,
    /// The position up to which the file was read back.
    read: u64,
    written: u64,
    /// Number of bytes that are being read.
    reading: u64,
    /// Number of bytes that are being written.
    writing: u64,
    /// True after a failed write. What was written before can still be read.
    is_full: bool,
}

impl BodyBuffer {
    /// Creates the buffer for a body of which at most `limit` bytes and one receive are kept.
    pub(crate) fn new(owner: Key, client: ClientMark, limit: u64) -> BodyBuffer {
        BodyBuffer {
            owner,
            client,
            loaded: SendQueue::default(),
            file: None,
            ring_bytes: limit + BODY_MEMORY_MAX as u64,
            tail: SendQueue::default(),
            sent: (0, 0),
            memory: None,
            was_denied: false,
        }
    }

    /// Returns the number of bytes that were not popped.
    pub(crate) fn len(&self) -> u64 {
        (self.loaded.bytes() + self.tail.bytes()) as u64 + self.unread_in_file()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn unread_in_file(&self) -> u64 {
        let file = self.file.as_ref();
        file.map_or(0, |file| file.written + file.writing - file.read)
    }

    /// Appends a segment, or a copy of it if that saves a block.
    pub(crate) fn push(&mut self, segment: Segment, pool: &mut BufPool) {
        if segment.is_empty() || self.tail.merge(&segment) {
            pool.give(segment);
        } else {
            self.tail.push(segment);
        }
    }

    /// Starts a write to the file if one is due, and returns whether the body may grow.
    pub(crate) fn make_room(&mut self, store: &mut BufferStore, pool: &mut BufPool) -> BodyGrowth {
        self.count_memory(store);
        let held = self.tail.bytes();
        let has_memory = store.has_memory(self.client);
        let write_above = match (has_memory, &self.file) {
            // A body that is not buffered may take as much.
            (false, _) => HELD_MAX,
            (true, None) => BODY_MEMORY_MAX,
            (true, Some(_)) => FILE_BATCH_BYTES,
        };
        if held > write_above && !self.is_writing() {
            self.write(store, pool);
        }
        if self.is_writing() {
            return if has_memory && self.tail.bytes() <= BODY_MEMORY_MAX {
                BodyGrowth::Permitted
            } else {
                BodyGrowth::AfterWrite
            };
        }
        if has_memory || held <= HELD_MAX {
            return BodyGrowth::Permitted;
        }
        if !std::mem::replace(&mut self.was_denied, true) {
            store.count_full();
        }
        BodyGrowth::Denied
    }

    fn is_writing(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.writing > 0)
    }

    /// Starts to write the oldest blocks of the tail, if that is possible.
    fn write(&mut self, store: &mut BufferStore, pool: &mut BufPool) {
        let (written, size) = match &self.file {
            Some(file) if file.is_full => return,
            Some(file) => (file.written, file.lease.size()),
            None => (0, 0),
        };
        let offset = written % self.ring_bytes;
        let bytes = (self.tail.bytes().min(BODY_MEMORY_MAX + HELD_MAX) as u64)
            .min(self.ring_bytes - offset)
            .min(self.ring_bytes - self.unread_in_file());
        let new_size = size.max(offset + bytes);
        if bytes == 0 || !store.may_write(self.client, new_size - size) {
            return;
        }
        let file = self.file.get_or_insert_with(|| BodyFile {
            lease: store.new_file(self.client),
            read: 0,
            written: 0,
            reading: 0,
            writing: 0,
            is_full: false,
        });
        file.writing = bytes;
        file.lease.resize(new_size);
        store.submit(FileJob {
            owner: self.owner,
            file: file.lease.id(),
            operation: FileOperation::Write,
            offset,
            blocks: take_front(&mut self.tail, bytes as usize, pool),
            error: None,
        });
    }

    /// Starts to read the next part of the file, if few bytes are left of the last one.
    pub(crate) fn read_ahead(&mut self, store: &mut BufferStore, pool: &mut BufPool) {
        if let Some(file) = self.file.as_mut().filter(|file| file.reading == 0) {
            let batch = if store.has_memory(self.client) {
                FILE_BATCH_BYTES
            } else {
                HELD_MAX
            };
            let offset = file.read % self.ring_bytes;
            let bytes = (file.written - file.read)
                .min(self.ring_bytes - offset)
                .min(batch as u64);
            if bytes > 0 && self.loaded.bytes() < batch {
                file.reading = bytes;
                store.submit(FileJob {
                    owner: self.owner,
                    file: file.lease.id(),
                    operation: FileOperation::Read,
                    offset,
                    blocks: blocks_for(bytes as usize, pool),
                    error: None,
                });
            }
        }
        self.count_memory(store);
    }

    /// Reports whether a job is about the file of this body.
    pub(crate) fn owns(&self, job: &FileJob) -> bool {
        self.file
            .as_ref()
            .is_some_and(|file| file.lease.id() == job.file)
    }

    /// Takes back one of its jobs. The blocks of a failed write return to the tail.
    ///
    /// # Errors
    /// If the file could not be read, so that a part of the body is lost.
    pub(crate) fn job_finished(
        &mut self,
        job: FileJob,
        store: &mut BufferStore,
        pool: &mut BufPool,
    ) -> Result<(), Errno> {
        let mut blocks = job.blocks.into_iter();
        let mut result = Ok(());
        if let Some(file) = &mut self.file {
            match (job.operation, job.error) {
                (FileOperation::Write, None) => file.written += std::mem::take(&mut file.writing),
                (FileOperation::Write, Some(_)) => {
                    file.lease.resize(file.lease.size().min(file.written));
                    file.writing = 0;
                    file.is_full = true;
                    (blocks.by_ref().rev()).for_each(|block| self.tail.push_front(block));
                }
                (FileOperation::Read, None) if job.offset == file.read % self.ring_bytes => {
                    file.read += std::mem::take(&mut file.reading);
                    blocks.by_ref().for_each(|block| self.loaded.push(block));
                }
                // The body was rewound meanwhile.
                (FileOperation::Read, None) => file.reading = 0,
                (FileOperation::Read, Some(error)) => result = Err(error),
            }
        }
        blocks.for_each(|block| pool.give(block));
        self.count_memory(store);
        result
    }

    /// Removes the next block; returns `None` if there is none, or if it is still in the file.
    pub(crate) fn pop(&mut self) -> Option<Segment> {
        if self.loaded.is_empty() && self.unread_in_file() == 0 {
            self.tail.pop()
        } else {
            self.loaded.pop()
        }
    }

    /// Returns the next bytes that were not sent, as far as they are in memory.
    pub(crate) fn unsent(&self) -> impl Iterator<Item = &[u8]> {
        let (first, mut skipped) = self.sent;
        let is_reached = self.unread_in_file() == 0;
        let blocks = self.tail.segments(first).take_while(move |_| is_reached);
        let tail = blocks.map(move |block| &block.bytes()[std::mem::take(&mut skipped)..]);
        let loaded = self.loaded.segments(0).map(Segment::bytes);
        loaded.chain(tail).filter(|bytes| !bytes.is_empty())
    }

    /// Reports whether all bytes were sent.
    pub(crate) fn is_sent(&self) -> bool {
        self.unread_in_file() == 0 && self.unsent().next().is_none()
    }

    /// Records that `count` of the [`BodyBuffer::unsent`] bytes were sent.
    pub(crate) fn advance(&mut self, mut count: usize, pool: &mut BufPool) {
        while let Some(mut block) = self.loaded.pop() {
            if count < block.len() {
                block.advance(count);
                return self.loaded.push_front(block);
            }
            count -= block.len();
            pool.give(block);
        }
        let (first, skipped) = &mut self.sent;
        *skipped += count;
        // The position stays in the last block, which may still grow.
        for block in self.tail.segments(*first) {
            if *skipped <= block.len() {
                break;
            }
            *skipped -= block.len();
            *first += 1;
        }
    }

    /// Makes all bytes unsent again.
    pub(crate) fn rewind(&mut self, pool: &mut BufPool) {
        std::mem::take(&mut self.loaded).release(pool);
        self.sent = (0, 0);
        if let Some(file) = &mut self.file {
            file.read = 0;
        }
    }

    /// Updates the memory that is counted for it.
    pub(crate) fn count_memory(&mut self, store: &BufferStore) {
        let blocks = self.loaded.segment_count() + self.tail.segment_count();
        let in_jobs = self
            .file
            .as_ref()
            .map_or(0, |file| file.reading + file.writing);
        let memory = (blocks * BUFFER_BYTES) as u64 + in_jobs;
        self.memory
            .get_or_insert_with(|| store.lease(self.client))
            .resize(memory);
    }

    /// Returns the space that is counted for it; `None` if it has never held a byte.
    pub(crate) fn usage(&self) -> Option<SpaceUsage> {
        let file = self.file.as_ref().map_or(0, |file| file.lease.size());
        Some(self.memory.as_ref()?.usage(file))
    }

    /// Frees its blocks and its file.
    pub(crate) fn release(self, pool: &mut BufPool) {
        self.loaded.release(pool);
        self.tail.release(pool);
    }

    /// Returns the bytes of memory that releasing it frees. Its jobs keep their blocks.
    pub(crate) fn held_bytes(&self) -> usize {
        self.loaded.held_bytes() + self.tail.held_bytes()
    }
}

/// Removes exactly `bytes` from the front of `queue`.
fn take_front(queue: &mut SendQueue, mut bytes: usize, pool: &mut BufPool) -> Vec<Segment> {
    let mut blocks = Vec::new();
    while bytes > 0
        && let Some(mut block) = queue.pop()
    {
        if block.len() > bytes {
            let mut rest = pool.empty();
            rest.append(&block.bytes()[bytes..]);
            queue.push_front(rest);
            block.truncate(bytes);
        }
        bytes -= block.len();
        blocks.push(block);
    }
    blocks
}

/// Returns blocks whose lengths add up to `bytes`, for a read to overwrite.
fn blocks_for(bytes: usize, pool: &mut BufPool) -> Vec<Segment> {
    let starts = (0..bytes).step_by(BUFFER_BYTES);
    let blocks = starts.map(|start| {
        let mut block = pool.empty();
        block.fill(&mut |_| BUFFER_BYTES.min(bytes - start));
        block
    });
    blocks.collect()
}
