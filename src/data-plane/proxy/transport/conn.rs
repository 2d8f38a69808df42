//! One connection: its transport, its role, and its pending operations.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use weir_base::cold::unlikely;
use weir_base::slab::Key;
use weir_runtime::driver::{Driver, Readiness};

use super::peer::Peer;
use super::role::Role;
use super::send_queue::SendQueue;
use super::streams::StreamTransport;
use super::tls::TlsSocket;
use super::transfer::Splice;

/// The `deadline` of a connection that has none.
pub(super) const NEVER: u64 = u64::MAX;

/// The value of `single_shots` if all further receives are single-shot ones.
pub(super) const ALL: u8 = u8::MAX;

/// Number of single-shot receives on a new connection to a backend and after a splice. The rest of
/// a long body is then still in the kernel, where it waits for a slow client or to be spliced; a
/// multishot receive would have copied it.
pub(super) const WATCHED: u8 = 8;

/// The classification of a completed send or receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationEnd {
    /// The connection was closed before; received bytes are ignored.
    AfterClose,
    /// Plain bytes. `is_first` is true if the other end has sent or taken its first ones, which
    /// shows that the connection is established.
    Plain { is_first: bool },
    /// TLS records.
    Records,
}

/// The next step for a role after an operation has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Nothing,
    /// The connection has failed, and the kernel reports nothing more about it.
    Failed(Errno),
    /// Everything queued has been sent.
    Flushed,
    /// A part of its backlog was sent, written or read.
    BacklogMoved,
    /// The connection may go to another worker.
    Left,
    /// A transfer by splice may continue.
    Transfer,
}

/// The transport that carries the bytes of a connection.
pub(super) enum Transport {
    Socket(OwnedFd),
    Tls(Box<TlsSocket>),
    /// A stream of another connection.
    Stream(Box<StreamTransport>),
    /// None: nothing arrives, and what is sent is dropped.
    Sink,
}

impl Transport {
    /// Returns the socket, if the connection has one of its own.
    #[inline]
    pub(super) fn socket(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Transport::Socket(fd) => Some(fd.as_fd()),
            Transport::Tls(tls) => Some(tls.socket()),
            Transport::Stream(_) | Transport::Sink => None,
        }
    }
}

/// Whether a connection is in use, or only waits for its last completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnState {
    Open,
    /// It begins no receive, so that it can go to another worker after the last completion.
    Leaving,
    /// Another process may be using its socket. It has no operations, and counts as closed, so
    /// that nothing in this one touches the socket.
    Lent,
    /// It was closed, and is freed after the last completion.
    Closed,
    /// It has failed with this error. After the last completion its request is retried or fails.
    Failed(SmallErrno),
}

/// An error number in one byte, which is enough for all of Linux. Two would enlarge [`Conn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SmallErrno(u8);

impl From<Errno> for SmallErrno {
    fn from(error: Errno) -> SmallErrno {
        SmallErrno(u8::try_from(error.raw_os_error()).unwrap_or(u8::MAX))
    }
}

impl From<SmallErrno> for Errno {
    fn from(error: SmallErrno) -> Errno {
        Errno::from_raw_os_error(error.0.into())
    }
}

impl ConnState {
    /// Whether the connection was closed.
    #[inline]
    pub(super) fn is_closed(self) -> bool {
        matches!(self, ConnState::Lent | ConnState::Closed)
    }

    #[inline]
    pub(super) fn may_receive(self) -> bool {
        matches!(self, ConnState::Open | ConnState::Failed(_))
    }

    /// Whether the connection was closed or has failed.
    #[inline]
    pub(super) fn is_over(self) -> bool {
        !matches!(self, ConnState::Open | ConnState::Leaving)
    }
}

/// The half of a connection that sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendingHalf {
    /// Bytes are only queued, until it is clear that the other end keeps the new connection open.
    Held,
    /// Bytes are only queued, because this process may have lost the right to send them.
    Paused,
    /// The same, and it is [`SendingHalf::Ending`] when it resumes.
    PausedEnding,
    Open,
    /// It is shut down as soon as the queue is empty.
    Ending,
    /// Nothing more can be sent.
    Ended,
}

