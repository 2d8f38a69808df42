//! Compiles a checked configuration and the results of DNS to the routing table of the next epoch.
//!
//! This is a function of its arguments, including the registry of slots: the same input gives the
//! same table. A name without addresses yields no backend, and the rest of the group serves.

mod access;
mod affinity;
pub(crate) mod backends;
pub(crate) mod groups;
mod identities;
mod listeners;
mod networks;
mod path_guard;
mod policies;
mod reuse;
mod routes;
mod served_sites;
mod sites;
mod subsets;
mod tls;
mod trial;

use std::fmt;
use std::sync::Arc;

use weir_balance::backends::policy::TRIED_MAX;
use weir_balance::table::Table;
use weir_base::address::Address;
use weir_base::epoch::Epoch;
use weir_base::id::ListenerSlot;
use weir_config::{
    AddressRejection, Config, OnMove, OwnInterfaces, RETRIES_MAX, Shortage, SocketFile,
};
use weir_trial::LiveTrial;

use self::groups::CompiledGroups;
use self::listeners::CompiledListeners;
use self::networks::CompiledNetworks;
use self::routes::CompiledShards;
use self::sites::CompiledSites;
use self::subsets::GroupSubsets;
pub use super::discovered::{Resolved, SrvTarget};
use super::registry::Registry;

/// Maximum number of addresses per name: as many as a DNS response has room for. Further ones,
/// which /etc/hosts may have, are left out with a warning. So the table has at most this many
/// backends for each backend in the file.
pub const ADDRESSES_MAX: usize = 4096;

/// The next epoch's table, and the changes that it needs.
pub struct Plan {
    pub table: Arc<Table>,
    /// Listeners that the previous plan did not have: their sockets must be opened before the table
    /// is published.
    pub open: Vec<OpenListener>,
    /// Listeners of the previous plan that are removed.
    pub closed: Vec<ListenerSlot>,
    /// Warnings for the operator.
    pub warnings: Vec<PlanWarning>,
}

/// A listener whose sockets must be opened, one per worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenListener {
    pub slot: ListenerSlot,
    /// The address to listen on. An IPv6 address accepts only IPv6 connections.
    pub address: Address,
    /// The file to create, if the address is that of a unix socket.
    pub file: SocketFile,
    /// Listen backlog of the kernel.
    pub backlog: u32,
    /// True if another process may listen on the address, too.
    pub share_port: bool,
}

/// A problem that did not prevent the table from being compiled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanWarning {
    /// A listener that stays open keeps its backlog; a new backlog needs a new socket.
    #[error("listener {listener}: the backlog stays at {backlog} until the listener is reopened")]
    BacklogKept {
        listener: Arc<str>,
        /// The backlog in use.
        backlog: u32,
    },
    /// The file of a unix socket that stays open keeps its permissions and its owner.
    #[error(
        "listener {listener}: unix_socket does not apply to a socket that is already \
         open; change the file with chmod and chown, or use another path"
    )]
    SocketFileKept { listener: Arc<str> },
    /// A name yields more addresses than [`ADDRESSES_MAX`].
    #[error(
        "group {group}: backend {backend} has more than {ADDRESSES_MAX} addresses; the \
         rest is ignored"
    )]
    NameCut {
        group: Arc<str>,
        /// The backend as configured.
        backend: Arc<str>,
    },
    /// Backends are left out because the table has no room for them.
    #[error(
        "group {group}: {left_out} backends are not used, because {shortage}; {}",
        shortage.fix()
    )]
    NoRoom {
        group: Arc<str>,
        /// The number of backends that are left out.
        left_out: usize,
        shortage: Shortage,
    },
    /// A name has no addresses.
    #[error("group {group}: backend {backend} does not resolve; it gets no traffic")]
    NameUnresolved {
        group: Arc<str>,
        /// The backend as configured.
        backend: Arc<str>,
    },
    /// A backend is left out because of its address.
    #[error("{0}")]
    BackendRejected(RejectedBackend),
    /// The weights of a group are rounded, because backends would take turns in too long a cycle.
    #[error(
        "group {group}: the weights need a cycle of more than 4096 turns and are rounded \
         to fit; smaller numbers with the same ratio are exact"
    )]
    WeightsScaled { group: Arc<str> },
    /// A group has the policy `prefix`, but the replicas in Kubernetes form no cluster.
    #[error(
        "group {group}: without [cluster], a replica does not know where the others have \
         sent a prefix; add [cluster], or run one replica"
    )]
    PrefixesUnshared { group: Arc<str> },
}

/// A backend that is left out because clients must not reach its address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RejectedBackend {
    pub group: Arc<str>,
    /// The backend as configured.
    pub backend: Arc<str>,
    /// The address at which the backend would be reached or checked.
    pub address: Address,
    pub rejection: AddressRejection,
}

impl fmt::Display for RejectedBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RejectedBackend {
            group,
            backend,
            address,
            rejection,
        } = self;
        let fix = rejection.fix();
        write!(
            f,
            "group {group}: backend {backend} at {address} is not used: that {rejection}; {fix}"
        )
    }
}

