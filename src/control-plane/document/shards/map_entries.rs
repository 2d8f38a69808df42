//! The entries of a shard rule: those of its map, or the moved keys of its hash.
//!
//! An entry is the location of a tenant's data, so entries are compared and changed one by one. A
//! map may have a million keys, and the work depends only on the entries that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};
use weir_config::MOVED_KEYS_MAX;

use super::moved_keys;
use super::shared_map::{MAP_KEY, SharedMap, entry_keys};
use crate::{Document, Entry, HANDOVER_KEY, ObjectError, ObjectPath, OperationError, Section};

/// Settings of a shard rule that decide which group gets a request.
const MAPPING_KEYS: [&str; 8] = [
    "default", "hash", "key", "map", "modulo", "networks", "prefix", "ranges",
];

/// Keys with their destinations, such as `{"group": "g"}`; `None` for a key without an entry.
pub(crate) type Destinations = BTreeMap<String, Option<Section>>;

/// The part of a rule, or of its handover, that decides which group gets a key.
#[derive(Clone, PartialEq)]
pub(crate) struct KeyMapping {
    settings: Section,
    /// The map whose fingerprint is in the settings.
    map: Option<SharedMap>,
}

impl KeyMapping {
    pub(crate) fn current(rule: &Entry) -> KeyMapping {
        KeyMapping::new(rule, &rule.value)
    }

    /// Returns the mapping before the handover of a rule, if it has one.
    pub(crate) fn previous(rule: &Entry) -> Option<KeyMapping> {
        let mut previous = KeyMapping::new(rule, rule.value.get(HANDOVER_KEY)?.as_object()?);
        if let Some(source) = rule.value.get("key") {
            previous
                .settings
                .entry("key")
                .or_insert_with(|| source.clone());
        }
        Some(previous)
    }

    fn new(rule: &Entry, section: &Section) -> KeyMapping {
        let settings = MAPPING_KEYS
            .into_iter()
            .filter_map(|key| Some((key.to_owned(), section.get(key)?.clone())))
            .collect();
        let map = rule.map_in(section).cloned();
        KeyMapping { settings, map }
    }

    /// Returns `rule` with this mapping.
    pub(crate) fn into_rule(self, rule: &Entry) -> Entry {
        let mut value = rule.value.clone();
        value.retain(|key, _| !MAPPING_KEYS.contains(&key.as_str()));
        value.extend(self.settings);
        Entry::rule(rule.order, value, rule.maps.iter().chain(&self.map))
    }

    /// Returns `rule` with this as its previous mapping, for the time of `handover`.
    pub(crate) fn into_handover(self, rule: &Entry, mut handover: Section) -> Entry {
        handover.retain(|key, _| !MAPPING_KEYS.contains(&key.as_str()));
        handover.extend(self.settings);
        let mut value = rule.value.clone();
        value.insert(HANDOVER_KEY.to_owned(), handover.into());
        Entry::rule(rule.order, value, rule.maps.iter().chain(&self.map))
    }

    /// Reports whether the function is a map or a hash. The others have no entries for single keys.
    pub(crate) fn takes_entries(&self) -> bool {
        self.map.is_some() || moved_keys::is_hash(&self.settings)
    }

    /// Reports whether the function is able to list these keys as well.
    pub(crate) fn has_room_for(&self, destinations: &Destinations) -> bool {
        let mut listed = destinations.values().flatten();
        if self.map.is_some() {
            return listed.all(|destination| !moved_keys::is_automatic(destination));
        }
        let mut settings = self.settings.clone();
        moved_keys::set(&mut settings, destinations);
        self.takes_entries()
            && moved_keys::entries(&settings).len() <= MOVED_KEYS_MAX
            && listed.all(|destination| destination.contains_key("group"))
    }

    /// Reports whether both are maps, both are hashes, or neither takes entries.
    pub(crate) fn has_same_function(&self, other: &KeyMapping) -> bool {
        self.map.is_some() == other.map.is_some() && self.takes_entries() == other.takes_entries()
    }

    pub(crate) fn is_empty_map(&self) -> bool {
        self.map.as_ref().is_some_and(|map| map.len() == 0)
    }