/// A connection. An idle one holds no buffer.
pub(super) struct Conn {
    pub(super) transport: Transport,
    /// Segments waiting to be sent.
    pub(super) out: SendQueue,
    pub(super) timer: ConnTimer,
    /// A transfer of its bytes to another connection by splice.
    pub(super) splice: Option<Box<Splice>>,
    /// The time at which its socket or parent last accepted bytes to send.
    pub(super) sent_at: ShortTick,
    /// Operations pending in the kernel.
    pub(super) ops: PendingOps,
    pub(super) wants_input: bool,
    /// Number of further receives that are single-shot; [`ALL`] after reading was once paused.
    pub(super) single_shots: u8,
    /// True if the kernel could not take a whole segment at once: the other end reads slowly.
    pub(super) slow: bool,
    /// True if the other end will send nothing more.
    pub(super) ended: bool,
    pub(super) sending_half: SendingHalf,
    /// True if the other end has sent or taken bytes, so the handshake is certainly done.
    pub(super) established: bool,
    pub(super) state: ConnState,
    /// The address of the other end, once looked up or named by a PROXY header.
    pub(super) peer: Peer,
    pub(super) role: Role,
}

/// The low half of a tick, which is enough to measure 497 days. A whole one would enlarge [`Conn`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ShortTick(u32);

impl ShortTick {
    #[inline(always)]
    pub(super) fn set(&mut self, now: u64) {
        self.0 = now as u32;
    }

    pub(super) fn elapsed(self, now: u64) -> u64 {
        (now as u32).wrapping_sub(self.0).into()
    }
}

pub(super) struct ConnTimer {
    /// The tick at which the connection times out if nothing happens before.
    pub(super) deadline: u64,
    /// The tick of its valid entry in the timer wheel; older entries are ignored.
    pub(super) fires: u64,
}

#[derive(Default)]
pub(super) struct PendingOps {
    pub(super) receiving: bool,
    pub(super) sending: bool,
    pub(super) polling_in: bool,
    pub(super) polling_out: bool,
}

impl Conn {
    pub(super) fn new(transport: Transport, role: Role) -> Conn {
        Conn {
            transport,
            out: SendQueue::default(),
            timer: ConnTimer {
                deadline: NEVER,
                fires: NEVER,
            },
            splice: None,
            sent_at: ShortTick::default(),
            ops: PendingOps::default(),
            wants_input: true,
            single_shots: match &role {
                Role::Upstream(_) => WATCHED,
                _ => 0,
            },
            slow: false,
            ended: false,
            sending_half: SendingHalf::Open,
            established: false,
            state: ConnState::Open,
            peer: Peer::Unknown,
            role,
        }
    }

    /// Marks the connection as established, because the other end has sent or taken bytes. Returns
    /// false if it was before.
    #[inline(always)]
    pub(super) fn establish(&mut self) -> bool {
        unlikely(!std::mem::replace(&mut self.established, true))
    }

    #[inline(always)]
    pub(super) fn can_start_send(&self) -> bool {
        let only_queues = self.sending_half == SendingHalf::Held || self.is_sending_paused();
        !self.ops.sending && !self.state.is_over() && !only_queues
    }

    #[inline(always)]
    pub(super) fn is_sending_paused(&self) -> bool {
        matches!(
            self.sending_half,
            SendingHalf::Paused | SendingHalf::PausedEnding
        )
    }

    /// Returns the number of bytes that wait behind the segment being sent.
    #[inline]
    pub(super) fn waiting_bytes(&self) -> usize {
        match &self.transport {
            Transport::Tls(tls) => self.out.bytes() + tls.encrypted_bytes(),
            _ => self.out.bytes(),
        }
    }

