//! The QUIC connections of one socket: their packets, their admission and their timers.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use quinn_proto::{
    DatagramEvent, EcnCodepoint, Endpoint, EndpointEvent, Incoming, ServerConfig, Transmit,
};
use weir_balance::admission::client_limits::ClientPermit;
use weir_balance::admission::shared_capacity::SharedCapacity;
use weir_balance::table::Listener;
use weir_base::connection_id::{SOCKETS_MAX, SocketIdentity, destination_id};
use weir_base::datagram::{DatagramPath, OutgoingDatagrams};
use weir_base::fault::Fault;
use weir_base::slab::{Key, Slab};
use weir_http::h2::{Room, WindowPool};
use weir_http::h3::Http3Code;
use weir_telemetry::stats::WorkerStats;

use crate::backlog::HandshakeBacklog;
use crate::connection::{EndpointContext, Http3Connection, UnfinishedHandshake};
use crate::event::{QuicEvent, ReadProgress, WriteProgress};
use crate::handshake::SharedHandshakeState;
use crate::settings::{endpoint_config, transport_config};

/// Number of unfinished handshakes, or of waiting datagrams, from which a new client must prove its
/// address by a Retry.
const RETRY_FROM: usize = 256;

/// Maximum number of unfinished handshakes. A further one displaces the oldest of the client that
/// has the most.
const UNFINISHED_MAX: usize = 4096;

const DISPLACED: &str = "too many handshakes are unfinished, so an old one was dropped";

/// Maximum number of waiting replies that belong to no connection.
const REPLIES_MAX: usize = 256;

/// Maximum number of stateless resets in an interval. After a crash every client needs one, and
/// each is shorter than the packet that causes it.
const RESETS_MAX: u32 = 100;
const RESET_INTERVAL: Duration = Duration::from_millis(20);

/// Minimum length of a datagram that opens a connection (RFC 9000 section 14.1).
const FIRST_DATAGRAM_BYTES: usize = 1200;

/// The server's end of QUIC on one socket.
///
/// In each iteration the worker sets the time, passes in datagrams, takes the events, and then
/// sends what [`QuicEndpoint::transmit`] returns. Calls for a connection that has ended do nothing.
pub struct QuicEndpoint {
    quic: Endpoint,
    config: ServerConfig,
    shared: Arc<SharedHandshakeState>,
    identity: SocketIdentity,
    started: Instant,
    context: EndpointContext,
    connections: Slab<Box<Http3Connection>>,
    /// The connections by the numbers that quinn-proto has given them.
    by_handle: Vec<Option<Key>>,
    /// Connections that may have events, and those that may have something to send.
    polled: VecDeque<Key>,
    sending: VecDeque<Key>,
    timers: BTreeSet<(Instant, Key)>,
    backlog: HandshakeBacklog,
    replies: VecDeque<OutgoingDatagrams>,
    /// Number of stateless resets since `resets_since`.
    resets: u32,
    resets_since: Instant,
}

impl QuicEndpoint {
    #[must_use]
    pub fn new(
        listener: &Arc<Listener>,
        identity: SocketIdentity,
        windows: WindowPool,
        stats: Arc<WorkerStats>,
        now: Instant,
    ) -> QuicEndpoint {
        let shared = Arc::new(SharedHandshakeState::new(Arc::clone(listener)));
        // The key for tokens is that of this socket alone: the response to a Retry carries our id.
        let mut config = ServerConfig::with_crypto(shared.clone());
        config.time_source(shared.clone());
        let mut endpoint = QuicEndpoint {
            quic: Endpoint::new(Arc::new(endpoint_config(identity)), None, true, None),
            config,
            shared,
            identity,
            started: now,
            context: EndpointContext {
                now,
                micros: 0,
                events: VecDeque::new(),
                room: Room::default(),
                windows,
                stats,
                unfinished: SharedCapacity::new(UNFINISHED_MAX),
            },
            connections: Slab::default(),
            by_handle: Vec::new(),
            polled: VecDeque::new(),
            sending: VecDeque::new(),
            timers: BTreeSet::new(),
            backlog: HandshakeBacklog::new(),
            replies: VecDeque::new(),
            resets: 0,
            resets_since: now,
        };
        endpoint.configure(listener);
        endpoint
    }

