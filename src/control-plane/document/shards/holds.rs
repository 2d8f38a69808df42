//! The holds of stateful shard rules, and the check that nothing else moves their keys.
//!
//! Holds are a list in their rule, so that a release and its move are one write. Only
//! [`Operation::Hold`] and [`Operation::Release`] change that list: after any other change it is
//! restored. Exports and the history omit it, so neither can revive a hold or show its key.

use std::sync::Arc;

use serde_json::{Value, json};
use weir_config::HOLDS_MAX;

use super::map_entries::{KeyMapping, set_map_entry};
use super::moved_keys::{as_list, is_hash, may_be_secret};
use crate::renames::Renames;
use crate::{Document, Entry, Family, ObjectPath, Operation, OperationError, Section};

pub(crate) const HOLDS_KEY: &str = "holds";

pub(crate) fn is_stateful(rule: &Entry) -> bool {
    rule.value
        .get("stateful")
        .is_some_and(|stateful| stateful == true)
}

fn holds(rule: &Entry) -> &[Value] {
    rule.value.get(HOLDS_KEY).map_or(&[], as_list)
}

fn with_holds(rule: &Entry, holds: Vec<Value>) -> Arc<Entry> {
    let mut rule = rule.clone();
    if holds.is_empty() {
        rule.value.remove(HOLDS_KEY);
    } else {
        rule.value.insert(HOLDS_KEY.to_owned(), holds.into());
    }
    Arc::new(rule)
}

/// Returns the document with the holds that its rules had `before`.
pub(crate) fn restored(mut document: Document, before: &Document) -> Document {
    let rules = document.differences_from(before).filter_map(|difference| {
        let (path @ ObjectPath::Shard(_), old, Some(new)) = difference else {
            return None;
        };
        let kept = old.map_or(&[][..], |old| holds(old));
        (holds(new) != kept).then(|| (path.clone(), with_holds(new, kept.to_vec())))
    });
    document.insert_entries(rules.collect());
    document
}

pub(crate) fn without_holds(document: &Document) -> Document {
    let mut next = document.clone();
    for (path, rule) in document.family_entries(&Family::Shards) {
        if !holds(rule).is_empty() {
            next.insert(path.clone(), with_holds(rule, Vec::new()));
        }
    }
    next
}

/// Applies an operation if it is a hold or a release.
pub(crate) fn apply(document: &mut Document, op: &Operation) -> Result<(), OperationError> {
    let (Operation::Hold { path, key, .. } | Operation::Release { path, key, .. }) = op else {
        return Ok(());
    };
    let rule = document
        .entries
        .get(path)
        .ok_or_else(|| OperationError::Absent(path.clone()))?;
    let rejection = |why: &str| Err(OperationError::Hold(format!("{path}: {why}")));
    if !is_stateful(rule) {
        return rejection("only a rule with stateful = true has holds");
    }
    let mut list = holds(rule).to_vec();
    let position = list.iter().position(|hold| hold["key"] == **key);
    match (op, position) {
        (Operation::Hold { .. }, Some(_)) => return rejection("the key is held already"),
        (Operation::Hold { id, limit, .. }, None) => {
            let rules = document.family_entries(&Family::Shards);
            if rules.map(|(_, rule)| holds(rule).len()).sum::<usize>() >= HOLDS_MAX {
                return rejection(&format!("{HOLDS_MAX} keys are held already"));
            }
            list.push(json!({"key": key, "id": id, "limit": limit}));
        }
        (
            Operation::Release {
                id: None,
                to: Some(_),
                ..
            },
            _,
        ) => {
            return rejection("a release to another group needs the id of the hold");
        }
        (Operation::Release { id, .. }, Some(at)) if id.is_none_or(|id| list[at]["id"] == id) => {
            list.remove(at);
        }
        _ => return rejection("this hold does not exist, or has ended; nothing was moved"),
    }
    document.insert(path.clone(), with_holds(rule, list));
    if let Operation::Release {
        to: Some(group), ..
    } = op
    {
        let destination = Section::from_iter([("group".to_owned(), json!(group))]);
        set_map_entry(document, path, key, Some(&destination))?;
    }
    Ok(())
}

/// Rejects a change that moves keys of a stateful rule other than by a release among `ops`. With
/// `force` it may, unless they are held or it is an undo.
///
/// # Errors
/// The first such move.
pub fn check_moves(
    before: &Document,
    after: &Document,
    ops: &[Operation],
    force: bool,
) -> Result<(), OperationError> {
    let is_undo = matches!(ops, [Operation::Undo { .. }]);
    for (path, old, new) in after.differences_from(before) {
        let (ObjectPath::Shard(_), Some(old)) = (path, old) else {
            continue;
        };
        if !is_stateful(old) {
            continue;
        }
        let renames = Renames::between(before, after);
        let held = holds(new.unwrap_or(old));
        // A rule with another name would not have the holds.
        let successor = if held.is_empty() {
            after.entries.get(renames.renamed_path(path))
        } else {
            new
        };
        let keys = successor.and_then(|new| moved_keys(old, new, &renames));
        let (what, is_held) = match keys {
            None => ("could move any of its keys".to_owned(), !held.is_empty()),
            Some(mut keys) => {
                keys.retain(|key| !ops.iter().any(|op| moves(op, path, key)));
                let is_held = held
                    .iter()
                    .any(|hold| keys.iter().any(|key| hold["key"] == **key));
                match &keys[..] {
                    [] => continue,
                    [key] if !may_be_secret(&old.value) => {
                        (format!("moves the key {key:?}"), is_held)
                    }
                    keys => (format!("moves {} of its keys", keys.len()), is_held),
                }
            }
        };
        let advice = if is_held {
            "release the held keys first"
        } else if is_undo {
            "use `weir ctl shard move`, or make the change itself with --force"
        } else if force {
            continue;
        } else {
            "use `weir ctl shard move`, or `weir ctl --force` if there is no data to lose"
        };
        return Err(OperationError::Hold(format!(
            "{path} is stateful, and this change {what} without the data; {advice}"
        )));
    }
    Ok(())
}

fn moves(op: &Operation, rule: &ObjectPath, moved: &str) -> bool {
    matches!(op, Operation::Release { path, key, to: Some(_), .. } if path == rule && key == moved)
}

/// Returns the keys that had a group and get another or none; `None` if that could be any key.
fn moved_keys(old: &Entry, new: &Entry, renames: &Renames) -> Option<Vec<String>> {
    let before = KeyMapping::current(old);
    let after = KeyMapping::current(new);
    let renamed = |mut destination: Section| {
        renames.update_destination(&mut destination);
        destination
    };
    let default = before.default_destination().map(renamed);
    let has_same_function = if is_hash(&old.value) {
        before.without_entries() == after.without_entries()
    } else {
        before.has_same_function(&after)
            && before.sources() == after.sources()
            && default == after.default_destination()
    };
    let has_same_length = old.value.get("key_bytes_max") == new.value.get("key_bytes_max");
    if !is_stateful(new) || !has_same_function || !has_same_length {
        return None;
    }
    let changes = after.changes_since(&before).into_iter();
    let moved = changes.filter(|(key, destination)| {
        match before.get(key).map(renamed).or_else(|| default.clone()) {
            Some(previous) => Some(&previous) != destination.as_ref().or(default.as_ref()),
            None => is_hash(&old.value),
        }
    });
    Some(moved.map(|(key, _)| key).collect())
}
