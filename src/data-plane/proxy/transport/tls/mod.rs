//! TLS over a socket. This layer is between the driver, which moves encrypted records, and the
//! roles, which see plain bytes.
//!
//! [`TlsSocket`] is the state that a connection stores. [`TlsConn`](conn::TlsConn) borrows it
//! together with the driver, and moves the bytes.
//!
//! Handshakes take a thousand times as long as other events. So their bytes wait in a queue
//! ([`TlsQueues`]), which is served after everything else.

pub(crate) mod carried;
mod conn;
mod failure;
mod handshakes;

use std::collections::VecDeque;
use std::mem;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::table::{BackendTls, ProxyProtocol};
use weir_base::cold::unlikely;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_base::time::ticks::Timeout;
use weir_base::tls_suite::TlsSuite;
use weir_runtime::buffers::{BufPool, Segment};
use weir_runtime::driver::Driver;
use weir_tls::{ClientHandshake, Session, VerifiedName};

use self::handshakes::{HandshakeTicket, Handshakes};
use super::Connections;
use super::conn::{Conn, Transport};
use super::pooling::ConnectionNeeds;
use super::role::Role;
use super::send_queue::SendQueue;
use super::walk::ConnectionWalk;
pub(crate) use failure::{TlsFailure, peer_error};

/// A socket with the state of its TLS.
pub(crate) struct TlsSocket {
    socket: OwnedFd,
    state: State,
    input: HandshakeInput,
    /// Set while it counts as an unfinished handshake.
    ticket: Option<HandshakeTicket>,
    /// Records that wait to be sent.
    records: SendQueue,
    plaintext: Plaintext,
    close_notify: CloseNotify,
    /// Set when nothing more comes from the socket.
    end: Option<SocketEnd>,
    header: HeaderState,
    /// The name that a backend was asked for, if it is the Host of a request.
    host: Option<Box<VerifiedName>>,
}

enum State {
    /// The ClientHello, whose name chooses the settings, has not been read yet.
    New,
    Open(Box<Session>),
    Failed(TlsFailure),
}

/// The received bytes of a handshake that have not been processed.
#[derive(Default)]
enum HandshakeInput {
    #[default]
    Empty,
    /// The connection waits for its turn in [`TlsQueues`].
    Queued(Vec<u8>),
    /// The beginning of a ClientHello, which is needed as a whole.
    Incomplete(Vec<u8>),
}

/// The plain segment whose records are being sent; of a batch, the last one.
#[derive(Default)]
enum Plaintext {
    #[default]
    Empty,
    /// The kernel has taken none of its records.
    Unsent(Segment),
    PartlySent(Segment),
}

/// The PROXY header at the beginning of the plain bytes for a backend. It is sent before the
/// handshake, but stays in its segment, which may be needed for another backend.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HeaderState {
    /// There is none, or no longer.
    Absent,
    /// The handshake waits for the first segment.
    Awaited,
    /// This many bytes of the first segment were sent unencrypted.
    Sent(u16),
}

/// The alert that announces the end of the output (RFC 8446 section 6.1).
#[derive(Clone, Copy, PartialEq, Eq)]
enum CloseNotify {
    Due,
    Queued,
    /// It is not sent, because the other end must see an abort.
    Suppressed,
}

/// The way in which the input of the socket underneath TLS ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketEnd {
    Closed,
    Failed(Errno),
}

/// The result of processing received records, besides plain bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TlsProgress {
    /// The handshake has just been completed.
    pub(crate) established: bool,
    /// The connection cannot continue.
    pub(crate) failed: bool,
}

/// The way in which the input of a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputEnd {
    /// By a close_notify.
    Closed,
    /// By an error, or within a handshake or a record.
    Failed(Errno),
    /// Between two records, but without a close_notify: more may have been sent.
    Unannounced,
}

impl TlsProgress {
    pub(crate) const FAILED: TlsProgress = TlsProgress {
        established: false,
        failed: true,
    };
}

impl HandshakeInput {
    fn bytes(&self) -> &[u8] {
        match self {
            HandshakeInput::Empty => &[],
            HandshakeInput::Queued(bytes) | HandshakeInput::Incomplete(bytes) => bytes,
        }
    }

    fn take(&mut self) -> Vec<u8> {
        match mem::take(self) {
            HandshakeInput::Empty => Vec::new(),
            HandshakeInput::Queued(bytes) | HandshakeInput::Incomplete(bytes) => bytes,
        }
    }

