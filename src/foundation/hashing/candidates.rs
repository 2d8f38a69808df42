//! The order in which members are offered for one hash.
//!
//! The first choice is the result of the hash function. The next ones are found by walking on to
//! the next row, point or draw, and skipping members that were offered before. The offered members
//! are kept in a small array, so the walk ends after [`OFFERED_MAX`] of them, or after
//! [`STEPS_MAX`] steps. A scan then offers all remaining members in the order of their keys, from a
//! position that the hash chooses. So every member comes exactly once, in the same order on every
//! node.
//!
//! The walk keeps shares in proportion when a member is skipped; the scan ignores weights, which is
//! why it comes last. An exchange tries at most sixteen backends (`policy::TRIED_MAX`), so only a
//! group in which nearly every backend is full reaches the scan.

use weir_base::splitmix::{STEP, mix};

use super::key::scale;

/// Maximum number of distinct members that the walk offers.
pub(super) const OFFERED_MAX: usize = 16;

/// Maximum number of steps of the walk. If there are 16 members of equal weight, it takes 54 steps
/// on average to find them all.
pub(super) const STEPS_MAX: u32 = 128;

/// A placement that can be walked.
pub(super) trait Course {
    /// A position of the walk.
    type Place: Copy;

    /// Returns the first position for `hash`.
    fn begin(&self, hash: u64) -> Self::Place;

    /// Returns the position after `place`.
    fn next(&self, place: Self::Place) -> Self::Place;

    /// Returns the member at `place`, if there is one.
    fn owner(&self, place: Self::Place) -> Option<u32>;

    /// Returns all members with a weight, sorted by key. A member is given as its index in the list
    /// that the placement was created from.
    fn members(&self) -> &[u32];
}

/// An iterator over all members in the order in which they are offered for one hash.
#[derive(Debug)]
pub(super) struct Walk<'a, C: Course> {
    course: &'a C,
    place: C::Place,
    steps_left: u32,
    /// Where the scan begins, and how many members it has visited.
    start: u32,
    scanned: u32,
    offered: [u32; OFFERED_MAX],
    offered_count: usize,
}

impl<'a, C: Course> Walk<'a, C> {
    #[inline]
    pub(super) fn new(course: &'a C, hash: u64) -> Self {
        let count = count(course.members());
        Walk {
            course,
            place: course.begin(hash),
            steps_left: if count == 0 { 0 } else { STEPS_MAX },
            start: scale(mix(hash.wrapping_add(STEP)), count),
            scanned: 0,
            offered: [0; OFFERED_MAX],
            offered_count: 0,
        }
    }

    fn was_offered(&self, index: u32) -> bool {
        self.offered[..self.offered_count].contains(&index)
    }

    #[inline]
    fn walk(&mut self) -> Option<u32> {
        let most = self.course.members().len().min(OFFERED_MAX);
        while self.steps_left > 0 && self.offered_count < most {
            let owner = self.course.owner(self.place);
            self.place = self.course.next(self.place);
            self.steps_left -= 1;
            let Some(index) = owner else {
                continue;
            };
            if !self.was_offered(index) {
                self.offered[self.offered_count] = index;
                self.offered_count += 1;
                return Some(index);
            }
        }
        None
    }

    fn scan(&mut self) -> Option<u32> {
        let members = self.course.members();
        let (before, from) = members.split_at(self.start as usize);
        while self.scanned < count(members) {
            let at = self.scanned as usize;
            self.scanned += 1;
            let index = from.get(at).or_else(|| before.get(at - from.len()));
            if let Some(index) = index.copied().filter(|index| !self.was_offered(*index)) {
                return Some(index);
            }
        }
        None
    }
}

impl<C: Course> Iterator for Walk<'_, C> {
    type Item = u32;

    #[inline]
    fn next(&mut self) -> Option<u32> {
        self.walk().or_else(|| self.scan())
    }
}

/// Returns the number of elements; lists are bounded far below `u32::MAX`.
pub(super) fn count<T>(members: &[T]) -> u32 {
    u32::try_from(members.len()).unwrap_or(u32::MAX)
}
