//! Counters of each worker: plain structs that the hot path adds to and the control thread reads.
//!
//! They live in `Arc`s of the control thread's registry, keyed by stable slots, so they outlive
//! routing tables. A table carries one handle per worker; a worker touches only its own. The large
//! parts (histograms, counts by status) are allocated with their first value: a backend that serves
//! nothing costs a few hundred bytes per worker, so there may be ten thousand. The values that
//! policies read for each pick are kept separately, on `balance::backends::load`'s board.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use strum::VariantArray;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::WorkerId;

use crate::batch_histogram::BatchHistogram;
use crate::counter::{Counter, Gauge};
pub use crate::health::HealthStats;
use crate::histogram::LatencyHistogram;
use crate::http3::Http3Stats;
use crate::outcome::OutcomeKind;
use crate::overload::OverloadStats;
use crate::panics::WorkerPanics;
use crate::route_status::RouteCounts;
use crate::traffic::OutcomeCounts;

/// One `T` for each worker, each in its own allocation so that two workers never share a cache
/// line. It is made on first use, because most sites and backends of a large table are idle.
pub struct PerWorker<T> {
    workers: Arc<[OnceLock<Box<Padded<T>>>]>,
}

#[repr(align(128))]
#[derive(Default)]
struct Padded<T>(T);

impl<T> Clone for PerWorker<T> {
    fn clone(&self) -> Self {
        PerWorker {
            workers: Arc::clone(&self.workers),
        }
    }
}

impl<T: Default> PerWorker<T> {
    #[must_use]
    pub fn new(workers: usize) -> Self {
        PerWorker {
            workers: (0..workers).map(|_| OnceLock::new()).collect(),
        }
    }

    /// Returns the value of one worker.
    #[inline]
    #[must_use]
    pub fn for_worker(&self, worker: WorkerId) -> &T {
        &self.workers[worker.index()].get_or_init(Box::default).0
    }
}

impl<T> PerWorker<T> {
    /// Returns the value of one worker, if that has used it.
    #[must_use]
    pub fn get(&self, worker: WorkerId) -> Option<&T> {
        Some(&self.workers[worker.index()].get()?.0)
    }

    #[must_use]
    pub fn workers(&self) -> usize {
        self.workers.len()
    }

    /// Returns the memory of all workers' values in bytes, without what these have allocated
    /// themselves.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of_val(&*self.workers) + self.iter().count() * size_of::<Padded<T>>()
    }

    /// Reports whether both are handles of the same values.
    #[must_use]
    pub fn is_same(&self, other: &PerWorker<T>) -> bool {
        Arc::ptr_eq(&self.workers, &other.workers)
    }

    /// Reports whether another handle exists, through which the values may still change.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.workers) > 1
    }

    /// Returns the values of the workers that have used them.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.workers.iter().filter_map(|cell| Some(&cell.get()?.0))
    }
}

/// Requests by status code. Most backends return only 200, so the 4 KB of counters for other codes
/// are allocated with the first of them.
#[derive(Default)]
pub struct StatusCounts {
    ok: Counter,
    others: OnceLock<Box<Others>>,
}

struct Others {
    counts: [Counter; 500],
    total: Counter,
    unserved: Counter,
}

impl StatusCounts {
    /// Counts one response of `status` (100 to 599; anything else counts as 599).
    #[inline]
    pub fn inc(&self, status: u16) {
        if status == 200 {
            return self.ok.inc();
        }
        let index = usize::from(status).wrapping_sub(100).min(499);
        let others = self.others();
        others.counts[index].inc();
        others.total.inc();
    }

    /// Counts a request by the status that its client got, and by whether it was served.
    #[inline]
    pub fn inc_request(&self, status: u16, outcome: OutcomeKind) {
        self.inc(status);
        if unlikely(outcome.is_unserved()) {
            self.others().unserved.inc();
        }
    }

    fn others(&self) -> &Others {
        self.others.get_or_init(|| {
            Box::new(Others {
                counts: std::array::from_fn(|_| Counter::default()),
                total: Counter::default(),
                unserved: Counter::default(),
            })
        })
    }

