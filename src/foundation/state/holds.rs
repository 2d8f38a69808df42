//! The held keys of stateful shard rules.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A hold that all nodes have confirmed: no backend has a request of its key.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ConfirmedHold {
    pub path: String,
    /// Permits a release to another group. No other response has it.
    pub id: u64,
    /// The group that has the key. With `redirect_to` only the groups know that.
    pub group: Option<String>,
}

/// The response of `/v1/shards/NAME/holds`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ListedHolds {
    pub items: Vec<ListedHold>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ListedHold {
    /// A key that may be a credential is shown only to admins.
    pub key: String,
    /// The time since this node has learned of the hold.
    pub age_ms: u64,
    /// The age at which weir ends it.
    pub limit_ms: u64,
}
