//! The maps of shard rules in a store.
//!
//! A map may have a million entries. Its record would be larger than etcd accepts, and each change
//! of one entry would write all of it. So a long map is stored apart from its rule, in blocks of
//! [`BLOCK_ENTRIES`] entries. The map before a handover is stored as its differences from the
//! present one, which are few as a rule. In memory a rule has both maps as a whole, as in a file.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde_json::{Value, json};

use super::map_entries::MAP_KEY;
use super::{CorruptRecord, Document, Entry, HANDOVER_KEY, ObjectPath, Section};

/// Number of entries in a block; shorter maps stay in the record of their rule.
const BLOCK_ENTRIES: usize = 256;

/// The key in a record for the differences between the map before a handover and the present one.
const DIFFERENCES_KEY: &str = "map_differences";

/// The beginning of the paths of shard rules.
const RULES: &str = "shards/";

/// Separates the path of a rule from the number of a block.
const BLOCK_MARK: &str = "/map/";

/// Returns the writes that replace an object in a store: key and record, or `None` for a record
/// that is removed.
pub(super) fn writes(
    path: &ObjectPath,
    before: Option<&Entry>,
    now: Option<&Entry>,
) -> Vec<(String, Option<Vec<u8>>)> {
    let key = path.to_string();
    let may_have_blocks = matches!(path, ObjectPath::Shard(_));
    if !may_have_blocks || ![before, now].into_iter().flatten().any(has_long_map) {
        return vec![(key, now.map(Entry::record))];
    }
    let [before, now] = [before, now].map(|entry| entry.map(SplitEntry::new).unwrap_or_default());
    let mut writes = Vec::new();
    if before.rest != now.rest {
        writes.push((key.clone(), now.rest.as_ref().map(Entry::record)));
    }
    for number in 0..before.blocks.len().max(now.blocks.len()) {
        let block = now.blocks.get(number);
        if block != before.blocks.get(number) {
            let record = block.map(|block| json!(block).to_string().into_bytes());
            writes.push((format!("{key}{BLOCK_MARK}{number}"), record));
        }
    }
    writes
}

fn map_of(section: &Section) -> Option<&Vec<Value>> {
    section.get(MAP_KEY)?.as_array()
}

fn has_long_map(entry: &Entry) -> bool {
    map_of(&entry.value).is_some_and(|map| map.len() > BLOCK_ENTRIES)
}

/// An object as it is stored: its own record, and the blocks of its map.
#[derive(Default)]
struct SplitEntry<'e> {
    rest: Option<Entry>,
    blocks: Vec<&'e [Value]>,
}

impl SplitEntry<'_> {
    fn new(entry: &Entry) -> SplitEntry<'_> {
        let Some(map) = map_of(&entry.value).filter(|_| has_long_map(entry)) else {
            return SplitEntry {
                rest: Some(entry.clone()),
                blocks: Vec::new(),
            };
        };
        let others = entry.value.iter().filter(|(key, _)| *key != MAP_KEY);
        let mut value: Section = others
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        if let Some(Value::Object(handover)) = value.get_mut(HANDOVER_KEY) {
            store_differences(handover, map);
        }
        let order = entry.order;
        SplitEntry {
            rest: Some(Entry { order, value }),
            blocks: map.chunks(BLOCK_ENTRIES).collect(),
        }
    }
}

/// The records of a shard rule as they are read.
#[derive(Default)]
struct ReadRule {
    rest: Option<Entry>,
    blocks: BTreeMap<usize, Vec<Value>>,
}

impl ReadRule {
    fn new(entry: &Entry) -> ReadRule {
        let SplitEntry { rest, blocks } = SplitEntry::new(entry);
        ReadRule {
            rest,
            blocks: (0..)
                .zip(blocks.into_iter().map(<[Value]>::to_vec))
                .collect(),
        }
    }

