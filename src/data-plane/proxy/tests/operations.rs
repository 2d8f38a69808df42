//! The worker's end of a connection: its pending operations and when they complete.
//!
//! Operations behave as [`Driver`](weir_runtime::driver::Driver) promises. The tests in
//! `runtime::driver_contract` check that the real drivers do, too. A worker that violates the
//! contract, for example by a second receive on one socket or a close during an operation, fails at
//! once.

use std::fmt;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd, RawFd};

use rustix::io::Errno;
use weir_base::limits::{BUFFER_BYTES, RECEIVE_BYTES_MAX};
use weir_base::slab::Key;
use weir_runtime::driver::{Completion, Readiness, Receive};

use crate::tests::network::{Descriptor, End, LinkId, Listening, Network, front};
use crate::tests::udp;

/// Number of bytes that the worker's kernel takes before a send must wait.
const SEND_BUFFER: usize = 96 * 1024;

/// A completion. The completion of a send lacks the segment, which the simulated driver keeps and
/// adds.
#[derive(Debug)]
pub(super) enum Outcome {
    AcceptEnded(u32, Errno),
    Accepted(u32, OwnedFd),
    Kicked,
    NotSent(Key, Errno),
    Ready(Key, Readiness),
    ReceiveEnded(Key, Option<Errno>),
    Received(Key, Text, bool),
    Sent(Key, usize),
}

/// Bytes that are printed by their length and beginning.
pub(super) struct Text(pub(super) Vec<u8>);

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = &self.0[..self.0.len().min(40)];
        write!(f, "{}: {}", self.0.len(), start.escape_ascii())
    }
}

pub(super) struct Receiving {
    how: Receive,
    bytes: usize,
}

struct Sending {
    bytes: Vec<u8>,
    sent: usize,
    told: Completion,
}

/// The worker's end of a connection.
pub(super) struct Socket {
    /// The listener that a client connects to; `None` for a connection to a backend.
    pub(super) listener: Option<SocketAddr>,
    /// True until the worker closes it.
    pub(super) is_open: bool,
    /// True if the next close is a reset.
    pub(super) resets: bool,
    /// Bytes that the worker has taken.
    pub(super) taken: u64,
    /// The worker that holds it.
    worker: usize,
    fd: Option<RawFd>,
    key: Option<Key>,
    /// An error that no operation has reported yet.
    error: Option<Errno>,
    /// True after a reset or a refusal.
    is_dead: bool,
    /// True if its receiving half was shut down.
    is_deaf: bool,
    pub(super) receiving: Option<Receiving>,
    sending: Option<Sending>,
    /// True if the pending send was started before the pending receive.
    pub(super) sends_first: bool,
    polling_in: bool,
    polling_out: bool,
}

impl Default for Socket {
    fn default() -> Socket {
        Socket {
            listener: None,
            is_open: true,
            resets: false,
            taken: 0,
            worker: 0,
            fd: None,
            key: None,
            error: None,
            is_dead: false,
            is_deaf: false,
            receiving: None,
            sending: None,
            sends_first: false,
            polling_in: false,
            polling_out: false,
        }
    }
}

impl Socket {
    pub(super) fn open(&mut self, fd: &OwnedFd, worker: usize) {
        self.fd = Some(fd.as_raw_fd());
        self.worker = worker;
    }

    /// Binds the socket to another descriptor, and to no key.
    pub(super) fn move_to(&mut self, fd: &OwnedFd, worker: usize) {
        assert!(self.is_quiet(), "moved during an operation");
        self.key = None;
        self.open(fd, worker);
    }

    pub(super) fn fail(&mut self, error: Errno) {
        if self.is_open && !self.is_dead {
            self.error = Some(error);
        }
        self.is_dead = true;
    }

    /// Whether the kernel still knows the other end.
    pub(super) fn is_alive(&self) -> bool {
        !self.is_dead
    }

    /// Whether the worker has accepted or opened it and not closed it.
    pub(super) fn is_held(&self) -> bool {
        self.is_open && self.fd.is_some()
    }

    pub(super) fn is_quiet(&self) -> bool {
        let polling = self.polling_in || self.polling_out;
        self.receiving.is_none() && self.sending.is_none() && !polling
    }

    /// Binds the socket to the key that operations name.
    fn bind(&mut self, key: Key, worker: usize) {
        assert!(self.is_open, "an operation on a closed socket");
        self.worker = worker;
        assert_eq!(*self.key.get_or_insert(key), key, "two keys for a socket");
    }

