//! A group of the routing table, and its parts.
//!
//! Rules that need several parts are methods of views, such as [`Group::sessions`], which are
//! defined beside their subjects.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_base::id::{BackendIndex, GroupSlot, WorkerId};
use weir_base::time::ticks::Timeout;
use weir_config::{Adaptive, GroupConfig, GroupHttp2, Outlier, PolicyKind, Retry};
use weir_hashing::hash_key;

use super::{Backend, GroupTimeouts, OnDown, ProxyProtocol, Reuse};
use crate::backends::attempt::ConnectionPermits;
use crate::backends::auto_limit::AutoLimit;
use crate::backends::availability::GroupStanding;
use crate::backends::breaker::CircuitBreaker;
use crate::backends::connection_settings::ConnectionSettings;
use crate::backends::judgement::{BackendJudge, GroupHistory, GroupNorm, GroupVerdicts};
use crate::backends::limit::{LimitCounter, LimitReached, Limited, QueueLimit};
use crate::backends::load::BackendLoad;
use crate::backends::policy::{GroupTiers, Policy, ZoneRouting};
use crate::backends::prefix::GroupPrefixes;
use crate::backends::retry_budget::RetryAllowance;
use crate::backends::sticky::{SessionMarks, Sticky, StickySessions};
use crate::route::shard::key::{Extracted, KeyRoom, KeySource, RequestView};
use crate::rules::MessageRules;

/// A named set of interchangeable backends. Its parts cannot be replaced once it is created.
pub struct Group {
    parts: GroupParts,
}

/// What a [`Group`] is created from.
pub struct GroupParts {
    pub slot: GroupSlot,
    pub config: Arc<GroupConfig>,
    pub name: Arc<str>,
    /// Empty for a configured group. A group with labels here is a subset of a configured one, for
    /// rules that require labels: it has only the backends with all of these labels.
    pub required: Arc<[Arc<str>]>,
    pub backends: Vec<Backend>,
    pub policy: Policy,
    /// The requests in flight at all backends of the group, by any route.
    pub load: BackendLoad,
    /// The current state of the group.
    pub standing: GroupStanding,
    pub transport: GroupTransport,
    pub attempts: AttemptRules,
    pub placement: GroupPlacement,
    pub capacity: GroupCapacity,
    pub judgement: GroupJudgement,
}

/// How a group talks to its backends.
#[derive(Clone)]
pub struct GroupTransport {
    /// The settings with which connections to the backends are opened.
    pub connection: Arc<ConnectionSettings>,
    /// The limits of HTTP/2, if the backends speak it.
    pub http2: Option<GroupHttp2>,
    /// The version of the PROXY protocol header that is sent to the backends, if any.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// The rules for requests to the group and their responses.
    pub rules: Option<Arc<MessageRules>>,
    /// Maximum number of idle connections that a worker keeps to each backend.
    pub idle_connections_max: u32,
    /// Which requests may use a connection that another client has used.
    pub reuse: Reuse,
    /// The handling of relayed connections whose backend goes down.
    pub on_down: OnDown,
    /// True if responses of old servers are accepted although they violate today's HTTP.
    pub legacy_responses: bool,
    /// The largest response head in bytes.
    pub head_bytes_max: usize,
}

/// How long attempts may take, and when further ones are made.
#[derive(Clone)]
pub struct AttemptRules {
    pub timeouts: GroupTimeouts,
    /// Maximum number of retries of a request, unless its route sets another.
    pub retries_max: u32,
    pub retry: Arc<Retry>,
    /// The retries that one worker may start.
    pub retry_allowance: RetryAllowance,
    /// The time without a response after which a hedge is sent.
    pub hedge: Option<Duration>,
}

/// What ties a request to a backend: its key, its prefix or its session.
pub struct GroupPlacement {
    /// The seed for hashing keys that place requests on backends.
    pub key_seed: u64,
    /// The key for policies that place requests by a key; the client's address if `None`.
    pub hash_on: Option<KeySource>,
    /// The known contents of the backends' caches, if the policy is `prefix`.
    pub prefixes: Option<Arc<GroupPrefixes>>,
    pub sticky: Option<Sticky>,
}

