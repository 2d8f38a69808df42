//! Connections over streams of an HTTP/2 or HTTP/3 connection.
//!
//! A stream is a connection without a socket: it has a place in the slab and a role, and receives
//! and sends HTTP/1.1. Its *carrier* (`carrier.rs`, `quic.rs`) sends and receives the frames. So
//! the code that uses connections treats all clients and backends like those with HTTP/1.1.
//!
//! Streams cause the same kind of events as sockets. A worker handles them after the events of the
//! driver.
//!
//! Memory is bounded. The window of a stream limits the received bytes that its role has not taken.
//! The bytes that wait to be sent over a carrier share a limit; beyond it, reading from their
//! sources pauses. A short response that waits for its window holds no block.

use std::collections::VecDeque;

use rustix::io::Errno;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_http::Version;
use weir_http::h2::{Room, StreamId, WindowPool};
use weir_runtime::buffers::{BufPool, Segment};
use weir_runtime::driver::{Driver, Event};

use super::carrier::{Http2Client, Http2Peer, find_carrier, leave, queue, start, watch};
use super::conn::{Conn, ConnState, PendingOps, Transport};
use super::role::Role;
use super::send_queue::SendQueue;
use super::{Connections, quic};

/// The error of a stream to a backend that has certainly not processed the request. The kernel
/// reports no such error for a socket.
pub(crate) const REFUSED: Errno = Errno::NOSR;

/// The error of a stream to a backend that does not speak HTTP/2.
pub(crate) const NOT_HTTP2: Errno = Errno::PROTONOSUPPORT;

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

/// A stream, as the transport of a connection.
pub(super) struct StreamTransport {
    pub(super) carrier: Key,
    /// Its number; `None` until the head of a request to a backend is complete.
    pub(super) id: Option<StreamId>,
    /// Its number instead, if it is a stream of HTTP/3.
    pub(super) quic_number: Option<u64>,
    /// The incomplete head of a request to a backend.
    pub(super) head: Vec<u8>,
    /// Received bytes that the role has not taken.
    received: SendQueue,
    pub(super) sending: Option<Sending>,
    /// True if the other end sends nothing more.
    is_complete: bool,
    /// The error to report when the role has taken all received bytes.
    failed: Option<Errno>,
}

/// The streams of a worker that have something to do.
#[derive(Default)]
pub(super) struct ReadyStreams {
    events: VecDeque<(Key, Pending)>,
    /// Carriers with frames to send.
    pub(super) carriers: VecDeque<Key>,
    /// Input of carriers that waits until the worker has measured its memory.
    pub(super) postponed: Vec<(Key, Vec<u8>)>,
    pub(super) room: Room,
    /// The memory by which flow control windows may grow.
    pub(super) windows: WindowPool,
    /// Number of connections without a socket: streams and sinks.
    pub(super) count: usize,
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

impl StreamTransport {
    fn over(carrier: Key, id: Option<StreamId>) -> Transport {
        StreamTransport::numbered(carrier, id, None)
    }

    pub(super) fn over_quic(carrier: Key, number: u64) -> Transport {
        StreamTransport::numbered(carrier, None, Some(number))
    }

