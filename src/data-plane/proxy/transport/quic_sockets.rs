//! The UDP sockets of a worker, each with its endpoint of QUIC.
//!
//! A socket has an entry among the connections only so that the driver can wait for it. Its
//! datagrams do not pass through the ring: they are received and sent by system calls, a limited
//! number in each iteration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use weir_balance::admission::client_limits::ClientPermit;
use weir_balance::table::{Listener, Table};
use weir_base::connection_id::SocketIdentity;
use weir_base::datagram::OutgoingDatagrams;
use weir_base::fault::Fault;
use weir_base::id::ListenerSlot;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::{Key, Slab};
use weir_http::h3::Http3Code;
use weir_link::{ListenSocket, QuicAssignment};
use weir_quic::{GuardedEndpoint, QuicEndpoint};
use weir_runtime::datagrams::{DatagramBatch, DatagramSocket};
use weir_runtime::driver::{Driver, Readiness};

use super::Connections;
use super::conn::{Conn, Transport};
use super::quic::QuicRole;
use super::role::Role;

/// Maximum number of batches that a socket receives in one iteration: 128 datagrams.
pub(crate) const RECEIVES_MAX: usize = 4;

/// Maximum number of sends on a socket in one iteration.
const SENDS_MAX: usize = 128;

/// Number of datagrams after which a socket sends no more in one iteration.
const SENT_MAX: usize = 512;

#[derive(Default)]
pub(crate) struct QuicSockets {
    sockets: Slab<QuicSocket>,
    /// The keys of `sockets`.
    open: Vec<Key>,
    /// Memory for received datagrams, from the first socket on.
    batch: Option<DatagramBatch>,
    /// Memory for the bytes of a request that were just read.
    read_buffer: Vec<u8>,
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
    fd: Arc<OwnedFd>,
    assignment: QuicAssignment,
    features: DatagramSocket,
    endpoint: GuardedEndpoint,
    listener: Option<ListenerSlot>,
    port: u16,
    service: SocketService,
    /// The key of the session of each connection of the endpoint.
    sessions: BTreeMap<Key, Key>,
    input: SocketWait,
    output: SocketWait,
    /// The datagrams to send next, if it has bytes.
    outgoing: OutgoingDatagrams,
    /// Number of datagrams that the kernel had dropped at the last look.
    dropped: u32,
}

impl QuicSockets {
    /// Returns the keys of all sockets.
    #[inline]
    pub(crate) fn keys(&self) -> &[Key] {
        &self.open
    }

    pub(crate) fn find(&self, key: Key) -> Option<&QuicSocket> {
        self.sockets.find(key)
    }

    pub(crate) fn find_mut(&mut self, key: Key) -> Option<&mut QuicSocket> {
        self.sockets.find_mut(key)
    }

    /// Returns the sockets that accept clients, for a worker that takes over.
    pub(crate) fn listen_sockets(&self, table: &Table) -> impl Iterator<Item = ListenSocket> {
        self.open.iter().filter_map(|key| {
            let socket = self
                .find(*key)
                .filter(|socket| socket.service == SocketService::Accepting)?;
            let listener = table.listener(socket.listener?)?;
            Some(ListenSocket {
                listener: listener.slot,
                address: listener.address.clone(),
                fd: Arc::clone(&socket.fd),
                has_old_flows: false,
                quic: Some(socket.assignment.clone()),
            })
        })
    }

    /// Calls the endpoint of a socket; returns `None` if it is gone.
    #[inline]
    pub(crate) fn with_endpoint<T>(
        &mut self,
        socket: Key,
        call: impl FnOnce(&mut QuicEndpoint) -> T,
    ) -> Option<T> {
        self.sockets.find_mut(socket)?.endpoint.run(call)
    }

    /// Lets the socket with this descriptor accept clients for a listener; it may still serve those
    /// of a previous listener with the same address. Returns false if there is no such socket.
    pub(crate) fn reuse(&mut self, fd: &Arc<OwnedFd>, listener: ListenerSlot) -> bool {
        for key in &self.open {
            if let Some(socket) = self.sockets.at_mut(*key)
                && Arc::ptr_eq(&socket.fd, fd)
                && socket.service != SocketService::Closing
            {
                socket.listener = Some(listener);
                socket.service = SocketService::Accepting;
                return true;
            }
        }
        false
    }

