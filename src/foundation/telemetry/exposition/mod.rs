//! All metrics of one node as a page in the Prometheus text format 0.0.4.
//!
//! Pure: counters go in, text comes out. Counters are summed over workers, because chance decides
//! which worker serves a client; only metrics of a worker itself have a `worker` label. Fault
//! counters of listeners are always present, zero or not, so that the first increase shows in a
//! rate; those of backends only once they are not zero, because there may be ten thousand.
//!
//! The bounds of histograms are powers of two in microseconds. These are edges of the buckets in
//! which latencies are counted, so the cumulative counts are exact. Latencies are rounded down to
//! whole microseconds, and a value equal to a bound counts in the next bucket.

mod backends;
mod cluster;
mod groups;
mod listeners;
mod node;
mod page;
mod routes;
mod series;
mod tally;
mod traffic;
mod workers;

use std::sync::Arc;

use weir_base::epoch::Epoch;
use weir_base::id::RouteSerial;
use weir_state::{AttentionSubject, Backend, Group, Listener};

pub use crate::exposition::cluster::ClusterFacts;
use crate::exposition::page::MetricsWriter;
pub use crate::exposition::page::{PART_BYTES, PageParts};
use crate::prefix::PrefixStats;
use crate::stats::{
    BackendStats, ControlStats, ListenerStats, LogStats, PerWorker, RouteStats, StoreStats,
    WorkerStats,
};
use crate::traffic::Incident;

/// The level of detail of backend metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackendDetail {
    /// Each backend separately.
    #[default]
    Backend,
    /// The sum of the backends of each group.
    Group,
    /// No backends, only how many of each group are up.
    Listener,
}

/// One listener and its counters.
pub struct ListenerFacts<'a> {
    /// The name, the address and the sums of the counters. A listener whose address changed has two
    /// entries until the last table with the old address is freed.
    pub listener: Listener,
    pub stats: &'a PerWorker<ListenerStats>,
}

/// A route and its counters.
pub struct RouteFacts<'a> {
    pub site: &'a str,
    /// Name of the route; empty for requests that matched no route of the site. Without a site, the
    /// name of the listener.
    pub route: &'a str,
    /// The number under which backends count the route's requests.
    pub serial: RouteSerial,
    pub stats: &'a PerWorker<RouteStats>,
}

/// One backend and its counters.
pub struct BackendFacts<'a> {
    /// The names, the address, the requests in flight and the sums of the counters.
    pub backend: Backend,
    /// Whether the backend can get new requests from this node: it is healthy, and neither draining
    /// nor in maintenance. `None` if it was removed.
    pub up: Option<bool>,
    /// 0 if the backend is not ejected, 1 if it is for some requests, 2 if for all.
    pub breaker: u8,
    /// The estimate of the adaptive policy, if the policy has one for this backend.
    pub estimate: Option<EstimateFacts>,
    pub stats: &'a PerWorker<BackendStats>,
}

/// One group and its circuit breaker.
pub struct GroupFacts {
    pub group: Group,
    /// Number of backends by status.
    pub backends: Vec<(&'static str, u64)>,
    /// Number of backends by role, if the group's check selects a primary.
    pub roles: Vec<(&'static str, u64)>,
    /// Ejections of the group's backends by cause.
    pub ejections: Vec<(&'static str, u64)>,
    /// Sticky clients that have left their backends, by reason.
    pub session_moves: Vec<(&'static str, u64)>,
    /// State of the circuit breaker: 0 closed, 1 half-open, 2 open.
    pub breaker: u8,
    /// The number of times that each limit was reached, by name.
    pub overflows: Vec<(&'static str, u64)>,
    /// Current use of each limit, by its name.
    pub in_use: Vec<(&'static str, u64)>,
    /// The most requests in flight that the limits of the group and its backends permit.
    pub limit: Option<u32>,
    /// Requests that the queue has rejected, by priority.
    pub rejected: Vec<(&'static str, u64)>,
    /// The counters of the policy `prefix`, if the group uses it.
    pub prefixes: Option<PerWorker<PrefixStats>>,
}

/// The adaptive policy's estimate for a backend.
#[derive(Clone, Copy, Debug)]
pub struct EstimateFacts {
    /// The expected latency of one more request.
    pub latency_micros: u64,
    /// The backend's latency relative to the group, in thousandths.
    pub pace_permille: u64,
}

/// The operating system's figures for the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessFacts {
    /// CPU time used, user and system.
    pub cpu_micros: u64,
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    pub threads: u64,
    /// Open descriptors.
    pub open_fds: u64,
    /// Maximum number of open descriptors.
    pub max_fds: u64,
    /// Start time, microseconds since 1970.
    pub started_unix_micros: u64,
}

/// The input of one metrics page.
pub struct MetricsSnapshot<'a> {
    pub version: &'a str,
    /// The newest epoch published.
    pub epoch: Epoch,
    /// The level of detail for backends.
    pub detail: BackendDetail,
    /// True if routes, groups and backends are left out for lack of memory.
    pub is_partial: bool,
    /// Listeners that have counters.
    pub listeners: Vec<ListenerFacts<'a>>,
    /// Routes that have counters.
    pub routes: Vec<RouteFacts<'a>>,
    /// Listeners and sites that leave many requests unserved.
    pub incidents: Vec<(AttentionSubject, Incident)>,
    /// The groups in the current table.
    pub groups: Vec<GroupFacts>,
    /// Backends that have counters.
    pub backends: Vec<BackendFacts<'a>>,
    /// Workers, in order.
    pub workers: &'a [Arc<WorkerStats>],
    /// The epoch by which each worker routes new requests.
    pub adopted: Vec<Epoch>,
    /// CPU time of each worker's thread, and time it waited for a CPU, in microseconds.
    pub threads: Vec<Option<(u64, u64)>>,
    pub control: &'a ControlStats,
    /// The store that nodes share, if there is one: its counters, and the microseconds since this
    /// node last knew that it had the newest revision.
    pub store: Option<(&'a StoreStats, u64)>,
    /// The other nodes, if this node is in a cluster.
    pub cluster: Option<ClusterFacts<'a>>,
    /// The files of certificates and revocation lists, and when these expire, in seconds since
    /// 1970.
    pub certificates: Vec<(&'a str, u64)>,
    pub token_keys: Vec<weir_state::TokenKeys>,
    /// The access log, if there is one.
    pub log: Option<&'a LogStats>,
    pub process: ProcessFacts,
}

/// Writes the page in parts.
pub fn render(facts: &MetricsSnapshot<'_>, parts: PageParts) {
    let mut page = MetricsWriter::new(parts);
    node::node(&mut page, facts);
    if let Some((stats, age)) = facts.store {
        node::shared_store(&mut page, stats, age);
    }
    if let Some(facts) = &facts.cluster {
        cluster::cluster(&mut page, facts);
    }
    workers::workers(&mut page, facts);
    traffic::traffic(&mut page, facts.workers);
    listeners::listeners(&mut page, &facts.listeners);
    routes::sites(&mut page, facts);
    groups::groups(&mut page, &facts.groups);
    let series = backends::backend_series(&facts.backends, facts.detail);
    routes::requests(&mut page, facts, &series);
    if facts.detail != BackendDetail::Listener {
        backends::backends(&mut page, &series, facts.detail);
    }
    if let Some(log) = facts.log {
        node::access_log(&mut page, log);
    }
    node::process(&mut page, &facts.process);
    page.finish();
}

#[cfg(test)]
mod tests;
