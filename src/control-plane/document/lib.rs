//! The configuration as objects: one for each named section, each with an opaque JSON value in the
//! shape of its section in the file.
//!
//! A document is immutable. A change makes a new one that shares all unchanged objects, so the cost
//! of copies and comparisons depends on the size of the change, not of the document. The content of
//! an object is not interpreted here: [`validate()`] passes the objects to `config`, so that there
//! is one set of rules for files and for the API.
//!
//! The members of a list of named sections (routes of a site, backends of a group) are objects
//! of their own, so that one backend can change without rewriting its group. A section that is read
//! or written as a whole contains them, as in the file.

mod acme_records;
mod additions;
mod apply;
mod difference;
mod drains;
mod file_places;
mod history;
mod list_edits;
mod merge;
mod new_terms;
mod path;
mod permissions;
mod renames;
mod render;
mod secrets;
mod shards;
mod split;
#[cfg(test)]
mod tests;
mod trial;
mod unnamed;
mod validate;
mod whole;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use serde_json::{Map, Value};
use weir_config::SecretSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::additions::CommandMarks;
use self::difference::{ChangedObject, Difference};
use self::file_places::FilePlaces;
use self::renames::Renames;
use self::secrets::{NONCE_BYTES, hiding};
use self::shards::map_entries::KeyMapping;
use self::shards::shared_map::{MAP_KEY, SharedMap, take_map, with_fingerprint};
use self::shards::stored_maps::ChangedRules;
use self::shards::{handover, holds, kept_entries, moved_keys, stored_maps};
use self::trial::TrialRecords;

pub use acme_records::{AcmeRecords, automatic_certificate};
pub use apply::{Operation, OperationError, SiblingPosition};
pub use difference::changed_keys;
pub use drains::{DRAIN_KEYS, drain_value};
pub use file_places::{FileVersion, FileVersions, SetKey, keys_set_by};
pub use history::{ChangeAuthor, ChangeHistory, ChangeStamp, NodeStateChange};
pub use merge::BackendStates;
pub use path::{Family, InvalidPath, ObjectPath, is_name};
pub use permissions::{
    has_secret_keys, needs_admin, probes_secrets, tests_secret_condition, without_secret_keys,
};
pub use renames::PREVIOUS_NAMES_KEY;
pub use render::{to_movable_toml, to_toml};
pub use secrets::changes::{inherit_secrets, mark_secrets};
pub use secrets::hiding::{hide_past_values, without_secrets};
pub use secrets::{NotOpened, Vault};
pub use shards::handover::HANDOVER_KEY;
pub use shards::moved_keys::as_list;
pub use shards::moves::{CheckedDocument, OUTCOME_KEYS, check_moves};
pub use split::{PROCESS_KEYS, Split, split, split_exactly, split_json, split_source};
pub use trial::{Trial, TrialEnd, TrialResult, TrialTerms, require_effect, validate_trial};
pub use validate::damage::{Damage, Salvage, records_to_commit};
pub use validate::{
    ObjectError, footprint, require_fitting_entries, require_open_routes, validate, validate_change,
};
pub use whole::Whole;

/// The value of one object.
pub type Section = Map<String, Value>;

/// The key that takes a backend out of rotation when its health was reported as failed. It is not
/// part of the file: the routing table treats the backend as in maintenance, and exported files
/// omit the key.
pub const HEALTH_KEY: &str = "health";

/// The key of the settings that holds the hash seed of every placement. The seed is created with a
/// store and never changes, because with another seed nearly every request key would be placed
/// elsewhere.
pub(crate) const SEED_KEY: &str = "hash_seed";

/// The record with the hashes of applied files.
const APPLIED_KEY: &str = "applied";

/// Maximum number of applied files that are remembered.
const APPLIED_MAX: usize = 16;

/// The keys of a file that hold lists of objects, each with the family of these objects.
const LISTS: [(&str, Family); 6] = [
    ("certificate", Family::Certificates),
    ("network", Family::Networks),
    ("shard", Family::Shards),
    ("listener", Family::Listeners),
    ("site", Family::Sites),
    ("group", Family::Groups),
];

