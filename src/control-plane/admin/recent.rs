//! The traffic of the last minutes: the busiest clients and paths, and the share of errors of each
//! listener.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weir_link::connection_dump::Inquiry;
use weir_telemetry::top::{SketchSummary, TopHistory, TopKind};

use crate::ApiContext;
use crate::inquiries::WorkerReplies;

/// Longest time between two collections; a request to the API causes one, too.
const EVERY: Duration = Duration::from_secs(5);

/// Number of samples of the listeners that are kept: a minute.
const SAMPLES_MAX: usize = 12;

/// The share of 5xx above which a listener needs attention, as in the alert `WeirErrors`.
const ERROR_PERCENT_MAX: u64 = 2;

/// Fewer errors in a minute are not reported, whatever their share is.
const ERRORS_MIN: u64 = 5;

/// The number of all responses of each listener, and of those with a status of 500 or above.
type ListenerCounts = BTreeMap<Arc<str>, [u64; 2]>;

pub(crate) struct RecentTraffic {
    started: Instant,
    top: Mutex<TopHistory>,
    /// The oldest first.
    samples: Mutex<VecDeque<ListenerCounts>>,
}

impl RecentTraffic {
    pub(crate) fn new() -> RecentTraffic {
        RecentTraffic {
            started: Instant::now(),
            top: Mutex::new(TopHistory::new(random_seed(), Duration::ZERO)),
            samples: Mutex::default(),
        }
    }

    pub(crate) fn summary(&self, kind: TopKind, minutes: usize) -> SketchSummary {
        locked(&self.top).summary(kind, minutes)
    }

    /// Returns the length of the time that a summary covers.
    pub(crate) fn span(&self, minutes: usize) -> Duration {
        let since = locked(&self.top).since(minutes);
        self.started.elapsed().saturating_sub(since)
    }
}

/// Collects counts and samples until the task is aborted.
pub(crate) async fn follow(sources: Arc<ApiContext>) {
    loop {
        sample_listeners(&sources);
        collect(&sources).await;
        sleep(EVERY).await;
    }
}

/// Adds what the workers have counted until now to the history.
pub(crate) async fn collect(sources: &Arc<ApiContext>) {
    let sources = Arc::clone(sources);
    // A task of its own, because the counts would be lost with a request whose client has left.
    let task = tokio::spawn(async move {
        let replies =
            WorkerReplies::to(&sources, |reply| Inquiry::Counts(random_seed(), reply)).await;
        let recent = &sources.recent;
        locked(&recent.top).add(replies.0.iter().flatten(), recent.started.elapsed());
    });
    let _ = task.await;
}

fn sample_listeners(sources: &ApiContext) {
    let mut samples = locked(&sources.recent.samples);
    if samples.len() > SAMPLES_MAX {
        samples.pop_front();
    }
    samples.push_back(listener_counts(sources));
}

fn listener_counts(sources: &ApiContext) -> ListenerCounts {
    let view = sources.node.view.load();
    let listeners = view.iter().flat_map(|view| view.listeners());
    let counts = listeners.filter(|entry| entry.live).map(|entry| {
        let all = entry.stats.sum(|worker| worker.requests.total());
        let failed = entry.stats.sum(|worker| worker.requests.failed());
        (Arc::clone(&entry.name), [all, failed])
    });
    counts.collect()
}

/// Returns a sentence for each listener with a high share of errors in the last minute.
pub(crate) fn failing_listeners(sources: &ApiContext) -> Vec<String> {
    let samples = locked(&sources.recent.samples);
    let before = samples.front().cloned().unwrap_or_default();
    error_texts(&listener_counts(sources), &before)
}

fn error_texts(now: &ListenerCounts, before: &ListenerCounts) -> Vec<String> {
    let texts = now.iter().filter_map(|(name, now)| {
        let before = before.get(name).copied().unwrap_or_default();
        let [all, failed] = [0, 1].map(|at| now[at].saturating_sub(before[at]));
        (failed >= ERRORS_MIN && 100 * failed > ERROR_PERCENT_MAX * all).then(|| {
            let percent = 100.0 * failed as f64 / all.max(failed) as f64;
            format!(
                "listener {name}: {percent:.1} % of the responses in the last minute are 5xx \
                 ({failed} of {all})"
            )
        })
    });
    texts.collect()
}

fn random_seed() -> u64 {
    RandomState::new().hash_one(0)
}

fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_needs_attention_above_two_percent_of_errors_since_the_oldest_sample() {
        let before = ListenerCounts::from([("web".into(), [1000, 900])]);
        let texts = |all, failed| error_texts(&[("web".into(), [all, failed])].into(), &before);
        assert!(texts(2000, 920).is_empty());
        assert!(texts(1004, 904).is_empty(), "too few to tell");
        assert_eq!(
            texts(2000, 921),
            ["listener web: 2.1 % of the responses in the last minute are 5xx (21 of 1000)"]
        );
    }
}
