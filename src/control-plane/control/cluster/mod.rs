//! The node's connection to the cluster: its socket, its clock, and the state that it reports. The
//! protocol is in `weir_cluster`.
//!
//! One task owns the state. Readers get the latest view that it has published, or wait for the
//! next.

pub(crate) mod auto_limits;
mod check_sharing;
mod limit_sharing;
mod own_state;
mod prefix_sharing;
mod rate_sharing;
mod readiness;
mod result_sharing;
mod seeds;
pub(crate) mod socket;
mod task;
mod view;
mod waiting;
mod warnings;

use std::sync::Arc;

pub(crate) use check_sharing::CheckSharing;
pub(crate) use limit_sharing::{HandedLimits, LimitSharing, backend_key};
pub use own_state::OwnState;
pub(crate) use result_sharing::ResultSharing;
pub(crate) use seeds::follow as follow_addresses;
pub use socket::{
    ClusterSocket, load_client_seed, load_signing_keys, load_ticket_keys, load_vault,
    local_node_name, random_bytes,
};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
pub use view::UNHEARD;
pub use waiting::LaggingNode;
use weir_cluster::{NodeIdentity, NodeState, Peer};
use weir_telemetry::cluster::ClusterStats;

use weir_store::RegisteredNodes;

/// The members of the cluster, as this node sees them.
#[derive(Clone, Debug)]
pub struct ClusterView {
    /// This node.
    pub me: NodeIdentity,
    /// The state that this node reports.
    pub state: NodeState,
    /// The other nodes, by name.
    pub peers: Vec<Peer>,
    /// Other nodes that are registered in the shared store; `None` if there is none.
    pub registered: Option<RegisteredNodes>,
}

/// A handle to the state of the cluster; clones share it.
#[derive(Clone)]
pub struct ClusterHandle {
    /// The members of the cluster.
    pub roll: watch::Receiver<Arc<ClusterView>>,
    /// Counters of datagrams.
    pub stats: Arc<ClusterStats>,
    /// Health checks that nodes share.
    observing: CheckSharing,
    /// Limits for all nodes together, if they share a store.
    sharing: Option<LimitSharing>,
    /// Notified to read the registered nodes at once.
    wanted: Arc<Notify>,
    /// Start of the clock that moments are read from.
    origin: Instant,
}
