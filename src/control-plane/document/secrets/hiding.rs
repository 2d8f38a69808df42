//! Objects without their secrets, and the positions of the secrets in a record.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use weir_config::{HIDDEN, SecretSet, SensitiveString, sensitive_strings};
use weir_state::RecentChange;

use super::changes::owner;
use crate::{Document, Entry, ObjectPath, Section};

/// Returns the objects of a document with their secrets hidden.
pub(crate) fn with_all_hidden(document: &Document) -> Document {
    let changed = document.entries.iter().filter_map(|(path, entry)| {
        let shown = Entry {
            value: hidden(&entry.value, &entry.secrets)?,
            secrets: SecretSet::default(),
            ..Entry::clone(entry)
        };
        Some((path.clone(), Arc::new(shown)))
    });
    let mut hidden = Document {
        history: Default::default(),
        trial: Default::default(),
        ..document.clone()
    };
    hidden.insert_entries(changed.collect());
    hidden
}

/// Returns the settings of a process with every secret hidden.
#[must_use]
pub fn without_secrets(section: &Section) -> Section {
    hidden(section, &SecretSet::default()).unwrap_or_else(|| section.clone())
}

/// Hides the values of past changes at the keys that now have secrets by origin. A change has them
/// in plain text if it was recorded before that was known, as all those of weir 0.10 were.
pub fn hide_past_values(document: &Document, changes: &mut [RecentChange]) {
    // A route may have had another name, so the keys count for its whole site.
    let mut keys = BTreeSet::new();
    for (path, entry) in &document.entries {
        if entry.secrets.is_empty() {
            continue;
        }
        for string in sensitive_strings(&entry.value) {
            if entry.secrets.contains(string.text) {
                // A list is one value, whatever it contains.
                let (place, _) = string.place();
                let labels = (2..=place.len()).map(|end| place[1..end].join("."));
                keys.extend(labels.map(|label| (owner(path), label)));
            }
        }
    }
    for object in changes.iter_mut().flat_map(|change| &mut change.objects) {
        let Ok(path) = object.path.parse::<ObjectPath>() else {
            continue;
        };
        for value in &mut object.values {
            if keys.contains(&(owner(&path), value.key.clone())) {
                for text in value.before.iter_mut().chain(&mut value.after) {
                    *text = Value::from(HIDDEN).to_string();
                }
            }
        }
    }
}

/// Returns the value of an object as it may be shown, with all entries of its maps.
pub(crate) fn shown_value(entry: &Entry) -> Cow<'_, Section> {
    hidden(&entry.value, &entry.secrets).map_or_else(|| entry.whole_value(), Cow::Owned)
}

/// Returns a section with its secrets hidden; `None` if it has none.
pub(crate) fn hidden(section: &Section, secrets: &SecretSet) -> Option<Section> {
    let strings = sensitive_strings(section);
    let replacements = strings
        .iter()
        .filter_map(|string| Some((string, string.hidden(secrets)?)));
    with_replaced(section, replacements.collect())
}

/// Returns a section with other text in place of some strings; `None` if there are none.
pub(super) fn with_replaced(
    section: &Section,
    replacements: Vec<(&SensitiveString<'_>, String)>,
) -> Option<Section> {
    if replacements.is_empty() {
        return None;
    }
    let mut copy = Value::Object(section.clone());
    for (string, text) in replacements {
        if let Some(value) = copy.pointer_mut(&string.pointer) {
            *value = text.into();
        }
    }
    match copy {
        Value::Object(section) => Some(section),
        _ => None,
    }
}

/// Returns the JSON pointers of the strings of an object that are secrets by their origin.
pub(crate) fn secret_pointers(entry: &Entry) -> Vec<String> {
    sensitive_strings(&entry.value)
        .into_iter()
        .filter(|string| entry.secrets.contains(string.text))
        .map(|string| string.pointer)
        .collect()
}

/// Returns the strings that the result of [`secret_pointers`] refers to.
pub(crate) fn secrets_at(value: &Value, pointers: &[Value]) -> SecretSet {
    let pointers: BTreeSet<&str> = pointers.iter().filter_map(Value::as_str).collect();
    pointers
        .into_iter()
        .filter_map(|pointer| value.pointer(pointer)?.as_str())
        .collect()
}