    /// Reports whether clients are in the middle of a handshake, or admitted and waiting for one.
    pub(crate) fn has_handshakes(&mut self) -> bool {
        self.open.iter().any(|key| {
            self.sockets
                .at_mut(*key)
                .is_some_and(QuicSocket::has_handshakes)
        })
    }

    /// Returns how long the worker may sleep without being late for QUIC, at most `most`.
    #[cold]
    pub(crate) fn time_to_next_task(&mut self, now: Instant, mut most: Duration) -> Duration {
        for key in &self.open {
            let socket = self.sockets.at_mut(*key);
            let Some(socket) = socket.filter(|socket| socket.service != SocketService::Closing)
            else {
                continue;
            };
            let can_send = socket.output == SocketWait::Over;
            let next = socket.endpoint.run(|endpoint| endpoint.next_task(can_send));
            if socket.input == SocketWait::Over {
                return Duration::ZERO;
            }
            match next {
                None => return Duration::ZERO,
                Some(None) => {}
                // The clock counts whole microseconds, and must have passed the time.
                Some(Some(at)) if at > now => most = most.min(at - now + Duration::from_micros(1)),
                Some(Some(_)) => return Duration::ZERO,
            }
        }
        most
    }

    /// Takes the empty buffer into which streams are read.
    pub(super) fn take_read_buffer(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.read_buffer)
    }

    pub(super) fn return_read_buffer(&mut self, mut buffer: Vec<u8>) {
        buffer.clear();
        self.read_buffer = buffer;
    }
}

impl QuicSocket {
    pub(crate) fn service(&self) -> SocketService {
        self.service
    }

    /// Returns its listener, unless that was removed.
    pub(crate) fn listener(&self) -> Option<ListenerSlot> {
        self.listener
    }

    /// Returns the key of the session for a connection of its endpoint.
    pub(crate) fn session(&self, connection: Key) -> Option<Key> {
        self.sessions.get(&connection).copied()
    }

    pub(crate) fn sessions(&self) -> Vec<Key> {
        self.sessions.values().copied().collect()
    }

    /// Reports whether its endpoint has panicked.
    pub(crate) fn is_broken(&self) -> bool {
        self.endpoint.is_broken()
    }

    /// Calls its endpoint; returns `None` if that has panicked.
    #[inline]
    pub(crate) fn with_endpoint<T>(
        &mut self,
        call: impl FnOnce(&mut QuicEndpoint) -> T,
    ) -> Option<T> {
        self.endpoint.run(call)
    }

    /// Applies the settings of its listener in a new table. Returns false if the listener was
    /// removed or no longer has HTTP/3.
    pub(crate) fn configure(&mut self, table: &Table) -> bool {
        let listener = self.listener.and_then(|slot| table.listener(slot));
        self.listener = listener.map(|listener| listener.slot);
        let Some(listener) = listener.filter(|listener| listener.config.http3.is_some()) else {
            return false;
        };
        self.endpoint.run(|endpoint| endpoint.configure(listener));
        true
    }

    /// Rejects all new clients except those whose datagrams are already waiting.
    pub(crate) fn stop_accepting(&mut self) {
        let waiting = self.endpoint.run(|endpoint| endpoint.backlog());
        self.service = SocketService::Finishing(waiting.unwrap_or(0));
    }

