//! Stable slots: the numbers of listeners, groups and backends, and their counters.
//!
//! A slot is assigned when an identity first appears and stays with it across epochs, so counters,
//! pools and cursors survive every configuration change, even one that removes an object and adds
//! it again. The identity contains what must be equal for the old state to be valid: name and
//! address for a listener (another address is another socket); the name for a group, with the
//! required labels for a subset of a group; group, id and resolved address for a backend, so that a
//! new weight, state, label or policy does not affect its counters.
//!
//! A slot that is not live keeps its number and counters until [`Registry::release`] confirms that
//! no worker can refer to it any more; only then may another identity get it, with new counters. If
//! `release` is never called, slots are never reused, and each address a DNS name ever had takes
//! memory.

mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::HashMap;
use weir_balance::admission::client_limits::ClientLimits;
use weir_balance::backends::availability::{AvailabilityBoard, BackendAvailability, GroupStanding};
use weir_balance::backends::breaker::Overflows;
use weir_balance::backends::latency::{GroupNorm, Norms};
use weir_balance::backends::limit::LimitCounter;
use weir_balance::backends::load::{BackendLoad, LoadBoard};
use weir_balance::backends::policy::{Policy, PolicySettings};
use weir_balance::backends::queue::WaitQueue;
use weir_balance::route::site::{RouteAccount, Site};
use weir_balance::table::{Backend, Group};
use weir_base::address::Address;
use weir_base::epoch::Epoch;
use weir_base::id::{BackendSlot, GroupSlot, ListenerSlot, RouteSerial};
use weir_hashing::PlacementCache;
use weir_telemetry::stats::{BackendStats, HandoverStats, ListenerStats, PerWorker};

use self::slots::SlotMap;
use super::compile::Compiled;

/// Maximum number of removed backends that keep their slots because connections still use an old
/// table. While this maximum is exceeded, no newly discovered addresses are used. Each of these
/// backends takes a kilobyte for every worker.
pub(crate) const FORMER_BACKENDS_MAX: usize = 16_384;

/// Number of removed backends that keep their counters although nothing needs them, in case they
/// return; or as many as there are in the current table, if that is more.
const REMEMBERED_BACKENDS_MAX: usize = 1024;

/// The same maximum for each backend in the current table; the larger of the two applies. A large
/// group may be replaced several times in the life of a connection.
const FORMER_PER_LIVE_MAX: usize = 4;

/// The identity of a listener: its name and address.
type ListenerIdentity = (Arc<str>, Address);

/// The identity of a backend: its group, id and address.
type BackendIdentity = (Arc<str>, Arc<str>, Address);

/// The identity of a group: its name, and the required labels if it is a subset.
type GroupIdentity = (Arc<str>, Arc<[Arc<str>]>);

/// The identity of a route: its site, and its name, which is empty for requests that match none of
/// the site's routes. Requests that belong to no site have no site, and the name of the listener.
type RouteIdentity = (Arc<str>, Arc<str>);

/// All slots of a node. A clone shares the counters and all unchanged entries, so a plan can be
/// tried on a clone and discarded.
#[derive(Clone)]
pub struct Registry {
    workers: usize,
    epoch: Epoch,
    /// The epoch of the plan before.
    last: Epoch,
    /// What the newest table was compiled from and to.
    pub(super) compiled: Compiled,
    listeners: SlotMap<ListenerIdentity, ListenerState>,
    routes: SlotMap<RouteIdentity, RouteAccount>,
    /// The serial number of the newest route.
    last_route: RouteSerial,
    groups: SlotMap<GroupIdentity, GroupState>,
    backends: SlotMap<BackendIdentity, RegisteredBackend>,
    group_loads: LoadBoard,
    backend_loads: LoadBoard,
    standings: AvailabilityBoard,
    norms: Norms,
    /// The hash tables of policies and sticky sessions.
    pub(super) placements: PlacementCache,
    /// Counters of shard rules in handover, by rule and start of the handover.
    handovers: BTreeMap<(Arc<str>, Duration), PerWorker<HandoverStats>>,
    /// What clients have used up of their limits.
    pub(super) client_limits: Arc<ClientLimits>,
    /// The last known addresses of each name, by host and port.
    pub(super) known: HashMap<(Arc<str>, u16), Vec<SocketAddr>>,
}

