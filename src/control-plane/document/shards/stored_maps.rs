//! The maps of shard rules in a store.
//!
//! A map may have a million entries. Its record would be larger than etcd accepts, and each change
//! of one entry would write all of it. So a long map is stored apart from its rule, in blocks of
//! [`BLOCK_ENTRIES`] entries. The map before a handover is stored as its differences from the
//! current one, which are few as a rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use serde_json::{Value, json};

use super::shared_map::{MAP_KEY, SharedMap};
use crate::{CorruptRecord, Document, Entry, HANDOVER_KEY, ObjectPath, Section};

/// Number of entries in a block; shorter maps stay in the record of their rule.
const BLOCK_ENTRIES: usize = 256;

/// The key in a record for the differences between the map before a handover and the current one.
const DIFFERENCES_KEY: &str = "map_differences";

/// The beginning of the paths of shard rules.
const RULES: &str = "shards/";

/// Separates the path of a rule from the number of a block.
const BLOCK_MARK: &str = "/map/";

/// Returns the writes that replace an object in a store: key and record, or `None` for a record
/// that is removed.
pub(crate) fn writes(
    path: &ObjectPath,
    before: Option<&Entry>,
    now: Option<&Entry>,
) -> Vec<(String, Option<Vec<u8>>)> {
    let key = path.to_string();
    let empty = SharedMap::default();
    let previous = before.and_then(long_map).unwrap_or(&empty);
    let map = now.and_then(long_map).unwrap_or(&empty);
    let record = now.map(own_record);
    if previous.len().max(map.len()) == 0 {
        return vec![(key, record)];
    }
    let mut writes = Vec::new();
    if before.map(own_record) != record {
        writes.push((key.clone(), record));
    }
    let changed = map
        .differences(previous)
        .map(|position| position / BLOCK_ENTRIES);
    for number in changed.collect::<BTreeSet<_>>() {
        let positions = number * BLOCK_ENTRIES..map.len().min((number + 1) * BLOCK_ENTRIES);
        let entries: Vec<&str> = positions.map(|position| map.text(position)).collect();
        let record = (!entries.is_empty()).then(|| format!("[{}]", entries.join(",")).into_bytes());
        writes.push((format!("{key}{BLOCK_MARK}{number}"), record));
    }
    writes
}

/// Returns the key of the rule for a block of its map, and any other key as it is.
pub(crate) fn object_key(key: &str) -> &str {
    match key.rsplit_once(BLOCK_MARK) {
        Some((rule, _)) if rule.starts_with(RULES) => rule,
        _ => key,
    }
}

fn long_map(entry: &Entry) -> Option<&SharedMap> {
    entry.map().filter(|map| map.len() > BLOCK_ENTRIES)
}

/// Returns the record of an object, which has all of it but the blocks of a long map.
fn own_record(entry: &Entry) -> Vec<u8> {
    if entry.maps.is_empty() {
        entry.stored_record()
    } else {
        without_blocks(entry).record()
    }
}

fn without_blocks(entry: &Entry) -> Entry {
    let Some(map) = long_map(entry) else {
        return Entry::new(entry.order, entry.whole_value().into_owned());
    };
    let mut value = entry.value.clone();
    value.remove(MAP_KEY);
    if let Some(previous) = entry.handover_map()
        && let Some(Value::Object(handover)) = value.get_mut(HANDOVER_KEY)
    {
        let changed: Section = previous
            .differences(map)
            .take_while(|position| *position < previous.len())
            .map(|position| (position.to_string(), previous.entry(position)))
            .collect();
        let differences = json!({"length": previous.len(), "changed": changed});
        handover.remove(MAP_KEY);
        handover.insert(DIFFERENCES_KEY.to_owned(), differences);
    }
    Entry::new(entry.order, value)
}

/// The records of a shard rule as they are read.
#[derive(Default)]
struct ReadRule {
    rest: Option<Entry>,
    /// The long map that the rule had.
    before: SharedMap,
    /// The blocks that exist; `None` for those that are as in `before`.
    blocks: BTreeMap<usize, Option<Vec<Value>>>,
}

