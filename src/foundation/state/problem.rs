//! Error responses.

use serde::{Deserialize, Serialize};

use super::Word;

/// The members of an error response (RFC 9457) that `weir ctl` shows.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default)]
pub struct ApiProblem {
    /// The reason phrase of the status.
    pub title: Option<String>,
    pub detail: Option<String>,
    /// The errors in a configuration that was rejected.
    pub errors: Vec<FieldError>,
    /// The workers of this node that did not adopt a change in time.
    pub stragglers: Vec<usize>,
    /// The nodes that did not adopt a change in time.
    pub missing: Vec<MissingNode>,
}

/// An error in one field of a configuration.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct FieldError {
    /// The path of the object that has the field, if there is one.
    pub object: Option<String>,
    pub field: String,
    pub problem: String,
    pub fix: String,
}

/// A node that did not adopt a change in time.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct MissingNode {
    pub node: String,
    /// Its status in the cluster.
    pub standing: Word,
    /// The epoch that it has published, if it has reported one.
    pub epoch: Option<u64>,
    /// Its workers that serve an older epoch.
    pub stragglers: Vec<usize>,
    /// True if the node has other content at the awaited revision, or another store.
    pub differs: bool,
}
