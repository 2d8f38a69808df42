//! Handovers of shard rules: a change that starts one records which group owned which keys.
//!
//! A change starts a handover by setting `handover = "10m"` together with the new placement. The
//! document then stores a section with this duration, the start time and the previous placement. So
//! all nodes that share the document use the previous groups as second choice until the same
//! moment, even after a restart.
//!
//! The two mappings differ only in the keys for which a handover was requested. Every other change
//! is made in both, or ends the handover if the previous mapping cannot express it. So no other key
//! gets a second choice, and an abort moves no other key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use weir_base::time::date::{parse_timestamp, time_text};

use super::map_entries::{Destinations, KeyMapping};
use crate::{Document, Entry, Family, ObjectPath, Operation, OperationError, Section};

/// The key of a shard rule that holds its handover.
pub const HANDOVER_KEY: &str = "handover";

/// Returns the document with the previous mapping recorded in every rule that starts a handover.
/// Other rules that differ from `before` lose a handover that has ended or has no keys left. `ops`
/// have made the change, and `now` is the time since 1970.
#[must_use]
pub(crate) fn with_handovers_since(
    mut document: Document,
    before: &Document,
    ops: &[Operation],
    now: Duration,
) -> Document {
    let mut updated = Vec::new();
    for (path, old, new) in document.differences_from(before) {
        let (ObjectPath::Shard(_), Some(old), Some(new)) = (path, old, new) else {
            continue;
        };
        let rule = if let Some(window @ Value::String(_)) = new.value.get(HANDOVER_KEY) {
            let sets_entries = ops
                .iter()
                .any(|op| matches!(op, Operation::SetMapEntry { .. }) && op.path() == path);
            started(old, new, window, sets_entries, now)
        } else if has_ended(new, now) || has_no_keys(new) {
            without_handover(new)
        } else {
            continue;
        };
        updated.push((path.clone(), Arc::new(rule)));
    }
    document.insert_entries(updated);
    document
}

/// Returns `new` with a handover from `old`. Keys that are set one by one join a running handover.
pub(crate) fn started(
    old: &Entry,
    new: &Entry,
    window: &Value,
    sets_entries: bool,
    now: Duration,
) -> Entry {
    let mut previous = KeyMapping::current(old);
    let current = KeyMapping::current(new);
    if previous == current {
        // Setting an entry may be repeated. Validation rejects any other window without a move.
        return if sets_entries {
            carried_over(old, new)
        } else {
            new.clone()
        };
    }
    if sets_entries
        && !has_ended(old, now)
        && previous.without_entries() == current.without_entries()
        && let Some(running) = KeyMapping::previous(old)
        && let Some(joined) = with_entries(running, &previous, &previous.changes_since(&current))
    {
        previous = joined;
    }
    let time = Section::from_iter([
        ("window".to_owned(), window.clone()),
        ("since".to_owned(), time_text(now).into()),
    ]);
    previous.into_handover(new, time)
}

/// Returns `new` with the handover of `old`, without the keys that the change between them moves.
pub(crate) fn carried_over(old: &Entry, new: &Entry) -> Entry {
    let (Some(handover), Some(previous)) = (section(old), KeyMapping::previous(old)) else {
        return without_handover(new);
    };
    let before = KeyMapping::current(old);
    let after = KeyMapping::current(new);
    if before == after {
        let mut value = new.value.clone();
        value.insert(HANDOVER_KEY.to_owned(), handover.clone().into());
        return Entry::rule(new.order, value, &old.maps);
    }
    let followed = with_same_entry_changes(&previous, &before, &after)
        .or_else(|| with_handed_over_entries(&previous, &before, &after));
    match followed {
        Some(previous) => previous.into_handover(new, handover.clone()),
        None => without_handover(new),
    }
}

