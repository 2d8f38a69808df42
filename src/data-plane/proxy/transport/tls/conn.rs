//! The input and output of one connection with TLS.
//!
//! A segment that a role sends is encrypted into records, and is reported as sent when the kernel
//! has taken all of them.

use std::collections::VecDeque;
use std::mem;
use std::os::fd::AsRawFd as _;

use rustix::io::Errno;
use weir_base::slab::Key;
use weir_http::proxy_protocol::{begins_proxy_header, read_proxy_header};
use weir_http::{LocalReply, Method, write_local_reply};
use weir_runtime::buffers::{BufPool, Segment};
use weir_runtime::driver::{Completion, Driver};
use weir_tls::{Output, ServerTls};

use super::{
    CloseNotify, HandshakeInput, HeaderState, InputEnd, Plaintext, SocketEnd, State, TlsFailure,
    TlsProgress, TlsQueues, TlsSocket,
};
use crate::transport::batch::SEGMENTS_MAX;
use crate::transport::clock::Clock;
use crate::transport::conn::{ConnState, PendingOps, Transport};
use crate::transport::{Connections, Role, SendQueue, UNEXPECTED_PROXY_HEADER};

/// Lets any test run on the record layer of carried connections. A release build does not have it.
#[cfg(debug_assertions)]
static DETACHES_AT_ONCE: std::sync::LazyLock<bool> =
    std::sync::LazyLock::new(|| std::env::var_os("WEIR_DETACH_TLS").is_some());

/// A connection with TLS, borrowed from [`Connections`] with all that its operations need.
pub(crate) struct TlsConn<'a, D> {
    key: Key,
    tls: &'a mut TlsSocket,
    state: ConnState,
    ops: &'a mut PendingOps,
    /// Plain segments that wait to be encrypted.
    out: &'a mut SendQueue,
    ended: &'a mut bool,
    slow: &'a mut bool,
    role: &'a mut Role,
    queues: &'a mut TlsQueues,
    driver: &'a mut D,
    clock: &'a mut Clock,
}

impl<D> Connections<D> {
    /// Borrows a connection; `None` if it is gone or has no TLS of its own.
    #[inline]
    pub(crate) fn tls_conn(&mut self, key: Key) -> Option<TlsConn<'_, D>> {
        let conn = self.conns.find_mut(key)?;
        let Transport::Tls(tls) = &mut conn.transport else {
            return None;
        };
        Some(TlsConn {
            key,
            tls,
            state: conn.state,
            ops: &mut conn.ops,
            out: &mut conn.out,
            ended: &mut conn.ended,
            slow: &mut conn.slow,
            role: &mut conn.role,
            queues: &mut self.tls,
            driver: &mut self.driver,
            clock: &mut self.clock,
        })
    }

    /// Borrows a connection that the caller has just seen to have TLS.
    // Not inlined, so that it does not enlarge the code for plain sockets.
    #[inline(never)]
    pub(crate) fn expect_tls(&mut self, key: Key) -> TlsConn<'_, D> {
        self.tls_conn(key).expect("the connection has TLS")
    }
}