/// An object: its position among its siblings, and its value, which contains neither its name nor
/// the objects in it.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    order: u32,
    value: Section,
    /// The maps of a shard rule, of which `value` has only fingerprints.
    maps: Vec<SharedMap>,
    /// The strings in `value` that are secrets by their origin.
    secrets: SecretSet,
    marks: CommandMarks,
}

/// All objects of a configuration.
#[derive(Clone, Debug, Default)]
pub struct Document {
    entries: OrdMap<ObjectPath, Arc<Entry>>,
    /// The position numbers for new last members of the families without a parent, which may have
    /// many members. None of them has this number or a larger one.
    next_orders: BTreeMap<Family, u32>,
    /// The hashes of the files that were applied last, newest first. They show whether a file was
    /// changed since.
    applied: Arc<[u64]>,
    /// The lines of the keys, if the document is a file.
    places: FilePlaces,
    /// The file versions that the document was read from, if it came from a file and they are
    /// known.
    pub read_from: Option<FileVersions>,
    /// The routes and certificates that have no name in the file, if the document is one.
    unnamed: OrdSet<ObjectPath>,
    /// The change on trial, whose objects are not among the entries.
    trial: TrialRecords,
    history: ChangeHistory,
    /// The objects that stand in for damaged records of the store.
    pub damage: Damage,
}

/// Documents are equal if their objects are.
impl PartialEq for Document {
    fn eq(&self, other: &Document) -> bool {
        self.entries == other.entries
    }
}

/// A record that is not an object, or has no parent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {key:?} is not a configuration object")]
pub struct CorruptRecord {
    pub key: String,
}

impl CorruptRecord {
    fn new(key: &str) -> CorruptRecord {
        CorruptRecord { key: key.into() }
    }
}

