//! TLS over a socket. This layer is between the driver, which moves encrypted records, and the
//! roles, which see plain bytes.
//!
//! A segment that a role sends is encrypted into records, and is reported as sent when the kernel
//! has taken all of them. Handshakes take a thousand times as long as other events. So their bytes
//! wait in a queue, which is served after everything else.

use std::collections::VecDeque;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::table::BackendTls;
use weir_base::cold::unlikely;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_base::time::ticks::Timeout;
use weir_base::tls_suite::TlsSuite;
use weir_runtime::buffers::{BufPool, Segment};
use weir_runtime::driver::{Completion, Driver};
use weir_tls::{ClientHandshake, Output, Session, VerifiedName};

use super::closing::free_when_idle;
use super::conn::Transport;
use super::handshakes::Handshakes;
use super::pooling::ConnectionNeeds;
use super::role::Role;
use super::send_queue::SendQueue;
use super::walk::ConnectionWalk;
use super::{Connections, quic};
use failure::TlsFailure;

mod failure;
mod hello;

pub(crate) use failure::{end_handshake, failed_handshake, failure_errno, peer_mistake};
pub(crate) use hello::{await_hello, begin_session, first_bytes, refuse_hello, remove_tls};

pub(super) struct TlsSocket {
    pub(super) socket: OwnedFd,
    state: State,
    /// Records that wait to be sent.
    out: SendQueue,
    /// The plain segment whose records are being sent.
    sending: Option<Segment>,
    /// True if the kernel has taken some of these records.
    touched: bool,
    /// Bytes of the handshake that wait to be processed.
    waiting: Vec<u8>,
    /// True if `waiting` is the beginning of a message that is needed as a whole.
    awaits_hello: bool,
    /// Set when nothing more comes from the socket.
    pub(super) end: Option<SocketEnd>,
    /// True if the other end must see an abort: no close_notify is sent.
    pub(super) aborted: bool,
    /// True if close_notify was sent.
    closed: bool,
    /// True if it counts as an unfinished handshake.
    is_counted: bool,
    /// The name that a backend was asked for, if it is the Host of a request.
    host: Option<Box<VerifiedName>>,
}

/// The way in which the input of the socket underneath TLS ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketEnd {
    Closed,
    Failed(Errno),
}

enum State {
    /// The ClientHello, whose name chooses the settings, has not been read yet.
    New,
    Open(Box<Session>),
    Failed(TlsFailure),
}

/// The handshakes of a worker, the most recently decrypted bytes, and the clients to verify again,
/// which takes as long as a handshake.
#[derive(Default)]
pub(super) struct TlsQueues {
    pub(super) handshakes: Handshakes,
    plain: VecDeque<Segment>,
    /// The walk that has relayed clients verified again, and the rest of its last step.
    verification: ConnectionWalk,
    unverified: Vec<Key>,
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

impl TlsSocket {
    fn over(socket: OwnedFd, state: State, host: Option<&VerifiedName>) -> Transport {
        Transport::Tls(Box::new(TlsSocket {
            socket,
            state,
            out: SendQueue::default(),
            sending: None,
            touched: false,
            waiting: Vec::new(),
            awaits_hello: false,
            end: None,
            aborted: false,
            closed: false,
            is_counted: false,
            host: host.cloned().map(Box::new),
        }))
    }

    pub(super) fn is_established(&self) -> bool {
        matches!(&self.state, State::Open(session) if session.is_established())
    }

    /// Gives all remaining buffers back to the pool.
    pub(super) fn give_back(&mut self, buffers: &mut BufPool) {
        let segments = std::iter::from_fn(|| self.out.pop()).chain(self.sending.take());
        segments.for_each(|segment| buffers.give(segment));
    }

    fn handshake(&self) -> Option<&ClientHandshake> {
        match &self.state {
            State::Open(session) => session.handshake(),
            State::New | State::Failed(_) => None,
        }
    }

    fn server_name(&self) -> Option<&str> {
        self.handshake()?.server_name()
    }

    pub(super) fn held_bytes(&self) -> usize {
        let session = match &self.state {
            State::Open(session) => session.held_bytes(),
            State::New | State::Failed(_) => 0,
        };
        let sending = self.sending.as_ref().map_or(0, |_| BUFFER_BYTES);
        session + sending + self.waiting.capacity() + self.out.held_bytes()
    }

    /// Frees the session of a connection that was closed.
    pub(super) fn discard_session(&mut self) {
        self.waiting = Vec::new();
        self.state = State::New;
    }
}

/// Collects the output of a session.
struct Sink<'a> {
    buffers: &'a mut BufPool,
    plain: &'a mut VecDeque<Segment>,
    out: &'a mut SendQueue,
}