/// Repeats a change in the `previous` mapping, if the change affects only entries.
fn with_same_entry_changes(
    previous: &KeyMapping,
    before: &KeyMapping,
    after: &KeyMapping,
) -> Option<KeyMapping> {
    if before.without_entries() != after.without_entries() {
        return None;
    }
    let mut changes = after.changes_since(before);
    if previous.without_entries() != after.without_entries() {
        // Without an entry, a key would become part of the handover of the whole rule.
        for removed in changes.values_mut().filter(|entry| entry.is_none()) {
            *removed = Some(after.default_destination()?);
        }
    }
    with_entries(previous.clone(), after, &changes)
}

/// Derives the previous mapping from the one `after` a change, if only single keys are handed over.
fn with_handed_over_entries(
    previous: &KeyMapping,
    before: &KeyMapping,
    after: &KeyMapping,
) -> Option<KeyMapping> {
    if previous.without_entries() != before.without_entries() {
        return None;
    }
    let moved = after.changes_since(before);
    let mut handed_over = Destinations::new();
    for (key, destination) in previous.changes_since(before) {
        let destination = destination.or_else(|| previous.default_destination());
        if destination.is_some() && !moved.contains_key(&key) {
            handed_over.insert(key, destination);
        }
    }
    if handed_over.is_empty() {
        return None;
    }
    with_entries(after.clone(), previous, &handed_over)
}

/// Returns `mapping` with these entries of `origin`; `None` if it cannot express them.
fn with_entries(
    mut mapping: KeyMapping,
    origin: &KeyMapping,
    entries: &Destinations,
) -> Option<KeyMapping> {
    if mapping.sources() != origin.sources() || !mapping.has_room_for(entries) {
        return None;
    }
    mapping.set(entries);
    (!mapping.is_empty_map()).then_some(mapping)
}

/// Returns the document without the handovers that refer to a group or rule that was removed since
/// `before`. Those that run at `now` stay and prevent the removal, unless their rule changes too.
#[must_use]
pub(crate) fn without_obsolete(
    mut document: Document,
    before: &Document,
    now: Duration,
) -> Document {
    let removed: BTreeSet<Arc<str>> = document
        .differences_from(before)
        .filter_map(|difference| match difference {
            (ObjectPath::Group(name) | ObjectPath::Shard(name), _, None) => Some(Arc::clone(name)),
            _ => None,
        })
        .collect();
    if removed.is_empty() {
        return document;
    }
    let cleaned = document
        .family_entries(&Family::Shards)
        .filter(|(path, rule)| has_ended(rule, now) || before.value(path) != Some(&rule.value))
        .filter(|(_, rule)| refers_to(rule, &removed))
        .map(|(path, rule)| (path.clone(), Arc::new(without_handover(rule))))
        .collect();
    document.insert_entries(cleaned);
    document
}

pub(crate) fn without_ended(mut document: Document, now: Duration) -> Document {
    let cleaned = document
        .family_entries(&Family::Shards)
        .filter(|(_, rule)| has_ended(rule, now))
        .map(|(path, rule)| (path.clone(), Arc::new(without_handover(rule))))
        .collect();
    document.insert_entries(cleaned);
    document
}

/// Reports whether the handover of a rule has one of these names, except in unchanged entries.
fn refers_to(rule: &Entry, names: &BTreeSet<Arc<str>>) -> bool {
    let Some(previous) = KeyMapping::previous(rule) else {
        return false;
    };
    let entries = previous.changes_since(&KeyMapping::current(rule));
    let mut destinations = entries.into_values().flatten();
    mentions(&previous.without_entries().into(), names)
        || destinations.any(|destination| mentions(&destination.into(), names))
}

fn mentions(value: &Value, names: &BTreeSet<Arc<str>>) -> bool {
    match value {
        Value::String(name) => names.contains(name.as_str()),
        Value::Array(items) => items.iter().any(|item| mentions(item, names)),
        Value::Object(section) => section.values().any(|item| mentions(item, names)),
        _ => false,
    }
}

pub(crate) fn without_handover(rule: &Entry) -> Entry {
    let mut value = rule.value.clone();
    value.remove(HANDOVER_KEY);
    Entry::rule(rule.order, value, &rule.maps)
}

