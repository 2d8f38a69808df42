//! The busiest clients and paths of the last minutes.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_link::connection_dump::Inquiry;
use weir_runtime::task::spawn;
use weir_telemetry::top::{SketchSummary, TopHistory, TopKind};

use crate::ApiContext;
use crate::inquiries::WorkerReplies;

/// Longest time between two collections; a request to the API causes one, too.
const EVERY: Duration = Duration::from_secs(5);

pub(crate) struct RecentTraffic {
    started: Instant,
    top: Mutex<TopHistory>,
    /// The workers that did not reply to the last collection.
    silent_workers: Mutex<Vec<usize>>,
}

impl RecentTraffic {
    pub(crate) fn new() -> RecentTraffic {
        RecentTraffic {
            started: Instant::now(),
            top: Mutex::new(TopHistory::new(random_seed(), Duration::ZERO)),
            silent_workers: Mutex::default(),
        }
    }

    pub(crate) fn summary(&self, kind: TopKind, minutes: usize) -> SketchSummary {
        self.top.lock().summary(kind, minutes)
    }

    /// Returns the length of the time that a summary covers.
    pub(crate) fn span(&self, minutes: usize) -> Duration {
        let since = self.top.lock().since(minutes);
        self.started.elapsed().saturating_sub(since)
    }

    pub(crate) fn silent_workers(&self) -> Vec<usize> {
        self.silent_workers.lock().clone()
    }
}

/// Collects counts until the task is aborted.
pub(crate) async fn follow(sources: Arc<ApiContext>) {
    loop {
        collect(&sources).await;
        sleep(EVERY).await;
    }
}

/// Adds what the workers have counted until now to the history.
pub(crate) async fn collect(sources: &Arc<ApiContext>) {
    let sources = Arc::clone(sources);
    // A task of its own, because the counts would be lost with a request whose client has left.
    let task = spawn(async move {
        let replies =
            WorkerReplies::to(&sources, |reply| Inquiry::Counts(random_seed(), reply)).await;
        let recent = &sources.recent;
        *recent.silent_workers.lock() = replies.silent();
        recent
            .top
            .lock()
            .add(replies.0.iter().flatten(), recent.started.elapsed());
    });
    let _ = task.await;
}

fn random_seed() -> u64 {
    RandomState::new().hash_one(0)
}
