//! The connections of a worker: sending, receiving, backpressure, deadlines and closing, the same
//! for all roles.
//!
//! The bytes of a connection are carried by its [`Transport`]. Only this module knows which kind
//! that is: the roles above see bytes, the end of input, failures and an empty queue.
//!
//! [`Connections`] is the table of all connections. Each submodule adds the methods for its topic.
//! An operation on one connection looks it up once, into a view that has the methods:
//! `TlsConn`, `Http2Conn`, `QuicConn` or `StreamConn`.
//!
//! Backpressure is one rule: when more than [`HELD_MAX`] bytes wait for one side, the other side is
//! not read until the queue is empty again. A multishot receive may overshoot by
//! `RECEIVE_BYTES_MAX` (before Linux 6.17: by all the data the kernel had ready). So once reading
//! from a connection was paused, it has single receives from then on: the overshoot happens once,
//! and the queue stays within one [`batch`].
//!
//! A connection that fails or is closed keeps its entry in the slab until the last completion of
//! its operations. Only then is it known what the kernel took of a request, and no late completion
//! can be mistaken for one of another connection.

mod backlog;
pub(super) mod batch;
pub(super) mod clock;
mod closing;
mod conn;
mod deadlines;
mod departures;
pub(super) mod http2;
pub(super) mod link;
mod memory;
pub(super) mod peer;
pub(super) mod pooling;
pub(super) mod quic;
pub(super) mod quic_sockets;
pub(super) mod read_buffer;
mod role;
mod send_queue;
mod silent_peers;
pub(super) mod spool;
pub(super) mod streams;
pub(super) mod tls;
mod transfer;
mod walk;

use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use weir_base::cold::unlikely;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::{Key, Slab};
use weir_base::time::ticks::TICK_MILLIS;
use weir_runtime::buffers::Segment;
use weir_runtime::driver::{Completion, Driver, Receive};
use weir_telemetry::stats::WorkerStats;

use self::clock::Clock;
use self::spool::space::BufferStore;
use batch::{Batches, begins_batch};
use conn::{ALL, Conn, ConnState, NEVER, SendingHalf, Transport};
pub(super) use conn::{Next, OperationEnd};
use deadlines::Deadlines;
use departures::Departures;
use http2::Http2Queues;
pub(super) use memory::SOCKET_BYTES;
use peer::Peer;
use quic_sockets::QuicSockets;
pub(super) use role::{ExchangeId, Role, Roles};
pub(super) use send_queue::SendQueue;
pub(super) use silent_peers::LostPeer;
use silent_peers::PeerWatch;
use streams::WorkerStreams;
use tls::TlsQueues;
use transfer::Transfers;
pub(super) use transfer::{TransferEnd, is_worth_splicing};
pub(super) use walk::ConnectionWalk;

/// Number of bytes that may wait for one side before reading from the other pauses.
pub(super) const HELD_MAX: usize = 4 * BUFFER_BYTES;

/// Time for which a connection is read after its last response, so that a reset does not destroy
/// that response (RFC 9112 section 9.6).
pub(crate) const LINGER: Duration = Duration::from_secs(2);

/// Why a client is rejected that sends a PROXY header without being asked for one.
pub(crate) const UNEXPECTED_PROXY_HEADER: &str =
    "PROXY header from an address that is not in proxy_protocol_from";

/// The connections of a worker, with the driver that moves their bytes.
pub(super) struct Connections<D> {
    pub(super) driver: D,
    pub(super) clock: Clock,
    conns: Slab<Conn>,
    deadlines: Deadlines,
    pub(super) departures: Departures,
    transfers: Transfers,
    pub(super) batches: Batches,
    peer_watch: PeerWatch,
    /// Number of entries without a socket: streams, sinks and QUIC connections.
    socketless: usize,
    pub(super) tls: TlsQueues,
    http2: Http2Queues,
    pub(super) streams: WorkerStreams,
    pub(super) quic: QuicSockets,
    /// The space for buffered bodies.
    pub(super) store: BufferStore,
    pub(super) stats: Arc<WorkerStats>,
}

