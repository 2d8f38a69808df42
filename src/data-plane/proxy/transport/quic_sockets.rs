//! The UDP sockets of a worker, each with its endpoint of QUIC.
//!
//! A socket has an entry among the connections only so that the driver can wait for it. Its
//! datagrams do not pass through the ring: they are received and sent by system calls, a limited
//! number in each iteration.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::table::Listener;
use weir_base::connection_id::SocketIdentity;
use weir_base::datagram::OutgoingDatagrams;
use weir_base::id::ListenerSlot;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::{Key, Slab};
use weir_link::QuicAssignment;
use weir_quic::{GuardedEndpoint, QuicEndpoint};
use weir_runtime::datagrams::{DatagramBatch, DatagramSocket};
use weir_runtime::driver::{Driver, Readiness};

use super::conn::{Conn, Transport};
use super::quic::QuicRole;
use super::role::Role;
use super::{Connections, streams};

/// Maximum number of batches that a socket receives in one iteration: 128 datagrams.
pub(crate) const RECEIVES_MAX: usize = 4;

/// Maximum number of sends on a socket in one iteration.
const SENDS_MAX: usize = 128;

/// Number of datagrams after which a socket sends no more in one iteration.
const SENT_MAX: usize = 512;

#[derive(Default)]
pub(crate) struct QuicSockets {
    pub(crate) sockets: Slab<QuicSocket>,
    /// The keys of `sockets`.
    pub(crate) open: Vec<Key>,
    /// Memory for received datagrams, from the first socket on.
    batch: Option<DatagramBatch>,
    /// Memory for the bytes of a request that were just read.
    pub(super) text: Vec<u8>,
}

/// The service that a socket still provides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketService {
    Accepting,
    /// Its connections go on, but new clients are refused after this many further datagrams, which
    /// were waiting already.
    Finishing(usize),
    /// It is closed when the driver has ended its waits.
    Closing,
}

/// The driver's wait for one direction of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketWait {
    /// The socket can be used.
    Over,
    Pending,
}

pub(crate) struct QuicSocket {
    /// Its entry among the connections.
    conn: Key,
    pub(crate) fd: Arc<OwnedFd>,
    pub(crate) assignment: QuicAssignment,
    features: DatagramSocket,
    pub(crate) endpoint: GuardedEndpoint,
    /// `None` if its listener was removed.
    pub(crate) listener: Option<ListenerSlot>,
    pub(super) port: u16,
    pub(crate) service: SocketService,
    /// The carrier of each connection of the endpoint.
    pub(crate) carriers: BTreeMap<Key, Key>,
    input: SocketWait,
    output: SocketWait,
    /// The datagrams to send next, if it has bytes.
    outgoing: OutgoingDatagrams,
    /// Number of datagrams that the kernel had dropped at the last look.
    dropped: u32,
}

/// Calls the endpoint of a socket; returns `None` if it is gone.
#[inline]
pub(crate) fn with_endpoint<D, T>(
    conns: &mut Connections<D>,
    socket: Key,
    call: impl FnOnce(&mut QuicEndpoint) -> T,
) -> Option<T> {
    conns.quic.sockets.find_mut(socket)?.endpoint.run(call)
}

/// Begins to serve a socket for this listener.
pub(crate) fn open<D: Driver>(
    conns: &mut Connections<D>,
    listener: &Arc<Listener>,
    fd: Arc<OwnedFd>,
    assignment: QuicAssignment,
) -> std::io::Result<()> {
    let features = conns.driver.prepare_datagrams(fd.as_fd())?;
    // The driver closes what it has waited for, and the original must stay open with its group.
    let own = conns.driver.duplicate(&fd)?;
    let endpoint = new_endpoint(conns, listener, assignment.identity);
    let key = conns.quic.sockets.insert_with(|key| {
        let role = Role::Quic(QuicRole::Socket(key));
        QuicSocket {
            conn: conns
                .conns
                .insert_with(|_| Conn::new(Transport::Socket(own), role)),
            dropped: conns.driver.dropped_datagrams(fd.as_fd()).unwrap_or(0),
            fd,
            assignment,
            features,
            endpoint,
            listener: Some(listener.slot),
            port: listener.address.port(),
            service: SocketService::Accepting,
            carriers: BTreeMap::new(),
            input: SocketWait::Over,
            output: SocketWait::Over,
            outgoing: OutgoingDatagrams::default(),
        }
    });
    conns.quic.open.push(key);
    Ok(())
}

