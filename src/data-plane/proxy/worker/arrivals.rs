//! New clients: from the socket of their listener to the protocol that serves them.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::Errno;
use weir_balance::admission::overload::Admission;
use weir_balance::backends::limit::Permit;
use weir_balance::backends::queue::Wakeup;
use weir_balance::table::{Listener, Protocol};
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_config::Steering;
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;
use weir_telemetry::overload::Shed;

use super::data_plane::DataPlane;
use super::eviction::relieve_pressure;
use super::{client_access, proxy_header, reclaim};
use crate::context::WorkerContext;
use crate::http::client::accept_client;
use crate::listeners::inboxes::AcceptedClient;
use crate::transport::is_local_resource_error;
use crate::transport::peer::Arrival;
use crate::upstreams::placement::PinnedTable;

/// Maximum number of connections that are reset at one time when there are no descriptors for them.
const RESET_MAX: usize = 256;

impl<D: Driver> DataPlane<D> {
    /// Handles a connection accepted on the socket at `at`: serves it, or keeps it until the limit
    /// of its listener permits that.
    pub(super) fn accepted(&mut self, at: usize, socket: OwnedFd) {
        let cx = &mut self.cx;
        let Some(slot) = cx.listeners.for_socket(at) else {
            return cx.conns.driver.close(socket);
        };
        let wakeups = &cx.upstreams.wakeups;
        let driver = &mut cx.conns.driver;
        if let Some((socket, permit)) = cx.listeners.admit(slot, socket, wakeups, driver) {
            self.steer(slot, socket, permit);
        }
    }

    /// Serves a connection that was accepted before, if the limit of its listener permits it now.
    pub(super) fn serve_accepted(&mut self, slot: ListenerSlot, wakeup: &Wakeup) {
        let cx = &mut self.cx;
        let wakeups = &cx.upstreams.wakeups;
        let driver = &mut cx.conns.driver;
        if let Some((socket, permit)) = cx.listeners.capacity_freed(slot, wakeup, wakeups, driver) {
            self.steer(slot, socket, permit);
        }
    }

    /// Serves the connections that other workers have passed to this one.
    #[cold]
    pub(super) fn serve_inbox(&mut self) {
        while let Some(client) = self.inbox.pop() {
            self.serve(client.listener, client.socket, client.permit);
        }
    }

    /// Serves a new connection, or passes it to another worker.
    fn steer(&mut self, slot: ListenerSlot, socket: OwnedFd, permit: Permit) {
        let listeners = &self.cx.listeners;
        // Other workers may have forgotten a listener that was removed.
        let Some(listener) = listeners.listener(slot).filter(|listener| {
            listener.config.steering == Steering::Even && !listeners.ends_after_request(slot)
        }) else {
            return self.serve(slot, socket, permit);
        };
        let client = AcceptedClient {
            listener: slot,
            socket,
            permit,
        };
        let kept = self.inbox.spread(client, |worker| {
            listener.stats.for_worker(worker).connections_open.read()
        });
        if let Some(client) = kept {
            self.serve(slot, client.socket, client.permit);
        }
    }

    /// Serves a new connection, which has a permit of its listener.
    fn serve(&mut self, slot: ListenerSlot, socket: OwnedFd, permit: Permit) {
        let table = self.cx.listeners.table(slot).map(PinnedTable::clone);
        let Some(table) = table else {
            return self.cx.conns.driver.close(socket);
        };
        let Some(listener) = table.listener(slot) else {
            return self.cx.conns.driver.close(socket);
        };
        if self.cx.pressure.is_room_used(self.cx.conns.len()) {
            relieve_pressure(&mut self.cx, &mut self.relays);
        }
        let tls = listener.tls.as_ref();
        if tls.is_some_and(|tls| self.cx.conns.tls.is_behind(tls.handshake_timeout)) {
            return self.reject(slot, socket);
        }
        let peer = |cx: &WorkerContext<D>| cx.conns.driver.peer_address(socket.as_fd());
        // The listener may have been replaced while the client waited for its permit.
        let current = self.cx.listeners.current(slot);
        let proxies = &current
            .map_or(&**listener, |(_, current)| current)
            .clients
            .proxy_protocol_from;
        // A connection that has already ended has no address.
        let has_header = unlikely(!proxies.is_empty())
            && peer(&self.cx).is_none_or(|peer| proxies.contains(peer.ip()));
        let mut admission = self.cx.pressure.admission();
        if unlikely(admission != Admission::Admitted) {
            if !has_header {
                admission = self.admit_by_displacing(peer(&self.cx));
            } else if self.cx.pressure.can_displace() {
                // Only the header tells which client this is.
                admission = Admission::Admitted;
            }
        }
        if is_reset(listener, admission) {
            return self.reject(slot, socket);
        }
        self.cx.listeners.opened(slot, permit);
        if has_header {
            return proxy_header::await_header(&mut self.cx, listener, socket);
        }
        self.serve_client(&table, listener, socket.into(), admission);
    }