impl Output for Sink<'_> {
    fn plain(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let taken = self.plain.back_mut().map_or(0, |last| last.append(bytes));
            bytes = &bytes[taken..];
            if !bytes.is_empty() {
                self.plain.push_back(self.buffers.empty_with_head_room());
            }
        }
    }

    fn records(&mut self, room: usize, write: &mut dyn FnMut(&mut [u8]) -> usize) {
        if !self.out.fill(room, write) {
            let mut segment = self.buffers.empty();
            segment.fill(write);
            self.out.push(segment);
        }
    }
}

/// Returns the TLS state of an open connection, if it has one.
fn find_tls<D>(conns: &mut Connections<D>, key: Key) -> Option<&mut TlsSocket> {
    match &mut conns.conns.find_mut(key)?.transport {
        Transport::Tls(tls) => Some(tls),
        _ => None,
    }
}

/// Adds a connection from a client, with TLS if its listener uses it.
pub(crate) fn accept<D: Driver>(
    conns: &mut Connections<D>,
    socket: OwnedFd,
    has_tls: bool,
    role: impl FnOnce(Key) -> Role,
) -> Key {
    if unlikely(has_tls) {
        conns.add_over(TlsSocket::over(socket, State::New, None), role)
    } else {
        conns.add(socket, role)
    }
}

/// Adds a connection to a backend that is being established, with TLS if its group uses it.
pub(crate) fn connect<D: Driver>(
    conns: &mut Connections<D>,
    socket: OwnedFd,
    tls: Option<&BackendTls>,
    needs: Option<&ConnectionNeeds>,
    role: impl FnOnce(Key) -> Role,
) -> Key {
    let Some(tls) = unlikely(tls) else {
        return conns.add(socket, role);
    };
    let now = conns.clock.now.unix_time();
    let host = needs.and_then(|needs| needs.server_name.as_ref());
    let client = match &tls.http1_client {
        Some(client) if needs.is_some_and(|needs| needs.is_http1) => client,
        _ => &tls.client,
    };
    let session = client.connect(host.unwrap_or(&tls.name).clone(), now);
    let state = match session {
        Ok(session) => State::Open(Box::new(session)),
        Err(error) => State::Failed(TlsFailure::new(&error, None)),
    };
    let key = conns.add_over(TlsSocket::over(socket, state, host), role);
    // Sends the first message of the handshake.
    process(conns, key, &mut []);
    flush(conns, key);
    key
}

/// Handles records from the socket of `key`. [`next_plain`] then returns the decrypted bytes.
pub(crate) fn received<D: Driver>(
    conns: &mut Connections<D>,
    key: Key,
    mut segment: Segment,
) -> TlsProgress {
    let Some(tls) = find_tls(conns, key) else {
        conns.give_back(segment);
        return TlsProgress::default();
    };
    if tls.is_established() {
        let progress = process(conns, key, segment.bytes_mut());
        conns.give_back(segment);
        return progress;
    }
    let is_queued = !tls.waiting.is_empty() && !std::mem::take(&mut tls.awaits_hello);
    tls.waiting.extend_from_slice(segment.bytes());
    // A client may send its request, and a long body, before its handshake is processed.
    if tls.waiting.len() > BUFFER_BYTES {
        conns.pause_reading(key);
    }
    if !is_queued {
        conns.tls.handshakes.push(key);
    }
    conns.give_back(segment);
    TlsProgress::default()
}

/// Returns the connection whose handshake waits longest.
pub(crate) fn next_handshake<D: Driver>(conns: &mut Connections<D>) -> Option<Key> {
    loop {
        let key = conns.tls.handshakes.pop()?;
        // The connection may have been closed since.
        if conns
            .conns
            .find(key)
            .is_some_and(|conn| !conn.state.is_closed())
        {
            begin_handshake(conns, key);
            return Some(key);
        }
    }
}

/// Continues a handshake with the bytes that wait.
pub(crate) fn continue_handshake<D: Driver>(conns: &mut Connections<D>, key: Key) -> TlsProgress {
    let Some(tls) = find_tls(conns, key) else {
        return TlsProgress::default();
    };
    let mut bytes = std::mem::take(&mut tls.waiting);
    conns.resume_reading(key);
    process(conns, key, &mut bytes)
}