    /// Uses these settings for new connections.
    pub fn configure(&mut self, listener: &Arc<Listener>) {
        self.shared.state().listener = Arc::clone(listener);
        self.config.transport = Arc::new(transport_config(&listener.config));
        let config = Arc::new(self.config.clone());
        self.quic.set_server_config(Some(config));
    }

    /// Sets the time for the calls that follow, and does what is due. `unix_time` is the time since
    /// 1970.
    pub fn advance(&mut self, now: Instant, unix_time: Duration) {
        self.shared.state().unix_time = unix_time;
        self.context.now = now;
        self.context.micros = now.duration_since(self.started).as_micros() as u64;
        while let Some(&(_, key)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.timers.pop_first();
            let Some(connection) = self.connections.find_mut(key) else {
                continue;
            };
            connection.marks.timer = None;
            if connection.handle_timeout(&mut self.context) {
                self.touch(key);
            } else {
                self.discard(key);
            }
        }
    }

    /// Handles a datagram. That of a new client only waits for [`QuicEndpoint::admit_next`].
    ///
    /// `has_reader` reports whether a process may still read the socket with this number.
    pub fn receive(
        &mut self,
        path: DatagramPath,
        bytes: &[u8],
        has_reader: impl FnOnce(u32) -> bool,
    ) {
        self.context.stats.http3.received.inc();
        if !permits_reply(path) {
            return self.context.stats.http3.dropped_by_address.inc();
        }
        let identity = &self.identity;
        let number = destination_id(bytes).map(|id| identity.secret.decode(id));
        let is_ours = number == Some(identity.number);
        let has_long_header = bytes.first().is_some_and(|first| first & 0x80 != 0);
        // quinn-proto responds to an unknown id with a stateless reset, which the client believes.
        // So it must not see the packets of another socket whose reader may be alive. Their arrival
        // here proves nothing: the kernel steers a segmented send by its first datagram alone.
        let is_orphan = |number| number < SOCKETS_MAX && !has_reader(number);
        if is_ours || !has_long_header && number.is_some_and(is_orphan) {
            let Some(incoming) = self.handle(path, bytes.into()) else {
                return;
            };
            self.quic.ignore(incoming);
        }
        let stats = &self.context.stats.http3;
        if !has_long_header || bytes.len() < FIRST_DATAGRAM_BYTES {
            stats.dropped_as_foreign.inc();
        } else if !self.backlog.push(path, bytes, is_ours) {
            stats.dropped_by_backlog.inc();
        }
    }

    /// Handles the next waiting datagram of a new client, which can take as long as a TLS
    /// handshake. Returns false if none waits.
    ///
    /// `admit` decides whether a client may connect. The handshake holds the permit that it returns
    /// only if the client has proved its address: a forged one must not use up its owner's permits.
    pub fn admit_next(
        &mut self,
        admit: impl FnOnce(SocketAddr) -> Result<Option<ClientPermit>, Fault>,
    ) -> bool {
        let Some((path, bytes)) = self.backlog.pop() else {
            return false;
        };
        let Some(incoming) = self.handle(path, bytes) else {
            return true;
        };
        let stats = &self.context.stats.http3;
        let mut reply = Vec::new();
        let transmit = match admit(path.remote) {
            Err(_) => {
                stats.handshakes_refused.inc();
                Some(self.quic.refuse(incoming, &mut reply))
            }
            Ok(_) if self.is_flooded() && incoming.may_retry() => {
                stats.retries.inc();
                self.quic.retry(incoming, &mut reply).ok()
            }
            Ok(permit) => self.accept(incoming, permit, &mut reply),
        };
        if let Some(transmit) = transmit {
            self.reply(&transmit, reply);
        }
        true
    }

    /// Reports whether enough handshakes are unfinished or waiting to suggest forged addresses.
    #[must_use]
    pub fn is_flooded(&self) -> bool {
        self.unfinished().max(self.backlog()) >= RETRY_FROM
    }

