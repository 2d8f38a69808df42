//! Finds the changes that only an admin may make or plan.
//!
//! A change is judged by what it does to the document, whatever operations it consists of. But a
//! change that does nothing shows that its values are the current ones, so operations that state a
//! secret are for admins too.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use weir_config::{
    HIDDEN, SITE_DEFAULTS, SensitiveKey, SensitiveString, has_secret_parameter, is_same_header,
    may_name_secret, sensitive_strings,
};

use super::merge::STATE_KEYS;
use super::secrets::changes::owner;
use super::shards::holds::HOLDS_KEY;
use super::shards::{handover, moved_keys};
use super::trial::TrialRecords;
use super::{
    Document, Entry, Family, HANDOVER_KEY, MAP_KEY, ObjectPath, Operation, Section, changed_keys,
    child_list,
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

/// Reports whether the result or the plan of some operations could reveal a secret of the document,
/// or confirm a guess at one.
#[must_use]
pub fn probes_secrets(document: &Document, ops: &[Operation]) -> bool {
    let guesses = SecretGuesses {
        document,
        owners: OnceCell::new(),
    };
    ops.iter().any(|op| is_probe(&guesses, op))
}

fn is_probe(guesses: &SecretGuesses<'_>, op: &Operation) -> bool {
    let document = guesses.document;
    match op {
        Operation::Merge { file, .. } => {
            let mut rules = document.family_entries(&Family::Shards);
            file.document
                .entries
                .iter()
                .any(|(path, entry)| guesses.is_stated(path, &entry.value))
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
            if guesses.is_stated(path, value) || has_partial_condition(path, value) =>
        {
            true
        }
        _ => document
            .entries
            .get(op.path())
            .is_some_and(|entry| tests_secret(op.path(), entry)),
    }
}

/// Finds the strings in a change that may be guesses at secrets.
struct SecretGuesses<'d> {
    document: &'d Document,
    /// The sites and groups that have secrets by origin.
    owners: OnceCell<BTreeSet<ObjectPath>>,
}

impl SecretGuesses<'_> {
    /// Reports whether a value for an object has a secret, or new text that would be compared with
    /// one. The result must not depend on whether a guess is right.
    fn is_stated(&self, path: &ObjectPath, value: &Section) -> bool {
        let stated = sensitive_strings(value);
        if stated.is_empty() {
            return false;
        }
        if stated
            .iter()
            .any(|string| string.is_known_secret() && !string.is_placeholder())
        {
            return true;
        }
        let parts = child_list(path)
            .filter(|(key, _)| value.contains_key(*key))
            .into_iter()
            .flat_map(|(_, family)| self.document.sorted(&family))
            .map(|(_, entry)| entry);
        let own = self.document.entries.get(path).map(Arc::as_ref);
        let mut shown = BTreeSet::new();
        let mut has_named_secret = false;
        for entry in own.into_iter().chain(parts) {
            for string in sensitive_strings(&entry.value) {
                let hidden = string.hidden(&entry.secrets);
                // A patch can change such a string without stating the name that makes it a secret.
                has_named_secret |= hidden.is_some()
                    && !matches!(string.key, SensitiveKey::Declared | SensitiveKey::Header);
                shown.insert(hidden.map_or(Cow::Borrowed(string.text), Cow::Owned));
            }
        }
        // Other text before a placeholder can make a string that is no longer taken for a secret.
        stated.iter().any(|string| {
            !shown.contains(string.text)
                && (string.is_placeholder()
                    || has_named_secret
                    || self.is_near_secret(&owner(path)))
        })
    }

    /// Reports whether a site or a group has secrets by origin. The defaults of sites are compared
    /// with every site, so they count for each other.
    fn is_near_secret(&self, path: &ObjectPath) -> bool {
        let owners = self.owners.get_or_init(|| {
            let entries = self.document.entries.iter();
            entries
                .filter(|(_, entry)| !entry.secrets.is_empty())
                .map(|(path, _)| owner(path))
                .collect()
        });
        let is_site = |path: &ObjectPath| matches!(path, ObjectPath::Site(_));
        owners.contains(path)
            || is_site(path) && owners.contains(&Family::Sites.member(SITE_DEFAULTS))
            || path.is_site_defaults() && owners.iter().any(is_site)
    }
}

/// Reports whether the route of a request could confirm a guess at a secret in a condition.
#[must_use]
pub fn tests_secret_condition(
    document: &Document,
    target: &str,
    fields: &[(String, String)],
) -> bool {
    let has_credentials = has_secret_parameter(target)
        || fields
            .iter()
            .any(|(name, value)| may_name_secret(name) || has_secret_parameter(value));
    let query = target.split_once('?').map_or("", |(_, query)| query);
    let is_tested = |string: &SensitiveString<'_>| match string.key {
        SensitiveKey::HeaderTest => fields
            .iter()
            .any(|(name, _)| is_same_header(name, string.name)),
        // A condition on the target has no name, and may test the path.
        SensitiveKey::QueryTest => query.contains(string.name),
        _ => false,
    };
    let on_trial = document
        .trial
        .written_since(&TrialRecords::default())
        .map(|(_, entry)| entry)
        .collect::<Vec<_>>();
    has_credentials
        || document
            .entries
            .values()
            .map(Arc::as_ref)
            .chain(on_trial)
            .filter(|entry| !entry.secrets.is_empty())
            .any(|entry| {
                sensitive_strings(&entry.value)
                    .iter()
                    .any(|string| entry.secrets.contains(string.text) && is_tested(string))
            })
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
        _ => sensitive_strings(&entry.value).iter().any(|string| {
            matches!(
                string.key,
                SensitiveKey::HeaderTest | SensitiveKey::QueryTest
            ) && string.split(&entry.secrets).is_some()
        }),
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
