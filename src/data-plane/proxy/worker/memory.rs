//! Keeps clients from filling the memory of the node.
//!
//! A worker measures the memory whenever it has used its allowance, which is a part of what was
//! free at the last measurement. So no burst is too fast to be noticed. Close to the limit it frees
//! what it can spare, and then aborts what [`MemoryLevel::select`] returns.
//!
//! The sizes of connections are only estimates. They decide the order, and the next measurement
//! corrects the amount.

use std::net::SocketAddr;

use weir_balance::admission::holders::{HeldResource, holder_number};
use weir_balance::admission::memory_reserve::MemoryLevel;
use weir_base::cold::unlikely;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::data_plane::DataPlane;
use super::reclaim::reset_client;
use crate::context::WorkerContext;
use crate::tcp::Origin;
use crate::transport::{Role, SOCKET_BYTES};

/// Something that a client can lose.
#[derive(Clone, Copy)]
enum Abortable {
    /// Its connection or stream, and the one to the backend that serves it.
    Connection { client: Key, upstream: Option<Key> },
    /// A connection in the endpoint of a UDP socket.
    Quic { socket: Key, connection: Key },
}

/// An [`Abortable`] with its size and the address of its client.
type ClientHolding = HeldResource<(Abortable, Option<SocketAddr>)>;

/// Checks the memory of the node if the worker has used its allowance.
#[inline(always)]
pub(super) fn check_when_due<D: Driver>(plane: &mut DataPlane<D>) {
    while unlikely(plane.cx.conns.driver.buffers().is_allowance_used()) {
        check(plane);
    }
}

#[cold]
fn check<D: Driver>(plane: &mut DataPlane<D>) {
    let mut level = measure(&mut plane.cx);
    if level.is_some_and(|level| plane.cx.pressure.reclaim.is_due(level)) {
        level = reclaim(plane);
    }
    let buffers = plane.cx.conns.driver.buffers();
    buffers.renew_allowance(level.map(MemoryLevel::allowance));
    let store = &mut plane.cx.conns.store;
    store.set_free_memory(level.map(MemoryLevel::free_per_worker));
    for (key, input) in plane.cx.conns.take_postponed_frames() {
        let step = plane.cx.conns.receive_frames(key, &input);
        plane.cx.http2_step(key, step);
    }
}

/// Frees memory, and returns the level afterwards.
fn reclaim<D: Driver>(plane: &mut DataPlane<D>) -> Option<MemoryLevel> {
    let mut level = release_unused(&mut plane.cx)?;
    if abort_largest(plane, level) {
        level = release_unused(&mut plane.cx)?;
    }
    plane.cx.pressure.reclaim.reclaimed(level);
    Some(level)
}

/// Returns unused memory to the kernel, and measures what remains.
fn release_unused<D: Driver>(cx: &mut WorkerContext<D>) -> Option<MemoryLevel> {
    cx.conns.driver.buffers().clear();
    weir_runtime::process::memory::trim();
    measure(cx)
}

fn measure<D: Driver>(cx: &mut WorkerContext<D>) -> Option<MemoryLevel> {
    let tick = cx.conns.clock.now.tick;
    cx.pressure.measure(tick, cx.conns.len())
}

/// Aborts as many requests and connections as `level` demands; returns whether there were any.
pub(crate) fn abort_largest<D: Driver>(plane: &mut DataPlane<D>, level: MemoryLevel) -> bool {
    let keys = plane.cx.conns.keys_from(0);
    let mut holdings: Vec<_> = keys.filter_map(|key| weigh(plane, key, level)).collect();
    for socket in plane.cx.conns.quic.keys().to_vec() {
        plane.cx.conns.quic.with_endpoint(socket, |endpoint| {
            endpoint.visit_memory(|connection, client, bytes| {
                holdings.push(Abortable::Quic { socket, connection }.held_by(Some(client), bytes));
            });
        });
    }
    let selected = level.select(holdings);
    let Some(&(_, largest)) = selected.first() else {
        return false;
    };
    let tick = plane.cx.conns.clock.now.tick;
    plane
        .cx
        .pressure
        .aborted("memory", selected.len(), largest, tick);
    for (holding, _) in selected {
        holding.abort(plane);
    }
    plane.cx.conns.driver.catch_up();
    true
}

/// Returns what is held for the connection of a client; `None` if that is nothing, or it is not a
/// client's.
fn weigh<D: Driver>(
    plane: &DataPlane<D>,
    client: Key,
    level: MemoryLevel,
) -> Option<ClientHolding> {
    let conns = &plane.cx.conns;
    let mut bytes = 0;
    let mut upstream = None;
    let mut address = None;
    match conns.find_role(client)? {
        Role::Client(state) => {
            if let Some(exchange) = state.exchange.and_then(|id| plane.http.exchange(id)) {
                upstream = exchange.upstream();
                bytes = exchange.held_bytes() + upstream.map_or(0, |_| SOCKET_BYTES);
                address = exchange.info().named_client;
            } else if state.is_stream {
                // It is about to grow. And its memory is free at once, whereas that of a request
                // on its way to a backend waits for the kernel. So it must weigh more.
                bytes = BUFFER_BYTES;
            }
        }
        Role::Relay(side) if side.is_client => {
            let relay = plane.relays.find(side.relay)?;
            upstream = relay.placement.upstream();
            bytes = match &relay.origin {
                Origin::Queued(queued) => queued.first.held_bytes(),
                Origin::Unrouted(first) => first.held_bytes(),
                Origin::Replying(_) | Origin::Tcp(_) | Origin::Tunnel(_) => 0,
            };
        }
        Role::Http2(session) if session.listener().is_some() => {}
        Role::ProxyHeader(_) => {}
        Role::Cancel(_)
        | Role::Udp
        | Role::Http2(_)
        | Role::Quic(_)
        | Role::Relay(_)
        | Role::Upstream(_) => {
            return None;
        }
    }
    for key in std::iter::once(client).chain(upstream) {
        bytes += conns.held_bytes(key);
        if level.is_critical() {
            bytes += conns.idle_bytes(key);
        }
        if plane.cx.pressure.counts_sockets(level) {
            bytes += conns.kernel_bytes(key);
        }
    }
    if bytes == 0 {
        return None;
    }
    let address = address.or_else(|| conns.address(client));
    Some(Abortable::Connection { client, upstream }.held_by(address, bytes))
}

impl Abortable {
    fn held_by(self, address: Option<SocketAddr>, bytes: usize) -> ClientHolding {
        HeldResource {
            id: (self, address),
            client: holder_number(address),
            amount: bytes as u64,
            // There is no time to find out.
            is_stalled: false,
        }
    }

    fn abort<D: Driver>(self, plane: &mut DataPlane<D>) {
        match self {
            Abortable::Connection { client, upstream } => reset_client(plane, client, upstream),
            Abortable::Quic { socket, connection } => {
                plane
                    .cx
                    .conns
                    .quic
                    .with_endpoint(socket, |endpoint| endpoint.abort(connection));
            }
        }
    }
}
