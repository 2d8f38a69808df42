//! The undo of a change that has begun, edited or ended the handover of a shard rule.
//!
//! Keys that have moved with a handover return with one of the same length. While theirs is still
//! running, the undo aborts it instead, because their previous groups are in use anyway. A handover
//! that the change has ended is resumed.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::layout::EntryLayout;
use crate::shards::handover;
use crate::shards::map_entries::KeyMapping;
use crate::{Entry, HANDOVER_KEY, Section};

#[derive(Deserialize, Serialize)]
pub(super) struct InverseHandover {
    /// The hash of the mappings that the change has left.
    after: Option<u64>,
    /// The handover before the change.
    before: Option<Section>,
    /// Its map, derived from that of the rule before the change.
    layout: Option<EntryLayout>,
    /// The length of the handover that the change has begun or aborted.
    window: Option<Value>,
    /// The end of the one that it has begun.
    until: Option<Duration>,
}

impl InverseHandover {
    /// Returns `None` if the handover is not affected.
    pub(super) fn new(before: &Entry, after: Option<&Entry>) -> Option<InverseHandover> {
        let previous = handover::section(before);
        if previous == after.and_then(handover::section) {
            return None;
        }
        let begun = after.filter(|after| {
            handover::section(after).is_some_and(|section| {
                Some(section) != handover::section(&handover::carried_over(before, after))
            })
        });
        let is_aborted = after
            .zip(KeyMapping::previous(before))
            .is_some_and(|(after, previous)| previous.is_equivalent(&KeyMapping::current(after)));
        Some(InverseHandover {
            after: after.map(hash_mappings),
            before: previous.cloned(),
            layout: before
                .handover_map()
                .map(|map| EntryLayout::new(map, &before.map().cloned().unwrap_or_default())),
            window: begun
                .or(is_aborted.then_some(before))
                .and_then(|rule| handover::section(rule)?.get("window").cloned()),
            until: begun.and_then(handover::period).map(|(_, end)| end),
        })
    }

    /// Reports whether the rule still routes as the change has left it.
    pub(super) fn is_untouched(&self, current: Option<&Entry>) -> bool {
        current.map(hash_mappings) == self.after
    }

    /// Returns `undone`, which replaces `current`, with the handover that its keys need.
    pub(super) fn apply(&self, current: Option<&Entry>, undone: Entry, now: Duration) -> Entry {
        let is_running = self.until.is_some_and(|until| now < until)
            && current.and_then(handover::section).is_some();
        if self.is_untouched(current)
            && (is_running || self.until.is_none())
            && let Some(resumed) = self.resume(&undone)
            && !handover::has_ended(&resumed, now)
        {
            return resumed;
        }
        if !is_running && let (Some(current), Some(window)) = (current, &self.window) {
            handover::started(current, &undone, window, true, now)
        } else if self.is_untouched(current) {
            handover::without_handover(&undone)
        } else {
            undone
        }
    }

    fn resume(&self, rule: &Entry) -> Option<Entry> {
        let mut value = rule.value.clone();
        value.insert(HANDOVER_KEY.to_owned(), self.before.clone()?.into());
        let map = match &self.layout {
            Some(layout) => Some(layout.restore(&rule.map().cloned().unwrap_or_default())?),
            None => None,
        };
        Some(Entry::rule(rule.order, value, rule.maps.iter().chain(&map)))
    }
}

/// Hashes the current and the previous mapping of a rule, with the time of its handover.
fn hash_mappings(rule: &Entry) -> u64 {
    let mut mappings = KeyMapping::current(rule).into_rule(&Entry::empty());
    mappings.value.insert(
        HANDOVER_KEY.to_owned(),
        handover::section(rule).cloned().into(),
    );
    xxhash_rust::xxh3::xxh3_64(&mappings.record())
}
