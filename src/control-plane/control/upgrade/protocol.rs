//! The messages between the two processes, as JSON. Either process may have the older version, and
//! ignores fields that it does not know. A new field needs a default; a new meaning, or a new
//! message that the other process has not asked for, needs a new format in `UPGRADE_FORMATS`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weir_balance::admission::token::FetchedKeys;
use weir_base::address::Address;
use weir_base::epoch::Epoch;
use weir_cluster::quota::{SlotGrant, SlotUse};
use weir_cluster::writers::WriterLease;
use weir_document::{BackendStates, Section};

use super::UnsavedChanges;
use crate::cluster::HandedLimits;
use crate::discovery::resolver::HandedName;
use crate::health::BackendSnapshot;
use crate::monitor::OldRequests;
use crate::process::signals::ControlSignal;
use crate::quic_ports::PortLayout;
use crate::writers::HandedWriters;

/// A message between the two processes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum UpgradeMessage {
    /// The new process is ready to take over.
    Ask {
        /// The oldest format of messages that it reads.
        protocol: u8,
        /// The newest one, if that is another.
        #[serde(default)]
        newest_protocol: Option<u8>,
        /// The id of the new process.
        pid: u32,
        /// The version of weir.
        version: String,
        /// Always true. weir 0.10 sends [`UpgradeMessage::Requests`] only if it is.
        #[serde(default)]
        reads_requests: bool,
        /// True if it sends [`UpgradeMessage::Lease`], which weir 0.10 does not.
        #[serde(default)]
        lends_lease: bool,
        /// True if it knows the sockets for DNS challenges, which weir 0.10 does not.
        #[serde(default)]
        takes_dns: bool,
    },
    /// The new process, which has this many workers, asks for the connections of the old one and of
    /// those before it. Sent only if that has reported [`OldRequests::carrying`].
    Carry { workers: usize },
    /// Channels to old workers, in reply to [`UpgradeMessage::Carry`]. Their descriptors are sent
    /// with the message, and go to the new workers in turn, beginning with `first`.
    CarryChannels { first: usize },
    /// The term of the writers to which the old process has confined its sessions.
    ClosedTerm(u64),
    /// The writers that the old process may use, after [`UpgradeMessage::Yours`]; `None` if it
    /// chooses its own. Sent only if it has handed over [`HandedState::writers`].
    Lease(Option<Box<WriterLease>>),
    /// A configuration that the old process is to serve as well, after [`UpgradeMessage::Yours`].
    /// The next one is sent when it has responded with [`UpgradeMessage::Serves`].
    Config(Box<FollowedConfig>),
    /// The slots of each limit that the old process may use, in reply to [`UpgradeMessage::Uses`].
    Granted(BTreeMap<u64, SlotGrant>),
    /// The old process continues; the new one must end. Either of them may decide that.
    Keep { why: String },
    /// The requests left in the old process, sent repeatedly after [`UpgradeMessage::Yours`].
    Requests(OldRequests),
    /// The old process, and all before it, serve the configuration of this epoch.
    Serves(u64),
    /// Every worker of the new process serves.
    Serving,
    /// A signal to the new process that concerns the old one as well, after
    /// [`UpgradeMessage::Yours`].
    Signal(ControlSignal),
    /// Sockets; their descriptors are sent with the message, in this order.
    Sockets(Vec<SocketId>),
    /// Everything else, as the last message before [`UpgradeMessage::Yours`].
    State(Box<HandedState>),
    /// The old process's usage of each limit, sent repeatedly after [`UpgradeMessage::Yours`].
    Uses(BTreeMap<u64, SlotUse>),
    /// The new process is the main one from now on.
    Yours {
        limits: HandedLimits,
        /// True if the new process must read its configuration again, because the old one received
        /// a reload meanwhile.
        reload: bool,
    },
}

/// A configuration that the old process is to serve.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FollowedConfig {
    /// The epoch of the new process.
    pub epoch: u64,
    /// The settings of the process.
    pub process: Section,
    /// True if the old process must ignore its current objects; false if `writes` change them.
    pub is_whole: bool,
    /// Keys and records; `None` removes the object.
    pub writes: Vec<(String, Option<String>)>,
}

