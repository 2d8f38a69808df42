//! The interface between the data plane and the kernel: operations go in, completions come out.
//!
//! The data plane is written once against this trait. It is implemented with io_uring, and with
//! epoll for machines without io_uring. Operations take their arguments by value (buffers above
//! all) and their completion returns them, so memory that the kernel works on is never reachable
//! from anywhere else.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use strum::IntoStaticStr;
use weir_base::address::UnixPath;
use weir_base::datagram::OutgoingDatagrams;
use weir_base::slab::Key;

use crate::buffers::{BufPool, Segment};
use crate::datagrams::{self, DatagramBatch, DatagramSocket};
use crate::net;

/// The error of a connection that cannot come from the address of a client.
pub const UNUSABLE_CLIENT: Errno = Errno::DESTADDRREQ;

/// The interface of the kernel that a driver uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum IoKind {
    /// Readiness, and a system call for each operation.
    Epoll,
    /// Operations and completions in shared memory.
    IoUring,
}

impl IoKind {
    /// Returns its name in the configuration, the log and the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The mode of a receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receive {
    /// One completion per arrival until cancelled, closed or out of buffers, or until
    /// `RECEIVE_BYTES_MAX` bytes arrived, if the kernel supports that limit.
    Continuous,
    /// One completion.
    Once,
}

/// The readiness to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// Data or the end of input is available.
    Readable,
    /// There is room to send.
    Writable,
}

/// A completion. Its values are separate fields, so that they stay in registers on their way to the
/// handler: copying a structure right after writing it would stall until it is written.
pub enum Event {
    /// A connection was accepted.
    Accepted {
        /// The number given to [`Driver::accept`].
        listener: u32,
        fd: OwnedFd,
    },
    /// Accepting stopped, on request or by an error; it may be started again.
    AcceptEnded {
        /// The number given to [`Driver::accept`].
        listener: u32,
        error: Errno,
    },
    /// This worker was woken by a [`Kick`](crate::kick::Kick).
    Kicked,
    /// Bytes were received.
    Received {
        key: Key,
        segment: Segment,
        /// True if the receive continues.
        more: bool,
    },
    /// A receive ended without bytes.
    ReceiveEnded {
        key: Key,
        /// `Errno::NOBUFS` if no buffer was free; `None` if the other end sends nothing more.
        error: Option<Errno>,
    },
    /// A send ended, completely or in part.
    Sent {
        key: Key,
        /// The segment given to [`Driver::send`], unchanged.
        segment: Segment,
        /// Number of bytes of the segment that were sent.
        count: usize,
    },
    /// A send failed before any byte was sent.
    SendFailed {
        key: Key,
        /// The segment given to [`Driver::send`], unchanged.
        segment: Segment,
        error: Errno,
    },
    /// A wait for readiness ended.
    Ready {
        key: Key,
        /// The direction that was waited for.
        readiness: Readiness,
    },
}

/// The point at which the completion of a send is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// At once, because other work waits for it: it ends [`Driver::wait`].
    AtOnce,
    /// Together with the next event that ends [`Driver::wait`], or a few milliseconds later. The
    /// kernel takes what it can at once. If it takes only a part, the send ends as `Sent` with the
    /// length of the part; if it takes nothing, as `SendFailed` with `Errno::AGAIN`.
    Deferred,
}

/// The operations of a worker on its sockets.
///
/// A key identifies one descriptor until that is closed. Descriptors are non-blocking. A descriptor
/// that an operation has used must be closed by [`Driver::close`], because a driver may hold a
/// duplicate. A cancel that finds no pending operation reports nothing; there is then no completion
/// to wait for.
pub trait Driver: SystemCalls {
    /// Accepts on `fd` until [`Driver::cancel_accept`]; completions carry `listener`. Accepting may
    /// end earlier with `Errno::AGAIN`, and can then be started again.
    fn accept(&mut self, listener: u32, fd: RawFd);

    /// Stops accepting; [`Event::AcceptEnded`] follows.
    fn cancel_accept(&mut self, listener: u32);

    /// Receives from `fd`. At most one receive per key.
    fn receive(&mut self, key: Key, fd: RawFd, how: Receive);

    /// Stops the receive of `key`; its last completion follows.
    fn cancel_receive(&mut self, key: Key);

    /// Sends the whole segment. At most one send per key. An error or a cancel after a part was
    /// sent completes as `Sent` with that part's length.
    fn send(&mut self, key: Key, fd: RawFd, segment: Segment, completion: Completion);

    /// Makes the next [`Driver::wait`] also return for deferred completions of this iteration,
    /// because other work waits for one of them after all.
    fn expedite_completions(&mut self);

