//! Closes idle connections when the node is close to its limits.

use rustix::io::Errno;
use weir_base::fault::Fault;
use weir_base::limits::EVICTED_MAX;
use weir_base::slab::Key;
use weir_base::time::ticks::ticks;
use weir_runtime::driver::Driver;
use weir_telemetry::overload::Shed;

use crate::context::WorkerContext;
use crate::listeners::Listeners;
use crate::listeners::pressure::{IdleConnection, IdleKind};
use crate::tcp::{Origin, Relays};
use crate::transport::quic::QuicRole;
use crate::transport::{Connections, Role};
use crate::upstreams::placement::PinnedTable;

impl IdleConnection {
    /// Returns an idle connection with the time since which it has been idle, derived from its
    /// deadline.
    fn for_connection<D: Driver>(
        conns: &Connections<D>,
        listeners: &Listeners,
        relays: &Relays,
        key: Key,
    ) -> Option<IdleConnection> {
        let deadline = conns.idle_deadline(key)?;
        let (kind, idle_since) = match conns.role(key)? {
            Role::Client(client) if client.is_evictable() => {
                let timeouts = listeners.timeouts(client.listener)?;
                let timeout = client.silence_max(&timeouts);
                (IdleKind::Client, deadline.saturating_sub(timeout.ticks()))
            }
            Role::Http2(session) if session.stream_count() == 0 => match session.listener() {
                None => (IdleKind::Upstream, deadline.min(conns.clock.now.tick)),
                Some(_) => {
                    let idle = session.idle_timeout().ticks();
                    (IdleKind::Client, deadline.saturating_sub(idle))
                }
            },
            Role::Quic(QuicRole::Session(session)) => (IdleKind::Client, session.idle_since()),
            Role::Relay(side) if side.is_client => {
                let relay = relays.at(side.relay)?;
                if matches!(relay.origin, Origin::Tunnel(_) | Origin::Queued(_)) {
                    return None;
                }
                (IdleKind::Relay, deadline.saturating_sub(relay.idle()))
            }
            // Pooled connections are compared only with each other, so their deadlines suffice.
            Role::Upstream(upstream) if upstream.exchange.is_none() => {
                (IdleKind::Upstream, deadline.min(conns.clock.now.tick))
            }
            _ => return None,
        };
        Some(IdleConnection {
            kind,
            idle_since,
            deadline,
            key,
        })
    }

    /// Closes the connection; returns the number of descriptors that become free.
    fn close<D: Driver>(self, cx: &mut WorkerContext<D>, relays: &mut Relays) -> usize {
        match (self.kind, cx.conns.role(self.key)) {
            (IdleKind::Client, _) => {
                cx.pressure.count_shed(Shed::ClosedClient);
                cx.close_client(self.key, Some(Fault::Overload));
                1
            }
            (IdleKind::Relay, Some(Role::Relay(side))) => {
                let relay = side.relay;
                cx.pressure.count_shed(Shed::ClosedRelay);
                relays.reset(cx, relay, Fault::Overload);
                2
            }
            (IdleKind::Upstream, role) => {
                let is_shared = matches!(role, Some(Role::Http2(_)));
                cx.pressure.count_shed(Shed::ClosedUpstream);
                if is_shared {
                    cx.close_http2(self.key, Errno::CONNRESET);
                } else {
                    cx.upstreams.close(&mut cx.conns, self.key);
                }
                1
            }
            (IdleKind::Relay, _) => 0,
        }
    }
}

/// Checks how close the node is to its limits, and closes idle connections if necessary.
pub(super) fn relieve_pressure<D: Driver>(cx: &mut WorkerContext<D>, relays: &mut Relays) {
    let Some(table) = cx.pressure.table().map(PinnedTable::clone) else {
        return;
    };
    if cx.listeners.is_draining() {
        return;
    }
    let tick = cx.conns.clock.now.tick;
    let conns = cx.conns.len();
    cx.pressure.check(&table, tick, conns);
    // Other workers, or the kernel, may have taken memory since this worker got its allowance.
    if let Some(level) = cx.pressure.memory_level(&table) {
        let is_due = cx.pressure.reclaim.is_due(level);
        let allowance = if is_due { 0 } else { level.allowance() };
        cx.conns.driver.buffers().limit_allowance(allowance);
    }
    cx.conns
        .streams
        .limit_windows(cx.pressure.ends_keep_alive());
    cx.conns.store.is_overloaded = cx.pressure.ends_keep_alive();
    if cx.pressure.eviction.is_needed() {
        evict(cx, relays);
    }
}

/// Closes some of the connections that have been idle for `idle_min`, the longest idle first, or
/// continues the search for them.
#[cold]
pub(super) fn evict<D: Driver>(cx: &mut WorkerContext<D>, relays: &mut Relays) {
    let Some(table) = cx.pressure.table().map(PinnedTable::clone) else {
        return;
    };
    let tick = cx.conns.clock.now.tick;
    let latest = tick.saturating_sub(ticks(table.overload.idle_min) - 1);
    let mut may_search = true;
    let mut freed = 0;
    for _ in 0..EVICTED_MAX {
        let eviction = &mut cx.pressure.eviction;
        if !eviction.is_needed() {
            break;
        }
        let find = |key| IdleConnection::for_connection(&cx.conns, &cx.listeners, relays, key);
        if let Some(idle) = eviction.next_idle() {
            if find(idle.key).is_some_and(|now| now.deadline == idle.deadline) {
                let descriptors = idle.close(cx, relays);
                cx.pressure.eviction.freed(descriptors);
                freed += descriptors;
            }
        } else if std::mem::take(&mut may_search) {
            eviction.search(&cx.conns, |key| {
                find(key).filter(|idle| idle.idle_since <= latest)
            });
        } else {
            break;
        }
    }
    if freed > 0 {
        cx.conns.driver.catch_up();
        let conns = cx.conns.len();
        cx.pressure.freed(&table, tick, freed, conns);
    }
}