impl ReadRule {
    fn new(entry: &Entry) -> ReadRule {
        let before = long_map(entry).cloned().unwrap_or_default();
        let numbers = 0..before.len().div_ceil(BLOCK_ENTRIES);
        ReadRule {
            rest: Some(without_blocks(entry)),
            blocks: numbers.map(|number| (number, None)).collect(),
            before,
        }
    }

    /// Returns the object, or `None` if records are missing.
    fn complete(mut self, path: &ObjectPath) -> Option<Entry> {
        let Entry {
            order, mut value, ..
        } = self.rest.take()?;
        let mut maps = Vec::new();
        if !self.blocks.is_empty() {
            let map = self.map()?;
            if value
                .insert(MAP_KEY.to_owned(), map.fingerprint())
                .is_some()
            {
                return None;
            }
            if let Some(Value::Object(handover)) = value.get_mut(HANDOVER_KEY)
                && let Some(differences) = handover.remove(DIFFERENCES_KEY)
            {
                let previous = restored(&differences, &map)?;
                handover.insert(MAP_KEY.to_owned(), previous.fingerprint());
                maps.push(previous);
            }
            maps.push(map);
        }
        Some(Entry::at(path, order, value, &maps))
    }

    /// Returns the map in the blocks, or `None` if there is a gap between them.
    fn map(&self) -> Option<SharedMap> {
        let mut length = 0;
        let mut written = Vec::new();
        for (number, block) in &self.blocks {
            if number.checked_mul(BLOCK_ENTRIES) != Some(length) {
                return None;
            }
            written.extend((length..).zip(block.iter().flatten()));
            length += match block {
                Some(block) => block.len(),
                None => BLOCK_ENTRIES.min(self.before.len() - length),
            };
        }
        Some(self.before.changed(length, written))
    }
}

/// Reconstructs the map as it was before a handover, given its differences from the current map.
fn restored(differences: &Value, current: &SharedMap) -> Option<SharedMap> {
    let length = usize::try_from(differences["length"].as_u64()?).ok()?;
    let changed: BTreeMap<usize, &Value> = differences["changed"]
        .as_object()?
        .iter()
        .map(|(position, entry)| Some((position.parse().ok().filter(|at| *at < length)?, entry)))
        .collect::<Option<_>>()?;
    // Each entry is in one of the two, so the length is not just a claim.
    let beyond = changed.range(current.len()..).count();
    (length.saturating_sub(current.len()) == beyond).then(|| current.changed(length, changed))
}

/// The shard rules whose records have changed in a store.
#[derive(Default)]
pub(crate) struct ChangedRules(BTreeMap<ObjectPath, ReadRule>);

impl ChangedRules {
    /// Applies a write to a shard rule or a block of its map. Returns false for other keys.
    pub(crate) fn write(
        &mut self,
        key: &str,
        record: Option<&[u8]>,
        entries: &OrdMap<ObjectPath, Arc<Entry>>,
    ) -> Result<bool, CorruptRecord> {
        if !key.starts_with(RULES) {
            return Ok(false);
        }
        let (path, block) = match key.rsplit_once(BLOCK_MARK) {
            Some((path, digits)) => {
                let number = digits.parse().map_err(|_| CorruptRecord::new(key))?;
                (path, Some(number))
            }
            None => (key, None),
        };
        let Ok(path @ ObjectPath::Shard(_)) = path.parse() else {
            return Ok(false);
        };
        let rule = self.0.entry(path).or_insert_with_key(|path| {
            let before = entries.get(path);
            before.map(|entry| ReadRule::new(entry)).unwrap_or_default()
        });
        match (block, record) {
            (Some(number), None) => drop(rule.blocks.remove(&number)),
            (Some(number), Some(record)) => {
                let block = serde_json::from_slice(record).map_err(|_| CorruptRecord::new(key))?;
                rule.blocks.insert(number, Some(block));
            }
            (None, record) => {
                let entry =
                    record.map(|record| Entry::read(record).ok_or_else(|| CorruptRecord::new(key)));
                rule.rest = entry.transpose()?;
            }
        }
        Ok(true)
    }

