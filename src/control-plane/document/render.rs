//! Renders objects as a configuration file, for `weir export`.

use std::borrow::Cow;
use std::path::Path;

use weir_config::{
    HIDDEN, SITE_DEFAULTS, SecretSet, Shown, ShownKey, complete_paths, replace_removed_keys,
    sections_to_toml,
};

use super::path::{Family, ObjectPath};
use super::{
    Document, Entry, HANDOVER_KEY, HEALTH_KEY, LISTS, Section, backend_address, child_list,
};
use crate::shards::shared_map::{MAP_KEY, with_fingerprint};

/// Returns the document as a file, with the sections of the process.
#[must_use]
pub fn to_toml(process: &Section, document: &Document) -> String {
    sections_to_toml(file_keys(process, document), &secrets(document))
}

/// Returns the document as a file that can be started from anywhere. A node opens relative paths
/// from its working `directory`, but in a file they would start at that file.
#[must_use]
pub fn to_movable_toml(process: &Section, document: &Document, directory: &Path) -> String {
    let mut keys = file_keys(process, document);
    complete_paths(&mut keys, directory);
    sections_to_toml(keys, &secrets(document))
}

fn secrets(document: &Document) -> SecretSet {
    let entries = document.entries.values();
    entries.flat_map(|entry| entry.secrets.expose()).collect()
}

fn file_keys(process: &Section, document: &Document) -> Vec<ShownKey> {
    let settings = document.value(&ObjectPath::Settings);
    let mut keys: Vec<ShownKey> = process
        .iter()
        .chain(settings.into_iter().flatten())
        .map(|(key, value)| shown(key, value))
        .collect();
    for (key, family) in &LISTS {
        let mut sections = sections(document, family);
        if let Some(position) = document
            .members(family)
            .iter()
            .position(ObjectPath::is_site_defaults)
        {
            let mut defaults = sections.remove(position);
            defaults.retain(|(key, _)| key != "name");
            keys.push((SITE_DEFAULTS.into(), Shown::Table(defaults)));
        }
        keys.push(((*key).into(), Shown::Tables(sections)));
    }
    keys
}

fn is_hidden(value: &serde_json::Value) -> bool {
    value == HIDDEN
}

fn shown(key: &str, value: &serde_json::Value) -> ShownKey {
    (key.to_owned().into(), Shown::from_json(value))
}

/// Does the same as [`shown`], with the maps of a shard rule in place of their fingerprints. Their
/// entries are converted one by one, because a whole map as JSON takes a kilobyte for each.
fn shown_with_maps(entry: &Entry, key: &str, value: &serde_json::Value) -> ShownKey {
    if key == MAP_KEY
        && let Some(map) = with_fingerprint(&entry.maps, value)
    {
        let entries =
            (0..map.len()).map(|position| Shown::from_json(&map.entry(position)).into_value());
        (
            MAP_KEY.into(),
            Shown::Value(toml::Value::Array(entries.collect())),
        )
    } else if key == HANDOVER_KEY
        && let Some(handover) = value.as_object()
    {
        let keys = handover
            .iter()
            .map(|(key, value)| shown_with_maps(entry, key, value));
        (HANDOVER_KEY.into(), Shown::Table(keys.collect()))
    } else {
        shown(key, value)
    }
}

fn sections(document: &Document, family: &Family) -> Vec<Vec<ShownKey>> {
    let members = document.sorted(family).into_iter();
    members
        // weir orders these again, and they are useless without their private keys.
        .filter(|(_, entry)| !(entry.is_automatic() && entry.value.values().any(is_hidden)))
        .map(|(path, entry)| section(document, path, entry))
        .collect()
}

/// Returns the keys of an object. Reported health is left out, as it is not configuration.
fn section(document: &Document, path: &ObjectPath, entry: &Entry) -> Vec<ShownKey> {
    let mut value = Cow::Borrowed(&entry.value);
    if let ObjectPath::Group(_) = path {
        replace_removed_keys(value.to_mut());
    }
    let address = backend_address(&value);
    let name = path
        .name()
        .map(|name| serde_json::Value::from(&**name))
        .filter(|name| address != Some(name))
        .map(|name| (path.name_key().into(), Shown::from_json(&name)));
    let keys = value
        .iter()
        .filter(|(key, _)| *key != HEALTH_KEY)
        .map(|(key, value)| shown_with_maps(entry, key, value));
    let mut keys: Vec<ShownKey> = name.into_iter().chain(keys).collect();
    if let Some((key, family)) = child_list(path) {
        let parts = sections(document, &family);
        // Backends that have only an address are written in the short form.
        let plain: Option<Vec<toml::Value>> = parts
            .iter()
            .map(|part| match &part[..] {
                [(key, Shown::Value(address))] if key == "address" => Some(address.clone()),
                _ => None,
            })
            .collect();
        keys.push(match plain.filter(|plain| !plain.is_empty()) {
            Some(addresses) => ("backends".into(), Shown::Value(addresses.into())),
            None => (key.into(), Shown::Tables(parts)),
        });
    }
    keys
}