    fn polling(&mut self, readiness: Readiness) -> &mut bool {
        match readiness {
            Readiness::Readable => &mut self.polling_in,
            Readiness::Writable => &mut self.polling_out,
        }
    }
}

#[derive(Debug)]
pub(super) enum Operation {
    Accept(u32, RawFd),
    CancelAccept(u32),
    CancelPoll(Key, Readiness),
    CancelReceive(Key),
    CancelSend(Key),
    Close(OwnedFd),
    Poll(Key, RawFd, Readiness),
    Receive(Key, RawFd, Receive),
    Send(Key, RawFd, Text, Completion),
}

impl Network {
    /// Starts an operation of a worker; it may complete at once.
    pub(super) fn start(&mut self, worker: usize, operation: Operation) {
        self.current = worker;
        self.tell(&operation);
        if udp::start(self, &operation) {
            return;
        }
        match operation {
            Operation::Accept(number, fd) => {
                let listener = self.listeners.get_mut(&fd).expect("a listener");
                assert_eq!(listener.accepting.replace(number), None, "two accepts");
                self.accept_waiting();
            }
            Operation::CancelAccept(number) => {
                let is_pending = |listener: &&mut Listening| {
                    listener.worker == worker && listener.accepting == Some(number)
                };
                if let Some(listener) = self.listeners.values_mut().find(is_pending) {
                    listener.accepting = None;
                    self.complete(Outcome::AcceptEnded(number, Errno::CANCELED));
                }
            }
            Operation::Close(fd) => self.close_descriptor(fd),
            Operation::Poll(key, fd, readiness) => {
                let id = self.bound(fd, key);
                let polling = self.links[id].socket.polling(readiness);
                assert!(!std::mem::replace(polling, true), "two waits");
                self.progress(id);
            }
            Operation::Receive(key, fd, how) => {
                let id = self.bound(fd, key);
                let socket = &mut self.links[id].socket;
                socket.sends_first = socket.sending.is_some();
                let receiving = Receiving { how, bytes: 0 };
                let previous = socket.receiving.replace(receiving);
                assert!(previous.is_none(), "two receives");
                self.progress(id);
            }
            Operation::Send(key, fd, Text(bytes), told) => {
                let id = self.bound(fd, key);
                let sent = 0;
                let sending = Sending { bytes, sent, told };
                let previous = self.links[id].socket.sending.replace(sending);
                assert!(previous.is_none(), "two sends");
                self.progress(id);
                if told == Completion::Deferred {
                    self.end_send(id, Errno::AGAIN);
                }
            }
            Operation::CancelPoll(..) | Operation::CancelReceive(_) | Operation::CancelSend(_) => {
                self.cancel(&operation);
            }
        }
    }

    /// Cancels an operation, if it is still pending.
    fn cancel(&mut self, operation: &Operation) {
        let (Operation::CancelPoll(key, _)
        | Operation::CancelReceive(key)
        | Operation::CancelSend(key)) = operation
        else {
            return;
        };
        let worker = self.current;
        let is_named =
            |socket: &Socket| socket.is_open && socket.worker == worker && socket.key == Some(*key);
        let found = self.links.iter().rposition(|link| is_named(&link.socket));
        let Some(id) = found else { return };
        let socket = &mut self.links[id].socket;
        match operation {
            Operation::CancelPoll(key, readiness) if std::mem::take(socket.polling(*readiness)) => {
                self.complete(Outcome::Ready(*key, *readiness));
            }
            Operation::CancelReceive(key) if socket.receiving.take().is_some() => {
                self.complete(Outcome::ReceiveEnded(*key, Some(Errno::CANCELED)));
            }
            Operation::CancelSend(_) => self.end_send(id, Errno::CANCELED),
            _ => {}
        }
    }

    /// Ends a pending send with the bytes that were sent so far.
    fn end_send(&mut self, id: LinkId, error: Errno) {
        let socket = &mut self.links[id].socket;
        self.current = socket.worker;
        if let (Some(sending), Some(key)) = (socket.sending.take(), socket.key) {
            let outcome = match sending.sent {
                0 => Outcome::NotSent(key, error),
                sent => Outcome::Sent(key, sent),
            };
            self.report(outcome, sending.told);
        }
    }

    fn report(&mut self, outcome: Outcome, told: Completion) {
        self.tell(&outcome);
        let inbox = self.inbox();
        inbox.outcomes.push_back(outcome);
        inbox.wakes |= told == Completion::AtOnce;
    }