    /// Returns the number of requests that were not served.
    #[must_use]
    pub fn unserved(&self) -> u64 {
        self.others.get().map_or(0, |others| others.unserved.read())
    }

    /// Returns the number of all responses.
    #[must_use]
    pub fn total(&self) -> u64 {
        let others = self.others.get();
        self.ok.read() + others.map_or(0, |others| others.total.read())
    }

    /// Returns `(status, count)` of every status seen, in rising order.
    pub fn iter(&self) -> impl Iterator<Item = (u16, u64)> + '_ {
        let others = self
            .others
            .get()
            .map_or(&[][..], |others| &others.counts[..]);
        let (below, above) = others.split_at(others.len().min(100));
        (100_u16..)
            .zip(below)
            .chain([(200, &self.ok)])
            .chain((200..).zip(above))
            .map(|(status, counter)| (status, counter.read()))
            .filter(|(_, count)| *count > 0)
    }
}

/// One worker's counters for one listener.
#[derive(Default)]
pub struct ListenerStats {
    /// Connections accepted.
    pub connections: Counter,
    /// Connections open now.
    pub connections_open: Gauge,
    /// Bytes received from clients.
    pub bytes_received: Counter,
    /// Bytes sent to clients.
    pub bytes_sent: Counter,
    /// Requests by the status sent to the client (HTTP).
    pub requests: StatusCounts,
    /// Exchanges and connections that failed, by [`Fault`].
    pub faults: [Counter; Fault::VARIANTS.len()],
    /// Time from the first byte of the request to the last of the response, both on the client's
    /// side.
    pub latency: LatencyHistogram,
    /// Time from the first byte of the request until its response began, or it ended without one.
    pub head_latency: LatencyHistogram,
    pub outcomes: OutcomeCounts,
    /// Accepts that failed (out of descriptors, for example).
    pub accept_errors: Counter,
}

/// One worker's counters for one route.
#[derive(Default)]
pub struct RouteStats {
    /// Requests that reached no backend.
    pub unplaced: StatusCounts,
    /// All requests of the site. Only its route without a name counts them.
    pub site: OutcomeCounts,
}

const _: () = assert!(Fault::KeyMoving as usize + 1 == Fault::VARIANTS.len());

/// One worker's counters for one backend.
#[derive(Default)]
pub struct BackendStats {
    /// Connections established.
    pub connects: Counter,
    /// Connections that could not be established.
    pub connect_failures: Counter,
    /// Connections open now, idle ones included.
    pub connections_open: Gauge,
    /// Idle connections in the pool, as of the last second.
    pub connections_idle: Gauge,
    /// Relays, tunnels and streams in progress. They are counted only in groups with `rebalance`.
    pub long_connections: Gauge,
    /// Requests sent over a reused connection.
    pub reuses: Counter,
    /// Requests (or connections) retried on another backend after failing here.
    pub retries: Counter,
    /// Retries and hedges to this backend that the retry budget or the group's limit on retries did
    /// not allow.
    pub retries_rejected: Counter,
    /// Hedges sent to this backend because a different backend was slow.
    pub hedges: Counter,
    /// Hedges that this backend served before the other one.
    pub hedges_won: Counter,
    /// Bytes sent to the backend.
    pub bytes_sent: Counter,
    /// Bytes received from the backend.
    pub bytes_received: Counter,
    /// Requests by the status that the backend returned.
    pub requests: StatusCounts,
    /// Requests for which this was the last backend, by route and by the status sent to the client.
    pub responded: RouteCounts,
    /// Exchanges that failed while they were at this backend, by [`Fault`]. The last fault is never
    /// that of a backend, and its counter would take another cache line for each worker.
    pub faults: [Counter; Fault::KeyMoving as usize],
    /// Attempts whose outcome shows whether the backend works.
    pub judged_attempts: Counter,
    /// Those that have failed, possibly after their response had begun.
    pub failed_attempts: Counter,
    /// Attempts of HTTP requests that have begun.
    pub sent: Counter,
    /// Time from dispatch to the response head.
    pub latency: LatencyHistogram,
}

