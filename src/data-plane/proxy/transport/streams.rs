//! Connections over streams of an HTTP/2 or HTTP/3 connection.
//!
//! A stream is a connection without a socket: it has a place in the slab and a role, and receives
//! and sends HTTP/1.1. Its *parent* (`http2.rs`, `quic.rs`) sends and receives the frames. So
//! the code that uses connections treats all clients and backends like those with HTTP/1.1.
//!
//! Streams cause the same kind of events as sockets. A worker handles them after the events of the
//! driver.
//!
//! Memory is bounded. The window of a stream limits the received bytes that its role has not taken.
//! The bytes that wait to be sent over a parent share a limit; beyond it, reading from their
//! sources pauses. A short response that waits for its window holds no block.

use std::collections::VecDeque;

use rustix::io::Errno;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_http::Version;
use weir_http::h2::{StreamId, WindowPool};
use weir_runtime::buffers::{BufPool, Segment};
use weir_runtime::driver::{Driver, Event};

use super::Connections;
use super::conn::{Conn, ConnState, PendingOps, Transport};
use super::role::Role;
use super::send_queue::SendQueue;

/// Number of bytes that may wait for all streams of a parent together before reading from their
/// sources pauses.
const SHARED_MAX: usize = 512 * 1024;

/// The error of a stream to a backend that has certainly not processed the request. The kernel
/// reports no such error for a socket.
pub(crate) const REFUSED: Errno = Errno::NOSR;

/// The error of a stream to a backend that does not speak HTTP/2.
pub(crate) const NOT_HTTP2: Errno = Errno::PROTONOSUPPORT;

/// The error of a stream that has ended because one side has violated HTTP/2.
pub(crate) const VIOLATION: Errno = Errno::ILSEQ;

/// Maximum number of remaining bytes of a response that are copied when its window is closed, so
/// that its block becomes free. The copies for all streams of a client fit into the memory that
/// these streams share.
const REST_MAX: usize = BUFFER_BYTES / 4;

/// The data being sent on a stream.
pub(super) enum Sending {
    /// A segment, and how many of its bytes are already in frames.
    Segment(Segment, usize),
    /// The rest of a segment whose block was given back.
    Rest(Vec<u8>),
}

impl Sending {
    /// Returns the bytes that are not in frames yet.
    pub(super) fn unsent(&self) -> &[u8] {
        match self {
            Sending::Segment(segment, sent) => &segment.bytes()[*sent..],
            Sending::Rest(bytes) => bytes,
        }
    }

    /// Records that the next `count` bytes are in frames.
    pub(super) fn advance(&mut self, count: usize) {
        match self {
            Sending::Segment(_, sent) => *sent += count,
            Sending::Rest(bytes) => drop(bytes.drain(..count)),
        }
    }

    /// Whether its block is full enough to be passed on instead of a copy.
    pub(super) fn is_long(&self) -> bool {
        matches!(self, Sending::Segment(..)) && self.unsent().len() >= BUFFER_BYTES / 2
    }

    /// Takes the block with the unsent bytes, which then count as sent.
    pub(super) fn take_block(&mut self) -> Option<Segment> {
        match std::mem::replace(self, Sending::Rest(Vec::new())) {
            Sending::Segment(mut segment, sent) => {
                segment.advance(sent);
                Some(segment)
            }
            rest @ Sending::Rest(_) => {
                *self = rest;
                None
            }
        }
    }

    /// Gives the block back if few bytes are left.
    pub(super) fn shrink(&mut self, buffers: &mut BufPool) {
        let rest = self.unsent();
        if rest.len() <= REST_MAX && matches!(self, Sending::Segment(..)) {
            let rest = Sending::Rest(rest.to_vec());
            if let Sending::Segment(segment, _) = std::mem::replace(self, rest) {
                buffers.give(segment);
            }
        }
    }
}

/// The name of a stream in the protocol of its parent.
pub(super) enum StreamNumber {
    /// None yet: these bytes are the incomplete head of a request to a backend.
    Unopened(Vec<u8>),
    Http2(StreamId),
    Quic(u64),
}

/// A stream, as the transport of a connection.
pub(super) struct StreamTransport {
    parent: Key,
    number: StreamNumber,
    /// Received bytes that the role has not taken.
    received: SendQueue,
    sending: Option<Sending>,
    /// True if the other end sends nothing more.
    is_complete: bool,
    /// The error to report when the role has taken all received bytes.
    failed: Option<Errno>,
}

impl StreamTransport {
    #[inline]
    pub(super) fn parent(&self) -> Key {
        self.parent
    }