impl<D: Driver> Connections<D> {
    pub(super) fn new(driver: D, store: BufferStore, stats: Arc<WorkerStats>) -> Connections<D> {
        Connections {
            clock: Clock::new(&driver),
            driver,
            conns: Slab::default(),
            deadlines: Deadlines::default(),
            departures: Departures::default(),
            transfers: Transfers::default(),
            batches: Batches::default(),
            peer_watch: PeerWatch::default(),
            socketless: 0,
            tls: TlsQueues::default(),
            http2: Http2Queues::default(),
            streams: WorkerStreams::default(),
            quic: QuicSockets::default(),
            store,
            stats,
        }
    }

    /// Adds a connection over a socket and starts receiving. `role` creates its role from its key.
    pub(super) fn add(&mut self, socket: OwnedFd, role: impl FnOnce(Key) -> Role) -> Key {
        self.add_transport(Transport::Socket(socket), role)
    }

    fn add_transport(&mut self, transport: Transport, role: impl FnOnce(Key) -> Role) -> Key {
        self.departures.arrived(&mut self.driver);
        self.driver.buffers().charge(SOCKET_BYTES);
        let key = self
            .conns
            .insert_with(|key| Conn::new(transport, role(key)));
        self.receive_more(key);
        key
    }

    /// Resets a connection that was just accepted.
    pub(super) fn reject(&mut self, socket: OwnedFd) {
        self.driver.reset_on_close(socket.as_fd());
        // Closed directly and not through the ring, so that the descriptor is free at once.
        self.driver.close_now(socket);
    }

    /// Returns the number of connections that have a socket.
    pub(super) fn len(&self) -> usize {
        self.conns.len() - self.socketless
    }

    /// Returns the number of entries: with streams, and with connections that wait for their last
    /// completion.
    pub(super) fn entry_count(&self) -> usize {
        self.conns.len()
    }

