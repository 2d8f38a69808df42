//! A store in memory that several nodes of one process share; each is notified of the others'
//! changes. It replaces etcd in demonstrations and tests, without a server.

use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::watch;
use weir_telemetry::stats::StoreStats;

use super::{
    Following, MemoryStore, Reachability, Revision, Store, StoreError, StoreFeed, StoreFuture,
    Write,
};

/// A shared store; clones share it.
#[derive(Clone, Default)]
pub struct SharedMemoryStore {
    memory: MemoryStore,
    feed: watch::Sender<StoreFeed>,
}

impl SharedMemoryStore {
    /// Sends the newest state to followers; returns its revision.
    async fn announce(&self) -> Result<Revision, StoreError> {
        let content = Arc::new(self.memory.load().await?);
        let revision = content.revision;
        // If two calls arrive here at once, the newer content counts.
        self.feed.send_if_modified(|feed| {
            let newer = feed.content.revision < revision;
            if newer {
                feed.content = content;
                feed.sight = Reachability::Current;
            }
            newer
        });
        Ok(revision)
    }
}

impl Store for SharedMemoryStore {
    fn load(&self) -> StoreFuture<super::Content> {
        self.memory.load()
    }

    fn commit(&self, expected: Revision, writes: Vec<Write>) -> StoreFuture<Revision> {
        let shared = self.clone();
        Box::pin(async move {
            let revision = shared.memory.commit(expected, writes).await?;
            shared.announce().await?;
            Ok(revision)
        })
    }

    fn newest(&self) -> StoreFuture<Revision> {
        let shared = self.clone();
        Box::pin(async move { shared.announce().await })
    }

    fn follow(&self) -> Option<Following> {
        let stats = Arc::new(StoreStats::default());
        stats.verified(SystemTime::now());
        Some(Following {
            feed: self.feed.subscribe(),
            stats,
            unserved: Arc::default(),
            faults: Arc::default(),
            served: Arc::default(),
        })
    }
}
