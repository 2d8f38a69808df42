//! What can be done with a document, in one list. The rules of each operation are in its module.

use std::time::Duration;

use imbl::ordmap::DiffItem;

use weir_config::HIDDEN;

use super::difference::{Difference, ObjectChange};
use super::secrets::NONCE_BYTES;
use super::{
    AcmeRecords, BackendStates, Document, NotOpened, ObjectPath, Operation, OperationError,
    Section, SetKey, Split, Vault, Whole, acme_records, apply, drains, file_places, handover,
    map_entries, merge, secrets, whole,
};

impl Document {
    /// Returns the document after these changes, applied in order.
    ///
    /// # Errors
    /// If a change cannot be applied: the error of the first such change. Then no change is
    /// applied.
    pub fn apply(&self, ops: &[Operation]) -> Result<Document, OperationError> {
        apply::apply(self, ops)
    }

    /// Returns the document after `ops` at `now` (since 1970), with drains and handovers recorded.
    ///
    /// # Errors
    /// If an operation cannot be applied, as in [`Document::apply`].
    pub fn changed(&self, ops: &[Operation], now: Duration) -> Result<Document, OperationError> {
        let changed = self.apply(ops)?.with_drains_since(self, now);
        Ok(handover::with_handovers_since(changed, self, now))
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
    pub(super) fn differences_from<'d>(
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

    /// Returns what was added, changed or removed since `before`.
    pub fn changes_since<'d>(
        &'d self,
        before: &'d Document,
    ) -> impl Iterator<Item = ObjectChange<'d>> {
        self.differences_from(before).map(ObjectChange)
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

    /// Adds and updates the objects in `file`. With `prune`, also removes the objects that are not
    /// in `file`.
    pub fn merge(&mut self, file: &Split, prune: bool) {
        merge::merge(self, file, prune)
    }

    /// Returns the document after a reload, in which `file` replaces the earlier file `before`. The
    /// states that operators have given to backends stay, such as maintenance, unless `file` has a
    /// new state for the backend.
    #[must_use]
    pub fn reloaded(&self, before: &Document, file: &Split) -> Document {
        let mut next = merge::without_states(self);
        next.merge(file, true);
        next.with_states(&self.states_since(before))
    }

    /// Returns the objects that `file` does not have, without the objects in them.
    #[must_use]
    pub fn missing_in(&self, file: &Document) -> Vec<ObjectPath> {
        merge::missing_in(self, file)
    }

    /// Returns the states that operators and external checks have given to backends since `file`
    /// was read.
    #[must_use]
    pub fn states_since(&self, file: &Document) -> BackendStates {
        merge::states_since(self, file)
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
        merged.differences_from(self).next().is_some()
    }

    /// Returns the objects that were changed since `file` was read and whose changes are lost when
    /// `next` replaces this document.
    #[must_use]
    pub fn undone_by(&self, next: &Document, file: &Document) -> Vec<ObjectPath> {
        merge::undone_by(self, next, file)
    }

    /// Returns the lines of this file whose values differ from `present`, for these keys: what the
    /// next reload would bring back.
    pub fn lines_that_differ(&self, present: &Document, keys: &[SetKey]) -> Vec<String> {
        file_places::lines_that_differ(self, present, keys)
    }

    /// Returns where the map of a shard rule leads this key: `{"group": "g"}` or
    /// `{"shard": "other"}`.
    #[must_use]
    pub fn map_entry(&self, rule: &ObjectPath, key: &str) -> Option<Section> {
        map_entries::map_entry(self, rule, key)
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

    /// Returns the document with every secret hidden.
    #[must_use]
    pub fn without_secrets(&self) -> Document {
        secrets::with_each_secret(self, |_, _| Some(HIDDEN.to_owned()))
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
