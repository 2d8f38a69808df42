//! The udp listeners of a worker: their sockets, and the work on them in an iteration of the loop.
//!
//! All sockets are in one [`SocketSet`], for which the worker waits like for a connection. An
//! iteration takes a bounded number of datagrams from each, so a flood delays TCP only a little.

pub(super) mod carried;
mod deferred;
mod entrance;
mod flow;
mod flows;
mod inquiries;
mod review;
mod sockets;

use std::io;
use std::os::fd::AsFd as _;

use weir_balance::table::Table;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_link::ListenSocket;
use weir_runtime::datagrams::{DatagramBatch, WHOLE_DATAGRAM_BYTES};
use weir_runtime::driver::Driver;
use weir_runtime::udp::SocketSet;

use self::entrance::{EntranceId, UdpEntrances};
pub(super) use self::flow::UdpFlow;
use self::flows::Flows;
use self::review::FlowReview;
use self::sockets::{BackendSockets, SocketIndex};
use crate::context::WorkerContext;
use crate::transport::Role;
use crate::upstreams::placement::PinnedTable;

/// In a drain, responses are delivered for this many microseconds.
const DRAIN_MICROS: u64 = 1_000_000;

/// Microseconds for which either process of an upgrade waits for the other to carry the flows.
const CARRY_MICROS: u64 = 5_000_000;

pub(super) struct UdpListeners {
    /// The connection by which the worker waits for the set.
    watched: Key,
    is_readable: bool,
    table: PinnedTable,
    entrances: UdpEntrances,
    flows: Flows,
    review: FlowReview,
    /// When the last flows end, if the worker drains.
    drain_end_micros: Option<u64>,
    /// True while a new process may ask for the flows.
    awaits_successor: bool,
    /// When the inherited sockets are read even without the flows of the previous process.
    inherited_due_micros: u64,
    ready: Vec<u64>,
    /// Datagrams from clients.
    batch: DatagramBatch,
    /// A datagram from a backend.
    response: Box<[u8]>,
}

/// A socket in the set.
#[derive(Clone, Copy)]
enum WatchedSocket {
    Backend(SocketIndex),
    Entrance(EntranceId),
}

impl WatchedSocket {
    const ENTRANCE: u64 = 1 << 32;

    fn token(self) -> u64 {
        match self {
            WatchedSocket::Backend(index) => index.0.into(),
            WatchedSocket::Entrance(id) => Self::ENTRANCE | u64::from(id.0),
        }
    }

    fn from_token(token: u64) -> WatchedSocket {
        match token & Self::ENTRANCE {
            0 => WatchedSocket::Backend(SocketIndex(token as u32)),
            _ => WatchedSocket::Entrance(EntranceId(token as u32)),
        }
    }
}

/// Reports whether a new socket belongs to a udp listener.
pub(super) fn is_for_udp(socket: &ListenSocket, table: &Table) -> bool {
    let listener = table.listener(socket.listener);
    listener.is_some_and(|listener| listener.config.protocol.is_udp())
}

/// Uses `table` for new flows, reads these sockets, and closes those of removed listeners.
pub(super) fn apply_table<D: Driver>(
    udp: &mut Option<Box<UdpListeners>>,
    cx: &mut WorkerContext<D>,
    table: &PinnedTable,
    sockets: Vec<ListenSocket>,
) {
    if udp.is_none() && !sockets.is_empty() {
        match UdpListeners::new(cx, table) {
            Ok(new) => *udp = Some(Box::new(new)),
            Err(error) => tracing::error!(%error, "cannot serve udp listeners"),
        }
    }
    if let Some(udp) = udp {
        udp.table = PinnedTable::clone(table);
        udp.review.apply_table(table);
        if sockets.iter().any(|socket| socket.has_old_flows) {
            udp.flows.deferred.begin(cx.conns.clock.now.micros);
        }
        udp.entrances
            .apply_table(table, sockets, udp.flows.sockets.set());
    }
}

