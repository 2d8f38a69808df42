//! Handovers of shard rules: a change that starts one records which group owned which keys.
//!
//! A change starts a handover by setting `handover = "10m"` together with the new placement. The
//! document then stores a section with this duration, the start and the former placement. So all
//! nodes that share the document use the former groups as second choice until the same moment, even
//! after a restart.

use std::sync::Arc;
use std::time::Duration;

use weir_base::date::time_text;

use super::{Document, Entry, ObjectPath, OperationError, Section};

/// The key of a shard rule that holds its handover.
pub const HANDOVER_KEY: &str = "handover";

/// Settings of a shard rule that decide which group gets a request.
const PLACING: [&str; 7] = [
    "default", "hash", "key", "map", "modulo", "prefix", "ranges",
];

/// Returns the document with the former placement recorded in every rule that starts a
/// handover: its placement differs from `before`, and `handover` is set. `now` (since 1970) is
/// the start.
#[must_use]
pub(super) fn with_handovers_since(
    mut document: Document,
    before: &Document,
    now: Duration,
) -> Document {
    let mut noted = Vec::new();
    for (path, old, entry) in document.differences_from(before) {
        let (ObjectPath::Shard(_), Some(old), Some(entry)) = (path, old, entry) else {
            continue;
        };
        let asked = entry.value.get(HANDOVER_KEY).and_then(|said| said.as_str());
        if let Some(window) = asked
            && placing(&old.value) != placing(&entry.value)
        {
            let mut section = placing(&old.value);
            section.insert("window".to_owned(), window.into());
            section.insert("since".to_owned(), time_text(now).into());
            let mut value = entry.value.clone();
            value.insert(HANDOVER_KEY.to_owned(), section.into());
            let order = entry.order;
            noted.push((path.clone(), Arc::new(Entry { order, value })));
        }
    }
    document.insert_entries(noted);
    document
}

/// Aborts a handover and restores the former placement of the rule.
pub(super) fn abort_handover(
    document: &mut Document,
    path: &ObjectPath,
) -> Result<(), OperationError> {
    let entry = document
        .entries
        .get(path)
        .ok_or_else(|| OperationError::Absent(path.clone()))?;
    let mut value = entry.value.clone();
    let Some(serde_json::Value::Object(before)) = value.remove(HANDOVER_KEY) else {
        return Err(OperationError::NoHandover(path.clone()));
    };
    let before = placing(&before);
    // If the handover has no `key`, the rule keeps its own.
    value.retain(|key, _| key == "key" || !PLACING.contains(&key.as_str()));
    value.extend(before);
    let order = entry.order;
    document
        .entries
        .insert(path.clone(), Arc::new(Entry { order, value }));
    Ok(())
}

/// Returns the settings of a rule that decide which group gets a request.
pub(super) fn placing(value: &Section) -> Section {
    let placing = value
        .iter()
        .filter(|(key, _)| PLACING.contains(&key.as_str()));
    placing
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::Operation;
    use super::*;

    fn path() -> ObjectPath {
        "shards/s".parse().unwrap()
    }

    fn section(value: &serde_json::Value) -> Section {
        value.as_object().unwrap().clone()
    }

    fn changed(document: &Document, op: Operation, second: u64) -> Document {
        document
            .changed(&[op], Duration::from_secs(second))
            .unwrap()
    }

    fn patch(document: &Document, value: &serde_json::Value, second: u64) -> Document {
        let op = Operation::Patch {
            path: path(),
            value: section(value),
        };
        changed(document, op, second)
    }

    fn first() -> Document {
        let value = json!({"key": {"host": true}, "modulo": ["a", "b"], "default": "a"});
        let op = Operation::Put {
            path: path(),
            value: section(&value),
            place: None,
        };
        changed(&Document::default(), op, 0)
    }

    #[test]
    fn a_window_notes_what_the_rule_was_and_can_be_taken_back() {
        let before = first();
        let change = json!({"modulo": null, "map": [{"key": ["x"], "group": "c"}],
                            "handover": "10m"});
        let after = patch(&before, &change, 60);
        let noted = &after.value(&path()).unwrap()["handover"];
        let expected = json!({"window": "10m", "since": "1970-01-01T00:01:00Z",
                              "key": {"host": true}, "modulo": ["a", "b"], "default": "a"});
        assert_eq!(*noted, expected);
        let again = patch(&after, &json!({"key_bytes_max": 9}), 99);
        assert_eq!(again.value(&path()).unwrap()["handover"], expected);
        let back = changed(&after, Operation::AbortHandover { path: path() }, 120);
        assert_eq!(back.value(&path()), before.value(&path()));
        let twice = back.changed(&[Operation::AbortHandover { path: path() }], Duration::ZERO);
        assert_eq!(twice.unwrap_err(), OperationError::NoHandover(path()));
    }

    #[test]
    fn the_key_is_restored_if_it_has_changed() {
        let before = first();
        let after = patch(
            &before,
            &json!({"key": [{"host": true}, {"path": true}], "handover": "10m"}),
            60,
        );
        let back = |document: &Document| {
            let back = changed(document, Operation::AbortHandover { path: path() }, 120);
            back.value(&path()).cloned()
        };
        assert_eq!(back(&after), before.value(&path()).cloned());
        let written = json!({"handover": {"key": null}});
        let kept = back(&patch(&after, &written, 90)).unwrap();
        assert_eq!(kept["key"], json!([{"host": true}, {"path": true}]));
    }

    #[test]
    fn a_window_without_a_change_of_keys_is_left_to_be_judged() {
        let same = patch(&first(), &json!({"handover": "10m"}), 60);
        assert_eq!(same.value(&path()).unwrap()["handover"], "10m");
    }
}