/// Compiles the table of `epoch`, which must be newer than the registry's last epoch.
#[must_use]
pub fn plan(config: &Config, resolved: &Resolved, epoch: Epoch, registry: &mut Registry) -> Plan {
    let own = config.own_interfaces();
    plan_with_pauses(config, (resolved, &own), epoch, registry, &mut || ())
}

/// Does the same as [`plan`] for a process with these interfaces, and calls `pause` now and then:
/// with many backends the work takes long. The table shares with the last one whatever is the same.
#[must_use]
pub fn plan_with_pauses(
    config: &Config,
    (resolved, own): (&Resolved, &OwnInterfaces),
    epoch: Epoch,
    registry: &mut Registry,
    pause: &mut dyn FnMut(),
) -> Plan {
    registry.begin(epoch);
    registry.is_in_cluster = config.cluster.is_some();
    let mut compiled = std::mem::take(&mut registry.compiled);
    let Compiled {
        groups,
        subsets,
        shards,
        sites,
        listeners,
        networks,
        trial,
        previous,
        rerouted_at,
    } = &mut compiled;
    if previous
        .replace(Arc::new(config.clone()))
        .is_some_and(|before| config.reroutes_since(&before))
    {
        *rerouted_at = epoch;
    }
    *trial = trial::compile(config, trial.take());
    let context = &mut PlanContext {
        networks: networks.follow(config, resolved),
        config,
        resolved,
        own,
        registry,
        pause,
    };
    let outdated_groups = groups.follow(config);
    let outdated_shards = shards.follow(config);
    let outdated_sites = sites.follow(config);
    let has_moved = MovedGroups {
        whole: outdated_groups.has_moved,
        subsets: subsets.follow(&outdated_shards, &outdated_sites, config),
    };
    shards.compile(outdated_shards, has_moved, subsets, context);
    let shard_bytes = shards.table_bytes();
    groups.compile(outdated_groups, has_moved, subsets, shard_bytes, context);
    let changes = sites.compile(
        outdated_sites,
        has_moved.subsets,
        subsets,
        groups,
        shards,
        context,
    );
    let sockets = listeners.compile(&changes, sites, trial.as_ref(), subsets, context);
    let mut warnings = groups.all.warnings.clone();
    warnings.extend(listeners.warnings().cloned());
    let (listener_slots, group_slots, backend_slots) = registry.lengths();
    let rules = shards.table();
    let by_slot = listeners.table(listener_slots);
    let served = by_slot.iter().flatten();
    let identity_headers = served.flat_map(|listener| listener.fallback.identity_headers.names());
    let table = Table {
        epoch,
        identity_headers: identity_headers.cloned().collect(),
        listeners: by_slot,
        groups: groups.table.clone(),
        session_groups: groups.all.session_groups.clone(),
        moves_connections: rules.iter().any(|rule| rule.on_move == OnMove::Close)
            || groups.all.rebalance,
        carries_connections: config.upgrade.carry_connections,
        shards: rules,
        rerouted_at: *rerouted_at,
        spread_percent: config.shutdown.spread_percent,
        client_limits: Some(Arc::clone(&registry.client_limits)),
        overload: config.overload.clone(),
        backend_slots,
        group_slots,
        trial: trial.clone(),
    };
    registry.compiled = compiled;
    Plan {
        table: Arc::new(table),
        open: sockets.open,
        closed: sockets.closed,
        warnings,
    }
}

/// Everything that a table is compiled from, and the registry of its slots.
struct PlanContext<'p> {
    config: &'p Config,
    resolved: &'p Resolved,
    networks: &'p CompiledNetworks,
    own: &'p OwnInterfaces,
    registry: &'p mut Registry,
    pause: &'p mut dyn FnMut(),
}

/// The compiled objects that sites and shard rules refer to.
#[derive(Clone, Copy)]
struct Referents<'p> {
    subsets: &'p GroupSubsets,
    networks: &'p CompiledNetworks,
}

/// The input and output of the last table compilation. A clone shares all of it.
#[derive(Clone, Default)]
pub(super) struct Compiled {
    groups: CompiledGroups,
    subsets: GroupSubsets,
    shards: CompiledShards,
    sites: CompiledSites,
    listeners: CompiledListeners,
    networks: CompiledNetworks,
    trial: Option<Arc<LiveTrial>>,
    previous: Option<Arc<Config>>,
    rerouted_at: Epoch,
}

impl Registry {
    /// Records that states in this group were set without a table, so the next plan compiles it
    /// even if its configuration is the same as in the last one.
    pub fn restate_group(&mut self, name: &Arc<str>) {
        self.compiled.groups.restated.insert(Arc::clone(name));
    }
}

/// Whether groups of the last table now have other positions.
#[derive(Clone, Copy)]
struct MovedGroups {
    whole: bool,
    subsets: bool,
}

// An exchange tries its first backend and at most `RETRIES_MAX` others.
const _: () = assert!((RETRIES_MAX as usize) < TRIED_MAX);

#[cfg(test)]
mod tests;
