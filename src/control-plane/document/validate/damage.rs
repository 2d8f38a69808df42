//! Stores with records that cannot be read or are invalid.
//!
//! A node serves a substitute for each such object, and all others as they are. The records stay in
//! the store until a change touches their object, because another version may be able to read them.
//!
//! Objects with access rules are always closed. Rejected: keeping their previous version, which is
//! open if the same change has moved a rule into it from another object.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use weir_config::{Config, SITE_DEFAULTS};

use super::{has_valid_state, validate};
use crate::apply::{OperationError, misshapen, remove_family};
use crate::difference::shortened;
use crate::secrets::NONCE_BYTES;
use crate::shards::moved_keys::as_list;
use crate::shards::stored_maps::object_key;
use crate::trial::TrialRecords;
use crate::{
    ChangeHistory, Document, Entry, Family, NotOpened, ObjectPath, Section, Vault, child_list,
    validate_trial,
};

/// Maximum number of validations. Each finds up to a hundred errors, and closing an object may make
/// others invalid that refer to it.
const ROUNDS_MAX: usize = 32;

/// Maximum length of a key in a message.
const KEY_BYTES_MAX: usize = 100;

/// The key of the record of a trial, and the beginning of those of its objects.
const TRIAL: &str = "trial";

/// The keys that decide which requests a site gets.
const SITE_SELECTORS: [&str; 3] = ["certificate", "hosts", "listeners"];

/// The objects that a document does not have as the store has them, by the keys of their records.
#[derive(Clone, Debug, Default)]
pub struct Damage(OrdMap<String, Arc<DamagedObject>>);

#[derive(Debug)]
struct DamagedObject {
    substitute: ObjectSubstitute,
    /// The reason, without values, which may be secret.
    why: String,
    /// The keys of the records that are not in use.
    records: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectSubstitute {
    /// The object serves no request.
    Closed,
    /// A trial, or a record that belongs to no object.
    Ignored,
    /// A backend of which only the state is damaged.
    Maintenance,
    /// The version that this node has served before.
    Previous,
}

/// Makes a document from the records of a damaged store.
pub struct Salvage<'s> {
    records: BTreeMap<String, &'s [u8]>,
    /// The document that the node has served so far.
    previous: &'s Document,
    document: Document,
}

/// The record of a backend, read without its state. weir 0.10 has stored any value there.
#[derive(Deserialize)]
struct StatelessRecord {
    order: u32,
    value: StatelessBackend,
}

#[derive(Deserialize)]
struct StatelessBackend {
    #[serde(default, rename = "state")]
    _state: IgnoredAny,
    #[serde(default, rename = "drain_since")]
    _since: IgnoredAny,
    #[serde(default, rename = "drain_until")]
    _until: IgnoredAny,
    #[serde(default, rename = "drain_close_by")]
    _close_by: IgnoredAny,
    #[serde(flatten)]
    others: Section,
}

impl Damage {
    /// Returns the number of objects.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Reports whether the document lacks settings that the store has. It must then not replace a
    /// configuration that works, or be copied to another store.
    #[must_use]
    pub fn loses_settings(&self) -> bool {
        self.0.values().any(|object| {
            matches!(
                object.substitute,
                ObjectSubstitute::Closed | ObjectSubstitute::Previous
            )
        })
    }