    fn held_bytes(&self) -> usize {
        match self {
            HandshakeInput::Empty => 0,
            HandshakeInput::Queued(bytes) | HandshakeInput::Incomplete(bytes) => bytes.capacity(),
        }
    }
}

impl Plaintext {
    fn take(&mut self) -> Option<Segment> {
        match mem::take(self) {
            Plaintext::Empty => None,
            Plaintext::Unsent(segment) | Plaintext::PartlySent(segment) => Some(segment),
        }
    }
}

impl TlsSocket {
    fn new(socket: OwnedFd, state: State, host: Option<&VerifiedName>) -> Box<TlsSocket> {
        Box::new(TlsSocket {
            socket,
            state,
            input: HandshakeInput::Empty,
            ticket: None,
            records: SendQueue::default(),
            plaintext: Plaintext::Empty,
            close_notify: CloseNotify::Due,
            end: None,
            header: HeaderState::Absent,
            host: host.cloned().map(Box::new),
        })
    }

    /// Returns what a client has sent; `None` if its handshake has begun.
    pub(crate) fn first_bytes(&self) -> Option<&[u8]> {
        matches!(self.state, State::New).then(|| self.input.bytes())
    }

    /// Returns the name that a backend was asked for, if it is the Host of a request.
    pub(crate) fn asked_host(&self) -> Option<&VerifiedName> {
        self.host.as_deref()
    }

    /// Reports whether a client has negotiated HTTP/2.
    pub(crate) fn is_http2(&self) -> bool {
        self.session().is_some_and(Session::is_http2)
    }

    /// Reports whether the other end has sent a close_notify.
    pub(crate) fn is_closed_by_peer(&self) -> bool {
        self.session().is_some_and(Session::is_closed)
    }

    pub(crate) fn failure(&self) -> Option<&TlsFailure> {
        match &self.state {
            State::Failed(failure) => Some(failure),
            State::New | State::Open(_) => None,
        }
    }

    #[inline]
    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Returns the socket, and the records that wait for it.
    pub(super) fn output(&mut self) -> (BorrowedFd<'_>, &mut SendQueue) {
        (self.socket.as_fd(), &mut self.records)
    }

    /// Returns a lower bound for the plain bytes in the records that wait. If the overhead counted,
    /// encrypting a queue could make it congested without an event that pauses its source.
    #[inline]
    pub(super) fn encrypted_bytes(&self) -> usize {
        const OVERHEAD_MAX: usize = 2048;
        self.records.bytes().saturating_sub(OVERHEAD_MAX)
    }

    /// Records that the input of the socket has ended. Received records may still wait to be
    /// decrypted.
    pub(super) fn socket_ended(&mut self, error: Option<Errno>) {
        self.end = Some(error.map_or(SocketEnd::Closed, SocketEnd::Failed));
    }

    pub(super) fn has_socket_ended(&self) -> bool {
        self.end.is_some()
    }

    /// Makes the other end see an abort when the connection is closed.
    pub(super) fn abort(&mut self) {
        self.close_notify = CloseNotify::Suppressed;
    }

    pub(super) fn held_bytes(&self) -> usize {
        let session = self.session().map_or(0, Session::held_bytes);
        let plaintext = match self.plaintext {
            Plaintext::Empty => 0,
            Plaintext::Unsent(_) | Plaintext::PartlySent(_) => BUFFER_BYTES,
        };
        session + plaintext + self.input.held_bytes() + self.records.held_bytes()
    }

    /// Frees the session of a connection that was closed.
    pub(super) fn discard_session(&mut self) {
        self.input = HandshakeInput::Empty;
        self.state = State::New;
    }

    /// Returns the socket, and gives all remaining buffers back to the pool.
    pub(super) fn into_socket(mut self, buffers: &mut BufPool) -> OwnedFd {
        self.give_back(buffers);
        self.socket
    }

    fn give_back(&mut self, buffers: &mut BufPool) {
        let segments = std::iter::from_fn(|| self.records.pop()).chain(self.plaintext.take());
        segments.for_each(|segment| buffers.give(segment));
    }

    fn session(&self) -> Option<&Session> {
        match &self.state {
            State::Open(session) => Some(session),
            State::New | State::Failed(_) => None,
        }
    }

    fn is_established(&self) -> bool {
        self.session().is_some_and(Session::is_established)
    }

    fn is_client_handshaking(&self, role: &Role) -> bool {
        role.is_client() && !self.is_established()
    }

    fn server_name(&self) -> Option<&str> {
        self.session()?.handshake()?.server_name()
    }
}

