//! The routing table: everything a worker needs to serve traffic, immutable, with an epoch.
//!
//! The control thread compiles it and sends it whole to every worker; it never changes afterwards.
//! A request keeps the table it began with until its last retry. Names and addresses are resolved
//! in advance, so the hot path looks up only the request's own host and path by text. Values that
//! change per request (in-flight, counters) or with health are reached through the `load`, `gate`,
//! `standing` and `stats` handles, which belong to stable slots and outlive any table.

mod group;
mod listener;

use std::sync::Arc;
use std::time::Duration;

use weir_base::address::Address;
use weir_base::drain::DrainTerms;
use weir_base::epoch::Epoch;
use weir_base::id::{BackendSlot, GroupIndex, ListenerSlot, ShardIndex};
use weir_config::ObjectList;
pub use weir_config::{
    BackendState, ErrorPage, ForwardedHeaders, GroupTimeouts, ListenerTimeouts, Protocol,
    ProxyProtocol, RouteAction,
};
use weir_config::{IdentityHeaders, Overload};
pub use weir_config::{OnDown, Reuse};
use weir_telemetry::stats::{BackendStats, PerWorker};
use weir_tls::{ClientTls, VerifiedName};
use weir_trial::LiveTrial;

pub use self::group::{
    AttemptRules, Group, GroupCapacity, GroupJudgement, GroupParts, GroupPlacement, GroupTransport,
};
pub use self::listener::{
    Listener, ListenerClients, ListenerFallback, ListenerFeatures, OwnPaths, SiteIndex,
};
use crate::admission::client_limits::ClientLimits;
use crate::backends::availability::{
    Availability, AvailabilityBits, BackendAvailability, LeavingMark,
};
use crate::backends::limit::{LimitCounter, LimitReached, Limited, Permit};
use crate::backends::load::BackendLoad;
pub use crate::backends::policy::Tier;
use crate::backends::sticky::SessionGroups;
use crate::route::shard::ShardRule;
use crate::route::shard::chain::{ShardChain, ShardRoute, Unread};
use crate::route::shard::key::RequestView;

/// The routing table of one epoch; empty by default.
#[derive(Default)]
pub struct Table {
    pub epoch: Epoch,
    /// Listeners by [`ListenerSlot`]; `None` if a slot is no longer in use.
    pub listeners: Vec<Option<Arc<Listener>>>,
    /// Groups by [`GroupIndex`]: those of the configuration in its order, then subsets of them.
    /// The position of a removed group may be vacant.
    pub groups: ObjectList<Group>,
    pub session_groups: SessionGroups,
    /// Shard rules by [`ShardIndex`].
    pub shards: Vec<Arc<ShardRule>>,
    /// The last epoch that may have routed further requests to a stateful rule.
    pub rerouted_at: Epoch,
    /// True if a shard rule has `on_move = "close"`, or a group has `rebalance`.
    pub moves_connections: bool,
    /// True if connections must keep what another process needs to continue them.
    pub carries_connections: bool,
    /// The last part of a time limit over which connections are closed, in percent.
    pub spread_percent: u8,
    /// The limits and actions of overload protection.
    pub overload: Overload,
    /// The clients' usage of their limits; `None` in an empty table.
    pub client_limits: Option<Arc<ClientLimits>>,
    /// The identity headers of all sites.
    pub identity_headers: IdentityHeaders,
    /// One past the highest backend slot in use, so that workers can size their own arrays.
    pub backend_slots: u32,
    /// One past the highest group slot in use.
    pub group_slots: u32,
    /// The change that is on trial, if there is one.
    pub trial: Option<Arc<LiveTrial>>,
}

impl Table {
    /// Sets every backend to its configured state, for tables without a health tracker.
    pub fn apply_configured_states(&self) {
        for backend in self.groups.iter().flat_map(|group| group.backends()) {
            backend.standing.set(Availability {
                state: backend.withdrawal.state,
                ..backend.standing.get()
            });
        }
    }

    /// Returns the listener in `slot`, if it still exists in this epoch.
    #[must_use]
    pub fn listener(&self, slot: ListenerSlot) -> Option<&Arc<Listener>> {
        self.listeners.get(slot.index())?.as_ref()
    }