/// The purpose and address of a socket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SocketId {
    /// The admin interface.
    Admin(SocketAddr),
    /// The unix socket of the admin interface.
    AdminUnix(PathBuf),
    /// The TCP socket for DNS challenges.
    DnsTcp(SocketAddr),
    /// The UDP socket for DNS challenges.
    DnsUdp(SocketAddr),
    /// The upgrade socket, for the next takeover.
    Upgrade(PathBuf),
    /// The cluster socket.
    Gossip(SocketAddr),
    /// The heartbeat socket.
    Heartbeat(SocketAddr),
    /// A listener's socket; those of one address are in the order of workers.
    Listener(Address),
    /// A listener's UDP socket; those of one address are in the kernel's order.
    Quic(SocketAddr),
}

/// The state that is handed over in addition to sockets.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HandedState {
    /// The id of the old process.
    pub pid: u32,
    /// The epoch that the old process serves.
    #[serde(with = "EpochNumber")]
    pub epoch: Epoch,
    /// The hash of the configuration's content; 0 while some connections are still served by an
    /// older one.
    pub content_hash: u64,
    /// The start of the health tracker's clock, on the clock of the machine.
    pub origin: Duration,
    /// The health state of backends.
    pub known: Vec<BackendSnapshot>,
    /// The states that operators have given to backends. A new process whose store has a
    /// configuration ignores them.
    pub states: BackendStates,
    /// The UDP ports of listeners.
    pub quic: Vec<PortLayout>,
    /// True if the old process follows a shared store.
    pub is_store_current: bool,
    /// The seed of hashes; `None` without an old process.
    pub hash_seed: Option<u64>,
    /// The file of the store, or of the copy of etcd.
    pub store_path: Option<PathBuf>,
    /// True if the old process serves a stateful shard rule.
    pub has_stateful_rules: bool,
    /// The changes that the old process has only in memory, because it has no store.
    pub unsaved: Option<UnsavedChanges>,
    #[serde(flatten)]
    pub token_keys: HandedKeys,
    /// The addresses of the names of backends.
    pub names: Vec<HandedName>,
    /// The writers of failover groups; `None` from weir 0.10.
    #[serde(default)]
    pub writers: Option<HandedWriters>,
}

/// The keys that a new process cannot read from a file.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct HandedKeys {
    /// The seed by which limits tell clients apart. weir 0.10 does not send this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) client_seed: Option<u64>,
    /// Those that were fetched from the issuers of tokens, by URL.
    token_keys: BTreeMap<String, String>,
    /// When they were fetched, in microseconds since 1970. weir 0.10 does not send this.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    token_key_times: BTreeMap<String, u64>,
}

impl HandedKeys {
    pub(crate) fn with_client_seed(self, seed: u64) -> HandedKeys {
        HandedKeys {
            client_seed: Some(seed),
            ..self
        }
    }

    pub(crate) fn new(sets: BTreeMap<String, FetchedKeys>) -> HandedKeys {
        let mut handed = HandedKeys::default();
        for (url, set) in sets {
            if let Some(micros) = set.at_micros {
                handed.token_key_times.insert(url.clone(), micros);
            }
            handed.token_keys.insert(url, set.text);
        }
        handed
    }

    pub(crate) fn into_sets(self) -> BTreeMap<String, FetchedKeys> {
        let sets = self.token_keys.into_iter().map(|(url, text)| {
            let at_micros = self.token_key_times.get(&url).copied();
            (url, FetchedKeys { text, at_micros })
        });
        sets.collect()
    }
}

impl HandedState {
    /// Reports whether this state is from another process. Without one, it is the default.
    #[must_use]
    pub(crate) fn is_takeover(&self) -> bool {
        self.pid != 0
    }
}

/// Serializes an epoch as its number.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Epoch")]
struct EpochNumber(u64);

#[cfg(test)]
mod tests {
    use weir_fixtures::recorded::{Recording, changed_values};

    use super::*;

    /// A field that is lost on the way is one that this version ignores, or no longer sends.
    #[test]
    fn recorded_messages_are_read_and_written_with_all_their_fields() {
        let file = "upgrade.json";
        for recording in Recording::all() {
            for (kind, recorded) in recording.read_json(file).as_object().unwrap() {
                let message: UpgradeMessage = serde_json::from_str(&recorded.to_string())
                    .unwrap_or_else(|error| panic!("{kind}: {error}"));
                let written = serde_json::to_value(message).unwrap();
                let mut changes = changed_values("", recorded, &written);
                // An adaptive limit of weir 0.10 is not continued, and it does without this field.
                changes.retain(|change| change != ".Yours.limits.automatic is gone");
                recording.assert_none(file, changes);
            }
        }
    }
}
