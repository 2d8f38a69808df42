//! The sockets at which datagrams of clients arrive, and the rules that apply to each datagram.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use weir_balance::table::Table;
use weir_base::datagram::DatagramPath;
use weir_base::fault::Fault;
use weir_base::id::WorkerId;
use weir_link::ListenSocket;
use weir_runtime::datagrams::{self, DatagramBatch, DatagramSocket};
use weir_runtime::driver::Driver;
use weir_runtime::udp::SocketSet;

use super::WatchedSocket;
use super::flow::FlowClient;
use crate::context::WorkerContext;

/// Maximum number of its own addresses that a socket remembers.
const OWN_ADDRESSES_MAX: usize = 64;

/// The number of a listening socket, which no later one gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct EntranceId(pub(super) u32);

#[derive(Default)]
pub(super) struct UdpEntrances {
    open: BTreeMap<EntranceId, UdpEntrance>,
    last: EntranceId,
}

/// A listening socket.
pub(super) struct UdpEntrance {
    id: EntranceId,
    socket: ListenSocket,
    features: DatagramSocket,
    /// The datagrams that the kernel had dropped when they were last counted.
    dropped: u32,
    /// The addresses at which datagrams have arrived whose source has the port of the listener.
    own_addresses: VecDeque<IpAddr>,
}

impl UdpEntrances {
    pub(super) fn find(&self, id: EntranceId) -> Option<&UdpEntrance> {
        self.open.get(&id)
    }

    pub(super) fn find_mut(&mut self, id: EntranceId) -> Option<&mut UdpEntrance> {
        self.open.get_mut(&id)
    }

    pub(super) fn apply_table(&mut self, table: &Table, new: Vec<ListenSocket>, set: &SocketSet) {
        let is_removed = |_: &EntranceId, entrance: &mut UdpEntrance| {
            table.listener(entrance.socket.listener).is_none()
        };
        for (_, removed) in self.open.extract_if(.., is_removed) {
            // Another process may keep the socket open, and thereby in the set.
            set.remove(removed.socket.fd.as_fd());
        }
        for socket in new {
            let address = socket.address.clone();
            if let Err(error) = self.add(socket, set) {
                tracing::error!(%error, "cannot receive datagrams at {address}");
            }
        }
    }

    fn add(&mut self, socket: ListenSocket, set: &SocketSet) -> io::Result<()> {
        self.last.0 += 1;
        let id = self.last;
        let fd = socket.fd.as_fd();
        let features = DatagramSocket::for_relay(fd)?;
        set.add(fd, WatchedSocket::Entrance(id).token())?;
        let entrance = UdpEntrance {
            id,
            features,
            dropped: datagrams::dropped(fd).unwrap_or(0),
            socket,
            own_addresses: VecDeque::new(),
        };
        self.open.insert(id, entrance);
        Ok(())
    }

    pub(super) fn stop_reading(&self, set: &SocketSet) {
        for entrance in self.open.values() {
            set.remove(entrance.socket.fd.as_fd());
        }
    }

    /// Counts the datagrams for which the kernel had no room.
    pub(super) fn count_drops(&mut self, table: &Table, worker: WorkerId) {
        for entrance in self.open.values_mut() {
            if let Some(dropped) = datagrams::dropped(entrance.socket.fd.as_fd())
                && let Some(listener) = table.listener(entrance.socket.listener)
            {
                let new = dropped.wrapping_sub(entrance.dropped);
                entrance.dropped = dropped;
                listener.stats.for_worker(worker).faults[Fault::Overload as usize].add(new.into());
            }
        }
    }

    pub(super) fn listen_sockets(&self) -> impl Iterator<Item = ListenSocket> {
        self.open.values().map(|entrance| ListenSocket {
            listener: entrance.socket.listener,
            address: entrance.socket.address.clone(),
            fd: Arc::clone(&entrance.socket.fd),
            quic: None,
        })
    }
}

impl UdpEntrance {
    pub(super) fn receive(&self, batch: &mut DatagramBatch) {
        batch.receive(self.socket.fd.as_fd(), &self.features);
    }

    /// Counts a datagram, and returns its client unless it must be dropped.
    pub(super) fn admit<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        table: &Table,
        path: DatagramPath,
        length: usize,
    ) -> Option<FlowClient> {
        let listener = table.listener(self.socket.listener)?;
        let stats = listener.stats.for_worker(cx.worker);
        stats.bytes_received.add(length as u64);
        if path.remote.port() == 0 || self.is_from_itself(path) {
            stats.faults[Fault::Denied as usize].inc();
            return None;
        }
        let client = path.remote.ip();
        let now = cx.conns.clock.now.unix_micros();
        let mut rules = listener.access_rules(None);
        if let Err(by) = rules.try_for_each(|rules| rules.check_connection(client, now)) {
            cx.journal.count_denied(Some(client), by);
            stats.faults[by.denial.fault() as usize].inc();
            return None;
        }
        Some(FlowClient {
            entrance: self.id,
            listener: listener.slot,
            address: path.remote,
            local: path.local,
        })
    }

    /// Reports whether the response to a datagram would arrive here again, and so circle for ever.
    /// Between two addresses of a wildcard, the second round shows that.
    fn is_from_itself(&mut self, path: DatagramPath) -> bool {
        if path.remote.port() != self.socket.address.port() {
            return false;
        }
        let own = &mut self.own_addresses;
        if let Some(local) = path.local
            && !own.contains(&local)
        {
            own.truncate(OWN_ADDRESSES_MAX - 1);
            own.push_front(local);
        }
        own.contains(&path.remote.ip())
    }

    /// Sends a datagram to a client, from the address that it has used. Returns false on failure.
    pub(super) fn send(&self, client: FlowClient, bytes: &[u8]) -> bool {
        let path = DatagramPath {
            remote: client.address,
            local: client.local,
            ecn: 0,
        };
        datagrams::send_one(self.socket.fd.as_fd(), path, bytes).is_ok()
    }
}