/// Returns the record of a client's handshake, over TCP or QUIC; `None` without TLS. A stream has
/// that of the connection that carries it.
#[inline]
pub(crate) fn handshake<D>(conns: &Connections<D>, key: Key) -> Option<&ClientHandshake> {
    // A request may outlive the connection that carried its stream.
    match &conns.conns.find(key)?.transport {
        Transport::Socket(_) => None,
        Transport::Tls(tls) => tls.handshake(),
        Transport::Stream(stream) => handshake(conns, stream.carrier),
        Transport::Sink => Some(&quic::carrier(conns, key)?.client.handshake),
    }
}

pub(crate) fn handshake_mut<D>(
    conns: &mut Connections<D>,
    key: Key,
) -> Option<&mut ClientHandshake> {
    let key = super::streams::carrier_key(conns, key).unwrap_or(key);
    if let Transport::Sink = conns.conns.find(key)?.transport {
        return Some(&mut quic::carrier_mut(conns, key)?.client.handshake);
    }
    match &mut find_tls(conns, key)?.state {
        State::Open(session) => session.handshake_mut(),
        State::New | State::Failed(_) => None,
    }
}

/// Returns the cipher suite of the connection to a client, if it uses TLS.
#[inline]
pub(crate) fn suite<D>(conns: &Connections<D>, key: Key) -> Option<TlsSuite> {
    handshake(conns, key)?.suite()
}

/// Returns the name that a client asked for in its handshake.
pub(crate) fn server_name<D>(conns: &Connections<D>, key: Key) -> Option<&str> {
    handshake(conns, key)?.server_name()
}

/// Returns the name that a backend was asked for, if it is the Host of a request.
pub(crate) fn asked_host<D>(conns: &Connections<D>, key: Key) -> Option<&VerifiedName> {
    match &conns.conns.find(key)?.transport {
        Transport::Tls(tls) => tls.host.as_deref(),
        _ => None,
    }
}

/// Whether a client has negotiated HTTP/2.
pub(crate) fn is_http2<D>(conns: &Connections<D>, key: Key) -> bool {
    match conns.conns.at(key).map(|conn| &conn.transport) {
        Some(Transport::Tls(tls)) => {
            matches!(&tls.state, State::Open(session) if session.is_http2())
        }
        _ => false,
    }
}

/// Has the certificates of all relayed clients verified again.
pub(crate) fn verify_later<D>(conns: &mut Connections<D>) {
    conns.tls.verification = ConnectionWalk::start();
}

/// Finds the next connections for [`next_unverified`], once that has returned all earlier ones.
pub(crate) fn find_unverified<D: Driver>(conns: &mut Connections<D>) {
    if conns.tls.unverified.is_empty() {
        let mut walk = conns.tls.verification;
        conns.tls.unverified = walk.step(conns);
        conns.tls.verification = walk;
    }
}

/// Returns the next connection that may be of a client whose certificate must be verified again.
pub(crate) fn next_unverified<D>(conns: &mut Connections<D>) -> Option<Key> {
    conns.tls.unverified.pop()
}

/// Reports whether clients wait to be verified again.
#[inline]
pub(crate) fn has_unverified<D>(conns: &Connections<D>) -> bool {
    !conns.tls.verification.is_over() || !conns.tls.unverified.is_empty()
}

/// Counts a new handshake. If there are too many, aborts the oldest by letting its deadline expire.
fn begin_handshake<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let Some(tls) = find_tls(conns, key).filter(|tls| !tls.is_counted) else {
        return;
    };
    tls.is_counted = true;
    if let Some(oldest) = conns.tls.handshakes.begin(key, |key| {
        let conn = conns.conns.find(key);
        conn.is_some_and(|conn| matches!(&conn.transport, Transport::Tls(tls) if tls.is_counted))
    }) {
        conns.set_deadline(oldest, 0);
    }
}

/// Whether a new client would have to wait for its handshake for longer than half of this time.
pub(crate) fn is_behind<D>(conns: &Connections<D>, timeout: Timeout) -> bool {
    conns.tls.handshakes.is_behind(timeout.duration() / 2)
}

/// Records how long it took to continue a handshake.
pub(crate) fn processed<D>(conns: &mut Connections<D>, time: Duration) {
    conns.tls.handshakes.processed(time);
}

/// Whether handshakes or verifications of certificates are pending.
pub(crate) fn has_handshakes<D>(conns: &Connections<D>) -> bool {
    !conns.tls.handshakes.is_empty() || has_unverified(conns)
}