    pub(super) fn complete(&mut self, outcome: Outcome) {
        self.report(outcome, Completion::AtOnce);
    }

    /// Returns the connection of `fd`, which belongs to `key` from now on.
    fn bound(&mut self, fd: RawFd, key: Key) -> LinkId {
        let id = self.find_link(fd);
        self.links[id].socket.bind(key, self.current);
        id
    }

    pub(super) fn find_link(&self, fd: RawFd) -> LinkId {
        match self.descriptors.get(&fd) {
            Some(Descriptor::Link(id)) => *id,
            other => panic!("{other:?} is no connection"),
        }
    }

    fn close_descriptor(&mut self, fd: OwnedFd) {
        match self.descriptors.remove(&fd.as_raw_fd()) {
            Some(Descriptor::Link(id)) => {
                let socket = &self.links[id].socket;
                assert!(socket.is_quiet(), "closed during an operation");
                let by_reset = socket.resets;
                self.close(id, End::Worker, by_reset);
                if self.is_crowded {
                    let _ = fd.into_raw_fd();
                }
            }
            Some(Descriptor::Listener) => {
                let listener = self.listeners.remove(&fd.as_raw_fd());
                for id in listener.into_iter().flat_map(|it| it.backlog) {
                    self.close(id, End::Worker, true);
                }
            }
            Some(Descriptor::Moved | Descriptor::Udp(_)) => {}
            other => panic!("{other:?} is not closed by the driver"),
        }
    }

    /// Accepts the connections for which an accept is pending.
    pub(super) fn accept_waiting(&mut self) {
        let all: Vec<RawFd> = self.listeners.keys().copied().collect();
        for listener in all {
            while let Some(number) = self.listeners[&listener].accepting
                && let Some(fd) = self.accept(listener)
            {
                self.current = self.listeners[&listener].worker;
                self.complete(Outcome::Accepted(number, fd));
            }
        }
    }

    /// Accepts a connection from the backlog of a listener.
    pub(super) fn accept(&mut self, listener: RawFd) -> Option<OwnedFd> {
        let listening = self.listeners.get_mut(&listener)?;
        let (id, worker) = (listening.backlog.pop_front()?, listening.worker);
        let fd = self.descriptor(Descriptor::Link(id));
        self.links[id].socket.open(&fd, worker);
        Some(fd)
    }

    /// Continues the pending operations of a connection after anything has changed.
    pub(super) fn progress(&mut self, id: LinkId) {
        self.current = self.links[id].socket.worker;
        if self.links[id].socket.sends_first {
            self.progress_send(id);
            self.progress_receive(id);
        } else {
            self.progress_receive(id);
            self.progress_send(id);
        }
        for readiness in [Readiness::Readable, Readiness::Writable] {
            self.current = self.links[id].socket.worker;
            if self.is_ready(id, readiness)
                && let Some(key) = self.links[id].socket.key
                && std::mem::take(self.links[id].socket.polling(readiness))
            {
                self.complete(Outcome::Ready(key, readiness));
            }
        }
    }

    fn is_ready(&mut self, id: LinkId, readiness: Readiness) -> bool {
        let link = &mut self.links[id];
        let is_dead = link.socket.is_dead;
        let is_deaf = link.socket.is_deaf;
        match readiness {
            Readiness::Readable => {
                let lane = link.to(End::Worker);
                is_dead || is_deaf || lane.ended || !lane.arrived.is_empty()
            }
            Readiness::Writable => {
                let has_room = link.to(End::Peer).flying.len() < SEND_BUFFER / 2;
                is_dead || link.connected && has_room
            }
        }
    }

    fn progress_receive(&mut self, id: LinkId) {
        while let Some(key) = self.links[id].socket.key
            && let Some(mut receiving) = self.links[id].socket.receiving.take()
        {
            let has_bytes = !self.links[id].to(End::Worker).arrived.is_empty();
            if has_bytes && self.rng.percent(self.rule.lack_percent) {
                return self.complete(Outcome::ReceiveEnded(key, Some(Errno::NOBUFS)));
            }
            match self.take(id, BUFFER_BYTES) {
                Ok(bytes) if bytes.is_empty() => {
                    self.complete(Outcome::ReceiveEnded(key, None));
                }
                Ok(bytes) => {
                    receiving.bytes += bytes.len();
                    let is_continuous = receiving.how == Receive::Continuous;
                    let more = is_continuous && receiving.bytes < RECEIVE_BYTES_MAX;
                    self.links[id].socket.receiving = more.then_some(receiving);
                    self.complete(Outcome::Received(key, Text(bytes), more));
                }
                Err(Errno::AGAIN) => {
                    self.links[id].socket.receiving = Some(receiving);
                    return;
                }
                Err(error) => self.complete(Outcome::ReceiveEnded(key, Some(error))),
            }
        }
    }