    fn numbered(carrier: Key, id: Option<StreamId>, quic_number: Option<u64>) -> Transport {
        Transport::Stream(Box::new(StreamTransport {
            carrier,
            id,
            quic_number,
            head: Vec::new(),
            received: SendQueue::default(),
            sending: None,
            is_complete: false,
            failed: None,
        }))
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
        size_of::<Conn>() + sending + self.head.capacity() + self.received.held_bytes()
    }
}

/// Delivers bytes of a message to its stream. The first bytes of a client's request open the
/// stream.
pub(super) fn deliver<D: Driver>(
    conns: &mut Connections<D>,
    carrier_key: Key,
    id: StreamId,
    bytes: &[u8],
    is_end: bool,
) {
    let Some(carrier) = find_carrier(conns, carrier_key) else {
        return;
    };
    let key = match (carrier.find(id), &carrier.options.peer) {
        (Some(key), _) => key,
        // The request was given up.
        (None, Http2Peer::Backend(_)) => return,
        (None, Http2Peer::Client(client)) => {
            let client = *client;
            open_request(conns, carrier_key, id, client)
        }
    };
    append(conns, key, bytes, is_end);
}

/// Adds received bytes to a stream, and passes them to its role if that wants them.
#[inline]
pub(super) fn append<D: Driver>(conns: &mut Connections<D>, key: Key, bytes: &[u8], is_end: bool) {
    let Some(conn) = conns.conns.find_mut(key) else {
        return;
    };
    if let Transport::Stream(stream) = &mut conn.transport {
        stream.received.extend(bytes, conns.driver.buffers());
        stream.is_complete |= is_end;
    }
    if conn.wants_input && !conn.ops.receiving {
        receive(conns, key);
    }
}

/// Adds the connection of a client's new stream.
fn open_request<D: Driver>(
    conns: &mut Connections<D>,
    carrier_key: Key,
    id: StreamId,
    client: Http2Client,
) -> Key {
    let role = Role::client_stream(client.listener, client.refused);
    let transport = StreamTransport::over(carrier_key, Some(id));
    let key = conns.conns.insert_with(|_| Conn::new(transport, role));
    conns.streams.count += 1;
    if let Some(carrier) = find_carrier(conns, carrier_key) {
        carrier.streams.push((id, key));
        carrier.requests += 1;
        let is_last = carrier.requests == client.requests_max;
        let head = carrier.options.head.ticks();
        conns.set_deadline(key, head);
        if is_last {
            leave(conns, carrier_key);
        }
    }
    key
}

/// Adds a connection to the backend of a carrier, over a new stream.
pub(crate) fn open<D: Driver>(conns: &mut Connections<D>, carrier_key: Key, role: Role) -> Key {
    let transport = StreamTransport::over(carrier_key, None);
    let key = conns.conns.insert_with(|_| Conn::new(transport, role));
    conns.streams.count += 1;
    let tick = conns.clock.now.tick;
    if let Some(carrier) = find_carrier(conns, carrier_key) {
        carrier.unopened.push(key);
        carrier.added(tick);
        if carrier.is_ready() {
            conns.establish(key);
        }
    }
    watch(conns, carrier_key);
    key
}

/// Adds a connection that has no other end, for an exchange without a client.
pub(crate) fn open_sink<D>(conns: &mut Connections<D>, role: Role) -> Key {
    conns.streams.count += 1;
    conns.conns.insert_with(|_| Conn {
        ended: true,
        ..Conn::new(Transport::Sink, role)
    })
}

pub(crate) fn carrier_key<D>(conns: &Connections<D>, key: Key) -> Option<Key> {
    match &conns.conns.find(key)?.transport {
        Transport::Stream(stream) => Some(stream.carrier),
        _ => None,
    }
}

/// Reports whether this is a stream whose carrier has been closed.
pub(crate) fn has_lost_carrier<D>(conns: &Connections<D>, key: Key) -> bool {
    carrier_key(conns, key).is_some_and(|carrier| conns.conns.find(carrier).is_none())
}

/// Returns the version of HTTP of a client's stream.
pub(crate) fn version<D>(conns: &Connections<D>, key: Key) -> Version {
    match conns.conns.at(key).map(|conn| &conn.transport) {
        Some(Transport::Stream(stream)) if stream.quic_number.is_some() => Version::Http3,
        _ => Version::Http2,
    }
}

/// Passes received bytes to the role of a stream as soon as there are any. If it has taken them
/// all, the other end may send more.
pub(super) fn receive<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let Some(conn) = conns.conns.find_mut(key) else {
        return;
    };
    let Transport::Stream(stream) = &mut conn.transport else {
        return;
    };
    conn.ops.receiving = !stream.received.is_empty();
    if conn.ops.receiving {
        return conns.streams.events.push_back((key, Pending::Received));
    }
    if let Some(error) = stream.failed.take() {
        return conns
            .streams
            .events
            .push_back((key, Pending::Failed(error)));
    }
    if stream.has_ended()
        && let Role::Client(client) = &conn.role
        && client.lingering
    {
        return conns.streams.events.push_back((key, Pending::Ended));
    }
    let carrier_key = stream.carrier;
    let id = stream.id;
    let now = conns.clock.now.micros;
    if let Some(carrier) = find_carrier(conns, carrier_key)
        && let Some(id) = id
    {
        carrier.http2.pass_on(id, now, &mut carrier.out);
        if !carrier.out.is_empty() {
            queue(conns, carrier_key);
        }
    } else {
        quic::pull(conns, key);
    }
}

