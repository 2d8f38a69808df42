//! The routing table: everything a worker needs to serve traffic, immutable, with an epoch.
//!
//! The control thread compiles it and sends it whole to every worker; it never changes afterwards.
//! A request keeps the table it began with until its last retry. Names and addresses are resolved
//! in advance, so the hot path looks up only the request's own host and path by text. Values that
//! change per request (in-flight, counters) or with health are reached through the `load`, `gate`,
//! `standing` and `stats` handles, which belong to stable slots and outlive any table.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_base::address::Address;
use weir_base::cold::unlikely;
use weir_base::drain::DrainTerms;
use weir_base::epoch::Epoch;
use weir_base::id::{
    BackendIndex, BackendSlot, GroupIndex, GroupSlot, ListenerSlot, ShardIndex, WorkerId,
};
use weir_base::time::ticks::Timeout;
use weir_config::ObjectList;
use weir_config::{
    Authentication, GroupConfig, GroupHttp2, IdentityHeaders, ListenerConfig, Outlier, Overload,
    Priority, Retry, SiteConfig,
};
pub use weir_config::{
    BackendState, ErrorPage, ForwardedHeaders, GroupTimeouts, ListenerTimeouts, Protocol,
    ProxyProtocol, RouteAction,
};
pub use weir_config::{OnDown, Reuse};
use weir_hashing::hash_key;
use weir_telemetry::stats::{BackendStats, ListenerStats, PerWorker};
use weir_tls::{Challenges, ClientTls, ServerTls, VerifiedName};
use weir_trial::LiveTrial;

use crate::admission::access::{AccessRules, ClientConnections, ClientRate, DeniedBy};
use crate::admission::client_limits::ClientLimits;
use crate::admission::network_set::NetworkSet;
use crate::backends::auto_limit::AutoLimit;
use crate::backends::availability::{
    Availability, AvailabilityBits, BackendAvailability, GroupStanding, LeavingMark,
};
use crate::backends::breaker::CircuitBreaker;
use crate::backends::connection_settings::ConnectionSettings;
use crate::backends::judgement::{GroupHistory, GroupNorm};
use crate::backends::limit::{LimitCounter, LimitReached, Limited, Permit, QueueLimit};
use crate::backends::load::BackendLoad;
use crate::backends::policy::Policy;
pub use crate::backends::policy::Tier;
use crate::backends::prefix::GroupPrefixes;
use crate::backends::retry_budget::RetryAllowance;
use crate::backends::sticky::Sticky;
use crate::route::handshake::{TlsBySite, WithheldHosts};
use crate::route::hosts::HostMap;
use crate::route::matcher::Destination;
use crate::route::path_guard::PathGuard;
use crate::route::shard::ShardRule;
use crate::route::shard::key::{Extracted, KeyRoom, KeySource, RequestView};
use crate::route::site::{Route, RouteAccount, RoutePosition, Site};
use crate::route::successors::SiteNames;
use crate::route::trial::ListenerTrial;
use crate::rules::MessageRules;
use crate::rules::path::PathChange;
use crate::rules::redirect::HttpsRedirects;

