//! A node with its listeners and groups, and the other nodes of its cluster.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::Display;

use crate::{AttentionItem, Backend, Latency, SystemTraffic, Transition, Word, is_default};

/// The response of `/v1/status`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Status {
    /// Time of the response, in milliseconds since 1970, like all times here.
    pub at_ms: u64,
    pub node: Node,
    pub epoch: Epoch,
    pub workers: Vec<Worker>,
    /// The shared store, if there is one.
    pub store: Option<Store>,
    /// The nodes of the cluster, this one included; empty without a cluster.
    pub cluster: Vec<Member>,
    /// The requests of all nodes together in the last minute.
    pub system: SystemTraffic,
    /// What needs attention, the worst first: at most 20 items, and at most three of a kind.
    pub attention: Vec<AttentionItem>,
    pub profile: Profile,
    pub overload: Overload,
    pub access_log: Option<AccessLog>,
    pub listeners: Vec<Listener>,
    pub shards: Vec<Shard>,
    pub groups: Vec<Group>,
    /// The backends, if `?backends` requests them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backends: Vec<Backend>,
    /// The busiest sites, at most 100, if `?sites` requests them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sites: Vec<Site>,
    /// The number of sites that match the request.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sites_found: usize,
    /// Recent changes of the health of backends, the newest first.
    pub events: Vec<HealthEvent>,
    /// Backends that are left out because of their addresses.
    pub backends_rejected: Vec<RejectedBackend>,
    /// The change on trial, or the last one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trial: Option<super::Trial>,
    /// The keys that `jwt` fetches from issuers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub token_keys: Vec<TokenKeys>,
    /// The writers of the first 100 failover groups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub writers: Vec<GroupWriter>,
    /// The policies that a group can have.
    pub policies: Vec<Word>,
}

/// The keys of an issuer of JSON web tokens.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct TokenKeys {
    /// The URL at which they are fetched or discovered.
    pub url: String,
    /// The number of usable keys.
    pub count: u64,
    /// The time since they were fetched, or else since the first attempt.
    pub age_seconds: u64,
    /// Why the last fetch has failed.
    pub failure: Option<String>,
}

/// The phase of a node between its start and its end.
#[derive(Clone, Copy, Debug, Default, Deserialize, Display, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum LifecyclePhase {
    /// The node accepts no new connections.
    Draining,
    /// Every worker has adopted a table.
    Serving,
    /// Not every worker has adopted its first table.
    #[default]
    Starting,
}

/// The process that responds.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Node {
    pub name: String,
    pub version: String,
    pub pid: u32,
    pub uptime_ms: u64,
    /// `starting`, `serving` or `draining`.
    #[schemars(with = "String")]
    pub phase: LifecyclePhase,
    /// Why `/ready` returns 503.
    pub not_ready: Option<String>,
    /// Path of the configuration file.
    pub config: String,
    /// True if the file has settings that are not in effect, because `[store]` is in use.
    pub config_ignored: bool,
    pub reloads: u64,
    pub reloads_rejected: u64,
    pub upgrades_failed: u64,
    pub resolve_failures: u64,
    pub backends_file_failures: u64,
    /// Days until the first certificate expires.
    pub certificate_days_left: Option<i64>,
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub open_fds: u64,
    pub max_fds: u64,
}

