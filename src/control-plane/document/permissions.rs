//! Finds the changes that only an admin may make or plan.
//!
//! A change is judged by what it does to the document, whatever operations it consists of. But a
//! change that does nothing shows that its values are the current ones, so operations that state a
//! secret are for admins too.

use super::merge::STATE_KEYS;
use super::shards::moved_keys;
use super::{Document, Family, ObjectPath, Operation, changed_keys, without_secrets};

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
    let mut secret_rules = document
        .family_entries(&Family::Shards)
        .filter(|(_, rule)| moved_keys::may_be_secret(&rule.value));
    match op {
        Operation::Merge { file, .. } => {
            let mut values = file.document.entries.values().map(|entry| &entry.value);
            values.any(|value| without_secrets(value) != *value)
                || secret_rules.any(|(_, rule)| !moved_keys::entries(&rule.value).is_empty())
        }
        Operation::Undo { change } => {
            let undone = super::history::undo(document, change.as_deref());
            undone.is_ok_and(|undone| {
                undone.differences_from(document).any(|(path, old, new)| {
                    let mut versions = old.into_iter().chain(new);
                    matches!(path, ObjectPath::Shard(_))
                        && versions.any(|rule| moved_keys::may_be_secret(&rule.value))
                })
            })
        }
        Operation::Patch { value, .. } | Operation::Put { value, .. }
            if without_secrets(value) != *value =>
        {
            true
        }
        _ => secret_rules.any(|(path, _)| path == op.path()),
    }
}
