//! The maps of shard rules in memory.
//!
//! A map may have a million entries, and a change of one must not copy, compare or hash the others.
//! So the value of a rule has only a fingerprint in place of each map: its own, and that of its
//! handover. The entries are kept beside the value, where documents share them. Code that moves or
//! compares keys of a rule works with fingerprints as it would with the maps.

use std::sync::Arc;

use imbl::OrdMap;
use serde_json::Value;
use weir_config::ObjectList;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::Section;

/// The key of a shard rule with its map: a list of `{ key = ["a", "b"], group = "g" }`.
pub(crate) const MAP_KEY: &str = "map";

/// The entries of a map, which need not be valid. A clone shares them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedMap {
    /// Each entry as JSON text, which takes a tenth of the memory of a `Value`.
    entries: ObjectList<String>,
    /// The position of the first entry with each key.
    positions: OrdMap<Arc<str>, usize>,
    /// The number of keys, including duplicates.
    key_count: usize,
    /// The sum of the hashes of all entries with their positions.
    hash: u64,
}

impl SharedMap {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns an entry as JSON text.
    pub(crate) fn text(&self, position: usize) -> &str {
        &self.entries[position]
    }

    pub(crate) fn entry(&self, position: usize) -> Value {
        parse_entry(self.text(position))
    }

    /// Returns the position of the entry with a key.
    pub(crate) fn position(&self, key: &str) -> Option<usize> {
        self.positions.get(key).copied()
    }

    /// Returns the positions at which only one of the maps has an entry, or both have different
    /// ones, in ascending order.
    pub(crate) fn differences<'m>(&'m self, other: &'m SharedMap) -> impl Iterator<Item = usize> {
        self.entries.unequal_positions(&other.entries)
    }

    /// Returns the map with this length and these entries at their positions, which must be
    /// distinct, below the length, and leave no gap.
    pub(crate) fn changed<'v>(
        &self,
        length: usize,
        entries: impl IntoIterator<Item = (usize, &'v Value)>,
    ) -> SharedMap {
        let written: Vec<(usize, &Value, String)> = entries
            .into_iter()
            .map(|(position, entry)| (position, entry, entry.to_string()))
            .filter(|(at, _, text)| self.entries.get(*at).is_none_or(|old| **old != *text))
            .collect();
        let mut map = self.clone();
        // Remove all old entries before adding any, because a key may move between entries.
        let replaced = written.iter().map(|(position, ..)| *position);
        for position in replaced.chain(length..self.len()) {
            map.remove(position);
        }
        map.entries.truncate(length);
        for (position, entry, text) in written {
            map.hash = map.hash.wrapping_add(hash_entry(position, &text));
            map.entries.put(position, Arc::new(text));
            map.add_keys(position, entry);
        }
        if self.key_count != self.positions.len() {
            // There were duplicates: a key removed from one entry may still be in another.
            map.key_count = 0;
            map.positions = OrdMap::new();
            for position in 0..length {
                map.add_keys(position, &map.entry(position));
            }
        }
        map
    }

    fn add_keys(&mut self, position: usize, entry: &Value) {
        for key in entry_keys(entry).iter().filter_map(Value::as_str) {
            self.key_count += 1;
            self.positions.entry(key.into()).or_insert(position);
        }
    }

    fn remove(&mut self, position: usize) {
        let Some(text) = self.entries.vacate(position) else {
            return;
        };
        self.hash = self.hash.wrapping_sub(hash_entry(position, &text));
        for key in entry_keys(&parse_entry(&text))
            .iter()
            .filter_map(Value::as_str)
        {
            self.key_count -= 1;
            self.positions.remove(key);
        }
    }

    /// Returns the placeholder for this map in the value of a rule.
    pub(crate) fn fingerprint(&self) -> Value {
        format!("{} entries with the hash {:016x}", self.len(), self.hash).into()
    }

    pub(crate) fn to_list(&self) -> Value {
        self.entries.iter().map(|text| parse_entry(text)).collect()
    }
}

impl PartialEq for SharedMap {
    fn eq(&self, other: &SharedMap) -> bool {
        self.hash == other.hash && self.entries == other.entries
    }
}

impl Eq for SharedMap {}

/// Returns the keys of an entry, which are one string or a list.
pub(crate) fn entry_keys(entry: &Value) -> &[Value] {
    match &entry["key"] {
        Value::Array(keys) => keys,
        key => std::slice::from_ref(key),
    }
}

fn parse_entry(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

fn hash_entry(position: usize, text: &str) -> u64 {
    xxh3_64_with_seed(text.as_bytes(), position as u64)
}

/// Returns the map of a section, and leaves its fingerprint there. A new map shares the entries
/// that it has in common with a `similar` one.
pub(crate) fn take_map(
    section: &mut Section,
    known: &[&SharedMap],
    similar: Option<&SharedMap>,
) -> Option<SharedMap> {
    let written = section.get_mut(MAP_KEY)?;
    let Value::Array(entries) = written else {
        return with_fingerprint(known.iter().copied(), written).cloned();
    };
    let empty = SharedMap::default();
    let similar = similar.or(known.first().copied()).unwrap_or(&empty);
    let map = similar.changed(entries.len(), entries.iter().enumerate());
    *written = map.fingerprint();
    Some(map)
}

/// Finds the map that has this fingerprint.
pub(crate) fn with_fingerprint<'m>(
    maps: impl IntoIterator<Item = &'m SharedMap>,
    fingerprint: &Value,
) -> Option<&'m SharedMap> {
    maps.into_iter()
        .find(|map| map.fingerprint() == *fingerprint)
}