    /// Returns a sentence for each object.
    pub fn descriptions(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(key, object)| {
            let effect = match object.substitute {
                ObjectSubstitute::Closed => "is closed",
                ObjectSubstitute::Ignored => "is ignored",
                ObjectSubstitute::Maintenance => "is in maintenance",
                ObjectSubstitute::Previous => "keeps its previous version",
            };
            format!("{} {effect}, because {}", key.escape_debug(), object.why)
        })
    }

    /// Returns the damage that is left when `after` replaces `before`: that of the objects that the
    /// change does not touch.
    #[must_use]
    pub fn left_by(before: &Document, after: &Document) -> Damage {
        let mut left = before.damage.0.clone();
        if left.is_empty() {
            return Damage(left);
        }
        for path in after.changed_paths(before) {
            left.remove(&path.to_string());
            if let Some(parent) = path.parent()
                && before.damage.is_closed(&parent)
            {
                left.remove(&parent.to_string());
            }
        }
        if after.trial != before.trial {
            left.remove(TRIAL);
        }
        Damage(left)
    }

    /// Checks that no site is written while the defaults are closed, because it would lack their
    /// rules.
    ///
    /// # Errors
    /// If the change from `before` to `after` has such a site.
    pub fn check_sites(before: &Document, after: &Document) -> Result<(), OperationError> {
        let defaults = Family::Sites.member(SITE_DEFAULTS);
        if before.damage.is_closed(&defaults)
            && after.value(&defaults).is_none()
            && let Some((site, _)) = after
                .changed_objects(before)
                .find(|(path, _)| matches!(served_as_one(path), ObjectPath::Site(_)))
        {
            let problem = "depends on site_defaults, whose record is damaged";
            return misshapen(site, "", problem, "write site_defaults first");
        }
        Ok(())
    }

    fn is_closed(&self, path: &ObjectPath) -> bool {
        self.0
            .get(&path.to_string())
            .is_some_and(|object| object.substitute == ObjectSubstitute::Closed)
    }
}

/// Returns the writes that turn `before` in a store into `after`, with sealed secrets. They also
/// replace the records of the objects that are no longer damaged.
///
/// # Errors
/// If a node could not read the records back.
pub fn records_to_commit(
    before: &Document,
    after: &Document,
    vault: &Vault,
    nonce: impl FnMut() -> [u8; NONCE_BYTES],
) -> Result<Vec<(String, Option<Vec<u8>>)>, String> {
    let mut obsolete: BTreeSet<&String> = before
        .damage
        .0
        .iter()
        .filter(|(key, _)| !after.damage.0.contains_key(*key))
        .flat_map(|(key, object)| object.records.iter().chain([key]))
        .collect();
    let mut stored = before.clone();
    for path in obsolete.iter().filter_map(|key| key.parse().ok()) {
        stored.entries.remove::<ObjectPath>(&path);
    }
    let mut writes = after.sealed_records_since(&stored, vault, nonce);
    stored
        .with_records(
            writes
                .iter()
                .map(|(key, record)| (&**key, record.as_deref())),
        )
        .map_err(|error| error.to_string())
        .and_then(|read| {
            read.opened_since(&stored, vault)
                .map_err(|error| error.to_string())
        })
        .map_err(|why| format!("no node could read this change: {why}"))?;
    for (key, _) in &writes {
        obsolete.remove(key);
    }
    writes.extend(obsolete.into_iter().map(|key| (key.clone(), None)));
    Ok(writes)
}