    /// Returns the places in a request from which the key is taken.
    pub(crate) fn sources(&self) -> &[Value] {
        self.settings.get("key").map_or(&[], moved_keys::as_list)
    }

    /// Returns the destination of the keys that a map does not list.
    pub(crate) fn default_destination(&self) -> Option<Section> {
        self.map.as_ref()?;
        Some(match self.settings.get("default")? {
            Value::Object(destination) => destination.clone(),
            group => Section::from_iter([("group".to_owned(), group.clone())]),
        })
    }

    /// Returns the settings that place the keys without an entry.
    pub(crate) fn without_entries(&self) -> Section {
        let mut settings = self.settings.clone();
        if self.map.is_some() {
            settings.remove(MAP_KEY);
        }
        moved_keys::replace(&mut settings, Vec::new());
        settings
    }

    /// Reports whether the mappings differ at most in the order and grouping of their entries.
    pub(crate) fn is_equivalent(&self, other: &KeyMapping) -> bool {
        self.without_entries() == other.without_entries() && self.changes_since(other).is_empty()
    }

    /// Returns the destination in the entry of a key.
    pub(crate) fn get(&self, key: &str) -> Option<Section> {
        match &self.map {
            Some(map) => destination(&map.entry(map.position(key)?)),
            None => {
                let mut entries = moved_keys::entries(&self.settings).iter();
                destination(entries.find(|entry| entry["key"] == key)?)
            }
        }
    }

    /// Adds, replaces and removes entries.
    pub(crate) fn set(&mut self, destinations: &Destinations) {
        if destinations.is_empty() {
            return;
        }
        match &mut self.map {
            Some(map) => {
                *map = with_destinations(map, destinations);
                self.settings.insert(MAP_KEY.to_owned(), map.fingerprint());
            }
            None => moved_keys::set(&mut self.settings, destinations),
        }
    }

    /// Returns the keys whose entries differ from `before`, with their destinations here.
    pub(crate) fn changes_since(&self, before: &KeyMapping) -> Destinations {
        let mut changes = self.entries_not_in(before);
        for (key, previous) in before.entries_not_in(self) {
            if changes.get(&key) == Some(&previous) {
                changes.remove(&key);
            } else {
                changes.entry(key).or_default();
            }
        }
        let parsed = |text: Arc<str>| serde_json::from_str(&text).ok();
        let changes = changes.into_iter();
        changes
            .map(|(key, text)| (key, text.and_then(parsed)))
            .collect()
    }

    /// Returns at least the keys whose entries `other` does not have. Their destinations are JSON
    /// text, which takes far less memory if all entries of a long map have changed position.
    fn entries_not_in(&self, other: &KeyMapping) -> BTreeMap<String, Option<Arc<str>>> {
        let mut found = BTreeMap::new();
        let mut add = |entry: &Value| {
            let text = destination(entry).map(|section| Value::from(section).to_string().into());
            for key in entry_keys(entry).iter().filter_map(Value::as_str) {
                found.insert(key.to_owned(), text.clone());
            }
        };
        if let Some(map) = &self.map {
            let empty = SharedMap::default();
            let positions = map.differences(other.map.as_ref().unwrap_or(&empty));
            for position in positions.take_while(|position| *position < map.len()) {
                add(&map.entry(position));
            }
        } else {
            moved_keys::entries(&self.settings).iter().for_each(add);
        }
        found
    }

    /// Returns the listed keys that `other` does not list, except those moved by rebalancing.
    pub(crate) fn missing_in(&self, other: &KeyMapping) -> Destinations {
        let mut missing = self.changes_since(other);
        missing.retain(|key, destination| {
            let is_listed = match &other.map {
                Some(map) => map.position(key).is_some(),
                None => other.get(key).is_some(),
            };
            !is_listed && !destination.as_ref().is_some_and(moved_keys::is_automatic)
        });
        missing
    }
}

fn destination(entry: &Value) -> Option<Section> {
    let settings = entry.as_object()?.iter().filter(|(name, _)| *name != "key");
    Some(
        settings
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
    )
}