    /// Returns the number of datagrams that wait for [`QuicEndpoint::admit_next`].
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.backlog.len()
    }

    /// Returns the number of handshakes in progress.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        self.context.unfinished.len()
    }

    /// Whether it has no connection, and nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.connections.is_empty() && self.replies.is_empty()
    }

    pub fn next_event(&mut self) -> Option<QuicEvent> {
        loop {
            if let Some(event) = self.context.events.pop_front() {
                return Some(event);
            }
            let key = self.polled.pop_front()?;
            self.poll(key);
        }
    }

    /// Appends about one block of a request to `out`, as HTTP/1.1.
    pub fn read(&mut self, key: Key, stream: u64, out: &mut Vec<u8>) -> ReadProgress {
        self.touch(key);
        let connection = self.connections.find_mut(key);
        connection.map_or(ReadProgress::Failed, |connection| {
            connection.read(stream, out, &mut self.context)
        })
    }

    /// Offers the next bytes of an HTTP/1.1 response to a stream.
    pub fn write(&mut self, key: Key, stream: u64, bytes: &[u8]) -> WriteProgress {
        self.touch(key);
        let connection = self.connections.find_mut(key);
        connection.map_or_else(WriteProgress::default, |connection| {
            connection.write(stream, bytes, self.context.now)
        })
    }

    /// Ends a stream, by a reset unless it has taken the whole response.
    pub fn close_stream(&mut self, key: Key, stream: u64) {
        self.touch(key);
        if let Some(connection) = self.connections.find_mut(key) {
            connection.close_request(stream, &mut self.context);
        }
    }

    /// Asks a client to send no more requests. Those that come within two seconds are still served.
    pub fn leave(&mut self, key: Key) {
        self.touch(key);
        if let Some(connection) = self.connections.find_mut(key) {
            connection.leave(self.context.now);
        }
    }

    /// Whether a client has acknowledged all responses.
    pub fn is_flushed(&mut self, key: Key) -> bool {
        let connection = self.connections.find_mut(key);
        connection.is_none_or(|connection| connection.is_flushed())
    }

    /// Closes a connection at once.
    pub fn close(&mut self, key: Key, code: Http3Code) {
        self.touch(key);
        if let Some(connection) = self.connections.find_mut(key) {
            connection.close(code, &mut self.context);
        }
    }

    /// Calls `visit` with each connection, its client, and an estimate of its memory in bytes.
    pub fn visit_memory(&self, mut visit: impl FnMut(Key, SocketAddr, usize)) {
        for key in self.connections.keys() {
            if let Some(connection) = self.connections.find(key) {
                let (client, bytes) = connection.held_bytes();
                visit(key, client, bytes);
            }
        }
    }

    /// Drops a connection immediately to free its memory. The client is notified with a single
    /// packet.
    pub fn abort(&mut self, key: Key) {
        let Some(connection) = self.connections.find_mut(key) else {
            return;
        };
        connection.close(Http3Code::ExcessiveLoad, &mut self.context);
        let mut packet = Vec::new();
        if let Some(transmit) = connection.transmit(1, &mut packet, &mut self.context) {
            self.reply(&transmit, packet);
        }
        self.discard(key);
    }

    /// Replaces `out` by the next datagrams to send, at most `segments_max`; returns false if there
    /// are none. Connections take turns.
    pub fn transmit(&mut self, segments_max: usize, out: &mut OutgoingDatagrams) -> bool {
        if let Some(reply) = self.replies.pop_front() {
            out.bytes.clone_from(&reply.bytes);
            out.path = reply.path;
            out.length = reply.length;
            return true;
        }
        while let Some(key) = self.sending.pop_front() {
            let Some(connection) = self.connections.find_mut(key) else {
                continue;
            };
            out.bytes.clear();
            let transmit = connection.transmit(segments_max, &mut out.bytes, &mut self.context);
            if let Some(transmit) = transmit {
                describe(&transmit, out);
                self.sending.push_back(key);
                return true;
            }
            connection.marks.may_send = false;
            self.set_timer(key);
        }
        false
    }

    /// Whether [`QuicEndpoint::transmit`] may have more to send.
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.sending.is_empty() || !self.replies.is_empty()
    }

    /// Returns when the worker must call the endpoint again, even if no datagram arrives.
    /// `can_send` is false while the socket is full.
    #[must_use]
    pub fn next_task(&self, can_send: bool) -> Option<Instant> {
        let has_events = !self.polled.is_empty() || !self.context.events.is_empty();
        if self.has_output() && can_send || has_events || self.backlog() > 0 {
            return Some(self.context.now);
        }
        self.timers.first().map(|(at, _)| *at)
    }

    /// Passes a datagram to quinn-proto; returns the client if it is a new one.
    fn handle(&mut self, path: DatagramPath, bytes: BytesMut) -> Option<Incoming> {
        let has_long_header = bytes.first().is_some_and(|first| first & 0x80 != 0);
        let length = bytes.len();
        let is_short = length < FIRST_DATAGRAM_BYTES;
        let now = self.context.now;
        let ecn = EcnCodepoint::from_bits(path.ecn);
        let mut reply = Vec::new();
        let event = self
            .quic
            .handle(now, path.remote, path.local, ecn, bytes, &mut reply);
        match event? {
            DatagramEvent::NewConnection(incoming) => return Some(incoming),
            DatagramEvent::Response(transmit) => {
                if has_long_header || self.admits_reset() {
                    self.reply(&transmit, reply);
                }
            }
            DatagramEvent::ConnectionEvent(handle, event) => {
                let key = (*self.by_handle.get(handle.0)?)?;
                let connection = self.connections.find_mut(key)?;
                if is_short && !connection.admits_short_datagram(path.remote, now) {
                    return None;
                }
                connection.receive(event, length, now);
                self.touch(key);
                if has_long_header {
                    self.report_failure(path.remote);
                }
            }
        }
        None
    }

    /// Begins a handshake; returns the reply if it fails at once.
    fn accept(
        &mut self,
        incoming: Incoming,
        permit: Option<ClientPermit>,
        reply: &mut Vec<u8>,
    ) -> Option<Transmit> {
        let is_proved = incoming.remote_address_validated();
        let client = incoming.remote_address();
        let now = self.context.now;
        self.shared.state().failure = None;
        let accepted = self.quic.accept(incoming, now, reply, None);
        self.report_failure(client);
        let (handle, quic) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                self.context.stats.http3.handshakes_failed.inc();
                return error.response;
            }
        };
        let listener = Arc::clone(&self.shared.state().listener);
        let timeout = listener.tls.as_ref().map(|tls| tls.handshake_timeout);
        let deadline = now + timeout.map_or(Duration::ZERO, |timeout| timeout.duration());
        let permit = if is_proved {
            permit
        } else {
            // The address may be forged, so its owner gets the permit back at once.
            drop(permit);
            None
        };
        let mut displaced = None;
        let key = self.connections.insert_with(|key| {
            let handshake = UnfinishedHandshake {
                key,
                client,
                _permit: permit,
            };
            let counted_for = is_proved.then_some(client.ip());
            let (ticket, oldest) = self.context.unfinished.push(counted_for, handshake);
            displaced = oldest;
            Box::new(Http3Connection::new(
                key,
                handle,
                quic,
                &listener.config,
                deadline,
                ticket,
                &self.context,
            ))
        });
        if self.by_handle.len() <= handle.0 {
            self.by_handle.resize(handle.0 + 1, None);
        }
        self.by_handle[handle.0] = Some(key);
        self.touch(key);
        if let Some(displaced) = displaced {
            self.discard(displaced.key);
            self.context.events.push_back(QuicEvent::HandshakeFailed {
                client: displaced.client,
                reason: DISPLACED,
                name: Box::default(),
            });
        }
        None
    }

    /// Reports the handshake that the last datagram has made fail, if there is one.
    fn report_failure(&mut self, client: SocketAddr) {
        if let Some((reason, name)) = self.shared.state().failure.take() {
            self.context.events.push_back(QuicEvent::HandshakeFailed {
                client,
                reason,
                name,
            });
        }
    }

    /// Counts a stateless reset, and reports whether it may be sent (RFC 9000 section 10.3).
    fn admits_reset(&mut self) -> bool {
        if self.context.now >= self.resets_since + RESET_INTERVAL {
            self.resets_since = self.context.now;
            self.resets = 0;
        }
        self.resets = self.resets.saturating_add(1);
        self.resets <= RESETS_MAX
    }

    fn reply(&mut self, transmit: &Transmit, bytes: Vec<u8>) {
        if self.replies.len() < REPLIES_MAX {
            let mut reply = OutgoingDatagrams {
                bytes,
                ..OutgoingDatagrams::default()
            };
            describe(transmit, &mut reply);
            self.replies.push_back(reply);
        }
    }

    /// Queues a connection on which something has happened.
    fn touch(&mut self, key: Key) {
        let Some(connection) = self.connections.find_mut(key) else {
            return;
        };
        if !std::mem::replace(&mut connection.marks.may_have_events, true) {
            self.polled.push_back(key);
        }
        if !std::mem::replace(&mut connection.marks.may_send, true) {
            self.sending.push_back(key);
        }
    }

    fn poll(&mut self, key: Key) {
        // Events can cause output. While the mark is set, this does not queue another poll.
        self.touch(key);
        let Some(connection) = self.connections.find_mut(key) else {
            return;
        };
        connection.marks.may_have_events = false;
        connection.poll(&mut self.context);
        while let Some(event) = connection.quic.poll_endpoint_events() {
            let is_drained = event.is_drained();
            if let Some(response) = self.quic.handle_event(connection.handle, event) {
                // The only response of an endpoint is a list of new ids.
                connection.quic.handle_event(response);
                connection.charge_new_id(&mut self.context);
            }
            if is_drained {
                return self.remove(key);
            }
        }
        self.set_timer(key);
    }

    /// Makes sure that a connection is woken in time. Its timeout mostly moves to a later time, and
    /// an entry that fires early does no harm.
    fn set_timer(&mut self, key: Key) {
        let Some(connection) = self.connections.find_mut(key) else {
            return;
        };
        let Some(at) = connection.next_timeout() else {
            return;
        };
        if connection.marks.timer.is_none_or(|before| at < before) {
            if let Some(before) = connection.marks.timer.replace(at) {
                self.timers.remove(&(before, key));
            }
            self.timers.insert((at, key));
        }
    }

    /// Drops a connection without notifying its client.
    fn discard(&mut self, key: Key) {
        if let Some(connection) = self.connections.find(key) {
            self.quic
                .handle_event(connection.handle, EndpointEvent::drained());
            self.remove(key);
        }
    }

    /// Drops a connection that quinn-proto has forgotten.
    fn remove(&mut self, key: Key) {
        let Some(mut connection) = self.connections.remove(key) else {
            return;
        };
        connection.end(&mut self.context);
        self.by_handle[connection.handle.0] = None;
        if let Some(at) = connection.marks.timer {
            self.timers.remove(&(at, key));
        }
    }
}

/// Reports whether a datagram was sent from one host to one host, and from a port that can receive.
fn permits_reply(path: DatagramPath) -> bool {
    let source = path.remote.ip().to_canonical();
    path.remote.port() != 0
        && !source.is_unspecified()
        && is_unicast(source)
        && path.local.is_none_or(is_unicast)
}

fn is_unicast(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => !address.is_multicast() && !address.is_broadcast(),
        IpAddr::V6(address) => !address.is_multicast(),
    }
}

/// Sets the destination and the length of datagrams whose bytes are in `out` already.
pub(crate) fn describe(transmit: &Transmit, out: &mut OutgoingDatagrams) {
    out.path = DatagramPath {
        remote: transmit.destination,
        local: transmit.src_ip,
        ecn: transmit.ecn.map_or(0, |ecn| ecn as u8),
    };
    out.bytes.truncate(transmit.size);
    out.length = transmit.segment_size.unwrap_or(transmit.size);
}