    /// Returns the treatment of a new client, which during overload may displace another one.
    #[cold]
    fn admit_by_displacing(&mut self, client: Option<SocketAddr>) -> Admission {
        let pressure = &mut self.cx.pressure;
        let admission = pressure.admission();
        if admission == Admission::Admitted {
            return admission;
        }
        let has_room = pressure.can_displace();
        if !pressure.displace_for(client) {
            return admission;
        }
        reclaim::pay_debts(self);
        if has_room {
            Admission::Admitted
        } else {
            admission
        }
    }

    pub(super) fn serve_client(
        &mut self,
        table: &PinnedTable,
        listener: &Listener,
        arrival: Arrival,
        admission: Admission,
    ) {
        let cx = &mut self.cx;
        let arrival = if listener.checks_connections() {
            client_access::check(cx, listener, arrival)
        } else {
            Some(arrival)
        };
        let Some(arrival) = arrival else { return };
        match listener.config.protocol {
            Protocol::Mqtt | Protocol::Postgresql | Protocol::Tcp => {
                self.relays.accepted(cx, table, listener, arrival)
            }
            Protocol::Http => accept_client(cx, listener, arrival, admission),
            Protocol::Udp => unreachable!("a udp listener has no socket that accepts"),
        }
    }

    /// Handles bytes of a connection that must begin with a PROXY header.
    #[cold]
    pub(super) fn proxy_header_bytes(&mut self, key: Key, mut segment: Segment) {
        let cx = &mut self.cx;
        let Some(slot) = proxy_header::header_bytes(cx, key, &mut segment) else {
            return cx.conns.give_back(segment);
        };
        let table = cx.listeners.table(slot).map(PinnedTable::clone);
        let client = cx.conns.address(key);
        let admission = self.admit_by_displacing(client);
        match table
            .as_ref()
            .and_then(|table| Some((table, table.listener(slot)?)))
        {
            Some((_, listener)) if is_reset(listener, admission) => {
                self.cx.pressure.count_shed(Shed::Reset);
                self.cx.conns.reset_on_close(key);
                proxy_header::close(&mut self.cx, key, Some(Fault::Overload));
            }
            Some((table, listener)) => {
                self.serve_client(table, listener, Arrival::Named(key), admission);
            }
            None => proxy_header::close(&mut self.cx, key, None),
        }
        if segment.is_empty() || self.cx.conns.find_role(key).is_none() {
            self.cx.conns.give_back(segment);
        } else if self.cx.conns.is_client_handshaking(key) {
            self.records_received(key, segment);
        } else {
            self.bytes(key, segment);
        }
    }

    /// Resets a connection that was just accepted.
    pub(super) fn reject(&mut self, slot: ListenerSlot, socket: OwnedFd) {
        self.cx.conns.reject(socket);
        self.cx.pressure.count_shed(Shed::Reset);
        self.cx.listeners.rejected(slot);
    }

    /// Handles the end of accepting on the socket at `at`, after a cancellation or an error.
    pub(super) fn accept_ended(&mut self, at: usize, error: Errno) {
        let cx = &mut self.cx;
        let tick = cx.conns.clock.now.tick;
        let driver = &mut cx.conns.driver;
        if cx.listeners.accept_ended(at, error, tick, driver) {
            self.close_socket(at);
        } else if is_local_resource_error(error) {
            self.cx.pressure.exhausted(error, tick);
            self.reset_backlog(at);
        }
    }

    /// Permanently stops accepting on one listener, or on all if `only` is `None`.
    pub(super) fn stop_accepting(&mut self, only: Option<ListenerSlot>) {
        let cx = &mut self.cx;
        for at in cx.listeners.stop_accepting(only, &mut cx.conns.driver) {
            self.close_socket(at);
        }
    }

    /// Serves the connections left in the backlog, then closes the socket: closing it first would
    /// reset them.
    pub(super) fn close_socket(&mut self, at: usize) {
        while let Some(socket) = self.next_waiting(at) {
            self.accepted(at, socket);
        }
        let cx = &mut self.cx;
        cx.listeners.close_socket(at, &mut cx.conns.driver);
    }

    fn next_waiting(&self, at: usize) -> Option<OwnedFd> {
        self.cx.listeners.next_waiting(at, &self.cx.conns.driver)
    }

    /// Resets connections in a listener's backlog for which there are no descriptors.
    fn reset_backlog(&mut self, at: usize) {
        let Some(slot) = self.cx.listeners.for_socket(at) else {
            return;
        };
        let table = self.cx.pressure.table();
        if table.is_none_or(|table| table.overload.reject_at.is_none()) {
            return;
        }
        for _ in 0..RESET_MAX {
            self.cx.pressure.give_spare();
            let Some(socket) = self.next_waiting(at) else {
                break;
            };
            // This connection has the spare descriptor, so only the next one can be served.
            let client = self.cx.conns.driver.peer_address(socket.as_fd());
            let is_room_made = self.cx.pressure.displace_for(client);
            self.reject(slot, socket);
            if is_room_made {
                break;
            }
        }
        self.cx.pressure.take_spare(&self.cx.conns.driver);
    }
}

/// Reports whether a new connection is reset, because it cannot get a response.
fn is_reset(listener: &Listener, admission: Admission) -> bool {
    match admission {
        Admission::Admitted => false,
        Admission::Responded => listener.config.protocol.is_relayed() || listener.tls.is_some(),
        Admission::Reset => true,
    }
}
