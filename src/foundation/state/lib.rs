//! The state that a node shows about itself: the responses of the admin API as serde structs.
//!
//! The API, `weir ctl`, `weir top` and the description of the API use the same types, so a renamed
//! field breaks the build of whatever shows it. The types are plain data without behaviour, apart
//! from small sums over their own fields. Counters are totals, never rates: clients subtract two
//! responses, so any number of them can poll at any interval. `rates` is the exception.

mod attention;
mod backend;
mod change;
mod explanation;
mod history;
mod holds;
mod live;
mod node;
mod objects;
mod plan;
mod problem;
mod rates;
mod shard_load;
mod traffic;
mod trial;

use std::borrow::Cow;

pub use attention::{AttentionItem, AttentionKind, AttentionSubject, Severity};
pub use backend::{
    AgentQuery, AgentState, Backend, BackendDetails, Backends, BreakerState, BreakerTries,
    CheckState, DrainState, EjectionState, Heartbeat, LoadFigures, Observer, Observers, Opinion,
    Pollers, Transition,
};
pub use change::{
    Change, IdleBackend, ObjectChange, ObjectChangeKind, RecentChange, RecentChanges, Reload,
    ValueChange,
};
pub use explanation::{
    Candidate, Choice, Estimate, Explanation, LocalResponse, PickedBackend, PrefixScore,
    PreviousGroup, RuleLines, ShardStep,
};
pub use history::{BackendHistory, BackendSample, History, NodeHistory, NodeSample, Samples};
pub use holds::{ConfirmedHold, ListedHold, ListedHolds};
pub use live::{
    Busiest, ClientRateState, ClientRates, ClosedConnections, CurrentLogLevel, RankBy, RankedName,
    RejectedMessage, RejectedMessages, RequestInProgress, RequestList, RequestPhase, RequestSums,
};
pub use node::{
    AccessLog, Certificate, Certificates, Epoch, EpochOfNode, Group, GroupAutoLimit, GroupBacklog,
    GroupOverload, GroupWriter, HealthEvent, LifecyclePhase, LimitPhase, Listener, Member, Node,
    Overload, OwnedKeys, PartOfTime, Profile, ReadableFormats, RejectedBackend, Shard, Site,
    SiteLog, Status, Store, StoreSight, TokenKeys, Worker, WorkerStatus,
};
pub use objects::{
    ActionSummary, GroupSummary, HeaderSummary, ListedObject, ListedObjects, ListenerSummary,
    NetworkSummary, ObjectResponse, ResponseSummary, RouteSummary, ShardSummary, SiteSummary,
};
pub use plan::{
    EndedConnections, GroupPlan, Handover, HandoverWindow, MovedKeys, Plan, RoutePlan, ShardPlan,
    Share, Sides, Target, Unserved,
};
pub use problem::{ApiProblem, FieldError, MissingNode};
pub use rates::{
    ListenerTraffic, MapBox, MapKind, MapLink, RouteTarget, RowDetails, Traffic, TrafficHealth,
    TrafficHistory, TrafficList, TrafficMap, TrafficRow, TrafficSample,
};
pub use shard_load::{
    LoadFigure, LoadScope, ProposedMove, RebalanceProposal, RebalancedGroup, ShardGroupLoad,
    ShardKeyLoad, ShardLoad, ShardTop,
};
pub use traffic::{AddedLatency, Latency, SystemTraffic, TrafficPercentiles};
pub use trial::{Trial, TrialComparison, TrialFigures, TrialState};

/// A word from a fixed list, such as a status or a source.
pub type Word = Cow<'static, str>;

/// Returns true for values that a response omits: zero or nothing. Of ten thousand backends most
/// have few figures.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
