//! Stable slots: the numbers of listeners, groups and backends, and their counters.
//!
//! A slot is assigned when an identity first appears and stays with it across epochs, so counters,
//! pools and cursors survive every configuration change, even one that removes an object and adds
//! it again. The identity contains what must be equal for the old state to be valid: the address
//! for a listener, because that is its socket; the name for a group, with the required labels for a
//! subset of a group; the slot of the group, id and resolved address for a backend, so that a new
//! weight, state, label or policy does not affect its counters. When an object is
//! [renamed](crate::renames), its slot passes to the new name.
//!
//! A slot that is not live keeps its number and counters until [`Registry::release`] confirms that
//! no worker can refer to it any more; only then may another identity get it, with new counters. If
//! `release` is never called, slots are never reused, and each address a DNS name ever had takes
//! memory.

mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use weir_balance::admission::client_limits::ClientLimits;
use weir_balance::admission::token::Issuers;
use weir_balance::backends::auto_limit::AutoLimit;
use weir_balance::backends::availability::{AvailabilityBoard, BackendAvailability, GroupStanding};
use weir_balance::backends::breaker::Overflows;
use weir_balance::backends::connection_settings::ConnectionSettings;
use weir_balance::backends::judgement::{GroupHistory, GroupNorm, Norms};
use weir_balance::backends::limit::LimitCounter;
use weir_balance::backends::load::{BackendLoad, LoadBoard};
use weir_balance::backends::policy::{Policy, PolicySettings};
use weir_balance::backends::prefix::PrefixState;
use weir_balance::backends::queue::WaitQueue;
use weir_balance::route::site::RouteAccount;
use weir_balance::table::{Backend, Group};
use weir_base::address::Address;
use weir_base::epoch::Epoch;
use weir_base::id::{BackendSlot, GroupSlot, ListenerSlot, RouteSerial};
use weir_config::{ListenerConfig, SocketFile};
use weir_hashing::PlacementCache;
use weir_telemetry::stats::{BackendStats, HandoverStats, ListenerStats, PerWorker};

use self::slots::SlotMap;
use super::compile::Compiled;

/// Maximum number of removed backends that keep their slots because connections still use an old
/// table. While this maximum is exceeded, no newly discovered addresses are used. Each of these
/// backends takes a kilobyte for every worker.
pub(crate) const PREVIOUS_BACKENDS_MAX: usize = 16_384;

/// Number of removed backends that keep their counters although nothing needs them, in case they
/// return; or as many as there are in the current table, if that is more.
const REMEMBERED_BACKENDS_MAX: usize = 1024;

/// The same maximum for each backend in the current table; the larger of the two applies. A large
/// group may be replaced several times in the life of a connection.
const PREVIOUS_PER_LIVE_MAX: usize = 4;

/// The identity of a listener: its address, and whether that is one of UDP. With port 0 the kernel
/// gives each listener another port, so the name is part of it.
type ListenerIdentity = (Address, bool, Option<Arc<str>>);

/// The identity of a backend: its group, id and address.
type BackendIdentity = (GroupSlot, Arc<str>, Address);

/// The identity of a group: its name, and the required labels if it is a subset.
type GroupIdentity = (Arc<str>, Arc<[Arc<str>]>);

/// The identity of a route: its site, and [`RouteName::identity`]. Requests that belong to no site
/// have no site, and the name of the listener.
type RouteIdentity = (Arc<str>, Arc<str>);

