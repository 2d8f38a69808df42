//! Objects of the configuration in responses.
//!
//! The API returns an object as it was written, so a key may be absent, and a list may be a single
//! value. The summaries have only the keys that `weir ctl` lists; `config` declares all of them.

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// The response to a request for one object.
#[derive(Clone, Debug, Deserialize)]
pub struct ObjectResponse {
    pub epoch: u64,
    pub path: String,
    pub value: Option<Map<String, Value>>,
}

/// The response to a request for all objects of a kind.
#[derive(Clone, Debug, Deserialize)]
pub struct ListedObjects<T> {
    pub items: Vec<ListedObject<T>>,
}

/// An object in a list.
#[derive(Clone, Debug, Deserialize)]
pub struct ListedObject<T> {
    pub value: T,
    /// The addresses of a listener on this node, if they differ from those in the store.
    pub node_address: Option<Value>,
}

/// A group in a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GroupSummary {
    pub name: Option<String>,
    pub policy: Option<String>,
    #[serde(rename = "backend")]
    pub backends: Vec<IgnoredAny>,
}

/// A listener in a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ListenerSummary {
    pub name: Option<String>,
    /// One address, or a list.
    pub address: Value,
    pub protocol: Option<String>,
}

/// A named network in a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NetworkSummary {
    pub name: Option<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub addresses: Vec<String>,
    pub file: Option<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub countries: Vec<String>,
}

/// A site in a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct SiteSummary {
    pub name: Option<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub hosts: Vec<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub listeners: Vec<String>,
    #[serde(rename = "route")]
    pub routes: Vec<IgnoredAny>,
    #[serde(flatten)]
    pub action: ActionSummary,
}

/// A route in a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RouteSummary {
    pub name: Option<String>,
    #[serde(rename = "host", deserialize_with = "one_or_many")]
    pub hosts: Vec<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub path: Vec<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub path_prefix: Vec<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub path_regex: Vec<String>,
    #[serde(rename = "method", deserialize_with = "one_or_many")]
    pub methods: Vec<String>,
    #[serde(rename = "header", deserialize_with = "one_or_many")]
    pub headers: Vec<HeaderSummary>,
    /// The conditions of the requests that the route excludes.
    #[serde(deserialize_with = "one_or_many")]
    pub not: Vec<Map<String, Value>>,
    #[serde(flatten)]
    pub action: ActionSummary,
}

/// A condition on a header.
#[derive(Clone, Debug, Deserialize)]
pub struct HeaderSummary {
    pub name: String,
}

/// The keys of a site or route that decide what happens to its requests.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ActionSummary {
    pub group: Option<String>,
    #[serde(deserialize_with = "one_or_many")]
    pub require: Vec<String>,
    pub shard: Option<String>,
    pub redirect: Option<IgnoredAny>,
    #[serde(rename = "return")]
    pub response: Option<ResponseSummary>,
}

/// A fixed response.
#[derive(Clone, Debug, Deserialize)]
pub struct ResponseSummary {
    pub status: Option<Value>,
}

/// A shard rule in a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ShardSummary {
    pub name: Option<String>,
    /// The sources of the shard key, such as `{ header = "x-tenant" }`.
    #[serde(deserialize_with = "one_or_many")]
    pub key: Vec<Map<String, Value>>,
    #[serde(deserialize_with = "one_or_many")]
    pub require: Vec<String>,
    map: Option<IgnoredAny>,
    networks: Option<IgnoredAny>,
    prefix: Option<IgnoredAny>,
    ranges: Option<IgnoredAny>,
    modulo: Option<IgnoredAny>,
    hash: Option<IgnoredAny>,
}

impl ShardSummary {
    /// Returns the name of the function that maps keys to groups.
    #[must_use]
    pub fn function(&self) -> Option<&'static str> {
        let functions = [
            ("map", self.map),
            ("networks", self.networks),
            ("prefix", self.prefix),
            ("ranges", self.ranges),
            ("modulo", self.modulo),
            ("hash", self.hash),
        ];
        functions
            .into_iter()
            .find_map(|(name, function)| function.map(|_| name))
    }
}

/// Reads a list, a single value as a list of one, or null as an empty list.
fn one_or_many<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum OneOrMany<T> {
        Many(Vec<T>),
        One(T),
    }

    Ok(match Option::deserialize(deserializer)? {
        Some(OneOrMany::Many(values)) => values,
        Some(OneOrMany::One(value)) => vec![value],
        None => Vec::new(),
    })
}
