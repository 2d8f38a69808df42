//! An object as it appears in a configuration file: with its name, its routes, its backends.
//!
//! It is serialized from the document directly, without a copy: a group may have ten thousand
//! backends, and a change of one key returns all of them. Secrets are hidden.

use serde::{Serialize, Serializer};
use serde_json::Value;

use super::secrets::hiding::shown_value;
use super::{Document, Entry, Family, ObjectPath, child_list};
use crate::shards::moved_keys;

/// An object with its name and its parts.
#[derive(Clone, Copy)]
pub struct Whole<'d> {
    document: &'d Document,
    path: &'d ObjectPath,
    entry: Option<&'d Entry>,
}

/// The value of one key.
#[derive(Serialize)]
#[serde(untagged)]
enum Part<'d> {
    Members(Vec<Whole<'d>>),
    Name(&'d str),
    Value(&'d Value),
}

pub(super) fn whole<'d>(document: &'d Document, path: &'d ObjectPath) -> Option<Whole<'d>> {
    document.contains(path).then(|| Whole {
        document,
        path,
        entry: document.entries.get(path).map(|entry| &**entry),
    })
}

fn wholes<'d>(document: &'d Document, family: &Family) -> Vec<Whole<'d>> {
    let members = document.sorted(family).into_iter();
    members
        .map(|(path, entry)| Whole {
            document,
            path,
            entry: Some(entry),
        })
        .collect()
}

impl Serialize for Whole<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = self.entry.map(shown_value);
        if let (ObjectPath::Shard(_), Some(rule)) = (self.path, &mut value) {
            moved_keys::remove_secrets(rule.to_mut());
        }
        let values = value.iter().flat_map(|value| value.iter());
        let mut keys: Vec<(&str, Part<'_>)> = values
            .map(|(key, value)| (&**key, Part::Value(value)))
            .collect();
        if let Some(name) = self.path.name() {
            keys.push((self.path.name_key(), Part::Name(name)));
        }
        if let Some((key, family)) = child_list(self.path) {
            let parts = wholes(self.document, &family);
            keys.extend((!parts.is_empty()).then_some((key, Part::Members(parts))));
        }
        keys.sort_unstable_by_key(|(key, _)| *key);
        serializer.collect_map(keys)
    }
}
