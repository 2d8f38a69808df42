//! A store in memory, which is lost with its process: without `[store]` the next start uses the
//! configuration file again.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{Content, Revision, Store, StoreError, StoreFuture, Write};

/// A store that keeps its records in memory.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    content: Arc<Mutex<Content>>,
}

impl MemoryStore {
    /// Creates an empty store whose first commit makes the revision after `revision`.
    #[must_use]
    pub fn after(revision: Revision) -> MemoryStore {
        let content = Content {
            revision,
            ..Content::default()
        };
        MemoryStore {
            content: Arc::new(Mutex::new(content)),
        }
    }
}

impl Store for MemoryStore {
    fn load(&self) -> StoreFuture<Content> {
        let shared = self.content.lock();
        let content = shared.clone();
        Box::pin(async { Ok(content) })
    }

    fn commit(&self, expected: Revision, writes: Vec<Write>) -> StoreFuture<Revision> {
        let shared = Arc::clone(&self.content);
        Box::pin(async move {
            let mut content = shared.lock();
            let now = content.revision;
            if now != expected {
                return Err(StoreError::Conflict { now });
            }
            for (key, record) in writes {
                match record {
                    Some(record) => content.records.insert(key, record),
                    None => content.records.remove(&key),
                };
            }
            content.revision = Revision(now.0 + 1);
            Ok(content.revision)
        })
    }
}
