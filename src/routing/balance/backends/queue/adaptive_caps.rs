//! The caps that the adaptive limit has set on this node, and who has waited for them.

use std::collections::{BTreeMap, BTreeSet};

use super::claim::{Claim, KeyIndex, UrlName};
use super::loads::KeyLoads;

#[derive(Default)]
pub(super) struct AdaptiveCaps(BTreeMap<KeyIndex, CappedKey>);

#[derive(Default)]
struct CappedKey {
    slots: u32,
    /// The limit knows only counters, so the name comes from the first request that waits.
    name: Option<String>,
    has_waited: bool,
}

impl AdaptiveCaps {
    /// Replaces all caps. Those that stay keep their names.
    pub(super) fn set(&mut self, caps: BTreeMap<KeyIndex, u32>) {
        self.0.retain(|key, _| caps.contains_key(key));
        for (key, slots) in caps {
            self.0.entry(key).or_default().slots = slots;
        }
    }

    pub(super) fn is_reached(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        let capped = self.0.get(&key);
        capped.is_some_and(|capped| loads.get(key) >= capped.slots)
    }

    /// Returns the name of a capped client or URL class, in a form that is safe to show.
    pub(super) fn name(&self, key: KeyIndex) -> Option<String> {
        self.0.get(&key)?.name.clone()
    }

    /// Records which cap a request waits for, if any. That of its client comes first, and is
    /// still needed while the request waits for that of its URL class.
    pub(super) fn note_waiting(&mut self, claim: &Claim, url: UrlName, loads: &KeyLoads) {
        if !self.is_reached(claim.key(), loads) {
            if !self.is_reached(claim.url(), loads) {
                return;
            }
            self.note_wait(claim.url(), || url.shown().map(str::to_owned));
        }
        self.note_wait(claim.key(), || claim.shown_key());
    }

    fn note_wait(&mut self, key: KeyIndex, name: impl FnOnce() -> Option<String>) {
        if let Some(capped) = self.0.get_mut(&key) {
            capped.has_waited = true;
            capped.name = capped.name.take().or_else(name);
        }
    }

    /// Returns the caps for which a request has waited since the last call.
    pub(super) fn take_waits(&mut self) -> BTreeSet<KeyIndex> {
        let caps = self.0.iter_mut();
        caps.filter_map(|(key, capped)| std::mem::take(&mut capped.has_waited).then_some(*key))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use weir_config::Priority;

    use super::*;

    #[test]
    fn wait_counts_for_the_cap_of_the_client_before_that_of_its_url() {
        let [flood, other] =
            [1, 2].map(|id| Claim::from_hash(id << 32 | id, Priority::Normal).with_class(0.into()));
        let loads = KeyLoads::default();
        let mut caps = AdaptiveCaps::default();
        caps.set(BTreeMap::from([(flood.key(), 0), (flood.url(), 0)]));
        caps.note_waiting(&flood, UrlName::new(b"/a"), &loads);
        assert_eq!(caps.take_waits(), BTreeSet::from([flood.key()]));
        caps.note_waiting(&other, UrlName::new(b"/a"), &loads);
        assert_eq!(caps.take_waits(), BTreeSet::from([other.url()]));
        caps.set(BTreeMap::from([(flood.key(), 1)]));
        let names = [flood.key(), flood.url()].map(|key| caps.name(key));
        assert_eq!(names, [Some("#00000001".to_owned()), None]);
    }

    /// The cap of a flood ended meanwhile, so that of its URL class released all of its requests.
    #[test]
    fn cap_of_a_client_is_needed_while_it_waits_for_its_url() {
        let flood = Claim::from_hash(1 << 32 | 1, Priority::Normal).with_class(0.into());
        let mut caps = AdaptiveCaps::default();
        caps.set(BTreeMap::from([(flood.key(), 1), (flood.url(), 0)]));
        caps.note_waiting(&flood, UrlName::new(b"/a"), &KeyLoads::default());
        assert_eq!(
            caps.take_waits(),
            BTreeSet::from([flood.key(), flood.url()])
        );
    }
}