/// All slots of a node. A clone shares the counters and all unchanged entries, so a plan can be
/// tried on a clone and discarded.
#[derive(Clone)]
pub struct Registry {
    workers: usize,
    epoch: Epoch,
    /// The epoch of the plan before.
    last: Epoch,
    /// The input and output of the newest table's compilation.
    pub(super) compiled: Compiled,
    listeners: SlotMap<ListenerIdentity, ListenerState>,
    /// The permits for connections from clients, by the name of the listener.
    listener_gates: SlotMap<Arc<str>, Arc<LimitCounter>>,
    routes: SlotMap<RouteIdentity, RouteState>,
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
    /// Those of the group that was compiled last.
    connection_settings: Arc<ConnectionSettings>,
    /// Counters of shard rules in handover, by rule and start of the handover.
    handovers: BTreeMap<(Arc<str>, Duration), PerWorker<HandoverStats>>,
    /// The clients' usage of their limits.
    pub(super) client_limits: Arc<ClientLimits>,
    /// The keys that verify tokens.
    pub issuers: Arc<Issuers>,
    /// True if other nodes count the same rate limits.
    pub(super) is_in_cluster: bool,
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
    pub(super) history: GroupHistory,
    pub(super) waiting: WaitQueue,
    pub(super) standing: GroupStanding,
    /// The permits of the group's circuit breaker.
    pub(super) gate: Arc<LimitCounter>,
    pub(super) overflows: Arc<Overflows>,
    pub(super) auto_limit: Arc<AutoLimit>,
    /// The names before its last renames, newest first, which sticky cookies may still have.
    previous_names: Vec<Arc<str>>,
    /// Created when the group first has the policy `prefix`.
    prefixes: Arc<OnceLock<Arc<PrefixState>>>,
}

/// Maximum number of previous names of a group. Each costs a signature for each backend.
const PREVIOUS_NAMES_MAX: usize = 3;

impl GroupState {
    fn add_previous_name(&mut self, name: &Arc<str>) {
        self.previous_names.retain(|known| known != name);
        self.previous_names.insert(0, Arc::clone(name));
        self.previous_names.truncate(PREVIOUS_NAMES_MAX);
    }

    pub(super) fn prefixes(&self, workers: usize) -> Arc<PrefixState> {
        Arc::clone(
            self.prefixes
                .get_or_init(|| Arc::new(PrefixState::new(workers))),
        )
    }
}

#[derive(Clone)]
pub(super) struct ListenerState {
    name: Arc<str>,
    pub(super) stats: PerWorker<ListenerStats>,
    pub(super) backlog: u32,
    /// The permissions with which the file of a unix socket was created.
    pub(super) file: SocketFile,
}

#[derive(Clone)]
struct RouteState {
    name: Arc<str>,
    account: RouteAccount,
}

/// The name of a route. By default it is empty, for requests that match no route of their site.
#[derive(Clone, Default)]
pub(super) struct RouteName {
    /// The name in logs and metrics.
    pub(super) shown: Arc<str>,
    /// The key for its limits and counters. It equals `shown`, unless the route is named by its
    /// position.
    pub(super) identity: Arc<str>,
}

impl RouteName {
    pub(super) fn configured(name: Arc<str>) -> RouteName {
        RouteName {
            shown: Arc::clone(&name),
            identity: name,
        }
    }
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
            listener_gates: SlotMap::default(),
            routes: SlotMap::default(),
            last_route: RouteSerial(0),
            groups: SlotMap::default(),
            backends: SlotMap::default(),
            group_loads: LoadBoard::new(workers),
            backend_loads: LoadBoard::new(workers),
            standings: AvailabilityBoard::default(),
            norms: Norms::new(workers),
            placements: PlacementCache::default(),
            connection_settings: Arc::default(),
            handovers: BTreeMap::new(),
            client_limits: Arc::new(ClientLimits::new(0)),
            issuers: Arc::default(),
            is_in_cluster: false,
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

    #[must_use]
    pub fn client_seed(&self) -> u64 {
        self.client_limits.seed()
    }

    /// Drops the counters of handovers that are not in `windows`.
    pub(super) fn keep_handovers(&mut self, windows: &BTreeSet<(Arc<str>, Duration)>) {
        self.handovers.retain(|window, _| windows.contains(window));
    }