    /// Tells the driver that this iteration has ended many connections. The next wait then lets the
    /// kernel do all the work that follows, so that no backlog of it delays other connections.
    fn catch_up(&mut self) {}

    /// Stops the send of `key`; its completion follows.
    fn cancel_send(&mut self, key: Key);

    /// Waits once for readiness. At most one wait per key and direction.
    fn poll(&mut self, key: Key, fd: RawFd, readiness: Readiness);

    /// Stops a wait; its completion follows and looks the same as after readiness.
    fn cancel_poll(&mut self, key: Key, readiness: Readiness);

    /// Closes a descriptor after all operations submitted before. Pending operations on it
    /// continue.
    fn close(&mut self, fd: OwnedFd);

    /// Stops watching a descriptor without operations, before it is closed while another process
    /// keeps its socket open.
    fn unregister(&mut self, _fd: BorrowedFd<'_>) {}

    /// Submits all operations to the kernel and waits for a completion, at most `timeout`.
    ///
    /// # Errors
    /// Only when the ring itself is broken.
    fn wait(&mut self, timeout: Duration) -> io::Result<()>;

    /// Makes [`Driver::wait`], before it sleeps, poll the queues of its sockets' network cards for
    /// `span`, rounded down to microseconds (NAPI busy polling).
    ///
    /// # Errors
    /// When the kernel, or this driver, does not support it.
    fn poll_cards(&mut self, span: Duration) -> io::Result<()>;

    /// Returns the next completion of this iteration.
    fn next(&mut self) -> Option<Event>;

    /// Returns the buffer pool.
    fn buffers(&mut self) -> &mut BufPool;
}

/// The clock, and the system calls on sockets that are not worth an operation of the ring: they
/// never block, and are made once per connection, for many blocks, or only in rare states.
///
/// The provided methods ask the kernel, as [`net`] describes. A simulation replaces all of them.
pub trait SystemCalls {
    /// Returns the monotonic time.
    fn now(&self) -> Instant {
        Instant::now()
    }

    /// Returns the time since 1970.
    fn unix_time(&self) -> Duration {
        crate::clock::unix_time()
    }

    /// Returns the time by which leases end.
    fn boot_time(&self) -> Duration {
        crate::clock::boot_time()
    }

    /// Calls [`net::connect`].
    ///
    /// # Errors
    /// Those of that function.
    fn connect(&self, address: &SocketAddr, source: Option<IpAddr>) -> Result<OwnedFd, Errno> {
        net::connect(address, source)
    }

    /// Calls [`net::connect_as`].
    ///
    /// # Errors
    /// Those of that function.
    fn connect_as(&self, address: &SocketAddr, client: IpAddr) -> Result<OwnedFd, Errno> {
        net::connect_as(address, client)
    }

    /// Calls [`net::connect_unix`].
    ///
    /// # Errors
    /// Those of that function.
    fn connect_unix(&self, path: &UnixPath) -> Result<OwnedFd, Errno> {
        net::connect_unix(path)
    }

    /// Calls [`net::accept`].
    ///
    /// # Errors
    /// Those of that function.
    fn accept_waiting(&self, listener: &OwnedFd) -> Result<OwnedFd, Errno> {
        net::accept(listener)
    }

    /// Returns another descriptor of a socket, for another driver. The caller must close `fd`.
    ///
    /// # Errors
    /// When the process is out of descriptors.
    fn duplicate(&self, fd: &OwnedFd) -> io::Result<OwnedFd> {
        fd.try_clone()
    }

    /// Closes a descriptor that no operation uses, so that its number is free at once.
    fn close_now(&self, fd: OwnedFd) {
        drop(fd);
    }

    /// Calls [`net::spare`].
    ///
    /// # Errors
    /// Those of that function.
    fn spare(&self) -> Result<OwnedFd, Errno> {
        net::spare()
    }

    /// Calls [`net::prefer_own_cpu`].
    ///
    /// # Errors
    /// Those of that function.
    fn prefer_own_cpu(&self, listener: &OwnedFd, wanted: bool) -> Result<(), Errno> {
        net::prefer_own_cpu(listener, wanted)
    }

    /// Calls [`net::keep_alive`].
    ///
    /// # Errors
    /// Those of that function.
    fn keep_alive(
        &self,
        fd: BorrowedFd<'_>,
        idle: Option<Duration>,
        interval: Duration,
        count: u32,
    ) -> Result<(), Errno> {
        net::keep_alive(fd, idle, interval, count)
    }

    /// Calls [`net::is_connected`].
    fn is_connected(&self, fd: BorrowedFd<'_>) -> bool {
        net::is_connected(fd)
    }

    /// Calls [`net::has_hung_up`].
    fn has_hung_up(&self, fd: BorrowedFd<'_>) -> bool {
        net::has_hung_up(fd)
    }