/// The limits of a group, which its subsets share.
#[derive(Clone)]
pub struct GroupCapacity {
    /// The queue in which requests wait while every backend is at a hard limit.
    pub queue: QueueLimit,
    /// The limits and circuit breaker of the group as a whole.
    pub breaker: CircuitBreaker,
    /// The evidence of an overload, and the adaptive limit if `requests_max` is "auto".
    pub auto_limit: Arc<AutoLimit>,
}

/// The standards by which the backends of a group are judged.
pub struct GroupJudgement {
    /// The usual response times and errors.
    pub norm: GroupNorm,
    /// What is normal for each URL class.
    pub history: GroupHistory,
    pub outlier: Arc<Outlier>,
}

impl Group {
    #[must_use]
    pub fn new(parts: GroupParts) -> Group {
        Group { parts }
    }

    #[inline]
    #[must_use]
    pub fn slot(&self) -> GroupSlot {
        self.parts.slot
    }

    #[inline]
    #[must_use]
    pub fn config(&self) -> &Arc<GroupConfig> {
        &self.parts.config
    }

    #[inline]
    #[must_use]
    pub fn name(&self) -> &str {
        &self.parts.name
    }

    #[inline]
    #[must_use]
    pub fn shared_name(&self) -> &Arc<str> {
        &self.parts.name
    }

    #[inline]
    #[must_use]
    pub fn required(&self) -> &Arc<[Arc<str>]> {
        &self.parts.required
    }

    #[inline]
    #[must_use]
    pub fn backends(&self) -> &[Backend] {
        &self.parts.backends
    }