/// Reports, only once, how the input of a connection has ended; `None` while bytes are still to be
/// handled.
pub(crate) fn end_of_input<D>(conns: &mut Connections<D>, key: Key) -> Option<InputEnd> {
    let conn = conns.conns.find_mut(key)?;
    let Transport::Tls(tls) = &mut conn.transport else {
        return None;
    };
    let is_unread = !tls.waiting.is_empty() && !tls.awaits_hello;
    if conn.ended || conn.state.is_closed() || is_unread {
        return None;
    }
    let end = match (&tls.state, tls.end) {
        (State::Open(session), _) if session.is_closed() => InputEnd::Closed,
        (State::Open(session), Some(SocketEnd::Closed)) if session.is_between_records() => {
            InputEnd::Unannounced
        }
        (_, Some(SocketEnd::Closed)) => InputEnd::Failed(Errno::CONNRESET),
        (_, Some(SocketEnd::Failed(error))) => InputEnd::Failed(error),
        (_, None) => return None,
    };
    conn.ended = true;
    Some(end)
}

/// Whether this is a connection with TLS whose other end has sent no close_notify.
pub(crate) fn lacks_close<D>(conns: &Connections<D>, key: Key) -> bool {
    match conns.conns.at(key).map(|conn| &conn.transport) {
        Some(Transport::Tls(tls)) => {
            !matches!(&tls.state, State::Open(session) if session.is_closed())
        }
        _ => false,
    }
}

/// Whether the handshake of a client is not complete.
pub(crate) fn is_client_handshaking<D>(conns: &Connections<D>, key: Key) -> bool {
    conns.conns.find(key).is_some_and(|conn| {
        let is_client = match &conn.role {
            Role::Relay(side) => side.is_client,
            role => matches!(role, Role::Client(_)),
        };
        is_client && matches!(&conn.transport, Transport::Tls(tls) if !tls.is_established())
    })
}

/// Returns the next decrypted bytes.
pub(crate) fn next_plain<D>(conns: &mut Connections<D>) -> Option<Segment> {
    conns.tls.plain.pop_front()
}

/// Processes received records, which must come in order.
fn process<D: Driver>(conns: &mut Connections<D>, key: Key, bytes: &mut [u8]) -> TlsProgress {
    let now = conns.clock.now.unix_time();
    let Some(conn) = conns.conns.at_mut(key) else {
        return TlsProgress::default();
    };
    let Transport::Tls(tls) = &mut conn.transport else {
        return TlsProgress::default();
    };
    let State::Open(session) = &mut tls.state else {
        return TlsProgress {
            failed: true,
            ..TlsProgress::default()
        };
    };
    let was_established = session.is_established();
    let mut sink = Sink {
        buffers: conns.driver.buffers(),
        plain: &mut conns.tls.plain,
        out: &mut tls.out,
    };
    let result = session.receive(bytes, now, &mut sink);
    let progress = TlsProgress {
        established: session.is_established() && !was_established,
        failed: result.is_err(),
    };
    if progress.established || progress.failed {
        conns.tls.handshakes.end(&mut tls.is_counted);
    }
    if let Err(error) = result {
        tracing::debug!(%error, "TLS failed");
        tls.state = State::Failed(TlsFailure::new(&error, tls.server_name()));
        conn.ended = true;
    }
    progress
}

/// Sends the waiting records, unless the kernel is still sending earlier ones.
pub(crate) fn flush<D: Driver>(conns: &mut Connections<D>, key: Key) {
    transmit(conns, key, Completion::AtOnce);
}

fn transmit<D: Driver>(conns: &mut Connections<D>, key: Key, completion: Completion) {
    let Some(conn) = conns.conns.find_mut(key) else {
        return;
    };
    let Transport::Tls(tls) = &mut conn.transport else {
        return;
    };
    if conn.ops.sending || conn.state.is_over() {
        return;
    }
    if let Some(records) = tls.out.pop() {
        conn.ops.sending = true;
        let completion = if tls.out.is_empty() {
            completion
        } else {
            Completion::AtOnce
        };
        conns
            .driver
            .send(key, tls.socket.as_raw_fd(), records, completion);
    }
}

/// Encrypts a segment and sends its records. Until the handshake is complete, the segment stays in
/// the queue.
pub(super) fn send<D: Driver>(
    conns: &mut Connections<D>,
    key: Key,
    segment: Segment,
    completion: Completion,
) {
    let Some(conn) = conns.conns.at_mut(key) else {
        return conns.give_back(segment);
    };
    let Transport::Tls(tls) = &mut conn.transport else {
        return conns.give_back(segment);
    };
    let State::Open(session) = &mut tls.state else {
        return conn.out.push_front(segment);
    };
    if !session.is_established() {
        return conn.out.push_front(segment);
    }
    let mut sink = Sink {
        buffers: conns.driver.buffers(),
        plain: &mut conns.tls.plain,
        out: &mut tls.out,
    };
    let sealed = session.send(segment.bytes(), &mut sink);
    tls.sending = Some(segment);
    if let Err(error) = sealed {
        tracing::debug!(%error, "TLS failed");
        tls.state = State::Failed(TlsFailure::new(&error, None));
        // The role then sees an end of input without close_notify.
        conns.driver.finish_receiving(tls.socket.as_fd());
    }
    transmit(conns, key, completion);
}

