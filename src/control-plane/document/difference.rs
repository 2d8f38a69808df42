//! The differences between two documents.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use weir_config::BackendConfig;

use super::{Entry, ObjectPath, Section};

/// An object that differs: its path, its old entry, and its new one.
pub(super) type Difference<'d> = (
    &'d ObjectPath,
    Option<&'d Arc<Entry>>,
    Option<&'d Arc<Entry>>,
);

/// A change to an object, formatted for the log. Only weights are shown with their values, because
/// other values may be secret.
pub struct ObjectChange<'d>(pub(super) Difference<'d>);

impl fmt::Display for ObjectChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, before, now) = self.0;
        let (Some(before), Some(now)) = (before, now) else {
            let what = if now.is_some() { "added" } else { "removed" };
            return write!(f, "{path} {what}");
        };
        let before = &before.value;
        let now = &now.value;
        let changed: Vec<String> = changed_keys(before, now)
            .map(|key| match key {
                "weight" => format!("weight {} to {}", weight_text(before), weight_text(now)),
                key => key.to_owned(),
            })
            .collect();
        if changed.is_empty() {
            write!(f, "{path} moved")
        } else {
            write!(f, "{path} ({})", changed.join(", "))
        }
    }
}

/// Returns the keys whose values differ.
pub fn changed_keys<'k>(before: &'k Section, now: &'k Section) -> impl Iterator<Item = &'k str> {
    let keys: BTreeSet<&String> = before.keys().chain(now.keys()).collect();
    let changed = keys
        .into_iter()
        .filter(|key| before.get(*key) != now.get(*key));
    changed.map(String::as_str)
}

fn weight_text(backend: &Section) -> String {
    backend.get("weight").map_or_else(
        || BackendConfig::default().weight.to_string(),
        |weight| weight.to_string(),
    )
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn change_of_a_weight_is_described_with_both_values_and_others_without() {
        let document = |backend: serde_json::Value| {
            let mut document = Document::default();
            let value = backend.as_object().unwrap().clone();
            let entry = Entry::new(0, value);
            document.entries.insert(path(1), Arc::new(entry));
            document
        };
        let (none, plain) = (Document::default(), document(json!({"address": "a:1"})));
        let drained = document(json!({"address": "a:2", "weight": 0}));
        let described = |before: &Document, now: &Document| {
            let changes = now.changes_since(before);
            changes
                .map(|it| it.to_string())
                .collect::<Vec<_>>()
                .join(";")
        };
        let path = path(1);
        assert_eq!(described(&none, &plain), format!("{path} added"));
        assert_eq!(described(&plain, &none), format!("{path} removed"));
        let changed = format!("{path} (address, weight 1 to 0)");
        assert_eq!(described(&plain, &drained), changed);
    }

    /// The weights of a group's backends, by backend number.
    type Weights = BTreeMap<u16, u8>;

    fn path(number: u16) -> ObjectPath {
        format!("groups/app/backends/b{number:05}").parse().unwrap()
    }

    fn set(document: &mut Document, number: u16, weight: u8) {
        let value = json!({"weight": weight}).as_object().unwrap().clone();
        let entry = Arc::new(Entry::new(0, value));
        document.entries.insert(path(number), entry);
    }

    fn document(weights: &Weights) -> Document {
        let mut document = Document::default();
        for (number, weight) in weights {
            set(&mut document, *number, *weight);
        }
        document
    }

    fn weights() -> impl Strategy<Value = Weights> {
        prop::collection::btree_map(0..400_u16, 0..3_u8, 0..300)
    }

    /// Returns the expected differences, by comparing every number.
    fn differing(before: &Weights, now: &Weights) -> Vec<(ObjectPath, bool, bool)> {
        let numbers = (0..400).filter(|number| before.get(number) != now.get(number));
        let there = |weights: &Weights, number| weights.contains_key(&number);
        numbers
            .map(|number| (path(number), there(before, number), there(now, number)))
            .collect()
    }

    fn found(before: &Document, now: &Document) -> Vec<(ObjectPath, bool, bool)> {
        let found = now.differences_from(before);
        found
            .map(|(path, before, now)| (path.clone(), before.is_some(), now.is_some()))
            .collect()
    }

    proptest! {
        #[test]
        fn documents_differ_only_by_content(before in weights(), now in weights()) {
            let expected = differing(&before, &now);
            prop_assert_eq!(found(&document(&before), &document(&now)), expected.clone());
            // The later document is derived from the earlier one, and shares unchanged entries.
            let start = document(&before);
            let mut changed = start.clone();
            for number in 0..400 {
                match now.get(&number) {
                    Some(weight) if before.get(&number) != Some(weight) => {
                        set(&mut changed, number, *weight);
                    }
                    Some(_) => {}
                    None => {
                        changed.entries.remove(&path(number));
                    }
                }
            }
            prop_assert_eq!(found(&start, &changed), expected);
            prop_assert_eq!(changed, document(&now));
        }
    }
}
