//! The previous entries of a shard map, by their positions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::shards::shared_map::SharedMap;

/// Number of entries that are parsed at a time. Each takes a kilobyte then.
const PARSED_MAX: usize = 4096;

/// What turns a map into an earlier one, with the same order and grouping of entries.
#[derive(Deserialize, Serialize)]
pub(super) struct EntryLayout {
    /// The fingerprint of the later map.
    fingerprint: Value,
    length: usize,
    /// The entries that differ, as JSON text.
    entries: BTreeMap<usize, String>,
}

impl EntryLayout {
    pub(super) fn new(before: &SharedMap, after: &SharedMap) -> EntryLayout {
        EntryLayout {
            fingerprint: after.fingerprint(),
            length: before.len(),
            entries: before
                .differences(after)
                .take_while(|position| *position < before.len())
                .map(|position| (position, before.text(position).to_owned()))
                .collect(),
        }
    }

    pub(super) fn changed_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the earlier map, if `current` is still the later one.
    pub(super) fn restore(&self, current: &SharedMap) -> Option<SharedMap> {
        let is_complete = self.entries.range(self.length..).next().is_none()
            && self.entries.range(current.len()..).count()
                == self.length.saturating_sub(current.len());
        if !is_complete || current.fingerprint() != self.fingerprint {
            return None;
        }
        // A key may move between entries, so all are emptied before the first is written.
        let emptied = self
            .entries
            .keys()
            .map(|position| (*position, &Value::Null));
        let mut map = current.changed(self.length, emptied);
        for part in Vec::from_iter(&self.entries).chunks(PARSED_MAX) {
            let parsed: Vec<(usize, Value)> = part
                .iter()
                .map(|(position, text)| Some((**position, serde_json::from_str(text).ok()?)))
                .collect::<Option<_>>()?;
            map = map.changed(
                self.length,
                parsed.iter().map(|(position, entry)| (*position, entry)),
            );
        }
        Some(map)
    }
}