    /// Returns its number, if it is a stream of HTTP/3.
    pub(super) fn quic_number(&self) -> Option<u64> {
        match self.number {
            StreamNumber::Quic(number) => Some(number),
            StreamNumber::Unopened(_) | StreamNumber::Http2(_) => None,
        }
    }

    /// Returns its number and the data being sent, if there is any.
    pub(super) fn output(&mut self) -> Option<(&mut StreamNumber, &mut Sending)> {
        Some((&mut self.number, self.sending.as_mut()?))
    }

    /// Whether the other end has sent all of its message and the role has taken all of it.
    pub(super) fn has_ended(&self) -> bool {
        self.is_complete && self.received.is_empty()
    }

    /// Returns the number of bytes that are being sent and not in frames yet.
    pub(super) fn unsent_bytes(&self) -> usize {
        let sending = self.sending.as_ref();
        sending.map_or(0, |sending| sending.unsent().len())
    }

    /// Gives all remaining buffers back to the pool.
    fn give_back(&mut self, buffers: &mut BufPool) {
        let sending = match self.sending.take() {
            Some(Sending::Segment(segment, _)) => Some(segment),
            Some(Sending::Rest(_)) | None => None,
        };
        let segments = std::iter::from_fn(|| self.received.pop()).chain(sending);
        segments.for_each(|segment| buffers.give(segment));
    }

    pub(super) fn held_bytes(&self) -> usize {
        let sending = match &self.sending {
            Some(Sending::Segment(..)) => BUFFER_BYTES,
            Some(Sending::Rest(bytes)) => bytes.capacity(),
            None => 0,
        };
        let head = match &self.number {
            StreamNumber::Unopened(head) => head.capacity(),
            StreamNumber::Http2(_) | StreamNumber::Quic(_) => 0,
        };
        size_of::<Conn>() + sending + head + self.received.held_bytes()
    }
}

/// The state that all streams of a worker share.
#[derive(Default)]
pub(crate) struct WorkerStreams {
    events: VecDeque<(Key, Pending)>,
    /// The memory by which flow control windows may grow.
    windows: WindowPool,
}

/// An event of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pending {
    /// The client sends nothing more: the input of its connection has ended, or the request ended
    /// after its response was complete.
    Ended,
    Failed(Errno),
    Received,
    Sent,
}

impl WorkerStreams {
    /// Decides whether the windows for received data may grow.
    pub(crate) fn limit_windows(&self, is_overloaded: bool) {
        self.windows.set_closed(is_overloaded);
    }

    /// Returns the memory by which the windows of this worker may grow.
    pub(crate) fn window_pool(&self) -> WindowPool {
        self.windows.clone()
    }

    /// Reports that the current segment of a stream was sent.
    pub(super) fn sent(&mut self, key: Key) {
        self.events.push_back((key, Pending::Sent));
    }

    /// Reports that the client of a stream has ended its input.
    pub(super) fn input_ended(&mut self, key: Key) {
        self.events.push_back((key, Pending::Ended));
    }
}

/// A connection over a stream, borrowed from [`Connections`] for an operation that does not affect
/// its parent.
pub(crate) struct StreamConn<'a, D> {
    key: Key,
    stream: &'a mut StreamTransport,
    state: ConnState,
    wants_input: bool,
    ops: &'a mut PendingOps,
    out: &'a mut SendQueue,
    established: &'a mut bool,
    role: &'a mut Role,
    events: &'a mut VecDeque<(Key, Pending)>,
    driver: &'a mut D,
}

