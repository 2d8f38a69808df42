//! Finds the changes that only an admin may make or plan.
//!
//! A change is judged by what it does to the document, whatever operations it consists of. But a
//! change that does nothing shows that its values are the current ones, so operations that state a
//! secret are for admins too.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use weir_config::HIDDEN;

use super::merge::STATE_KEYS;
use super::secrets::conditions;
use super::shards::holds::HOLDS_KEY;
use super::shards::{handover, moved_keys};
use super::{
    Document, Entry, Family, HANDOVER_KEY, MAP_KEY, ObjectPath, Operation, Section, changed_keys,
    without_secrets,
};

/// Returns the first object that differs in more than the state or weight of a backend. The end of
/// a trial counts like the change on trial.
#[must_use]
pub fn needs_admin(before: &Document, after: &Document) -> Option<ObjectPath> {
    if after.running_trial().is_none()
        && let Some(on_trial) = before.on_trial()
    {
        return first_restricted(before, &on_trial).or_else(|| first_restricted(before, after));
    }
    first_restricted(before, after)
}

fn first_restricted(before: &Document, after: &Document) -> Option<ObjectPath> {
    let restricted = after.differences_from(before).find(|difference| {
        let (ObjectPath::Backend { .. }, Some(old), Some(new)) = difference else {
            return true;
        };
        let mut keys = changed_keys(&old.value, &new.value);
        old.order != new.order || keys.any(|key| key != "weight" && !STATE_KEYS.contains(&key))
    });
    restricted.map(|(path, ..)| path.clone())
}

/// Reports whether the result or the plan of an operation could reveal a secret of the document,
/// or confirm a guess at one.
#[must_use]
pub fn probes_secrets(document: &Document, op: &Operation) -> bool {
    match op {
        Operation::Merge { file, .. } => {
            let mut rules = document.family_entries(&Family::Shards);
            file.document
                .entries
                .iter()
                .any(|(path, entry)| states_secret(path, &entry.value))
                || rules.any(|(path, _)| has_secret_keys(document, path))
        }
        Operation::Undo { change } => {
            let undone = super::history::undo(document, change.as_deref(), Duration::ZERO);
            undone.is_ok_and(|undone| {
                undone.differences_from(document).any(|(path, old, new)| {
                    old.into_iter()
                        .chain(new)
                        .any(|entry| tests_secret(path, entry))
                })
            })
        }
        Operation::Patch { path, value } | Operation::Put { path, value, .. }
            if states_secret(path, value) || has_partial_condition(path, value) =>
        {
            true
        }
        _ => document
            .entries
            .get(op.path())
            .is_some_and(|entry| tests_secret(op.path(), entry)),
    }
}

fn states_secret(path: &ObjectPath, value: &Section) -> bool {
    let has_conditions = matches!(path, ObjectPath::Route { .. } | ObjectPath::Site(_));
    without_secrets(value) != *value || has_conditions && conditions::hidden(value).is_some()
}

/// Reports whether a patch has only a part of a condition. Two of those could assemble a guess.
fn has_partial_condition(path: &ObjectPath, patch: &Section) -> bool {
    let excluded = patch.get("not").and_then(Value::as_object);
    matches!(path, ObjectPath::Route { .. })
        && excluded
            .into_iter()
            .chain([patch])
            .flatten()
            .any(|(key, test)| {
                ["header", "query"].contains(&key.as_str())
                    && test.as_object().is_some_and(|test| {
                        !test.contains_key("name")
                            || test.values().filter(|value| !value.is_null()).count() < 2
                    })
            })
}

/// Reports whether an object compares requests with what may be credentials.
fn tests_secret(path: &ObjectPath, entry: &Entry) -> bool {
    match path {
        ObjectPath::Shard(_) => mappings(entry).any(moved_keys::may_be_secret),
        _ => entry.with_hidden_conditions(path).is_some(),
    }
}

/// Returns a shard rule and its handover.
fn mappings(rule: &Entry) -> impl Iterator<Item = &Section> {
    handover::section(rule).into_iter().chain([&rule.value])
}

/// Reports whether a shard rule lists keys that may be credentials. Only an admin may see those, or
/// learn where a key is routed.
#[must_use]
pub fn has_secret_keys(document: &Document, rule: &ObjectPath) -> bool {
    document.entries.get(rule).is_some_and(|rule| {
        mappings(rule).any(moved_keys::lists_secrets)
            && mappings(rule).any(|mapping| {
                mapping.contains_key(MAP_KEY)
                    || mapping.contains_key(HOLDS_KEY)
                    || !moved_keys::entries(mapping).is_empty()
            })
    })
}

/// Returns the document without the keys for which [`has_secret_keys`] is true.
#[must_use]
pub fn without_secret_keys(document: &Document) -> Document {
    let mut shown = document.clone();
    for (path, rule) in document.family_entries(&Family::Shards) {
        if has_secret_keys(document, path) {
            let mut value = rule.value.clone();
            hide_keys(&mut value);
            if let Some(Value::Object(previous)) = value.get_mut(HANDOVER_KEY) {
                hide_keys(previous);
            }
            shown.insert(path.clone(), Arc::new(Entry::new(rule.order, value)));
        }
    }
    shown
}

fn hide_keys(mapping: &mut Section) {
    mapping.remove(HOLDS_KEY);
    if let Some(map) = mapping.get_mut(MAP_KEY) {
        *map = json!([HIDDEN]);
    } else if !moved_keys::entries(mapping).is_empty() {
        moved_keys::replace(mapping, vec![HIDDEN.into()]);
    }
}