    /// Begins the handshake of the next new client, if `admit` permits that. Returns false if none
    /// was waiting.
    pub(crate) fn admit_next(
        &mut self,
        admit: impl FnOnce(SocketAddr) -> Result<Option<ClientPermit>, Fault>,
    ) -> bool {
        let was_waiting = self.endpoint.run(|endpoint| endpoint.admit_next(admit)) == Some(true);
        if was_waiting && let SocketService::Finishing(waiting) = &mut self.service {
            *waiting = waiting.saturating_sub(1);
        }
        was_waiting
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn add_session(&mut self, connection: Key, session: Key) {
        self.sessions.insert(connection, session);
    }

    pub(super) fn close_session(&mut self, connection: Key) {
        self.sessions.remove(&connection);
        self.endpoint
            .run(|endpoint| endpoint.close(connection, Http3Code::NoError));
    }

    fn has_handshakes(&mut self) -> bool {
        match self.service {
            SocketService::Closing => false,
            SocketService::Finishing(1..) => true,
            _ => self.endpoint.run(|endpoint| endpoint.unfinished() > 0) == Some(true),
        }
    }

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

impl<D: Driver> Connections<D> {
    /// Adds a descriptor that is only waited for, with [`Self::watch`].
    pub(crate) fn add_watched(&mut self, fd: OwnedFd, role: Role) -> Key {
        self.conns
            .insert_with(|_| Conn::new(Transport::Socket(fd), role))
    }

    /// Waits once until a descriptor of [`Self::add_watched`] is readable.
    pub(crate) fn watch(&mut self, key: Key) {
        if let Some(fd) = self
            .conns
            .find(key)
            .and_then(|conn| conn.transport.socket())
        {
            self.driver.poll(key, fd.as_raw_fd(), Readiness::Readable);
        }
    }

    /// Begins to serve a socket for this listener.
    pub(crate) fn open_quic_socket(
        &mut self,
        listener: &Arc<Listener>,
        fd: Arc<OwnedFd>,
        assignment: QuicAssignment,
    ) -> std::io::Result<()> {
        let features = self.driver.prepare_datagrams(fd.as_fd())?;
        // The driver closes what it has waited for, and the original must stay open with its group.
        let own = self.driver.duplicate(&fd)?;
        let endpoint = self.new_endpoint(listener, assignment.identity);
        let key = self.quic.sockets.insert_with(|key| {
            let role = Role::Quic(QuicRole::Socket(key));
            QuicSocket {
                conn: self
                    .conns
                    .insert_with(|_| Conn::new(Transport::Socket(own), role)),
                dropped: self.driver.dropped_datagrams(fd.as_fd()).unwrap_or(0),
                fd,
                assignment,
                features,
                endpoint,
                listener: Some(listener.slot),
                port: listener.address.port(),
                service: SocketService::Accepting,
                sessions: BTreeMap::new(),
                input: SocketWait::Over,
                output: SocketWait::Over,
                outgoing: OutgoingDatagrams::default(),
            }
        });
        self.quic.open.push(key);
        Ok(())
    }

    /// Gives a socket a new endpoint after a panic, or closes it if it accepts no more clients.
    pub(crate) fn restart_quic_socket(&mut self, key: Key, listener: &Arc<Listener>) {
        match self.quic.find(key) {
            Some(socket) if socket.service == SocketService::Accepting => {
                let endpoint = self.new_endpoint(listener, socket.assignment.identity);
                if let Some(socket) = self.quic.find_mut(key) {
                    socket.endpoint = endpoint;
                }
            }
            _ => self.close_quic_socket(key),
        }
    }

    fn new_endpoint(&self, listener: &Arc<Listener>, identity: SocketIdentity) -> GuardedEndpoint {
        let windows = self.streams.window_pool();
        let stats = Arc::clone(&self.stats);
        let now = self.clock.instant();
        GuardedEndpoint::new(QuicEndpoint::new(listener, identity, windows, stats, now))
    }

    /// Records the end of a wait for a socket.
    pub(crate) fn quic_socket_ready(&mut self, key: Key, readiness: Readiness) {
        if let Some(socket) = self.quic.sockets.find_mut(key) {
            *socket.wait_for(readiness) = SocketWait::Over;
            self.free_quic_socket_if_closed(key);
        }
    }

    /// Sets the time of an endpoint, and passes it at most `batches` of the datagrams that wait.
    pub(crate) fn receive_datagrams(&mut self, key: Key, batches: usize) {
        let Some(socket) = self.quic.sockets.find_mut(key) else {
            return;
        };
        let now = self.clock.instant();
        let unix_time = self.clock.now.unix_time();
        socket
            .endpoint
            .run(|endpoint| endpoint.advance(now, unix_time));
        if socket.input == SocketWait::Pending {
            return;
        }
        let batch = self.quic.batch.get_or_insert_default();
        for _ in 0..batches {
            let fd = socket.fd.as_fd();
            self.driver.receive_datagrams(fd, &socket.features, batch);
            let has_reader = |number: u32| {
                let other = socket.assignment.group.get(number as usize);
                other.is_some_and(|fd| self.driver.datagram_reader(fd.as_fd()).is_some())
            };
            socket.endpoint.run(|endpoint| {
                for (path, bytes) in batch.each() {
                    endpoint.receive(path, bytes, has_reader);
                }
            });
            // A datagram can begin a connection, or open many streams.
            self.driver
                .buffers()
                .charge(batch.each().count() * BUFFER_BYTES);
            if !batch.is_full() {
                return self.poll_quic_socket(key, Readiness::Readable);
            }
        }
    }

    /// Sends what an endpoint has to send, until the socket is full or has had its turn.
    pub(crate) fn send_datagrams(&mut self, key: Key) {
        let socket = self.quic.sockets.find_mut(key);
        let Some(socket) = socket.filter(|socket| socket.output == SocketWait::Over) else {
            return;
        };
        let stats = &self.stats.http3;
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
            let result = self.driver.send_datagrams(fd, &socket.features, outgoing);
            let unsent = result.map_or(outgoing.each().len(), |()| 0);
            stats.sent.add((count - unsent) as u64);
            match result {
                Ok(()) => {}
                Err(Errno::AGAIN) => return self.poll_quic_socket(key, Readiness::Writable),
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

    /// Counts the datagrams that the kernel has dropped since the last call.
    pub(crate) fn count_dropped_datagrams(&mut self, key: Key) {
        if let Some(socket) = self.quic.sockets.find_mut(key)
            && let Some(dropped) = self.driver.dropped_datagrams(socket.fd.as_fd())
        {
            let more = dropped.wrapping_sub(std::mem::replace(&mut socket.dropped, dropped));
            self.stats.http3.dropped_by_socket.add(more.into());
        }
    }

    /// Whether a newer process has begun to read a socket.
    pub(crate) fn is_quic_socket_taken(&self, key: Key) -> bool {
        self.quic.sockets.find(key).is_some_and(|socket| {
            let reader = self.driver.datagram_reader(socket.fd.as_fd());
            reader.is_some_and(|reader| reader != socket.assignment.reader)
        })
    }

    /// Stops serving a socket whose sessions have been closed.
    pub(crate) fn close_quic_socket(&mut self, key: Key) {
        let socket = self.quic.sockets.find_mut(key);
        let Some(socket) = socket.filter(|socket| socket.service != SocketService::Closing) else {
            return;
        };
        socket.service = SocketService::Closing;
        // The usual way to end a wait is a shutdown, which would hit every process with the socket.
        for readiness in [Readiness::Readable, Readiness::Writable] {
            if *socket.wait_for(readiness) == SocketWait::Pending {
                self.driver.cancel_poll(socket.conn, readiness);
            }
        }
        self.free_quic_socket_if_closed(key);
    }

    fn free_quic_socket_if_closed(&mut self, key: Key) {
        let is_over = self.quic.sockets.find(key).is_some_and(|socket| {
            socket.service == SocketService::Closing
                && [socket.input, socket.output] == [SocketWait::Over; 2]
        });
        if is_over && let Some(socket) = self.quic.sockets.remove(key) {
            self.quic.open.retain(|open| *open != key);
            self.close(socket.conn);
        }
    }

    fn poll_quic_socket(&mut self, key: Key, readiness: Readiness) {
        if let Some(socket) = self.quic.sockets.find_mut(key)
            && let Some(conn) = self.conns.at(socket.conn)
            && let Some(fd) = conn.transport.socket()
        {
            *socket.wait_for(readiness) = SocketWait::Pending;
            self.driver.poll(socket.conn, fd.as_raw_fd(), readiness);
        }
    }
}