    /// Takes up to `most` bytes that have arrived for the worker; none at the end of input.
    ///
    /// # Errors
    /// `AGAIN` while nothing is there, or the error of the connection.
    pub(super) fn take(&mut self, id: LinkId, most: usize) -> Result<Vec<u8>, Errno> {
        let link = &mut self.links[id];
        let lane = link.to(End::Worker);
        if !lane.arrived.is_empty() {
            let count = lane.arrived.len().min(most);
            let bytes = lane.read(count);
            link.socket.taken += bytes.len() as u64;
            self.push(id, End::Worker);
            return Ok(bytes);
        }
        let has_ended = lane.ended;
        match link.socket.error.take() {
            Some(error) => Err(error),
            None if has_ended || link.socket.is_dead || link.socket.is_deaf => Ok(Vec::new()),
            None => Err(Errno::AGAIN),
        }
    }

    /// Lets the kernel take as much of `bytes` as it has room for; returns the number of bytes
    /// taken.
    ///
    /// # Errors
    /// `AGAIN` if there is no room, or the error of the connection.
    pub(super) fn put(&mut self, id: LinkId, bytes: &[u8]) -> Result<usize, Errno> {
        let link = &mut self.links[id];
        if let Some(error) = link.socket.error.take() {
            return Err(error);
        }
        if link.socket.is_dead || link.to(End::Peer).finished {
            return Err(Errno::PIPE);
        }
        let flying = &mut link.to(End::Peer).flying;
        let count = bytes.len().min(SEND_BUFFER.saturating_sub(flying.len()));
        if !link.connected || count == 0 {
            return Err(Errno::AGAIN);
        }
        let flying = &mut link.to(End::Peer).flying;
        flying.extend_from_slice(&bytes[..count]);
        self.push(id, End::Peer);
        Ok(count)
    }

    fn progress_send(&mut self, id: LinkId) {
        let socket = &mut self.links[id].socket;
        let (Some(key), Some(mut sending)) = (socket.key, socket.sending.take()) else {
            return;
        };
        let result = self.put(id, &sending.bytes[sending.sent..]);
        sending.sent += result.unwrap_or(0);
        let is_done = sending.sent == sending.bytes.len();
        let told = sending.told;
        match result {
            Ok(_) if is_done => self.report(Outcome::Sent(key, sending.sent), told),
            Ok(_) | Err(Errno::AGAIN) => self.links[id].socket.sending = Some(sending),
            Err(error) if sending.sent == 0 => self.report(Outcome::NotSent(key, error), told),
            Err(error) => {
                // The next operation reports the error.
                self.links[id].socket.error = Some(error);
                self.report(Outcome::Sent(key, sending.sent), told);
            }
        }
    }

    /// Shuts down the receiving half of a connection; returns false if it is dead.
    pub(super) fn deafen(&mut self, id: LinkId) -> bool {
        let socket = &mut self.links[id].socket;
        socket.is_deaf = socket.is_alive();
        let done = socket.is_deaf;
        self.progress(id);
        done
    }

    /// Moves bytes from a socket to a pipe, or the other way.
    ///
    /// # Errors
    /// As [`Network::take`] and [`Network::put`].
    pub(super) fn splice(&mut self, from: RawFd, to: RawFd, count: usize) -> Result<usize, Errno> {
        match (self.descriptors[&from], self.descriptors[&to]) {
            (Descriptor::Link(id), Descriptor::Pipe(pipe)) => {
                let bytes = self.take(id, count)?;
                self.pipes[pipe].extend_from_slice(&bytes);
                Ok(bytes.len())
            }
            (Descriptor::Pipe(pipe), Descriptor::Link(id)) => {
                let held = self.pipes[pipe].len().min(count);
                let bytes = front(&mut self.pipes[pipe], held);
                let sent = self.put(id, &bytes);
                let rest = &bytes[sent.unwrap_or(0)..];
                self.pipes[pipe].splice(0..0, rest.iter().copied());
                sent
            }
            other => panic!("{other:?} cannot be spliced"),
        }
    }
}