/// The handshake.
impl<D: Driver> TlsConn<'_, D> {
    pub(super) fn is_established(&self) -> bool {
        self.tls.is_established()
    }

    /// Sends the first message of a handshake to a backend.
    pub(super) fn send_hello(&mut self) {
        self.process(&mut []);
        self.flush();
    }

    /// Keeps bytes of the handshake until it is their turn. Returns the number of bytes that wait.
    pub(super) fn queue_handshake(&mut self, bytes: &[u8]) -> usize {
        if !matches!(self.tls.input, HandshakeInput::Queued(_)) {
            self.queues.handshakes.push(self.key);
        }
        let mut waiting = self.tls.input.take();
        waiting.extend_from_slice(bytes);
        let count = waiting.len();
        self.tls.input = HandshakeInput::Queued(waiting);
        count
    }

    pub(super) fn await_hello(&mut self) {
        self.tls.input = HandshakeInput::Incomplete(self.tls.input.take());
    }

    /// Begins the handshake of a client that has asked for `name`.
    pub(crate) fn begin_session(&mut self, settings: &ServerTls, name: Option<&str>) {
        self.tls.state = match settings.accept(name) {
            Ok(session) => State::Open(Box::new(session)),
            Err(error) => State::Failed(TlsFailure::new(&error, name)),
        };
    }

    pub(super) fn continue_handshake(&mut self) -> TlsProgress {
        let mut bytes = self.tls.input.take();
        self.process(&mut bytes)
    }

    /// Ends the handshake of a client for this reason. Returns false if none is in progress, also
    /// if the client has sent nothing.
    pub(crate) fn end_handshake(&mut self, reason: &'static str) -> bool {
        if !self.tls.is_client_handshaking(self.role) {
            return false;
        }
        let has_begun = match &self.tls.state {
            State::New => !self.tls.input.bytes().is_empty(),
            State::Open(_) => true,
            State::Failed(_) => return false,
        };
        self.tls.state = State::Failed(TlsFailure::with_reason(reason, self.tls.server_name()));
        has_begun
    }

    /// Ends the handshake of a client whose first bytes TLS must not get. `reason` applies unless
    /// they belong to another known protocol.
    #[cold]
    pub(crate) fn reject_hello(&mut self, reason: &'static str) -> TlsProgress {
        let bytes = self.tls.input.bytes();
        let is_http = Method::at_start(bytes) != Method::Other;
        self.end_handshake(if is_http {
            "the client sends HTTP without TLS"
        } else if begins_proxy_header(bytes) {
            UNEXPECTED_PROXY_HEADER
        } else {
            reason
        });
        self.tls.input = HandshakeInput::Empty;
        if is_http && matches!(self.role, Role::Client(_)) {
            self.reject_plain_http();
        }
        TlsProgress::FAILED
    }

    /// Replaces the alert by a response in plain text, which is sent when the connection is closed.
    fn reject_plain_http(&mut self) {
        const TEXT: &str = "400 The plain HTTP request was sent to HTTPS port\n";
        let reply = LocalReply {
            page: Some(("text/plain", TEXT)),
            close: true,
            ..LocalReply::new(400, "")
        };
        let mut response = Vec::new();
        write_local_reply(&mut response, &reply, &self.clock.date());
        self.tls.give_back(self.driver.buffers());
        self.tls.records = SendQueue::copy_from(&response, self.driver.buffers());
    }
}

/// The input.
impl<D: Driver> TlsConn<'_, D> {
    /// Processes received records, which must come in order.
    pub(in crate::transport) fn process(&mut self, records: &mut [u8]) -> TlsProgress {
        let State::Open(session) = &mut self.tls.state else {
            return TlsProgress::FAILED;
        };
        let was_established = session.is_established();
        let mut sink = Sink::new(self.driver, self.queues, &mut self.tls.records);
        let result = session.receive(records, self.clock.now.unix_time(), &mut sink);
        #[cfg(debug_assertions)]
        if *DETACHES_AT_ONCE && result.is_ok() && !session.is_http2() {
            session.detach(&mut sink);
        }
        let progress = TlsProgress {
            established: session.is_established() && !was_established,
            failed: result.is_err(),
        };
        if progress.established || progress.failed {
            self.queues.handshakes.end(self.tls.ticket.take());
        }
        if progress.established {
            self.drop_bare_header();
        }
        if let Err(error) = result {
            tracing::debug!(%error, "TLS failed");
            self.tls.state = State::Failed(TlsFailure::new(&error, self.tls.server_name()));
            *self.ended = true;
        }
        progress
    }

    /// Reports, only once, how the input has ended; `None` while bytes are still to be handled.
    pub(crate) fn end_of_input(&mut self) -> Option<InputEnd> {
        let is_unread = matches!(self.tls.input, HandshakeInput::Queued(_));
        if *self.ended || self.state.is_closed() || is_unread {
            return None;
        }
        let end = match (self.tls.session(), self.tls.end) {
            (Some(session), _) if session.is_closed() => InputEnd::Closed,
            (Some(session), Some(SocketEnd::Closed)) if session.is_between_records() => {
                InputEnd::Unannounced
            }
            (_, Some(SocketEnd::Closed)) => InputEnd::Failed(Errno::CONNRESET),
            (_, Some(SocketEnd::Failed(error))) => InputEnd::Failed(error),
            (_, None) => return None,
        };
        *self.ended = true;
        Some(end)
    }
}

