//! The changes that a process without a store has made to the objects of its file. An upgrade that
//! adds a store saves them there, and any other keeps what a reload would keep.

use std::fmt;

use serde::{Deserialize, Serialize};
use weir_document::{Document, Split};

use crate::changes::listed;
use crate::changes::request::Snapshot;

/// Keys and records, with secrets; `None` removes the object.
type HandedRecords = Vec<(String, Option<String>)>;

/// The difference between a configuration file and what a process serves.
#[derive(Serialize, Deserialize)]
pub struct UnsavedChanges {
    file_hash: u64,
    /// The objects of the file; empty if there are no changes and no stateful rules.
    file: HandedRecords,
    writes: HandedRecords,
    /// The objects whose changes a reload would undo, as a list for the log.
    objects: Option<String>,
}

impl UnsavedChanges {
    /// Returns `None` if the process has a store.
    pub(crate) fn new(snapshot: &Snapshot) -> Option<UnsavedChanges> {
        if snapshot.store_path.is_some() {
            return None;
        }
        let Snapshot { document, file, .. } = snapshot;
        let split = Split {
            process: snapshot.process.clone(),
            document: file.clone(),
        };
        let reloaded = document.reloaded(file, &split);
        let writes = records_since(document, file);
        Some(UnsavedChanges {
            file_hash: file_hash(file),
            file: if writes.is_empty() && !document.has_stateful_rules() {
                HandedRecords::new()
            } else {
                records_since(file, &Document::default())
            },
            writes,
            objects: listed(document.undone_by(&reloaded, file)),
        })
    }

    /// Returns the file with these changes, or `None` if they were made to another file.
    pub(crate) fn apply_to(&self, file: &Document) -> Option<Document> {
        if file_hash(file) != self.file_hash {
            return None;
        }
        with_records(file, &self.writes)
    }

    /// Returns a file, which may have been edited, with the changes that a reload would keep.
    pub(crate) fn keep_in(&self, file: &Document) -> Option<Document> {
        let previous = with_records(&Document::default(), &self.file)?;
        Some(with_records(&previous, &self.writes)?.upgraded(&previous, file))
    }

    /// Returns what the old process serves, if it has sent its file or that equals `file`.
    pub(crate) fn served(&self, file: &Document) -> Option<Document> {
        if self.file.is_empty() {
            return self.apply_to(file);
        }
        with_records(
            &with_records(&Document::default(), &self.file)?,
            &self.writes,
        )
    }

    pub(crate) fn warn_of_loss(&self) {
        if let Some(objects) = &self.objects {
            tracing::warn!(
                "the upgrade undoes changes made with weir ctl or the API to {objects}; with \
                 [store] such changes are kept"
            );
        }
    }
}

impl fmt::Debug for UnsavedChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnsavedChanges").finish_non_exhaustive()
    }
}

/// Returns a hash that stays the same if the operator writes the default seed into the file.
fn file_hash(file: &Document) -> u64 {
    file.clone().or_hash_seed(0.into()).content_hash()
}

pub(crate) fn records_since(document: &Document, before: &Document) -> HandedRecords {
    let records = document.records_since(before).into_iter();
    records
        .map(|(key, record)| {
            let text = record.map(|record| String::from_utf8_lossy(&record).into_owned());
            (key, text)
        })
        .collect()
}

fn with_records(document: &Document, records: &HandedRecords) -> Option<Document> {
    let writes = records
        .iter()
        .map(|(key, text)| (&**key, text.as_ref().map(String::as_bytes)));
    document.with_records(writes).ok()
}