pub(crate) fn new_endpoint<D>(
    conns: &Connections<D>,
    listener: &Arc<Listener>,
    identity: SocketIdentity,
) -> GuardedEndpoint {
    let windows = streams::window_pool(conns);
    let stats = Arc::clone(&conns.stats);
    let now = conns.clock.instant();
    GuardedEndpoint::new(QuicEndpoint::new(listener, identity, windows, stats, now))
}

/// Records the end of a wait for a socket.
pub(crate) fn ready<D: Driver>(conns: &mut Connections<D>, key: Key, readiness: Readiness) {
    if let Some(socket) = conns.quic.sockets.find_mut(key) {
        *socket.wait_for(readiness) = SocketWait::Over;
        free_if_closed(conns, key);
    }
}

/// Sets the time of an endpoint, and passes it at most `batches` of the datagrams that wait.
pub(crate) fn receive<D: Driver>(conns: &mut Connections<D>, key: Key, batches: usize) {
    let Some(socket) = conns.quic.sockets.find_mut(key) else {
        return;
    };
    let now = conns.clock.instant();
    let unix_time = conns.clock.now.unix_time();
    socket
        .endpoint
        .run(|endpoint| endpoint.advance(now, unix_time));
    if socket.input == SocketWait::Pending {
        return;
    }
    let batch = conns.quic.batch.get_or_insert_default();
    for _ in 0..batches {
        let fd = socket.fd.as_fd();
        conns.driver.receive_datagrams(fd, &socket.features, batch);
        let has_reader = |number: u32| {
            let other = socket.assignment.group.get(number as usize);
            other.is_some_and(|fd| conns.driver.datagram_reader(fd.as_fd()).is_some())
        };
        socket.endpoint.run(|endpoint| {
            for (path, bytes) in batch.each() {
                endpoint.receive(path, bytes, has_reader);
            }
        });
        // A datagram can begin a connection, or open many streams.
        conns
            .driver
            .buffers()
            .charge(batch.each().count() * BUFFER_BYTES);
        if !batch.is_full() {
            return wait(conns, key, Readiness::Readable);
        }
    }
}

/// Sends what an endpoint has to send, until the socket is full or has had its turn.
pub(crate) fn send<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let socket = conns.quic.sockets.find_mut(key);
    let Some(socket) = socket.filter(|socket| socket.output == SocketWait::Over) else {
        return;
    };
    let stats = &conns.stats.http3;
    let outgoing = &mut socket.outgoing;
    let mut sent = 0;
    for _ in 0..SENDS_MAX {
        let segments_max = socket.features.segments_max();
        if outgoing.bytes.is_empty()
            && socket
                .endpoint
                .run(|endpoint| endpoint.transmit(segments_max, outgoing))
                != Some(true)
        {
            return outgoing.bytes.clear();
        }
        let fd = socket.fd.as_fd();
        let count = outgoing.each().len();
        let result = conns.driver.send_datagrams(fd, &socket.features, outgoing);
        let unsent = result.map_or(outgoing.each().len(), |()| 0);
        stats.sent.add((count - unsent) as u64);
        match result {
            Ok(()) => {}
            Err(Errno::AGAIN) => return wait(conns, key, Readiness::Writable),
            // QUIC treats them as lost, and sends their content again.
            Err(_) => stats.dropped_by_send.add(unsent as u64),
        }
        outgoing.bytes.clear();
        sent += count;
        if sent >= SENT_MAX {
            return;
        }
    }
}

