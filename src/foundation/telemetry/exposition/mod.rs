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

mod buffering;
mod cluster;
mod compression;
mod control;
mod entities;
mod groups;
mod http2;
mod http3;
mod mirror;
mod overload;
mod page;
mod prefix;
mod routes;
mod tally;
mod workers;

use std::sync::Arc;

use weir_base::epoch::Epoch;
use weir_base::id::RouteSerial;
use weir_state::{Backend, Group, Listener};

use crate::exposition::buffering::buffering;
pub use crate::exposition::cluster::ClusterFacts;
use crate::exposition::cluster::cluster;
use crate::exposition::compression::compression;
use crate::exposition::control::node;
use crate::exposition::entities::{LISTENER_BOUNDS, backend_lines, backends, listeners};
use crate::exposition::groups::groups;
use crate::exposition::http2::http2;
use crate::exposition::http3::http3;
use crate::exposition::mirror::mirror;
use crate::exposition::overload::overload;
use crate::exposition::page::{MetricKind, MetricsWriter};
pub use crate::exposition::page::{PART_BYTES, PageParts};
use crate::exposition::prefix::prefixes;
use crate::exposition::routes::requests;
use crate::exposition::workers::{phases, threads_of_workers, workers};
use crate::prefix::PrefixStats;
use crate::stats::{
    BackendStats, ControlStats, ListenerStats, LogStats, PerWorker, StatusCounts, StoreStats,
    WorkerStats,
};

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

/// A route and the counters for its requests that reached no backend.
pub struct RouteFacts<'a> {
    pub site: &'a str,
    /// Name of the route; empty for requests that matched no route of the site. Without a site, the
    /// name of the listener.
    pub route: &'a str,
    /// The number under which backends count the route's requests.
    pub serial: RouteSerial,
    /// Requests that reached no backend.
    pub unplaced: &'a PerWorker<StatusCounts>,
}

/// One backend and its counters.
pub struct BackendFacts<'a> {
    /// The names, the address, the requests in flight and the sums of the counters.
    pub backend: Backend,
    /// Whether the backend can get new requests from this node: it is healthy, and neither draining
    /// nor in maintenance. `None` if it was removed.
    pub up: Option<bool>,
    /// State of the backend's circuit breaker: 0 closed, 1 half-open, 2 open.
    pub breaker: u8,
    /// The estimate of the adaptive policy, if the policy has one for this backend.
    pub estimate: Option<EstimateFacts>,
    /// True if the group has a shadow policy.
    pub shadowed: bool,
    pub stats: &'a PerWorker<BackendStats>,
}