pub(crate) fn section(rule: &Entry) -> Option<&Section> {
    rule.value.get(HANDOVER_KEY)?.as_object()
}

/// Reports whether two versions of a rule have a handover with the same start and end.
pub(crate) fn is_same(old: &Entry, new: &Entry) -> bool {
    period(old).is_some() && period(old) == period(new)
}

/// Returns the start and the end of the handover of a rule, as times since 1970.
pub(crate) fn period(rule: &Entry) -> Option<(Duration, Duration)> {
    let handover = section(rule)?;
    let window = weir_config::duration(handover.get("window")?.as_str()?).ok()?;
    let since = parse_timestamp(handover.get("since")?.as_str()?)?;
    Some((since, since.checked_add(window)?))
}

pub(crate) fn has_ended(rule: &Entry, now: Duration) -> bool {
    period(rule).is_some_and(|(_, end)| end <= now)
}

fn has_no_keys(rule: &Entry) -> bool {
    KeyMapping::previous(rule)
        .is_some_and(|previous| previous.is_equivalent(&KeyMapping::current(rule)))
}

/// Rejects the abort of a handover that has ended: its keys belong to their new groups for good.
pub(crate) fn check_aborts(
    document: &Document,
    ops: &[Operation],
    now: Duration,
) -> Result<(), OperationError> {
    for op in ops {
        if let Operation::AbortHandover { path } = op
            && document
                .entries
                .get(path)
                .is_some_and(|rule| has_ended(rule, now))
        {
            return Err(OperationError::NoHandover(path.clone()));
        }
    }
    Ok(())
}

/// Aborts a handover and returns its keys to their previous groups.
pub(crate) fn abort_handover(
    document: &mut Document,
    path: &ObjectPath,
) -> Result<(), OperationError> {
    let rule = document
        .entries
        .get_mut(path)
        .ok_or_else(|| OperationError::Absent(path.clone()))?;
    let previous =
        KeyMapping::previous(rule).ok_or_else(|| OperationError::NoHandover(path.clone()))?;
    *rule = Arc::new(previous.into_rule(&without_handover(rule)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn path() -> ObjectPath {
        "shards/s".parse().unwrap()
    }

    fn section(value: &Value) -> Section {
        value.as_object().unwrap().clone()
    }

    fn changed(document: &Document, op: Operation, second: u64) -> Document {
        document
            .changed(&[op], Duration::from_secs(second))
            .unwrap()
    }

    fn patch(document: &Document, value: &Value, second: u64) -> Document {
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
            &json!({"key": [{"host": true}, {"path": true}], "default": "b", "handover": "10m"}),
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
    fn key_of_a_map_joins_a_running_handover_and_may_be_set_twice() {
        let map = json!([{"key": ["x"], "group": "a"}, {"key": ["y"], "group": "a"}]);
        let start = patch(&first(), &json!({"modulo": null, "map": map}), 0);
        let moved = |document: &Document, key: &str, second| {
            let set = Operation::SetMapEntry {
                path: path(),
                key: key.to_owned(),
                destination: Some(section(&json!({"group": "b"}))),
            };
            let window = Operation::Patch {
                path: path(),
                value: section(&json!({"handover": "10m"})),
            };
            let changed = document.changed(&[set, window], Duration::from_secs(second));
            changed.unwrap()
        };
        let one = moved(&start, "x", 60);
        assert_eq!(moved(&one, "x", 61).value(&path()), one.value(&path()));
        for (second, previous_of_x) in [(659, "a"), (660, "b")] {
            let both = moved(&one, "y", second);
            let previous = &json!(both.whole(&path()))["handover"]["map"];
            assert_eq!(
                [&previous[0]["group"], &previous[1]["group"]],
                [previous_of_x, "a"]
            );
        }
    }

    #[test]
    fn a_window_without_a_change_of_keys_is_left_to_be_judged() {
        let same = patch(&first(), &json!({"handover": "10m"}), 60);
        assert_eq!(same.value(&path()).unwrap()["handover"], "10m");
    }
}