/// Returns how long the worker may sleep without being late for QUIC, at most `most`.
#[cold]
pub(crate) fn time_to_next_task<D>(conns: &mut Connections<D>, mut most: Duration) -> Duration {
    let now = conns.clock.instant();
    for key in &conns.quic.open {
        let socket = conns.quic.sockets.at_mut(*key);
        let Some(socket) = socket.filter(|socket| socket.service != SocketService::Closing) else {
            continue;
        };
        let can_send = socket.output == SocketWait::Over;
        match socket.endpoint.run(|endpoint| endpoint.next_task(can_send)) {
            _ if socket.input == SocketWait::Over => return Duration::ZERO,
            None => return Duration::ZERO,
            Some(None) => {}
            // The clock counts whole microseconds, and must have passed the time.
            Some(Some(at)) if at > now => most = most.min(at - now + Duration::from_micros(1)),
            Some(Some(_)) => return Duration::ZERO,
        }
    }
    most
}

/// Counts the datagrams that the kernel has dropped since the last call.
pub(crate) fn count_dropped<D: Driver>(conns: &mut Connections<D>, key: Key) {
    if let Some(socket) = conns.quic.sockets.find_mut(key)
        && let Some(dropped) = conns.driver.dropped_datagrams(socket.fd.as_fd())
    {
        let more = dropped.wrapping_sub(std::mem::replace(&mut socket.dropped, dropped));
        conns.stats.http3.dropped_by_socket.add(more.into());
    }
}

/// Whether a newer process has begun to read a socket.
pub(crate) fn is_taken<D: Driver>(conns: &Connections<D>, key: Key) -> bool {
    conns.quic.sockets.find(key).is_some_and(|socket| {
        let reader = conns.driver.datagram_reader(socket.fd.as_fd());
        reader.is_some_and(|reader| reader != socket.assignment.reader)
    })
}

/// Stops serving a socket whose carriers have been closed.
pub(crate) fn close<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let socket = conns.quic.sockets.find_mut(key);
    let Some(socket) = socket.filter(|socket| socket.service != SocketService::Closing) else {
        return;
    };
    socket.service = SocketService::Closing;
    // The usual way to end a wait is a shutdown, which would hit every process with the socket.
    for readiness in [Readiness::Readable, Readiness::Writable] {
        if *socket.wait_for(readiness) == SocketWait::Pending {
            conns.driver.cancel_poll(socket.conn, readiness);
        }
    }
    free_if_closed(conns, key);
}

fn free_if_closed<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let is_over = conns.quic.sockets.find(key).is_some_and(|socket| {
        socket.service == SocketService::Closing
            && [socket.input, socket.output] == [SocketWait::Over; 2]
    });
    if is_over && let Some(socket) = conns.quic.sockets.remove(key) {
        conns.quic.open.retain(|open| *open != key);
        conns.close(socket.conn);
    }
}

fn wait<D: Driver>(conns: &mut Connections<D>, key: Key, readiness: Readiness) {
    if let Some(socket) = conns.quic.sockets.find_mut(key)
        && let Some(conn) = conns.conns.at(socket.conn)
        && let Some(fd) = conn.transport.socket()
    {
        *socket.wait_for(readiness) = SocketWait::Pending;
        conns.driver.poll(socket.conn, fd.as_raw_fd(), readiness);
    }
}

impl QuicSocket {
    fn wait_for(&mut self, readiness: Readiness) -> &mut SocketWait {
        match readiness {
            Readiness::Readable => &mut self.input,
            Readiness::Writable => &mut self.output,
        }
    }

    /// Whether its endpoint has datagrams that the socket would take.
    pub(crate) fn has_output(&mut self) -> bool {
        self.output == SocketWait::Over
            && self.endpoint.run(|endpoint| endpoint.has_output()) == Some(true)
    }
}