/// One group and its circuit breaker.
pub struct GroupFacts {
    pub group: Group,
    /// Number of backends by status.
    pub backends: Vec<(&'static str, u64)>,
    /// Ejections of the group's backends by cause.
    pub ejections: Vec<(&'static str, u64)>,
    /// State of the circuit breaker: 0 closed, 1 half-open, 2 open.
    pub breaker: u8,
    /// The number of times that each limit was reached, by name.
    pub overflows: Vec<(&'static str, u64)>,
    /// Present use of each limit, by its name.
    pub in_use: Vec<(&'static str, u64)>,
    /// The most requests in flight that the limits of the group and its backends permit.
    pub limit: Option<u32>,
    /// Requests that the queue has refused, by priority.
    pub refused: Vec<(&'static str, u64)>,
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
    /// Listeners that have counters.
    pub listeners: Vec<ListenerFacts<'a>>,
    /// Routes that have counters.
    pub routes: Vec<RouteFacts<'a>>,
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
    /// The access log, if there is one.
    pub log: Option<&'a LogStats>,
    pub process: ProcessFacts,
}

/// Writes the page in parts.
pub fn render(facts: &MetricsSnapshot<'_>, parts: PageParts) {
    let mut page = MetricsWriter::new(parts);
    node(&mut page, facts);
    if let Some((stats, age)) = facts.store {
        shared_store(&mut page, stats, age);
    }
    if let Some(facts) = &facts.cluster {
        cluster(&mut page, facts);
    }
    workers(&mut page, facts);
    threads_of_workers(&mut page, &facts.threads);
    phases(&mut page, facts.workers);
    overload(&mut page, facts.workers);
    http2(&mut page, facts.workers);
    http3(&mut page, facts.workers);
    mirror(&mut page, facts.workers);
    buffering(&mut page, facts.workers);
    compression(&mut page, facts.workers);
    listeners(&mut page, &facts.listeners);
    groups(&mut page, &facts.groups);
    prefixes(&mut page, &facts.groups);
    let lines = backend_lines(&facts.backends, facts.detail);
    requests(&mut page, facts, &lines);
    if facts.detail != BackendDetail::Listener {
        backends(&mut page, &lines, facts.detail);
    }
    if let Some(log) = facts.log {
        access_log(&mut page, log);
    }
    process(&mut page, &facts.process);
    page.finish();
}

fn shared_store(page: &mut MetricsWriter, stats: &StoreStats, age_micros: u64) {
    let help = "Time since this node last verified that it has the newest revision of the store.";
    page.family("weir_store_age_seconds", MetricKind::Gauge, help);
    page.seconds("", age_micros);
    etcd_member(page, stats);
    for (name, help, counter) in [
        (
            "weir_store_reads_total",
            "Linearizable reads of changes in the store.",
            &stats.reads,
        ),
        (
            "weir_store_read_failures_total",
            "Reads to which no member responded, or whose result was not trusted.",
            &stats.read_failures,
        ),
        (
            "weir_store_writes_total",
            "Transactions sent to the store by this node.",
            &stats.writes,
        ),
        (
            "weir_store_write_failures_total",
            "Failed transactions.",
            &stats.write_failures,
        ),
        (
            "weir_store_conflicts_total",
            "Transactions that conflicted with another node's and were evaluated again.",
            &stats.conflicts,
        ),
        (
            "weir_store_watches_total",
            "Watches started, including restarts after a failure.",
            &stats.watches,
        ),
        (
            "weir_store_watch_events_total",
            "Times a watch reported a possible change.",
            &stats.watch_events,
        ),
        (
            "weir_store_registrations_total",
            "Times this node registered its address in etcd under a new lease.",
            &stats.registrations,
        ),
        (
            "weir_store_copy_failures_total",
            "Failed writes of the node's local copy of the store.",
            &stats.copy_failures,
        ),
    ] {
        page.family(name, MetricKind::Counter, help);
        page.sample("", counter.read());
    }
}

fn etcd_member(page: &mut MetricsWriter, stats: &StoreStats) {
    for (name, help, gauge) in [
        (
            "weir_store_db_bytes",
            "Size of the database of the etcd member in use.",
            &stats.db_bytes,
        ),
        (
            "weir_store_db_quota_bytes",
            "Database size at which etcd rejects all writes; its default of 2 GiB if unknown.",
            &stats.db_quota_bytes,
        ),
        (
            "weir_store_member_lag",
            "Changes that the etcd member in use has not applied yet.",
            &stats.member_lag,
        ),
    ] {
        page.family(name, MetricKind::Gauge, help);
        page.sample("", gauge.read());
    }
}

fn access_log(page: &mut MetricsWriter, log: &LogStats) {
    page.single(
        "weir_access_log_lines_total",
        MetricKind::Counter,
        "Lines written to the access log.",
        log.lines.read(),
    );
    page.single(
        "weir_access_log_bytes_total",
        MetricKind::Counter,
        "Bytes written to the access log.",
        log.bytes.read(),
    );
    page.single(
        "weir_access_log_lost_total",
        MetricKind::Counter,
        "Access log lines that could not be written.",
        log.lost.read(),
    );
    page.single(
        "weir_access_log_write_errors_total",
        MetricKind::Counter,
        "Access log batches that could not be written completely.",
        log.write_errors.read(),
    );
    page.single(
        "weir_trace_spans_exported_total",
        MetricKind::Counter,
        "Spans accepted by the trace collector.",
        log.spans_exported.read(),
    );
    page.single(
        "weir_trace_spans_dropped_total",
        MetricKind::Counter,
        "Spans dropped because the queue to the collector was full.",
        log.spans_dropped.read(),
    );
    page.single(
        "weir_trace_spans_rejected_total",
        MetricKind::Counter,
        "Spans not accepted by the trace collector.",
        log.spans_rejected.read(),
    );
}

/// Writes the metrics of the process, with the same names as Prometheus client libraries.
fn process(page: &mut MetricsWriter, process: &ProcessFacts) {
    page.family(
        "process_cpu_seconds_total",
        MetricKind::Counter,
        "User and system CPU time used.",
    );
    page.seconds("", process.cpu_micros);
    page.family(
        "process_start_time_seconds",
        MetricKind::Gauge,
        "Unix time at which the process started.",
    );
    page.seconds("", process.started_unix_micros);
    page.single(
        "process_resident_memory_bytes",
        MetricKind::Gauge,
        "Resident memory.",
        process.resident_bytes,
    );
    page.single(
        "process_virtual_memory_bytes",
        MetricKind::Gauge,
        "Virtual memory.",
        process.virtual_bytes,
    );
    page.single(
        "process_threads",
        MetricKind::Gauge,
        "Threads.",
        process.threads,
    );
    page.single(
        "process_open_fds",
        MetricKind::Gauge,
        "Open descriptors.",
        process.open_fds,
    );
    page.single(
        "process_max_fds",
        MetricKind::Gauge,
        "Maximum number of open descriptors.",
        process.max_fds,
    );
}

#[cfg(test)]
mod tests;
