//! The monitoring service: collects current and past statistics of nodes and backends, passes them
//! to the policies, and keeps them for the API.
//!
//! Each node measures itself and its backends once a second, sends the results to the others by
//! gossip, and keeps what it measured and received. So every node can show the same data
//! (`/v1/monitor`), and there is no central collector. Backends report by heartbeats and agents,
//! and by their own metrics if a group configures how to read them ([`scraping`]).
//!
//! Policies receive what a node cannot observe by itself: the other nodes' requests in flight, for
//! `adaptive`, and their response times, for `adaptive` and for dynamic weights. Nothing waits for
//! this data. Without it, a policy uses what its own node observes.

mod collect;
mod exchange;
mod history;
mod in_flight;
mod limits;
mod page;
mod readings;
mod scraping;
mod series;
mod traffic;
mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};

pub(crate) use exchange::REPORT_EVERY;
pub use in_flight::OldRequests;
pub use page::MonitorQuery;
use tokio::sync::Notify;
use tokio::time::Instant;
use weir_balance::backends::policy::ZoneId;
use weir_balance::table::Table;
use weir_cluster::{Measurement, Moment, NodeIdentity};
use weir_health::tracker::backend::load_reports::RemoteStats;
use weir_state::{AttentionSubject, History, SystemTraffic, TrafficHistory};
use weir_telemetry::stats::WorkerStats;
use weir_telemetry::traffic::{Incident, Rates};

use self::collect::Sampler;
use self::exchange::StatsExchange;
use self::history::MonitorHistory;
use self::limits::LimitExchange;
use self::readings::NodeReadings;
use self::traffic::ClusterTraffic;
use self::zones::ZoneTraffic;
use crate::health::HealthHandle;
use crate::shard_keys::ShardKeys;
use weir_runtime::clock::{ticks, unix_micros, unix_time};
use weir_runtime::cpu::yield_cpu::{yield_to_workers, yielding};
use weir_runtime::task::spawn;

/// Interval of measurements.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// One of this many measurements is kept in the history.
const KEEP_EVERY: u64 = 5;

/// In a larger cluster, a node without requests reports only every other second.
const SMALL_CLUSTER: usize = 16;

/// A handle to the monitoring service; clones share its state.
#[derive(Clone)]
pub struct Monitor(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    health: HealthHandle,
    shard_keys: ShardKeys,
    origin: Instant,
    /// Notified when a new table is published.
    changed: Notify,
}

struct State {
    me: Arc<str>,
    book: MonitorHistory,
    measuring: Sampler,
    exchange: StatsExchange,
    readings: NodeReadings,
    traffic: ClusterTraffic,
    scraped: scraping::ScrapePlan,
    zones: ZoneTraffic,
    limits: LimitExchange,
    measured: u64,
    /// If the tracker has no statistics of other nodes: whether that is because there are none.
    without_remote: Option<bool>,
}

impl Monitor {
    /// Creates the service for a node with this name and the counters of its workers.
    #[must_use]
    pub fn new(me: Arc<str>, workers: &[Arc<WorkerStats>], health: &HealthHandle) -> Monitor {
        Monitor(Arc::new(Shared {
            state: Mutex::new(State {
                me,
                book: MonitorHistory::default(),
                measuring: Sampler::new(workers.to_vec()),
                exchange: StatsExchange::default(),
                readings: NodeReadings::new(workers.to_vec()),
                traffic: ClusterTraffic::default(),
                scraped: scraping::ScrapePlan::default(),
                measured: 0,
                zones: ZoneTraffic::default(),
                limits: LimitExchange::default(),
                without_remote: None,
            }),
            health: health.clone(),
            shard_keys: ShardKeys::default(),
            origin: Instant::now(),
            changed: Notify::new(),
        }))
    }

    /// Returns the counts of shard keys, which nodes exchange with their other measurements.
    #[must_use]
    pub fn shard_keys(&self) -> &ShardKeys {
        &self.0.shard_keys
    }

    /// Records that this node is part of a cluster, and so learns of the requests of all others.
    pub(crate) fn join_cluster(&self) {
        self.state().zones.is_in_cluster = true;
    }

    /// Applies a new table.
    pub fn adopt(&self, table: &Arc<Table>) {
        let now = self.now();
        let mut state = self.state();
        let State {
            book,
            measuring,
            exchange,
            readings,
            scraped,
            ..
        } = &mut *state;
        readings.adopt(table, now);
        let before = measuring.table.clone();
        let changed = measuring.adopt(table);
        for key in yielding(changed.iter()) {
            match measuring.find_backend(*key) {
                Some(place) => book.add(*key, place),
                None => drop(book.backends.remove(key)),
            }
        }
        exchange.adopt(measuring, &changed);
        yield_to_workers();
        scraped.adopt(table.changed_groups(before.as_deref()), now);
        state.zones.adopt(before.as_deref(), table, self.zone());
        state.limits.adopt(before.as_deref(), table);
        state.without_remote = None;
        drop(state);
        self.0.changed.notify_one();
    }

    /// Starts the tasks that measure and read metrics.
    pub(crate) fn start(&self) {
        let monitor = self.clone();
        spawn(async move {
            let mut turn = ticks(MEASURE_EVERY);
            loop {
                turn.tick().await;
                monitor.measure();
            }
        });
        spawn(scraping::run(self.clone()));
    }