    /// Returns its socket, and the queue of the bytes that go there unchanged.
    pub(super) fn output(&mut self) -> Option<(BorrowedFd<'_>, &mut SendQueue)> {
        match &mut self.transport {
            Transport::Socket(fd) => Some((OwnedFd::as_fd(fd), &mut self.out)),
            Transport::Tls(tls) => Some(tls.output()),
            Transport::Stream(_) | Transport::Sink => None,
        }
    }

    /// Whether nothing is queued or being sent.
    pub(super) fn is_flushed(&self) -> bool {
        self.out.is_empty() && !self.ops.sending
    }

    /// Reports whether another request can be sent after the current one. This is not possible
    /// while a spliced body is waiting for the socket to accept more data, because the rest of the
    /// current request is still in the pipe.
    pub(super) fn is_reusable(&self) -> bool {
        let can_send = self.is_flushed() && !self.ops.polling_out && !self.is_sending_paused();
        can_send && !self.ended && self.sending_half != SendingHalf::Ended
    }

    /// Whether the connection only waits for its deadline.
    pub(super) fn is_idle(&self) -> bool {
        let is_quiet = self.is_flushed() && self.splice.is_none();
        !self.state.is_over() && is_quiet && self.timer.deadline != NEVER
    }

    /// Returns the number of bytes that were sent and that the other end has not acknowledged.
    pub(super) fn unacknowledged_bytes(&self, driver: &impl Driver) -> u32 {
        let socket = self.transport.socket();
        let count = socket.and_then(|socket| driver.unacknowledged(socket));
        count.unwrap_or(0)
    }

    /// Whether the other end will send nothing more. For an HTTP/2 stream, `ended` stays false,
    /// because a client that has ended its request still waits for the response.
    #[inline]
    pub(super) fn has_ended(&self) -> bool {
        match &self.transport {
            Transport::Stream(stream) => stream.has_ended(),
            _ => self.ended,
        }
    }

    /// Stops reading, so that the connection can go to another worker.
    pub(super) fn leave(&mut self, key: Key, driver: &mut impl Driver) -> Next {
        if self.state == ConnState::Open {
            self.state = ConnState::Leaving;
        }
        self.wants_input = false;
        self.timer.deadline = NEVER;
        if self.ops.receiving {
            driver.cancel_receive(key);
            return Next::Nothing;
        }
        Next::Left
    }

    pub(super) fn cancel_all(&self, key: Key, driver: &mut impl Driver) {
        let PendingOps {
            mut receiving,
            sending,
            mut polling_in,
            polling_out,
        } = self.ops;
        // Shutting down the input completes a receive faster than a cancel does. To cancel, the
        // kernel searches one of 256 lists of pending operations, which grow with the number of
        // connections.
        if let Some(socket) = self.transport.socket()
            && self.state.is_closed()
            && (receiving || polling_in)
            && driver.finish_receiving(socket)
        {
            (receiving, polling_in) = (false, false);
        }
        if receiving {
            driver.cancel_receive(key);
        }
        if sending {
            driver.cancel_send(key);
        }
        if polling_in {
            driver.cancel_poll(key, Readiness::Readable);
        }
        if polling_out {
            driver.cancel_poll(key, Readiness::Writable);
        }
    }

    /// Whether the kernel holds no operation of this connection.
    pub(super) fn is_quiet(&self) -> bool {
        let PendingOps {
            receiving,
            sending,
            polling_in,
            polling_out,
        } = self.ops;
        !(receiving || sending || polling_in || polling_out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tcp::Relay;

    /// An HTTP connection takes one entry of the slab; a TCP relay takes an entry for each side,
    /// and their shared state. `tests/e2e/kernel` measures these together with timers and the heap.
    #[test]
    fn an_idle_connection_is_small() {
        let entry = size_of::<Conn>() + 8;
        let relay = 2 * entry + size_of::<Relay>() + 8;
        eprintln!("{entry} bytes for HTTP, {relay} for TCP");
        assert!(entry <= 144, "{entry}");
        assert!(relay <= 520, "{relay}");
    }
}