impl<'s> Salvage<'s> {
    /// Reads all records, and substitutes the objects that cannot be read. Returns `None` if the
    /// settings are among them, because nothing can stand in for the hash seed.
    pub fn read(
        records: impl IntoIterator<Item = (&'s str, &'s [u8])>,
        previous: &'s Document,
    ) -> Option<Salvage<'s>> {
        let mut salvage = Salvage {
            records: BTreeMap::new(),
            previous,
            document: Document::default(),
        };
        // In this order, each object comes after its parent.
        let mut objects = BTreeMap::<&str, Vec<_>>::new();
        for (key, record) in records {
            salvage.records.insert(key.to_owned(), record);
            let object = objects.entry(object_key(key)).or_default();
            object.push((key, Some(record)));
        }
        let mut unreadable = Vec::new();
        for (key, records) in objects {
            if let Ok(document) = salvage.document.with_records(records) {
                salvage.document = document;
                continue;
            }
            if let Ok(path) = key.parse::<ObjectPath>()
                && child_list(&path).is_some()
            {
                salvage.document.insert(path, Arc::new(Entry::empty()));
            }
            unreadable.push(key);
        }
        salvage.reset_invalid_states();
        for key in unreadable {
            salvage.substitute_unreadable(key)?;
        }
        Some(salvage)
    }

    /// Returns the document without validating it.
    #[must_use]
    pub fn into_document(self) -> Document {
        self.document
    }

    /// Decrypts the secrets.
    ///
    /// # Errors
    /// If the node lacks a key, which is no fault of the store.
    pub fn opened(self, vault: &Vault) -> Result<Salvage<'s>, NotOpened> {
        Ok(Salvage {
            document: self.document.opened(vault)?,
            ..self
        })
    }

    /// Substitutes invalid objects until the document is valid. Returns `None` if that is not
    /// enough, or if the errors are due to the `process` settings of this node.
    #[must_use]
    pub fn validate(mut self, process: &Section) -> Option<(Document, Config)> {
        for _ in 0..ROUNDS_MAX {
            let errors = match validate(process, &self.document) {
                Ok(config) => {
                    if validate_trial(process, &self.document, &config).is_err() {
                        self.ignore_trial("its change is invalid");
                    }
                    return Some((self.document, config));
                }
                Err(errors) => errors,
            };
            let on_any_node = validate(&Section::new(), &self.document).err()?;
            let mut invalid = BTreeMap::new();
            for error in errors.iter().filter(|error| on_any_node.contains(error)) {
                if let Some(path) = &error.object
                    && *path != ObjectPath::Settings
                {
                    let field = shortened(&error.field, KEY_BYTES_MAX);
                    let why = format!("{field:?} in {path} is invalid");
                    invalid.entry(served_as_one(path)).or_insert(why);
                }
            }
            if invalid.is_empty() {
                return None;
            }
            for (path, why) in invalid {
                self.substitute(&path, &why);
            }
        }
        None
    }

    fn reset_invalid_states(&mut self) {
        let invalid: Vec<ObjectPath> = self
            .document
            .entries
            .iter()
            .filter(|(path, entry)| {
                matches!(path, ObjectPath::Backend { .. }) && !has_valid_state(path, &entry.value)
            })
            .map(|(path, _)| path.clone())
            .collect();
        for path in invalid {
            self.reset_state(&path);
        }
    }

    /// Puts a backend into maintenance. Returns `None` unless the rest of its record can be read.
    fn reset_state(&mut self, path: &ObjectPath) -> Option<()> {
        let key = path.to_string();
        let record: StatelessRecord = serde_json::from_slice(self.records.get(&key)?).ok()?;
        let mut value = record.value.others;
        value.insert("state".to_owned(), "maint".into());
        let entry = Entry::new(record.order, value);
        self.document.insert(path.clone(), Arc::new(entry));
        self.note(key, ObjectSubstitute::Maintenance, "its state is invalid");
        Some(())
    }

    fn substitute_unreadable(&mut self, key: &str) -> Option<()> {
        let why = format!("the record {key:?} cannot be read");
        match key.parse::<ObjectPath>() {
            Ok(ObjectPath::Settings) => return None,
            Ok(path @ ObjectPath::Backend { .. }) => {
                let group = path.parent()?;
                if !self.document.contains(&group) {
                    self.note(
                        key.to_owned(),
                        ObjectSubstitute::Ignored,
                        "its group is missing",
                    );
                } else if !self.document.damage.is_closed(&group)
                    && self.reset_state(&path).is_none()
                {
                    self.substitute(&path, &why);
                }
            }
            Ok(path @ ObjectPath::Site(_)) => self.remove_site(&path, &why),
            Ok(path @ ObjectPath::Route { .. }) => self.close_site(&path.parent()?, &why),
            Ok(path) => self.substitute(&path, &why),
            Err(_) if key.split('/').next() == Some(TRIAL) => self.ignore_trial(&why),
            Err(_) => self.note(key.to_owned(), ObjectSubstitute::Ignored, "it is no object"),
        }
        Some(())
    }

    /// Replaces an object by its next substitute, because the current version cannot be used.
    fn substitute(&mut self, path: &ObjectPath, why: &str) {
        let key = path.to_string();
        let is_first = !self.document.damage.0.contains_key(&key);
        let has_no_rules = matches!(
            path,
            ObjectPath::Backend { .. } | ObjectPath::Certificate(_) | ObjectPath::Group(_)
        );
        let parent = path.parent();
        if parent
            .as_ref()
            .is_some_and(|parent| self.document.damage.is_closed(parent))
        {
            return;
        }
        if is_first
            && has_no_rules
            && !self.previous.damage.is_closed(path)
            && let Some(entry) = self.previous.entries.get(path)
        {
            self.document.insert(path.clone(), Arc::clone(entry));
            return self.note(key, ObjectSubstitute::Previous, why);
        }
        match (path, parent) {
            (ObjectPath::Site(_), _) if is_first => self.close_site(path, why),
            (ObjectPath::Site(_), _) => self.remove_site(path, why),
            (ObjectPath::Group(_), _) => self.close_group(path, why),
            // Another backend would become the writer.
            (_, Some(group)) if self.is_failover(&group) => self.close_group(&group, why),
            _ => self.close(path, None, why),
        }
    }

    fn is_failover(&self, group: &ObjectPath) -> bool {
        let policy = self
            .document
            .value(group)
            .and_then(|group| group.get("policy"));
        policy.is_some_and(|policy| policy == "failover")
    }

    fn close_group(&mut self, path: &ObjectPath, why: &str) {
        let empty = Section::from_iter([("empty_status".to_owned(), 503.into())]);
        self.close(path, Some(empty), why);
    }

    /// Replaces a site by one that takes the same requests, and rejects them.
    fn close_site(&mut self, path: &ObjectPath, why: &str) {
        let Some(mut site) = self.document.value(path).cloned() else {
            return self.remove_site(path, why);
        };
        if path.is_site_defaults() {
            return self.remove_site(path, why);
        }
        site.retain(|key, _| SITE_SELECTORS.contains(&key.as_str()));
        site.insert("return".to_owned(), json!({"status": 503}));
        // The routes of the defaults come before that response.
        site.insert("deny".to_owned(), json!(["0.0.0.0/0", "::/0", "unix:"]));
        self.close(path, Some(site), why);
    }

    /// Removes a site, and closes those that would get its requests or depend on its rules.
    fn remove_site(&mut self, path: &ObjectPath, why: &str) {
        self.close(path, None, why);
        let affected: Vec<ObjectPath> = self
            .document
            .family_entries(&Family::Sites)
            .filter(|(other, site)| {
                !other.is_site_defaults()
                    && !self.document.damage.is_closed(other)
                    && (path.is_site_defaults() || takes_other_hosts(&site.value))
            })
            .map(|(other, _)| other.clone())
            .collect();
        for other in affected {
            self.close_site(&other, why);
        }
    }

    /// Removes an object with its parts, and puts `value` in its place.
    fn close(&mut self, path: &ObjectPath, value: Option<Section>, why: &str) {
        let old = self.document.entries.remove(path);
        if let Some((_, parts)) = child_list(path) {
            remove_family(&mut self.document, &parts);
        }
        if let Some(value) = value {
            let entry = Entry::new(old.map_or(0, |old| old.order), value);
            self.document.insert(path.clone(), Arc::new(entry));
        }
        self.note(path.to_string(), ObjectSubstitute::Closed, why);
    }

    fn ignore_trial(&mut self, why: &str) {
        self.document.trial = TrialRecords::default();
        self.note(TRIAL.to_owned(), ObjectSubstitute::Ignored, why);
    }

    fn note(&mut self, key: String, substitute: ObjectSubstitute, why: &str) {
        let mut records = Vec::new();
        if substitute == ObjectSubstitute::Closed || key == TRIAL {
            let prefix = format!("{key}/");
            records = self
                .records
                .range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded))
                .map(|(part, _)| part.as_str())
                .take_while(|part| part.starts_with(&prefix))
                .filter(|part| !ChangeHistory::has_key(part))
                .map(str::to_owned)
                .collect();
        }
        let object = DamagedObject {
            substitute,
            why: why.to_owned(),
            records,
        };
        self.document.damage.0.insert(key, Arc::new(object));
    }
}

/// Returns the site of a route, because a later route would take its requests, or else `path`.
fn served_as_one(path: &ObjectPath) -> ObjectPath {
    match path {
        ObjectPath::Route { site, .. } => Family::Sites.member(site),
        _ => path.clone(),
    }
}

/// Reports whether a site gets requests for hosts that it does not name exactly.
fn takes_other_hosts(site: &Section) -> bool {
    let hosts = site.get("hosts").map_or(&[][..], as_list);
    let is_exact = |host: &Value| host.as_str().is_some_and(|host| !host.contains('*'));
    hosts.is_empty() || !hosts.iter().all(is_exact)
}
