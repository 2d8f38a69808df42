//! A backend: its configuration in effect, its health, and its figures.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Latency, Word, is_default};

/// The response of `/v1/backends`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Backends {
    /// Time of the response, in milliseconds since 1970, like all times here.
    pub at_ms: u64,
    /// Backends by group; one that resolves to several addresses has an entry for each.
    pub items: Vec<Backend>,
}

/// A backend. Counters and limits that are zero or empty are omitted.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
#[serde(default)]
pub struct Backend {
    pub group: String,
    pub id: String,
    pub address: String,
    /// Identifies the backend as long as this process has its counters; none without an address.
    pub slot: Option<u32>,
    /// The configured state: `ready`, `drain` or `maint`.
    pub state: Word,
    /// False if it was discovered through DNS or a file.
    pub configured: bool,
    pub weight: u16,
    pub backup: bool,
    /// `up`, `down`, `drain`, `maint`, or `unknown` before the first check.
    pub status: Word,
    /// The source that decides the status: operator, node (set for this node only), verdict,
    /// heartbeat, agent, check or ejection, in this order of precedence.
    pub source: Option<Word>,
    pub reason: String,
    /// `primary` or `replica`, if the check of its group selects a primary.
    #[serde(skip_serializing_if = "is_default")]
    pub role: Option<Word>,
    /// Time of the last change of the status.
    pub since_ms: u64,
    /// True if it is ejected for some or all requests.
    pub ejected: bool,
    /// When its next probe is due, if it is ejected for all requests.
    pub ejected_until_ms: Option<u64>,
    /// True if it is ejected but used, because its group is in panic mode.
    pub used_in_panic: bool,
    /// Why it gets few requests although it is up: it is ejected for some, slow or unreliable.
    #[serde(skip_serializing_if = "is_default")]
    pub avoided: Option<String>,
    /// Requests in flight, or connections of a tcp listener.
    pub in_flight: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub requests_max: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub connections_max: Option<u32>,
    /// Open connections, idle ones included.
    #[serde(skip_serializing_if = "is_default")]
    pub connections: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub connects: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub connect_failures: u64,
    /// Requests sent on a reused connection.
    #[serde(skip_serializing_if = "is_default")]
    pub reuses: u64,
    /// Requests that failed here and were retried on another backend.
    #[serde(skip_serializing_if = "is_default")]
    pub retries: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub bytes_sent: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub bytes_received: u64,
    /// Requests by the status that the backend returned.
    #[serde(skip_serializing_if = "is_default")]
    pub requests: BTreeMap<u16, u64>,
    /// Requests that were not served, and for which this was the last backend.
    #[serde(skip_serializing_if = "is_default")]
    pub unserved: u64,
    /// Exchanges that ended with an error, by kind.
    #[serde(skip_serializing_if = "is_default")]
    pub faults: BTreeMap<Word, u64>,
    /// Time from sending a request to receiving the response head.
    #[serde(skip_serializing_if = "is_default")]
    pub response_ms: Latency,
    /// The histogram behind `response_ms`, if it was requested: lowest value, highest value and
    /// count of each bucket, in microseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub buckets: Vec<u64>,
}

impl Backend {
    /// Returns the number of errors and failed connections. Moved connections are neither.
    #[must_use]
    pub fn errors(&self) -> u64 {
        let faults = self.faults.iter().filter(|(fault, _)| *fault != "moved");
        faults.map(|(_, count)| count).sum::<u64>() + self.connect_failures
    }
}

/// A backend with everything that is known about its health.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct BackendDetails {
    #[serde(flatten)]
    pub backend: Backend,
    /// Share of its weight that slow start permits.
    pub ramp_percent: Option<u8>,
    /// Share of its weight that dynamic weights give it.
    pub dynamic_percent: u8,
    pub group_panics: bool,
    /// The opinion of each source, the one with the highest precedence first. A single `down` marks
    /// the backend as down.
    pub sources: Vec<Opinion>,
    pub check: Option<CheckState>,
    /// The nodes that check the backend, if checks are shared.
    pub observers: Option<Observers>,
    pub agent: Option<AgentState>,
    pub breaker: Option<BreakerState>,
    pub ejection: EjectionState,
    pub drain: Option<DrainState>,
    pub heartbeat: Option<Heartbeat>,
    /// What it last reported by its metrics.
    pub metrics: Option<LoadFigures>,
    /// The last 32 changes of the status, the newest first.
    pub history: Vec<Transition>,
}

/// What one source says about a backend.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Opinion {
    pub source: Word,
    pub says: Word,
    pub reason: String,
}

/// Checks by this node.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct CheckState {
    /// Consecutive results that contradict the status.
    pub against: u32,
    /// Time of the next check; none if other nodes check the backend.
    pub next_ms: Option<u64>,
}

/// The nodes that share the checks of a backend.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Observers {
    /// Whether this node is one of them.
    pub here: bool,
    /// Number of nodes that must report the backend as down.
    pub quorum: usize,
    pub items: Vec<Observer>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Observer {
    pub node: String,
    pub says: Word,
    pub reason: String,
    /// True if its result has differed from the others for longer than checks take.
    pub contradicts: bool,
    /// Time for which its result has differed from the others, in milliseconds.
    pub against_ms: Option<u64>,
}

/// The state of the agent of a backend.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct AgentState {
    pub port: u16,
    /// Time of its last response to this node.
    pub at_ms: Option<u64>,
    /// Why the queries since then have failed.
    pub trouble: Option<String>,
    pub state: Word,
    /// As reported, such as `80%`.
    pub weight: Option<String>,
    pub capacity: Option<u32>,
    pub next_ms: Option<u64>,
    /// The nodes that query the agent, if queries are shared.
    pub pollers: Option<Pollers>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Pollers {
    pub here: bool,
    pub items: Vec<AgentQuery>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct AgentQuery {
    pub node: String,
    /// The agent's last report to that node, as text.
    pub heard: Vec<String>,
}

/// The circuit breaker of a backend, and that of its group.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct BreakerState {
    #[serde(flatten)]
    pub backend: BreakerTries,
    pub group: BreakerTries,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct BreakerTries {
    /// `closed`, `half_open` or `open`.
    pub state: Word,
    /// Attempts in the last ten seconds. This and the next two are 0 for a backend.
    pub tries: u64,
    pub failures: u64,
    pub opens_at_percent: u32,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct EjectionState {
    /// `closed`; `half_open` if it is ejected for some requests; `open` if for all.
    pub breaker: Word,
    /// Number of ejections that have closely followed each other. Each doubles the wait for probes.
    pub times: u32,
    /// Why another node has ejected the backend, while this one has not.
    pub disputed: Option<String>,
}

/// The drain that ends first.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct DrainState {
    pub source: Word,
    pub since_ms: u64,
    pub until_ms: Option<u64>,
    pub over: bool,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Heartbeat {
    pub at_ms: u64,
    pub sender: Option<String>,
    pub incarnation: u64,
    pub sequence: u64,
    pub healthy: bool,
    /// True if its load figures are ignored.
    pub load_ignored: bool,
    #[serde(flatten)]
    pub load: LoadFigures,
}

/// What a backend reports about its load.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct LoadFigures {
    pub active: Option<f64>,
    pub capacity: Option<f64>,
    pub cpu: Option<f64>,
    pub memory: Option<f64>,
    pub latency_ms: Option<f64>,
}

/// A change of the status of a backend.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Transition {
    pub at_ms: u64,
    pub from: Word,
    pub to: Word,
    pub source: Word,
    pub reason: String,
}
