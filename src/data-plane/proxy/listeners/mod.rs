//! The listeners of a worker: their tables, the sockets it accepts on, and the drain that ends
//! them.
//!
//! The connection limit of a listener applies to all workers together: each connection holds a
//! permit. Clients that were accepted while no permit was free are kept and served in order of
//! arrival, as soon as a connection ends on any worker. Meanwhile this worker accepts no more
//! clients of that listener, so they wait in the backlog. When the process is out of descriptors,
//! `pressure` sheds connections and accepting resumes soon after.
//!
//! A slot belongs to an address, so a new name changes nothing here. The connections of a removed
//! address must still follow every later change of the access rules. So they are routed by its
//! successor, a listener on the wildcard address that would accept them now, or not at all. A
//! listener of the same name at another address is no successor: it may serve what these clients
//! must not reach.

pub(super) mod inboxes;
pub(super) mod pressure;
mod resource_usage;

use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use rustix::io::Errno;
use weir_balance::backends::limit::{Limited, ListenerPermits, Permit};
use weir_balance::backends::queue::claim::{Claim, UrlName};
use weir_balance::backends::queue::{SubqueueId, Ticket, TicketRequest, Waiter, Wakeup, Wakeups};
use weir_balance::route::site::Site;
use weir_balance::route::successors::SiteSuccessors;
use weir_balance::table::{Listener, ListenerTimeouts, Protocol, Table};
use weir_base::address::Address;
use weir_base::cold::unlikely;
use weir_base::epoch::Epoch;
use weir_base::fault::Fault;
use weir_base::id::{GroupSlot, ListenerSlot, WorkerId};
use weir_base::time::ticks::TICK_MILLIS;
use weir_config::{Priority, QueueOrder, Steering, TcpKeepalive};
use weir_link::ListenSocket;
use weir_runtime::driver::{Driver, SystemCalls};

use crate::upstreams::failures::FailureCounts;
use crate::upstreams::placement::PinnedTable;

/// Number of ticks until accepting is retried after a failure.
const ACCEPT_PAUSE_TICKS: u64 = 100 / TICK_MILLIS;
/// The time for the queue of a listener, whose order never changes.
const NO_TIME: u64 = 0;

struct ListenerState {
    /// The latest table that contains this listener.
    table: PinnedTable,
    /// The permits of the open connections of this worker.
    open: ListenerPermits,
    /// Accepted clients that wait for a permit; `ticket` is their place in the queue for it.
    waiting: VecDeque<OwnedFd>,
    ticket: Option<Ticket>,
    /// True if it is no longer in the table: requests in flight finish, nothing new is accepted.
    removed: bool,
    /// If it was removed, the listener of the latest table that accepts its clients.
    successor: Option<ListenerSlot>,
}

/// A socket this worker accepts on; most listeners have one. The driver identifies it by its
/// position among all sockets.
struct OpenSocket {
    listener: ListenerSlot,
    /// `None` after it was closed; its position is then free, unless an accept is pending.
    fd: Option<Arc<OwnedFd>>,
    /// True while an accept is pending.
    accepting: bool,
    cancelled: bool,
    /// True if nothing more will be accepted on it.
    closing: bool,
    /// Whether it prefers connections of this worker's CPU; `None` if that is unknown, because
    /// another process may have set the option.
    steered: Option<bool>,
    /// The keepalive that its connections inherit, once set.
    keepalive: Option<TcpKeepalive>,
}

impl OpenSocket {
    fn is_gone(&self) -> bool {
        self.fd.is_none() && !self.accepting
    }
}

/// The progress of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Draining {
    /// An idle client may be about to send a request, which would fail if its connection were
    /// closed now. So it may send one more, and gets `Connection: close` in return.
    Early,
    /// Connections end as soon as they are idle.
    Late,
}

pub(super) struct Listeners {
    worker: WorkerId,
    /// The epoch of the latest table.
    epoch: Epoch,
    /// Indexed by listener slot.
    states: Vec<Option<ListenerState>>,
    sockets: Vec<OpenSocket>,
    /// The tick until which accepting pauses after a failure.
    paused_until: Option<u64>,
    draining: Option<Draining>,
    /// Clients that were rejected since the last report.
    pub(super) rejected: FailureCounts,
}

