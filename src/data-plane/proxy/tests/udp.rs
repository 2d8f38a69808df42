//! The simulated network for UDP: one address with a socket for each worker, and clients whose
//! datagrams are delayed, reordered, lost or damaged.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{OwnedFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use rustix::io::Errno;
use weir_balance::table::Table;
use weir_base::connection_id::{PortSecret, SocketIdentity, destination_id};
use weir_base::datagram::{DatagramPath, OutgoingDatagrams};
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_link::{ListenSocket, QuicAssignment};
use weir_runtime::datagrams::DatagramBatch;
use weir_runtime::driver::Readiness;

use crate::tests::network::{Descriptor, Network, Step};
use crate::tests::operations::{Operation, Outcome, Text};
use crate::tests::site::WEB;

pub(super) const SECRET: PortSecret = PortSecret(*b"a secret of exactly 32 bytes ...");

/// A client.
pub(super) trait UdpPeer {
    fn receive(&mut self, now: Instant, path: DatagramPath, bytes: &[u8]);
    /// Does what is due; returns the next datagram to send, with its ECN bits.
    fn transmit(&mut self, now: Instant) -> Option<(Vec<u8>, u8)>;
    fn timeout(&mut self) -> Option<Instant>;
}

/// The network's effect on datagrams in both directions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UdpRule {
    /// Time for one way, and how much longer it may take, in microseconds.
    pub(super) delay: u64,
    pub(super) jitter: u64,
    pub(super) loss_percent: u64,
    pub(super) damage_percent: u64,
    /// Percentage of the worker's sends that find the socket full.
    pub(super) full_percent: u64,
}

pub(super) struct PeerPlace {
    peer: Rc<RefCell<dyn UdpPeer>>,
    /// The address that its datagrams come from, and the one at which it receives. They differ if
    /// it forges the first.
    pub(super) source: SocketAddr,
    pub(super) address: SocketAddr,
    wakes_at: Option<u64>,
    /// Number of bytes that it has sent, and that were sent to it.
    pub(super) bytes: (usize, usize),
    /// The ECN bits of the last datagram to it.
    pub(super) ecn: u8,
}

struct WorkerSocket {
    fd: Arc<OwnedFd>,
    waiting: VecDeque<(DatagramPath, Vec<u8>)>,
    /// The key that waits until it is readable.
    polled: Option<Key>,
}

#[derive(Default)]
pub(super) struct UdpNetwork {
    pub(super) rule: UdpRule,
    pub(super) peers: Vec<PeerPlace>,
    /// The mark on the sockets.
    pub(super) reader: u32,
    /// True if the kernel has rejected the program, and chooses sockets by the client's port alone.
    pub(super) lacks_program: bool,
    sockets: Vec<WorkerSocket>,
    listener: Option<ListenerSlot>,
}

#[derive(Debug)]
pub(super) enum UdpStep {
    ToPeer(DatagramPath, Text),
    ToWorker(DatagramPath, Text),
    Wake(usize),
}

pub(super) fn server() -> SocketAddr {
    WEB.parse().unwrap()
}

/// Gives the workers their sockets, if this table is the first in which a listener needs them.
pub(super) fn open(network: &mut Network, table: &Table, by_worker: &mut [Vec<ListenSocket>]) {
    let mut listeners = table.listeners.iter().flatten();
    let slot = listeners
        .find(|it| it.config.http3.is_some())
        .map(|it| it.slot);
    let before = std::mem::replace(&mut network.udp.listener, slot);
    let Some(slot) = slot.filter(|slot| Some(*slot) != before) else {
        return;
    };
    for number in network.udp.sockets.len()..by_worker.len() {
        let socket = WorkerSocket {
            fd: Arc::new(network.descriptor(Descriptor::Udp(number))),
            waiting: VecDeque::new(),
            polled: None,
        };
        network.udp.sockets.push(socket);
    }
    let fds = network.udp.sockets.iter().map(|socket| &socket.fd);
    let group: Arc<[_]> = fds.cloned().collect();
    for (number, sockets) in by_worker.iter_mut().enumerate() {
        let identity = SocketIdentity {
            secret: SECRET,
            number: number as u32,
        };
        sockets.push(ListenSocket {
            listener: slot,
            address: server().into(),
            fd: Arc::clone(&network.udp.sockets[number].fd),
            has_old_flows: false,
            quic: Some(QuicAssignment {
                identity,
                reader: 0,
                group: Arc::clone(&group),
            }),
        });
    }
}

/// Adds a client with a port of its own; returns its position.
pub(super) fn join(network: &mut Network, peer: Rc<RefCell<dyn UdpPeer>>) -> usize {
    join_from(network, peer, [198, 51, 100, 7].into())
}

/// Adds a client with this address; returns its position.
pub(super) fn join_from(
    network: &mut Network,
    peer: Rc<RefCell<dyn UdpPeer>>,
    ip: IpAddr,
) -> usize {
    let at = network.udp.peers.len();
    let address = (ip, 10_000 + at as u16).into();
    network.udp.peers.push(PeerPlace {
        peer,
        source: address,
        address,
        wakes_at: None,
        bytes: (0, 0),
        ecn: 0,
    });
    run_peer(network, at);
    at
}