    /// Returns the object, or `None` if records are missing.
    fn complete(self) -> Option<Entry> {
        let mut entry = self.rest?;
        if self.blocks.is_empty() {
            return Some(entry);
        }
        let is_gapless = self.blocks.keys().copied().eq(0..self.blocks.len());
        let map: Vec<Value> = self.blocks.into_values().flatten().collect();
        if !is_gapless || entry.value.contains_key(MAP_KEY) {
            return None;
        }
        if let Some(Value::Object(handover)) = entry.value.get_mut(HANDOVER_KEY) {
            restore_map(handover, &map)?;
        }
        entry.value.insert(MAP_KEY.to_owned(), map.into());
        Some(entry)
    }
}

/// Replaces the map in the section of a handover by its differences from the present map.
fn store_differences(handover: &mut Section, present: &[Value]) {
    let Some(Value::Array(former)) = handover.remove(MAP_KEY) else {
        return;
    };
    let length = former.len();
    let changed: Section = former
        .into_iter()
        .enumerate()
        .filter(|(position, entry)| present.get(*position) != Some(entry))
        .map(|(position, entry)| (position.to_string(), entry))
        .collect();
    let differences = json!({"length": length, "changed": changed});
    handover.insert(DIFFERENCES_KEY.to_owned(), differences);
}

fn restore_map(handover: &mut Section, present: &[Value]) -> Option<()> {
    let Some(differences) = handover.remove(DIFFERENCES_KEY) else {
        return Some(());
    };
    let length = usize::try_from(differences["length"].as_u64()?).ok()?;
    let changed = differences["changed"].as_object()?;
    // Each entry is in one of the two, so the length is not just a claim.
    if length > present.len() + changed.len() {
        return None;
    }
    let former: Vec<Value> = (0..length)
        .map(|position| {
            let changed = changed.get(&position.to_string());
            changed.or_else(|| present.get(position)).cloned()
        })
        .collect::<Option<_>>()?;
    handover.insert(MAP_KEY.to_owned(), former.into());
    Some(())
}

/// The shard rules whose records have changed in a store.
#[derive(Default)]
pub(super) struct ChangedRules(BTreeMap<ObjectPath, ReadRule>);

impl ChangedRules {
    /// Applies a write to a shard rule or a block of its map. Returns false for other keys.
    pub(super) fn write(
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
                rule.blocks.insert(number, block);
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
    pub(super) fn finish(self, document: &mut Document) -> Result<(), CorruptRecord> {
        for (path, rule) in self.0 {
            if rule.rest.is_none() && rule.blocks.is_empty() {
                document.entries.remove(&path);
                continue;
            }
            let entry = rule.complete().ok_or_else(|| CorruptRecord {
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

    use super::*;

    fn entry(map: &[u16], former: Option<&[u16]>) -> Entry {
        let list = |groups: &[u16]| -> Value {
            let entries = groups.iter().enumerate();
            entries
                .map(|(key, group)| json!({"key": [format!("k{key}")], "group": group.to_string()}))
                .collect()
        };
        let mut value = json!({"key": {"host": true}, "map": list(map)});
        if let Some(former) = former {
            value["handover"] = json!({"window": "10m", "map": list(former)});
        }
        let value = value.as_object().unwrap().clone();
        Entry { order: 3, value }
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
    fn missing_blocks_are_refused() {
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
        #[test]
        fn writes_lead_from_any_map_to_any_other(before in maps(), now in maps()) {
            let document = |maps: &Option<(Vec<u16>, Option<Vec<u16>>)>| {
                let entry = maps.as_ref().map(|(map, former)| entry(map, former.as_deref()));
                document(entry)
            };
            let (before, now) = (document(&before), document(&now));
            let writes = written(&before, &now);
            let writes = writes.iter().map(|(key, record)| (&**key, record.as_deref()));
            prop_assert_eq!(before.with_records(writes).unwrap(), now);
        }
    }
}