    /// Returns the configured group with this name. This is a linear search, not for the hot path.
    #[must_use]
    pub fn group_named(&self, name: &str) -> Option<&Arc<Group>> {
        self.whole_groups().find(|group| group.name() == name)
    }

    /// Returns the configured groups in their order, without subsets by required labels.
    pub fn whole_groups(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.groups
            .iter()
            .filter(|group| group.required().is_empty())
    }

    #[must_use]
    pub fn group(&self, index: GroupIndex) -> &Group {
        &self.groups[index.index()]
    }

    /// Returns the requests and connections a group has in flight, over all workers of the node.
    #[must_use]
    pub fn load(&self, index: GroupIndex) -> u64 {
        u64::from(self.group(index).load().in_flight())
    }

    #[must_use]
    pub fn shard(&self, index: ShardIndex) -> &ShardRule {
        &self.shards[index.index()]
    }

    /// Follows shard rules, beginning with `first`, to the group of a request. `now` is the time
    /// since 1970.
    ///
    /// # Errors
    /// If a key is in bytes that must be read first.
    #[inline]
    pub fn follow<R: RequestView>(
        &self,
        first: ShardIndex,
        request: &R,
        now: Duration,
    ) -> Result<ShardRoute, Unread> {
        let chain = ShardChain {
            table: self,
            first,
            request,
            now,
        };
        chain.follow()
    }
}

impl Backend {
    /// Returns whether the backend is in maintenance, or down according to a health check or
    /// heartbeat. An ejection does not count.
    #[must_use]
    pub fn is_out(&self) -> bool {
        let now = self.standing.word().standing();
        !now.available || now.state == BackendState::Maint
    }

    /// Reports whether `name` is the id of the backend or its address.
    #[must_use]
    pub fn is_named(&self, name: &str) -> bool {
        *self.id == *name || name.parse().as_ref() == Ok(&self.address)
    }

    /// Reports whether the backend is draining or in maintenance.
    #[must_use]
    pub fn is_withdrawn(&self) -> bool {
        self.standing.word().standing().state != BackendState::Ready
    }
}

/// One server of a group.
#[derive(Clone)]
pub struct Backend {
    /// Stable slot.
    pub slot: BackendSlot,
    /// The backend's id in the group; the addresses of a DNS name share it.
    pub id: Arc<str>,
    /// The hash that identifies the backend; different for each address of a DNS name.
    pub identity: u64,
    pub address: Address,
    /// The configured weight; a backend with 0 gets no new traffic.
    pub weight: u16,
    pub tier: Tier,
    pub withdrawal: BackendWithdrawal,
    /// The labels of the backend, which rules can require.
    pub labels: Vec<Arc<str>>,
    /// TLS with the backend, if the group uses it.
    pub tls: Option<Box<BackendTls>>,
    pub checks: BackendChecks,
    pub limits: FixedLimits,
    /// Counters by worker.
    pub stats: PerWorker<BackendStats>,
    /// The requests in flight at the backend, and its response times.
    pub load: BackendLoad,
    /// The loads of other groups that the backend belongs to: subsets by required labels, and the
    /// whole group.
    pub shared_by: Box<[BackendLoad]>,
    /// The current health of the backend on this node.
    pub standing: BackendAvailability,
}

/// Whether the configuration takes a backend out of service.
#[derive(Clone)]
pub struct BackendWithdrawal {
    /// The configured state when the table was made. It may change without a new table, so requests
    /// follow it only while `leaving` is set, and otherwise the backend's `standing`.
    pub state: BackendState,
    pub leaving: LeavingMark,
    /// When the drain began, and when sticky clients are moved, if configured.
    pub drain: DrainTerms,
}

impl BackendWithdrawal {
    #[must_use]
    pub fn new(state: BackendState, drain: DrainTerms) -> BackendWithdrawal {
        BackendWithdrawal {
            state,
            leaving: LeavingMark::new(state),
            drain,
        }
    }
}

/// The settings in which the health checks of a backend differ from its requests or its group.
#[derive(Clone, Default)]
pub struct BackendChecks {
    pub tls: Option<Box<BackendTls>>,
    pub agent_port: Option<u16>,
}