/// The configuration in effect.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Epoch {
    /// The newest epoch that was published to the workers.
    pub published: u64,
    /// Updates of discovered backends since then.
    pub found: u64,
    /// Workers that do not use it yet.
    pub stragglers: Vec<u16>,
    /// Revision of the store, which `If-Match` takes.
    pub revision: u64,
    /// Hash of the configuration.
    pub hash: String,
    /// Hash of all backends. It also depends on discovered ones, which may differ between nodes.
    pub backends_hash: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Display, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum WorkerStatus {
    #[default]
    Running,
    Stopped,
    Died,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Worker {
    pub worker: usize,
    /// `running`, `stopped` or `died`.
    #[schemars(with = "String")]
    pub state: WorkerStatus,
    /// `io_uring` or `epoll`.
    pub io: Word,
    /// The epoch by which it routes new requests.
    pub epoch: u64,
    pub found: u64,
    /// The epochs whose tables it still needs, for requests that began with them.
    pub tables_held: Vec<String>,
    pub connections: u64,
    pub connections_total: u64,
    pub requests: u64,
    /// Iterations of the event loop.
    pub turns: u64,
    /// Completions handled in them.
    pub completions: u64,
    /// Times the kernel ran out of receive buffers.
    pub buffer_starved: u64,
    pub buffers_held: u32,
    pub log_dropped: u64,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreSight {
    #[default]
    Current,
    Away,
    Untrusted,
}

/// The state of a shared store, as this node sees it.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Store {
    /// `current`, `away` or `untrusted`.
    #[schemars(with = "String")]
    pub sight: StoreSight,
    pub why: Option<String>,
    pub revision: u64,
    /// The revision that this node serves.
    pub served: u64,
    /// Time since the store was last read.
    pub age_seconds: f64,
    /// Why this node does not serve the newest revision.
    pub unserved: Option<String>,
    /// Why the store rejects changes.
    pub full: Option<String>,
    /// Why this node cannot write its copy of the store.
    pub copy_fault: Option<String>,
}

/// A node of the cluster. Everything after `standing` is as that node last reported it.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Member {
    pub node: String,
    pub this: bool,
    pub address: Option<String>,
    /// Rises with each start of the node.
    pub generation: Option<u64>,
    /// Time in this standing.
    pub since_ms: Option<u64>,
    /// Time since its last message.
    pub heard_ms: Option<u64>,
    /// True if it has the same revision as this node with different content.
    pub differs: bool,
    pub certificates_differ: bool,
    /// Seconds by which its clock is ahead of this node's, if that is too much.
    pub clock_ahead_seconds: Option<i64>,
    /// `alive`, `suspect`, `dead`, `left` or `unheard`.
    pub standing: Word,
    pub reported: Option<EpochOfNode>,
    /// The version of weir; none until the node has reported it.
    pub version: Option<String>,
    pub formats: Option<ReadableFormats>,
}

/// The formats that a node reads. A format is written only if all of its readers list it.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct ReadableFormats {
    /// The content of etcd.
    pub store: Vec<u32>,
    /// The messages between nodes.
    pub datagrams: Vec<u32>,
    /// The messages between the two processes of an upgrade.
    pub upgrade: Vec<u32>,
}

/// What a node reports to the others.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct EpochOfNode {
    pub phase: Word,
    /// The newest epoch published to its workers.
    pub epoch: u64,
    pub found: u64,
    /// The oldest epoch in use on its workers.
    pub adopted: u64,
    /// The epoch of each worker.
    pub workers: Vec<u64>,
    pub hash: String,
    pub backends_hash: String,
    pub certificates_hash: String,
    pub connections: u64,
    pub in_flight: u64,
}

/// Where the time of requests went in the last minute.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Profile {
    pub seconds: f64,
    pub requests: u64,
    pub mean_ms: f64,
    pub parts: Vec<PartOfTime>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct PartOfTime {
    /// `client_wait`, `queue`, `connect`, `upstream` or `relay`.
    pub part: Word,
    pub share: f64,
    pub mean_ms: f64,
}

/// How close the node is to its resource limits, and what it does about that.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Overload {
    pub pressure: BTreeMap<Word, f64>,
    pub actions: BTreeMap<Word, bool>,
    pub shed: BTreeMap<Word, u64>,
}

/// The access log, so that `weir ctl log` finds it.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct AccessLog {
    pub to: String,
    pub file: Option<String>,
    pub format: Word,
    pub lines: u64,
    pub lost: u64,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Listener {
    pub name: String,
    pub address: String,
    /// `http` or `tcp`; none if it has left the configuration.
    pub protocol: Option<Word>,
    /// False once it has left the configuration, while connections may still be open.
    pub live: bool,
    /// The groups and shard rules that receive its requests, through a route or by default.
    pub leads_to: Vec<String>,
    pub connections: u64,
    pub connections_total: u64,
    pub bytes_received: u64,
    pub bytes_sent: u64,
    /// Requests by the status sent to the client.
    pub requests: BTreeMap<u16, u64>,
    /// Exchanges and connections that ended with an error, by kind.
    pub faults: BTreeMap<Word, u64>,
    /// Time from the first byte of a request to the last of its response.
    pub duration_ms: Latency,
    /// The histogram behind it: lowest value, highest value and count of each bucket, in
    /// microseconds.
    pub buckets: Vec<u64>,
    /// Requests by outcome: `served`, `client_error`, `rejected`, `cancelled`, and the three that
    /// count as not served: `failed`, `shed` and `abandoned`.
    #[serde(default)]
    pub outcomes: BTreeMap<Word, u64>,
    /// Time from the first byte of a request until its response begins.
    #[serde(default)]
    pub response_ms: Latency,
    /// The histogram behind `response_ms`, in the form of `buckets`.
    #[serde(default)]
    pub response_buckets: Vec<u64>,
}