    #[cfg(test)]
    pub(super) fn keys(&self) -> impl Iterator<Item = Key> + '_ {
        self.conns.keys()
    }

    /// Returns the entries from the position `first` on. A [`ConnectionWalk`] visits all of them.
    pub(super) fn keys_from(&self, first: u32) -> impl Iterator<Item = Key> + '_ {
        let keys = self.conns.keys_from(first);
        #[cfg(test)]
        let keys = keys.inspect(|_| crate::tests::work::count_visit());
        keys
    }

    #[inline]
    pub(super) fn role(&self, key: Key) -> Option<&Role> {
        self.conns.at(key).map(|conn| &conn.role)
    }

    #[inline]
    pub(super) fn role_mut(&mut self, key: Key) -> Option<&mut Role> {
        self.conns.at_mut(key).map(|conn| &mut conn.role)
    }

    /// Returns the role of a connection, or `None` if it has been closed.
    pub(super) fn find_role(&self, key: Key) -> Option<&Role> {
        let conn = self.conns.find(key).filter(|conn| !conn.state.is_closed());
        conn.map(|conn| &conn.role)
    }

    /// Records that bytes were received; `more` is true if the receive continues.
    #[inline(always)]
    pub(super) fn received(&mut self, key: Key, more: bool) -> OperationEnd {
        let Some(conn) = self.conns.at_mut(key) else {
            return OperationEnd::AfterClose;
        };
        conn.ops.receiving = more;
        if unlikely(conn.state.is_closed()) {
            // Otherwise a peer that keeps sending would prevent the closed connection from being
            // freed.
            if more {
                self.driver.cancel_receive(key);
            }
            self.free_when_idle(key);
            return OperationEnd::AfterClose;
        }
        match &conn.transport {
            Transport::Tls(_) => OperationEnd::Records,
            _ => OperationEnd::Plain {
                is_first: conn.establish(),
            },
        }
    }

    /// Records that a receive ended without bytes: at the end of the input, or with an error.
    #[cold]
    pub(super) fn receive_ended(&mut self, key: Key, error: Option<Errno>) -> OperationEnd {
        let Some(conn) = self.conns.at_mut(key) else {
            return OperationEnd::AfterClose;
        };
        conn.ops.receiving = false;
        if conn.state.is_closed() {
            self.free_when_idle(key);
            return OperationEnd::AfterClose;
        }
        let has_ended = !matches!(error, Some(Errno::CANCELED | Errno::NOBUFS));
        if let Transport::Tls(tls) = &mut conn.transport
            && has_ended
        {
            tls.socket_ended(error);
            return OperationEnd::Records;
        }
        conn.ended |= has_ended;
        // If a send has taken the error of a refused connection, the receive ends without one.
        let is_refused = conn.state.is_over() || conn.sending_half == SendingHalf::Held;
        OperationEnd::Plain {
            is_first: error.is_none() && !is_refused && conn.establish(),
        }
    }

    /// Continues with whatever waited for the end of a receive.
    pub(super) fn after_receive(&mut self, key: Key) -> Next {
        // The role may have closed the connection when it handled the bytes.
        let Some(conn) = self.conns.find(key) else {
            return Next::Nothing;
        };
        if unlikely(conn.state.is_over()) {
            return self.after_failure(key);
        }
        if unlikely(conn.state == ConnState::Leaving) {
            return Next::Left;
        }
        if conn.splice.is_some() {
            return Next::Transfer;
        }
        self.receive_more(key);
        Next::Nothing
    }

    /// Records that a send ended.
    #[inline(always)]
    pub(super) fn sent(&mut self, key: Key) -> OperationEnd {
        let Some(conn) = self.conns.at_mut(key) else {
            return OperationEnd::AfterClose;
        };
        conn.sent_at.set(self.clock.now.tick);
        if unlikely(matches!(conn.transport, Transport::Tls(_))) {
            return OperationEnd::Records;
        }
        conn.ops.sending = false;
        if unlikely(conn.state.is_closed()) {
            self.free_when_idle(key);
            return OperationEnd::AfterClose;
        }
        OperationEnd::Plain {
            is_first: conn.establish(),
        }
    }

    /// Puts the rest of `segment` back at the front of the queue after only its first `count` bytes
    /// were sent.
    #[cold]
    pub(super) fn sent_in_part(&mut self, key: Key, mut segment: Segment, count: usize) {
        segment.advance(count);
        let Some(conn) = self.conns.at_mut(key) else {
            return self.give_back(segment);
        };
        conn.slow = true;
        conn.out.push_front(segment);
    }

    /// Records that a send failed before any byte of `segment` was sent; returns false if the
    /// connection was closed before.
    #[cold]
    pub(super) fn not_sent(&mut self, key: Key, segment: Segment, error: Errno) -> bool {
        let Some(conn) = self.conns.at_mut(key) else {
            self.give_back(segment);
            return false;
        };
        if matches!(conn.transport, Transport::Tls(_)) {
            let is_closed = conn.state.is_closed();
            let has_failed = self.expect_tls(key).not_sent(segment, error);
            if is_closed {
                self.free_when_idle(key);
            }
            return has_failed;
        }
        conn.ops.sending = false;
        if conn.state.is_closed() {
            self.give_back(segment);
            self.free_when_idle(key);
            return false;
        }
        conn.slow |= error == Errno::AGAIN;
        conn.out.push_front(segment);
        true
    }

    /// Starts the next send, or continues with whatever waited for the end of this one.
    #[inline(always)]
    pub(super) fn after_send(&mut self, key: Key) -> Next {
        let Some(conn) = self.conns.find_mut(key) else {
            return Next::Nothing;
        };
        if unlikely(conn.state.is_over()) {
            return self.after_failure(key);
        }
        if conn.is_flushed() {
            if unlikely(conn.sending_half == SendingHalf::Ending) {
                self.finish(key);
            }
            return Next::Flushed;
        }
        if unlikely(conn.out.has_backlog()) {
            return self.send_backlog(key);
        }
        self.send_next(key);
        Next::Nothing
    }

    /// Queues a segment and starts sending it if nothing is being sent.
    pub(super) fn send(&mut self, key: Key, segment: Segment) {
        self.send_reporting(key, segment, Completion::AtOnce);
    }

    /// Queues a segment whose completion need not wake the worker. Only for a segment that the
    /// kernel can take at once, because little was sent before it. Code that does need the
    /// completion calls [`Driver::expedite_completions`].
    #[inline(always)]
    pub(super) fn send_deferred(&mut self, key: Key, segment: Segment) {
        self.send_reporting(key, segment, Completion::Deferred);
    }

    /// Queues a message whose `head` was rebuilt and whose body begins with `body`.
    #[inline(always)]
    pub(super) fn send_message(&mut self, key: Key, head: &[u8], mut body: Segment) {
        if !body.prepend(head) {
            self.send_bytes(key, head);
        }
        self.send_deferred(key, body);
    }

    #[inline(always)]
    fn send_reporting(&mut self, key: Key, segment: Segment, completion: Completion) {
        let Some(conn) = self.conns.at_mut(key).filter(|conn| {
            !unlikely(
                conn.state.is_closed()
                    || conn.sending_half == SendingHalf::Ended
                    || segment.is_empty(),
            )
        }) else {
            return self.give_back(segment);
        };
        if unlikely(!conn.can_start_send() || !conn.out.is_empty()) {
            if conn.out.merge(&segment) {
                self.give_back(segment);
            } else {
                conn.out.push(segment);
            }
            return self.driver.expedite_completions();
        }
        let completion = if unlikely(!conn.established || conn.slow) {
            Completion::AtOnce
        } else {
            completion
        };
        self.start_send(key, segment, completion);
    }

    /// Queues a copy of `bytes`, filling up the last queued segment first.
    pub(super) fn send_bytes(&mut self, key: Key, bytes: &[u8]) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        let mut rest = &bytes[conn.out.append(bytes)..];
        while !rest.is_empty() {
            let mut segment = self.driver.buffers().empty();
            // A block that is filled to its end needs two records of TLS, or two DATA frames.
            let part = if rest.len() > segment.room() {
                &rest[..BUFFER_BYTES]
            } else {
                rest
            };
            rest = &rest[segment.append(part)..];
            self.send(key, segment);
        }
    }

    /// Sends nothing over a new connection for `wait` ticks; its deadline passes then. TLS and
    /// HTTP/2 wait for a handshake anyway.
    #[cold]
    pub(super) fn hold(&mut self, key: Key, wait: u64) {
        if let Some(conn) = self.conns.at_mut(key)
            && matches!(conn.transport, Transport::Socket(_))
        {
            conn.sending_half = SendingHalf::Held;
            self.set_deadline(key, wait);
        }
    }

    pub(super) fn is_held(&self, key: Key) -> bool {
        let conn = self.conns.at(key);
        conn.is_some_and(|conn| conn.sending_half == SendingHalf::Held)
    }

    /// Begins to send over a connection that is held; returns false for any other.
    pub(super) fn end_hold(&mut self, key: Key) -> bool {
        let conn = self.conns.at_mut(key);
        let Some(conn) = conn.filter(|conn| conn.sending_half == SendingHalf::Held) else {
            return false;
        };
        conn.sending_half = SendingHalf::Open;
        self.send_next(key);
        true
    }

    /// Begins no further send until [`Connections::resume_sending`]. Its source is paused when the
    /// queue is full, as for a slow reader.
    pub(super) fn pause_sending(&mut self, key: Key) {
        if let Some(conn) = self.conns.at_mut(key) {
            conn.sending_half = match conn.sending_half {
                SendingHalf::Held | SendingHalf::Open => SendingHalf::Paused,
                SendingHalf::Ending => SendingHalf::PausedEnding,
                other => other,
            };
        }
    }

    pub(super) fn resume_sending(&mut self, key: Key) {
        let conn = self.conns.at_mut(key);
        let Some(conn) = conn.filter(|conn| conn.is_sending_paused()) else {
            return;
        };
        let before = std::mem::replace(&mut conn.sending_half, SendingHalf::Open);
        self.send_next(key);
        if let Some(mut parent) = self.parent(key).and_then(|parent| self.http2_conn(parent)) {
            parent.unblock();
        }
        if before == SendingHalf::PausedEnding {
            self.finish(key);
        }
        self.transfers
            .ready
            .extend(self.transfers.paused.remove(&key));
    }

    /// Sends the next queued segment.
    pub(super) fn send_next(&mut self, key: Key) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        if !conn.can_start_send() {
            return;
        }
        if let Some(segment) = conn.out.pop() {
            self.start_send(key, segment, Completion::AtOnce);
        }
    }

    #[inline(always)]
    fn start_send(&mut self, key: Key, segment: Segment, completion: Completion) {
        let Some(conn) = self.conns.at_mut(key) else {
            return self.give_back(segment);
        };
        if unlikely(begins_batch(conn, &segment, completion)) && !self.batches.has_just_sent(key) {
            return self.delay_send(key, segment);
        }
        match &conn.transport {
            Transport::Socket(fd) => {
                conn.ops.sending = true;
                self.driver.send(key, fd.as_raw_fd(), segment, completion);
            }
            Transport::Tls(_) => self.expect_tls(key).send(segment, completion),
            Transport::Stream(_) | Transport::Sink => self.send_on_stream(key, segment),
        }
    }

    /// Starts a receive if bytes are wanted and no receive is pending.
    pub(super) fn receive_more(&mut self, key: Key) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        if !conn.wants_input || conn.ops.receiving || conn.ended || !conn.state.may_receive() {
            return;
        }
        conn.ops.receiving = true;
        let receive = match conn.single_shots {
            0 => Receive::Continuous,
            ALL => Receive::Once,
            _ => {
                conn.single_shots -= 1;
                Receive::Once
            }
        };
        match &conn.transport {
            Transport::Socket(fd) => self.driver.receive(key, fd.as_raw_fd(), receive),
            Transport::Tls(tls) if tls.has_socket_ended() => conn.ops.receiving = false,
            Transport::Tls(tls) => self.driver.receive(key, tls.socket().as_raw_fd(), receive),
            // The parent of a stream receives its bytes.
            Transport::Stream(_) | Transport::Sink => self.receive_on_stream(key),
        }
    }

    #[cold]
    pub(super) fn pause_reading(&mut self, key: Key) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        if !conn.wants_input {
            return;
        }
        conn.wants_input = false;
        conn.single_shots = ALL;
        if conn.ops.receiving && conn.transport.socket().is_some() && !self.batches.has_blocks(key)
        {
            self.driver.cancel_receive(key);
        }
    }

    /// Resumes reading after [`Connections::pause_reading`], or continues a transfer that has
    /// waited for its target.
    pub(super) fn resume_reading(&mut self, key: Key) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        if unlikely(conn.splice.is_some()) {
            self.transfers.ready.push(key);
        } else if unlikely(!conn.wants_input) {
            conn.wants_input = true;
            self.receive_more(key);
        }
    }

    #[inline]
    pub(super) fn is_paused(&self, key: Key) -> bool {
        self.conns.at(key).is_some_and(|conn| !conn.wants_input)
    }

    /// Whether everything queued has been sent.
    #[inline]
    pub(super) fn is_flushed(&self, key: Key) -> bool {
        self.conns.at(key).is_some_and(Conn::is_flushed)
    }

    /// Whether segments wait behind the one being sent.
    #[inline]
    pub(super) fn has_queue(&self, key: Key) -> bool {
        self.conns.at(key).is_some_and(|conn| !conn.out.is_empty())
    }

    pub(super) fn queued_bytes(&self, key: Key) -> usize {
        self.conns.at(key).map_or(0, Conn::waiting_bytes)
    }

    /// Whether a send is pending, or a spliced body waits until the socket takes more.
    pub(super) fn is_sending(&self, key: Key) -> bool {
        let conn = self.conns.at(key);
        conn.is_some_and(|conn| conn.ops.sending || conn.ops.polling_out)
    }

    /// Whether another request can be sent after the current one.
    #[inline]
    pub(super) fn is_reusable(&self, key: Key) -> bool {
        self.conns.at(key).is_some_and(Conn::is_reusable)
    }

    /// Whether the other end has sent or taken bytes.
    pub(super) fn is_established(&self, key: Key) -> bool {
        self.conns.at(key).is_some_and(|conn| conn.established)
    }

    /// Whether the connection is established, TLS included.
    pub(super) fn is_connected(&self, key: Key) -> bool {
        self.conns.at(key).is_some_and(|conn| {
            conn.established
                || match &conn.transport {
                    Transport::Socket(socket) => self.driver.is_connected(socket.as_fd()),
                    Transport::Stream(stream) => self.is_http2_ready(stream.parent()),
                    Transport::Tls(_) | Transport::Sink => false,
                }
        })
    }

    /// Marks a connection as established; returns false if it was before.
    pub(super) fn establish(&mut self, key: Key) -> bool {
        let conn = self.conns.at_mut(key);
        conn.is_some_and(Conn::establish)
    }

    /// Whether the other end will send nothing more; false for a closed connection.
    #[inline]
    pub(super) fn has_ended(&self, key: Key) -> bool {
        let conn = self.conns.find(key);
        conn.is_some_and(|conn| conn.has_ended() && !conn.state.is_closed())
    }

    /// Whether nothing more can be sent.
    pub(super) fn is_finished(&self, key: Key) -> bool {
        let conn = self.conns.at(key);
        conn.is_some_and(|conn| conn.sending_half == SendingHalf::Ended)
    }

    pub(super) fn has_failed(&self, key: Key) -> bool {
        let conn = self.conns.at(key);
        conn.is_some_and(|conn| matches!(conn.state, ConnState::Failed(_)))
    }

    /// Returns the deadline of a connection on which nothing is in progress.
    pub(super) fn idle_deadline(&self, key: Key) -> Option<u64> {
        let conn = self.conns.find(key).filter(|conn| conn.is_idle());
        conn.map(|conn| conn.timer.deadline)
    }

    /// Returns the tick at which a connection times out.
    #[cfg(test)]
    pub(super) fn deadline(&self, key: Key) -> Option<u64> {
        let conn = self.conns.at(key);
        conn.map(|conn| conn.timer.deadline)
            .filter(|tick| *tick != NEVER)
    }

    /// Reports whether the send backlog of `key` is large enough that reading from its source must
    /// pause.
    pub(super) fn is_congested(&self, key: Key) -> bool {
        let conn = self.conns.at(key);
        conn.is_some_and(|conn| self.holds_too_much(conn))
    }

    #[inline]
    fn holds_too_much(&self, conn: &Conn) -> bool {
        match &conn.transport {
            Transport::Stream(stream) => {
                let held = conn.out.bytes() + stream.unsent_bytes();
                held > self.stream_share(stream.parent()).min(HELD_MAX)
            }
            _ => conn.waiting_bytes() > HELD_MAX,
        }
    }

    /// Moves the deadline of a connection to `wait` ticks from now.
    #[inline(always)]
    pub(super) fn set_deadline(&mut self, key: Key, wait: u64) {
        let now = self.clock.now.tick;
        if let Some(conn) = self.conns.at_mut(key) {
            self.deadlines.for_conn(&mut conn.timer, key, now).set(wait);
        }
    }

    pub(super) fn clear_deadline(&mut self, key: Key) {
        if let Some(conn) = self.conns.at_mut(key) {
            conn.timer.deadline = NEVER;
        }
    }

    /// Collects the deadlines that have passed, for [`Connections::next_due`].
    pub(super) fn collect_due(&mut self) {
        self.deadlines.collect_due(self.clock.now.tick);
    }

    /// Returns the next connection whose deadline has passed.
    pub(super) fn next_due(&mut self) -> Option<Key> {
        self.deadlines
            .next_due(&mut self.conns, self.clock.now.tick)
    }

    /// Returns how long the worker may sleep without missing a deadline, at most `most`.
    pub(super) fn time_to_next_deadline(&self, most: Duration) -> Duration {
        let has_bulk = self.batches.has_sends() || !self.transfers.ready.is_empty();
        if unlikely(has_bulk || self.tls.has_work() || !self.departures.is_empty()) {
            return Duration::ZERO;
        }
        self.deadlines.time_to_next(most, self.clock.now.micros)
    }

    /// Returns how many ticks remain of `timeout`, counted from when the other end last took bytes.
    /// The kernel's buffer is large, so a slow reader can make progress for long without an event.
    pub(super) fn time_to_take_bytes(&self, key: Key, timeout: u64) -> Option<u64> {
        let left = timeout.saturating_sub(self.ticks_since_delivery(key)?);
        // A timeout has one tick more than its duration.
        (left > 1).then_some(left)
    }

    fn ticks_since_delivery(&self, key: Key) -> Option<u64> {
        let conn = self.conns.find(key).filter(|conn| conn.established)?;
        let socket = conn.transport.socket();
        if let Some(time) = socket.and_then(|socket| self.driver.time_since_delivery(socket)) {
            return Some(time.as_millis() as u64 / TICK_MILLIS);
        }
        // A stream whose window is open only waits for the socket of its parent.
        if let Transport::Stream(stream) = &conn.transport
            && let Some(Role::Http2(session)) = self.find_role(stream.parent())
            && session.is_waiting_to_send(key)
        {
            return self.ticks_since_delivery(stream.parent());
        }
        Some(conn.sent_at.elapsed(self.clock.now.tick))
    }

    /// Whether bytes wait for the other end, in weir or in the kernel.
    pub(super) fn has_undelivered_bytes(&self, key: Key) -> bool {
        !self.is_flushed(key) || self.is_sending(key) || self.has_unacknowledged_bytes(key)
    }

    /// Whether the other end will send nothing more, even if not all that it sent has been read.
    pub(super) fn has_left(&self, key: Key) -> bool {
        let conn = self.conns.at(key);
        conn.is_none_or(|conn| {
            conn.ended
                || conn
                    .transport
                    .socket()
                    .is_some_and(|socket| self.driver.has_hung_up(socket))
        })
    }

    /// Whether bytes were sent that the other end has not acknowledged.
    pub(super) fn has_unacknowledged_bytes(&self, key: Key) -> bool {
        let conn = self.conns.at(key);
        conn.is_some_and(|conn| conn.unacknowledged_bytes(&self.driver) > 0)
    }

    /// Returns the address of the other end.
    pub(super) fn address(&self, key: Key) -> Option<SocketAddr> {
        let conn = self.conns.find(key)?;
        match (conn.peer.address(), &conn.transport) {
            (Some(address), _) => Some(address),
            (None, Transport::Stream(stream)) => self.address(stream.parent()),
            (None, transport) => self.driver.peer_address(transport.socket()?),
        }
    }

    /// Returns the address of the other end, and remembers it: the kernel forgets it when the
    /// connection ends.
    pub(super) fn remember_address(&mut self, key: Key) -> Option<SocketAddr> {
        let address = self.address(key)?;
        let conn = self.conns.at_mut(key)?;
        if matches!(conn.peer, Peer::Unknown) {
            conn.peer = address.into();
        }
        Some(address)
    }

    /// Shuts down the sending half as soon as everything queued has been sent.
    pub(super) fn finish(&mut self, key: Key) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        if conn.sending_half == SendingHalf::Ended {
            return;
        }
        if unlikely(conn.is_sending_paused()) {
            conn.sending_half = SendingHalf::PausedEnding;
            return;
        }
        conn.sending_half = SendingHalf::Ending;
        if !conn.is_flushed() {
            return self.driver.expedite_completions();
        }
        // If the connection is still being established, a shutdown would make the kernel abandon
        // it.
        if !self.is_connected(key) || self.tls_conn(key).is_some_and(|mut tls| !tls.finish()) {
            return;
        }
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        conn.sending_half = SendingHalf::Ended;
        if let Some(socket) = conn.transport.socket()
            && !conn.ended
        {
            self.driver.finish_sending(socket);
        }
    }

    /// Makes the other end see a reset when the connection is closed.
    pub(super) fn reset_on_close(&mut self, key: Key) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        if let Transport::Tls(tls) = &mut conn.transport {
            tls.abort();
        }
        if let Some(socket) = conn.transport.socket() {
            self.driver.reset_on_close(socket);
        }
    }

    /// Cancels all operations of a failed connection. Its role learns of the failure after the last
    /// completion ([`Next::Failed`]), because only then is it known how many bytes the kernel took.
    pub(super) fn fail(&mut self, key: Key, error: Errno) -> Next {
        let Some(conn) = self.conns.at_mut(key) else {
            return Next::Nothing;
        };
        if !conn.state.is_over() {
            conn.state = ConnState::Failed(error.into());
        }
        conn.wants_input = false;
        self.cancel_all(key);
        self.after_failure(key)
    }

    /// Returns the bytes that were not sent, and sends nothing more.
    pub(super) fn stop_sending(&mut self, key: Key) -> SendQueue {
        let conn = self.conns.at_mut(key);
        conn.map_or_else(SendQueue::default, |conn| {
            conn.sending_half = SendingHalf::Ended;
            std::mem::take(&mut conn.out)
        })
    }

    /// Stops reading from an idle connection that another worker needs. [`Next::Left`] reports that
    /// the connection can be moved: it is returned here, or after the last completion.
    pub(super) fn leave(&mut self, key: Key) -> Next {
        let conn = self.conns.at_mut(key);
        conn.map_or(Next::Nothing, |conn| conn.leave(key, &mut self.driver))
    }

    /// Closes a connection: its operations are cancelled, its buffers return with their
    /// completions. The counters of its role must have been updated before.
    pub(super) fn close(&mut self, key: Key) {
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        if conn.state.is_closed() {
            return;
        }
        conn.state = ConnState::Closed;
        conn.splice = None;
        if unlikely(!self.transfers.paused.is_empty()) {
            self.transfers.paused.remove(&key);
        }
        let unsent = std::mem::take(&mut conn.out);
        self.give_back_all(unsent);
        self.cancel_all(key);
        if let Some(mut tls) = self.tls_conn(key) {
            tls.close();
        }
        self.free_when_idle(key);
    }

    /// Returns a segment to the pool; its bytes are no longer needed.
    #[inline]
    pub(super) fn give_back(&mut self, segment: Segment) {
        self.driver.buffers().give(segment);
    }

    pub(super) fn give_back_all(&mut self, queue: SendQueue) {
        queue.release(self.driver.buffers());
    }

    /// Frees memory that only a burst needed; returns whether a burst has ended.
    pub(super) fn release_memory(&mut self) -> bool {
        self.transfers.pipes.trim();
        let is_burst_over = self.driver.buffers().trim();
        self.conns.release_memory() || is_burst_over
    }
}

/// Whether a call failed for lack of a resource of this node, whatever its destination.
pub(crate) fn is_local_resource_error(error: Errno) -> bool {
    matches!(
        error,
        Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM | Errno::ADDRNOTAVAIL
    )
}

/// Returns whether the error of a connection that was never established shows that nothing listens.
/// A process that ends removes its unix socket, and resets the connections in its backlog.
pub(crate) fn is_refusal(error: Errno) -> bool {
    matches!(error, Errno::CONNREFUSED | Errno::NOENT | Errno::CONNRESET)
}
