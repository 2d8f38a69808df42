//! The requests of the whole cluster in the last minute, as one set of figures.
//!
//! Once a second each node compares its counters with those of a minute ago, and sends the
//! difference to the others. Each node adds up the newest reports of all nodes, so all of them show
//! the same. `/v1/monitor`, `/v1/status`, the dashboard and `weir top` contain the result,
//! [`SystemTraffic`], unchanged.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use weir_cluster::{Durations, Moment, TrafficMessage};
use weir_state::{AddedLatency, SystemTraffic, TrafficPercentiles};
use weir_telemetry::histogram::LatencyHistogram;
use weir_telemetry::quantiles::quantiles;
use weir_telemetry::stats::{ListenerStats, WorkerStats};

use super::history::BELIEVED_FOR;

/// Number of totals that are kept: one every five seconds for a minute.
const TOTALS_MAX: usize = 13;

/// All requests that this node has served so far.
pub(super) struct TrafficTotals {
    at: Moment,
    requests: u64,
    failures: u64,
    latency: LatencyHistogram,
    to_backend: LatencyHistogram,
    to_client: LatencyHistogram,
}

impl TrafficTotals {
    /// Adds up the counters of all workers.
    pub(super) fn sum<'s>(
        listeners: impl Iterator<Item = &'s ListenerStats>,
        workers: &[Arc<WorkerStats>],
        at: Moment,
    ) -> TrafficTotals {
        let mut totals = TrafficTotals {
            at,
            requests: 0,
            failures: 0,
            latency: LatencyHistogram::default(),
            to_backend: LatencyHistogram::default(),
            to_client: LatencyHistogram::default(),
        };
        for stats in listeners {
            totals.requests += stats.requests.total();
            totals.failures += stats.requests.failed() + stats.broken.read();
            add(&totals.latency, &stats.latency);
        }
        for worker in workers {
            add(&totals.to_backend, &worker.forwarding.to_backend);
            add(&totals.to_client, &worker.forwarding.to_client);
        }
        totals
    }

    /// Returns what has been served since `before`.
    fn since(&self, before: &TrafficTotals) -> TrafficMessage {
        let millis = self.at.saturating_sub(before.at).as_millis();
        TrafficMessage {
            millis: u32::try_from(millis).unwrap_or(u32::MAX),
            requests: cut(self.requests.saturating_sub(before.requests)),
            failures: cut(self.failures.saturating_sub(before.failures)),
            latency: grown(&self.latency, &before.latency),
            to_backend: grown(&self.to_backend, &before.to_backend),
            to_client: grown(&self.to_client, &before.to_client),
        }
    }
}