/// A site with its requests on all listeners.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Site {
    pub name: String,
    /// The first of its hosts; none if it has every host that no other site has.
    pub hosts: Vec<String>,
    pub listeners: Vec<String>,
    /// The groups and shard rules that receive its requests.
    pub leads_to: Vec<String>,
    pub requests: u64,
    /// Those that were not served: they failed, were shed or were abandoned.
    pub failures: u64,
    /// Its own access log, if it has one.
    pub access_log: Option<SiteLog>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct SiteLog {
    pub file: String,
    pub format: Word,
}

/// A shard rule with the share of the keys that each group owns.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Shard {
    pub name: String,
    pub function: Word,
    /// How the shares were computed: `entries`, `integers` and `pieces` are exact.
    pub method: Word,
    pub groups: Vec<OwnedKeys>,
}

/// The share of the keys that a group owns. Requests for keys without a group are rejected.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct OwnedKeys {
    pub name: Option<String>,
    pub share: f64,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Group {
    pub name: String,
    /// None if the group has left the configuration, while requests are still in flight.
    pub policy: Option<Word>,
    /// True if no backend works, so that ejections are ignored.
    pub panics: bool,
    /// State of the circuit breaker.
    pub breaker: Word,
    /// Requests that wait for a free backend.
    pub waiting: u32,
    /// Present if requests have been waiting for capacity for half a second or more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overload: Option<GroupOverload>,
    /// Present while responses are late and clients give up, or the adaptive limit is in force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<GroupBacklog>,
    /// Present with `requests_max = "auto"`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_limit: Option<GroupAutoLimit>,
    /// Present in a failover group that has a writer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<GroupWriter>,
}

/// The one backend that a failover group uses.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct GroupWriter {
    pub group: String,
    /// The id of the backend.
    pub backend: String,
    pub address: String,
    /// When it was chosen, in milliseconds since 1970.
    pub since_ms: u64,
    /// Why it was chosen.
    pub reason: String,
}

/// The evidence that requests wait in a queue inside the backends of a group.
#[derive(Clone, Debug, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct GroupBacklog {
    pub phase: LimitPhase,
    /// The usual response time of the URLs that are late.
    pub usual_micros: u64,
    /// How much longer their responses have taken; 0 for a limit from before an upgrade.
    pub delay_micros: u64,
    /// The `requests_max` of the group, if that is a number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_max: Option<u32>,
}

/// What the adaptive limit does about a backlog.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum LimitPhase {
    /// Response times have kept rising and clients give up, but no adaptive limit is in force.
    Behind,
    /// Each late URL gets one request at a time, until the backends have caught up.
    Draining,
    /// Clients and URLs have caps, which grow while responses are prompt.
    Limiting,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct GroupAutoLimit {
    /// The sum of the caps for which requests wait, on all nodes; none while the backends keep up.
    pub limit: Option<u32>,
    /// The typical response time of the backends without a queue, once it is known.
    pub base_micros: Option<u64>,
    /// How long clients wait for a response, while they are giving up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waited_micros: Option<u64>,
    /// The number of clients and URL classes that are held back as floods.
    #[serde(default)]
    pub floods: u32,
    /// For each, the key or path of the first request that had to wait on this node, if any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flood_names: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct GroupOverload {
    /// How long the queue has not been empty.
    pub seconds: u64,
    /// The most requests that this node can have in flight in the group.
    pub limit: Option<u32>,
    /// Which requests are served first: "oldest" or "newest".
    pub order: Word,
    /// The key with the most waiting requests, or its fingerprint if it may be a secret.
    pub key: Option<String>,
    /// The address of a client with that key.
    pub client: Option<String>,
    /// Waiting requests with that key.
    pub key_waiting: u32,
    /// Requests in flight with that key.
    pub key_in_flight: u32,
    /// The start of a path in the URL class with the most waiting requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Waiting requests in that class.
    #[serde(default)]
    pub url_waiting: u32,
}

/// A change of the health of a backend.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct HealthEvent {
    pub group: String,
    pub id: String,
    #[serde(flatten)]
    pub change: Transition,
}

#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct RejectedBackend {
    pub group: String,
    pub backend: String,
    pub address: String,
    /// The interface of this process that the address belongs to.
    pub interface: Option<String>,
    pub problem: String,
}

/// The response of `/v1/certificates`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct Certificates {
    pub items: Vec<Certificate>,
}

/// A certificate of this node, or a file that cannot be used.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, PartialEq, Serialize)]
#[serde(default)]
pub struct Certificate {
    pub file: String,
    pub names: Vec<String>,
    /// `ecdsa` or `rsa`.
    pub key: Option<Word>,
    pub issuer: Option<String>,
    pub sha256: Option<String>,
    pub not_before: Option<String>,
    pub not_after: Option<String>,
    pub days_left: Option<i64>,
    pub error: Option<String>,
}
