//! HTTP/3 connections, whose streams are connections of their own as with HTTP/2 (`streams.rs`).
//!
//! The carrier of such streams has no socket and no bytes. It stands for a connection of the
//! endpoint of a UDP socket (`quic_sockets.rs`), which translates between QUIC and HTTP/1.1.

use std::net::SocketAddr;

use rustix::io::Errno;
use weir_balance::admission::client_limits::ClientPermit;
use weir_balance::table::Listener;
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_base::time::ticks::{Timeout, ticks};
use weir_http::h3::Http3Code;
use weir_quic::{QuicClient, ReadProgress};
use weir_runtime::driver::Driver;

use super::conn::{Conn, Transport};
use super::peer::{Peer, PeerDetails};
use super::quic_sockets::{SocketService, with_endpoint};
use super::role::Role;
use super::streams::{self, StreamTransport};
use super::{Connections, LINGER};

pub(crate) enum QuicRole {
    /// A UDP socket, with its key among the [`QuicSockets`](super::quic_sockets::QuicSockets).
    Socket(Key),
    /// A connection from a client.
    Session(Box<QuicSession>),
}

pub(crate) struct QuicSession {
    pub(crate) listener: ListenerSlot,
    socket: Key,
    /// The connection, by its key in the endpoint.
    connection: Key,
    pub(super) client: QuicClient,
    /// The open streams with their numbers, in ascending order.
    streams: Vec<(u64, Key)>,
    /// Number of requests after which the client is asked to use another connection.
    requests_max: u32,
    head: Timeout,
    idle: Timeout,
    phase: QuicPhase,
    /// The tick at which its last stream was closed.
    pub(crate) idle_since: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuicPhase {
    Open,
    /// Its client was asked to send no more requests.
    Leaving,
    /// The QUIC connection has ended. The carrier stays until its last stream is closed, because
    /// the log of a request needs the address and the TLS of its client.
    Ended,
}

impl QuicSession {
    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }
}

/// Returns a carrier that has not been closed.
pub(crate) fn carrier<D>(conns: &Connections<D>, key: Key) -> Option<&QuicSession> {
    match &conns.conns.find(key)?.role {
        Role::Quic(QuicRole::Session(carrier)) => Some(carrier),
        _ => None,
    }
}

/// Whether the socket of a connection accepts no more clients, and this one does not know yet.
pub(crate) fn must_leave<D>(conns: &Connections<D>, carrier: &QuicSession) -> bool {
    let socket = conns.quic.sockets.find(carrier.socket);
    carrier.phase == QuicPhase::Open
        && socket.is_some_and(|socket| socket.service != SocketService::Accepting)
}

pub(super) fn carrier_mut<D>(conns: &mut Connections<D>, key: Key) -> Option<&mut QuicSession> {
    match &mut conns.conns.find_mut(key)?.role {
        Role::Quic(QuicRole::Session(carrier)) => Some(carrier),
        _ => None,
    }
}

/// Adds the carrier for a connection of a socket's endpoint.
pub(crate) fn add_carrier<D: Driver>(
    conns: &mut Connections<D>,
    socket_key: Key,
    connection: Key,
    listener: &Listener,
    client: QuicClient,
    permit: Option<ClientPermit>,
) -> Option<Key> {
    let socket = conns.quic.sockets.at_mut(socket_key)?;
    let mut peer = PeerDetails::from_address(client.address);
    peer.destination = client.local.map(|ip| SocketAddr::new(ip, socket.port));
    peer.permit = permit;
    let config = &listener.config;
    let carrier = QuicSession {
        listener: listener.slot,
        socket: socket_key,
        connection,
        client,
        streams: Vec::new(),
        requests_max: config.limits.requests_max(),
        head: config.timeouts.head,
        idle: config.timeouts.idle,
        phase: QuicPhase::Open,
        idle_since: 0,
    };
    let role = Role::Quic(QuicRole::Session(Box::new(carrier)));
    let key = conns.conns.insert_with(|_| Conn {
        peer: Peer::Detailed(peer),
        ..Conn::new(Transport::Sink, role)
    });
    socket.carriers.insert(connection, key);
    conns.streams.count += 1;
    conns.stats.http3.connections.up();
    watch(conns, key);
    Some(key)
}

