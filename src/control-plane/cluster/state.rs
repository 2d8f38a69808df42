//! The state a node reports: the epoch each worker serves, and the load.
//!
//! The state always fits into one datagram, so nothing is reassembled. Consecutive workers with the
//! same epoch are one entry; workers beyond the last entry that fits count as not serving yet.

use weir_base::epoch::Epoch;

use super::wire::{MalformedValue, WireReader};

/// Maximum number of entries for workers. Normally there are at most two, while the workers change
/// to a new epoch.
const RUNS_MAX: usize = 32;

/// The phase of a node's life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum NodePhase {
    /// The node accepts nothing new.
    Draining,
    /// The node was stopped on purpose.
    Left,
    Serving,
    /// The node does not serve yet.
    #[default]
    Starting,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// Client connections.
    pub connections: u32,
    /// Requests and connections in flight to backends.
    pub in_flight: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    pub phase: NodePhase,
    /// The newest epoch that the node has published to its workers.
    pub epoch: Epoch,
    /// The hash of the configuration of that epoch.
    pub hash: u64,
    /// The hash of the backends in the node's table, including those that the node has discovered.
    pub backends_hash: u64,
    /// The hash of the certificates in the node's table, which may be from its own files, and of
    /// its files of networks.
    pub certificates_hash: u64,
    /// The epoch each worker serves. After an upgrade, the old process counts as one more worker as
    /// long as it has connections.
    pub workers: Vec<Epoch>,
    pub load: NodeLoad,
    /// The newest version of the node's facts on each [`Topic`](super::facts::Topic) that lasts.
    pub versions: [u64; 2],
    /// Identifies the shared store that the node's revisions are from; 0 without a shared store.
    pub store: u64,
    /// True if the node cannot read the shared store, or rejects its content.
    pub is_cut_off: bool,
    /// The node's clock when it made this report, in milliseconds since 1970.
    pub unix_millis: u64,
}

impl NodeState {
    /// Returns whether another node serves a different configuration under the same revision, or
    /// uses another store, so that their revisions cannot be compared.
    #[must_use]
    pub fn contradicts(&self, other: &NodeState) -> bool {
        let is_other_store = self.store != other.store && self.store != 0 && other.store != 0;
        let is_same_revision = self.epoch.revision() == other.epoch.revision();
        is_other_store || is_same_revision && self.hash != other.hash
    }

    /// Returns whether another node has other certificates for the same revision, because the files
    /// of the two nodes differ.
    #[must_use]
    pub fn has_other_certificates(&self, other: &NodeState) -> bool {
        let is_same_revision = self.epoch.revision() == other.epoch.revision();
        is_same_revision && self.certificates_hash != other.certificates_hash
    }

    /// Returns the oldest epoch that a worker serves.
    #[must_use]
    pub fn adopted(&self) -> Epoch {
        self.workers.iter().min().copied().unwrap_or_default()
    }

    /// True if this state differs from `before` in anything but load, versions and time. Such a
    /// change is reported at once.
    pub(super) fn is_news(&self, before: &NodeState) -> bool {
        *before
            != NodeState {
                load: before.load,
                versions: before.versions,
                unix_millis: before.unix_millis,
                ..self.clone()
            }
    }

    /// True if the workers are changing to a newer epoch, and the slowest has not moved since
    /// `before`. Other nodes wait only for that one.
    pub(super) fn is_in_transition(&self, before: &NodeState) -> bool {
        self.phase == before.phase
            && self.adopted() == before.adopted()
            && self.adopted() < self.epoch
    }

