//! Latencies, and the requests of the whole cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Percentiles of a latency, in milliseconds.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Latency {
    pub count: u64,
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    #[serde(rename = "p99.9")]
    pub p999: f64,
    pub max: f64,
}

/// The requests of all nodes together in the last minute.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct SystemTraffic {
    /// Length of the time that the figures cover: 60 to 65 seconds, or less after a start.
    pub seconds: u64,
    /// Number of nodes that the figures cover.
    pub nodes: usize,
    /// Nodes of the cluster that have not reported their requests.
    pub missing: Vec<String>,
    pub requests_per_second: f64,
    /// Share of the requests that did not fail, were not shed or abandoned, and do not hang.
    /// Rounded down, so it is 1 only if that is true of all.
    pub availability: Option<f64>,
    /// Time from the first byte of a request until its response begins.
    pub latency_ms: Option<TrafficPercentiles>,
    /// Time that weir itself took to pass on a request, without waits for a free backend or a
    /// connection.
    pub added_to_requests_ms: Option<TrafficPercentiles>,
    /// Time that weir itself took to pass on a response.
    pub added_to_responses_ms: Option<TrafficPercentiles>,
    /// The same two times for each node, by name.
    pub added_by_node: Vec<AddedLatency>,
}

/// The time that one node itself took to pass on messages in the last minute.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct AddedLatency {
    pub node: String,
    pub to_requests_ms: Option<TrafficPercentiles>,
    pub to_responses_ms: Option<TrafficPercentiles>,
}

/// Mean and percentiles of a time, in milliseconds.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct TrafficPercentiles {
    pub mean: f64,
    pub p50: f64,
    pub p95: f64,
    pub p99: f64,
}