/// Uses another address of the client for its further requests.
pub(crate) fn moved<D>(conns: &mut Connections<D>, key: Key, address: SocketAddr) {
    if let Some(peer) = conns.conns.at_mut(key).and_then(|conn| conn.peer.details()) {
        peer.address = address;
    }
}

/// Adds the connection of a new stream.
pub(crate) fn open_stream<D: Driver>(conns: &mut Connections<D>, carrier_key: Key, number: u64) {
    let Some(listener) = carrier(conns, carrier_key).map(|carrier| carrier.listener) else {
        return;
    };
    let role = Role::client_stream(listener, false);
    let transport = StreamTransport::over_quic(carrier_key, number);
    let key = conns.conns.insert_with(|_| Conn::new(transport, role));
    conns.streams.count += 1;
    conns.clear_deadline(carrier_key);
    if let Some(carrier) = carrier_mut(conns, carrier_key) {
        carrier.streams.push((number, key));
        let is_last = number + 1 == u64::from(carrier.requests_max);
        let head = carrier.head.ticks();
        conns.set_deadline(key, head);
        if is_last {
            leave(conns, carrier_key);
        }
    }
    pull(conns, key);
}

/// Returns the connection of a carrier's stream, unless that has been closed.
pub(crate) fn find_stream<D>(conns: &Connections<D>, carrier_key: Key, number: u64) -> Option<Key> {
    let streams = &carrier(conns, carrier_key)?.streams;
    let at = streams.binary_search_by_key(&number, |stream| stream.0);
    at.ok().map(|at| streams[at].1)
}

/// Reads from a stream, if its role has taken all earlier bytes and wants more.
pub(crate) fn pull<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let conn = conns.conns.find(key);
    let Some(conn) = conn.filter(|conn| conn.wants_input && !conn.ops.receiving) else {
        return;
    };
    if conn.has_ended() {
        return;
    }
    let Some(route) = StreamRoute::for_connection(conns, conn) else {
        return;
    };
    let mut text = std::mem::take(&mut conns.quic.text);
    text.clear();
    let progress = with_endpoint(conns, route.socket, |endpoint| {
        endpoint.read(route.connection, route.number, &mut text)
    });
    match progress {
        Some(ReadProgress::Open) if text.is_empty() => {}
        Some(ReadProgress::Open) => streams::append(conns, key, &text, false),
        Some(ReadProgress::Complete) => streams::append(conns, key, &text, true),
        Some(ReadProgress::Failed) | None => streams::fail(conns, key, Errno::CONNRESET),
    }
    conns.quic.text = text;
}

/// Offers a stream the bytes that its role is sending.
pub(crate) fn push<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let Some(route) = conns
        .conns
        .find(key)
        .and_then(|stream| StreamRoute::for_connection(conns, stream))
    else {
        return;
    };
    let (Some(conn), Some(socket)) = (
        conns.conns.at_mut(key),
        conns.quic.sockets.find_mut(route.socket),
    ) else {
        return;
    };
    let Transport::Stream(stream) = &mut conn.transport else {
        return;
    };
    let Some(sending) = stream
        .sending
        .as_mut()
        .filter(|sending| !sending.unsent().is_empty())
    else {
        return;
    };
    let write = socket
        .endpoint
        .run(|endpoint| endpoint.write(route.connection, route.number, sending.unsent()));
    let progress = write.unwrap_or_default();
    sending.advance(progress.used);
    if progress.has_moved {
        conn.sent_at.set(conns.clock.now.tick);
    }
    if sending.unsent().is_empty() {
        streams::sent(conns, key);
    } else {
        sending.shrink(conns.driver.buffers());
    }
}