impl Listeners {
    pub(super) fn new(worker: WorkerId) -> Listeners {
        Listeners {
            worker,
            epoch: Epoch::default(),
            states: Vec::new(),
            sockets: Vec::new(),
            paused_until: None,
            draining: None,
            rejected: FailureCounts::default(),
        }
    }

    /// Returns the epoch of the latest table.
    pub(super) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the latest table, and the listener in it that routes for the connections accepted by
    /// `slot`; `None` if that was removed and has no successor.
    #[inline]
    pub(super) fn current(&self, slot: ListenerSlot) -> Option<(&PinnedTable, &Listener)> {
        let state = self.state(slot)?;
        let (table, slot) = if unlikely(state.removed) {
            (self.table(state.successor?)?, state.successor?)
        } else {
            (&state.table, slot)
        };
        Some((table, table.listener(slot)?))
    }

    /// Returns the same as [`Self::current`], unless that listener no longer speaks HTTP.
    #[inline]
    pub(super) fn current_http(&self, slot: ListenerSlot) -> Option<(&PinnedTable, &Listener)> {
        self.current(slot)
            .filter(|(_, listener)| listener.config.protocol == Protocol::Http)
    }

    /// Returns the listeners of the latest table.
    pub(super) fn all_current(&self) -> impl Iterator<Item = &Listener> {
        let slots = (0..).map(ListenerSlot).zip(&self.states);
        slots.filter_map(|(slot, state)| {
            let state = state.as_ref().filter(|state| !state.removed)?;
            Some(&**state.table.listener(slot)?)
        })
    }

    /// Reports whether a site of an earlier table is still served, but is not `found`, the site to
    /// which its client's host leads now. Then `found` must not admit anybody on its behalf.
    #[cold]
    pub(super) fn has_moved(&self, previous: &Site, found: Option<&Site>) -> bool {
        if found.is_some_and(|site| site.name() == previous.name() || site.succeeds(previous)) {
            return false;
        }
        let has_hosts = !previous.config.hosts.is_empty();
        self.all_current()
            .map(|listener| SiteSuccessors::on(listener, previous))
            .any(|found| found.by_name.is_some() || has_hosts && found.by_hosts.is_some())
    }

    /// Returns the last table that contained this listener; `None` if this worker has never had
    /// the listener. It may be outdated, so it must not admit anybody: see [`Self::current`].
    #[inline]
    pub(super) fn table(&self, slot: ListenerSlot) -> Option<&PinnedTable> {
        Some(&self.state(slot)?.table)
    }

    /// Returns the last settings of a listener, which are those of [`Self::table`].
    #[inline]
    pub(super) fn listener(&self, slot: ListenerSlot) -> Option<&Listener> {
        let listener = self.state(slot)?.table.listener(slot);
        listener.map(|listener| &**listener)
    }

    #[inline]
    pub(super) fn timeouts(&self, slot: ListenerSlot) -> Option<ListenerTimeouts> {
        Some(self.listener(slot)?.config.timeouts)
    }

    #[inline]
    fn state(&self, slot: ListenerSlot) -> Option<&ListenerState> {
        self.states.get(slot.index())?.as_ref()
    }

    /// Whether connections of a listener end with their current request.
    #[inline]
    pub(super) fn ends_after_request(&self, slot: ListenerSlot) -> bool {
        self.draining.is_some() || self.state(slot).is_none_or(|state| state.removed)
    }

    /// Whether connections of a listener end as soon as they are idle. Early in a drain, a client
    /// that has not yet received `Connection: close` may send one more request, and so may one
    /// whose listener has a successor.
    #[inline]
    pub(super) fn ends_when_idle(&self, slot: ListenerSlot) -> bool {
        self.draining == Some(Draining::Late)
            || self
                .state(slot)
                .is_none_or(|state| state.removed && state.successor.is_none())
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining.is_some()
    }

