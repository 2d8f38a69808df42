//! The name of each flood, and how many requests it may have in flight.

use std::collections::BTreeMap;

use super::claim::{Claim, KeyIndex, UrlName};

#[derive(Default)]
pub(super) struct FloodSlots(BTreeMap<KeyIndex, CappedKey>);

#[derive(Default)]
struct CappedKey {
    slots: u32,
    /// Flood control knows only counters, so the name comes from the first request that waits.
    name: Option<String>,
    /// True once the name has been reported in [`FloodChanges::begun`].
    is_reported: bool,
}

/// The names of the floods whose requests have begun to wait, and of those whose caps have ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FloodChanges {
    pub(crate) begun: Vec<String>,
    pub(crate) ended: Vec<String>,
}

impl FloodSlots {
    /// Replaces all caps. Those that stay keep their names. Returns what has changed.
    pub(super) fn set(&mut self, caps: BTreeMap<KeyIndex, u32>) -> FloodChanges {
        let mut changes = FloodChanges::default();
        for capped in self.0.values_mut().filter(|capped| !capped.is_reported) {
            changes.begun.extend(capped.name.clone());
            capped.is_reported = capped.name.is_some();
        }
        let ended = self.0.extract_if(.., |key, _| !caps.contains_key(key));
        changes.ended = ended.filter_map(|(_, capped)| capped.name).collect();
        for (key, slots) in caps {
            self.0.entry(key).or_default().slots = slots;
        }
        changes
    }

    pub(super) fn get(&self, key: KeyIndex) -> Option<u32> {
        Some(self.0.get(&key)?.slots)
    }

    /// Returns the name of a capped client or URL class, in a form that is safe to show.
    pub(super) fn name(&self, key: KeyIndex) -> Option<String> {
        self.0.get(&key)?.name.clone()
    }

    pub(super) fn note_waiting(&mut self, claim: &Claim, url: UrlName) {
        if let Some(CappedKey {
            name: name @ None, ..
        }) = self.0.get_mut(&claim.key())
        {
            *name = claim.shown_key();
        }
        if let Some(CappedKey {
            name: name @ None, ..
        }) = self.0.get_mut(&claim.url())
        {
            *name = url.shown().map(str::to_owned);
        }
    }
}

#[cfg(test)]
mod tests {
    use weir_config::Priority;

    use super::*;

    #[test]
    fn flood_is_reported_once_when_it_has_waited_and_once_when_its_cap_ends() {
        let [flood, idle] = [1, 2].map(|id| Claim::from_hash(id << 32 | id, Priority::Normal));
        let caps = |slots| BTreeMap::from([(flood.key(), slots), (idle.key(), slots)]);
        let mut floods = FloodSlots::default();
        assert_eq!(floods.set(caps(1)), FloodChanges::default());
        floods.note_waiting(&flood, UrlName::default());
        assert_eq!(floods.set(caps(2)).begun, ["#00000001"]);
        assert_eq!(floods.set(caps(3)), FloodChanges::default());
        assert_eq!(floods.get(flood.key()), Some(3));
        assert_eq!(floods.set(BTreeMap::new()).ended, ["#00000001"]);
    }
}