/// Sends a segment as frames, as soon as it is the turn of its stream. A sink drops it.
pub(super) fn send<D: Driver>(conns: &mut Connections<D>, key: Key, segment: Segment) {
    let Some(conn) = conns.conns.at_mut(key) else {
        return conns.give_back(segment);
    };
    let Transport::Stream(stream) = &mut conn.transport else {
        return conns.give_back(segment);
    };
    conn.ops.sending = true;
    stream.sending = Some(Sending::Segment(segment, 0));
    let carrier_key = stream.carrier;
    if let Some(carrier) = find_carrier(conns, carrier_key) {
        carrier.ready.push_back(key);
        queue(conns, carrier_key);
    } else {
        quic::push(conns, key);
    }
}

/// Reports that the current segment of a stream was sent.
pub(super) fn sent<D>(conns: &mut Connections<D>, key: Key) {
    conns.streams.events.push_back((key, Pending::Sent));
}

/// Reports that clients have ended their input.
pub(super) fn input_ended<D>(conns: &mut Connections<D>, keys: &[Key]) {
    let ended = keys.iter().map(|key| (*key, Pending::Ended));
    conns.streams.events.extend(ended);
}

/// Takes the next unread segment of a stream whose other end has sent its whole message.
pub(crate) fn take_unread<D>(conns: &mut Connections<D>, key: Key) -> Option<Segment> {
    match &mut conns.conns.find_mut(key)?.transport {
        Transport::Stream(stream) if stream.is_complete => stream.received.pop(),
        _ => None,
    }
}

/// Reports that a stream has failed. What a backend has sent before is handled first, and a
/// complete response is not affected.
pub(crate) fn fail<D>(conns: &mut Connections<D>, key: Key, error: Errno) {
    let Some(conn) = conns
        .conns
        .find_mut(key)
        .filter(|conn| !conn.state.is_closed())
    else {
        return;
    };
    if let (Transport::Stream(stream), Role::Upstream(_)) = (&mut conn.transport, &conn.role) {
        if stream.is_complete {
            return;
        }
        if !stream.received.is_empty() || conn.ops.receiving {
            stream.failed = Some(error);
            return;
        }
    }
    conns
        .streams
        .events
        .push_back((key, Pending::Failed(error)));
}

/// Reports that the other end has reset a stream. For a backend this counts as a failure, unlike
/// the end of an idle connection, because the HTTP/2 connection is still alive.
pub(super) fn reset<D>(conns: &mut Connections<D>, key: Key) {
    if let Some(conn) = conns.conns.find_mut(key)
        && let Role::Upstream(upstream) = &mut conn.role
    {
        upstream.reused = false;
    }
    fail(conns, key, Errno::CONNRESET);
}

/// Reports that a backend has refused a request unprocessed. If it `is_serving` others on the same
/// connection, it has not failed, and the request can be sent to it over another connection.
pub(super) fn refuse<D>(conns: &mut Connections<D>, key: Key, is_serving: bool) {
    if is_serving
        && let Some(conn) = conns.conns.find_mut(key)
        && let Role::Upstream(upstream) = &mut conn.role
    {
        upstream.reused = true;
        conn.established = true;
    }
    fail(conns, key, REFUSED);
}

