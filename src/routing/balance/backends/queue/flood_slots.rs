//! The name of each flood, and how many requests it may have in flight.

use std::collections::BTreeMap;

use super::claim::{Claim, KeyIndex, UrlName};

#[derive(Default)]
pub(super) struct FloodSlots(BTreeMap<KeyIndex, CappedKey>);

struct CappedKey {
    slots: u32,
    /// Flood control knows only counters, so the name comes from the first request that waits.
    name: Option<String>,
}

impl FloodSlots {
    /// Replaces all caps. Those that stay keep their names.
    pub(super) fn set(&mut self, caps: BTreeMap<KeyIndex, u32>) {
        let caps = caps.into_iter().map(|(key, slots)| {
            let name = self.0.remove(&key).and_then(|old| old.name);
            (key, CappedKey { slots, name })
        });
        self.0 = caps.collect();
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
