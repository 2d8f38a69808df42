//! The members of a placement, in an order that does not depend on how they were given.

/// A target of keys: a backend of a group, or a group of a shard rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    /// The hash of the member's id; for [`Jump`](super::Jump) its ordinal, a number that it keeps
    /// for ever.
    pub key: u64,
    /// The member's share, in proportion to the others; a member with 0 gets nothing.
    pub weight: u32,
}

/// A member with its index in the list it was given in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexedMember {
    pub(super) key: u64,
    pub(super) weight: u32,
    pub(super) index: u32,
}

/// Returns all members, sorted by key and without duplicates. Of several members with the same key
/// the first in the list stays, even if its weight is 0. The order of the list has no other effect.
pub(super) fn by_key(members: &[Member]) -> Vec<IndexedMember> {
    let mut entries: Vec<IndexedMember> = (0..)
        .zip(members)
        .map(|(index, member)| IndexedMember {
            key: member.key,
            weight: member.weight,
            index,
        })
        .collect();
    entries.sort_by_key(|entry| entry.key);
    entries.dedup_by_key(|entry| entry.key);
    entries
}

/// Returns the members with a weight, sorted by key.
pub(super) fn weighted(members: &[Member]) -> Vec<IndexedMember> {
    let mut entries = by_key(members);
    entries.retain(|entry| entry.weight > 0);
    entries
}

/// Returns the greatest common divisor of all weights above 0; 1 if there is none.
pub(super) fn unit(weights: impl IntoIterator<Item = u32>) -> u32 {
    weights
        .into_iter()
        .fold(0, |mut a, mut b| {
            while b != 0 {
                (a, b) = (b, a % b);
            }
            a
        })
        .max(1)
}

/// Returns the indices of `entries` in the list they were given in.
pub(super) fn indices(entries: &[IndexedMember]) -> Box<[u32]> {
    entries.iter().map(|entry| entry.index).collect()
}