impl BackendStats {
    pub fn count_fault(&self, fault: Fault) {
        if let Some(counter) = self.faults.get(fault as usize) {
            counter.inc();
        }
    }
}

/// Counters of one worker's event loop and thread.
#[derive(Default)]
pub struct WorkerStats {
    /// Iterations of the event loop; each waits once for completions.
    pub turns: Counter,
    /// Completions handled.
    pub completions: Counter,
    /// Durations of phases that few requests go through.
    pub phases: PhaseStats,
    /// Time that the worker itself takes for requests and responses.
    pub forwarding: ForwardingStats,
    /// Iterations by their number of completions.
    pub batches: BatchHistogram,
    /// The kernel's ID of the worker's thread; 0 before the thread runs.
    pub thread: Gauge,
    /// 1 if the worker uses io_uring, 0 if it uses epoll.
    pub io_uring: Gauge,
    /// Times the kernel had no receive buffer left.
    pub buffer_starved: Counter,
    /// Buffers in use beyond those posted to the kernel.
    pub buffers_held: Gauge,
    /// Access log records dropped because the ring was full.
    pub log_dropped: Counter,
    /// Times this worker freed the memory of many connections or buffers.
    pub released: Counter,
    /// 1 while other nodes should get the clients; set by the control thread.
    pub not_ready: Gauge,
    pub panics: WorkerPanics,
    pub overload: OverloadStats,
    pub http2: Http2Stats,
    pub http3: Http3Stats,
    pub mirror: MirrorStats,
    pub buffering: BufferingStats,
    pub compression: CompressionStats,
    pub stateful: StatefulStats,
}

/// The state of a worker's stateful shard rules.
#[derive(Default)]
pub struct StatefulStats {
    /// 1 while all their keys must wait, because this process might miss a move; set by the
    /// control thread.
    pub fenced: Gauge,
    /// Requests and connections that wait for their key.
    pub waiting: Gauge,
    /// Requests that were passed on to the group that a backend has named.
    pub redirects: Counter,
    /// 1 while a backend may still work on a request that has ended without a response.
    pub has_unanswered: Gauge,
}

/// Counters of buffered request and response bodies.
#[derive(Default)]
pub struct BufferingStats {
    /// Bytes in memory now; it falls by wrapping around.
    pub memory_bytes: Counter,
    /// Bytes in files now; it falls by wrapping around.
    pub file_bytes: Counter,
    pub written_bytes: Counter,
    /// Bodies that found no space.
    pub full: Counter,
    /// Failed reads and writes.
    pub file_errors: Counter,
}

/// Counters of the responses that weir compresses.
#[derive(Default)]
pub struct CompressionStats {
    pub gzip: Counter,
    pub zstd: Counter,
    /// Responses that were sent plain, because the worker had too much to compress.
    pub skipped: Counter,
    /// Bytes of bodies before compression.
    pub bytes_in: Counter,
    /// Bytes of bodies after compression.
    pub bytes_out: Counter,
}

/// Counters of the requests that were chosen for a mirror.
#[derive(Default)]
pub struct MirrorStats {
    /// Copies for which a backend was chosen.
    pub sent: Counter,
    /// Copies for which the group had no backend with capacity.
    pub no_backend: Counter,
    /// Copies that were dropped, because the table changed while their request waited.
    pub outdated: Counter,
    /// Requests that were not copied, because their body is too long.
    pub too_large: Counter,
    /// Requests that were not copied, because too many copies were unfinished, or the node was
    /// overloaded or draining.
    pub overload: Counter,
}

/// Counters of misuse and errors on HTTP/2 connections to clients and to backends.
#[derive(Default)]
pub struct Http2Stats {
    /// Frames without use, such as PING and empty DATA.
    pub useless_frames: Counter,
    /// Streams that clients have reset before the response was complete.
    pub cancelled_streams: Counter,
    /// Streams above the permitted number.
    pub refused_streams: Counter,
    /// Streams reset because of an error of the other end.
    pub stream_errors: Counter,
    /// Connections ended because the abuse budget was used up, or another limit exceeded.
    pub exceeded_limits: Counter,
    /// Connections ended because of another error of the other end.
    pub protocol_errors: Counter,
}