/// The state of a backend that survives epochs.
#[derive(Clone)]
pub(super) struct RegisteredBackend {
    pub(super) stats: PerWorker<BackendStats>,
    pub(super) load: BackendLoad,
    pub(super) gate: Arc<LimitCounter>,
    pub(super) standing: BackendAvailability,
}

#[derive(Clone)]
pub(super) struct GroupState {
    /// Requests in flight at the group's backends.
    pub(super) load: BackendLoad,
    /// The usual latency of the group.
    pub(super) norm: GroupNorm,
    pub(super) waiting: WaitQueue,
    pub(super) standing: GroupStanding,
    /// The permits of the group's circuit breaker.
    pub(super) gate: Arc<LimitCounter>,
    pub(super) overflows: Arc<Overflows>,
}

#[derive(Clone)]
pub(super) struct ListenerState {
    pub(super) stats: PerWorker<ListenerStats>,
    /// The permits for connections from clients.
    pub(super) gate: Arc<LimitCounter>,
    pub(super) backlog: u32,
}

/// A listener, for metrics and the admin API.
#[derive(Clone)]
pub struct ListenerEntry {
    pub slot: ListenerSlot,
    pub name: Arc<str>,
    /// The current or last address.
    pub address: Address,
    pub stats: PerWorker<ListenerStats>,
    /// Whether the listener is part of the last plan.
    pub live: bool,
}

/// A route, for metrics.
#[derive(Clone)]
pub struct RouteEntry {
    pub site: Arc<str>,
    /// Empty for requests that matched no route. Without a site, the name of the listener.
    pub name: Arc<str>,
    pub account: RouteAccount,
}

/// A group, for metrics and the admin API.
#[derive(Clone, Debug)]
pub struct GroupEntry {
    pub slot: GroupSlot,
    pub name: Arc<str>,
    /// The labels that define the subset, if this is a subset of a group.
    pub required: Arc<[Arc<str>]>,
    /// The current state of the whole group.
    pub standing: GroupStanding,
    /// Whether the group is part of the last plan.
    pub live: bool,
}

/// A backend, for metrics and the admin API.
#[derive(Clone)]
pub struct BackendEntry {
    pub slot: BackendSlot,
    pub group: Arc<str>,
    /// Id of the backend, unique in its group.
    pub id: Arc<str>,
    /// The current or last address.
    pub address: Address,
    /// Requests in flight at the backend.
    pub load: BackendLoad,
    pub stats: PerWorker<BackendStats>,
    /// The current availability of the backend according to this node.
    pub standing: BackendAvailability,
    /// Whether the backend is part of the last plan.
    pub live: bool,
}

impl BackendEntry {
    /// Reports whether any worker has tried to connect to the backend.
    #[must_use]
    pub fn had_traffic(&self) -> bool {
        let mut workers = self.stats.iter();
        workers.any(|worker| worker.connects.read() + worker.connect_failures.read() > 0)
    }
}

impl Registry {
    /// Creates an empty registry with counters for `workers` workers.
    #[must_use]
    pub fn new(workers: usize) -> Self {
        Registry {
            workers,
            epoch: Epoch::default(),
            last: Epoch::default(),
            compiled: Compiled::default(),
            listeners: SlotMap::default(),
            routes: SlotMap::default(),
            last_route: RouteSerial(0),
            groups: SlotMap::default(),
            backends: SlotMap::default(),
            group_loads: LoadBoard::new(workers),
            backend_loads: LoadBoard::new(workers),
            standings: AvailabilityBoard::default(),
            norms: Norms::new(workers),
            placements: PlacementCache::default(),
            handovers: BTreeMap::new(),
            client_limits: Arc::new(ClientLimits::new(0)),
            known: HashMap::new(),
        }
    }

