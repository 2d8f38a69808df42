//! HTTP/3 connections, whose streams are connections of their own as with HTTP/2 (`streams.rs`).
//!
//! The parent of such streams has no socket and no bytes. It stands for a connection of the
//! endpoint of a UDP socket (`quic_sockets.rs`), which translates between QUIC and HTTP/1.1.

use std::net::SocketAddr;

use rustix::io::Errno;
use weir_balance::admission::client_limits::ClientPermit;
use weir_balance::table::Listener;
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_base::time::ticks::{Timeout, ticks};
use weir_quic::{QuicClient, QuicEndpoint, ReadProgress};
use weir_runtime::driver::Driver;
use weir_tls::ClientHandshake;

use super::conn::{Conn, Transport};
use super::deadlines::ConnDeadline;
use super::peer::Peer;
use super::quic_sockets::{QuicSockets, SocketService};
use super::role::Role;
use super::streams::StreamNumber;
use super::{Connections, LINGER};

pub(crate) enum QuicRole {
    /// A UDP socket, with its key among the [`QuicSockets`].
    Socket(Key),
    /// A connection from a client.
    Session(Box<QuicClientSession>),
}

/// The state of an HTTP/3 connection.
pub(crate) struct QuicClientSession {
    listener: ListenerSlot,
    socket: Key,
    /// The connection, by its key in the endpoint.
    connection: Key,
    client: QuicClient,
    /// The open streams with their numbers, in ascending order.
    streams: Vec<(u64, Key)>,
    /// Number of requests after which the client is asked to use another connection.
    requests_max: u32,
    head: Timeout,
    idle: Timeout,
    phase: QuicPhase,
    idle_since: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuicPhase {
    Open,
    /// Its client was asked to send no more requests.
    Leaving,
    /// The QUIC connection has ended. The session stays until its last stream is closed, because
    /// the log of a request needs the address and the TLS of its client.
    Ended,
}

impl QuicClientSession {
    pub(crate) fn listener(&self) -> ListenerSlot {
        self.listener
    }

    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Returns the tick at which its last stream was closed.
    pub(crate) fn idle_since(&self) -> u64 {
        self.idle_since
    }

    /// Returns the connection of a stream, unless that has been closed.
    pub(crate) fn find_stream(&self, number: u64) -> Option<Key> {
        let at = self
            .streams
            .binary_search_by_key(&number, |stream| stream.0);
        at.ok().map(|at| self.streams[at].1)
    }

    /// Reports whether its socket accepts no more clients, and its client does not know yet.
    pub(crate) fn must_leave(&self, sockets: &QuicSockets) -> bool {
        let socket = sockets.find(self.socket);
        self.phase == QuicPhase::Open
            && socket.is_some_and(|socket| socket.service() != SocketService::Accepting)
    }

    pub(super) fn handshake(&self) -> &ClientHandshake {
        &self.client.handshake
    }

    pub(super) fn handshake_mut(&mut self) -> &mut ClientHandshake {
        &mut self.client.handshake
    }

    /// Reports whether its entry is no longer needed.
    fn is_over(&self) -> bool {
        self.phase == QuicPhase::Ended && self.streams.is_empty()
    }
}

/// An HTTP/3 connection, borrowed from [`Connections`] for an operation that does not affect the
/// entries of its streams.
pub(crate) struct QuicConn<'a> {
    session: &'a mut QuicClientSession,
    sockets: &'a mut QuicSockets,
    deadline: ConnDeadline<'a>,
    now: u64,
}

