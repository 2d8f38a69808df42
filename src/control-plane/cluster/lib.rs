//! The cluster: which nodes belong to it, and what each node reports about itself. This module does
//! no I/O: it is given datagrams and times, and returns the datagrams to send.
//!
//! Membership uses the SWIM protocol, as implemented by the crate `foca`; the rest is built around
//! it. Every datagram is encrypted with a key that all nodes share (`crypto`). It contains its
//! sender, a number that is accepted only once (`receive_window`), and a SWIM message, a report of
//! what the sender serves and its load (`state`), facts of which the newest counts ([`facts`]), or
//! a message about limits ([`quota`], `rate_message`). Nodes find each other by sending `Hello`
//! regularly to those configured addresses at which they know no node yet.
//!
//! Each node reports to every other node. With up to [`NODES_MAX`] nodes that is one hop and one
//! datagram a second to each, without a gossip delay. Nothing here goes through the store.

mod crypto;
mod external_results;
pub mod facts;
#[cfg(test)]
mod fuzz;
mod key;
mod lag;
mod member;
mod membership;
mod messages;
mod peers;
pub mod quota;
mod receive_window;
pub mod shared_checks;
mod state;
mod suspension;
mod swim;
#[cfg(test)]
mod tests;
mod version;
mod wire;
pub mod writers;

use strum::{IntoStaticStr, VariantArray};

pub use crypto::{ClusterKeys, KEYS_MAX, KeyError, derived_keys};
pub use external_results::{ExternalResult, ExternalResults, GroupAndBackend, HasFailed};
pub use facts::FACT_BYTES_MAX;
pub use key::hash_strings;
pub use lag::{Behind, RevisionLag};
pub use member::NodeIdentity;
pub use membership::{Membership, NodeSettings, PeerMessage};
pub use messages::demand_message::DemandMessage;
pub use messages::key_message::{GroupKeyReport, ShardKeyMessage};
pub use messages::measurement::{
    Measurement, NodeStats, ReportedStats, SharedBackendStats, ZoneReport,
};
pub use messages::rate_message::{COUNTED_REQUESTS_MAX, RateMessageBacklog, RateMessagePacer};
pub use messages::traffic_message::{Durations, TrafficMessage};
pub use peers::{Peer, PeerStatus};
pub use state::{NodeLoad, NodePhase, NodeState};
pub use version::{DATAGRAM_FORMATS, Formats, NodeVersion, STORE_FORMATS, UPGRADE_FORMATS};
pub use weir_base::Moment;
pub use wire::{MalformedValue, WireReader};

/// Maximum number of nodes in a cluster. Each node sends to all others, so the traffic grows with
/// the square of their number.
pub const NODES_MAX: usize = 64;

/// Maximum size of a datagram in bytes, small enough to cross every network path unfragmented.
pub const DATAGRAM_BYTES_MAX: usize = 1400;

/// Maximum length of a node's name and of a cluster's name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Why a datagram is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum DatagramRejection {
    /// The cluster has too many nodes.
    Crowded,
    /// No key decrypts it: it is from another cluster, or was changed on its way.
    Foreign,
    /// It decrypts, but its content is invalid.
    Malformed,
    /// Its sender has the same name as this node, but another address.
    Namesake,
    /// It was received before.
    Replayed,
    /// It is from or for a process that has been restarted since.
    Stale,
}

impl From<MalformedValue> for DatagramRejection {
    fn from(_: MalformedValue) -> DatagramRejection {
        DatagramRejection::Malformed
    }
}

impl DatagramRejection {
    /// Returns the label in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