    /// Takes the measurements of one second.
    pub fn measure(&self) {
        let claims = self.0.health.reported_loads();
        let now = self.now();
        let unix = unix_time();
        let mut state = self.state();
        let State {
            me,
            book,
            measuring,
            exchange,
            readings,
            traffic,
            measured,
            zones,
            limits,
            without_remote,
            ..
        } = &mut *state;
        measuring.note_reports(&claims);
        let figures = measuring.measure(book, &claims, now);
        book.see(&Arc::clone(me), figures, now);
        *measured += 1;
        let nodes = book.active_nodes(now);
        let is_alone = nodes <= 1;
        let report = traffic.measure(me, &readings.last_minute(now), now);
        let of_zones = zones.measure(self.zone(), now).into_iter();
        exchange.unsent = of_zones
            .map(|zone| Measurement::Backend(zone.into()))
            .collect();
        if !is_alone {
            let demands = limits.messages(me, unix_micros()).into_iter();
            exchange.unsent.extend(demands.map(Measurement::Demand));
        }
        exchange.plan(book, measuring, now);
        if nodes <= SMALL_CLUSTER || report.requests > 0 || measured.is_multiple_of(2) {
            exchange.unsent.extend([
                Measurement::Node(figures),
                Measurement::Traffic(Box::new(report)),
            ]);
            exchange.plan_idle();
        }
        if measured.is_multiple_of(KEEP_EVERY) {
            readings.keep(now, unix.as_millis() as u64);
            book.keep(unix.as_secs(), exchange.validity(), now);
        }

        let remote = if is_alone {
            BTreeMap::new()
        } else {
            exchange.remote_stats(book, measuring, now)
        };
        let before = std::mem::replace(without_remote, remote.is_empty().then_some(is_alone));
        drop(state);
        if !remote.is_empty() || before != Some(is_alone) {
            let others = RemoteStats {
                in_flight: is_alone.then_some(0),
                latency: None,
            };
            self.0.health.set_remote_stats(&remote, others);
        }
    }

    fn zone(&self) -> Option<ZoneId> {
        self.0.health.zone().map(ZoneId::new)
    }

    /// Returns the measurements and heartbeats to send to the other nodes now, and passes their
    /// statistics to the policies.
    pub(crate) fn measurements(&self, peers: usize) -> Vec<Measurement> {
        let mut all: Vec<_> = self.0.health.heartbeats().take_relayed().collect();
        all.extend(self.0.shard_keys.take_messages());
        let now = self.now();
        let mut state = self.state();
        let State {
            book,
            measuring,
            exchange,
            ..
        } = &mut *state;
        let micros = u64::try_from(unix_time().as_micros()).unwrap_or(u64::MAX);
        exchange.feed(book, measuring, now, micros);
        all.extend(exchange.measurements(book, measuring, peers, now));
        all
    }

    /// Handles measurements of another node. Heartbeats are passed to the health tracker.
    pub(crate) fn record(
        &self,
        from: &NodeIdentity,
        measurements: impl Iterator<Item = Measurement>,
    ) {
        let node = &from.name;
        let now = self.now();
        let mut heartbeats = Vec::new();
        let mut state = self.state();
        for measurement in measurements {
            match measurement {
                Measurement::Node(figures) => state.book.see(node, figures, now),
                Measurement::Traffic(report) => state.traffic.record(node, *report, now),
                Measurement::ShardKeys(message) => self.0.shard_keys.receive(node, message),
                Measurement::Demand(message) => state.limits.receive(message, unix_micros()),
                Measurement::Backend(figures) => {
                    if state.book.record(node, figures, now) {
                        state.exchange.heard.insert(figures.key);
                    } else {
                        state.zones.record(node, figures.into(), now);
                    }
                }
                Measurement::Heartbeat { json, .. } => heartbeats.push(json),
            }
        }
        drop(state);
        for json in heartbeats {
            self.0.health.heartbeats().accept_relayed(&json);
        }
    }

    /// Returns the requests of the whole cluster. `others` are the names of the other nodes.
    pub fn system(&self, others: &[Arc<str>]) -> SystemTraffic {
        let state = self.state();
        state.traffic.system(others, self.now())
    }

    /// Returns the traffic of this node in the last minute.
    pub fn last_minute(&self) -> Rates {
        self.state().readings.last_minute(self.now())
    }

    /// Returns the listeners and sites of this node that leave many requests unserved.
    pub fn incidents(&self) -> Vec<(AttentionSubject, Incident)> {
        self.state().readings.incidents(self.now())
    }

    /// Returns the samples of this node's traffic in the last seconds.
    pub fn traffic_history(&self, seconds: u64) -> TrafficHistory {
        let at_ms = unix_time().as_millis() as u64;
        let since_ms = at_ms.saturating_sub(seconds.saturating_mul(1000));
        TrafficHistory {
            at_ms,
            interval: KEEP_EVERY * MEASURE_EVERY.as_secs(),
            samples: self.state().readings.samples(since_ms),
        }
    }

    /// Returns the statistics as a page.
    pub fn page(&self, query: &MonitorQuery, system: SystemTraffic) -> History {
        let state = self.state();
        // Read the time after locking, or measurements made while waiting for the lock would be in
        // the future.
        let now = self.now();
        let second = unix_time().as_secs();
        state.book.page(&state.me, query, system, now, second)
    }

    /// Returns the memory for a page and its text.
    pub fn page_bytes(&self, query: &MonitorQuery) -> u64 {
        self.state().book.page_bytes(query, unix_time().as_secs())
    }

    /// Returns the time since the service was created.
    pub fn now(&self) -> Moment {
        self.0.origin.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

/// Returns the resource usage of this process.
fn process() -> weir_telemetry::exposition::ProcessFacts {
    crate::process::facts(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests;
