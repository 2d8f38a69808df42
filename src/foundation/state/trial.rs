//! A change on trial.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Word;

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TrialState {
    #[default]
    Running,
    Stopped,
    Accepted,
    Reverted,
    UnsureKept,
    UnsureReverted,
}

/// The trial that is running, or the last one: the response of `/v1/trial`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Trial {
    /// `running`; `stopped` if this node has taken the change back but has not stored that yet; or
    /// the result: `accepted`, `reverted`, `unsure_kept` or `unsure_reverted`.
    #[schemars(with = "String")]
    pub state: TrialState,
    pub since_ms: u64,
    /// When it ends at the latest, or has ended.
    pub until_ms: u64,
    /// The percentage of the clients that get the change.
    pub share: u8,
    /// The action if there is too little traffic: `revert` or `keep`.
    pub if_unsure: Word,
    /// The first objects that it changes.
    pub changes: Vec<String>,
    /// Why it has ended.
    pub reason: Option<String>,
    /// A request on trial that shows the harm.
    pub example: Option<String>,
    /// The node that has ended it.
    pub ended_by: Option<String>,
    /// While it runs: the busiest sites and groups, with the requests to this node.
    pub comparisons: Vec<TrialComparison>,
}

/// The figures of one site or group so far.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct TrialComparison {
    /// Such as `site shop` or `group app`.
    pub subject: String,
    /// True if there has been enough traffic to accept the change.
    pub enough_traffic: bool,
    pub on_trial: TrialFigures,
    pub others: TrialFigures,
}

/// The requests of one kind of clients. Every client weighs the same in shares and latency.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct TrialFigures {
    /// Clients are counted in cells, so there may be more.
    pub clients: usize,
    pub requests: u64,
    /// The share of requests that failed or were shed, from 0 to 1.
    pub errors: f64,
    /// The share of requests that got a 4xx status or were rejected by a rule, from 0 to 1.
    pub rejections: f64,
    /// The share of requests whose clients left before the response or waited 5 s, from 0 to 1.
    #[serde(default)]
    pub unanswered: f64,
    /// The typical time until a response begins (geometric mean).
    pub latency_micros: f64,
}