impl QuicConn<'_> {
    /// Handles the deadline of a connection without streams; returns true if it must be closed. An
    /// idle one sends GOAWAY first. One whose last responses are still on their way waits for them.
    pub(crate) fn due(&mut self) -> bool {
        if self.session.phase == QuicPhase::Open {
            self.go_away();
            return false;
        }
        let is_late = self.now >= self.session.idle_since + self.session.idle.ticks();
        let is_flushed = self.with_endpoint(|endpoint, connection| endpoint.is_flushed(connection));
        self.deadline.set(ticks(LINGER));
        is_late || is_flushed != Some(false)
    }

    /// Lets the connection end after the requests in flight (RFC 9114 section 5.2).
    pub(super) fn go_away(&mut self) {
        if self.session.phase == QuicPhase::Open {
            self.session.phase = QuicPhase::Leaving;
            self.with_endpoint(|endpoint, connection| endpoint.leave(connection));
            self.update_deadline();
        }
    }

    fn remove_stream(&mut self, number: u64) {
        self.session.streams.retain(|stream| stream.0 != number);
        // After a panic, the key of a closed connection may refer to a different connection.
        if self.session.phase != QuicPhase::Ended {
            self.with_endpoint(|endpoint, connection| endpoint.close_stream(connection, number));
        }
        self.update_deadline();
    }

    /// Sets the deadline if the connection has no streams.
    fn update_deadline(&mut self) {
        if !self.session.streams.is_empty() {
            return;
        }
        self.session.idle_since = self.now;
        match self.session.phase {
            QuicPhase::Open => self.deadline.set(self.session.idle.ticks()),
            QuicPhase::Leaving => self.deadline.set(ticks(LINGER)),
            QuicPhase::Ended => {}
        }
    }

    fn with_endpoint<T>(&mut self, call: impl FnOnce(&mut QuicEndpoint, Key) -> T) -> Option<T> {
        let connection = self.session.connection;
        self.sockets
            .with_endpoint(self.session.socket, |endpoint| call(endpoint, connection))
    }
}

/// The names of a stream in the endpoint that has it.
struct StreamRoute {
    socket: Key,
    connection: Key,
    number: u64,
}

impl<D> Connections<D> {
    pub(crate) fn quic_session(&self, key: Key) -> Option<&QuicClientSession> {
        match &self.conns.find(key)?.role {
            Role::Quic(QuicRole::Session(session)) => Some(session),
            _ => None,
        }
    }

    /// Borrows an HTTP/3 connection.
    pub(crate) fn quic_conn(&mut self, key: Key) -> Option<QuicConn<'_>> {
        let conn = self.conns.find_mut(key)?;
        let now = self.clock.now.tick;
        Some(QuicConn {
            session: conn.role.quic_session_mut()?,
            sockets: &mut self.quic,
            deadline: self.deadlines.for_conn(&mut conn.timer, key, now),
            now,
        })
    }

    fn stream_route(&self, conn: &Conn) -> Option<StreamRoute> {
        let Transport::Stream(stream) = &conn.transport else {
            return None;
        };
        let session = self
            .quic_session(stream.parent())
            .filter(|session| session.phase != QuicPhase::Ended)?;
        Some(StreamRoute {
            socket: session.socket,
            connection: session.connection,
            number: stream.quic_number()?,
        })
    }
}

impl<D: Driver> Connections<D> {
    /// Adds the session for a connection of a socket's endpoint.
    pub(crate) fn add_quic_session(
        &mut self,
        socket: Key,
        connection: Key,
        listener: &Listener,
        client: QuicClient,
        permit: Option<ClientPermit>,
    ) -> Option<Key> {
        let port = self.quic.find(socket)?.port();
        let destination = client.local.map(|ip| SocketAddr::new(ip, port));
        let peer = Peer::detailed(client.address, destination, permit);
        let config = &listener.config;
        let session = QuicClientSession {
            listener: listener.slot,
            socket,
            connection,
            client,
            streams: Vec::new(),
            requests_max: config.limits.requests_max(),
            head: config.timeouts.head,
            idle: config.timeouts.idle(),
            phase: QuicPhase::Open,
            idle_since: self.clock.now.tick,
        };
        let role = Role::Quic(QuicRole::Session(Box::new(session)));
        let key = self.add_socketless(Conn {
            peer,
            ..Conn::new(Transport::Sink, role)
        });
        self.quic.find_mut(socket)?.add_session(connection, key);
        self.stats.http3.connections.up();
        self.set_deadline(key, config.timeouts.idle().ticks());
        Some(key)
    }

