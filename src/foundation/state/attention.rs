//! What needs an operator's attention.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

/// One problem, or a count of further problems of one kind.
#[derive(Clone, Debug, Deserialize, JsonSchema, PartialEq, Serialize)]
pub struct AttentionItem {
    pub severity: Severity,
    pub kind: AttentionKind,
    /// One line of plain text. It may contain strings that clients or backends have sent.
    pub text: String,
    /// What to do next: a command if it begins with `weir `, otherwise an instruction.
    pub advice: String,
    /// What it is about; none for this node as a whole, and for a count.
    pub subject: Option<AttentionSubject>,
    /// The number of problems that it stands for.
    pub count: usize,
}

/// How urgent a problem is, the most urgent first.
#[derive(
    Clone,
    Copy,
    Debug,
    Deserialize,
    Eq,
    JsonSchema,
    Ord,
    PartialEq,
    PartialOrd,
    Serialize,
    IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "snake_case")]
pub enum Severity {
    /// Requests are failing.
    Critical,
    /// Service is degraded, or will fail unless someone acts.
    Warning,
    /// Nothing is wrong, but an operator should know.
    Notice,
}

impl Severity {
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The kind of a problem. Items of equal severity are listed in this order, causes before symptoms.
/// Later versions may add kinds.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "snake_case")]
pub enum AttentionKind {
    WorkerDied,
    WorkerSilent,
    NotReady,
    Resources,
    GroupDown,
    SeveralPrimaries,
    BreakerOpen,
    BackendsDown,
    ClientHeldBack,
    GroupBehind,
    GroupOverloaded,
    RequestsHang,
    #[serde(rename = "backend_avoided")]
    BackendImpaired,
    SessionsMoved,
    FailedOver,
    BackendRejected,
    BackendWithdrawn,
    HeartbeatsRejected,
    Dns,
    Certificate,
    NetworkFile,
    TokenKeys,
    RouteClosed,
    KeyHeld,
    SiteErrors,
    ListenerErrors,
    Store,
    Node,
    ShardKey,
    ClientDominant,
    ClientLimited,
    RecentChange,
    ConfigIgnored,
    UnsavedChanges,
    TrialRunning,
    TrialReverted,
    GroupLimited,
    /// Problems of several kinds, for which the list has no room.
    #[serde(other)]
    Other,
}

/// The object that a problem is about.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(tag = "type", content = "name", rename_all = "lowercase")]
pub enum AttentionSubject {
    Listener(String),
    Site(String),
    Group(String),
    /// As `GROUP/ID`.
    Backend(String),
    Shard(String),
    /// An address, as in `/v1/traffic/busiest`.
    Client(String),
    Node(String),
    /// Its `since_ms`.
    Trial(String),
    /// Its file, or its path in the store.
    Certificate(String),
}
