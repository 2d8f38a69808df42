//! The moved keys of a hash: a short list of exceptions that is searched before the hash applies.

use std::time::Duration;

use weir_base::id::GroupIndex;
use weir_hashing::hash_key;

use super::{Hashed, ShardTarget};

/// A key that goes to another group than its hash says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashException {
    pub key: Box<[u8]>,
    pub group: GroupIndex,
    /// When rebalancing moved it, since 1970; `None` if an operator has pinned it.
    pub at: Option<Duration>,
}

/// Whether the keys of a hash can be moved to even out the load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RebalanceMode {
    /// At an operator's request.
    #[default]
    Manual,
    /// In rounds of this length.
    Auto(Duration),
    /// Never, for this reason.
    Impossible(&'static str),
}

impl Hashed {
    /// Sets the keys to which the hash does not apply.
    pub fn set_moved(&mut self, moved: impl Iterator<Item = HashException>) {
        let mut hashed: Vec<_> = moved
            .map(|entry| (hash_key(self.seed, &entry.key), entry))
            .collect();
        hashed.sort_by_key(|(hash, _)| *hash);
        (self.moved_hashes, self.moved) = hashed.into_iter().unzip();
    }

    /// Returns the moved keys, in no particular order.
    #[must_use]
    pub fn moved(&self) -> &[HashException] {
        &self.moved
    }

    /// Returns the entry of a key, if it was moved.
    #[must_use]
    pub fn exception(&self, key: &[u8]) -> Option<&HashException> {
        self.find_moved(hash_key(self.seed, key), key)
    }

    /// Returns the target that a key has unless it is moved.
    #[must_use]
    pub fn home(&self, key: &[u8]) -> Option<ShardTarget> {
        let index = self.placement.lookup(hash_key(self.seed, key))?;
        Some(self.targets.get(index as usize)?.0)
    }

    /// Returns the targets with their weights.
    #[must_use]
    pub fn weights(&self) -> &[(ShardTarget, u32)] {
        &self.targets
    }

    #[inline]
    pub(super) fn find_moved(&self, hash: u64, key: &[u8]) -> Option<&HashException> {
        let first = self.moved_hashes.partition_point(|other| *other < hash);
        let entries = self.moved_hashes[first..].iter().zip(&self.moved[first..]);
        entries
            .take_while(|(other, _)| **other == hash)
            .map(|(_, entry)| entry)
            .find(|entry| *entry.key == *key)
    }
}
