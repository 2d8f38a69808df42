//! The number of a routing table. On each node it only rises: a worker rejects a table that is not
//! newer.
//!
//! An epoch such as `12.1` has two parts. The first is the store revision of the configuration,
//! which is the same on every node. The second counts how often the backends from DNS and files
//! have changed on this node since that revision. So 12 is before 12.1, and 12.1 before 13. Both
//! parts are packed into one `u64`, so that workers compare epochs as numbers.

use std::fmt;

/// Bits for the discovery count: enough for one update a second for eight years.
const FOUND_BITS: u32 = 28;

/// The greatest revision that fits into an epoch.
pub const REVISION_MAX: u64 = u64::MAX >> FOUND_BITS;

/// Maximum length of an epoch as text: 11 digits for the revision, a point, and 9 digits for the
/// discovery count.
pub const TEXT_BYTES_MAX: usize = 11 + 1 + 9;

/// The number of a routing table; grows with every published change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    /// Returns the first epoch of a store revision.
    #[must_use]
    pub const fn from_revision(revision: u64) -> Epoch {
        Epoch(revision << FOUND_BITS)
    }

    /// Returns the store revision of the configuration.
    #[must_use]
    pub const fn revision(self) -> u64 {
        self.0 >> FOUND_BITS
    }

    /// Returns the number of discovery updates since the store revision.
    #[must_use]
    pub const fn found(self) -> u64 {
        self.0 & ((1 << FOUND_BITS) - 1)
    }

    /// Returns the next epoch with the same configuration, or this one if no number is left.
    #[must_use]
    pub const fn next_found(self) -> Epoch {
        let next = Epoch(self.0.saturating_add(1));
        if next.revision() == self.revision() {
            next
        } else {
            self
        }
    }

    /// Writes the epoch as text into `room`, without `fmt`.
    pub fn text(self, room: &mut [u8; TEXT_BYTES_MAX]) -> &[u8] {
        let mut revision = itoa::Buffer::new();
        let mut found = itoa::Buffer::new();
        let revision = revision.format(self.revision()).as_bytes();
        let mut end = revision.len();
        room[..end].copy_from_slice(revision);
        if self.found() > 0 {
            let found = found.format(self.found()).as_bytes();
            room[end] = b'.';
            room[end + 1..][..found.len()].copy_from_slice(found);
            end += 1 + found.len();
        }
        &room[..end]
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.revision().fmt(f)?;
        match self.found() {
            0 => Ok(()),
            found => write!(f, ".{found}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_epoch_sorts_between_two_revisions() {
        let (twelve, thirteen) = (Epoch::from_revision(12), Epoch::from_revision(13));
        let found = twelve.next_found();
        assert!(twelve < found && found < thirteen);
        assert_eq!((found.revision(), found.found()), (12, 1));
        assert_eq!(
            (twelve.to_string(), found.to_string()),
            ("12".into(), "12.1".into())
        );
    }

    #[test]
    fn full_discovery_count_does_not_reach_the_next_revision() {
        for last in [Epoch(thirteen_less_one()), Epoch(u64::MAX)] {
            assert_eq!(last.next_found(), last);
        }
    }

    fn thirteen_less_one() -> u64 {
        Epoch::from_revision(13).0 - 1
    }

    #[test]
    fn text_equals_display_and_fits_its_buffer() {
        let mut room = [0; TEXT_BYTES_MAX];
        for epoch in [
            Epoch(0),
            Epoch::from_revision(7),
            Epoch(u64::MAX),
            Epoch(thirteen_less_one()),
        ] {
            assert_eq!(epoch.text(&mut room), epoch.to_string().as_bytes());
        }
    }
}
