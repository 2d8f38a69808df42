//! The placements in use. A new configuration means a new routing table, but most groups have the
//! same members as before. Their placements are shared between tables instead of being built again.

use std::sync::{Arc, Weak};

use imbl::OrdMap;

use super::members::Member;
use super::placement::{HashAlgorithm, MemberPlacement};

/// Placements by algorithm and members, as long as something uses them. A clone shares all entries.
#[derive(Clone, Debug, Default)]
pub struct PlacementCache {
    known: OrdMap<(HashAlgorithm, Arc<[Member]>), Weak<MemberPlacement>>,
    /// Number of placements that were in use when the others were last forgotten.
    in_use: usize,
}

impl PlacementCache {
    /// Returns the placement of `members` by `algorithm`.
    pub fn get(
        &mut self,
        algorithm: HashAlgorithm,
        members: Arc<[Member]>,
    ) -> Arc<MemberPlacement> {
        let key = (algorithm, members);
        if let Some(placement) = self.known.get(&key).and_then(Weak::upgrade) {
            return placement;
        }
        let placement = Arc::new(MemberPlacement::new(algorithm, &key.1));
        self.known.insert(key, Arc::downgrade(&placement));
        placement
    }

    /// Forgets the placements that nothing uses any more, once they may be as many as the others.
    pub fn clean(&mut self) {
        if self.known.len() > 2 * self.in_use {
            let known = std::mem::take(&mut self.known).into_iter();
            self.known = known
                .filter(|(_, placement)| placement.strong_count() > 0)
                .collect();
            self.in_use = self.known.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_is_built_once_while_it_is_in_use() {
        let members = |weight| [1, 2, 3].map(|key| Member { key, weight }).into();
        let mut cache = PlacementCache::default();
        let first = cache.get(HashAlgorithm::Maglev, members(1));
        let again = cache.get(HashAlgorithm::Maglev, members(1));
        assert!(Arc::ptr_eq(&first, &again));
        let heavier = cache.get(HashAlgorithm::Maglev, members(2));
        assert!(!Arc::ptr_eq(&first, &heavier));
        drop((first, again));
        cache.clean();
        assert_eq!(cache.known.len(), 1);
    }
}
