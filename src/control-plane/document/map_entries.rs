//! Single entries of the map of a shard rule. A map may have a million keys, so a client should not
//! have to send all of them to move one.

use std::sync::Arc;

use serde_json::{Value, json};

use super::{Document, Entry, ObjectError, ObjectPath, OperationError, Section};

/// The key of a shard rule with its map: a list of `{ key = ["a", "b"], group = "g" }`.
pub(super) const MAP_KEY: &str = "map";

pub(super) fn map_entry(document: &Document, rule: &ObjectPath, key: &str) -> Option<Section> {
    let entries = document.value(rule)?.get(MAP_KEY)?.as_array()?;
    let entry = &entries[position(entries, key)?];
    let mut destination = entry.as_object()?.clone();
    destination.remove("key");
    Some(destination)
}

/// Leads a key to another destination, or removes it from the map.
pub(super) fn set_map_entry(
    document: &mut Document,
    rule: &ObjectPath,
    key: &str,
    destination: Option<&Section>,
) -> Result<(), OperationError> {
    let entry = document
        .entries
        .get_mut(rule)
        .ok_or_else(|| OperationError::Absent(rule.clone()))?;
    let Entry { value, .. } = Arc::make_mut(entry);
    let Some(Value::Array(entries)) = value.get_mut(MAP_KEY) else {
        let fix = "use a rule that has map = [{ key = \"acme\", group = \"app\" }]";
        let mistake = ObjectError::new(rule, MAP_KEY, "is missing", fix);
        return Err(OperationError::Shape(mistake));
    };
    let was_there = set(entries, key, destination);
    if was_there || destination.is_some() {
        Ok(())
    } else {
        Err(OperationError::NoMapEntry(rule.clone(), key.into()))
    }
}

/// Does the same in the entries of a map. Returns whether the map had the key.
pub(super) fn set(entries: &mut Vec<Value>, key: &str, destination: Option<&Section>) -> bool {
    let found = position(entries, key);
    let new = destination.cloned().map(|mut new| {
        new.insert("key".to_owned(), json!([key]));
        Value::from(new)
    });
    match (found, new) {
        (Some(found), Some(new)) if keys(&entries[found]).len() == 1 => entries[found] = new,
        (Some(found), new) => {
            remove(entries, found, key);
            entries.extend(new);
        }
        (None, new) => entries.extend(new),
    }
    found.is_some()
}

fn position(entries: &[Value], key: &str) -> Option<usize> {
    entries
        .iter()
        .position(|entry| keys(entry).iter().any(|known| known == key))
}

/// Returns the keys of an entry, which are one string or a list.
fn keys(entry: &Value) -> &[Value] {
    match &entry["key"] {
        Value::Array(keys) => keys,
        key => std::slice::from_ref(key),
    }
}

/// Removes a key from its entry, and an entry without keys from the map. The last entry takes its
/// place: the order has no meaning, and so only two blocks of the map in a store change.
fn remove(entries: &mut Vec<Value>, position: usize, key: &str) {
    match &mut entries[position]["key"] {
        Value::Array(keys) if keys.len() > 1 => keys.retain(|known| known != key),
        _ => drop(entries.swap_remove(position)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Operation;
    use super::*;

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
            Ok::<_, OperationError>(document.value(&path).unwrap()["map"].clone())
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