impl UdpListeners {
    /// Begins to wait for an empty set of sockets.
    fn new<D: Driver>(cx: &mut WorkerContext<D>, table: &PinnedTable) -> io::Result<UdpListeners> {
        let set = SocketSet::new()?;
        let duplicate = set.as_fd().try_clone_to_owned()?;
        let watched = cx.conns.add_watched(duplicate, Role::Udp);
        cx.conns.watch(watched);
        let mut listeners = table.listeners.iter().flatten();
        let workers = listeners.next().map_or(1, |first| first.stats.workers());
        Ok(UdpListeners {
            watched,
            is_readable: false,
            table: PinnedTable::clone(table),
            entrances: UdpEntrances::default(),
            flows: Flows::new(BackendSockets::new(set, workers), watched),
            review: FlowReview::default(),
            drain_end_micros: None,
            awaits_successor: false,
            inherited_due_micros: cx.conns.clock.now.micros + CARRY_MICROS,
            ready: Vec::new(),
            batch: DatagramBatch::new(WHOLE_DATAGRAM_BYTES),
            response: vec![0; WHOLE_DATAGRAM_BYTES].into(),
        })
    }

    pub(super) fn note_readable(&mut self) {
        self.is_readable = true;
    }

    /// Does the work of an iteration.
    #[inline(never)]
    pub(super) fn run<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        if std::mem::take(&mut self.is_readable) {
            self.serve(cx);
        }
        self.review(cx);
    }

    /// Relays the datagrams that wait.
    fn serve<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        self.flows.sockets.update_allowance(cx);
        self.flows.sockets.set().find_ready(&mut self.ready);
        for &token in &self.ready {
            match WatchedSocket::from_token(token) {
                WatchedSocket::Backend(index) => {
                    self.flows
                        .receive(cx, index, &self.entrances, &mut self.response);
                }
                WatchedSocket::Entrance(id) => {
                    let Some(entrance) = self.entrances.find(id) else {
                        continue;
                    };
                    entrance.receive(&mut self.batch);
                    for (path, bytes) in self.batch.each() {
                        let sender =
                            entrance.admit(cx, &self.table, &self.entrances, path, bytes.len());
                        if let Some(sender) = sender {
                            self.flows.forward(cx, &self.table, sender, bytes);
                        }
                    }
                }
            }
        }
        cx.conns.watch(self.watched);
    }

    /// Reports whether the worker must not sleep.
    pub(super) fn is_busy(&self) -> bool {
        self.review.is_running()
    }

    /// Ends the flows that are over, and those that have to move.
    fn review<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        let now = cx.conns.clock.now.micros;
        if self.drain_end_micros.is_some_and(|end| now >= end) {
            self.entrances = UdpEntrances::default();
            self.awaits_successor = false;
        }
        if now >= self.inherited_due_micros {
            self.read_inherited();
        }
        if !self.review.is_due(now) {
            return;
        }
        if !self.review.is_running() {
            self.entrances.count_drops(&self.table, cx.worker);
            for (client, bytes) in self.flows.deferred.take() {
                self.flows.forward(cx, &self.table, client, &bytes);
            }
        }
        let flows = &mut self.flows;
        self.review
            .step(cx, &self.table, flows, &self.entrances, &mut self.response);
    }

    fn read_inherited(&mut self) {
        self.inherited_due_micros = u64::MAX;
        self.entrances.read_inherited(self.flows.sockets.set());
    }

    /// Reads no more datagrams from clients. In an upgrade, the new process has the same sockets.
    pub(super) fn drain(&mut self, is_replaced: bool, now_micros: u64) {
        self.entrances.stop_reading(self.flows.sockets.set());
        self.awaits_successor = is_replaced && self.entrances.have_flows(&self.table);
        for index in (0..self.flows.sockets.end()).map(SocketIndex) {
            if let Some(flow) = self.flows.sockets.flow_mut(index) {
                flow.return_permits();
            }
        }
        let time = if self.awaits_successor {
            CARRY_MICROS
        } else {
            DRAIN_MICROS
        };
        let end = self.drain_end_micros.get_or_insert(u64::MAX);
        *end = (*end).min(now_micros + time);
    }

    pub(super) fn is_drained(&self) -> bool {
        self.flows.sockets.flow_count() == 0
            && self.flows.deferred.is_empty()
            && !self.awaits_successor
    }

    pub(super) fn close_all<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        for index in (0..self.flows.sockets.end()).map(SocketIndex) {
            self.flows.end(cx, index, Some(Fault::Shutdown));
        }
        self.entrances = UdpEntrances::default();
    }

    /// Returns the sockets that it reads, for a worker that takes over.
    pub(super) fn listen_sockets(&self) -> impl Iterator<Item = ListenSocket> {
        self.entrances.listen_sockets()
    }
}