    /// Updates the rules whose records were written.
    pub(crate) fn finish(self, document: &mut Document) -> Result<(), CorruptRecord> {
        for (path, rule) in self.0 {
            if rule.rest.is_none() && rule.blocks.is_empty() {
                document.entries.remove(&path);
                continue;
            }
            let entry = rule.complete(&path).ok_or_else(|| CorruptRecord {
                key: path.to_string(),
            })?;
            document.insert(path, Arc::new(entry));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weir_fixtures::simulated::sweep_size;

    use super::*;

    fn entry(map: &[u16], previous: Option<&[u16]>) -> Entry {
        let list = |groups: &[u16]| -> Value {
            let entries = groups.iter().enumerate();
            entries
                .map(|(key, group)| json!({"key": [format!("k{key}")], "group": group.to_string()}))
                .collect()
        };
        let mut value = json!({"key": {"host": true}, "map": list(map)});
        if let Some(previous) = previous {
            value["handover"] = json!({"window": "10m", "map": list(previous)});
        }
        let value = value.as_object().unwrap().clone();
        Entry::at(&"shards/s".parse().unwrap(), 3, value, [])
    }

    fn document(entry: Option<Entry>) -> Document {
        let mut document = Document::default();
        if let Some(entry) = entry {
            let path = "shards/s".parse().unwrap();
            document.entries.insert(path, Arc::new(entry));
        }
        document
    }

    fn written(before: &Document, now: &Document) -> Vec<(String, Option<Vec<u8>>)> {
        now.records_since(before)
    }

    #[test]
    fn change_of_one_entry_writes_one_block_and_its_handover_only_the_difference() {
        let map = vec![1; 1000];
        let mut changed = map.clone();
        changed[700] = 2;
        let before = document(Some(entry(&map, None)));
        let now = document(Some(entry(&changed, None)));
        let writes = written(&before, &now);
        let keys: Vec<&str> = writes.iter().map(|(key, _)| &**key).collect();
        assert_eq!(keys, ["shards/s/map/2"]);
        let during_handover = document(Some(entry(&changed, Some(&map))));
        let writes = written(&before, &during_handover);
        let bytes = writes.iter().map(|(_, it)| it.as_ref().unwrap().len());
        assert_eq!(writes.len(), 2);
        assert!(bytes.sum::<usize>() < 10_000, "{writes:?}");
    }

    #[test]
    fn blocks_of_a_rule_with_the_name_map_are_read() {
        let mut whole = Document::default();
        let rule = Arc::new(entry(&[1; 1000], None));
        whole.entries.insert("shards/map".parse().unwrap(), rule);
        let records = written(&Document::default(), &whole);
        let records = records.iter();
        let records = records.map(|(key, record)| (&**key, record.as_deref().unwrap()));
        let read = Document::from_records(records).unwrap();
        assert_eq!(written(&read, &whole), []);
    }

    #[test]
    fn missing_blocks_are_rejected() {
        let whole = document(Some(entry(&[1; 1000], None)));
        for missing in 0..4 {
            let mut records = written(&Document::default(), &whole);
            records.remove(missing);
            let records = records.iter();
            let records = records.map(|(key, record)| (&**key, record.as_deref().unwrap()));
            // Without the last block the map is shorter, which cannot be noticed.
            assert!(Document::from_records(records).is_err(), "{missing}");
        }
    }

    fn maps() -> impl Strategy<Value = Option<(Vec<u16>, Option<Vec<u16>>)>> {
        let map = || prop::collection::vec(0..2_u16, 200..800);
        prop::option::of((map(), prop::option::of(map())))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(sweep_size(256)))]

        #[test]
        fn writes_lead_from_any_map_to_any_other(before in maps(), now in maps()) {
            let document = |maps: &Option<(Vec<u16>, Option<Vec<u16>>)>| {
                let entry = maps.as_ref().map(|(map, previous)| entry(map, previous.as_deref()));
                document(entry)
            };
            let (before, now) = (document(&before), document(&now));
            let writes = written(&before, &now);
            let writes = writes.iter().map(|(key, record)| (&**key, record.as_deref()));
            prop_assert_eq!(before.with_records(writes).unwrap(), now);
        }
    }
}