/// Sends what a client has to send, and plans its next timeout.
pub(super) fn run_peer(network: &mut Network, at: usize) {
    let (peer, now) = (
        Rc::clone(&network.udp.peers[at].peer),
        network.clock.instant(),
    );
    let mut peer = peer.borrow_mut();
    while let Some((bytes, ecn)) = peer.transmit(now) {
        let place = &mut network.udp.peers[at];
        place.bytes.0 += bytes.len();
        let path = DatagramPath {
            remote: place.source,
            local: Some(server().ip()),
            ecn,
        };
        carry(network, bytes, |bytes| UdpStep::ToWorker(path, bytes));
    }
    if let Some(timeout) = peer.timeout() {
        let delay = timeout.saturating_duration_since(now).as_micros() as u64 + 1;
        let (time, place) = (network.clock.micros() + delay, &mut network.udp.peers[at]);
        if place.wakes_at.is_none_or(|before| time < before) {
            place.wakes_at = Some(time);
            network.schedule(delay, Step::Udp(UdpStep::Wake(at)));
        }
    }
}

fn carry(network: &mut Network, mut bytes: Vec<u8>, step: impl FnOnce(Text) -> UdpStep) {
    let (rule, rng) = (network.udp.rule, &mut network.rng);
    if rng.percent(rule.damage_percent) {
        let at = rng.below(bytes.len().min(50) as u64) as usize;
        bytes[at] ^= 1 << rng.below(8);
    }
    if !rng.percent(rule.loss_percent) {
        let delay = 50 + rule.delay + rng.below(rule.jitter + 1);
        network.schedule(delay, Step::Udp(step(Text(bytes))));
    }
}

pub(super) fn perform(network: &mut Network, step: UdpStep) {
    match step {
        UdpStep::ToPeer(path, Text(bytes)) => {
            let peers = &mut network.udp.peers;
            let Some(at) = peers.iter().position(|it| it.address == path.remote) else {
                return;
            };
            let place = &mut peers[at];
            (place.bytes.1, place.ecn) = (place.bytes.1 + bytes.len(), path.ecn);
            let (remote, now) = (server(), network.clock.instant());
            let path = DatagramPath { remote, ..path };
            place.peer.borrow_mut().receive(now, path, &bytes);
            run_peer(network, at);
        }
        UdpStep::ToWorker(path, Text(bytes)) => {
            // As the program in the kernel chooses.
            let count = network.udp.sockets.len();
            let named = destination_id(&bytes).map(|id| SECRET.decode(id) as usize);
            let by_port = usize::from(path.remote.port()) % count;
            let obeyed = named.filter(|number| *number < count && !network.udp.lacks_program);
            let at = obeyed.unwrap_or(by_port);
            network.udp.sockets[at].waiting.push_back((path, bytes));
            end_wait(network, at);
        }
        UdpStep::Wake(at) => {
            let now = network.clock.micros();
            network.udp.peers[at].wakes_at.take_if(|time| *time <= now);
            run_peer(network, at);
        }
    }
}

pub(super) fn find_socket(network: &Network, fd: RawFd) -> Option<usize> {
    match network.descriptors.get(&fd) {
        Some(Descriptor::Udp(at)) => Some(*at),
        _ => None,
    }
}

/// Starts an operation if it concerns a UDP socket; returns whether it does.
pub(super) fn start(network: &mut Network, operation: &Operation) -> bool {
    let at = network.current;
    match *operation {
        Operation::Poll(key, fd, readiness) if find_socket(network, fd).is_some() => {
            let socket = &mut network.udp.sockets[at];
            if readiness == Readiness::Readable && socket.waiting.is_empty() {
                assert_eq!(socket.polled.replace(key), None, "two waits");
            } else {
                network.complete(Outcome::Ready(key, readiness));
            }
            true
        }
        Operation::CancelPoll(key, Readiness::Readable)
            if network
                .udp
                .sockets
                .get(at)
                .is_some_and(|it| it.polled == Some(key)) =>
        {
            end_wait(network, at);
            true
        }
        _ => false,
    }
}

fn end_wait(network: &mut Network, at: usize) {
    if let Some(key) = network.udp.sockets[at].polled.take() {
        network.current = at;
        network.complete(Outcome::Ready(key, Readiness::Readable));
    }
}

pub(super) fn receive(network: &mut Network, fd: RawFd, batch: &mut DatagramBatch) {
    let at = find_socket(network, fd).expect("a UDP socket");
    batch.clear();
    while !batch.is_full()
        && let Some((path, bytes)) = network.udp.sockets[at].waiting.pop_front()
    {
        batch.push(path, &bytes);
    }
}

pub(super) fn send(network: &mut Network, datagrams: &OutgoingDatagrams) -> Result<(), Errno> {
    assert!(datagrams.bytes.len() < 65_508, "too long for one send");
    if network.rng.percent(network.udp.rule.full_percent) {
        return Err(Errno::AGAIN);
    }
    for bytes in datagrams.each() {
        carry(network, bytes.to_vec(), |it| {
            UdpStep::ToPeer(datagrams.path, it)
        });
    }
    Ok(())
}
