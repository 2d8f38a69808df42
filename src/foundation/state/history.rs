//! The last hour of all nodes and backends.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::SystemTraffic;

/// The response of `/v1/monitor`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct History {
    /// Name of the node that responds.
    pub node: String,
    /// Current time, in seconds since 1970.
    pub at: u64,
    /// Seconds between two samples of the history.
    pub interval: u64,
    /// The requests of all nodes together.
    pub system: SystemTraffic,
    pub nodes: Vec<NodeHistory>,
    pub backends: Vec<BackendHistory>,
    /// Number of backends that did not fit on the page.
    pub left_out: usize,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct NodeHistory {
    pub node: String,
    pub this: bool,
    pub heard_ms: u64,
    #[serde(flatten)]
    pub now: NodeSample,
    pub history: Samples<NodeSample>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct BackendHistory {
    pub group: String,
    pub id: String,
    pub address: String,
    #[serde(flatten)]
    pub now: BackendSample,
    /// Requests in flight from this node.
    pub in_flight_here: u32,
    pub history: Samples<BackendSample>,
}

/// Samples, each with its second since 1970.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Samples<T> {
    pub at: Vec<u32>,
    pub samples: Vec<T>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct NodeSample {
    /// CPU use as a share of the CPUs of its workers; above 1 if the control thread is busy, too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<f64>,
    /// Memory use as a share of the machine's memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<f64>,
    pub connections: u32,
    /// Maximum number of client connections.
    pub capacity: u32,
    pub in_flight: u32,
    pub responses_per_second: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency_ms: Option<f64>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct BackendSample {
    /// Requests in flight from all nodes.
    pub in_flight: u32,
    pub responses_per_second: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency_ms: Option<f64>,
    /// The following figures are those that the backend last reported about itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u16>,
}
