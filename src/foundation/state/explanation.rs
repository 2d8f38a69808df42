//! How a request would be routed, and why.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Word;

/// The response of `/v1/explain`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Explanation {
    pub epoch: u64,
    pub listener: String,
    /// None if no site has the host, and for a tcp listener.
    pub site: Option<String>,
    /// None if no route matches, and the group of the site applies.
    pub route: Option<String>,
    /// The listener, site or route whose access rules reject the client.
    pub denied_by: Option<String>,
    /// The listener, site and route that admit only some clients, if the request specifies none.
    pub depends_on_client: Vec<String>,
    /// The rate limits of the request, with their zones and exemptions.
    pub rate_limits: Vec<String>,
    /// `basic_auth`, `forward_auth` or `jwt`.
    pub authentication: Option<Word>,
    /// True if the client gets the cookies that the service of `forward_auth` sets.
    pub passes_cookies: bool,
    /// The shard rules that decide, in order.
    pub shards: Vec<ShardStep>,
    /// `ambiguous`, `denied`, `group`, `local`, `misdirected`, `no_route` or `rejected`.
    pub outcome: Word,
    /// The group that is the second choice during a handover.
    pub previous: Option<PreviousGroup>,
    /// The response of weir itself, if the outcome is `local`.
    pub response: Option<LocalResponse>,
    /// What rules change, in the order in which they apply to the request.
    pub changes: Vec<RuleLines>,
    /// Sentences about the mirror, retries, clients that leave and the age of connections.
    #[serde(default)]
    pub handling: Vec<String>,
    /// The choice of a backend, if the outcome is `group`.
    #[serde(flatten)]
    pub choice: Option<Choice>,
}

/// The decision of a shard rule: a group, the next rule, or a rejection.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ShardStep {
    pub rule: String,
    /// `key`, `compressed`, `malformed`, `missing` or `oversized`.
    pub found: Word,
    pub key: Option<String>,
    pub hash: Option<String>,
    pub group: Option<String>,
    pub next: Option<String>,
    pub rejected: Option<Word>,
    /// True if the key is held, so that the request would wait.
    #[serde(default)]
    pub held: bool,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct PreviousGroup {
    pub group: String,
    /// The shard rule that hands keys over.
    pub shard: String,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct LocalResponse {
    pub status: u16,
    pub location: Option<String>,
}

/// Lines of the head that rules remove (`- ...`) and add (`+ ...`).
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct RuleLines {
    pub by: String,
    pub request: Vec<String>,
    pub response: Vec<String>,
}

/// The choice among the backends of a group.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Choice {
    pub group: String,
    /// The labels that a backend needs.
    pub require: Vec<String>,
    pub policy: Word,
    pub panics: bool,
    pub hash: Option<String>,
    /// The backend that the client is sticky to.
    pub sticks_to: Option<String>,
    pub candidates: Vec<Candidate>,
    /// The backend that would get the request.
    pub pick: Option<PickedBackend>,
    pub why: String,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct PickedBackend {
    pub id: String,
    pub address: String,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Candidate {
    pub id: String,
    pub address: String,
    pub state: Word,
    pub weight: u16,
    pub in_flight: u32,
    /// What the adaptive policy expects of it.
    pub estimate: Option<Estimate>,
    /// How the prefix policy rates it, if the request has prompt text.
    pub prefix: Option<PrefixScore>,
    pub requests_max: Option<u32>,
    pub connections_max: Option<u32>,
    pub can_be_chosen: Word,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Estimate {
    pub latency_ms: f64,
    /// Slowness relative to the group.
    pub pace: f64,
    /// Share of the picks in which it has no handicap, from 0.01 to 1.
    pub trust: f64,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct PrefixScore {
    /// Bytes of the text that the backend is not expected to have.
    pub new_bytes: u64,
    /// New bytes of its requests that have no byte of a response body yet, on all nodes.
    pub unread_bytes: u64,
    /// The lowest is best.
    pub score: u64,
}
