//! The one history of this node's traffic. The status, the dashboard, the metrics and the reports
//! to other nodes ask it for a window.
//!
//! Each object has readings of its own, so a change of the configuration loses none of the others.
//! The requests of a removed listener count until they leave the window. A node may have tens of
//! thousands of sites: one that has had no request takes no memory, and one that serves all of its
//! requests keeps only its latest reading.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use weir_balance::table::Table;
use weir_base::id::RouteSerial;
use weir_cluster::Moment;
use weir_runtime::cpu::yield_cpu::yielding;
use weir_state::{AttentionSubject, TrafficSample};
use weir_telemetry::stats::{ListenerStats, PerWorker, RouteStats, WorkerStats};
use weir_telemetry::traffic::{Incident, LONG_WINDOW, Rates, Reading, ReadingHistory};

/// Number of samples that are kept: one every five seconds for an hour.
const SAMPLES_MAX: usize = 720;

pub(super) struct NodeReadings {
    table: Arc<Table>,
    workers: Vec<Arc<WorkerStats>>,
    worker_history: ReadingHistory,
    /// One entry for each address.
    listeners: Vec<ListenerReadings>,
    sites: BTreeMap<RouteSerial, SiteReadings>,
    /// The time of the latest readings.
    kept_at: Moment,
    /// The oldest first.
    samples: VecDeque<TrafficSample>,
}

struct ListenerReadings {
    /// `None` once it has left the configuration.
    name: Option<Arc<str>>,
    stats: PerWorker<ListenerStats>,
    history: ReadingHistory,
}

struct SiteReadings {
    /// Set if the site is in the table, and has left a request unserved in the last minute.
    suspect_name: Option<Arc<str>>,
    stats: PerWorker<RouteStats>,
    history: ReadingHistory,
}

impl NodeReadings {
    pub(super) fn new(workers: Vec<Arc<WorkerStats>>) -> NodeReadings {
        NodeReadings {
            table: Arc::default(),
            workers,
            worker_history: ReadingHistory::new(Reading::default()),
            listeners: Vec::new(),
            sites: BTreeMap::new(),
            kept_at: Moment::ZERO,
            samples: VecDeque::new(),
        }
    }

    /// Applies a new table.
    pub(super) fn adopt(&mut self, table: &Arc<Table>, now: Moment) {
        self.table = Arc::clone(table);
        for known in &mut self.listeners {
            known.name = None;
        }
        for listener in table.listeners.iter().flatten() {
            let name = Some(Arc::clone(&listener.config.name));
            let stats = &listener.stats;
            match self
                .listeners
                .iter_mut()
                .find(|known| known.stats.is_same(stats))
            {
                Some(known) => known.name = name,
                None => self.listeners.push(ListenerReadings {
                    name,
                    stats: stats.clone(),
                    history: ReadingHistory::new(Reading::zero(now)),
                }),
            }
        }
    }

    /// Takes a reading of everything, and adds it to the history.
    pub(super) fn keep(&mut self, now: Moment, unix_millis: u64) {
        let workers = self
            .worker_history
            .push(Reading::from_workers(&self.workers, now));
        let listeners = self.listeners.iter_mut().map(|listener| {
            listener
                .history
                .push(Reading::from_listener(&listener.stats, now))
        });
        let step: Rates = listeners.chain([workers]).sum();
        self.listeners.retain(|listener| {
            listener.stats.is_shared() || listener.rates(now, LONG_WINDOW).ended().requests > 0.0
        });
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(step.to_sample(unix_millis));
        if step.volume().requests > 0.0 || !self.sites.is_empty() {
            self.keep_sites(now);
        }
        self.kept_at = now;
    }

    fn keep_sites(&mut self, now: Moment) {
        let listeners = self.table.listeners.iter().flatten();
        let mut names = HashMap::new();
        for site in yielding(listeners.flat_map(|listener| listener.sites.iter())) {
            let account = site.account();
            if account.stats.iter().all(|worker| worker.site.is_unused()) {
                continue;
            }
            names.insert(account.serial, site.name());
            self.sites
                .entry(account.serial)
                .or_insert_with(|| SiteReadings {
                    suspect_name: None,
                    stats: account.stats.clone(),
                    history: ReadingHistory::new(Reading::zero(self.kept_at)),
                });
        }
        // A removed site may return with its counters, whose old failures must not look new.
        self.sites.retain(|_, site| site.stats.is_shared());
        for (serial, site) in yielding(self.sites.iter_mut()) {
            let reading = Reading::from_site(&site.stats, now);
            if site.history.rates(&reading, LONG_WINDOW).volume().failures > 0.0 {
                site.suspect_name = names.get(serial).copied().cloned();
                site.history.push(reading);
            } else {
                site.suspect_name = None;
                site.history = ReadingHistory::new(reading);
            }
        }
    }

    /// Returns the traffic of the whole node in the last minute.
    pub(super) fn last_minute(&self, now: Moment) -> Rates {
        let workers = Reading::from_workers(&self.workers, now);
        self.listeners
            .iter()
            .map(|listener| listener.rates(now, LONG_WINDOW))
            .chain([self.worker_history.rates(&workers, LONG_WINDOW)])
            .sum()
    }

    /// Returns the listeners and sites that leave many requests unserved.
    pub(super) fn incidents(&self, now: Moment) -> Vec<(AttentionSubject, Incident)> {
        let mut by_name = BTreeMap::<&str, Vec<&ListenerReadings>>::new();
        for listener in &self.listeners {
            if let Some(name) = &listener.name {
                by_name.entry(name).or_default().push(listener);
            }
        }
        let listeners = by_name.into_iter().filter_map(|(name, addresses)| {
            let incident = Incident::find(|window| {
                addresses
                    .iter()
                    .map(|address| address.rates(now, window))
                    .sum()
            })?;
            Some((AttentionSubject::Listener(name.to_owned()), incident))
        });
        let sites = self.sites.values().filter_map(|site| {
            let name = site.suspect_name.as_ref()?;
            let reading = Reading::from_site(&site.stats, now);
            let incident = Incident::find(|window| site.history.rates(&reading, window))?;
            Some((AttentionSubject::Site(name.to_string()), incident))
        });
        listeners.chain(sites).collect()
    }

    /// Returns the samples from a time on, which is in milliseconds since 1970.
    pub(super) fn samples(&self, since_ms: u64) -> Vec<TrafficSample> {
        let recent = self
            .samples
            .iter()
            .filter(|sample| sample.at_ms >= since_ms);
        recent.cloned().collect()
    }
}

impl ListenerReadings {
    fn rates(&self, now: Moment, window: Duration) -> Rates {
        self.history
            .rates(&Reading::from_listener(&self.stats, now), window)
    }
}