impl<D: Driver> StreamConn<'_, D> {
    /// Takes the next unread segment, if the other end has sent its whole message.
    pub(crate) fn take_unread(&mut self) -> Option<Segment> {
        if self.stream.is_complete {
            self.stream.received.pop()
        } else {
            None
        }
    }

    /// Reports that the stream has failed. What a backend has sent before is handled first, and a
    /// complete response is not affected.
    pub(crate) fn fail(&mut self, error: Errno) {
        let is_upstream = matches!(self.role, Role::Upstream(_));
        if self.state.is_closed() || is_upstream && self.stream.is_complete {
            return;
        }
        if is_upstream && (!self.stream.received.is_empty() || self.ops.receiving) {
            self.stream.failed = Some(error);
        } else {
            self.events.push_back((self.key, Pending::Failed(error)));
        }
    }

    /// Reports that either end has reset the stream. For a backend this counts as a failure,
    /// unlike the end of an idle connection, because the HTTP/2 connection is still alive.
    pub(super) fn reset(&mut self, error: Errno) {
        if let Role::Upstream(upstream) = self.role {
            upstream.reused = false;
        }
        self.fail(error);
    }

    /// Reports that a backend has refused the request unprocessed (RFC 9113 section 8.7). If it
    /// `is_serving` others on the same connection, it has not failed, and the request can be sent
    /// to it over another connection.
    pub(super) fn refused(&mut self, is_serving: bool) {
        if is_serving && let Role::Upstream(upstream) = self.role {
            upstream.reused = true;
            *self.established = true;
        }
        self.fail(REFUSED);
    }

    /// Records that the failure of this stream was already counted for another one.
    pub(super) fn ignore_failure(&mut self) {
        if let Role::Upstream(upstream) = self.role {
            upstream.is_counted = true;
        }
    }

    /// Takes back the unsent segment of a stream that is closed or has failed.
    pub(super) fn cancel(&mut self) {
        if !self.state.is_closed()
            && let Role::Upstream(upstream) = self.role
            && let Some(Sending::Segment(segment, sent)) = self.stream.sending.take()
        {
            // The segment is kept, because the request may be sent to another backend.
            upstream.untouched &= sent == 0 || self.state == ConnState::Failed(REFUSED.into());
            self.out.push_front(segment);
        }
        self.stream.give_back(self.driver.buffers());
        *self.ops = PendingOps::default();
    }

    /// Queues the next event of the input. Returns false if there is none.
    fn report_input(&mut self) -> bool {
        self.ops.receiving = !self.stream.received.is_empty();
        let pending = if self.ops.receiving {
            Pending::Received
        } else if let Some(error) = self.stream.failed.take() {
            Pending::Failed(error)
        } else if self.stream.is_complete
            && matches!(self.role, Role::Client(client) if client.lingering)
        {
            Pending::Ended
        } else {
            return false;
        };
        self.events.push_back((self.key, pending));
        true
    }

    /// Converts a queued event into the one that a socket would cause; `None` if it is outdated.
    fn resolve(&mut self, pending: Pending) -> Option<Event> {
        if self.state.is_closed() {
            return None;
        }
        let key = self.key;
        match pending {
            Pending::Received => {
                let Some(segment) = self.stream.received.pop() else {
                    self.ops.receiving = false;
                    return None;
                };
                // The role may copy the bytes into a vector, which grows by doubling.
                self.driver.buffers().charge(2 * segment.len());
                Some(Event::Received {
                    key,
                    segment,
                    more: false,
                })
            }
            Pending::Sent => {
                let (segment, count) = match self.stream.sending.take()? {
                    Sending::Segment(segment, count) => (segment, count),
                    Sending::Rest(_) => (self.driver.buffers().empty(), 0),
                };
                Some(Event::Sent {
                    key,
                    segment,
                    count,
                })
            }
            Pending::Ended => Some(Event::ReceiveEnded { key, error: None }),
            Pending::Failed(error) => Some(Event::ReceiveEnded {
                key,
                error: Some(error),
            }),
        }
    }
}

impl<D> Connections<D> {
    /// Borrows a connection; `None` if it is gone or is not a stream.
    #[inline]
    pub(crate) fn stream_conn(&mut self, key: Key) -> Option<StreamConn<'_, D>> {
        let conn = self.conns.find_mut(key)?;
        let Transport::Stream(stream) = &mut conn.transport else {
            return None;
        };
        Some(StreamConn {
            key,
            stream,
            state: conn.state,
            wants_input: conn.wants_input,
            ops: &mut conn.ops,
            out: &mut conn.out,
            established: &mut conn.established,
            role: &mut conn.role,
            events: &mut self.streams.events,
            driver: &mut self.driver,
        })
    }

    /// Returns the parent of a stream; `None` for any other connection.
    pub(crate) fn parent(&self, key: Key) -> Option<Key> {
        match &self.conns.find(key)?.transport {
            Transport::Stream(stream) => Some(stream.parent),
            _ => None,
        }
    }

    /// Reports whether this is a stream whose parent has been closed.
    pub(crate) fn has_lost_parent(&self, key: Key) -> bool {
        self.parent(key)
            .is_some_and(|parent| self.conns.find(parent).is_none())
    }

    /// Returns the version of HTTP of a client's stream.
    pub(crate) fn stream_version(&self, key: Key) -> Version {
        match self.conns.at(key).map(|conn| &conn.transport) {
            Some(Transport::Stream(stream)) if stream.quic_number().is_some() => Version::Http3,
            _ => Version::Http2,
        }
    }

    /// Reports whether streams have events, or frames or batches are to be sent.
    #[inline]
    pub(crate) fn has_stream_work(&self) -> bool {
        !self.streams.events.is_empty() || self.http2.has_output() || self.batches.has_sends()
    }

    /// Adds a connection that has no other end, for an exchange without a client.
    pub(crate) fn open_sink(&mut self, role: Role) -> Key {
        self.add_socketless(Conn {
            ended: true,
            ..Conn::new(Transport::Sink, role)
        })
    }

    pub(super) fn add_stream(&mut self, parent: Key, number: StreamNumber, role: Role) -> Key {
        let stream = Box::new(StreamTransport {
            parent,
            number,
            received: SendQueue::default(),
            sending: None,
            is_complete: false,
            failed: None,
        });
        self.add_socketless(Conn::new(Transport::Stream(stream), role))
    }

    #[inline]
    pub(super) fn add_socketless(&mut self, conn: Conn) -> Key {
        self.socketless += 1;
        self.conns.insert_with(|_| conn)
    }

    /// Returns the part of [`SHARED_MAX`] that each stream of `parent` has.
    pub(super) fn stream_share(&self, parent: Key) -> usize {
        let count = self
            .conns
            .find(parent)
            .map_or(0, |conn| conn.role.stream_count());
        SHARED_MAX / count.max(1)
    }
}