impl Document {
    /// Returns the document that a store holds as paths and records.
    ///
    /// # Errors
    /// If a record was not written by [`Document::records_since`], or has a key of the process.
    pub fn from_records<'r>(
        records: impl IntoIterator<Item = (&'r str, &'r [u8])>,
    ) -> Result<Document, CorruptRecord> {
        let records = records.into_iter();
        Document::default().with_records(records.map(|(key, record)| (key, Some(record))))
    }

    /// Returns the document after these writes.
    ///
    /// # Errors
    /// As for [`Document::from_records`].
    pub fn with_records<'r>(
        &self,
        writes: impl IntoIterator<Item = (&'r str, Option<&'r [u8]>)>,
    ) -> Result<Document, CorruptRecord> {
        let mut document = self.clone();
        let mut rules = ChangedRules::default();
        let mut written = Vec::new();
        for (key, record) in writes {
            if key == APPLIED_KEY {
                // Each hash has at most 20 digits.
                let record = record.filter(|record| record.len() <= 22 * APPLIED_MAX);
                let hashes =
                    record.and_then(|record| serde_json::from_slice::<Vec<u64>>(record).ok());
                document.applied = hashes.unwrap_or_default().into();
                continue;
            }
            if document.history.write(key, record)
                || document.trial.write(key, record)?
                || rules.write(key, record, &document.entries)?
            {
                continue;
            }
            let path: ObjectPath = key.parse().map_err(|_| CorruptRecord::new(key))?;
            match record {
                Some(record) => {
                    let entry = Entry::read(record).ok_or_else(|| CorruptRecord::new(key))?;
                    document.insert(path.clone(), Arc::new(entry));
                }
                None => {
                    document.entries.remove(&path);
                }
            }
            written.push(path);
        }
        rules.finish(&mut document)?;
        // Whoever can write to a shared store must not configure the process of a node.
        if let Some(settings) = document.value(&ObjectPath::Settings)
            && apply::check_settings(&ObjectPath::Settings, settings).is_err()
        {
            return Err(CorruptRecord {
                key: ObjectPath::Settings.to_string(),
            });
        }
        let mut orphans = written.iter().filter_map(|path| document.find_orphan(path));
        match orphans.next() {
            Some(path) => Err(CorruptRecord {
                key: path.to_string(),
            }),
            None => Ok(document),
        }
    }

    /// Returns the object at `path` if its parent is missing, or one that lacks this object as its
    /// parent.
    fn find_orphan<'p>(&'p self, path: &'p ObjectPath) -> Option<&'p ObjectPath> {
        if self.entries.contains_key(path) {
            let parent = path.parent();
            let is_orphan = parent.is_some_and(|parent| !self.entries.contains_key(&parent));
            is_orphan.then_some(path)
        } else {
            let (_, parts) = child_list(path)?;
            self.family_entries(&parts).next().map(|(part, _)| part)
        }
    }

    /// Returns the writes that turn `before` in a store into this document: key and record, or
    /// `None` for a removed object.
    #[must_use]
    pub fn records_since(&self, before: &Document) -> Vec<(String, Option<Vec<u8>>)> {
        let differences = self.differences_from(before);
        let writes = differences.flat_map(|(path, before, now)| {
            stored_maps::writes(path, before.map(Arc::as_ref), now.map(Arc::as_ref))
        });
        let for_trial = self.trial.writes_since(&before.trial, &mut |_, _| None);
        writes
            .chain(self.applied_since(before))
            .chain(for_trial)
            .chain(self.history.writes_since(&before.history, &mut |_, _| None))
            .collect()
    }

    /// Returns the write that updates the applied files, if they differ.
    fn applied_since(&self, before: &Document) -> Option<(String, Option<Vec<u8>>)> {
        if self.applied == before.applied {
            return None;
        }
        let record = serde_json::json!(*self.applied).to_string().into_bytes();
        Some((APPLIED_KEY.to_owned(), Some(record)))
    }

    /// Returns the document with this file noted as applied.
    #[must_use]
    pub fn with_applied(mut self, file: &Document) -> Document {
        let hash = file.content_hash();
        if !self.applied.contains(&hash) {
            let all = [hash].into_iter().chain(self.applied.iter().copied());
            self.applied = all.take(APPLIED_MAX).collect();
        }
        self
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Reports whether the object exists; the settings and the defaults of sites always do.
    #[must_use]
    pub fn contains(&self, path: &ObjectPath) -> bool {
        *path == ObjectPath::Settings || path.is_site_defaults() || self.entries.contains_key(path)
    }

    /// Returns the members of a family in order.
    #[must_use]
    pub fn members(&self, family: &Family) -> Vec<ObjectPath> {
        let members = self.sorted(family).into_iter();
        members.map(|(path, _)| path.clone()).collect()
    }

    fn sorted(&self, family: &Family) -> Vec<(&ObjectPath, &Entry)> {
        let mut members: Vec<_> = self.family_entries(family).collect();
        members.sort_unstable_by_key(|(path, entry)| (entry.order, *path));
        members
    }

    /// Returns the value of an object, without the objects in it. In place of the map of a shard
    /// rule it has a string that is the same for equal maps.
    #[must_use]
    pub fn value(&self, path: &ObjectPath) -> Option<&Section> {
        self.entries.get(path).map(|entry| &entry.value)
    }

    /// Returns a hash that is equal only for documents with the same content: the sum of the xxh3
    /// of every path with its record.
    #[must_use]
    pub fn content_hash(&self) -> u64 {
        self.content_hash_since(&Document::default(), 0)
    }

    /// Returns the same as [`Document::content_hash`], from the hash of an earlier document and the
    /// objects that differ.
    #[must_use]
    pub fn content_hash_since(&self, before: &Document, hash_before: u64) -> u64 {
        let differences = self.differences_from(before);
        let hash_before = self.trial.hash_since(&before.trial, hash_before);
        differences.fold(hash_before, |sum, (path, old, now)| {
            let old = old.map_or(0, |entry| entry.hash(path));
            let now = now.map_or(0, |entry| entry.hash(path));
            sum.wrapping_sub(old).wrapping_add(now)
        })
    }

    #[must_use]
    pub fn has_stateful_rules(&self) -> bool {
        self.family_entries(&Family::Shards)
            .any(|(_, rule)| holds::is_stateful(rule))
    }

    /// Returns the seed of every placement, if there is one.
    #[must_use]
    pub fn hash_seed(&self) -> Option<&Value> {
        self.value(&ObjectPath::Settings)?.get(SEED_KEY)
    }

    /// Returns the document with this seed, unless it already has one.
    #[must_use]
    pub fn or_hash_seed(mut self, seed: Value) -> Document {
        if self.hash_seed().is_none() {
            let settings = self
                .entries
                .entry(ObjectPath::Settings)
                .or_insert_with(|| Arc::new(Entry::empty()));
            Arc::make_mut(settings).value.insert(SEED_KEY.into(), seed);
        }
        self
    }

    /// Uses the memory of `other` for all equal objects, which later comparisons then skip.
    pub fn share_with(&mut self, other: &Document) {
        let mut entries = other.entries.clone();
        for (path, _, own) in self.differences_from(other) {
            match own {
                Some(own) => entries.insert(path.clone(), Arc::clone(own)),
                None => entries.remove(path),
            };
        }
        self.entries = entries;
    }

    /// Adds these entries, or replaces those with the same path.
    fn insert_entries(&mut self, entries: Vec<(ObjectPath, Arc<Entry>)>) {
        for (path, entry) in entries {
            self.insert(path, entry);
        }
    }

    fn insert(&mut self, path: ObjectPath, entry: Arc<Entry>) {
        if path.parent().is_none() {
            let next = self.next_orders.entry(path.family()).or_default();
            *next = entry.order.saturating_add(1).max(*next);
        }
        self.entries.insert(path, entry);
    }

    /// Returns the position number for a new last member of a family.
    fn next_order(&self, family: &Family) -> u32 {
        self.next_orders.get(family).copied().unwrap_or_else(|| {
            let orders = self.family_entries(family).map(|(_, entry)| entry.order);
            orders.max().map_or(0, |last| last.saturating_add(1))
        })
    }

    fn family_entries<'d>(
        &'d self,
        family: &Family,
    ) -> impl Iterator<Item = (&'d ObjectPath, &'d Entry)> {
        let family = family.clone();
        let start = family.member("");
        self.entries
            .range(start..)
            .take_while(move |(path, _)| path.family() == family)
            .map(|(path, entry)| (path, &**entry))
    }

    /// Returns the document after these changes, applied in order.
    ///
    /// # Errors
    /// If a change cannot be applied: the error of the first such change. Then no change is
    /// applied.
    pub fn apply(&self, ops: &[Operation]) -> Result<Document, OperationError> {
        apply::apply(self, ops, Duration::ZERO, &|| true)
    }

    /// Returns the document after `ops` at `now` (since 1970), with drains, handovers and renames
    /// recorded.
    ///
    /// # Errors
    /// If an operation cannot be applied, as in [`Document::apply`].
    pub fn changed(&self, ops: &[Operation], now: Duration) -> Result<Document, OperationError> {
        self.changed_while(ops, now, &|| true)
    }

    /// Does the same as [`Document::changed`], and asks before each operation whether to go on.
    ///
    /// # Errors
    /// If an operation cannot be applied, or there is no time for it.
    pub fn changed_while(
        &self,
        ops: &[Operation],
        now: Duration,
        has_time: &dyn Fn() -> bool,
    ) -> Result<Document, OperationError> {
        handover::check_aborts(self, ops, now)?;
        let changed = renames::inherit_state(apply::apply(self, ops, now, has_time)?, self)
            .with_drains_since(self, now);
        renames::check_new_names(&changed, self)?;
        let changed = moved_keys::without_stale(changed, self);
        let changed = handover::without_obsolete(changed, self, now);
        let changed = handover::with_handovers_since(changed, self, ops, now);
        Damage::carry_over(self, changed.preserve_trial(self)?, ops)
    }

    /// Returns the document with the drain keys updated for every backend that differs from
    /// `before`: a new drain gets the start time `now` (since 1970), one that continues keeps its
    /// start time, and one that has ended loses its keys.
    #[must_use]
    pub fn with_drains_since(self, before: &Document, now: Duration) -> Document {
        drains::with_drains_since(self, before, now)
    }

    /// Returns the backends whose states differ from `before`, if nothing else does.
    #[must_use]
    pub fn changed_states(&self, before: &Document) -> Option<Vec<ObjectPath>> {
        drains::changed_states(self, before)
    }

    /// Returns every object that differs from `before`, sorted by path. Shared parts are skipped
    /// unread, so the time depends on the size of the difference.
    fn differences_from<'d>(
        &'d self,
        before: &'d Document,
    ) -> impl Iterator<Item = Difference<'d>> {
        let differences = before.entries.diff(&self.entries);
        differences.map(|difference| match difference {
            DiffItem::Add(path, now) => (path, None, Some(now)),
            DiffItem::Remove(path, before) => (path, Some(before), None),
            DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
        })
    }

    /// Returns what was added, changed or removed since `before`, and then what has only moved.
    pub fn changes_since<'d>(
        &'d self,
        before: &'d Document,
    ) -> impl Iterator<Item = ChangedObject<'d>> {
        let mut changes: Vec<_> = self
            .differences_from(before)
            .map(ChangedObject::from)
            .collect();
        changes.sort_by_cached_key(ChangedObject::is_only_moved);
        changes.into_iter()
    }

    #[must_use]
    pub fn history(&self) -> &ChangeHistory {
        &self.history
    }

    /// Returns the document with the history of `before`, and a record of the change that `ops`
    /// have made since.
    #[must_use]
    pub fn recorded(mut self, before: &Document, ops: &[Operation], stamp: ChangeStamp) -> Self {
        let before = holds::without_holds(before);
        self.history = history::with_record(&before, &holds::without_holds(&self), ops, stamp);
        self
    }

    /// Returns the objects that people have changed since `file` was read, apart from the states of
    /// backends.
    #[must_use]
    pub fn edited_since(&self, file: &Document) -> Vec<ObjectPath> {
        merge::edited_since(self, file)
    }

    /// Returns the paths of the objects that were added, changed or removed since `before`.
    pub fn changed_paths<'d>(
        &'d self,
        before: &'d Document,
    ) -> impl Iterator<Item = &'d ObjectPath> {
        self.differences_from(before).map(|(path, ..)| path)
    }

    /// Returns the objects that were added or changed since `before`, with their new values.
    pub fn changed_objects<'d>(
        &'d self,
        before: &'d Document,
    ) -> impl Iterator<Item = (&'d ObjectPath, &'d Section)> {
        let differences = self.differences_from(before);
        differences.filter_map(|(path, _, now)| Some((path, &now?.value)))
    }

    /// Returns the keys and named values that objects use and did not use in `before`, each with
    /// the first such object. The objects of a trial count too.
    #[must_use]
    pub fn new_terms_since(&self, before: &Document) -> BTreeMap<String, ObjectPath> {
        new_terms::find(self, before)
    }

    /// Adds and updates the objects in `file`. With `prune`, also removes the objects that are not
    /// in `file`.
    pub fn merge(&mut self, file: &Split, prune: bool) {
        merge::merge(self, file, prune)
    }

    /// Returns the document after a reload, in which `file` replaces the earlier file `before`. The
    /// states that operators have given to backends stay, such as maintenance, unless `file` has a
    /// new state for the backend. So do the entries that they have set in shard rules. Both follow
    /// a group that is renamed. A group that would have no ready backend keeps the replacements.
    #[must_use]
    pub fn reloaded(&self, before: &Document, file: &Split) -> Document {
        let mut next = merge::without_states(self);
        next.merge(file, true);
        let states = merge::states_since(self, before, &Renames::between(self, &next));
        let next =
            merge::with_replacements(next.with_states(&states), self, before, &file.document);
        self.pass_on_handovers(next, &file.document)
    }

    /// Returns the `file` of a new process with the same states as in [`Document::reloaded`].
    #[must_use]
    pub fn upgraded(&self, before: &Document, file: &Document) -> Document {
        let states = merge::states_since(self, before, &Renames::between(self, file));
        let next = merge::with_replacements(file.with_states(&states), self, before, file);
        self.pass_on_handovers(next, file)
    }

    /// Returns `next`, which was made from `file`, with the holds and handovers that still apply.
    fn pass_on_handovers(&self, next: Document, file: &Document) -> Document {
        let next = holds::restored(kept_entries::with_handovers(next, self, file), self);
        handover::without_obsolete(next, self, Duration::MAX)
    }

    /// Returns the shard rules of `file` that list more keys here, each with those keys.
    #[must_use]
    pub fn entries_missing_in(&self, file: &Document) -> Vec<(ObjectPath, Vec<String>)> {
        kept_entries::missing_in(self, file)
    }

    /// Describes what commands have added to the objects of `file`, or taken out of `allow`.
    #[must_use]
    pub fn additions_to(&self, file: &Document) -> Vec<String> {
        let file = unnamed::matched(file, self);
        let entries = self.entries.iter();
        entries
            .filter(|(_, entry)| !entry.marks.is_empty())
            .filter_map(|(path, entry)| Some(entry.describe_marks(path, file.value(path)?)))
            .flatten()
            .collect()
    }

    /// Reports whether a command has added to the `allow` of an object that differs from `before`.
    #[must_use]
    pub fn admits_by_command(&self, before: &Document) -> bool {
        let mut differences = self.differences_from(before);
        differences.any(|(_, _, now)| now.is_some_and(|now| now.marks.admits_clients()))
    }

    /// Returns the objects that `file` does not have, without the objects in them.
    #[must_use]
    pub fn missing_in(&self, file: &Document) -> Vec<ObjectPath> {
        merge::missing_in(self, file)
    }

    /// Returns the states that operators and external checks have given to backends since `file`
    /// was read, and the shard keys that commands and rebalancing have moved.
    #[must_use]
    pub fn states_since(&self, file: &Document) -> BackendStates {
        merge::states_since(self, file, &Renames::default())
    }

    /// Returns the document with these states. A backend keeps its own `state`, unless that is the
    /// one that an operator has replaced.
    #[must_use]
    pub fn with_states(&self, states: &BackendStates) -> Document {
        merge::with_states(self, states)
    }

    /// Reports whether this file has changed since it was applied, and merging it would change
    /// anything. What a document lacks of an applied file was changed on purpose later.
    #[must_use]
    pub fn lacks(&self, file: &Split) -> bool {
        if self.applied.contains(&file.document.content_hash()) {
            return false;
        }
        let mut merged = self.clone();
        merged.merge(file, false);
        apply::keep_acme_storage(&mut merged, self);
        // The hash leaves out which values are secrets.
        holds::restored(merged, self).content_hash_since(self, 0) != 0
    }

    /// Returns the objects that were changed since `file` was read and whose changes are lost when
    /// `next` replaces this document.
    #[must_use]
    pub fn undone_by(&self, next: &Document, file: &Document) -> Vec<ObjectPath> {
        merge::undone_by(self, next, file)
    }

    /// Returns the lines of this file whose values differ from `current`, for these keys: what the
    /// next reload would bring back.
    pub fn lines_that_differ(&self, current: &Document, keys: &[SetKey]) -> Vec<String> {
        file_places::lines_that_differ(self, current, keys)
    }

    /// Returns where the map of a shard rule leads this key: `{"group": "g"}` or
    /// `{"shard": "other"}`.
    #[must_use]
    pub fn map_entry(&self, rule: &ObjectPath, key: &str) -> Option<Section> {
        KeyMapping::current(self.entries.get(rule)?).get(key)
    }

    /// Returns an object; the settings and the defaults of sites exist even if they are empty.
    #[must_use]
    pub fn whole<'d>(&'d self, path: &'d ObjectPath) -> Option<Whole<'d>> {
        whole::whole(self, path)
    }

    /// Returns everything that weir has written for orders.
    #[must_use]
    pub fn acme_records(&self) -> AcmeRecords {
        acme_records::acme_records(self)
    }

    /// Adds the records of certificates that the document orders, or that weir has ordered by
    /// itself, and of the account. Values that the document already has stay.
    #[must_use]
    pub fn with_acme_records(self, records: &AcmeRecords) -> Document {
        acme_records::with_acme_records(self, records)
    }

    /// Returns the document for an export at `now` (since 1970): without the handovers that have
    /// ended. If it has shard rules, it states even the default seed, so that a store with another
    /// one rejects it.
    #[must_use]
    pub fn for_export(&self, now: Duration) -> Document {
        if self.family_entries(&Family::Shards).next().is_none() {
            return self.clone();
        }
        let document = handover::without_ended(holds::without_holds(self), now);
        if self.damage.is_closed(&ObjectPath::Settings) {
            return document;
        }
        document.or_hash_seed(0.into())
    }

    /// Returns the document with every secret hidden.
    #[must_use]
    pub fn without_secrets(&self) -> Document {
        let mut document = hiding::with_all_hidden(self);
        for (path, rule) in self.family_entries(&Family::Shards) {
            let mut rule = rule.clone();
            moved_keys::hide_secrets(&mut rule.value);
            document.insert(path.clone(), Arc::new(rule));
        }
        document
    }

    /// Returns the same writes as [`Document::records_since`], with secrets sealed. `nonce` must
    /// return a new value each time.
    #[must_use]
    pub fn sealed_records_since(
        &self,
        before: &Document,
        vault: &Vault,
        nonce: impl FnMut() -> [u8; NONCE_BYTES],
    ) -> Vec<(String, Option<Vec<u8>>)> {
        secrets::sealed_records_since(self, before, vault, nonce)
    }

    /// Returns the document with its sealed secrets opened.
    ///
    /// # Errors
    /// If a sealed secret cannot be opened with any key.
    pub fn opened(self, vault: &Vault) -> Result<Document, NotOpened> {
        self.opened_since(&Document::default(), vault)
    }

    /// Does the same as [`Document::opened`] for the objects that differ from `before`.
    ///
    /// # Errors
    /// As for [`Document::opened`].
    pub fn opened_since(self, before: &Document, vault: &Vault) -> Result<Document, NotOpened> {
        secrets::opened_since(self, before, vault)
    }
}