    /// Returns the number of connections that are open or wait for a permit.
    pub(super) fn connection_count(&self) -> usize {
        self.states
            .iter()
            .flatten()
            .map(|state| state.open.count() + state.waiting.len())
            .sum()
    }

    /// Returns the sockets on which it accepts, for a worker that takes over.
    pub(super) fn listen_sockets(&self) -> impl Iterator<Item = ListenSocket> {
        self.sockets
            .iter()
            .filter(|socket| !socket.closing)
            .filter_map(|socket| {
                Some(ListenSocket {
                    listener: socket.listener,
                    address: self.listener(socket.listener)?.address.clone(),
                    fd: socket.fd.clone()?,
                    has_old_flows: false,
                    quic: None,
                })
            })
    }

    /// Returns the listener of the socket at `at`.
    pub(super) fn for_socket(&self, at: usize) -> Option<ListenerSlot> {
        self.sockets.get(at).map(|socket| socket.listener)
    }

    /// Takes a permit for a connection that was accepted. If no permit is free, keeps the
    /// connection and stops accepting.
    #[inline]
    pub(super) fn admit(
        &mut self,
        slot: ListenerSlot,
        socket: OwnedFd,
        wakeups: &Wakeups,
        driver: &mut impl Driver,
    ) -> Option<(OwnedFd, Permit)> {
        let state = self.states.get_mut(slot.index())?.as_mut()?;
        let listener = state.table.listener(slot)?;
        if listener.clients.gate.queue().is_empty()
            && let Ok(permit) = listener.take_connection()
        {
            return Some((socket, permit));
        }
        state.waiting.push_back(socket);
        state.wait_for_permit(slot, wakeups);
        for (at, socket) in (0..).zip(&mut self.sockets) {
            if socket.listener == slot {
                socket.cancel_accept(at, driver);
            }
        }
        None
    }

    /// Handles a notification that a permit may be free. Returns the client that has waited
    /// longest, if it has a permit now.
    pub(super) fn capacity_freed(
        &mut self,
        slot: ListenerSlot,
        wakeup: &Wakeup,
        wakeups: &Wakeups,
        driver: &mut impl Driver,
    ) -> Option<(OwnedFd, Permit)> {
        let state = self.states.get_mut(slot.index())?.as_mut()?;
        let ticket = state.ticket.take_if(|ticket| ticket.is_woken_by(wakeup))?;
        let Ok(permit) = state.table.listener(slot)?.take_connection() else {
            ticket.wait_again(wakeup);
            state.ticket = Some(ticket);
            return None;
        };
        ticket.served(NO_TIME);
        let socket = state.waiting.pop_front()?;
        if state.waiting.is_empty() {
            self.accept_again(slot, driver);
        } else {
            state.wait_for_permit(slot, wakeups);
        }
        Some((socket, permit))
    }

    /// Counts a new connection.
    pub(super) fn opened(&mut self, slot: ListenerSlot, permit: Permit) {
        let Some(state) = self.states.get_mut(slot.index()).and_then(Option::as_mut) else {
            return;
        };
        state.open.add(permit);
        if let Some(listener) = state.table.listener(slot) {
            let stats = listener.stats.for_worker(self.worker);
            stats.connections.inc();
            stats.connections_open.up();
        }
    }

    /// Counts a connection that another process has accepted, even beyond the limit.
    pub(super) fn adopted(&mut self, slot: ListenerSlot) {
        if let Some(Some(state)) = self.states.get_mut(slot.index())
            && let Some(listener) = state.table.listener(slot)
        {
            let gate = &listener.clients.gate;
            state.open.add(gate.take_beyond_limit(Limited::Connections));
            listener.stats.for_worker(self.worker).connections_open.up();
        }
    }

    /// Counts a connection that is rejected right after it was accepted.
    pub(super) fn rejected(&self, slot: ListenerSlot) {
        if let Some(listener) = self.listener(slot) {
            let stats = listener.stats.for_worker(self.worker);
            stats.connections.inc();
            stats.faults[Fault::Overload as usize].inc();
        }
    }