impl<D: Driver> Connections<D> {
    /// Returns the number of streams on the connection of a client; 1 for HTTP/1.
    pub(crate) fn sibling_count(&self, key: Key) -> u64 {
        let parent = self.parent(key).and_then(|parent| self.find_role(parent));
        parent.map_or(0, Role::stream_count).max(1) as u64
    }

    /// Asks a client to send no more requests over HTTP/2 or HTTP/3, or sends no more to a backend.
    /// The connection closes after the requests in flight. `key` may also be one of its streams.
    pub(crate) fn go_away(&mut self, key: Key) {
        let key = self.parent(key).unwrap_or(key);
        if let Some(mut conn) = self.http2_conn(key) {
            conn.go_away();
        } else if let Some(mut conn) = self.quic_conn(key) {
            conn.go_away();
        }
    }

    pub(crate) fn next_stream_event(&mut self) -> Option<Event> {
        loop {
            let (key, pending) = self.streams.events.pop_front()?;
            // The stream may have been closed since.
            if let Some(mut conn) = self.stream_conn(key)
                && let Some(event) = conn.resolve(pending)
            {
                return Some(event);
            }
        }
    }

    /// Adds received bytes to a stream, and passes them to its role if that wants them.
    #[inline]
    pub(super) fn deliver(&mut self, key: Key, bytes: &[u8], is_end: bool) {
        if let Some(conn) = self.stream_conn(key) {
            conn.stream.received.extend(bytes, conn.driver.buffers());
            conn.stream.is_complete |= is_end;
            if conn.wants_input && !conn.ops.receiving {
                self.receive_on_stream(key);
            }
        }
    }

    /// Passes received bytes to the role of a stream as soon as there are any. If it has taken them
    /// all, the other end may send more. A sink receives nothing.
    pub(super) fn receive_on_stream(&mut self, key: Key) {
        let Some(mut conn) = self.stream_conn(key) else {
            return;
        };
        if conn.report_input() {
            return;
        }
        let parent = conn.stream.parent;
        match conn.stream.number {
            StreamNumber::Unopened(_) => {}
            StreamNumber::Http2(id) => {
                if let Some(mut parent) = self.http2_conn(parent) {
                    parent.release_window(id);
                }
            }
            StreamNumber::Quic(_) => self.read_quic_stream(key),
        }
    }

    /// Sends a segment as frames, as soon as it is the turn of its stream. A sink drops it.
    pub(super) fn send_on_stream(&mut self, key: Key, segment: Segment) {
        let Some(conn) = self.stream_conn(key) else {
            return self.give_back(segment);
        };
        conn.ops.sending = true;
        conn.stream.sending = Some(Sending::Segment(segment, 0));
        let parent = conn.stream.parent;
        match self.http2_conn(parent) {
            Some(mut parent) => parent.stream_ready(key),
            None => self.write_quic_stream(key),
        }
    }

    /// Ends the stream of a connection that was removed.
    pub(super) fn stream_closed(&mut self, key: Key, mut stream: StreamTransport) {
        self.socketless -= 1;
        stream.give_back(self.driver.buffers());
        let id = match stream.number {
            StreamNumber::Unopened(_) => None,
            StreamNumber::Http2(id) => Some(id),
            StreamNumber::Quic(number) => return self.quic_stream_closed(stream.parent, number),
        };
        if let Some(mut parent) = self.http2_conn(stream.parent) {
            parent.remove_stream(key, id, stream.is_complete);
        }
    }
}
