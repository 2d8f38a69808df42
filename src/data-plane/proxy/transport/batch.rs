//! Batches: several blocks of a long body in one system call.
//!
//! Most of the kernel's work is for each call and packet, not for each byte. So after a full block,
//! the following ones are received at once, as many as their target has room for. The send of such
//! a block is *delayed* until the input at hand has been handled, and then takes along all that was
//! queued behind it. Nothing waits for bytes that have yet to arrive.
//!
//! A delayed send counts as pending, like one that the driver has not submitted yet, and ends with
//! the same events. The driver still does all waiting: it gets what the kernel cannot take at once.

use std::collections::VecDeque;
use std::io::{IoSlice, IoSliceMut};
use std::os::fd::AsRawFd;
use std::{array, iter, mem};

use rustix::io::Errno;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_runtime::buffers::Segment;
use weir_runtime::driver::{Completion, Driver, Event};

use super::conn::{Conn, ConnState, Transport, WATCHED};
use super::tls::TlsProgress;
use super::{Connections, Role};

/// Maximum number of bytes that follow the first block of a batch. With their headers, seven blocks
/// fit into two of the kernel's packets of 64 KiB, and they stay in the cache between the calls.
pub(crate) const BATCH_REST_MAX: usize = 6 * BUFFER_BYTES;

/// Maximum number of segments in one send. Not all of them are full.
pub(super) const SEGMENTS_MAX: usize = 10;

/// The batches that a worker is receiving and sending.
#[derive(Default)]
pub(crate) struct Batches {
    /// The first segment of each delayed send.
    delayed: VecDeque<(Key, Segment)>,
    /// The connection whose batch has just been sent. Its next send goes to the driver, or else a
    /// client that pipelines could get any number of long responses in one iteration.
    last_sent: Option<Key>,
    /// The connection from which `blocks` were received.
    source: Option<Key>,
    blocks: VecDeque<Segment>,
    /// Memory for received records. A record that spans two blocks would have to be copied.
    records: Vec<u8>,
}

/// The result of [`Connections::receive_batch`].
pub(crate) enum ReceivedBatch {
    /// [`Batches::next_block`] returns this many blocks.
    Plain(usize),
    Records(TlsProgress),
}

/// The result of [`Connections::send_batch`].
pub(crate) struct SentBatch {
    pub(crate) key: Key,
    /// Number of plain bytes that no completion reports, because their segments were freed.
    pub(crate) unreported: usize,
    /// The end of the send; `None` if the driver has taken it over.
    pub(crate) completion: Option<Event>,
}

impl Batches {
    pub(crate) fn next_block(&mut self) -> Option<Segment> {
        let block = self.blocks.pop_front();
        if self.blocks.is_empty() {
            self.source = None;
        }
        block
    }

    /// Whether further blocks of this connection follow. The driver has no receive for it then.
    pub(crate) fn has_blocks(&self, key: Key) -> bool {
        self.source == Some(key)
    }

    /// Records that the result of [`Connections::send_batch`] has been handled.
    pub(crate) fn end_send(&mut self) {
        self.last_sent = None;
    }

    pub(super) fn has_just_sent(&self, key: Key) -> bool {
        self.last_sent == Some(key)
    }

    #[inline]
    pub(super) fn has_sends(&self) -> bool {
        !self.delayed.is_empty()
    }

    /// Whether this connection has one of the sends that were delayed last. If it is missed, its
    /// batch is only shorter.
    pub(super) fn is_collecting(&self, key: Key) -> bool {
        const SEARCHED_MAX: usize = 16;
        let mut recent = self.delayed.iter().rev().take(SEARCHED_MAX);
        recent.any(|(delayed, _)| *delayed == key)
    }
}

/// Whether the send of `segment` is to be delayed, because more is likely to follow at once.
#[inline(always)]
pub(super) fn begins_batch(conn: &Conn, segment: &Segment, completion: Completion) -> bool {
    let expects_more = match completion {
        Completion::AtOnce => segment.len() >= BUFFER_BYTES / 2 || !conn.out.is_empty(),
        Completion::Deferred => segment.room() == 0,
    };
    // The first segment for a backend is sent alone: it may be kept, or go to another backend.
    expects_more
        && conn.established
        && conn.transport.socket().is_some()
        && !matches!(&conn.role, Role::Upstream(upstream) if upstream.untouched)
}

impl<D: Driver> Connections<D> {
    /// Returns how many more bytes a batch may bring for `target`.
    pub(crate) fn room_for_batch(&self, target: Key) -> usize {
        self.conns.find(target).map_or(0, |conn| {
            let most = match &conn.transport {
                Transport::Stream(stream) => self.stream_share(stream.parent()),
                _ => usize::MAX,
            };
            let most = most.saturating_sub(BUFFER_BYTES).min(BATCH_REST_MAX);
            most.saturating_sub(conn.waiting_bytes())
        })
    }