    /// Seeds the hashes in the limits of clients with a number that clients do not know.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> Self {
        Registry {
            client_limits: Arc::new(ClientLimits::new(seed)),
            ..self
        }
    }

    /// Drops the counters of handovers that are not in `windows`.
    pub(super) fn keep_handovers(&mut self, windows: &BTreeSet<(Arc<str>, Duration)>) {
        self.handovers.retain(|window, _| windows.contains(window));
    }

    /// Returns the counters of a rule for the handover that began at `since`.
    pub(super) fn handover(
        &mut self,
        rule: &Arc<str>,
        since: Duration,
    ) -> PerWorker<HandoverStats> {
        let workers = self.workers;
        let window = (Arc::clone(rule), since);
        let known = self.handovers.entry(window);
        known.or_insert_with(|| PerWorker::new(workers)).clone()
    }

    /// Returns the number of workers that have counters.
    #[must_use]
    pub fn workers(&self) -> usize {
        self.workers
    }

    /// Returns every listener that has a slot.
    pub fn listeners(&self) -> impl Iterator<Item = ListenerEntry> + '_ {
        self.listeners
            .iter()
            .map(|(slot, entry, live)| ListenerEntry {
                slot: ListenerSlot(slot),
                name: Arc::clone(&entry.identity.0),
                address: entry.identity.1.clone(),
                stats: entry.state.stats.clone(),
                live,
            })
    }

    /// Returns every route that has counters.
    pub fn routes(&self) -> impl Iterator<Item = RouteEntry> + '_ {
        self.routes.iter().map(|(_, entry, _)| RouteEntry {
            site: Arc::clone(&entry.identity.0),
            name: Arc::clone(&entry.identity.1),
            account: entry.state.clone(),
        })
    }

    /// Returns every group that has a slot.
    pub fn groups(&self) -> impl Iterator<Item = GroupEntry> + '_ {
        self.groups.iter().map(|(slot, entry, live)| GroupEntry {
            slot: GroupSlot(slot),
            name: Arc::clone(&entry.identity.0),
            required: Arc::clone(&entry.identity.1),
            standing: entry.state.standing.clone(),
            live,
        })
    }

    /// Returns every backend that has a slot.
    pub fn backends(&self) -> impl Iterator<Item = BackendEntry> + '_ {
        self.backends
            .iter()
            .map(|(slot, entry, live)| BackendEntry {
                slot: BackendSlot(slot),
                group: Arc::clone(&entry.identity.0),
                id: Arc::clone(&entry.identity.1),
                address: entry.identity.2.clone(),
                load: entry.state.load.clone(),
                stats: entry.state.stats.clone(),
                standing: entry.state.standing.clone(),
                live,
            })
    }

    /// Returns the memory of loads and slots of groups and backends, without their counters.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.group_loads.memory_bytes()
            + self.backend_loads.memory_bytes()
            + self.backend_loads.latencies().memory_bytes()
            + self.backend_loads.elsewhere().memory_bytes()
            + self.standings.memory_bytes()
            + self.norms.memory_bytes()
            + self.groups.memory_bytes()
            + self.backends.memory_bytes()
    }

    /// Frees every slot that is not live and is in no table still in use. The tables in use are all
    /// since `oldest`, and the older ones in `held` (sorted). Workers must have dropped all state
    /// (pools, cursors) of slots that their table no longer contains.
    pub fn release(&mut self, oldest: Epoch, held: &[Epoch]) {
        let oldest = oldest.min(self.epoch);
        self.listeners.release(oldest, held);
        self.routes.release(oldest, held);
        self.groups.release(oldest, held);
        self.backends.release(oldest, held);
    }

    /// Reports whether the slots of former backends have reached their maximum.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let (live, former) = self.backends.count();
        former > FORMER_BACKENDS_MAX.max(FORMER_PER_LIVE_MAX * live)
    }

    /// Reports whether there are so many former backends that those not in use should be forgotten.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        let (live, former) = self.backends.count();
        former > REMEMBERED_BACKENDS_MAX.max(live)
    }

    /// Begins a plan. Slots stay live until they are retired.
    pub(super) fn begin(&mut self, epoch: Epoch) {
        debug_assert!(
            epoch > self.epoch || self.groups.len() == 0,
            "epochs never fall, and each has one plan"
        );
        self.last = std::mem::replace(&mut self.epoch, epoch);
        self.placements.clean();
    }

    /// Retires the slots of a group, or of a subset of one, and of its backends. Those that the
    /// next table needs are claimed again.
    pub(super) fn retire_group(&mut self, group: &Group) {
        self.groups.retire(group.slot.0, self.last);
        for backend in &group.backends {
            self.backends.retire(backend.slot.0, self.last);
        }
    }

    /// Retires the counters of a site's routes. Those that the next table needs are claimed again.
    pub(super) fn retire_site(&mut self, site: &Site) {
        for route in &site.routes {
            self.retire_route(site.name(), &route.name);
        }
    }

    /// Retires the counters of a route, as [`claim_route`](Self::claim_route) names it.
    pub(super) fn retire_route(&mut self, site: &Arc<str>, name: &Arc<str>) {
        let identity = (Arc::clone(site), Arc::clone(name));
        self.routes.retire_named(&identity, self.last);
    }

    /// Retires the slot of a listener.
    pub(super) fn retire_listener(&mut self, slot: ListenerSlot) {
        self.listeners.retire(slot.0, self.last);
    }

    /// Returns the slot and counters of a listener. If the previous epoch had the listener, the
    /// returned backlog is that of its open sockets.
    pub(super) fn claim_listener(
        &mut self,
        name: &Arc<str>,
        address: Address,
        backlog: u32,
    ) -> (ListenerSlot, ListenerState) {
        // The limit on connections applies to all addresses of the listener together.
        let sibling = self
            .listeners
            .iter()
            .find(|(_, entry, _)| entry.identity.0 == *name);
        let gate = sibling.map_or_else(Arc::default, |(_, entry, _)| Arc::clone(&entry.state.gate));
        let identity = (Arc::clone(name), address);
        let workers = self.workers;
        let (slot, state) = self
            .listeners
            .claim(identity, self.epoch, |_| ListenerState {
                stats: PerWorker::new(workers),
                gate,
                backlog,
            });
        (ListenerSlot(slot), state.clone())
    }

    /// Returns the counters of a route; with an empty name, those of requests that match no route
    /// of the site.
    pub(super) fn claim_route(&mut self, site: &Arc<str>, name: &Arc<str>) -> RouteAccount {
        let identity = (Arc::clone(site), Arc::clone(name));
        let workers = self.workers;
        let last = &mut self.last_route;
        self.routes
            .claim(identity, self.epoch, |_| {
                last.0 += 1;
                RouteAccount {
                    serial: *last,
                    unplaced: PerWorker::new(workers),
                }
            })
            .1
            .clone()
    }

    /// Records the backlog with which the sockets of a listener are opened.
    pub(super) fn opened(&mut self, slot: ListenerSlot, backlog: u32) {
        self.listeners
            .change(slot.0, |state| state.backlog = backlog);
    }

    /// Returns the slot and the load of a group, or of its subset with these labels.
    pub(super) fn claim_group(
        &mut self,
        name: &Arc<str>,
        required: &Arc<[Arc<str>]>,
    ) -> (GroupSlot, GroupState) {
        let identity = (Arc::clone(name), Arc::clone(required));
        let loads = &mut self.group_loads;
        let norms = &mut self.norms;
        let workers = self.workers;
        let (slot, state) = self.groups.claim(identity, self.epoch, |slot| {
            let waiting = WaitQueue::default();
            GroupState {
                load: loads.claim(slot),
                norm: norms.claim(slot),
                gate: Arc::new(LimitCounter::of_group(&waiting)),
                waiting,
                standing: GroupStanding::new(workers),
                overflows: Arc::default(),
            }
        });
        (GroupSlot(slot), state.clone())
    }

    /// Creates a policy for these backends, once all backends are claimed.
    pub(super) fn make_policy(&mut self, settings: PolicySettings, backends: &[Backend]) -> Policy {
        let loads = &self.backend_loads;
        let standings = &self.standings;
        Policy::new(settings, backends, loads, standings, &mut self.placements)
    }

    /// Returns the slot and state of a backend; `queue` is that of its group.
    pub(super) fn claim_backend(
        &mut self,
        group: &Arc<str>,
        id: &Arc<str>,
        address: Address,
        queue: &WaitQueue,
    ) -> (BackendSlot, RegisteredBackend) {
        let identity = (Arc::clone(group), Arc::clone(id), address);
        let workers = self.workers;
        let loads = &mut self.backend_loads;
        let standings = &mut self.standings;
        let (slot, state) = self
            .backends
            .claim(identity, self.epoch, |slot| RegisteredBackend {
                stats: PerWorker::new(workers),
                load: loads.claim(slot),
                gate: Arc::new(LimitCounter::of_backend(queue)),
                standing: standings.claim(slot),
            });
        (BackendSlot(slot), state.clone())
    }

    /// Returns the slots of live listeners, in order.
    pub(super) fn live_listeners(&self) -> Vec<ListenerSlot> {
        let live = self.listeners.iter().filter(|(.., is_live)| *is_live);
        live.map(|(slot, ..)| ListenerSlot(slot)).collect()
    }

    /// Returns the number of listener, group and backend slots, free ones included.
    pub(super) fn lengths(&self) -> (u32, u32, u32) {
        (self.listeners.len(), self.groups.len(), self.backends.len())
    }
}
