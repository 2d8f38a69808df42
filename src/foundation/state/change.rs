//! Responses to changes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What `weir ctl` reads of the response to a change, besides the object itself.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
#[serde(default)]
pub struct Change {
    /// The epoch of the change.
    pub epoch: u64,
    /// The changed object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The changed objects of a transaction.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// The state that a backend has on this node only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_state: Option<String>,
    /// Nodes that are dead or cut off; they may serve an older epoch.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub not_waited_for: Vec<String>,
}

/// The response of `/v1/reload`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Reload {
    pub epoch: u64,
    pub path: String,
    /// True if the file is not in effect, because `[store]` is in use.
    pub ignored: bool,
    pub warnings: Vec<String>,
}