/// Durations of request phases that the latencies of listeners and backends do not show separately.
/// Only phases that took time are counted.
#[derive(Default)]
pub struct PhaseStats {
    /// Time from the first to the last byte of a request head that arrived in pieces.
    pub client_wait: LatencyHistogram,
    /// Time in the queue for a backend.
    pub queue: LatencyHistogram,
    /// Time from dispatch to the connection, if a new one was needed.
    pub connect: LatencyHistogram,
    /// Total time from the dispatch to the last backend until its response began.
    pub upstream_micros: Counter,
}

impl PhaseStats {
    /// Counts the phases of a request. Only the owning worker may call it.
    #[inline(always)]
    pub fn record(&self, client_wait: u64, queue: u64, connect: u64) {
        for (phase, micros) in [
            (&self.client_wait, client_wait),
            (&self.queue, queue),
            (&self.connect, connect),
        ] {
            if unlikely(micros > 0) {
                phase.record_micros(micros);
            }
        }
    }
}

/// Time from the start of the loop iteration that has received a message to the end of that
/// iteration, when the message is passed on. A busy worker measures some iterations only, because
/// each measurement reads the clock, and counts each of them for those that it has left out.
#[derive(Default)]
pub struct ForwardingStats {
    /// Times of requests.
    pub to_backend: LatencyHistogram,
    /// Times of responses.
    pub to_client: LatencyHistogram,
}

/// The log thread's counters.
#[derive(Default)]
pub struct LogStats {
    /// Lines written.
    pub lines: Counter,
    /// Bytes written.
    pub bytes: Counter,
    /// Lines that could not be written.
    pub lost: Counter,
    /// Batches that could not be written completely.
    pub write_errors: Counter,
    /// Spans dropped because the collector was too slow.
    pub spans_dropped: Counter,
    /// Spans accepted by a collector. The control thread counts them.
    pub spans_exported: Counter,
    /// Spans rejected by the collector. The control thread counts them.
    pub spans_rejected: Counter,
}

/// Counters for a store that nodes share.
#[derive(Default)]
pub struct StoreStats {
    /// Reads of new revisions.
    pub reads: Counter,
    /// Reads that failed.
    pub read_failures: Counter,
    /// Commits sent.
    pub writes: Counter,
    /// Commits that failed.
    pub write_failures: Counter,
    /// Commits that conflicted with another writer's.
    pub conflicts: Counter,
    /// Watches started.
    pub watches: Counter,
    /// Times a watch signalled a possible change.
    pub watch_events: Counter,
    /// Times the node registered itself with the others.
    pub registrations: Counter,
    /// Failed writes of the node's local copy.
    pub copy_failures: Counter,
    /// When the node last knew that it had the newest revision, in milliseconds since 1970.
    pub verified_unix_millis: Counter,
    /// When the store last responded, even with content that the node rejects, in milliseconds
    /// since 1970.
    pub reached_unix_millis: Counter,
    /// Size of the database of the etcd member in use, and its quota.
    pub db_bytes: Counter,
    pub db_quota_bytes: Counter,
    /// Changes of etcd that the member in use has not applied yet.
    pub member_lag: Counter,
}

