//! Stores with records that cannot be read or are invalid.
//!
//! A node serves a substitute for each such object, and all others as they are. The records stay in
//! the store until their object is written as a whole, because another version may be able to read
//! them.
//!
//! Objects that admit or route requests are always closed, so that all nodes agree. Rejected:
//! keeping their previous version, which is open if the same change has moved a rule into it, and
//! may have another writer or other servers than the one that other nodes can read.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use weir_config::Config;

use super::{has_valid_state, validate};
use crate::apply::{OperationError, misshapen, remove_family};
use crate::difference::shortened;
use crate::secrets::NONCE_BYTES;
use crate::shards::moved_keys::as_list;
use crate::shards::stored_maps::object_key;
use crate::trial::TrialRecords;
use crate::{
    ChangeHistory, Document, Entry, Family, HEALTH_KEY, NotOpened, ObjectPath, Operation, Section,
    Vault, child_list, validate_trial,
};

/// Maximum number of validations. Each finds up to a hundred errors, and closing an object may make
/// others invalid that refer to it.
const ROUNDS_MAX: usize = 36;

/// The validation after which all sites are removed, because too many are invalid to find each.
const SITE_ROUNDS_MAX: usize = 32;

/// Maximum length of a key in a message.
const KEY_BYTES_MAX: usize = 100;

/// The key of the record of a trial, and the beginning of those of its objects.
const TRIAL: &str = "trial";

/// The keys that decide which requests a site gets.
const SITE_SELECTORS: [&str; 3] = ["certificate", "hosts", "listeners"];

/// The key of a record with its new content; `None` removes it.
type RecordWrite = (String, Option<Vec<u8>>);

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
    /// A failed backend of which only the state is damaged. weir 0.10 treats it in the same way.
    Maintenance,
    /// The version of the settings or of a certificate that this node has served before.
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
        self.0.values().any(|object| object.loses_settings())
    }

    /// Reports whether any object is closed.
    #[must_use]
    pub fn closes_objects(&self) -> bool {
        let mut objects = self.0.values();
        objects.any(|object| object.substitute == ObjectSubstitute::Closed)
    }

    /// Reports whether any object keeps its previous version, which a new process would not have.
    #[must_use]
    pub fn keeps_previous(&self) -> bool {
        let mut objects = self.0.values();
        objects.any(|object| object.substitute == ObjectSubstitute::Previous)
    }

    /// Reports whether a document has no listener because of its damage. It must not be stored.
    #[must_use]
    pub fn closes_all_listeners(document: &Document) -> bool {
        let mut closed = document.damage.closed_paths();
        document.family_entries(&Family::Listeners).next().is_none()
            && closed.any(|path| matches!(path, ObjectPath::Listener(_) | ObjectPath::Settings))
    }

    /// Reports whether a document serves no client because of its damage.
    #[must_use]
    pub fn closes_everything(document: &Document) -> bool {
        let mut listeners = document.family_entries(&Family::Listeners);
        let mut sites = document.family_entries(&Family::Sites);
        Damage::closes_all_listeners(document)
            || document.damage.closes_objects()
                && !listeners.any(|(_, listener)| has_own_destination(listener))
                && sites.all(|(path, _)| path.is_site_defaults() || document.damage.is_closed(path))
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

    /// Returns `after`, which `ops` have made from `before`, with the damage that they leave.
    ///
    /// # Errors
    /// If they would store a substitute in place of settings, or an object that would be open
    /// without one that is closed.
    pub(crate) fn carry_over(
        before: &Document,
        mut after: Document,
        ops: &[Operation],
    ) -> Result<Document, OperationError> {
        if before.damage.0.is_empty() {
            return Ok(after);
        }
        let mut left = before.damage.0.clone();
        let mut only_moved = Vec::new();
        for (path, old, new) in after.differences_from(before) {
            let owner = match path.parent() {
                Some(parent) if before.damage.is_closed(&parent) => parent,
                _ => path.clone(),
            };
            let key = owner.to_string();
            let Some(object) = before.damage.0.get(&key) else {
                continue;
            };
            if let (Some(old), Some(new)) = (old, new)
                && old.value == new.value
            {
                only_moved.push((path.clone(), Arc::clone(old)));
                continue;
            }
            if object.loses_settings() && !ops.iter().any(|op| writes_whole(op, &owner)) {
                let problem = "has a damaged record, whose settings this change would delete";
                let fix = "write the whole object with PUT, or run weir ctl store restore first";
                return misshapen(&owner, "", problem, fix);
            }
            left.remove(&key);
        }
        after.insert_entries(only_moved);
        for op in ops {
            // The object may be written as this node has it.
            if let Operation::Put { path, .. } = op {
                left.remove(&path.to_string());
            }
        }
        after.damage = Damage(left);
        check_dependents(before, &after)?;
        Ok(after)
    }

    /// Returns the damage that is left when a new trial replaces the records of the last one.
    pub(crate) fn without_trial(&self) -> Damage {
        Damage(self.0.without(TRIAL))
    }

    pub(crate) fn is_closed(&self, path: &ObjectPath) -> bool {
        self.0
            .get(&path.to_string())
            .is_some_and(|object| object.substitute == ObjectSubstitute::Closed)
    }

    pub(crate) fn closed_paths(&self) -> impl Iterator<Item = ObjectPath> {
        self.0
            .iter()
            .filter(|(_, object)| object.substitute == ObjectSubstitute::Closed)
            .filter_map(|(key, _)| key.parse().ok())
    }
}

