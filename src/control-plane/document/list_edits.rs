//! Edits of lists in a patch: `"deny+"` adds items to `deny`, and `"deny-"` removes them.
//!
//! The node applies them to the list that it has at that moment, so two clients that edit a list
//! at once do not overwrite each other. An edit that would do more than it says is rejected.

use std::collections::HashSet;

use serde_json::Value;
use weir_config::{SITE_DEFAULTS, has_default, is_secret};

use super::apply::{OperationError, misshapen};
use super::difference::value_at;
use super::shards::moved_keys::as_list;
use super::{Document, Family, MAP_KEY, ObjectPath, Section, child_list};

/// The keys of a site whose lists are added to those of the defaults, instead of replacing them.
const CUMULATIVE_KEYS: [&str; 4] = ["deny", "rate_limit", "request", "response"];

/// Lists without which every client, host or listener matches.
const ALL_BY_DEFAULT: [&str; 3] = ["allow", "hosts", "listeners"];

/// The object that a patch changes.
struct PatchedObject<'d> {
    document: &'d Document,
    path: &'d ObjectPath,
}

/// Returns a patch that has whole lists in place of the edits in `patch`.
pub(super) fn resolved(
    document: &Document,
    path: &ObjectPath,
    patch: &Section,
) -> Result<Section, OperationError> {
    PatchedObject { document, path }.resolved(&[], patch)
}

impl PatchedObject<'_> {
    fn resolved(&self, parents: &[&str], patch: &Section) -> Result<Section, OperationError> {
        let mut resolved = Section::new();
        for (written, value) in patch {
            let name = written.strip_suffix(['+', '-']).unwrap_or(written);
            let key = [parents, &[name]].concat();
            let value = if name != written {
                // The result would show whether the item is the secret.
                if is_secret(name) {
                    return self.reject(&key, "is a secret", "set the whole value");
                }
                if patch.contains_key(name) {
                    return self.reject(&key, "is both set and edited", "use only one of the two");
                }
                let added = patch.get(&format!("{name}+")).map_or(&[][..], as_list);
                let removed = patch.get(&format!("{name}-")).map_or(&[][..], as_list);
                self.edited(&key, added, removed)?
            } else if let Value::Object(inner) = value {
                self.resolved(&key, inner)?.into()
            } else {
                value.clone()
            };
            resolved.insert(name.to_owned(), value);
        }
        Ok(resolved)
    }

    fn edited(
        &self,
        key: &[&str],
        added: &[Value],
        removed: &[Value],
    ) -> Result<Value, OperationError> {
        let children = child_list(self.path).map(|(children, _)| children);
        if ["backends", MAP_KEY].contains(&key[0]) || children == Some(key[0]) {
            let fix = "use weir ctl backend, route or shard map, or their paths in the API";
            return self.reject(key, "has items that are changed one by one", fix);
        }
        let full_key = format!("{}.{}", self.path.section(), key.join("."));
        let has_default = has_default(full_key.trim_start_matches('.')) || self.inherits(key);
        let current = self
            .document
            .value(self.path)
            .and_then(|value| value_at(value, key));
        if current.is_none() && (has_default || ALL_BY_DEFAULT.contains(&key[0])) {
            let problem = "is not set here, and a new list would replace its default";
            return self.reject(key, problem, "set the whole list");
        }
        let before = current.map_or(&[][..], as_list);
        let mut present: HashSet<&Value> = before.iter().collect();
        if let Some(absent) = removed.iter().find(|item| !present.contains(item)) {
            let problem = format!("does not contain {absent}");
            return self.reject(key, &problem, "write the item as the object has it");
        }
        for item in removed {
            present.remove(item);
        }
        let mut list = before.to_vec();
        list.retain(|item| present.contains(item));
        list.extend(added.iter().filter(|item| present.insert(item)).cloned());
        if list == before {
            Ok(current.cloned().unwrap_or_default())
        } else if list.is_empty() && self.is_condition(key) {
            let problem = "would be empty, which may lift a restriction";
            self.reject(key, problem, "if that is intended, set the key to null")
        } else if !list.is_empty() || has_default {
            Ok(list.into())
        } else {
            Ok(Value::Null)
        }
    }

    /// Reports whether a site gets this key from the defaults unless it has the key itself.
    fn inherits(&self, key: &[&str]) -> bool {
        let defaults = self.document.value(&Family::Sites.member(SITE_DEFAULTS));
        matches!(self.path, ObjectPath::Site(_))
            && !self.path.is_site_defaults()
            && !CUMULATIVE_KEYS.contains(&key[0])
            && defaults.is_some_and(|defaults| value_at(defaults, key).is_some())
    }

    /// Reports whether an empty list may match everything, as `allow` and `hosts` do.
    fn is_condition(&self, key: &[&str]) -> bool {
        let selects_requests = matches!(
            self.path,
            ObjectPath::Listener(_) | ObjectPath::Route { .. } | ObjectPath::Site(_)
        );
        selects_requests && !CUMULATIVE_KEYS.contains(&key[0])
    }

    fn reject<T>(&self, key: &[&str], problem: &str, fix: &str) -> Result<T, OperationError> {
        misshapen(self.path, key.join("."), problem, fix)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Operation, split};

    fn patched(path: &str, patch: &Value) -> Result<Value, String> {
        let file = "[site_defaults]\ndeny = \"d\"\ncors.origins = [\"o\"]\n[[site]]\nname = \"s\"\n\
                    backends = \"a:1\"\ndeny = \"a\"\nallow = [\"a\"]\n";
        let path: ObjectPath = path.parse().unwrap();
        let op = Operation::Patch {
            path: path.clone(),
            value: patch.as_object().unwrap().clone(),
        };
        let changed = split(file).unwrap().document.apply(&[op]);
        Ok(json!(
            changed.map_err(|error| error.to_string())?.value(&path)
        ))
    }

    #[test]
    fn items_are_added_once_and_removed() {
        for (patch, pointer, list) in [
            (
                json!({"deny+": ["b", "a", "b"]}),
                "/deny",
                Some(json!(["a", "b"])),
            ),
            (json!({"deny+": "a"}), "/deny", Some(json!("a"))),
            (json!({"deny-": "a"}), "/deny", None),
            (
                json!({"allow-": "a", "allow+": "b"}),
                "/allow",
                Some(json!(["b"])),
            ),
            (
                json!({"request": {"set_header+": "A: 1"}}),
                "/request/set_header",
                Some(json!(["A: 1"])),
            ),
        ] {
            let site = patched("sites/s", &patch).unwrap();
            assert_eq!(site.pointer(pointer), list.as_ref(), "{patch}");
        }
    }

    #[test]
    fn edit_that_would_do_more_or_less_than_it_says_is_rejected() {
        for (path, patch, problem) in [
            ("sites/s", json!({"deny-": "b"}), "does not contain"),
            ("sites/s", json!({"allow-": "a"}), "would be empty"),
            ("sites/s", json!({"deny": [], "deny+": "b"}), "both"),
            ("sites/s", json!({"cors": {"origins+": "p"}}), "its default"),
            ("groups/s", json!({"retry": {"on+": "503"}}), "its default"),
            (
                "groups/s",
                json!({"sticky": {"secret-": "guess"}}),
                "is a secret",
            ),
            ("groups/s", json!({"backends+": "b:1"}), "one by one"),
        ] {
            let error = patched(path, &patch).unwrap_err();
            assert!(error.contains(problem), "{patch}: {error}");
        }
    }
}
