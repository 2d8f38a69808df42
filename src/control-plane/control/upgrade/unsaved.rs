//! The changes that a process without a store has made to the objects of its file. An upgrade that
//! adds a store saves them there.

use std::fmt;

use serde::{Deserialize, Serialize};
use weir_document::{Document, Split};

use crate::changes::listed;
use crate::changes::request::Snapshot;

/// The difference between a configuration file and what a process serves.
#[derive(Serialize, Deserialize)]
pub struct UnsavedChanges {
    file_hash: u64,
    /// Keys and records, with secrets; `None` removes the object.
    writes: Vec<(String, Option<String>)>,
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
        let writes = document
            .records_since(file)
            .into_iter()
            .map(|(key, record)| {
                let text = record.map(|record| String::from_utf8_lossy(&record).into_owned());
                (key, text)
            });
        Some(UnsavedChanges {
            file_hash: file_hash(file),
            writes: writes.collect(),
            objects: listed(document.undone_by(&reloaded, file)),
        })
    }

    /// Returns the file with these changes, or `None` if they were made to another file.
    pub(crate) fn apply_to(&self, file: &Document) -> Option<Document> {
        if file_hash(file) != self.file_hash {
            return None;
        }
        let writes = self.writes.iter();
        let records = writes.map(|(key, text)| (&**key, text.as_ref().map(String::as_bytes)));
        file.with_records(records).ok()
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
