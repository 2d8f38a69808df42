//! The entries and the handover that a shard rule keeps when it is written again as a whole.
//!
//! A store does not record where an entry came from. So a file that is applied leaves all keys that
//! it does not list, as it leaves objects. Without a store the previous file is known, and a reload
//! or an upgrade keeps exactly what commands have changed.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::holds::HOLDS_KEY;
use super::map_entries::{Destinations, KeyMapping};
use super::{handover, moved_keys};
use crate::renames::Renames;
use crate::{Document, Entry, Family, HANDOVER_KEY, ObjectPath, Operation, Section, changed_keys};

/// The key for [`EntryEdits`] in the state of a rule.
const EDITS_KEY: &str = "edits";

/// The entries that commands have changed since the file was read.
#[derive(Deserialize, Serialize)]
struct EntryEdits {
    /// The number of values that are joined to a key.
    sources: usize,
    current: Destinations,
    /// The destinations that the same keys have in the file.
    in_file: Destinations,
}

/// Returns the rule of a `file` with what it keeps of `old`.
pub(crate) fn merged(file: &Entry, old: &Entry, prune: bool) -> Entry {
    let mut rule = file.moved_to(old.order);
    moved_keys::keep(&mut rule.value, &old.value);
    if moved_keys::has_placeholder(&rule.value) {
        // Validation rejects it.
        return rule;
    }
    if !prune {
        rule = with_unlisted(&rule, old);
    }
    with_handover(&rule, file, old)
}

/// Returns `rule` with the entries of `old` whose keys it does not list.
fn with_unlisted(rule: &Entry, old: &Entry) -> Entry {
    let before = KeyMapping::current(old);
    let mut mapping = KeyMapping::current(rule);
    // A header may get another name, but keys of another number of values are other keys.
    if mapping.sources().len() == before.sources().len() {
        mapping.set(&before.missing_in(&mapping));
    }
    mapping.into_rule(rule)
}

/// Returns `rule`, which replaces `old`, with the handover of that or else of the `file`.
fn with_handover(rule: &Entry, file: &Entry, old: &Entry) -> Entry {
    let before = KeyMapping::current(old);
    let after = KeyMapping::current(rule);
    // Kept entries come last, which must not count as a change.
    if after == before || after != KeyMapping::current(file) && after.is_equivalent(&before) {
        return handover::carried_over(old, &before.into_rule(rule));
    }
    if !file.value.contains_key(HANDOVER_KEY) || handover::is_same(old, file) {
        handover::carried_over(old, rule)
    } else if handover::section(file).is_some() {
        handover::carried_over(file, rule)
    } else {
        rule.clone()
    }
}

/// Returns the rule that an operation has `written`, with what it keeps of `old`.
pub(crate) fn after_operation(op: &Operation, written: &Entry, old: &Entry) -> Entry {
    let mut rule = written.clone();
    let is_put = matches!(op, Operation::Put { .. });
    // A hash without a list of moved keys does not ask for their return.
    if is_put
        && !op.path().is_from_kubernetes()
        && moved_keys::is_hash(&old.value)
        && moved_keys::is_hash(&rule.value)
        && moved_keys::moved_list(&rule.value).is_none()
    {
        moved_keys::keep(&mut rule.value, &old.value);
        rule = with_unlisted(&rule, old);
    } else if is_put && moved_keys::may_be_secret(&old.value) {
        // The client has not seen these keys.
        moved_keys::keep(&mut rule.value, &old.value);
    }
    let Some(section) = handover::section(written) else {
        return rule;
    };
    if handover::section(old) == Some(section) || is_put && handover::is_same(old, written) {
        handover::carried_over(old, &rule)
    } else {
        handover::carried_over(written, &rule)
    }
}

/// Returns what a reload or an upgrade keeps of a rule, if anything.
pub(crate) fn state(rule: &Entry, file: Option<&Entry>, renames: &Renames) -> Option<Section> {
    let mut state = moved_keys::state(&rule.value).unwrap_or_default();
    let mapping = KeyMapping::current(rule);
    let in_file = KeyMapping::current(file.unwrap_or(&Entry::empty()));
    let mut edits = EntryEdits {
        sources: mapping.sources().len(),
        current: edited(&mapping, &in_file),
        in_file: in_file.changes_since(&mapping),
    };
    if !edits.current.is_empty() {
        let destinations = edits.current.values_mut().chain(edits.in_file.values_mut());
        for destination in destinations.flatten() {
            renames.update_destination(destination);
        }
        state.insert(EDITS_KEY.to_owned(), json!(edits));
    }
    (!state.is_empty()).then_some(state)
}

/// Returns the entries that commands have set or removed.
fn edited(mapping: &KeyMapping, file: &KeyMapping) -> Destinations {
    let mut changes = mapping.changes_since(file);
    changes.retain(|_, destination| match destination {
        Some(destination) => !moved_keys::is_automatic(destination),
        // The function of the file returns, and needs its entries.
        None => mapping.has_same_function(file),
    });
    changes
}

/// Returns the rule of a file with a [`state`]. A key whose entry was edited in the file too gets
/// the destination in the file.
pub(crate) fn with_state(file: &Entry, state: &Section) -> Entry {
    let mut rule = file.clone();
    moved_keys::keep(&mut rule.value, state);
    let mut mapping = KeyMapping::current(&rule);
    if let Some(Ok(mut edits)) = state.get(EDITS_KEY).map(EntryEdits::deserialize)
        && edits.sources == mapping.sources().len()
    {
        let mut previous_file = mapping.clone();
        previous_file.set(&edits.in_file);
        for key in mapping.changes_since(&previous_file).keys() {
            edits.current.remove(key);
        }
        mapping.set(&edits.current);
    }
    handover::carried_over(file, &mapping.into_rule(&rule))
}

/// Returns the document after the reload of `file`, with the handovers that it had `before`.
pub(crate) fn with_handovers(
    mut document: Document,
    before: &Document,
    file: &Document,
) -> Document {
    let rules = document
        .family_entries(&Family::Shards)
        .filter_map(|(path, rule)| {
            let rule = with_handover(rule, file.entries.get(path)?, before.entries.get(path)?);
            Some((path.clone(), Arc::new(rule)))
        });
    document.insert_entries(rules.collect());
    document
}

/// Reports whether `next` lacks a change that commands have made to the rule of a `file`.
pub(crate) fn is_undone(file: &Entry, rule: &Entry, next: &Entry) -> bool {
    let mapping = KeyMapping::current(rule);
    let moved = KeyMapping::current(next).changes_since(&mapping);
    let edits = edited(&mapping, &KeyMapping::current(file));
    let current = settings(rule);
    let next = settings(next);
    edits.keys().any(|key| moved.contains_key(key))
        || changed_keys(&settings(file), &current).any(|key| next.get(key) != current.get(key))
}

/// Returns the value of a rule without its entries and its handover.
fn settings(rule: &Entry) -> Section {
    let mut value = rule.value.clone();
    value.remove(HANDOVER_KEY);
    value.remove(HOLDS_KEY);
    value.remove(crate::MAP_KEY);
    moved_keys::replace(&mut value, Vec::new());
    value
}

pub(crate) fn missing_in(document: &Document, file: &Document) -> Vec<(ObjectPath, Vec<String>)> {
    let rules = document
        .family_entries(&Family::Shards)
        .filter_map(|(path, rule)| {
            let in_file = KeyMapping::current(file.entries.get(path)?);
            let missing = KeyMapping::current(rule).missing_in(&in_file);
            (!missing.is_empty()).then(|| (path.clone(), missing.into_keys().collect()))
        });
    rules.collect()
}