/// The configured limits of a backend, over all workers.
#[derive(Clone, Default)]
pub struct FixedLimits {
    /// The limit on open connections, including idle ones.
    pub connections_max: Option<u32>,
    /// The limit on requests in flight.
    pub requests_max: Option<u32>,
    /// Counts the permits of both.
    pub gate: Arc<LimitCounter>,
}

/// TLS with a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendTls {
    pub client: ClientTls,
    /// The settings for WebSockets, which use HTTP/1.1; `None` unless `client` asks for HTTP/2.
    pub http1_client: Option<ClientTls>,
    /// The name that the backend's certificate must contain, unless a request brings its own.
    pub name: VerifiedName,
}

impl Backend {
    /// Returns whether the backend gets new traffic: its configuration, its agent and its health
    /// must all allow it.
    #[must_use]
    pub fn is_in_rotation(&self) -> bool {
        if self.withdrawal.leaving.is_set() {
            return false;
        }
        let word = self.standing.latest_word();
        word.state() == BackendState::Ready && self.weight > 0 && word.is_up()
    }

    /// Returns whether a hard limit or the reported capacity keeps the backend from taking one more
    /// request. `has_idle` returns whether the calling worker has an idle connection to a backend.
    #[must_use]
    pub fn is_full(&self, has_idle: &dyn Fn(BackendSlot) -> bool) -> bool {
        let gate = &self.limits.gate;
        let requests_max = self.requests_max(self.standing.word());
        if requests_max
            .is_some_and(|max| gate.is_reached(Limited::Requests, max, || self.load.in_flight()))
        {
            return true;
        }
        let unconnected = self
            .limits
            .connections_max
            .is_some_and(|max| gate.is_reached(Limited::Connections, max, || self.open()))
            && !has_idle(self.slot);
        if unconnected {
            gate.set_starved();
        }
        unconnected
    }

    /// Returns the limit on requests in flight: the configured one or the capacity that the backend
    /// reports, whichever is lower.
    #[inline]
    #[must_use]
    pub fn requests_max(&self, word: AvailabilityBits) -> Option<u32> {
        match (self.limits.requests_max, word.capacity()) {
            (Some(configured), Some(reported)) => Some(configured.min(reported)),
            (configured, reported) => configured.or(reported),
        }
    }

    /// Takes a permit for a request, if requests are limited.
    ///
    /// # Errors
    /// If the limit is reached.
    #[inline]
    pub fn take_request(&self) -> Result<Option<Permit>, LimitReached> {
        let max = self.requests_max(self.standing.word());
        max.map(|max| self.limits.gate.take(Limited::Requests, max))
            .transpose()
    }

    /// Returns the value of the first label `zone`.
    #[must_use]
    pub fn zone(&self) -> Option<&str> {
        self.labels
            .iter()
            .find_map(|label| label.strip_prefix("zone="))
    }

    /// Returns the number of long connections, over all workers.
    #[must_use]
    pub fn long_connections(&self) -> u32 {
        let workers = self.stats.iter();
        let counts = workers.map(|worker| worker.long_connections.read());
        counts.fold(0, u32::wrapping_add)
    }

    /// Returns the number of open connections, over all workers.
    fn open(&self) -> u32 {
        let workers = self
            .stats
            .iter()
            .map(|worker| worker.connections_open.read());
        workers.fold(0, u32::wrapping_add)
    }
}

impl FixedLimits {
    /// Returns whether, since the last call, the limit has prevented a worker from opening a
    /// connection. If so, the other workers should close idle connections.
    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.connections_max.is_some() && self.gate.take_starved()
    }

    /// Takes a permit for a connection, if connections are limited.
    ///
    /// # Errors
    /// If the limit is reached.
    pub fn take_connection(&self) -> Result<Option<Permit>, LimitReached> {
        let Some(max) = self.connections_max else {
            return Ok(None);
        };
        let taken = self.gate.take(Limited::Connections, max);
        if taken.is_err() {
            self.gate.set_starved();
        }
        taken.map(Some)
    }
}