fn unix_millis(time: SystemTime) -> u64 {
    let age = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

fn age(unix_millis: &Counter, now: SystemTime) -> Duration {
    let at = UNIX_EPOCH + Duration::from_millis(unix_millis.read());
    now.duration_since(at).unwrap_or_default()
}

impl StoreStats {
    /// Records that the known revision was the newest at `now`.
    pub fn verified(&self, now: SystemTime) {
        self.verified_unix_millis.set(unix_millis(now));
        self.reached(now);
    }

    /// Records that the store responded at `now`.
    pub fn reached(&self, now: SystemTime) {
        self.reached_unix_millis.set(unix_millis(now));
    }

    /// Returns how long ago the node last knew that it had the newest revision.
    #[must_use]
    pub fn age(&self, now: SystemTime) -> Duration {
        age(&self.verified_unix_millis, now)
    }

    /// Returns how long ago the store last responded.
    #[must_use]
    pub fn silence(&self, now: SystemTime) -> Duration {
        age(&self.reached_unix_millis, now)
    }
}

/// One worker's counters for a shard rule with a handover.
#[derive(Debug, Default)]
pub struct HandoverStats {
    /// Requests whose key has a new owner.
    pub moved: Counter,
    /// Requests sent to the previous owner of their key, because the new one could not take them.
    pub previous: Counter,
}

/// The results with which a trial can end.
pub const TRIAL_RESULTS: [&str; 4] = ["accepted", "reverted", "unsure_kept", "unsure_reverted"];

/// The control thread's counters for its own work.
#[derive(Default)]
pub struct ControlStats {
    /// Epochs published.
    pub published: Counter,
    /// Time of the last publication, in microseconds since 1970.
    pub published_unix_micros: Counter,
    /// Time from the request for a change until it is validated, stored and published.
    pub changes: LatencyHistogram,
    /// Time from the publication of a table to its use by every worker.
    pub adoption: LatencyHistogram,
    /// Reloads that led to a new epoch.
    pub reloads: Counter,
    /// Reloads rejected because the configuration was invalid or an address could not be bound.
    pub reload_failures: Counter,
    /// 1 if the configuration file has settings that are not in effect, because the configuration
    /// in the store does not contain them.
    pub file_ignored: Counter,
    /// Revisions of the store that this node rejected or could not serve.
    pub unserved: Counter,
    /// Failed upgrades, after which this process continued.
    pub upgrade_failures: Counter,
    /// Names that could not be resolved.
    pub resolve_failures: Counter,
    /// Names whose first lookup has not ended since the start.
    pub names_awaited: Counter,
    /// Times a file of backends could not be used.
    pub file_failures: Counter,
    /// Backends left out because of their addresses.
    pub rejected_backends: Counter,
    /// Shard keys that are held.
    pub holds: Counter,
    /// 1 while this node gives some clients a change on trial.
    pub trial_running: Counter,
    /// Trials that have ended, in the order of [`TRIAL_RESULTS`].
    pub trials: [Counter; TRIAL_RESULTS.len()],
    pub health: HealthStats,
    pub kubernetes: KubernetesStats,
}

/// The state of the controller for Kubernetes.
#[derive(Debug, Default)]
pub struct KubernetesStats {
    /// The watches that it needs; 0 outside of Kubernetes.
    pub watches: Counter,
    /// Those of them that are interrupted.
    pub watches_interrupted: Counter,
    /// Resources whose current version is not served, or not for all of its hosts.
    pub resources_rejected: Counter,
    /// 1 while this node holds the Lease.
    pub holds_lease: Counter,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_different_workers_share_no_cache_line() {
        const PAIR: usize = 128;
        let stats: PerWorker<BackendStats> = PerWorker::new(8);
        let mut lines: Vec<_> = (0..8)
            .flat_map(|worker| {
                let first = std::ptr::from_ref(stats.for_worker(WorkerId(worker))).addr();
                (first / PAIR)..=((first + size_of::<BackendStats>() - 1) / PAIR)
            })
            .collect();
        let count = lines.len();
        lines.sort_unstable();
        lines.dedup();
        assert_eq!(lines.len(), count);
    }

    #[test]
    fn statuses_are_listed_in_order_and_invalid_ones_count_as_599() {
        let counts = StatusCounts::default();
        assert_eq!(counts.iter().count(), 0);
        counts.inc(200);
        assert_eq!(counts.iter().collect::<Vec<_>>(), [(200, 1)]);
        for status in [100, 599, 200, 404, 199, 201, 99, 700] {
            counts.inc(status);
        }
        let seen: Vec<_> = counts.iter().collect();
        let expected = [(100, 1), (199, 1), (200, 2), (201, 1), (404, 1), (599, 3)];
        assert_eq!(seen, expected);
        assert_eq!(counts.total(), 9);
    }
}