    pub(super) fn put(&self, to: &mut Vec<u8>) {
        to.push(match self.phase {
            NodePhase::Draining => 0,
            NodePhase::Left => 1,
            NodePhase::Serving => 2,
            NodePhase::Starting => 3,
        });
        for number in [
            self.epoch.0,
            self.hash,
            self.backends_hash,
            self.certificates_hash,
            self.store,
            self.unix_millis,
        ]
        .into_iter()
        .chain(self.versions)
        {
            to.extend_from_slice(&number.to_be_bytes());
        }
        for number in [self.load.connections, self.load.in_flight] {
            to.extend_from_slice(&number.to_be_bytes());
        }
        to.push(self.is_cut_off.into());
        let mut runs = self.workers.chunk_by(PartialEq::eq);
        let mut entries: Vec<(usize, Epoch)> = runs
            .by_ref()
            .take(RUNS_MAX - 1)
            .map(|run| (run.len(), run[0]))
            .collect();
        let rest: usize = runs.map(<[Epoch]>::len).sum();
        if rest > 0 {
            entries.push((rest, Epoch(0)));
        }
        to.push(u8::try_from(entries.len()).unwrap_or(u8::MAX));
        for (workers, epoch) in entries {
            let workers = u16::try_from(workers).unwrap_or(u16::MAX);
            to.extend_from_slice(&workers.to_be_bytes());
            to.extend_from_slice(&epoch.0.to_be_bytes());
        }
    }

    pub(super) fn read(from: &mut WireReader<'_>) -> Result<NodeState, MalformedValue> {
        let phase = match from.u8()? {
            0 => NodePhase::Draining,
            1 => NodePhase::Left,
            2 => NodePhase::Serving,
            3 => NodePhase::Starting,
            _ => return Err(MalformedValue),
        };
        let epoch = Epoch(from.u64()?);
        let hash = from.u64()?;
        let backends_hash = from.u64()?;
        let certificates_hash = from.u64()?;
        let store = from.u64()?;
        let unix_millis = from.u64()?;
        let versions = [from.u64()?, from.u64()?];
        let load = NodeLoad {
            connections: from.u32()?,
            in_flight: from.u32()?,
        };
        let is_cut_off = from.u8()? != 0;
        let entries = usize::from(from.u8()?);
        let mut workers = Vec::new();
        for _ in 0..entries {
            let count = usize::from(from.u16()?);
            let epoch = Epoch(from.u64()?);
            if entries > RUNS_MAX || workers.len() + count > weir_base::limits::WORKERS_MAX + 1 {
                return Err(MalformedValue);
            }
            workers.resize(workers.len() + count, epoch);
        }
        Ok(NodeState {
            phase,
            epoch,
            hash,
            backends_hash,
            certificates_hash,
            workers,
            load,
            versions,
            store,
            is_cut_off,
            unix_millis,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(state: &NodeState) -> NodeState {
        let mut bytes = Vec::new();
        state.put(&mut bytes);
        assert!(bytes.len() < 512, "{}", bytes.len());
        let mut reader = WireReader(&bytes);
        let read = NodeState::read(&mut reader).unwrap();
        assert!(reader.end().is_ok());
        read
    }

    #[test]
    fn workers_that_do_not_fit_into_a_message_count_as_behind() {
        let mut state = NodeState {
            phase: NodePhase::Serving,
            epoch: Epoch::from_revision(7),
            hash: 1,
            backends_hash: u64::MAX,
            certificates_hash: 5,
            workers: vec![
                Epoch::from_revision(7),
                Epoch::from_revision(7),
                Epoch::from_revision(6),
            ],
            load: NodeLoad {
                connections: 3,
                in_flight: 2,
            },
            versions: [9, 4],
            store: 8,
            is_cut_off: true,
            unix_millis: 7,
        };
        assert_eq!(round(&state), state);
        assert_eq!(state.adopted(), Epoch::from_revision(6));
        state.workers = (0..256)
            .map(|worker| Epoch::from_revision(6 + worker % 2))
            .collect();
        let read = round(&state);
        assert_eq!(read.workers.len(), 256);
        assert_eq!(read.workers[..31], state.workers[..31]);
        assert!(read.workers[31..].iter().all(|epoch| *epoch == Epoch(0)));
    }

    #[test]
    fn load_alone_is_not_worth_reporting_at_once() {
        let before = NodeState::default();
        let mut after = before.clone();
        after.load.in_flight = 9;
        after.versions = [3, 1];
        after.unix_millis = 1;
        assert!(!after.is_news(&before));
        after.epoch = Epoch::from_revision(1);
        assert!(after.is_news(&before));
    }
}