    /// Calls [`net::is_disconnected`].
    fn is_disconnected(&self, fd: BorrowedFd<'_>) -> bool {
        net::is_disconnected(fd)
    }

    /// Calls [`net::is_unresponsive`].
    fn is_unresponsive(&self, fd: BorrowedFd<'_>) -> bool {
        net::is_unresponsive(fd)
    }

    /// Calls [`net::has_input`].
    fn has_input(&self, fd: BorrowedFd<'_>) -> bool {
        net::has_input(fd)
    }

    /// Calls [`net::peer_address`].
    fn peer_address(&self, fd: BorrowedFd<'_>) -> Option<SocketAddr> {
        net::peer_address(fd)
    }

    /// Calls [`net::local_address`].
    fn local_address(&self, fd: BorrowedFd<'_>) -> Option<SocketAddr> {
        net::local_address(fd)
    }

    /// Calls [`net::unacknowledged`].
    fn unacknowledged(&self, fd: BorrowedFd<'_>) -> Option<u32> {
        net::unacknowledged(fd)
    }

    /// Calls [`net::time_since_delivery`].
    fn time_since_delivery(&self, fd: BorrowedFd<'_>) -> Option<Duration> {
        net::time_since_delivery(fd)
    }

    /// Calls [`net::socket_memory`].
    fn socket_memory(&self, fd: BorrowedFd<'_>) -> usize {
        net::socket_memory(fd)
    }

    /// Calls [`net::finish_sending`].
    fn finish_sending(&self, fd: BorrowedFd<'_>) {
        net::finish_sending(fd);
    }

    /// Calls [`net::finish_receiving`].
    fn finish_receiving(&self, fd: BorrowedFd<'_>) -> bool {
        net::finish_receiving(fd)
    }

    /// Calls [`net::reset_on_close`].
    fn reset_on_close(&self, fd: BorrowedFd<'_>) {
        net::reset_on_close(fd);
    }

    /// Calls [`net::pipe`].
    ///
    /// # Errors
    /// Those of that function.
    fn pipe(&self, capacity: usize) -> Result<(OwnedFd, OwnedFd), Errno> {
        net::pipe(capacity)
    }

    /// Calls [`net::read_pipe`].
    ///
    /// # Errors
    /// Those of that function.
    fn read_pipe(&self, pipe: BorrowedFd<'_>, bytes: &mut [u8]) -> Result<usize, Errno> {
        net::read_pipe(pipe, bytes)
    }

    /// Calls [`net::send_now`].
    ///
    /// # Errors
    /// Those of that function.
    fn send_now(&self, fd: BorrowedFd<'_>, bytes: &[IoSlice<'_>]) -> Result<usize, Errno> {
        net::send_now(fd, bytes)
    }

    /// Calls [`net::receive_now`].
    ///
    /// # Errors
    /// Those of that function.
    fn receive_now(
        &self,
        fd: BorrowedFd<'_>,
        rooms: &mut [IoSliceMut<'_>],
    ) -> Result<usize, Errno> {
        net::receive_now(fd, rooms)
    }

    /// Calls [`net::splice`].
    ///
    /// # Errors
    /// Those of that function.
    fn splice(
        &self,
        from: BorrowedFd<'_>,
        to: BorrowedFd<'_>,
        count: usize,
    ) -> Result<usize, Errno> {
        net::splice(from, to, count)
    }

    /// Calls [`DatagramSocket::new`].
    ///
    /// # Errors
    /// Those of that function.
    fn prepare_datagrams(&self, fd: BorrowedFd<'_>) -> io::Result<DatagramSocket> {
        DatagramSocket::new(fd)
    }

    /// Calls [`DatagramBatch::receive`].
    fn receive_datagrams(
        &self,
        fd: BorrowedFd<'_>,
        socket: &DatagramSocket,
        batch: &mut DatagramBatch,
    ) {
        batch.receive(fd, socket);
    }

    /// Calls [`DatagramSocket::send`].
    ///
    /// # Errors
    /// Those of that function.
    fn send_datagrams(
        &self,
        fd: BorrowedFd<'_>,
        socket: &DatagramSocket,
        datagrams: &mut OutgoingDatagrams,
    ) -> Result<(), Errno> {
        socket.send(fd, datagrams)
    }

    /// Calls [`datagrams::dropped`].
    fn dropped_datagrams(&self, fd: BorrowedFd<'_>) -> Option<u32> {
        datagrams::dropped(fd)
    }

    /// Calls [`datagrams::reader`].
    fn datagram_reader(&self, fd: BorrowedFd<'_>) -> Option<u32> {
        datagrams::reader(fd)
    }
}
