//! A request whose body is received before it gets a backend (`request_buffering`). Every attempt
//! gets it from its first byte.

use std::io::IoSlice;

use rustix::io::Errno;
use weir_balance::backends::availability::ClientMark;
use weir_base::slab::Key;
use weir_http::{Body, BodyFraming};
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;
use weir_runtime::fs::buffer_files::FileJob;

use crate::transport::spool::space::SpaceUsage;
use crate::transport::spool::{BodyBuffer, BodyGrowth};
use crate::transport::{Connections, Roles};
use crate::upstreams::Upstreams;

/// Maximum number of blocks in one system call, after which other connections are served.
const BLOCKS_AT_ONCE: usize = 32;

/// A request with the part of its body that has arrived.
pub(crate) struct BufferedRequest {
    /// The head as backends get it.
    head: Vec<u8>,
    body: BodyBuffer,
    /// The body framing that the head must declare, once it is known.
    framing: Option<BufferedFraming>,
    /// The length of the body at which a backend is chosen in any case.
    limit: u64,
    /// True if the body may not grow until a write to its file has finished.
    waits_for_file: bool,
    /// The connection to which it is being sent; `None` until the next attempt.
    upstream: Option<Key>,
}

/// The framing with which backends get a buffered body.
#[derive(Clone, Copy)]
pub(crate) enum BufferedFraming {
    /// The client has declared the length.
    Declared,
    /// A chunked body is complete, and has this length.
    Length(u64),
    /// This many bytes of a chunked body are here, and become its first chunk.
    FirstChunk(u64),
}

impl BufferedRequest {
    /// Creates a request of whose body about `limit` bytes are buffered.
    pub(crate) fn new(head: Vec<u8>, client: Key, mark: ClientMark, limit: u64) -> BufferedRequest {
        BufferedRequest {
            head,
            body: BodyBuffer::new(client, mark, limit),
            framing: None,
            limit,
            waits_for_file: false,
            upstream: None,
        }
    }

    /// Returns the framing of the body; `None` while it is still being buffered.
    pub(crate) fn framing(&self) -> Option<BufferedFraming> {
        self.framing
    }

    pub(crate) fn take_head(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.head)
    }

    pub(crate) fn set_head(&mut self, head: Vec<u8>) {
        self.head = head;
    }

    /// Reports whether an attempt has got all that is here.
    pub(super) fn is_sent(&self) -> bool {
        self.upstream.is_some() && self.body.is_sent()
    }

    pub(super) fn push<D: Driver>(&mut self, conns: &mut Connections<D>, content: Segment) {
        self.body.push(content, conns.driver.buffers());
    }

    pub(super) fn extend<D: Driver>(&mut self, conns: &mut Connections<D>, content: &[u8]) {
        self.body.tail.extend(content, conns.driver.buffers());
    }

    /// Starts a write to the file if one is due, and returns whether the body may grow.
    pub(crate) fn make_room<D: Driver>(&mut self, conns: &mut Connections<D>) -> BodyGrowth {
        if self.body.len() >= self.limit {
            return BodyGrowth::Denied;
        }
        let growth = self
            .body
            .make_room(&mut conns.store, conns.driver.buffers());
        self.waits_for_file = growth == BodyGrowth::AfterWrite;
        growth
    }

    /// Returns the space that its body takes; `None` while that is empty.
    pub(crate) fn usage(&self) -> Option<SpaceUsage> {
        if self.body.is_empty() {
            return None;
        }
        self.body.usage()
    }

    pub(super) fn waits_for_file(&self) -> bool {
        self.waits_for_file
    }

    /// Ends the buffering, and decides the framing of the body that `source` reads.
    pub(super) fn seal<D: Driver>(&mut self, conns: &mut Connections<D>, source: &mut Body) {
        let length = self.body.len();
        self.framing = Some(if source.remaining().is_some() {
            BufferedFraming::Declared
        } else if source.is_done() {
            BufferedFraming::Length(length)
        } else {
            // The chunk is not empty, or the body would have found space.
            source.set_output(BodyFraming::Chunked);
            self.extend(conns, b"\r\n");
            BufferedFraming::FirstChunk(length)
        });
        self.body.count_memory(&conns.store);
    }

    /// Makes the next attempt get the request from its beginning.
    pub(super) fn rewind<D: Driver>(&mut self, conns: &mut Connections<D>) {
        self.body.rewind(conns.driver.buffers());
        self.upstream = None;
    }

    /// Sends the head to `upstream`, which then gets the body.
    pub(super) fn begin_sending<D: Driver>(&mut self, conns: &mut Connections<D>, upstream: Key) {
        self.upstream = Some(upstream);
        conns.send_bytes(upstream, &self.head);
    }

    /// Sends the next part if the backend has taken the one before. A request that is not being
    /// sent yet goes to `selected`. Returns whether the backend has got all that it will get.
    pub(super) fn send<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        upstreams: &Upstreams,
        selected: Option<Key>,
    ) -> bool {
        if let (None, Some(upstream)) = (self.upstream, selected) {
            self.begin_sending(conns, upstream);
        }
        let Some(upstream) = self.upstream else {
            return false;
        };
        if conns.find_role(upstream).is_none() || conns.is_finished(upstream) {
            return true;
        }
        if conns.is_flushed(upstream) {
            self.send_part(conns, upstreams, upstream);
        }
        self.body
            .read_ahead(&mut conns.store, conns.driver.buffers());
        self.body.is_sent()
    }

    /// Sends as much as a plain socket takes at once, which needs no copy. Then queues a copy of
    /// one more block, whose completion shows when the backend takes more.
    fn send_part<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        upstreams: &Upstreams,
        upstream: Key,
    ) {
        let blocks = self.body.unsent().take(BLOCKS_AT_ONCE);
        let slices: Vec<_> = blocks.map(IoSlice::new).collect();
        let sent = conns.send_now(upstream, &slices);
        let slot = conns.upstream(upstream).map(|upstream| upstream.slot);
        if let Some(stats) = slot.and_then(|slot| upstreams.stats(slot)) {
            stats.bytes_sent.add(sent as u64);
        }
        self.body.advance(sent, conns.driver.buffers());
        let block = self.body.unsent().next().unwrap_or_default();
        conns.send_bytes(upstream, block);
        self.body.advance(block.len(), conns.driver.buffers());
    }

    /// Reports whether a job is about the file of this request.
    pub(crate) fn owns(&self, job: &FileJob) -> bool {
        self.body.owns(job)
    }

    /// Takes back one of its jobs.
    ///
    /// # Errors
    /// If the file could not be read, so that a part of the body is lost.
    pub(crate) fn job_finished<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        job: FileJob,
    ) -> Result<(), Errno> {
        self.body
            .job_finished(job, &mut conns.store, conns.driver.buffers())
    }

    /// Frees its blocks and its file.
    #[cold]
    pub(super) fn release<D: Driver>(self, conns: &mut Connections<D>) {
        self.body.release(conns.driver.buffers());
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.head.capacity() + self.body.held_bytes()
    }
}