/// Marks a stream whose failure was already counted for another stream.
pub(super) fn ignore_failure<D>(conns: &mut Connections<D>, key: Key) {
    if let Some(conn) = conns.conns.find_mut(key)
        && let Role::Upstream(upstream) = &mut conn.role
    {
        upstream.is_counted = true;
    }
}

/// Decides whether the windows for received data may grow.
pub(crate) fn limit_windows<D>(conns: &Connections<D>, is_overloaded: bool) {
    conns.streams.windows.set_closed(is_overloaded);
}

/// Returns the memory by which the windows of this worker may grow.
pub(crate) fn window_pool<D>(conns: &Connections<D>) -> WindowPool {
    conns.streams.windows.clone()
}

/// Returns whether streams have events or carriers have frames to send.
#[inline]
pub(crate) fn has_work<D>(conns: &Connections<D>) -> bool {
    !conns.streams.events.is_empty() || !conns.streams.carriers.is_empty()
}

pub(crate) fn next_event<D: Driver>(conns: &mut Connections<D>) -> Option<Event> {
    loop {
        let (key, pending) = conns.streams.events.pop_front()?;
        // The stream may have been closed since.
        let Some(conn) = conns
            .conns
            .find_mut(key)
            .filter(|conn| !conn.state.is_closed())
        else {
            continue;
        };
        let Transport::Stream(stream) = &mut conn.transport else {
            continue;
        };
        match pending {
            Pending::Received => {
                let Some(segment) = stream.received.pop() else {
                    conn.ops.receiving = false;
                    continue;
                };
                // The role may copy the bytes into a vector, which grows by doubling.
                conns.driver.buffers().charge(2 * segment.len());
                return Some(Event::Received {
                    key,
                    segment,
                    more: false,
                });
            }
            Pending::Sent => {
                let (segment, count) = match stream.sending.take() {
                    Some(Sending::Segment(segment, count)) => (segment, count),
                    Some(Sending::Rest(_)) => (conns.driver.buffers().empty(), 0),
                    None => continue,
                };
                return Some(Event::Sent {
                    key,
                    segment,
                    count,
                });
            }
            Pending::Ended => return Some(Event::ReceiveEnded { key, error: None }),
            Pending::Failed(error) => {
                let error = Some(error);
                return Some(Event::ReceiveEnded { key, error });
            }
        }
    }
}

/// Takes back the unsent segment of a stream that is closed or has failed.
pub(super) fn cancel<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let Some(conn) = conns.conns.at_mut(key) else {
        return;
    };
    if let Transport::Stream(stream) = &mut conn.transport {
        if !conn.state.is_closed()
            && let Role::Upstream(upstream) = &mut conn.role
            && let Some(Sending::Segment(segment, sent)) = stream.sending.take()
        {
            // The segment is kept, because the request may be sent to another backend.
            upstream.untouched &= sent == 0 || conn.state == ConnState::Failed(REFUSED.into());
            conn.out.push_front(segment);
        }
        stream.give_back(conns.driver.buffers());
        conn.ops = PendingOps::default();
    }
}

/// Ends the stream of a connection that was closed.
pub(super) fn closed<D: Driver>(conns: &mut Connections<D>, key: Key, mut stream: StreamTransport) {
    conns.streams.count -= 1;
    stream.give_back(conns.driver.buffers());
    let tick = conns.clock.now.tick;
    let Some(carrier) = find_carrier(conns, stream.carrier) else {
        if let Some(number) = stream.quic_number {
            quic::stream_closed(conns, stream.carrier, number);
        }
        return;
    };
    match stream.id {
        Some(id) => {
            carrier.streams.retain(|(open, _)| *open != id);
            carrier.http2.close(id, false, &mut carrier.out);
        }
        None => carrier.unopened.retain(|unopened| *unopened != key),
    }
    if !stream.is_complete && carrier.is_silent(tick) {
        if carrier.stream_count() == 0 {
            return leave(conns, stream.carrier);
        }
        carrier.suspect(tick);
    }
    carrier.announce_end();
    start(conns, stream.carrier);
}
