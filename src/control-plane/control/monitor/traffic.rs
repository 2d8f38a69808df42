//! The requests of the whole cluster in the last minute, as one set of figures.
//!
//! Once a second each node compares its counters with those of a minute ago, and sends the
//! difference to the others. Each node adds up the newest reports of all nodes, so all of them show
//! the same. `/v1/monitor`, `/v1/status`, the dashboard and `weir top` contain the result,
//! [`SystemTraffic`], unchanged.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use weir_cluster::{Durations, Moment, TrafficMessage};
use weir_state::{AddedLatency, SystemTraffic, TrafficPercentiles};
use weir_telemetry::histogram::LatencyHistogram;
use weir_telemetry::quantiles::quantiles;
use weir_telemetry::traffic::{Rates, RequestVolume};

use super::history::BELIEVED_FOR;

/// The reports of all nodes.
#[derive(Default)]
pub(super) struct ClusterTraffic {
    /// The newest report of each node, this one included, with its time.
    reports: HashMap<Arc<str>, (TrafficMessage, Moment)>,
}

impl ClusterTraffic {
    /// Renews the report of this node from its traffic in the last minute, and returns it.
    pub(super) fn measure(&mut self, me: &Arc<str>, rates: &Rates, now: Moment) -> TrafficMessage {
        let volume = rates.volume();
        let report = TrafficMessage {
            millis: u32::try_from(rates.span.as_millis()).unwrap_or(u32::MAX),
            requests: volume.requests as u32,
            failures: volume.failures as u32,
            latency: rates.latency.iter().collect(),
            to_backend: rates.to_backend.iter().collect(),
            to_client: rates.to_client.iter().collect(),
        };
        self.reports.retain(|_, (_, at)| is_current(*at, now));
        self.record(me, report.clone(), now);
        report
    }

    /// Stores the report of a node.
    pub(super) fn record(&mut self, node: &Arc<str>, report: TrafficMessage, now: Moment) {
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
        let mut volume = RequestVolume::default();
        for report in current.values() {
            volume.requests += f64::from(report.requests);
            volume.failures += f64::from(report.failures);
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
            availability: volume.availability(),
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

    /// Returns the report of a node that has served each request in `micros`.
    fn report(requests: u32, failures: u32, micros: u64) -> TrafficMessage {
        TrafficMessage {
            millis: 10_000,
            requests,
            failures,
            latency: [(micros, requests.into())].into_iter().collect(),
            to_backend: [(20, requests.into())].into_iter().collect(),
            ..TrafficMessage::default()
        }
    }

    #[test]
    fn percentiles_are_those_of_the_requests_of_all_nodes() {
        let (one, two): (Arc<str>, Arc<str>) = ("one".into(), "two".into());
        let mut traffic = ClusterTraffic::default();
        traffic.record(&one, report(900, 0, 1000), seconds(11));
        traffic.record(&two, report(100, 1, 80_000), seconds(11));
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