    /// Counts the end of a connection, and gives back its permit.
    pub(super) fn closed(
        &mut self,
        slot: ListenerSlot,
        fault: Option<Fault>,
        driver: &mut impl Driver,
    ) {
        let Some(state) = self.states.get_mut(slot.index()).and_then(Option::as_mut) else {
            return;
        };
        state.open.return_one();
        if let Some(listener) = state.table.listener(slot) {
            let stats = listener.stats.for_worker(self.worker);
            stats.connections_open.down();
            if let Some(fault) = fault {
                stats.faults[fault as usize].inc();
            }
        }
        self.accept_again(slot, driver);
    }

    fn accept_again(&mut self, slot: ListenerSlot, driver: &mut impl Driver) {
        for at in 0..self.sockets.len() {
            if self.sockets[at].listener == slot {
                self.accept_on(at, driver);
            }
        }
    }

    /// Starts accepting on the socket at `at` if that is permitted.
    fn accept_on(&mut self, at: usize, driver: &mut impl Driver) {
        let socket = &self.sockets[at];
        let is_free = !socket.accepting && !socket.closing;
        if !is_free || self.draining.is_some() || self.paused_until.is_some() {
            return;
        }
        let state = self.state(socket.listener);
        if state.is_none_or(|state| !state.waiting.is_empty()) {
            return;
        }
        let socket = &mut self.sockets[at];
        if let Some(fd) = &socket.fd {
            socket.accepting = true;
            driver.accept(at as u32, fd.as_raw_fd());
        }
    }

    /// Records that accepting on the socket at `at` has ended, after a cancellation or an error.
    /// Returns true if the socket must be closed.
    pub(super) fn accept_ended(
        &mut self,
        at: usize,
        error: Errno,
        tick: u64,
        driver: &mut impl Driver,
    ) -> bool {
        let Some(socket) = self.sockets.get_mut(at) else {
            return false;
        };
        socket.accepting = false;
        socket.cancelled = false;
        if matches!(error, Errno::CANCELED | Errno::AGAIN) {
            let is_closing = socket.closing;
            self.accept_on(at, driver);
            return is_closing;
        }
        let slot = socket.listener;
        if let Some(listener) = self.listener(slot) {
            listener.stats.for_worker(self.worker).accept_errors.inc();
        }
        tracing::debug!(%error, listener = slot.0, "accept failed");
        self.paused_until = Some(tick + ACCEPT_PAUSE_TICKS);
        false
    }

    /// Resumes accepting wherever that is permitted, once a pause is over or if `now` is true.
    pub(super) fn resume_accepting(&mut self, tick: u64, now: bool, driver: &mut impl Driver) {
        let is_over = self.paused_until.is_some_and(|until| tick >= until);
        if is_over || now {
            self.paused_until = None;
            for at in 0..self.sockets.len() {
                self.accept_on(at, driver);
            }
        }
    }

    /// Permanently stops accepting on one listener, or on all if `only` is `None`. Returns the
    /// sockets that can be closed at once.
    pub(super) fn stop_accepting(
        &mut self,
        only: Option<ListenerSlot>,
        driver: &mut impl Driver,
    ) -> Vec<usize> {
        for (at, socket) in (0..).zip(&mut self.sockets) {
            if only.is_none_or(|slot| slot == socket.listener) && !socket.closing {
                socket.closing = true;
                socket.cancel_accept(at, driver);
            }
        }
        self.closable()
    }

    /// Returns the sockets on which nothing more is accepted and that are still open.
    pub(super) fn closable(&self) -> Vec<usize> {
        let sockets = self.sockets.iter().enumerate();
        sockets
            .filter(|(_, socket)| socket.closing && !socket.accepting && socket.fd.is_some())
            .map(|(at, _)| at)
            .collect()
    }