/// The routing table of one epoch; empty by default.
#[derive(Default)]
pub struct Table {
    pub epoch: Epoch,
    /// Listeners by [`ListenerSlot`]; `None` if a slot is no longer in use.
    pub listeners: Vec<Option<Arc<Listener>>>,
    /// Groups by [`GroupIndex`]: those of the configuration in its order, then subsets of them.
    /// The position of a removed group may be vacant.
    pub groups: ObjectList<Group>,
    /// One group for each way of marking session ids, up to a limit.
    pub session_groups: Vec<Arc<Group>>,
    /// Shard rules by [`ShardIndex`].
    pub shards: Vec<Arc<ShardRule>>,
    /// The last epoch that may have routed further requests to a stateful rule.
    pub rerouted_at: Epoch,
    /// True if a shard rule has `on_move = "close"`, or a group has `rebalance`.
    pub moves_connections: bool,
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
        for backend in self.groups.iter().flat_map(|group| &group.backends) {
            backend.standing.set(Availability {
                state: backend.state,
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
        self.whole_groups().find(|group| &*group.name == name)
    }

    /// Returns the configured groups in their order, without subsets by required labels.
    pub fn whole_groups(&self) -> impl Iterator<Item = &Arc<Group>> {
        self.groups.iter().filter(|group| group.required.is_empty())
    }

    #[must_use]
    pub fn group(&self, index: GroupIndex) -> &Group {
        &self.groups[index.index()]
    }

    /// Returns the requests and connections a group has in flight, over all workers of the node.
    #[must_use]
    pub fn load(&self, index: GroupIndex) -> u64 {
        u64::from(self.group(index).load.in_flight())
    }

    #[must_use]
    pub fn shard(&self, index: ShardIndex) -> &ShardRule {
        &self.shards[index.index()]
    }
}

/// One listening address, and how its connections and requests are handled.
pub struct Listener {
    /// Stable slot.
    pub slot: ListenerSlot,
    /// The address of its sockets, one of those in its configuration.
    pub address: Address,
    pub config: Arc<ListenerConfig>,
    /// The sites that it serves, in no particular order.
    pub sites: ObjectList<Site>,
    /// Finds the site of a request.
    pub hosts: HostMap,
    /// Finds a site by its name.
    pub site_names: SiteNames,
    /// The hosts for which its sites may only redirect; `None` if there are none.
    pub withheld_hosts: Option<WithheldHosts>,
    /// The settings for requests that belong to no site.
    pub site_defaults: Arc<SiteConfig>,
    /// The destination to which a tcp listener relays the connections that belong to no site.
    pub relay_to: Option<Destination>,
    /// The clients that may use the listener.
    pub access: Option<AccessRules>,
    /// The identity headers of all its sites. No client's copy counts in a request without a site.
    pub identity_headers: IdentityHeaders,
    /// True if the listener or one of its sites has access rules or authentication.
    pub has_access_rules: bool,
    /// The sites that have a version on trial; `None` if none has.
    pub trial: Option<ListenerTrial>,
    /// True with access rules or a trial, so that a request tests for both at once.
    pub looks_at_clients: bool,
    /// True if one of its sites has rules for messages.
    pub has_rules: bool,
    /// The limit on the open connections of each client.
    pub client_connections: Option<ClientConnections>,
    /// The counters of requests that belong to no site.
    pub rest_account: RouteAccount,
    /// The permits for connections from clients.
    pub gate: Arc<LimitCounter>,
    /// TLS with the clients, if weir terminates it.
    pub tls: Option<ServerTls>,
    /// Which requests are redirected to https; `None` with TLS, or if no site has such a redirect.
    pub https_redirects: Option<HttpsRedirects>,
    /// The TLS of the sites; `None` if it is that of the listener for all of them.
    pub tls_by_site: Option<TlsBySite>,
    /// The paths to which weir itself responds, if there are any.
    pub own_paths: Option<OwnPaths>,
    /// The value of the Alt-Svc header of its responses.
    pub alt_svc: Option<Box<str>>,
    /// The peers whose connections must begin with a PROXY header.
    pub proxy_protocol_from: NetworkSet,
    /// The proxies whose forwarding headers and request ids are kept and extended.
    pub trusted_proxies: NetworkSet,
    /// Counters by worker.
    pub stats: PerWorker<ListenerStats>,
}

/// The paths to which weir itself responds, whatever the routes are.
pub struct OwnPaths {
    /// `monitor_path`.
    monitor: Option<String>,
    challenges: Arc<Challenges>,
}

impl OwnPaths {
    /// Returns the paths of a listener, if there are any. Listeners with TLS respond to ACME
    /// challenges too, because CAs follow redirects (RFC 8555, section 8.3).
    #[must_use]
    pub fn for_listener(
        listener: &ListenerConfig,
        challenges: &Arc<Challenges>,
    ) -> Option<OwnPaths> {
        let own = OwnPaths {
            monitor: listener.monitor_path.clone(),
            challenges: Arc::clone(challenges),
        };
        (own.monitor.is_some() || !own.challenges.is_empty()).then_some(own)
    }

    fn contain(&self, path: &[u8]) -> bool {
        let monitor = self.monitor.as_ref();
        monitor.is_some_and(|monitor| monitor.as_bytes() == path) || self.response(path).is_some()
    }

    /// Returns the response to the challenge of an ACME CA.
    #[must_use]
    pub fn response(&self, path: &[u8]) -> Option<&str> {
        self.challenges.response(path)
    }
}

impl Listener {
    /// Takes a permit for a connection.
    ///
    /// # Errors
    /// If the limit is reached.
    pub fn take_connection(&self) -> Result<Permit, LimitReached> {
        self.gate
            .take(Limited::Connections, self.config.connections_max)
    }

    /// Returns the route of a request; `None` if no site has its host. Requests for `own_paths`
    /// have no route either; weir itself responds.
    #[inline(always)]
    #[must_use]
    pub fn choose<R: RequestView>(&self, request: &R) -> Option<RoutePosition> {
        let site = self.hosts.find_site(request.host())?;
        self.choose_in(site, request)
    }

    /// Returns the route of a request in the site at this position; `None` if its host is withheld
    /// from that site.
    #[inline(always)]
    #[must_use]
    pub fn choose_in<R: RequestView>(&self, site: u32, request: &R) -> Option<RoutePosition> {
        let found = &self.sites[site as usize];
        let to_https = unlikely(self.https_redirects.as_ref())
            .filter(|redirects| redirects.apply_to(request))
            .and(found.to_https);
        let route = to_https.unwrap_or_else(|| found.choose(request));
        let is_withheld =
            self.withholds(request.host()) && found.routes[route as usize].redirect.is_none();
        (!is_withheld).then_some(RoutePosition { site, route })
    }

    /// Reports whether a host belongs to a protected site that this listener does not serve.
    #[inline(always)]
    #[must_use]
    pub fn withholds(&self, host: &[u8]) -> bool {
        unlikely(self.withheld_hosts.as_ref()).is_some_and(|hosts| hosts.contain(host))
    }

    /// Reports whether weir itself responds to this path.
    #[inline(always)]
    #[must_use]
    pub fn owns_path(&self, path: &[u8]) -> bool {
        unlikely(self.own_paths.as_ref()).is_some_and(|own| own.contain(path))
    }

    #[inline]
    #[must_use]
    pub fn site(&self, at: RoutePosition) -> &Site {
        &self.sites[at.site as usize]
    }

    #[inline]
    #[must_use]
    pub fn route(&self, at: RoutePosition) -> &Route {
        &self.site(at).routes[at.route as usize]
    }

    /// Returns the headers that the client of a request with this route cannot set.
    #[must_use]
    pub fn identity_headers_at(&self, at: Option<RoutePosition>) -> &IdentityHeaders {
        at.map_or(&self.identity_headers, |at| &self.site(at).identity_headers)
    }

    /// Returns the maximum size of the body of a request.
    #[inline]
    #[must_use]
    pub fn body_bytes_max(&self, at: Option<RoutePosition>) -> u64 {
        match at {
            Some(at) => self.route(at).body_bytes_max,
            None => self.site_defaults.limits.body_bytes_max(),
        }
    }

    /// Returns the longest pause in the body of a message, on the side of the client.
    #[inline]
    #[must_use]
    pub fn body_timeout(&self, at: Option<RoutePosition>) -> Timeout {
        match at {
            Some(at) => self.route(at).body_timeout,
            None => self.site_defaults.timeouts.body,
        }
    }

    /// Returns the priority of a route in the queue of its group.
    #[must_use]
    pub fn priority(&self, at: Option<RoutePosition>) -> Priority {
        at.map_or(self.site_defaults.priority, |at| self.route(at).priority)
    }

    /// Returns the pages for the errors of a route.
    #[must_use]
    pub fn error_pages(&self, at: Option<RoutePosition>) -> &[ErrorPage] {
        let Some(at) = at else {
            return &self.site_defaults.error_pages;
        };
        let site = &self.site(at).config;
        // The last routes are not in the configuration: they have the requests that match no other.
        let route = site.routes.get(at.route as usize);
        route
            .map(|route| &route.error_pages[..])
            .filter(|pages| !pages.is_empty())
            .unwrap_or(&site.error_pages)
    }

    /// Reports whether a request to this group is rejected, because the replacements of its path
    /// would make a `..` segment or take too much work.
    #[inline]
    #[must_use]
    pub fn rejects_new_path(&self, at: RoutePosition, group: &Group, target: &[u8]) -> bool {
        let site = self.site(at);
        if !unlikely(site.path_guard != PathGuard::Off) {
            return false;
        }
        let levels = [&site.rules, &self.route(at).rules, &group.rules];
        let changes = levels
            .into_iter()
            .filter_map(|rules| rules.as_ref()?.request.path());
        PathChange::reject(changes, target)
    }

    /// Returns the access rules for the requests of a route, in their order.
    pub fn access_rules(&self, at: Option<RoutePosition>) -> impl Iterator<Item = &AccessRules> {
        let for_site = at.and_then(|at| self.site(at).access.as_deref());
        let for_route = at.and_then(|at| self.route(at).access.as_deref());
        self.access.iter().chain(for_site).chain(for_route)
    }

    /// Checks whether the client of a request may use the listener, the site and this route, and
    /// counts the request for the rate limits that are due.
    ///
    /// # Errors
    /// If the client may not use them.
    pub fn check_access<R: RequestView>(
        &self,
        table: &Table,
        request: &R,
        at: Option<RoutePosition>,
        now_micros: u64,
        is_due: impl Fn(&ClientRate) -> bool,
    ) -> Result<(), DeniedBy> {
        self.access_rules(at).try_for_each(|rules| {
            rules.check(request, &table.identity_headers, now_micros, &is_due)
        })
    }

    /// Reports whether a request could evade a rate limit or a login service by the spelling of its
    /// method or of a header. A service often has rules for methods, which weir cannot see.
    #[must_use]
    pub fn rejects_spelling(&self, request: &impl RequestView, at: Option<RoutePosition>) -> bool {
        let login = at.and_then(|at| self.route(at).authentication.as_ref());
        let asks_service =
            login.is_some_and(|login| matches!(login.method, Authentication::Forward(_)));
        let mut rates = self.access_rules(at).flat_map(AccessRules::rates);
        asks_service && KeySource::Method.is_misspelled(request)
            || rates.any(|rate| rate.is_evaded_by(request))
    }

    /// Reports whether the listener, the site and this route admit a client with this address. It
    /// counts nothing for the rate limits.
    #[must_use]
    pub fn admits_address(&self, client: Option<IpAddr>, at: Option<RoutePosition>) -> bool {
        // A connection that has already ended has no address.
        self.access_rules(at)
            .all(|rules| client.is_some_and(|client| rules.admits(client)))
    }

    /// Reports whether clients are checked when they connect.
    #[must_use]
    pub fn checks_connections(&self) -> bool {
        let is_relay = self.config.protocol == Protocol::Tcp;
        self.client_connections.is_some() || self.has_access_rules && is_relay
    }

    /// Returns the counters of a route.
    #[inline]
    #[must_use]
    pub fn account(&self, at: Option<RoutePosition>) -> &RouteAccount {
        at.map_or(&self.rest_account, |at| &self.route(at).account)
    }
}

/// A named set of interchangeable backends.
pub struct Group {
    /// Stable slot.
    pub slot: GroupSlot,
    pub config: Arc<GroupConfig>,
    /// Name from the configuration.
    pub name: Arc<str>,
    /// Empty for a configured group. A group with labels here is a subset of a configured one, for
    /// rules that require labels: it has only the backends with all of these labels.
    pub required: Arc<[Arc<str>]>,
    pub policy: Policy,
    pub backends: Vec<Backend>,
    /// The settings with which connections to the backends are opened.
    pub connection: Arc<ConnectionSettings>,
    /// The limits of HTTP/2, if the backends speak it.
    pub http2: Option<GroupHttp2>,
    /// The version of the PROXY protocol header that is sent to the backends, if any.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// The rules for requests to the group and their responses.
    pub rules: Option<Arc<MessageRules>>,
    /// The requests in flight at all backends of the group, by any route.
    pub load: BackendLoad,
    /// The usual response times and errors.
    pub norm: GroupNorm,
    /// What is normal for each URL class.
    pub history: GroupHistory,
    /// The seed for hashing keys that place requests on backends.
    pub key_seed: u64,
    pub timeouts: GroupTimeouts,
    /// Maximum number of retries of a request, unless its route sets another.
    pub retries_max: u32,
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
    /// The key for policies that place requests by a key; the client's address if `None`.
    pub hash_on: Option<KeySource>,
    /// The known contents of the backends' caches, if the policy is `prefix`.
    pub prefixes: Option<Arc<GroupPrefixes>>,
    pub sticky: Option<Sticky>,
    /// The queue in which requests wait while every backend is at a hard limit.
    pub queue: QueueLimit,
    pub outlier: Arc<Outlier>,
    pub retry: Arc<Retry>,
    /// The retries that one worker may start.
    pub retry_allowance: RetryAllowance,
    /// The time without a response after which a hedge is sent.
    pub hedge: Option<Duration>,
    /// The limits and circuit breaker of the group as a whole.
    pub breaker: CircuitBreaker,
    /// The adaptive limit, if `requests_max` is "auto".
    pub auto_limit: Option<Arc<AutoLimit>>,
    /// The current state of the group.
    pub standing: GroupStanding,
}

impl Backend {
    /// Returns whether the backend is in maintenance, or down according to a health check or
    /// heartbeat. An ejection does not count.
    #[must_use]
    pub fn is_out(&self) -> bool {
        let now = self.standing.word().standing();
        !now.available || now.state == BackendState::Maint
    }

    /// Reports whether the backend is draining or in maintenance.
    #[must_use]
    pub fn is_withdrawn(&self) -> bool {
        self.standing.word().standing().state != BackendState::Ready
    }
}

impl Group {
    /// Estimates the memory of the group, which shares its counters with other tables.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Group>() + size_of_val(&*self.backends) + self.policy.memory_bytes()
    }

    /// Records that `worker` sends a request to a backend.
    #[inline(always)]
    pub fn enter(&self, backend: BackendIndex, worker: WorkerId) {
        let backend = &self.backends[backend.index()];
        backend.load.up(worker);
        self.load.up(worker);
        for load in &backend.shared_by {
            load.up(worker);
        }
    }

    /// Returns whether connections to `backend` are limited, by its own limit or by that of the
    /// group.
    #[inline]
    #[must_use]
    pub fn limits_connections(&self, backend: &Backend) -> bool {
        backend.connections_max.is_some() || self.breaker.connections_max().is_some()
    }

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

    /// Returns whether the choice of a backend depends on the contents of a request.
    #[inline]
    #[must_use]
    pub fn looks_at_requests(&self) -> bool {
        self.sticky.is_some() || self.needs_key()
    }

    /// Returns whether the choice of a backend depends on the body of a request.
    #[inline]
    #[must_use]
    pub fn reads_body(&self) -> bool {
        self.prefixes.is_some() || self.hash_on.as_ref().is_some_and(KeySource::reads_body)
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

    /// Returns how long one attempt may wait for its response.
    #[must_use]
    pub fn attempt_timeout(&self) -> Timeout {
        let whole = self.timeouts.response;
        self.retry
            .per_try_timeout
            .map_or(whole, |time| time.min(whole))
    }

    /// Records that all requests and connections of `worker` have ended at once.
    pub fn leave_all(&self, worker: WorkerId) {
        self.load.set(worker, 0);
        for backend in &self.backends {
            backend.load.set(worker, 0);
            for load in &backend.shared_by {
                load.set(worker, 0);
            }
            let stats = backend.stats.for_worker(worker);
            stats.connections_open.set(0);
            stats.connections_idle.set(0);
            stats.long_connections.set(0);
        }
        self.queue.waiting.open();
    }

    /// Records the end of a request that `worker` has sent to a backend.
    #[inline(always)]
    pub fn leave(&self, backend: BackendIndex, worker: WorkerId) {
        let backend = &self.backends[backend.index()];
        backend.load.down(worker);
        self.load.down(worker);
        for load in &backend.shared_by {
            load.down(worker);
        }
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
    /// The configured state when the table was made. It may change without a new table, so requests
    /// follow it only while `leaving` is set, and otherwise `standing`.
    pub state: BackendState,
    pub leaving: LeavingMark,
    /// When the backend's drain began, and when sticky clients are moved, if configured.
    pub drain: DrainTerms,
    /// The labels of the backend, which rules can require.
    pub labels: Vec<Arc<str>>,
    /// TLS with the backend, if the group uses it.
    pub tls: Option<Box<BackendTls>>,
    /// TLS of health checks, if they use other settings than requests.
    pub check_tls: Option<Box<BackendTls>>,
    /// The port of the backend's agent, if it differs from that of the group.
    pub agent_port: Option<u16>,
    /// The limit on open connections over all workers, including idle ones.
    pub connections_max: Option<u32>,
    /// The limit on requests in flight over all workers.
    pub requests_max: Option<u32>,
    /// Counters by worker.
    pub stats: PerWorker<BackendStats>,
    /// The requests in flight at the backend, and its response times.
    pub load: BackendLoad,
    /// The loads of other groups that the backend belongs to: subsets by required labels, and the
    /// whole group.
    pub shared_by: Box<[BackendLoad]>,
    /// The counter of the backend's hard limits.
    pub gate: Arc<LimitCounter>,
    /// The current health of the backend on this node.
    pub standing: BackendAvailability,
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
        if self.leaving.is_set() {
            return false;
        }
        let word = self.standing.latest_word();
        word.state() == BackendState::Ready && self.weight > 0 && word.is_up()
    }

    /// Returns whether a hard limit or the reported capacity keeps the backend from taking one more
    /// request. `has_idle` returns whether the calling worker has an idle connection to a backend.
    #[must_use]
    pub fn is_full(&self, has_idle: &dyn Fn(BackendSlot) -> bool) -> bool {
        let gate = &self.gate;
        let requests_max = self.requests_max(self.standing.word());
        if requests_max
            .is_some_and(|max| gate.is_reached(Limited::Requests, max, || self.load.in_flight()))
        {
            return true;
        }
        let unconnected = self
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
        match (self.requests_max, word.capacity()) {
            (Some(configured), Some(reported)) => Some(configured.min(reported)),
            (configured, reported) => configured.or(reported),
        }
    }

    /// Returns whether, since the last call, the limit has prevented a worker from opening a
    /// connection. If so, the other workers should close idle connections.
    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.connections_max.is_some() && self.gate.take_starved()
    }

    /// Takes a permit for a request, if requests are limited.
    ///
    /// # Errors
    /// If the limit is reached.
    #[inline]
    pub fn take_request(&self) -> Result<Option<Permit>, LimitReached> {
        let max = self.requests_max(self.standing.word());
        max.map(|max| self.gate.take(Limited::Requests, max))
            .transpose()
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

    /// Returns the number of open connections, over all workers.
    fn open(&self) -> u32 {
        let workers = self
            .stats
            .iter()
            .map(|worker| worker.connections_open.read());
        workers.fold(0, u32::wrapping_add)
    }
}