/// The output.
impl<D: Driver> TlsConn<'_, D> {
    /// Encrypts a segment and sends its records. Until the handshake is complete, the segment stays
    /// in the queue.
    pub(in crate::transport) fn send(&mut self, segment: Segment, completion: Completion) {
        if !self.is_established() {
            if self.tls.header == HeaderState::Awaited {
                self.send_header(segment.bytes());
            }
            return self.out.push_front(segment);
        }
        self.encrypt(segment);
        self.transmit(completion);
    }

    /// Sends the PROXY header with which these bytes begin, and then the hello.
    #[cold]
    fn send_header(&mut self, bytes: &[u8]) {
        let header = read_proxy_header(bytes).ok().flatten();
        let length = header.map_or(0, |header| header.length);
        debug_assert!(length > 0, "no PROXY header");
        self.tls.header = HeaderState::Sent(length as u16);
        self.tls.records = SendQueue::copy_from(&bytes[..length], self.driver.buffers());
        self.send_hello();
    }

    /// Frees a first segment that has nothing but the PROXY header, and so nothing to encrypt.
    fn drop_bare_header(&mut self) {
        if let HeaderState::Sent(length) = self.tls.header
            && let Some(segment) = self.out.pop()
        {
            if segment.len() > length.into() {
                return self.out.push_front(segment);
            }
            self.tls.header = HeaderState::Absent;
            self.driver.buffers().give(segment);
        }
    }

    /// Encrypts a segment, and returns the first records, whose send then counts as pending.
    pub(in crate::transport) fn begin_batch(&mut self, segment: Segment) -> Option<Segment> {
        self.encrypt(segment);
        let records = self.tls.records.pop()?;
        self.ops.sending = true;
        Some(records)
    }

    /// Encrypts the segments that were queued since [`TlsConn::begin_batch`]. Frees all plain
    /// segments but the last, and returns the number of their bytes.
    pub(in crate::transport) fn complete_batch(&mut self) -> usize {
        let mut freed = 0;
        for _ in 1..SEGMENTS_MAX {
            if self.state.is_over() || !self.is_established() {
                break;
            }
            let Some(segment) = self.out.pop() else {
                break;
            };
            if let Some(previous) = self.tls.plaintext.take() {
                freed += previous.len();
                self.driver.buffers().give(previous);
            }
            self.encrypt(segment);
        }
        freed
    }

    fn encrypt(&mut self, segment: Segment) {
        let session = match &mut self.tls.state {
            State::Open(session) if session.is_established() => session,
            _ => return self.out.push_front(segment),
        };
        let mut sink = Sink::new(self.driver, self.queues, &mut self.tls.records);
        let sent = match mem::replace(&mut self.tls.header, HeaderState::Absent) {
            HeaderState::Sent(length) => length.into(),
            HeaderState::Absent | HeaderState::Awaited => 0,
        };
        let result = session.send(&segment.bytes()[sent..], &mut sink);
        self.tls.plaintext = Plaintext::Unsent(segment);
        if let Err(error) = result {
            tracing::debug!(%error, "TLS failed");
            self.tls.state = State::Failed(TlsFailure::new(&error, None));
            // The role then sees an end of input without close_notify.
            self.driver.finish_receiving(self.tls.socket());
        }
    }

    /// Detaches the session from rustls, and sends what that has held back.
    pub(crate) fn detach(&mut self) {
        if let State::Open(session) = &mut self.tls.state {
            session.detach(&mut Sink::new(
                self.driver,
                self.queues,
                &mut self.tls.records,
            ));
        }
        self.flush();
    }

    /// Sends the waiting records, unless the kernel is still sending earlier ones.
    pub(crate) fn flush(&mut self) {
        self.transmit(Completion::AtOnce);
    }

    /// Handles a send that took `count` bytes of `records`. Returns the plain segment if all of its
    /// records were sent.
    pub(crate) fn sent(&mut self, mut records: Segment, count: usize) -> Option<Segment> {
        self.ops.sending = false;
        if count == records.len() {
            self.driver.buffers().give(records);
        } else {
            records.advance(count);
            *self.slow = true;
            self.tls.records.push_front(records);
        }
        if self.tls.records.is_empty() && !self.state.is_over() {
            // An idle connection holds no queue.
            self.tls.records = SendQueue::default();
            return self.tls.plaintext.take();
        }
        if count > 0
            && let Some(segment) = self.tls.plaintext.take()
        {
            self.tls.plaintext = Plaintext::PartlySent(segment);
        }
        if self.state.is_over() {
            self.take_back();
        } else {
            self.flush();
        }
        None
    }

    /// Handles a send of records of which the kernel took nothing. Returns whether the connection
    /// has failed.
    #[cold]
    pub(in crate::transport) fn not_sent(&mut self, records: Segment, error: Errno) -> bool {
        self.ops.sending = false;
        self.tls.records.push_front(records);
        if error == Errno::AGAIN && !self.state.is_over() {
            *self.slow = true;
            self.flush();
            return false;
        }
        self.take_back();
        !self.state.is_closed()
    }

    /// Sends a close_notify, unless that was done. Returns whether the kernel has taken it.
    pub(in crate::transport) fn finish(&mut self) -> bool {
        self.queue_close_notify();
        self.flush();
        !self.ops.sending
    }

    /// Sends a last record on a connection that is being closed: the alert that explains a failure,
    /// or close_notify.
    pub(in crate::transport) fn close(&mut self) {
        self.queue_close_notify();
        self.queues.handshakes.end(self.tls.ticket.take());
        if !self.ops.sending
            && self.tls.close_notify != CloseNotify::Suppressed
            && let Some(records) = self.tls.records.pop()
        {
            // No completion is needed, because nothing else is sent on this connection.
            self.start_send(records, Completion::Deferred);
        }
    }

    fn queue_close_notify(&mut self) {
        if self.ops.sending || self.tls.close_notify != CloseNotify::Due {
            return;
        }
        self.tls.close_notify = CloseNotify::Queued;
        if let State::Open(session) = &mut self.tls.state {
            session.close(&mut Sink::new(
                self.driver,
                self.queues,
                &mut self.tls.records,
            ));
        }
    }

    fn transmit(&mut self, completion: Completion) {
        if self.ops.sending || self.state.is_over() {
            return;
        }
        if let Some(records) = self.tls.records.pop() {
            let is_last = self.tls.records.is_empty();
            self.start_send(
                records,
                if is_last {
                    completion
                } else {
                    Completion::AtOnce
                },
            );
        }
    }

    fn start_send(&mut self, records: Segment, completion: Completion) {
        self.ops.sending = true;
        let fd = self.tls.socket.as_raw_fd();
        self.driver.send(self.key, fd, records, completion);
    }

    /// Discards the records of a connection that has failed or was closed. After a failure, the
    /// plain segment goes back into the queue.
    fn take_back(&mut self) {
        if !self.state.is_closed() {
            match mem::take(&mut self.tls.plaintext) {
                Plaintext::Empty => {}
                Plaintext::Unsent(segment) => self.out.push_front(segment),
                Plaintext::PartlySent(segment) => {
                    self.out.push_front(segment);
                    if let Role::Upstream(upstream) = self.role {
                        upstream.untouched = false;
                    }
                }
            }
        }
        self.tls.give_back(self.driver.buffers());
    }
}

/// Collects the output of a session.
struct Sink<'a> {
    buffers: &'a mut BufPool,
    plain: &'a mut VecDeque<Segment>,
    records: &'a mut SendQueue,
}

impl<'a> Sink<'a> {
    fn new(
        driver: &'a mut impl Driver,
        queues: &'a mut TlsQueues,
        records: &'a mut SendQueue,
    ) -> Sink<'a> {
        Sink {
            buffers: driver.buffers(),
            plain: &mut queues.plain,
            records,
        }
    }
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
        if !self.records.fill(room, write) {
            let mut segment = self.buffers.empty();
            segment.fill(write);
            self.records.push(segment);
        }
    }
}
