//! Takes connections, descriptors and the space for bodies back from the clients that hold them.
//!
//! While one of these is scarce, the worker surveys its connections once a second, and offers what
//! has been held for longer than [`GRACE`]. It ends a request or connection only to pay for what
//! was granted to another client (`balance/admission/shortage.rs`). So requests keep no accounts,
//! and lose nothing while no other needs it.
//!
//! Only what has stalled is reset. Rejected: also resetting the working connections of the largest
//! client, which may be a NAT router or a balancer. Any stranger could then end them one by one.

use std::net::SocketAddr;

use weir_balance::admission::holders::{HeldResource, Holders, holder_number};
use weir_balance::admission::shortage::Reclaimer;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::limits::EVICTED_MAX;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_telemetry::overload::Resource;

use super::data_plane::DataPlane;
use super::stalls::{GRACE, is_search_stalled, is_unread, is_upload_stalled, since};
use crate::context::WorkerContext;
use crate::listeners::pressure::{CLIENT_SOCKETS, HOUSEKEEPING_TICKS, LOOK_TICKS};
use crate::transport::spool::space::{SpaceKind, SpaceUsage};
use crate::transport::{ConnectionWalk, ExchangeId, Role};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reclaimable {
    Sockets,
    Space(SpaceKind),
}

const RECLAIMABLES: [Reclaimable; 3] = [
    Reclaimable::Sockets,
    Reclaimable::Space(SpaceKind::Memory),
    Reclaimable::Space(SpaceKind::Files),
];

/// The search for the holders of what is scarce.
#[derive(Default)]
pub(super) struct HolderSurvey {
    walk: ConnectionWalk,
    /// The tick from which the next walk may begin.
    due: u64,
    /// The holders that the current walk has found.
    found: Vec<(Reclaimable, Holders<Key>)>,
    /// True if the last walk has offered anything.
    has_offered: bool,
}

/// A request or connection of a client that has lasted longer than [`GRACE`].
struct LongUse {
    key: Key,
    /// The client, if a trusted proxy has named it.
    named: Option<SocketAddr>,
    upstream: Option<Key>,
    /// The space that can be taken from it.
    space: Option<SpaceUsage>,
    /// Its exchange, if that space is for a request body that has yet to get a backend.
    buffering: Option<ExchangeId>,
    is_stalled: bool,
}

impl HolderSurvey {
    #[inline]
    pub(super) fn is_running(&self) -> bool {
        !self.walk.is_over()
    }

    /// Does a bounded part of the work that is due.
    #[inline]
    pub(super) fn run<D: Driver>(&mut self, plane: &mut DataPlane<D>) {
        if unlikely(plane.cx.conns.clock.now.tick >= self.due) {
            self.step(plane);
        }
        if unlikely(self.has_offered) {
            pay_debts(plane);
        }
    }

    #[cold]
    fn step<D: Driver>(&mut self, plane: &mut DataPlane<D>) {
        let tick = plane.cx.conns.clock.now.tick;
        if !self.is_running() {
            self.begin(&mut plane.cx);
            if self.found.is_empty() {
                self.due = tick + LOOK_TICKS;
                return;
            }
        }
        for key in self.walk.step(&plane.cx.conns) {
            if let Some(held) = LongUse::find(plane, key) {
                for (resource, holders) in &mut self.found {
                    holders.extend(held.holding(&plane.cx, *resource));
                }
            }
        }
        if !self.is_running() {
            self.due = tick + HOUSEKEEPING_TICKS;
            self.has_offered = true;
            for (resource, holders) in self.found.drain(..) {
                resource.reclaimer(&mut plane.cx).offer(holders);
            }
        }
    }

    /// Begins a walk if anything is scarce, and withdraws the offers for the rest.
    fn begin<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        for resource in RECLAIMABLES {
            if resource.is_scarce(cx) {
                self.found.push((resource, Holders::new(0)));
                self.walk = ConnectionWalk::start();
            } else if self.has_offered {
                resource.reclaimer(cx).offer(Holders::new(0));
            }
        }
        self.has_offered &= self.is_running();
    }
}

impl Reclaimable {
    fn is_scarce<D: Driver>(self, cx: &WorkerContext<D>) -> bool {
        match self {
            Reclaimable::Sockets => cx.pressure.scarce_sockets().is_some(),
            Reclaimable::Space(kind) => cx.conns.store.is_scarce(kind),
        }
    }

    fn reclaimer<D>(self, cx: &mut WorkerContext<D>) -> &mut Reclaimer {
        match self {
            Reclaimable::Sockets => &mut cx.pressure.sockets,
            Reclaimable::Space(kind) => cx.conns.store.reclaimer(kind),
        }
    }
}

