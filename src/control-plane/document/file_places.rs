//! Where a configuration file sets the keys of its sites and groups.
//!
//! Without a store, a reload undoes changes that were made through the API. So the response to such
//! a change names the lines of the file that should be changed, too.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::Value;
use weir_config::{SecretSet, Shown, WrittenKey, WrittenObject, sections_to_toml};

use super::secrets::hiding::shown_value;
use super::{Document, LISTS, ObjectPath, Operation};

/// Device, inode, size and change time of a file, to notice changes; `None` if there is no file.
pub type FileVersion = Option<(u64, u64, u64, i64, i64)>;

/// The files and directories that a configuration was read from, as they were before that.
pub type FileVersions = Arc<[(PathBuf, FileVersion)]>;

/// The places of the sites and groups of a file.
#[derive(Clone, Debug, Default)]
pub(super) struct FilePlaces(Arc<BTreeMap<ObjectPath, ObjectPlaces>>);

#[derive(Debug)]
struct ObjectPlaces {
    file: Arc<str>,
    keys: Box<[WrittenKey]>,
}

impl FilePlaces {
    pub(super) fn new(objects: Vec<WrittenObject>) -> FilePlaces {
        let places = objects.into_iter().filter_map(|object| {
            let (_, family) = LISTS.iter().find(|(list, _)| *list == object.list)?;
            let places = ObjectPlaces {
                file: object.file,
                keys: object.keys,
            };
            Some((family.member(&object.name), places))
        });
        FilePlaces(Arc::new(places.collect()))
    }
}

/// A key that a change has set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetKey {
    path: ObjectPath,
    key: String,
}

/// Returns the keys of sites and groups that the operations set.
pub fn keys_set_by(ops: &[Operation]) -> Vec<SetKey> {
    let mut set = Vec::new();
    for op in ops {
        if let Operation::Patch { path, value } | Operation::Put { path, value, .. } = op
            && matches!(path, ObjectPath::Group(_) | ObjectPath::Site(_))
        {
            set.extend(value.keys().map(|key| SetKey {
                path: path.clone(),
                key: key.clone(),
            }));
        }
    }
    set
}

pub(super) fn lines_that_differ(
    document: &Document,
    current: &Document,
    keys: &[SetKey],
) -> Vec<String> {
    let lines = keys.iter().filter_map(|SetKey { path, key }| {
        let value = document.value(path)?.get(key)?;
        if current.value(path)?.get(key) == Some(value) {
            return None;
        }
        let places = document.places.0.get(path)?;
        let line = places.keys.iter().find(|known| known.name == key)?.line;
        let whole = shown_value(document.entries.get(path)?);
        let shown = assignment(key, whole.get(key)?);
        Some(format!("{}:{line} still has {shown}", places.file))
    });
    lines.collect()
}

/// Returns a key with its value as in a file, if it fits a line.
fn assignment(key: &str, value: &Value) -> String {
    const LENGTH_MAX: usize = 100;
    let section = sections_to_toml(
        vec![(key.to_owned().into(), Shown::from_json(value))],
        &SecretSet::default(),
    );
    let text = section.trim_end();
    if value.is_object() || text.contains('\n') || text.len() > LENGTH_MAX {
        format!("other {key}")
    } else {
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weir_config::Source;

    use super::super::split_source;
    use super::*;

    #[test]
    fn change_names_the_lines_of_the_file_that_differ_from_it() {
        let text = "[[site]]\nname = \"shop\"\nhosts = \"shop.test\"\ngroup = \"blue\"\n\
                    timeouts.body = \"9s\"\n[[group]]\nname = \"blue\"\nretries = 1\n\
                    sticky = { secret = \"not to be shown\" }\n";
        let file = split_source(&Source::new("sites/shop.toml", text)).unwrap();
        let changed = |path: &str, value: Value| {
            let path = path.parse().unwrap();
            let value = value.as_object().unwrap().clone();
            let ops = [Operation::Patch { path, value }];
            let current = file.document.apply(&ops).unwrap();
            (file.document).lines_that_differ(&current, &keys_set_by(&ops))
        };
        let lines = changed(
            "sites/shop",
            json!({"group": "green", "hosts": "shop.test", "deny": "::1"}),
        );
        assert_eq!(lines, ["sites/shop.toml:4 still has group = \"blue\""]);
        let lines = changed("sites/shop", json!({"timeouts": {"body": null}}));
        assert_eq!(lines, ["sites/shop.toml:5 still has other timeouts"]);
        let lines = changed("groups/blue", json!({"retries": null, "sticky": null}));
        let expected = [
            "sites/shop.toml:8 still has retries = 1",
            "sites/shop.toml:9 still has other sticky",
        ];
        assert_eq!(lines, expected);
    }
}