fn cut(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn add(to: &LatencyHistogram, more: &LatencyHistogram) {
    more.visit(|low, _, count| to.record_many(low, count));
}

fn grown(now: &LatencyHistogram, before: &LatencyHistogram) -> Durations {
    let mut grown = Vec::new();
    now.visit(|low, high, count| {
        let more = count.saturating_sub(before.count_at(low));
        grown.push((low.midpoint(high), more));
    });
    grown.into_iter().collect()
}

/// The reports of all nodes.
#[derive(Default)]
pub(super) struct ClusterTraffic {
    /// Totals of this node in the last minute, the oldest first.
    totals: VecDeque<TrafficTotals>,
    /// The newest report of each node, this one included, with its time.
    reports: BTreeMap<Arc<str>, (TrafficMessage, Moment)>,
    /// The newest report of this node, until it is sent.
    unsent: Option<TrafficMessage>,
}

impl ClusterTraffic {
    /// Renews the report of this node. `is_kept` is true once every five seconds.
    pub(super) fn measure(&mut self, me: &Arc<str>, now: TrafficTotals, is_kept: bool) {
        let oldest = self.totals.front();
        let report = oldest.map(|oldest| now.since(oldest)).unwrap_or_default();
        self.unsent = Some(report.clone());
        self.record(me, report, now.at);
        if is_kept || self.totals.is_empty() {
            if self.totals.len() == TOTALS_MAX {
                self.totals.pop_front();
            }
            self.totals.push_back(now);
        }
    }

    /// Begins a new minute, because the listeners have changed: later totals lack the requests of
    /// removed listeners.
    pub(super) fn restart(&mut self) {
        self.totals.clear();
    }

    /// Returns the report of this node if it has not been sent yet.
    pub(super) fn take_unsent(&mut self) -> Option<TrafficMessage> {
        self.unsent.take()
    }

    /// Stores the report of a node.
    pub(super) fn record(&mut self, node: &Arc<str>, report: TrafficMessage, now: Moment) {
        self.reports.retain(|_, (_, at)| is_current(*at, now));
        self.reports.insert(Arc::clone(node), (report, now));
    }

    /// Adds up the reports. `others` are the other nodes of the cluster.
    pub(super) fn system(&self, others: &[Arc<str>], now: Moment) -> SystemTraffic {
        let current = self.reports.iter();
        let current: BTreeMap<&Arc<str>, &TrafficMessage> = current
            .filter(|(_, (_, at))| is_current(*at, now))
            .map(|(node, (report, _))| (node, report))
            .collect();
        let mut rate = 0.0;
        let mut requests = 0;
        let mut failures = 0;
        for report in current.values() {
            requests += u64::from(report.requests);
            failures += u64::from(report.failures);
            rate += f64::from(report.requests) * 1e3 / f64::from(report.millis.max(1));
        }
        let millis = current.values().map(|report| report.millis).max();
        let missing = others.iter().filter(|node| !current.contains_key(node));
        let added_by_node = current.iter().map(|(node, report)| AddedLatency {
            node: node.to_string(),
            to_requests_ms: percentiles([&report.to_backend].into_iter()),
            to_responses_ms: percentiles([&report.to_client].into_iter()),
        });
        SystemTraffic {
            seconds: u64::from(millis.unwrap_or(0).div_ceil(1000)),
            nodes: current.len(),
            missing: missing.map(ToString::to_string).collect(),
            requests_per_second: (rate * 10.0).round() / 10.0,
            availability: (requests.saturating_sub(failures) * 100_000)
                .checked_div(requests)
                .map(|share| share as f64 / 1e5),
            latency_ms: percentiles(current.values().map(|report| &report.latency)),
            added_to_requests_ms: percentiles(current.values().map(|report| &report.to_backend)),
            added_to_responses_ms: percentiles(current.values().map(|report| &report.to_client)),
            added_by_node: added_by_node.collect(),
        }
    }
}

fn is_current(at: Moment, now: Moment) -> bool {
    now.saturating_sub(at) <= BELIEVED_FOR
}

/// Returns the percentiles of all these durations together; `None` if there are none.
fn percentiles<'d>(all: impl Iterator<Item = &'d Durations>) -> Option<TrafficPercentiles> {
    let merged = LatencyHistogram::default();
    for (micros, count) in all.flat_map(Durations::iter) {
        merged.record_many(micros, count);
    }
    let of = quantiles([&merged].into_iter());
    (of.count > 0).then(|| TrafficPercentiles {
        mean: (merged.sum_micros() / of.count) as f64 / 1e3,
        p50: of.p50 as f64 / 1e3,
        p95: of.p95 as f64 / 1e3,
        p99: of.p99 as f64 / 1e3,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn seconds(count: u64) -> Moment {
        Duration::from_secs(count)
    }

    /// Returns the totals of a node that has served each request in `micros`.
    fn totals(at: u64, requests: u64, failures: u64, micros: u64) -> TrafficTotals {
        let listener = ListenerStats::default();
        (0..requests - failures).for_each(|_| listener.requests.inc(200));
        (0..failures).for_each(|_| listener.requests.inc(503));
        listener.latency.record_many(micros, requests);
        let worker = WorkerStats::default();
        worker.forwarding.to_backend.record_many(20, requests);
        let workers = [Arc::new(worker)];
        TrafficTotals::sum([&listener].into_iter(), &workers, seconds(at))
    }

    #[test]
    fn percentiles_are_those_of_the_requests_of_all_nodes() {
        let (one, two): (Arc<str>, Arc<str>) = ("one".into(), "two".into());
        let mut traffic = ClusterTraffic::default();
        traffic.measure(&one, totals(1, 50, 0, 1000), true);
        traffic.measure(&one, totals(11, 950, 0, 1000), false);
        let slow = totals(11, 100, 1, 80_000).since(&totals(1, 0, 0, 80_000));
        traffic.record(&two, slow, seconds(11));
        let system = traffic.system(&[Arc::clone(&two), "three".into()], seconds(12));
        assert_eq!((system.seconds, system.nodes), (10, 2));
        assert_eq!(system.missing, ["three"]);
        assert_eq!(system.requests_per_second, 100.0);
        assert_eq!(system.availability, Some(0.999));
        // A tenth of all requests took 80 ms: the mean of the two nodes' medians would be 40 ms.
        let latency = system.latency_ms.unwrap();
        assert!((0.99..1.01).contains(&latency.p50), "{latency:?}");
        assert!((79.0..81.0).contains(&latency.p95), "{latency:?}");
        assert!((79.0..81.0).contains(&latency.p99), "{latency:?}");
        assert_eq!(system.added_to_requests_ms.unwrap().p99, 0.02);
        assert_eq!(system.added_to_responses_ms, None);
        let later = traffic.system(&[two], seconds(20));
        assert_eq!((later.nodes, later.availability), (0, None));
        assert_eq!(later.missing, ["two"]);
    }

    #[test]
    fn each_node_has_the_latency_that_it_adds() {
        let mut traffic = ClusterTraffic::default();
        for (node, micros) in [("slow", [30, 50]), ("fast", [4, 6])] {
            let report = TrafficMessage {
                to_backend: micros.into_iter().map(|micros| (micros, 10)).collect(),
                ..TrafficMessage::default()
            };
            traffic.record(&node.into(), report, seconds(1));
        }
        let nodes = traffic.system(&[], seconds(1)).added_by_node;
        let added = nodes.iter().map(|added| {
            let times = added.to_requests_ms.unwrap();
            (&*added.node, times.mean, times.p99)
        });
        let expected = [("fast", 0.005, 0.006), ("slow", 0.04, 0.05)];
        assert_eq!(added.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn figures_cover_the_last_minute() {
        let me: Arc<str> = "me".into();
        let mut traffic = ClusterTraffic::default();
        for second in 0..300 {
            let is_kept = second % 5 == 0;
            traffic.measure(&me, totals(second, 10 * second, 0, 100), is_kept);
            let system = traffic.system(&[], seconds(second));
            let wanted = if second < 60 {
                second..=second
            } else {
                60..=65
            };
            assert!(wanted.contains(&system.seconds), "{second}: {system:?}");
            let rate = if second == 0 { 0.0 } else { 10.0 };
            assert_eq!(system.requests_per_second, rate);
            assert!(traffic.take_unsent().is_some() && traffic.take_unsent().is_none());
        }
    }

    #[test]
    fn availability_is_never_rounded_up_to_one() {
        let me: Arc<str> = "me".into();
        let mut traffic = ClusterTraffic::default();
        let report = TrafficMessage {
            millis: 60_000,
            requests: 100_000_000,
            failures: 1,
            ..TrafficMessage::default()
        };
        traffic.record(&me, report, seconds(1));
        let system = traffic.system(&[], seconds(1));
        assert_eq!(system.availability, Some(0.99999));
    }
}