    /// Adds the connection of a client's new stream.
    pub(crate) fn accept_quic_stream(&mut self, parent: Key, number: u64) -> Option<Key> {
        let role = Role::client_stream(self.quic_session(parent)?.listener, false);
        let key = self.add_stream(parent, StreamNumber::Quic(number), role);
        let mut conn = self.quic_conn(parent)?;
        conn.deadline.clear();
        conn.session.streams.push((number, key));
        if number + 1 == u64::from(conn.session.requests_max) {
            conn.go_away();
        }
        let head = conn.session.head.ticks();
        self.set_deadline(key, head);
        Some(key)
    }

    /// Reads from a stream, if its role has taken all earlier bytes and wants more.
    pub(crate) fn read_quic_stream(&mut self, key: Key) {
        let route = self
            .conns
            .find(key)
            .filter(|conn| conn.wants_input && !conn.ops.receiving && !conn.has_ended())
            .and_then(|conn| self.stream_route(conn));
        let Some(route) = route else {
            return;
        };
        let mut bytes = self.quic.take_read_buffer();
        let progress = self.quic.with_endpoint(route.socket, |endpoint| {
            endpoint.read(route.connection, route.number, &mut bytes)
        });
        match progress {
            Some(ReadProgress::Open) if bytes.is_empty() => {}
            Some(ReadProgress::Open) => self.deliver(key, &bytes, false),
            Some(ReadProgress::Complete) => self.deliver(key, &bytes, true),
            Some(ReadProgress::Failed) | None => self.quic_stream_failed(key),
        }
        self.quic.return_read_buffer(bytes);
    }

    /// Offers a stream the bytes that its role is sending.
    pub(crate) fn write_quic_stream(&mut self, key: Key) {
        if let Some(route) = self
            .conns
            .find(key)
            .and_then(|conn| self.stream_route(conn))
            && let Some(socket) = self.quic.find_mut(route.socket)
            && let Some(conn) = self.conns.at_mut(key)
            && let Transport::Stream(stream) = &mut conn.transport
            && let Some((_, sending)) = stream.output()
            && !sending.unsent().is_empty()
        {
            let progress = socket
                .with_endpoint(|endpoint| {
                    endpoint.write(route.connection, route.number, sending.unsent())
                })
                .unwrap_or_default();
            sending.advance(progress.used);
            if progress.has_moved {
                conn.sent_at.set(self.clock.now.tick);
            }
            if sending.unsent().is_empty() {
                self.streams.sent(key);
            } else {
                sending.shrink(self.driver.buffers());
            }
        }
    }

    /// Reports to the role of a stream that the stream was reset or its connection has ended.
    pub(crate) fn quic_stream_failed(&mut self, key: Key) {
        if let Some(mut stream) = self.stream_conn(key) {
            stream.fail(Errno::CONNRESET);
        }
    }

    /// Ends a QUIC connection, and with it all its streams. Returns its listener, unless it had
    /// ended before.
    pub(crate) fn close_quic(&mut self, key: Key) -> Option<ListenerSlot> {
        let conn = self
            .quic_conn(key)
            .filter(|conn| conn.session.phase != QuicPhase::Ended)?;
        let session = conn.session;
        session.phase = QuicPhase::Ended;
        if let Some(socket) = conn.sockets.find_mut(session.socket) {
            socket.close_session(session.connection);
        }
        let listener = session.listener;
        if session.is_over() {
            self.close(key);
        } else {
            for (_, stream) in session.streams.clone() {
                self.quic_stream_failed(stream);
            }
        }
        self.stats.http3.connections.down();
        Some(listener)
    }

    /// Ends the stream of a connection that was removed.
    pub(super) fn quic_stream_closed(&mut self, parent: Key, number: u64) {
        if let Some(mut conn) = self.quic_conn(parent) {
            conn.remove_stream(number);
            if conn.session.is_over() {
                self.close(parent);
            }
        }
    }
}