    /// Returns a connection that waits in the backlog of the socket at `at`.
    pub(super) fn next_waiting(&self, at: usize, calls: &impl SystemCalls) -> Option<OwnedFd> {
        calls
            .accept_waiting(self.sockets.get(at)?.fd.as_ref()?)
            .ok()
    }

    /// Closes the socket at `at`, whose backlog must be empty, because connections in it would be
    /// reset.
    pub(super) fn close_socket(&mut self, at: usize, driver: &mut impl Driver) {
        let Some(socket) = self.sockets[at].fd.take() else {
            return;
        };
        match Arc::try_unwrap(socket) {
            Ok(fd) => driver.close(fd),
            // The control thread is duplicating it at this moment; housekeeping tries again.
            Err(held) => self.sockets[at].fd = Some(held),
        }
    }

    /// Uses `table` for new requests, and accepts on these sockets. Returns the listeners that the
    /// table no longer has.
    pub(super) fn apply_table(
        &mut self,
        table: &PinnedTable,
        sockets: Vec<ListenSocket>,
        wakeups: &Wakeups,
        driver: &mut impl Driver,
    ) -> Vec<ListenerSlot> {
        self.epoch = table.epoch;
        let slots = self.states.len().max(table.listeners.len());
        self.states.resize_with(slots, || None);
        for listener in table.listeners.iter().flatten() {
            if let Some(state) = &mut self.states[listener.slot.index()] {
                state.apply_table(table, listener, wakeups);
            }
        }
        for socket in sockets {
            self.open_socket(table, socket, driver);
        }
        self.steer_sockets(table, driver);
        self.set_keepalive(table, driver);
        let mut removed = Vec::new();
        for (slot, state) in (0..).map(ListenerSlot).zip(&mut self.states) {
            let Some(state) = state.as_mut() else {
                continue;
            };
            if table.listener(slot).is_some() {
                continue;
            }
            if !std::mem::replace(&mut state.removed, true) {
                removed.push(slot);
            }
            let previous = state.table.listener(slot);
            state.successor =
                previous.and_then(|previous| find_successor(&previous.address, table));
        }
        removed
    }

    fn open_socket(&mut self, table: &PinnedTable, socket: ListenSocket, driver: &mut impl Driver) {
        let slot = socket.listener;
        let gate = table
            .listener(slot)
            .map(|listener| Arc::clone(&listener.clients.gate));
        let state = self.states[slot.index()].get_or_insert_with(|| ListenerState {
            table: PinnedTable::clone(table),
            open: ListenerPermits::new(&gate.unwrap_or_default()),
            waiting: VecDeque::new(),
            ticket: None,
            removed: false,
            successor: None,
        });
        state.removed = false;
        state.successor = None;
        let new = OpenSocket {
            listener: slot,
            fd: Some(socket.fd),
            accepting: false,
            cancelled: false,
            closing: false,
            steered: None,
            keepalive: None,
        };
        let free = self.sockets.iter().position(OpenSocket::is_gone);
        let at = free.unwrap_or(self.sockets.len());
        match free {
            Some(free) => self.sockets[free] = new,
            None => self.sockets.push(new),
        }
        self.accept_on(at, driver);
    }

    /// Sets or clears each socket's preference for this worker's CPU, as configured.
    fn steer_sockets(&mut self, table: &Table, calls: &impl SystemCalls) {
        for socket in &mut self.sockets {
            let listener = table.listener(socket.listener);
            let (Some(fd), Some(listener)) = (&socket.fd, listener) else {
                continue;
            };
            let is_steered = listener.config.steering == Steering::Cpu;
            if socket.steered == Some(is_steered) {
                continue;
            }
            socket.steered = Some(is_steered);
            if let Err(error) = calls.prefer_own_cpu(fd, is_steered) {
                let listener = &listener.config.name;
                tracing::warn!(%error, %listener, "cannot steer connections by CPU");
            }
        }
    }