/// Routes a key to another destination, or removes its entry.
pub(crate) fn set_map_entry(
    document: &mut Document,
    rule: &ObjectPath,
    key: &str,
    destination: Option<&Section>,
) -> Result<(), OperationError> {
    let entry = document
        .entries
        .get_mut(rule)
        .ok_or_else(|| OperationError::Absent(rule.clone()))?;
    let mut mapping = KeyMapping::current(entry);
    if !mapping.takes_entries() {
        let fix = "use a rule that has a hash, or map = [{ key = \"acme\", group = \"app\" }]";
        let error = ObjectError::new(rule, MAP_KEY, "is missing", fix);
        return Err(OperationError::Shape(error));
    }
    if mapping.get(key).as_ref() != destination {
        mapping.set(&[(key.to_owned(), destination.cloned())].into());
        *entry = Arc::new(mapping.into_rule(entry));
    } else if destination.is_none() {
        return Err(OperationError::NoMapEntry(rule.clone(), key.into()));
    }
    Ok(())
}

/// Returns a map in which some keys have other destinations, or none.
///
/// If an entry is left without keys, a new one or the last one takes its place: the order has no
/// meaning, and so only few blocks of the map in a store change.
fn with_destinations(map: &SharedMap, destinations: &Destinations) -> SharedMap {
    let mut written = BTreeMap::new();
    let mut vacant = BTreeSet::new();
    let positions = destinations.keys().filter_map(|key| map.position(key));
    for position in positions.collect::<BTreeSet<_>>() {
        let mut entry = map.entry(position);
        let mut others = entry_keys(&entry).to_vec();
        others.retain(|key| {
            key.as_str()
                .is_none_or(|key| !destinations.contains_key(key))
        });
        if others.is_empty() {
            vacant.insert(position);
        } else {
            entry["key"] = others.into();
            written.insert(position, entry);
        }
    }
    let mut length = map.len();
    for (key, destination) in destinations {
        let Some(mut entry) = destination.clone() else {
            continue;
        };
        entry.insert("key".to_owned(), json!([key]));
        let position = vacant.pop_first().unwrap_or(length);
        length = length.max(position + 1);
        written.insert(position, entry.into());
    }
    while let Some(position) = vacant.pop_last() {
        length -= 1;
        if position < length {
            let last = written.remove(&length).unwrap_or_else(|| map.entry(length));
            written.insert(position, last);
        }
    }
    map.changed(length, written.iter().map(|(at, entry)| (*at, entry)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operation;

    #[test]
    fn entry_is_set_and_removed_without_the_others() {
        let path: ObjectPath = "shards/s".parse().unwrap();
        let op = |key: &str, group: Option<&str>| Operation::SetMapEntry {
            path: path.clone(),
            key: key.to_owned(),
            destination: group.map(|group| Section::from_iter([("group".into(), group.into())])),
        };
        let map = json!({"map": [{"key": ["a", "b"], "group": "x"}, {"key": "c", "group": "y"}]});
        let put = Operation::Put {
            path: path.clone(),
            value: map.as_object().unwrap().clone(),
            place: None,
        };
        let first = Document::default().apply(&[put]).unwrap();
        let after = |ops: &[Operation]| {
            let document = first.apply(ops)?;
            Ok::<_, OperationError>(json!(document.whole(&path))["map"].clone())
        };
        for (ops, expected) in [
            (
                vec![op("c", Some("z"))],
                json!([{"key": ["a", "b"], "group": "x"}, {"key": ["c"], "group": "z"}]),
            ),
            (
                vec![op("a", Some("z")), op("d", Some("x"))],
                json!([{"key": ["b"], "group": "x"}, {"key": "c", "group": "y"},
                       {"key": ["a"], "group": "z"}, {"key": ["d"], "group": "x"}]),
            ),
            (
                vec![op("a", None), op("b", None)],
                json!([{"key": "c", "group": "y"}]),
            ),
        ] {
            assert_eq!(after(&ops).unwrap(), expected);
        }
        let absent = OperationError::NoMapEntry(path.clone(), "d".to_owned());
        assert_eq!(after(&[op("d", None)]), Err(absent));
        let entry = first.map_entry(&path, "b").unwrap();
        assert_eq!(Value::from(entry), json!({"group": "x"}));
        assert_eq!(first.map_entry(&path, "d"), None);
    }
}