/// The handshakes of a worker, the most recently decrypted bytes, and the clients to verify again,
/// which takes as long as a handshake.
#[derive(Default)]
pub(crate) struct TlsQueues {
    handshakes: Handshakes,
    plain: VecDeque<Segment>,
    /// The walk that has relayed clients verified again, and the rest of its last step.
    verification: ConnectionWalk,
    unverified: Vec<Key>,
}

impl TlsQueues {
    /// Returns the next decrypted bytes.
    pub(crate) fn next_plain(&mut self) -> Option<Segment> {
        self.plain.pop_front()
    }

    /// Reports whether handshakes or verifications of certificates are pending.
    pub(crate) fn has_work(&self) -> bool {
        !self.handshakes.is_empty() || self.has_unverified()
    }

    /// Reports whether a new client would wait for its handshake for more than half of `timeout`.
    pub(crate) fn is_behind(&self, timeout: Timeout) -> bool {
        self.handshakes.is_behind(timeout.duration() / 2)
    }

    /// Records how long it took to continue a handshake.
    pub(crate) fn processed(&mut self, time: Duration) {
        self.handshakes.processed(time);
    }

    /// Has the certificates of all relayed clients verified again.
    pub(crate) fn verify_later(&mut self) {
        self.verification = ConnectionWalk::start();
    }

    /// Returns the next connection that may have a client certificate to verify again.
    pub(crate) fn next_unverified(&mut self) -> Option<Key> {
        self.unverified.pop()
    }

    /// Reports whether clients wait to be verified again.
    #[inline]
    pub(crate) fn has_unverified(&self) -> bool {
        !self.verification.is_over() || !self.unverified.is_empty()
    }
}

impl<D> Connections<D> {
    /// Returns the TLS state of a connection; `None` if it has no TLS of its own.
    #[inline]
    pub(crate) fn tls_socket(&self, key: Key) -> Option<&TlsSocket> {
        match &self.conns.find(key)?.transport {
            Transport::Tls(tls) => Some(tls),
            _ => None,
        }
    }

    /// Returns the record of a client's handshake, over TCP or QUIC; `None` without TLS. A stream
    /// has that of its parent.
    #[inline]
    pub(crate) fn handshake(&self, key: Key) -> Option<&ClientHandshake> {
        // A request may outlive the parent of its stream.
        match &self.conns.find(key)?.transport {
            Transport::Socket(_) => None,
            Transport::Tls(tls) => tls.session()?.handshake(),
            Transport::Stream(stream) => self.handshake(stream.parent()),
            Transport::Sink => Some(self.quic_session(key)?.handshake()),
        }
    }

    pub(crate) fn handshake_mut(&mut self, key: Key) -> Option<&mut ClientHandshake> {
        let key = self.parent(key).unwrap_or(key);
        let conn = self.conns.find_mut(key)?;
        let Transport::Tls(tls) = &mut conn.transport else {
            return Some(conn.role.quic_session_mut()?.handshake_mut());
        };
        match &mut tls.state {
            State::Open(session) => session.handshake_mut(),
            State::New | State::Failed(_) => None,
        }
    }

    /// Returns the cipher suite of the connection to a client, if it uses TLS.
    #[inline]
    pub(crate) fn tls_suite(&self, key: Key) -> Option<TlsSuite> {
        self.handshake(key)?.suite()
    }

    /// Returns the name that a client asked for in its handshake.
    pub(crate) fn server_name(&self, key: Key) -> Option<&str> {
        self.handshake(key)?.server_name()
    }

    /// Reports whether this is a client whose handshake is not complete.
    pub(crate) fn is_client_handshaking(&self, key: Key) -> bool {
        self.conns.find(key).is_some_and(|conn| {
            matches!(&conn.transport, Transport::Tls(tls) if tls.is_client_handshaking(&conn.role))
        })
    }
}

impl<D: Driver> Connections<D> {
    /// Adds a connection from a client, with TLS if its listener uses it.
    pub(crate) fn accept(
        &mut self,
        socket: OwnedFd,
        has_tls: bool,
        role: impl FnOnce(Key) -> Role,
    ) -> Key {
        if unlikely(has_tls) {
            self.add_transport(
                Transport::Tls(TlsSocket::new(socket, State::New, None)),
                role,
            )
        } else {
            self.add(socket, role)
        }
    }

