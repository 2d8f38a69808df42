//! Tiers: ordered sets of backends, each of which stands in for those before it.

use weir_config::BackupWhen;

use crate::table::{Backend, Group};

/// The position of a backend's set. Regular backends have the lowest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tier {
    configured: u8,
    rank: u8,
}

impl Tier {
    pub const REGULAR: Tier = Tier::new(0, 0);

    /// Creates a tier from the configured one, and from the rank of the backend's priority among
    /// the SRV records of its name, which is otherwise 0.
    #[must_use]
    pub const fn new(configured: u8, rank: u8) -> Tier {
        Tier { configured, rank }
    }

    #[inline]
    #[must_use]
    pub fn is_backup(self) -> bool {
        self != Tier::REGULAR
    }
}

/// The order in which the backends of a group take over from each other.
#[derive(Clone, Copy)]
pub struct GroupTiers<'a> {
    pub(crate) group: &'a Group,
}

impl<'a> GroupTiers<'a> {
    /// Reports whether the next tier takes the requests for which a tier has no room.
    pub(crate) fn overflows_to_backups(self) -> bool {
        self.group.config().backup_when == BackupWhen::Full
    }

    /// Reports whether a backend must get no traffic, because one of an earlier tier works.
    #[inline]
    pub(crate) fn is_standing_by(self, backend: &Backend) -> bool {
        backend.tier.is_backup()
            && !self.overflows_to_backups()
            && self.group.backends().iter().any(|other| {
                other.tier < backend.tier && other.is_in_rotation() && !other.is_ejected()
            })
    }

    /// Returns the backends that get new requests, or would if any were in rotation.
    pub(crate) fn backends_in_use(self) -> impl Iterator<Item = &'a Backend> {
        let rank = move |backend: &Backend| {
            let tier = (!self.overflows_to_backups()).then_some(backend.tier);
            (self.is_inactive(backend), !backend.is_in_rotation(), tier)
        };
        let best = self.group.backends().iter().map(rank).min();
        let backends = self.group.backends().iter();
        backends.filter(move |backend| Some(rank(backend)) == best)
    }
}