    #[inline]
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.parts.policy
    }

    #[inline]
    #[must_use]
    pub fn load(&self) -> &BackendLoad {
        &self.parts.load
    }

    #[inline]
    #[must_use]
    pub fn standing(&self) -> &GroupStanding {
        &self.parts.standing
    }

    #[inline]
    #[must_use]
    pub fn transport(&self) -> &GroupTransport {
        &self.parts.transport
    }

    #[inline]
    #[must_use]
    pub fn attempts(&self) -> &AttemptRules {
        &self.parts.attempts
    }

    #[inline]
    #[must_use]
    pub fn timeouts(&self) -> &GroupTimeouts {
        &self.parts.attempts.timeouts
    }

    #[inline]
    #[must_use]
    pub fn retry(&self) -> &Arc<Retry> {
        &self.parts.attempts.retry
    }

    #[inline]
    #[must_use]
    pub fn placement(&self) -> &GroupPlacement {
        &self.parts.placement
    }

    #[inline]
    #[must_use]
    pub fn queue(&self) -> &QueueLimit {
        &self.parts.capacity.queue
    }

    #[inline]
    #[must_use]
    pub fn breaker(&self) -> &CircuitBreaker {
        &self.parts.capacity.breaker
    }

    #[inline]
    #[must_use]
    pub fn auto_limit(&self) -> &Arc<AutoLimit> {
        &self.parts.capacity.auto_limit
    }

    #[inline]
    #[must_use]
    pub fn norm(&self) -> &GroupNorm {
        &self.parts.judgement.norm
    }

    #[inline]
    #[must_use]
    pub fn history(&self) -> &GroupHistory {
        &self.parts.judgement.history
    }

    #[inline]
    #[must_use]
    pub fn outlier(&self) -> &Outlier {
        &self.parts.judgement.outlier
    }

    #[inline]
    #[must_use]
    pub fn judge(&self) -> BackendJudge<'_> {
        BackendJudge { group: self }
    }

    #[inline]
    #[must_use]
    pub fn verdicts(&self) -> GroupVerdicts<'_> {
        GroupVerdicts { group: self }
    }

    #[inline]
    #[must_use]
    pub fn tiers(&self) -> GroupTiers<'_> {
        GroupTiers { group: self }
    }

    #[inline]
    #[must_use]
    pub fn zones(&self) -> ZoneRouting<'_> {
        ZoneRouting { group: self }
    }

    #[inline]
    #[must_use]
    pub fn sessions(&self) -> StickySessions<'_> {
        StickySessions { group: self }
    }

    /// Estimates the memory of the group, which shares its counters with other tables.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Group>() + size_of_val(self.backends()) + self.policy().memory_bytes()
    }

    /// Records that `worker` sends a request to a backend.
    #[inline(always)]
    pub fn enter(&self, backend: BackendIndex, worker: WorkerId) {
        let backend = &self.backends()[backend.index()];
        backend.load.up(worker);
        self.load().up(worker);
        for load in &backend.shared_by {
            load.up(worker);
        }
    }

    /// Returns whether connections to `backend` are limited, by its own limit or by that of the
    /// group.
    #[inline]
    #[must_use]
    pub fn limits_connections(&self, backend: &Backend) -> bool {
        backend.limits.connections_max.is_some() || self.breaker().connections_max().is_some()
    }

    /// Returns whether the choice of a backend depends on the contents of a request.
    #[inline]
    #[must_use]
    pub fn looks_at_requests(&self) -> bool {
        self.placement().sticky.is_some() || self.needs_key()
    }

    /// Reports whether a backend can be given fewer requests without moving clients that are bound
    /// to it, and without overriding shares that the operator has fixed.
    #[must_use]
    pub fn follows_load(&self) -> bool {
        self.policy().ranks_by_load()
            && self.policy().kind() != PolicyKind::Prefix
            && !matches!(self.placement().sticky, Some(Sticky::Source(_)))
    }

    /// Records that all requests and connections of `worker` have ended at once.
    pub fn leave_all(&self, worker: WorkerId) {
        self.load().set(worker, 0);
        for backend in self.backends() {
            backend.load.set(worker, 0);
            for load in &backend.shared_by {
                load.set(worker, 0);
            }
            let stats = backend.stats.for_worker(worker);
            stats.connections_open.set(0);
            stats.connections_idle.set(0);
            stats.long_connections.set(0);
        }
        self.queue().waiting.open();
    }

    /// Records the end of a request that `worker` has sent to a backend.
    #[inline(always)]
    pub fn leave(&self, backend: BackendIndex, worker: WorkerId) {
        let backend = &self.backends()[backend.index()];
        backend.load.down(worker);
        self.load().down(worker);
        for load in &backend.shared_by {
            load.down(worker);
        }
    }

    /// Takes the permits for a new connection to `backend`.
    ///
    /// # Errors
    /// If the connection limit of the backend or the group is reached.
    pub fn take_connection(&self, backend: &Backend) -> Result<ConnectionPermits, LimitReached> {
        // The permit of the group is taken first, because only the limit of the backend was checked
        // before. In the other order, a full group would return the permit of the backend, and each
        // returned permit wakes a waiting request.
        let for_group = self.breaker().take_connection()?;
        Ok([backend.limits.take_connection()?, for_group])
    }

    /// Reports whether this node has more connections than its part of a shared limit, so that
    /// another node needs them.
    #[must_use]
    pub fn owes_connections(&self, backend: &Backend) -> bool {
        backend.limits.gate.exceeds_part() || self.breaker().gate.exceeds_part()
    }

    /// Returns whether new requests need a claim. Without a configured limit they need one only
    /// with `"auto"`, or while others wait: for a reported capacity, or for a restart.
    #[inline]
    #[must_use]
    pub fn needs_claims(&self) -> bool {
        self.queue().fairness.is_limited()
            || self.queue().waiting.is_contended()
            || self.has_auto_limit()
    }

    /// Reports whether sessions, keys or tiers choose the backend, so one can fall behind alone.
    pub(crate) fn binds_requests(&self) -> bool {
        self.placement().sticky.is_some() || self.needs_key() || self.policy().has_backups()
    }

    /// Returns the most requests that this process can have in flight in the group, by its limits
    /// of requests and connections and those of its backends. Returns `None` if there is no limit.
    #[must_use]
    pub fn requests_limit(&self) -> Option<u32> {
        let http2 = self.transport().http2;
        let streams = http2.map_or(1, |http2| http2.concurrent_streams_max);
        let limit = |gate: &LimitCounter, requests: Option<u32>, connections: Option<u32>| {
            let part = |what, max: Option<u32>| max.unwrap_or(u32::MAX).min(gate.part(what));
            let carried = part(Limited::Connections, connections).saturating_mul(streams);
            part(Limited::Requests, requests).min(carried)
        };
        let of_backends = self
            .tiers()
            .backends_in_use()
            .map(|backend| {
                let requests = backend.requests_max(backend.standing.word());
                limit(
                    &backend.limits.gate,
                    requests,
                    backend.limits.connections_max,
                )
            })
            .reduce(u32::saturating_add)?;
        let breaker = self.breaker();
        let of_breaker = limit(
            &breaker.gate,
            breaker.requests_max(),
            breaker.connections_max(),
        );
        Some(of_backends.min(of_breaker)).filter(|limit| *limit < u32::MAX)
    }

    /// Returns whether the policy places by a key.
    #[inline]
    #[must_use]
    pub fn needs_key(&self) -> bool {
        self.policy().kind().needs_key()
    }

    /// Returns the parameters of the adaptive policy, if the group has it.
    #[must_use]
    pub fn adaptive(&self) -> Option<Adaptive> {
        self.is_adaptive()
            .then(|| self.policy().settings().adaptive)
    }

    /// Returns whether the policy is adaptive.
    #[inline]
    pub(crate) fn is_adaptive(&self) -> bool {
        self.policy().kind() == PolicyKind::Adaptive
    }

    #[inline]
    #[must_use]
    pub fn is_failover(&self) -> bool {
        self.policy().kind() == PolicyKind::Failover
    }

    /// Returns the marks of the backends, if the application names its sessions.
    #[inline]
    #[must_use]
    pub fn session_marks(&self) -> Option<&SessionMarks> {
        match &self.placement().sticky {
            Some(Sticky::Session(marks)) => Some(marks),
            _ => None,
        }
    }

    #[inline]
    #[must_use]
    pub fn rebalances(&self) -> bool {
        self.config().rebalance.is_some()
    }
}