    /// Returns the counters of a rule for the handover that began at `since`.
    pub(super) fn handover(
        &mut self,
        rule: &Arc<str>,
        began: Duration,
    ) -> PerWorker<HandoverStats> {
        let workers = self.workers;
        let window = (Arc::clone(rule), began);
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
                name: Arc::clone(&entry.state.name),
                address: entry.identity.0.clone(),
                stats: entry.state.stats.clone(),
                live,
            })
    }

    /// Returns every route that has counters. Removed ones that were named by their positions are
    /// left out, because other routes may have these names now.
    pub fn routes(&self) -> impl Iterator<Item = RouteEntry> + '_ {
        self.routes
            .iter()
            .filter(|(_, entry, live)| *live || entry.state.name == entry.identity.1)
            .map(|(_, entry, _)| RouteEntry {
                site: Arc::clone(&entry.identity.0),
                name: Arc::clone(&entry.state.name),
                account: entry.state.account.clone(),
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
        self.backends.iter().filter_map(|(slot, entry, live)| {
            let group = self.groups.get(entry.identity.0.0)?;
            Some(BackendEntry {
                slot: BackendSlot(slot),
                group: Arc::clone(&group.identity.0),
                id: Arc::clone(&entry.identity.1),
                address: entry.identity.2.clone(),
                load: entry.state.load.clone(),
                stats: entry.state.stats.clone(),
                standing: entry.state.standing.clone(),
                live,
            })
        })
    }

    /// Returns the memory of loads and slots of groups and backends, without their counters.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.group_loads.memory_bytes()
            + self.backend_loads.memory_bytes()
            + self.backend_loads.shared_memory_bytes()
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
        self.listener_gates.release(oldest, held);
        self.routes.release(oldest, held);
        self.groups.release(oldest, held);
        self.backends.release(oldest, held);
    }

    /// Reports whether the slots of previous backends have reached their maximum.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let (live, previous) = self.backends.count();
        previous > PREVIOUS_BACKENDS_MAX.max(PREVIOUS_PER_LIVE_MAX * live)
    }

    /// Reports whether enough old backends have accumulated that the unused ones should be
    /// forgotten.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        let (live, previous) = self.backends.count();
        previous > REMEMBERED_BACKENDS_MAX.max(live)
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
        self.groups.retire(group.slot().0, self.last);
        for backend in group.backends() {
            self.backends.retire(backend.slot.0, self.last);
        }
    }

    /// Gives the slot of a group, or of a subset of one, to a new name. The slots of its backends
    /// follow.
    pub(super) fn rename_group(&mut self, group: &Group, name: &Arc<str>) {
        let from = (
            Arc::clone(group.shared_name()),
            Arc::clone(group.required()),
        );
        let to = (Arc::clone(name), Arc::clone(group.required()));
        self.groups.rename(&from, to);
        self.groups.change(group.slot().0, |state| {
            state.add_previous_name(group.shared_name())
        });
    }

    /// Lets a group accept the sticky cookies of another name.
    pub(super) fn add_previous_name(&mut self, name: &Arc<str>, previous: &Arc<str>) {
        let (slot, _) = self.claim_group(name, &Arc::default());
        self.groups
            .change(slot.0, |state| state.add_previous_name(previous));
    }

    /// Returns the names that a group has had in this process, newest first.
    pub(super) fn previous_names(&self, name: &str) -> &[Arc<str>] {
        let identity = (name.into(), Arc::default());
        let state = self.groups.find(&identity);
        state.map_or(&[], |state| &state.previous_names)
    }

    /// Retires the counters of a route, unless the next table claims them again.
    pub(super) fn retire_route(&mut self, site: &Arc<str>, route: &RouteName) {
        let identity = (Arc::clone(site), Arc::clone(&route.identity));
        self.routes.retire_named(&identity, self.last);
    }

    /// Moves the counters of a route to the new name of its site.
    pub(super) fn move_route(&mut self, route: &RouteName, from: &Arc<str>, to: &Arc<str>) {
        let identity = |site| (Arc::clone(site), Arc::clone(&route.identity));
        self.routes.rename(&identity(from), identity(to));
    }

    /// Retires the slot of a listener's address.
    pub(super) fn retire_listener(&mut self, slot: ListenerSlot) {
        self.listeners.retire(slot.0, self.last);
    }

    /// Retires what all addresses of a listener share, unless the next table claims it again.
    pub(super) fn retire_listener_name(&mut self, name: &Arc<str>) {
        self.listener_gates.retire_named(name, self.last);
        self.retire_route(&Arc::default(), &RouteName::configured(Arc::clone(name)));
    }

    /// Gives what all addresses of a listener share to a new name.
    pub(super) fn rename_listener(&mut self, from: &Arc<str>, to: &Arc<str>) {
        self.listener_gates.rename(from, Arc::clone(to));
        let identity = |name| (Arc::default(), Arc::clone(name));
        self.routes.rename(&identity(from), identity(to));
    }

    /// Returns the slot and counters of a listener's address. If the previous epoch had the
    /// address, the returned backlog and file are those of its open sockets.
    pub(super) fn claim_listener(
        &mut self,
        config: &ListenerConfig,
        address: Address,
    ) -> (ListenerSlot, ListenerState) {
        let name = &config.name;
        let is_any_port = address.socket_addr().is_some_and(|ip| ip.port() == 0);
        let is_udp = config.protocol.is_udp();
        let identity = (address, is_udp, is_any_port.then(|| Arc::clone(name)));
        let workers = self.workers;
        let (slot, state) = self
            .listeners
            .claim(identity, self.epoch, |_| ListenerState {
                name: Arc::clone(name),
                stats: PerWorker::new(workers),
                backlog: config.backlog,
                file: config.unix_socket.clone(),
            });
        let mut state = state.clone();
        if state.name != *name {
            state.name = Arc::clone(name);
            self.listeners.change(slot, |kept| *kept = state.clone());
        }
        (ListenerSlot(slot), state)
    }

    /// Returns the permits for the connections of a listener, at all of its addresses.
    pub(super) fn claim_listener_gate(&mut self, name: &Arc<str>) -> Arc<LimitCounter> {
        let gates = &mut self.listener_gates;
        let (_, gate) = gates.claim(Arc::clone(name), self.epoch, |_| Arc::default());
        Arc::clone(gate)
    }

    /// Returns the counters of a route.
    pub(super) fn claim_route(&mut self, site: &Arc<str>, name: &RouteName) -> RouteAccount {
        let identity = (Arc::clone(site), Arc::clone(&name.identity));
        let workers = self.workers;
        let last = &mut self.last_route;
        let (slot, state) = self.routes.claim(identity, self.epoch, |_| {
            last.0 += 1;
            RouteState {
                name: Arc::clone(&name.shown),
                account: RouteAccount {
                    serial: *last,
                    stats: PerWorker::new(workers),
                },
            }
        });
        let account = state.account.clone();
        if state.name != name.shown {
            let shown = Arc::clone(&name.shown);
            self.routes.change(slot, |state| state.name = shown);
        }
        account
    }

    /// Records the settings with which the sockets of a listener are opened.
    pub(super) fn opened(&mut self, slot: ListenerSlot, config: &ListenerConfig) {
        self.listeners.change(slot.0, |state| {
            state.backlog = config.backlog;
            state.file = config.unix_socket.clone();
        });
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
                history: GroupHistory::default(),
                gate: Arc::new(LimitCounter::for_group(&waiting)),
                auto_limit: Arc::new(AutoLimit::new(&waiting)),
                waiting,
                standing: GroupStanding::new(workers),
                overflows: Arc::default(),
                previous_names: Vec::new(),
                prefixes: Arc::default(),
            }
        });
        (GroupSlot(slot), state.clone())
    }

    /// Returns the settings of the previous group instead, if those are equal.
    pub(super) fn share_connection_settings(
        &mut self,
        settings: ConnectionSettings,
    ) -> Arc<ConnectionSettings> {
        if *self.connection_settings != settings {
            self.connection_settings = Arc::new(settings);
        }
        Arc::clone(&self.connection_settings)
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
        group: GroupSlot,
        id: &Arc<str>,
        address: Address,
        queue: &WaitQueue,
    ) -> (BackendSlot, RegisteredBackend) {
        let identity = (group, Arc::clone(id), address);
        let workers = self.workers;
        let loads = &mut self.backend_loads;
        let standings = &mut self.standings;
        let (slot, state) = self
            .backends
            .claim(identity, self.epoch, |slot| RegisteredBackend {
                stats: PerWorker::new(workers),
                load: loads.claim(slot),
                gate: Arc::new(LimitCounter::for_backend(queue, BackendSlot(slot))),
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