/// Handles a completed send of records. Returns the plain segment if all of its records were sent.
pub(crate) fn sent<D: Driver>(
    conns: &mut Connections<D>,
    key: Key,
    mut records: Segment,
    count: usize,
) -> Option<Segment> {
    let conn = conns.conns.at_mut(key)?;
    conn.ops.sending = false;
    let Transport::Tls(tls) = &mut conn.transport else {
        return None;
    };
    tls.touched |= count > 0 && tls.sending.is_some();
    let is_whole = count == records.len();
    if !is_whole {
        records.advance(count);
        conn.slow = true;
        tls.out.push_front(records);
    } else {
        conns.driver.buffers().give(records);
    }
    if conn.state.is_over() {
        take_back(conns, key);
        return None;
    }
    if tls.out.is_empty() {
        tls.touched = false;
        // An idle connection holds no queue.
        tls.out = SendQueue::default();
        return tls.sending.take();
    }
    transmit(conns, key, Completion::AtOnce);
    None
}

/// Handles a send of records of which the kernel took nothing. Returns whether the connection has
/// failed.
#[cold]
pub(super) fn not_sent<D: Driver>(
    conns: &mut Connections<D>,
    key: Key,
    records: Segment,
    error: Errno,
) -> bool {
    let Some(conn) = conns.conns.at_mut(key) else {
        conns.give_back(records);
        return false;
    };
    conn.ops.sending = false;
    if let Transport::Tls(tls) = &mut conn.transport {
        tls.out.push_front(records);
    }
    if error == Errno::AGAIN && !conn.state.is_over() {
        conn.slow = true;
        transmit(conns, key, Completion::AtOnce);
        return false;
    }
    let is_open = !conn.state.is_closed();
    take_back(conns, key);
    if !is_open {
        free_when_idle(conns, key);
    }
    is_open
}

/// Discards the records of a connection that has failed or was closed. After a failure, the plain
/// segment goes back into the queue if not all of its records were sent.
fn take_back<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let Some(conn) = conns.conns.at_mut(key) else {
        return;
    };
    let Transport::Tls(tls) = &mut conn.transport else {
        return;
    };
    if !conn.state.is_closed()
        && let Some(segment) = tls.sending.take()
    {
        conn.out.push_front(segment);
        if tls.touched
            && let Role::Upstream(upstream) = &mut conn.role
        {
            upstream.untouched = false;
        }
    }
    tls.give_back(conns.driver.buffers());
}

/// Queues a close_notify, unless that was done. Returns whether it has been sent.
pub(super) fn close<D: Driver>(conns: &mut Connections<D>, key: Key) -> bool {
    seal_close(conns, key);
    transmit(conns, key, Completion::AtOnce);
    conns.conns.find(key).is_none_or(|conn| !conn.ops.sending)
}

/// Sends a last record on a connection that is being closed: the alert that explains a failure, or
/// close_notify.
pub(super) fn send_close_notify<D: Driver>(conns: &mut Connections<D>, key: Key) {
    seal_close(conns, key);
    if let Some(conn) = conns.conns.find_mut(key)
        && let Transport::Tls(tls) = &mut conn.transport
    {
        conns.tls.handshakes.end(&mut tls.is_counted);
    }
    let Some(conn) = conns.conns.find_mut(key) else {
        return;
    };
    if let Transport::Tls(tls) = &mut conn.transport
        && !conn.ops.sending
        && !tls.aborted
        && let Some(records) = tls.out.pop()
    {
        conn.ops.sending = true;
        let fd = tls.socket.as_raw_fd();
        // No completion is needed, because nothing else is sent on this connection.
        conns.driver.send(key, fd, records, Completion::Deferred);
    }
}

fn seal_close<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let Some(conn) = conns.conns.find_mut(key) else {
        return;
    };
    if let Transport::Tls(tls) = &mut conn.transport
        && !conn.ops.sending
        && !tls.aborted
        && !std::mem::replace(&mut tls.closed, true)
        && let State::Open(session) = &mut tls.state
    {
        session.close(&mut Sink {
            buffers: conns.driver.buffers(),
            plain: &mut conns.tls.plain,
            out: &mut tls.out,
        });
    }
}