    /// Sets the keepalive of new connections on each socket, as configured.
    fn set_keepalive(&mut self, table: &Table, calls: &impl SystemCalls) {
        for socket in &mut self.sockets {
            let listener = table.listener(socket.listener);
            let (Some(fd), Some(listener)) = (&socket.fd, listener) else {
                continue;
            };
            let wanted = listener.config.timeouts.tcp_keepalive;
            if matches!(listener.address, Address::Unix(_)) {
                continue;
            }
            if socket.keepalive.replace(wanted) == Some(wanted) {
                continue;
            }
            let TcpKeepalive {
                idle,
                interval,
                count,
            } = wanted;
            if let Err(error) = calls.keep_alive(fd.as_fd(), idle, interval, count) {
                let listener = &listener.config.name;
                tracing::warn!(%error, %listener, "cannot set tcp_keepalive");
            }
        }
    }

    /// Drops removed listeners whose last connection has ended, and with them their tables.
    pub(super) fn drop_removed(&mut self) {
        let sockets = &self.sockets;
        for (index, state) in self.states.iter_mut().enumerate() {
            state.take_if(|state| {
                state.removed
                    && state.open.count() == 0
                    && state.waiting.is_empty()
                    && sockets
                        .iter()
                        .filter(|socket| socket.listener.index() == index)
                        .all(OpenSocket::is_gone)
            });
        }
    }

    pub(super) fn begin_drain(&mut self) {
        self.draining.get_or_insert(Draining::Early);
    }

    /// Ends the time of a drain in which idle clients may send one more request.
    pub(super) fn end_idle_time(&mut self) {
        self.draining = Some(Draining::Late);
    }

    /// Whether no client is left, and none can arrive.
    pub(super) fn is_drained(&self) -> bool {
        self.connection_count() == 0 && !self.sockets.iter().any(|socket| socket.accepting)
    }
}

/// Finds the listener of `table` whose wildcard address includes a removed address.
fn find_successor(removed: &Address, table: &Table) -> Option<ListenerSlot> {
    // With port 0, the kernel gives each listener another port.
    let removed = removed
        .socket_addr()
        .filter(|removed| removed.port() != 0)?;
    let mut listeners = table.listeners.iter().flatten();
    let successor = listeners.find(|listener| {
        !listener.config.protocol.is_udp()
            && listener.address.socket_addr().is_some_and(|address| {
                address.ip().is_unspecified()
                    && address.is_ipv4() == removed.is_ipv4()
                    && address.port() == removed.port()
            })
    });
    successor.map(|listener| listener.slot)
}

impl OpenSocket {
    fn cancel_accept(&mut self, at: u32, driver: &mut impl Driver) {
        if self.accepting && !self.cancelled {
            self.cancelled = true;
            driver.cancel_accept(at);
        }
    }
}

impl ListenerState {
    fn apply_table(&mut self, table: &PinnedTable, listener: &Listener, wakeups: &Wakeups) {
        let previous = self.table.listener(listener.slot);
        let is_same_limit = previous
            .is_some_and(|previous| Arc::ptr_eq(&previous.clients.gate, &listener.clients.gate));
        self.table = PinnedTable::clone(table);
        if is_same_limit {
            return;
        }
        // The address has passed to another listener. Its connections count there from now on, even
        // beyond the limit, and its waiting clients queue there.
        let was_waiting = self.ticket.take().is_some();
        self.open.move_to(&listener.clients.gate);
        if was_waiting {
            self.wait_for_permit(listener.slot, wakeups);
        }
    }

    /// Queues this worker for a permit, behind other workers with waiting clients.
    fn wait_for_permit(&mut self, slot: ListenerSlot, wakeups: &Wakeups) {
        if self.ticket.is_none()
            && let Some(listener) = self.table.listener(slot)
        {
            let request = TicketRequest {
                url: UrlName::default(),
                subqueue: SubqueueId::new(GroupSlot(0)),
                waiter: Waiter::Listener(slot),
                claim: Claim::anonymous(Priority::Normal),
                order: QueueOrder::Oldest,
                now_micros: NO_TIME,
            };
            self.ticket = listener
                .clients
                .gate
                .queue()
                .enter(request, wakeups, u32::MAX)
                .ok();
        }
    }
}