impl DamagedObject {
    fn loses_settings(&self) -> bool {
        matches!(
            self.substitute,
            ObjectSubstitute::Closed | ObjectSubstitute::Previous
        )
    }
}

/// Reports whether an operation replaces an object without regard to its current value.
fn writes_whole(op: &Operation, object: &ObjectPath) -> bool {
    match op {
        Operation::Delete { path } | Operation::Put { path, .. } => path == object,
        // The record may have keys that have moved since the file was written.
        Operation::Merge { .. } if matches!(object, ObjectPath::Shard(_)) => false,
        Operation::Merge { file, prune } => *prune || file.document.entries.contains_key(object),
        _ => false,
    }
}

/// Checks that a change writes no object that is closed for the sake of one that is still missing.
fn check_dependents(before: &Document, after: &Document) -> Result<(), OperationError> {
    let missing = after
        .damage
        .closed_paths()
        .filter(|path| matches!(path, ObjectPath::Site(_)) && after.value(path).is_none())
        .max_by_key(ObjectPath::is_site_defaults);
    for (path, value) in after.changed_objects(before) {
        let cause = match (path, &missing) {
            (ObjectPath::Listener(_), _) if after.damage.is_closed(&ObjectPath::Settings) => {
                &ObjectPath::Settings
            }
            (ObjectPath::Site(_), Some(site))
                if site.is_site_defaults()
                    || !path.is_site_defaults() && takes_other_hosts(value) =>
            {
                site
            }
            _ => continue,
        };
        let problem = format!("depends on {cause}, whose record is damaged");
        return misshapen(path, "", &problem, format!("write {cause} first"));
    }
    Ok(())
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
) -> Result<Vec<RecordWrite>, String> {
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
    /// Reads all records, and substitutes the objects that cannot be read.
    pub fn read(
        records: impl IntoIterator<Item = (&'s str, &'s [u8])>,
        previous: &'s Document,
    ) -> Salvage<'s> {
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
            salvage.substitute_unreadable(key);
        }
        salvage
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
        for round in 1..=ROUNDS_MAX {
            let errors = match validate(process, &self.document) {
                Ok(config) => {
                    let document = &self.document;
                    if document.damage.closes_objects() && document.running_trial().is_some() {
                        // Its version of a site would lack the rules of closed routes and defaults.
                        self.ignore_trial("other objects are closed");
                    } else if validate_trial(process, &self.document, &config).is_err() {
                        self.ignore_trial("its change is invalid");
                    }
                    return Some((self.document, config));
                }
                Err(errors) => errors,
            };
            let on_any_node = validate(&Section::new(), &self.document).err()?;
            let mut invalid = BTreeMap::new();
            for error in errors.iter().filter(|error| on_any_node.contains(error)) {
                // A store without listeners has been emptied, which is no fault of a record.
                if let Some(path) = &error.object
                    && (*path != ObjectPath::Settings || error.field != "listener")
                    && !self.is_address_conflict(path, &error.field)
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
            if round == SITE_ROUNDS_MAX {
                for site in self.document.members(&Family::Sites) {
                    self.close(&site, None, "too many sites are invalid");
                }
            }
        }
        None
    }

    /// Reports whether an address is invalid only beside that of another listener. That is no
    /// damage, because a node can give them other addresses with `[[listen]]`.
    fn is_address_conflict(&self, path: &ObjectPath, field: &str) -> bool {
        let (ObjectPath::Listener(_), Some(entry)) = (path, self.document.entries.get(path)) else {
            return false;
        };
        let mut alone = Document::default();
        alone.insert(path.clone(), Arc::clone(entry));
        let errors = validate(&Section::new(), &alone).err().unwrap_or_default();
        field.starts_with("address") && errors.iter().all(|error| error.field != field)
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

    /// Puts a failed backend into maintenance. Returns `None` if more than its state is damaged.
    fn reset_state(&mut self, path: &ObjectPath) -> Option<()> {
        let key = path.to_string();
        let record: StatelessRecord = serde_json::from_slice(self.records.get(&key)?).ok()?;
        let mut value = record.value.others;
        if value.get(HEALTH_KEY)? != "failed" {
            return None;
        }
        value.insert("state".to_owned(), "maint".into());
        let entry = Entry::new(record.order, value);
        self.document.insert(path.clone(), Arc::new(entry));
        self.note(key, ObjectSubstitute::Maintenance, "its state is invalid");
        Some(())
    }

    fn substitute_unreadable(&mut self, key: &str) {
        let why = format!("the record {key:?} cannot be read");
        match key.parse::<ObjectPath>() {
            Ok(ref path @ ObjectPath::Backend { ref group, .. }) => {
                let group = Family::Groups.member(group);
                if !self.document.contains(&group) {
                    self.note(
                        key.to_owned(),
                        ObjectSubstitute::Ignored,
                        "its group is missing",
                    );
                } else if !self.document.damage.is_closed(&group)
                    && self.reset_state(path).is_none()
                {
                    self.substitute(path, &why);
                }
            }
            Ok(path @ ObjectPath::Site(_)) => self.remove_site(&path, &why),
            Ok(path @ ObjectPath::Route { .. }) => self.close_site(&served_as_one(&path), &why),
            Ok(path) => self.substitute(&path, &why),
            Err(_) if key.split('/').next() == Some(TRIAL) => self.ignore_trial(&why),
            Err(_) => self.note(key.to_owned(), ObjectSubstitute::Ignored, "it is no object"),
        }
    }

    /// Replaces an object by its next substitute, because the current version cannot be used.
    fn substitute(&mut self, path: &ObjectPath, why: &str) {
        let key = path.to_string();
        let is_first = !self.document.damage.0.contains_key(&key);
        let may_be_outdated = matches!(path, ObjectPath::Certificate(_) | ObjectPath::Settings);
        let parent = path.parent();
        if parent
            .as_ref()
            .is_some_and(|parent| self.document.damage.is_closed(parent))
        {
            return;
        }
        if is_first
            && may_be_outdated
            && !self.previous.damage.is_closed(path)
            && !self.previous.is_empty()
            && self.previous.contains(path)
        {
            match self.previous.entries.get(path) {
                Some(entry) => self.document.insert(path.clone(), Arc::clone(entry)),
                None => drop(self.document.entries.remove(path)),
            }
            return self.note(key, ObjectSubstitute::Previous, why);
        }
        match (path, parent) {
            (ObjectPath::Site(_), _) if is_first => self.close_site(path, why),
            (ObjectPath::Site(_), _) => self.remove_site(path, why),
            (ObjectPath::Group(_), _) => self.close_group(path, why),
            // With another hash seed or resolver, requests would reach other backends.
            (ObjectPath::Settings, _) => {
                self.close(path, None, why);
                for listener in self.document.members(&Family::Listeners) {
                    self.close(&listener, None, why);
                }
            }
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

    /// Removes a site, and closes whatever would get its clients or depends on its rules.
    fn remove_site(&mut self, path: &ObjectPath, why: &str) {
        if !path.is_site_defaults() {
            for listener in self.fallback_listeners(path) {
                self.close(&listener, None, why);
            }
        }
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

    /// Returns the listeners that could relay the connections of a site to their own destination.
    fn fallback_listeners(&self, site: &ObjectPath) -> Vec<ObjectPath> {
        let named = self
            .document
            .value(site)
            .and_then(|site| site.get("listeners"));
        let is_readable = self
            .document
            .value(site)
            .is_some_and(|site| !site.is_empty());
        let may_serve = |listener: &ObjectPath| match named {
            Some(names) => as_list(names).iter().any(|name| {
                name.as_str()
                    .is_none_or(|name| *listener == Family::Listeners.member(name))
            }),
            None => !is_readable,
        };
        self.document
            .family_entries(&Family::Listeners)
            .filter(|(path, listener)| has_own_destination(listener) && may_serve(path))
            .map(|(path, _)| path.clone())
            .collect()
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

/// Reports whether a listener relays the connections that none of its sites takes.
fn has_own_destination(listener: &Entry) -> bool {
    listener.value.contains_key("group") || listener.value.contains_key("shard")
}

/// Reports whether a site gets requests for hosts that it does not name exactly.
fn takes_other_hosts(site: &Section) -> bool {
    let hosts = site.get("hosts").map_or(&[][..], as_list);
    let is_exact = |host: &Value| host.as_str().is_some_and(|host| !host.contains('*'));
    hosts.is_empty() || !hosts.iter().all(is_exact)
}