impl LongUse {
    fn find<D: Driver>(plane: &DataPlane<D>, key: Key) -> Option<LongUse> {
        let conns = &plane.cx.conns;
        let is_long = |began_micros| since(conns, began_micros) > GRACE;
        let bare = LongUse {
            key,
            named: None,
            upstream: None,
            space: None,
            buffering: None,
            is_stalled: false,
        };
        match conns.find_role(key)? {
            Role::Client(client) => {
                if let Some(id) = client.exchange {
                    let exchange = plane.http.exchange(id)?;
                    if exchange.is_detached() || !is_long(exchange.summary().times.started) {
                        return None;
                    }
                    let buffering = exchange.is_buffering().then_some(id);
                    let is_stalled = is_upload_stalled(conns, exchange) || is_unread(conns, key);
                    let space = match buffering.and(exchange.request().buffered()) {
                        Some(request) => request.usage(),
                        None if is_stalled => conns.backlog_usage(key),
                        None => None,
                    };
                    return Some(LongUse {
                        named: exchange.info().named_client,
                        upstream: exchange.upstream(),
                        space,
                        buffering,
                        is_stalled,
                        ..bare
                    });
                }
                if !client.has_routed_request() {
                    return bare.if_unread(plane);
                }
                let scan = client.scan.as_ref()?;
                let is_searched = client.waits_for_authentication().is_none();
                (is_searched && is_long(client.began_micros?.get())).then(|| LongUse {
                    space: Some(scan.usage()),
                    is_stalled: is_search_stalled(conns, client),
                    ..bare
                })
            }
            Role::Relay(side) if side.is_client => {
                let relay = plane.relays.find(side.relay)?;
                is_long(relay.started.micros()).then(|| LongUse {
                    named: relay.origin.named_client(),
                    upstream: relay.placement.upstream(),
                    is_stalled: is_unread(conns, key),
                    ..bare
                })
            }
            Role::Http2(session) if session.listener().is_some() && session.stream_count() == 0 => {
                bare.if_unread(plane)
            }
            _ => None,
        }
    }

    /// Counts a connection without a request if unsent bytes keep it from being closed as idle.
    fn if_unread<D: Driver>(self, plane: &DataPlane<D>) -> Option<LongUse> {
        let conns = &plane.cx.conns;
        (conns.is_established(self.key) && is_unread(conns, self.key)).then_some(LongUse {
            is_stalled: true,
            ..self
        })
    }

    fn address<D: Driver>(&self, cx: &WorkerContext<D>) -> Option<SocketAddr> {
        self.named.or_else(|| cx.conns.address(self.key))
    }

    fn holding<D: Driver>(
        &self,
        cx: &WorkerContext<D>,
        resource: Reclaimable,
    ) -> Option<HeldResource<Key>> {
        match resource {
            Reclaimable::Sockets => self.is_stalled.then(|| HeldResource {
                id: self.key,
                client: holder_number(self.address(cx)),
                amount: 1,
                is_stalled: true,
            }),
            Reclaimable::Space(kind) => {
                let store = &cx.conns.store;
                store.holding(kind, self.key, self.space?, self.is_stalled)
            }
        }
    }

    /// Ends it for its sockets, and returns how many that frees.
    fn free_sockets<D: Driver>(&self, plane: &mut DataPlane<D>) -> u64 {
        let conns = &plane.cx.conns;
        let parent = conns.parent(self.key);
        let frees_descriptor = plane.cx.pressure.scarce_sockets() == Some(Resource::Descriptors)
            && self.upstream.is_some_and(|key| conns.parent(key).is_none());
        let is_last = parent
            .and_then(|parent| conns.find_role(parent))
            .is_some_and(|role| role.stream_count() == 1);
        self.abort(plane, "the room for connections");
        match parent {
            None => {}
            Some(parent) if is_last => reset_client(plane, parent, None),
            // Its other streams may be in use.
            Some(_) => return u64::from(frees_descriptor),
        }
        CLIENT_SOCKETS
    }

    fn free_space<D: Driver>(&self, plane: &mut DataPlane<D>) {
        if self.is_stalled {
            self.abort(plane, "[buffer]");
        } else if let Some(id) = self.buffering {
            plane.http.stop_buffering(&mut plane.cx, id);
        } else {
            plane.http.stop_searching(&mut plane.cx, self.key);
        }
    }

    fn abort<D: Driver>(&self, plane: &mut DataPlane<D>, resource: &str) {
        let cx = &mut plane.cx;
        let address = self.address(cx);
        cx.pressure
            .aborted(resource, 1, address, cx.conns.clock.now.tick);
        reset_client(plane, self.key, self.upstream);
    }
}

/// Takes back what was granted to clients, as far as this worker has the largest holders.
#[cold]
pub(super) fn pay_debts<D: Driver>(plane: &mut DataPlane<D>) {
    for resource in RECLAIMABLES {
        for _ in 0..EVICTED_MAX {
            let Some(offered) = resource.reclaimer(&mut plane.cx).next_due() else {
                break;
            };
            // It may have ended or moved on since the survey.
            if let Some(held) = LongUse::find(plane, offered.id)
                && let Some(holding) = held.holding(&plane.cx, resource)
                && (holding.is_stalled || !offered.is_stalled)
            {
                let freed = if resource == Reclaimable::Sockets {
                    held.free_sockets(plane)
                } else {
                    held.free_space(plane);
                    holding.amount
                };
                resource.reclaimer(&mut plane.cx).repay(freed);
            }
        }
    }
}

/// Ends the connection or stream of a client at once, with the one to the backend that serves it.
pub(super) fn reset_client<D: Driver>(
    plane: &mut DataPlane<D>,
    client: Key,
    upstream: Option<Key>,
) {
    let conns = &mut plane.cx.conns;
    // Only a reset makes the kernel drop what it has yet to send.
    for key in std::iter::once(client).chain(upstream) {
        if conns.find_role(key).is_some() {
            conns.reset_on_close(key);
        }
    }
    plane.abort(client, Fault::Overload);
    plane.cx.conns.discard_input(client);
}
