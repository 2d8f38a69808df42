//! Statistics of nodes and backends as a page: the current values of each, and its history.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use weir_cluster::{Moment, NodeStats};
use weir_state::{
    BackendHistory, BackendSample, History, NodeHistory, NodeSample, Samples, SystemTraffic,
};

use super::history::{BackendStatistics, MonitorHistory, MonitorSample, NodeStatistics};
use super::series::Series;
use super::{KEEP_EVERY, MEASURE_EVERY};

/// Maximum number of backends on one page; a filter by group or id selects fewer.
const BACKENDS_MAX: usize = 1000;

/// The memory for a sample on a page, with its text.
const SAMPLE_BYTES: u64 = 256;

/// Default length of the history, in seconds.
const PAST: u32 = 300;

/// The query parameters of the page.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MonitorQuery {
    /// Seconds of history, at most 3600; default 300, 0 for none.
    #[schemars(range(max = u32::MAX))]
    seconds: Option<u32>,
    /// Only this node; empty for no nodes.
    node: Option<String>,
    /// Only the backends of this group.
    group: Option<String>,
    /// Only backends with this id; empty for no backends.
    backend: Option<String>,
}

impl MonitorQuery {
    fn first_second(&self, now: u64) -> u64 {
        now.saturating_sub(self.seconds.unwrap_or(PAST).into())
    }
}

impl MonitorHistory {
    /// Returns the part that a query selects. `second` is the time since 1970.
    pub(super) fn page(
        &self,
        me: &Arc<str>,
        query: &MonitorQuery,
        system: SystemTraffic,
        now: Moment,
        second: u64,
    ) -> History {
        let first_second = query.first_second(second);
        let nodes = self
            .wanted_nodes(query)
            .map(|(name, node)| node_part(name, node, *name == *me, now, first_second));
        let backends = self.wanted_backends(query);
        let left_out = backends.len().saturating_sub(BACKENDS_MAX);
        let backends = backends.into_iter().take(BACKENDS_MAX);
        History {
            node: me.to_string(),
            at: second,
            interval: KEEP_EVERY * MEASURE_EVERY.as_secs(),
            system,
            nodes: nodes.collect(),
            backends: backends
                .map(|one| backend_part(one, now, first_second))
                .collect(),
            left_out,
        }
    }

    /// Returns the memory for that page and its text.
    pub(super) fn page_bytes(&self, query: &MonitorQuery, second: u64) -> u64 {
        let first_second = query.first_second(second);
        let nodes = self
            .wanted_nodes(query)
            .map(|(_, node)| node.series.after(first_second).count());
        let backends = self.wanted_backends(query).into_iter().take(BACKENDS_MAX);
        let counts =
            nodes.chain(backends.map(|backend| backend.series.after(first_second).count()));
        // The name and the current values take as much as a few samples.
        counts
            .map(|samples| SAMPLE_BYTES * (samples as u64 + 4))
            .sum()
    }

    fn wanted_nodes(
        &self,
        query: &MonitorQuery,
    ) -> impl Iterator<Item = (&Arc<str>, &NodeStatistics)> {
        let nodes = self.nodes.iter();
        nodes.filter(|(name, _)| is_wanted(query.node.as_deref(), name))
    }

    fn wanted_backends(&self, query: &MonitorQuery) -> Vec<&BackendStatistics> {
        let mut backends: Vec<&BackendStatistics> = self
            .backends
            .values()
            .map(Box::as_ref)
            .filter(|backend| {
                is_wanted(query.group.as_deref(), &backend.place.group)
                    && is_wanted(query.backend.as_deref(), &backend.place.id)
            })
            .collect();
        backends.sort_by_key(|backend| (&backend.place.group, &backend.place.id));
        backends
    }
}

fn node_part(
    name: &Arc<str>,
    node: &NodeStatistics,
    this: bool,
    now: Moment,
    first_second: u64,
) -> NodeHistory {
    let silent = now.saturating_sub(node.heard).as_millis();
    NodeHistory {
        node: name.to_string(),
        this,
        heard_ms: u64::try_from(silent).unwrap_or(u64::MAX),
        now: node_sample(node.figures),
        history: samples(&node.series, first_second, node_sample),
    }
}

fn backend_part(backend: &BackendStatistics, now: Moment, first_second: u64) -> BackendHistory {
    BackendHistory {
        group: backend.place.group.to_string(),
        id: backend.place.id.to_string(),
        address: backend.place.address.to_string(),
        now: backend_sample(backend.sample(now)),
        in_flight_here: u32::from(backend.own.in_flight),
        history: samples(&backend.series, first_second, backend_sample),
    }
}

fn samples<T: Copy, S>(
    series: &Series<T>,
    first_second: u64,
    shown: impl Fn(T) -> S,
) -> Samples<S> {
    let samples = series.after(first_second);
    let (at, samples) = samples.map(|(at, sample)| (at, shown(sample))).unzip();
    Samples { at, samples }
}

fn is_wanted(wanted: Option<&str>, name: &str) -> bool {
    wanted.is_none_or(|wanted| wanted == name)
}

fn node_sample(figures: NodeStats) -> NodeSample {
    NodeSample {
        cpu: figures
            .cpu_permille
            .map(|permille| f64::from(permille) / 1000.0),
        memory: figures
            .memory_permille
            .map(|permille| f64::from(permille) / 1000.0),
        connections: figures.connections,
        capacity: figures.capacity,
        in_flight: figures.in_flight,
        responses_per_second: figures.responses,
        latency_ms: milliseconds(figures.latency_micros),
    }
}

fn backend_sample(sample: MonitorSample) -> BackendSample {
    BackendSample {
        in_flight: sample.in_flight,
        responses_per_second: sample.responses,
        latency_ms: milliseconds(sample.latency_micros),
        active: sample.claimed.active,
        capacity: sample.claimed.capacity,
        cpu: sample
            .claimed
            .cpu_percent
            .map(|percent| f64::from(percent) / 100.0),
        memory: sample
            .claimed
            .memory_percent
            .map(|percent| f64::from(percent) / 100.0),
        memory_mib: sample.claimed.memory_mib,
    }
}

fn milliseconds(micros: u32) -> Option<f64> {
    (micros > 0).then(|| f64::from(micros) / 1000.0)
}