impl Entry {
    /// Creates an entry without maps: for a shard rule, see [`Entry::at`].
    fn new(order: u32, value: Section) -> Entry {
        Entry {
            order,
            value,
            maps: Vec::new(),
            secrets: SecretSet::default(),
            marks: CommandMarks::default(),
        }
    }

    /// Creates the entry of any object. If that is a shard rule, each map in `value` is a list, or
    /// the fingerprint of one of the `known` maps.
    fn at<'m>(
        path: &ObjectPath,
        order: u32,
        value: Section,
        known: impl IntoIterator<Item = &'m SharedMap>,
    ) -> Entry {
        match path {
            ObjectPath::Shard(_) => Entry::rule(order, value, known),
            _ => Entry::new(order, value),
        }
    }

    fn rule<'m>(
        order: u32,
        mut value: Section,
        known: impl IntoIterator<Item = &'m SharedMap>,
    ) -> Entry {
        let known: Vec<&SharedMap> = known.into_iter().collect();
        let mut maps = Vec::from_iter(take_map(&mut value, &known, None));
        if let Some(Value::Object(handover)) = value.get_mut(HANDOVER_KEY) {
            let previous = take_map(handover, &known, maps.first());
            maps.extend(previous);
        }
        Entry {
            maps,
            ..Entry::new(order, value)
        }
    }

    /// Returns the map whose fingerprint is in a section: the value of the rule, or its handover.
    fn map_in(&self, section: &Section) -> Option<&SharedMap> {
        with_fingerprint(&self.maps, section.get(MAP_KEY)?)
    }

    fn map(&self) -> Option<&SharedMap> {
        self.map_in(&self.value)
    }

    fn handover_map(&self) -> Option<&SharedMap> {
        self.map_in(self.value.get(HANDOVER_KEY)?.as_object()?)
    }

    /// Returns the value as it is in a file, with all entries of its maps.
    fn whole_value(&self) -> Cow<'_, Section> {
        if self.maps.is_empty() {
            return Cow::Borrowed(&self.value);
        }
        let map = self.map().map(SharedMap::to_list);
        let previous = self.handover_map().map(SharedMap::to_list);
        Cow::Owned(self.with_lists(map, previous))
    }

    /// Returns the value with these lists in place of its map and that of its handover.
    fn with_lists(&self, map: Option<Value>, previous: Option<Value>) -> Section {
        let mut value = self.value.clone();
        value.extend(map.map(|map| (MAP_KEY.to_owned(), map)));
        if let Some(Value::Object(handover)) = value.get_mut(HANDOVER_KEY) {
            handover.extend(previous.map(|previous| (MAP_KEY.to_owned(), previous)));
        }
        value
    }

    fn empty() -> Entry {
        Entry::new(0, Section::new())
    }

    fn moved_to(&self, order: u32) -> Entry {
        Entry {
            order,
            ..self.clone()
        }
    }

    /// Reports whether this is a certificate that weir orders because a site has its host. No file
    /// has it, so it stays when a file replaces all other objects.
    fn is_automatic(&self) -> bool {
        self.value
            .get(acme_records::AUTOMATIC)
            .is_some_and(|automatic| automatic == true)
    }

    /// Returns the record for a store.
    fn stored_record(&self) -> Vec<u8> {
        let mut record = serde_json::json!({"order": self.order, "value": self.value});
        if !self.secrets.is_empty() {
            record["secrets"] = hiding::secret_pointers(self).into();
        }
        if !self.marks.is_empty() {
            record["marks"] = serde_json::json!(self.marks);
        }
        record.to_string().into_bytes()
    }

    /// Returns the record that is hashed. Keys are sorted, so equal entries have equal records.
    fn record(&self) -> Vec<u8> {
        let record = serde_json::json!({"order": self.order, "value": self.value});
        record.to_string().into_bytes()
    }

    fn hash(&self, path: &ObjectPath) -> u64 {
        xxh3_64_with_seed(&self.record(), xxh3_64(path.to_string().as_bytes()))
    }

    fn read(record: &[u8]) -> Option<Entry> {
        let mut record: Section = serde_json::from_slice(record).ok()?;
        let order = u32::try_from(record.get("order")?.as_u64()?).ok()?;
        let value = record.remove("value")?;
        let pointers = record.get("secrets").and_then(Value::as_array);
        let secrets = hiding::secrets_at(&value, pointers.map_or(&[], Vec::as_slice));
        let marks = record.remove("marks").map(serde_json::from_value);
        match value {
            Value::Object(value) => Some(Entry {
                secrets,
                marks: marks.and_then(Result::ok).unwrap_or_default(),
                ..Entry::new(order, value)
            }),
            _ => None,
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.order, hiding::shown_value(self))
    }
}

/// Returns the address or the SRV name of a backend, as it is written.
fn backend_address(backend: &Section) -> Option<&Value> {
    backend.get("address").or_else(|| backend.get("srv"))
}

/// Returns the key under which a section lists the objects in it, and the family of those objects.
fn child_list(path: &ObjectPath) -> Option<(&'static str, Family)> {
    match path {
        ObjectPath::Group(name) => Some(("backend", Family::Backends(Arc::clone(name)))),
        ObjectPath::Site(name) => Some(("route", Family::Routes(Arc::clone(name)))),
        ObjectPath::Backend { .. }
        | ObjectPath::Certificate(_)
        | ObjectPath::Listener(_)
        | ObjectPath::Network(_)
        | ObjectPath::Route { .. }
        | ObjectPath::Settings
        | ObjectPath::Shard(_) => None,
    }
}
