//! The holds of stateful shard rules.
//!
//! Holds are a list in their rule, so that a release and its move are one write. Only
//! [`Operation::Hold`] and [`Operation::Release`] change that list: after any other change it is
//! restored. Exports and the history omit it, so neither can revive a hold or show its key.

use std::sync::Arc;

use serde_json::{Value, json};
use weir_config::{CONVERSION_KEY, HOLDS_MAX};

use super::map_entries::set_map_entry;
use super::moved_keys::as_list;
use crate::{Document, Entry, Family, ObjectPath, Operation, OperationError, Section};

pub(crate) const HOLDS_KEY: &str = "holds";

pub(crate) fn is_stateful(rule: &Entry) -> bool {
    rule.value
        .get("stateful")
        .is_some_and(|stateful| stateful == true)
}

pub(super) fn holds(rule: &Entry) -> &[Value] {
    rule.value.get(HOLDS_KEY).map_or(&[], as_list)
}

/// Reports whether some nodes may still have the hash that the map of a rule has replaced.
pub(super) fn is_being_converted(rule: &Entry) -> bool {
    holds(rule).iter().any(|hold| hold["key"] == CONVERSION_KEY)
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
        (Operation::Release { id: None, .. }, Some(_)) if key == CONVERSION_KEY => {
            return rejection("this hold ends when every node has the map, or has been forgotten");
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
