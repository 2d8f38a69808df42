//! A table of rows, each owned by one member, as maglev and large rendezvous use it.
//!
//! A row takes no more bytes than the largest index needs, so that the table fits a worker's cache.

use super::candidates::{Course, count};
use super::key::scale;

/// The owner of each row, and the members sorted by key.
#[derive(Debug)]
pub(super) struct Rows {
    owners: Owners,
    members: Box<[u32]>,
}

#[derive(Debug)]
enum Owners {
    Bytes(Box<[u8]>),
    Shorts(Box<[u16]>),
    Words(Box<[u32]>),
}

/// Returns the size of a row in bytes if the caller's list has this many members.
pub(super) fn row_bytes(members: usize) -> u64 {
    match members {
        0..=0x100 => 1,
        0x101..=0x1_0000 => 2,
        _ => 4,
    }
}

impl Rows {
    /// Creates a table. For each row, `owners` has the position of its owner in `members`;
    /// `members` has the index of each member in the caller's list. Without members there are no
    /// rows.
    pub(super) fn new(owners: &[u32], members: Box<[u32]>) -> Self {
        let owners = owners.iter().map(|owner| members[*owner as usize]);
        let most = members.iter().max().map_or(0, |most| *most as usize);
        // The casts cannot truncate the largest index.
        let owners = match row_bytes(most + 1) {
            1 => Owners::Bytes(owners.map(|owner| owner as u8).collect()),
            2 => Owners::Shorts(owners.map(|owner| owner as u16).collect()),
            _ => Owners::Words(owners.collect()),
        };
        Rows { owners, members }
    }

    #[inline]
    pub(super) fn len(&self) -> u32 {
        match &self.owners {
            Owners::Bytes(owners) => count(owners),
            Owners::Shorts(owners) => count(owners),
            Owners::Words(owners) => count(owners),
        }
    }

    /// Returns the owner of the row of `hash`.
    #[inline]
    pub(super) fn lookup(&self, hash: u64) -> Option<u32> {
        self.owner(self.begin(hash))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let owners = match &self.owners {
            Owners::Bytes(owners) => size_of_val::<[u8]>(owners),
            Owners::Shorts(owners) => size_of_val::<[u16]>(owners),
            Owners::Words(owners) => size_of_val::<[u32]>(owners),
        };
        owners + size_of_val::<[u32]>(&self.members)
    }
}

impl Course for Rows {
    type Place = u32;

    #[inline]
    fn begin(&self, hash: u64) -> u32 {
        scale(hash, self.len())
    }

    #[inline]
    fn next(&self, place: u32) -> u32 {
        if place + 1 < self.len() { place + 1 } else { 0 }
    }

    #[inline]
    fn owner(&self, place: u32) -> Option<u32> {
        match &self.owners {
            Owners::Bytes(owners) => owners.get(place as usize).copied().map(u32::from),
            Owners::Shorts(owners) => owners.get(place as usize).copied().map(u32::from),
            Owners::Words(owners) => owners.get(place as usize).copied(),
        }
    }

    fn members(&self) -> &[u32] {
        &self.members
    }
}