impl AttemptRules {
    /// Returns how long one attempt may wait for its response.
    #[must_use]
    pub fn attempt_timeout(&self) -> Timeout {
        let whole = self.timeouts.response;
        self.retry
            .per_try_timeout
            .map_or(whole, |time| time.min(whole))
    }
}

impl GroupPlacement {
    /// Returns the hash of a key, for policies that place requests by a key.
    #[inline]
    #[must_use]
    pub fn key_place(&self, key: &[u8]) -> u64 {
        hash_key(self.key_seed, key)
    }

    /// Returns the hash of a client's address: its bytes, as IPv4 if it is mapped into IPv6.
    #[must_use]
    pub fn place_of_client(&self, client: IpAddr) -> u64 {
        match client.to_canonical() {
            IpAddr::V4(address) => self.key_place(&address.octets()),
            IpAddr::V6(address) => self.key_place(&address.octets()),
        }
    }

    /// Returns whether the choice of a backend depends on the body of a request.
    #[inline]
    #[must_use]
    pub fn reads_body(&self) -> bool {
        self.prefixes.is_some() || self.hash_on.as_ref().is_some_and(KeySource::reads_body)
    }

    /// Reports whether the key is in the startup message of a connection.
    #[must_use]
    pub fn reads_startup(&self) -> bool {
        matches!(self.hash_on, Some(KeySource::Startup(..)))
    }

    /// Returns the hash of a request's key; `None` if the request has no key.
    #[must_use]
    pub fn place_of_request<R: RequestView>(&self, request: &R) -> Option<u64> {
        let Some(source) = &self.hash_on else {
            return request.client().map(|client| self.place_of_client(client));
        };
        let mut room = KeyRoom::default();
        if let Extracted::Key(key) = source.extract(request, usize::MAX, &mut room) {
            return Some(self.key_place(key));
        }
        // A path without a normal form, or with a very long one, is hashed as it is.
        (*source == KeySource::Path).then(|| self.key_place(request.path()))
    }
}

#[cfg(test)]
impl Group {
    pub(crate) fn parts_mut(&mut self) -> &mut GroupParts {
        &mut self.parts
    }
}
