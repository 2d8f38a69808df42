//! The load of the groups and keys of a shard rule, and the moves that would even it out.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Word;

/// The response of `/v1/shards/NAME/top`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ShardTop {
    pub shard: String,
    pub by: LoadFigure,
    pub scope: LoadScope,
    /// The busiest first.
    pub groups: Vec<ShardGroupLoad>,
    /// One sentence for each of the first keys that are too large for any group.
    pub attention: Vec<String>,
}

/// The figure by which groups and keys are compared.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LoadFigure {
    /// Backend time.
    #[default]
    Time,
    Requests,
    Connections,
}

impl LoadFigure {
    /// Selects this figure.
    #[must_use]
    pub fn select(self, micros: u64, requests: u64, connections: u64) -> u64 {
        match self {
            LoadFigure::Time => micros,
            LoadFigure::Requests => requests,
            LoadFigure::Connections => connections,
        }
    }

    /// Returns the figure in words.
    #[must_use]
    pub fn noun(self) -> &'static str {
        match self {
            LoadFigure::Time => "backend time",
            LoadFigure::Requests => "requests",
            LoadFigure::Connections => "open connections",
        }
    }
}

/// The time and the nodes that figures cover.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct LoadScope {
    pub seconds: u64,
    /// The number of nodes whose counts are included.
    pub nodes: usize,
    /// The nodes that serve, but have not reported.
    pub missing: Vec<String>,
}

/// A group with its heaviest keys.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ShardGroupLoad {
    pub name: String,
    pub load: ShardLoad,
    /// The heaviest first. Their figures are lower bounds.
    pub keys: Vec<ShardKeyLoad>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ShardKeyLoad {
    /// Bytes that are not printable ASCII are escaped, and a key of more than 80 bytes is cut.
    pub key: String,
    pub load: ShardLoad,
    /// `moved` or `pinned`, if the hash does not decide its group.
    pub placed: Option<Word>,
    /// The group that it is moved or pinned to. Its previous group still lists its earlier load.
    #[serde(default)]
    pub placed_in: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ShardLoad {
    /// Its share of the whole rule, by the requested figure.
    pub share: f64,
    /// Backend time: the sum of the times until each response began.
    pub micros: u64,
    /// Requests and TCP connections that have ended.
    pub requests: u64,
    /// Requests, tunnels and TCP connections that are open.
    pub connections: u64,
}

/// The response of `/v1/shards/NAME/rebalance`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct RebalanceProposal {
    pub shard: String,
    /// The epoch that the moves are based on, or the one that they have made.
    pub epoch: u64,
    pub applied: bool,
    pub by: LoadFigure,
    pub scope: LoadScope,
    pub moves: Vec<ProposedMove>,
    pub groups: Vec<RebalancedGroup>,
    /// One sentence for each of the first keys that are too large for any group.
    pub attention: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ProposedMove {
    pub key: String,
    pub from: String,
    pub to: String,
    /// The key's share of the load of the whole rule.
    pub share: f64,
}

/// The load of a group divided by its share by weight, so that 1 is even.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct RebalancedGroup {
    pub name: String,
    pub before: f64,
    pub after: f64,
    /// Why the group gives no keys, although it may be busy.
    pub note: Option<Word>,
}