/// Ends the stream of a connection that was closed.
pub(super) fn stream_closed<D: Driver>(conns: &mut Connections<D>, carrier_key: Key, number: u64) {
    let Some(carrier) = carrier_mut(conns, carrier_key) else {
        return;
    };
    carrier.streams.retain(|stream| stream.0 != number);
    let socket = carrier.socket;
    let connection = carrier.connection;
    // After a panic, the key of a closed connection may refer to a different connection.
    if carrier.phase != QuicPhase::Ended {
        with_endpoint(conns, socket, |endpoint| {
            endpoint.close_stream(connection, number)
        });
    }
    watch(conns, carrier_key);
}

/// Asks a client to send no more requests on this connection, which ends after the present ones.
pub(crate) fn leave<D: Driver>(conns: &mut Connections<D>, key: Key) {
    if let Some(carrier) = carrier_mut(conns, key)
        && carrier.phase == QuicPhase::Open
    {
        carrier.phase = QuicPhase::Leaving;
        let socket = carrier.socket;
        let connection = carrier.connection;
        with_endpoint(conns, socket, |endpoint| endpoint.leave(connection));
        watch(conns, key);
    }
}

/// Handles the deadline of a carrier without streams; returns true if it must be closed. An idle
/// one sends GOAWAY first. One whose last responses are still on their way waits for them.
pub(crate) fn due<D: Driver>(conns: &mut Connections<D>, key: Key) -> bool {
    let Some(carrier) = carrier(conns, key) else {
        return false;
    };
    if carrier.phase == QuicPhase::Open {
        leave(conns, key);
        return false;
    }
    let socket = carrier.socket;
    let connection = carrier.connection;
    let is_late = conns.clock.now.tick >= carrier.idle_since + carrier.idle.ticks();
    let is_flushed = with_endpoint(conns, socket, |endpoint| endpoint.is_flushed(connection));
    conns.set_deadline(key, ticks(LINGER));
    is_late || is_flushed != Some(false)
}

/// Ends the QUIC connection of a carrier, and with it all its streams. Returns its listener, unless
/// it had ended before.
pub(crate) fn close<D: Driver>(conns: &mut Connections<D>, key: Key) -> Option<ListenerSlot> {
    let carrier = carrier_mut(conns, key).filter(|carrier| carrier.phase != QuicPhase::Ended)?;
    carrier.phase = QuicPhase::Ended;
    let listener = carrier.listener;
    let open = carrier.streams.clone();
    let socket = carrier.socket;
    let connection = carrier.connection;
    for (_, stream) in open {
        streams::fail(conns, stream, Errno::CONNRESET);
    }
    conns.stats.http3.connections.down();
    if let Some(socket) = conns.quic.sockets.find_mut(socket) {
        socket.carriers.remove(&connection);
        let endpoint = &mut socket.endpoint;
        endpoint.run(|endpoint| endpoint.close(connection, Http3Code::NoError));
    }
    watch(conns, key);
    Some(listener)
}

/// Sets the deadline of a carrier that has no streams, or removes it if it has ended.
fn watch<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let tick = conns.clock.now.tick;
    let Some(carrier) = carrier_mut(conns, key).filter(|carrier| carrier.streams.is_empty()) else {
        return;
    };
    carrier.idle_since = tick;
    let wait = match carrier.phase {
        QuicPhase::Open => carrier.idle.ticks(),
        QuicPhase::Leaving => ticks(LINGER),
        QuicPhase::Ended => return conns.close(key),
    };
    conns.set_deadline(key, wait);
}

/// The names of a stream in the endpoint that has it.
struct StreamRoute {
    socket: Key,
    connection: Key,
    number: u64,
}

impl StreamRoute {
    fn for_connection<D>(conns: &Connections<D>, conn: &Conn) -> Option<StreamRoute> {
        let Transport::Stream(stream) = &conn.transport else {
            return None;
        };
        let carrier =
            carrier(conns, stream.carrier).filter(|carrier| carrier.phase != QuicPhase::Ended)?;
        Some(StreamRoute {
            socket: carrier.socket,
            connection: carrier.connection,
            number: stream.quic_number?,
        })
    }
}