    /// Adds a connection to a backend that is being established, with TLS if its group uses it.
    /// With a `header`, the first segment that is sent must begin with a whole PROXY header.
    pub(crate) fn connect(
        &mut self,
        socket: OwnedFd,
        tls: Option<&BackendTls>,
        header: Option<ProxyProtocol>,
        needs: Option<&ConnectionNeeds>,
        role: impl FnOnce(Key) -> Role,
    ) -> Key {
        let Some(tls) = unlikely(tls) else {
            return self.add(socket, role);
        };
        let host = needs.and_then(|needs| needs.server_name.as_ref());
        let client = match &tls.http1_client {
            Some(client) if needs.is_some_and(|needs| needs.is_http1) => client,
            _ => &tls.client,
        };
        let name = host.unwrap_or(&tls.name).clone();
        let state = match client.connect(name, self.clock.now.unix_time()) {
            Ok(session) => State::Open(Box::new(session)),
            Err(error) => State::Failed(TlsFailure::new(&error, None)),
        };
        let mut socket = TlsSocket::new(socket, state, host);
        if header.is_some() {
            socket.header = HeaderState::Awaited;
        }
        let key = self.add_transport(Transport::Tls(socket), role);
        if header.is_none() {
            self.expect_tls(key).send_hello();
        }
        key
    }

    /// Handles records from a socket. [`TlsQueues::next_plain`] then returns the decrypted bytes.
    pub(crate) fn receive_records(&mut self, key: Key, mut records: Segment) -> TlsProgress {
        let mut progress = TlsProgress::default();
        if let Some(mut conn) = self.tls_conn(key) {
            if conn.is_established() {
                progress = conn.process(records.bytes_mut());
            } else if conn.queue_handshake(records.bytes()) > BUFFER_BYTES {
                // A client may send its request, and a long body, before its handshake is
                // processed.
                self.pause_reading(key);
            }
        }
        self.give_back(records);
        progress
    }

    /// Returns the connection whose handshake has waited longest, and counts it as unfinished. If
    /// there are too many, aborts the oldest by letting its deadline expire.
    pub(crate) fn next_handshake(&mut self) -> Option<Key> {
        let key = loop {
            let key = self.tls.handshakes.pop()?;
            // The connection may have been closed since.
            if self.find_role(key).is_some() {
                break key;
            }
        };
        if let Some(Transport::Tls(tls)) = self.conns.at_mut(key).map(|conn| &mut conn.transport)
            && tls.ticket.is_none()
        {
            tls.ticket = Some(self.tls.handshakes.begin(key));
            let is_unfinished = |key| {
                let transport = self.conns.find(key).map(|conn| &conn.transport);
                matches!(transport, Some(Transport::Tls(tls)) if tls.ticket.is_some())
            };
            if let Some(oldest) = self.tls.handshakes.evict(is_unfinished) {
                self.set_deadline(oldest, 0);
            }
        }
        Some(key)
    }

    /// Continues a handshake with the bytes that wait.
    pub(crate) fn continue_handshake(&mut self, key: Key) -> TlsProgress {
        self.resume_reading(key);
        self.tls_conn(key)
            .map(|mut conn| conn.continue_handshake())
            .unwrap_or_default()
    }

    /// Waits for the rest of a ClientHello.
    pub(crate) fn await_hello(&mut self, key: Key) {
        self.expect_tls(key).await_hello();
        self.resume_reading(key);
    }

    /// Begins TLS on the plain socket of a client, which has sent these first bytes of a handshake.
    pub(crate) fn add_tls(&mut self, key: Key, bytes: &[u8]) {
        self.conns.replace_with(key, |conn| match conn.transport {
            Transport::Socket(socket) => Conn {
                established: false,
                transport: Transport::Tls(TlsSocket::new(socket, State::New, None)),
                ..conn
            },
            _ => conn,
        });
        self.expect_tls(key).queue_handshake(bytes);
    }

    /// Replaces TLS by the plain socket on a connection whose handshake has not begun. Returns what
    /// the client has sent.
    pub(crate) fn remove_tls(&mut self, key: Key) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.conns.replace_with(key, |conn| match conn.transport {
            Transport::Tls(mut tls) => {
                bytes = tls.input.take();
                self.tls.handshakes.end(tls.ticket.take());
                Conn {
                    ended: tls.has_socket_ended(),
                    established: true,
                    transport: Transport::Socket(tls.socket),
                    ..conn
                }
            }
            _ => conn,
        });
        self.resume_reading(key);
        bytes
    }

    /// Finds the next connections for [`TlsQueues::next_unverified`], once that has returned all
    /// earlier ones.
    pub(crate) fn find_unverified(&mut self) {
        if self.tls.unverified.is_empty() {
            let mut walk = self.tls.verification;
            self.tls.unverified = walk.step(self);
            self.tls.verification = walk;
        }
    }
}