    /// Whether a connection is read from a socket, and has no pending receive.
    pub(crate) fn can_receive_batch(&self, key: Key) -> bool {
        self.conns.find(key).is_some_and(|conn| {
            conn.state == ConnState::Open
                && conn.established
                && conn.wants_input
                && !conn.ops.receiving
                && !conn.ended
                && conn.transport.socket().is_some()
        })
    }

    /// Receives what has arrived, up to `count` blocks.
    ///
    /// # Errors
    /// The error of the connection, which the kernel reports only once. The end of the input is
    /// left to the next receive.
    pub(crate) fn receive_batch(&mut self, key: Key, count: usize) -> Result<ReceivedBatch, Errno> {
        let conn = self.conns.at_mut(key).ok_or(Errno::BADF)?;
        // A multishot receive would take the next batch block by block.
        conn.single_shots = conn.single_shots.max(WATCHED);
        let socket = conn.transport.socket().ok_or(Errno::BADF)?;
        if matches!(conn.transport, Transport::Tls(_)) {
            self.batches.records.resize(BATCH_REST_MAX, 0);
            let room = IoSliceMut::new(&mut self.batches.records[..count * BUFFER_BYTES]);
            let length = self.driver.receive_now(socket, &mut [room])?;
            let mut records = mem::take(&mut self.batches.records);
            let progress = self.expect_tls(key).process(&mut records[..length]);
            self.batches.records = records;
            return Ok(ReceivedBatch::Records(progress));
        }
        let blocks = &mut self.batches.blocks;
        blocks.resize_with(count, || self.driver.buffers().empty_with_head_room());
        let mut rooms = blocks.iter_mut().map(Segment::room_mut);
        let mut slices: [_; BATCH_REST_MAX / BUFFER_BYTES] =
            array::from_fn(|_| IoSliceMut::new(rooms.next().unwrap_or_default()));
        let result = self.driver.receive_now(socket, &mut slices[..count]);
        let mut left = result.unwrap_or(0);
        for unused in blocks.drain(left.div_ceil(BUFFER_BYTES)..).rev() {
            self.driver.buffers().give(unused);
        }
        for block in blocks.iter_mut() {
            left -= block.fill(&mut |room| room.len().min(left));
        }
        self.batches.source = (!blocks.is_empty()).then_some(key);
        result.map(|_| ReceivedBatch::Plain(blocks.len()))
    }

    #[inline(never)]
    pub(super) fn delay_send(&mut self, key: Key, segment: Segment) {
        let Some(conn) = self.conns.at_mut(key) else {
            return self.give_back(segment);
        };
        let first = if matches!(conn.transport, Transport::Tls(_)) {
            self.expect_tls(key).begin_batch(segment)
        } else {
            conn.ops.sending = true;
            Some(segment)
        };
        self.batches.delayed.extend(first.map(|first| (key, first)));
    }

    /// Carries out the next delayed send.
    pub(crate) fn send_batch(&mut self) -> Option<SentBatch> {
        let (key, mut segment) = self.batches.delayed.pop_front()?;
        let mut batch = SentBatch {
            key,
            unreported: self.tls_conn(key).map_or(0, |mut tls| tls.complete_batch()),
            completion: None,
        };
        // A connection keeps its entry and its socket while a send is pending.
        let conn = self.conns.at_mut(key)?;
        let is_plain = matches!(conn.transport, Transport::Socket(_));
        let is_over = conn.state.is_over();
        let (socket, queue) = conn.output()?;
        let result = if is_over || queue.segment_count() == 0 {
            Err(Errno::AGAIN)
        } else {
            let mut segments = iter::once(&segment).chain(queue.segments(0));
            let slices: [_; SEGMENTS_MAX] =
                array::from_fn(|_| IoSlice::new(segments.next().map_or(&[], Segment::bytes)));
            self.driver.send_now(socket, &slices)
        };
        match result {
            Ok(mut count) => {
                // The completion is that of the segment in which the send has ended.
                while count > segment.len()
                    && let Some(next) = queue.pop()
                {
                    count -= segment.len();
                    if is_plain {
                        batch.unreported += segment.len();
                    }
                    self.driver.buffers().give(mem::replace(&mut segment, next));
                }
                batch.completion = Some(Event::Sent {
                    key,
                    segment,
                    count,
                });
            }
            Err(Errno::AGAIN) => {
                self.driver
                    .send(key, socket.as_raw_fd(), segment, Completion::AtOnce);
                if is_over {
                    // The first cancel has found no send.
                    self.driver.cancel_send(key);
                }
            }
            Err(error) => {
                batch.completion = Some(Event::SendFailed {
                    key,
                    segment,
                    error,
                })
            }
        }
        self.batches.last_sent = Some(key);
        Some(batch)
    }
}
