//! The traffic of the last minutes: the busiest clients and paths, and the errors of each listener
//! and site.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};
use weir_control::tables::metadata::TableMetadata;
use weir_link::connection_dump::Inquiry;
use weir_telemetry::top::{SketchSummary, TopHistory, TopKind};

use crate::ApiContext;
use crate::inquiries::WorkerReplies;
use crate::site_selection::{SiteFilter, select};

/// Longest time between two collections; a request to the API causes one, too.
const EVERY: Duration = Duration::from_secs(5);

/// Number of samples that are kept: a minute.
const SAMPLES_MAX: usize = 12;

/// Number of samples without a new error after which errors count as over.
const LATEST_SAMPLES: usize = 3;

/// The responses of a listener or site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResponseCounts {
    pub(crate) all: u64,
    /// Those with a status of 500 or above.
    pub(crate) failed: u64,
}

/// The responses of a listener or site in the last minute.
pub(crate) struct RecentResponses {
    pub(crate) name: Arc<str>,
    pub(crate) counts: ResponseCounts,
    /// The time that `counts` covers, if it begins after the first errors of the last minute.
    pub(crate) shorter_span: Option<Duration>,
    /// False if the errors are over.
    pub(crate) is_failing_now: bool,
}

type CountsByName = BTreeMap<Arc<str>, ResponseCounts>;

pub(crate) struct RecentTraffic {
    started: Instant,
    top: Mutex<TopHistory>,
    /// The oldest first.
    samples: Mutex<VecDeque<TotalsSample>>,
    /// The workers that did not reply to the last collection.
    silent_workers: Mutex<Vec<usize>>,
}

/// The totals at one time.
struct TotalsSample {
    listeners: CountsByName,
    /// Only sites that have had errors, and only if some listener has had one in the last minute.
    sites: CountsByName,
}

impl ResponseCounts {
    fn since(self, before: ResponseCounts) -> ResponseCounts {
        ResponseCounts {
            all: self.all.saturating_sub(before.all),
            failed: self.failed.saturating_sub(before.failed),
        }
    }
}

impl RecentTraffic {
    pub(crate) fn new() -> RecentTraffic {
        RecentTraffic {
            started: Instant::now(),
            top: Mutex::new(TopHistory::new(random_seed(), Duration::ZERO)),
            samples: Mutex::default(),
            silent_workers: Mutex::default(),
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

    pub(crate) fn silent_workers(&self) -> Vec<usize> {
        locked(&self.silent_workers).clone()
    }

    /// Returns the responses of sites with errors, from their first sample of the last minute to
    /// the newest.
    pub(crate) fn site_responses(&self) -> Vec<RecentResponses> {
        let samples = locked(&self.samples);
        let newest = samples.back().into_iter().flat_map(|sample| &sample.sites);
        let each = newest.map(|(name, now)| {
            let earlier = samples.iter().filter_map(|sample| sample.sites.get(name));
            let earlier = Vec::from_iter(earlier.copied());
            let span = EVERY * (earlier.len() as u32).saturating_sub(1);
            RecentResponses {
                shorter_span: (earlier.len() < samples.len()).then_some(span),
                ..RecentResponses::between(name, &earlier, *now)
            }
        });
        each.collect()
    }
}

impl RecentResponses {
    /// Returns the growth from the first of the `earlier` totals to those of `now`.
    pub(crate) fn between(
        name: &Arc<str>,
        earlier: &[ResponseCounts],
        now: ResponseCounts,
    ) -> Self {
        let latest = &earlier[earlier.len().saturating_sub(LATEST_SAMPLES)..];
        let counts = now.since(earlier.first().copied().unwrap_or_default());
        let latest = now.since(latest.first().copied().unwrap_or_default());
        RecentResponses {
            name: Arc::clone(name),
            counts,
            shorter_span: None,
            is_failing_now: latest.failed > 0,
        }
    }
}

/// Collects counts and samples until the task is aborted.
pub(crate) async fn follow(sources: Arc<ApiContext>) {
    loop {
        sample(&sources);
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
        *locked(&recent.silent_workers) = replies.silent();
        locked(&recent.top).add(replies.0.iter().flatten(), recent.started.elapsed());
    });
    let _ = task.await;
}

/// Returns the responses of each listener in the last minute.
pub(crate) fn listener_responses(sources: &ApiContext) -> Vec<RecentResponses> {
    let samples = locked(&sources.recent.samples);
    let each = listener_counts(sources).into_iter().map(|(name, now)| {
        let earlier = samples
            .iter()
            .map(|sample| sample.listeners.get(&name).copied().unwrap_or_default());
        RecentResponses::between(&name, &Vec::from_iter(earlier), now)
    });
    each.collect()
}

fn sample(sources: &ApiContext) {
    // Counting by site visits every route and backend, which a node without errors is spared.
    let responses = listener_responses(sources);
    let has_errors = responses.iter().any(|recent| recent.counts.failed > 0);
    let view = if has_errors {
        sources.node.view.load_full()
    } else {
        None
    };
    let mut sites = view.map(|view| site_counts(&view)).unwrap_or_default();
    // The errors of an only site are those of its listeners.
    let has_several = sites.len() > 1;
    sites.retain(|(_, counts)| has_several && counts.failed > 0);
    let sample = TotalsSample {
        listeners: listener_counts(sources),
        sites: sites.into_iter().collect(),
    };
    let mut samples = locked(&sources.recent.samples);
    if samples.len() > SAMPLES_MAX {
        samples.pop_front();
    }
    samples.push_back(sample);
}

fn listener_counts(sources: &ApiContext) -> CountsByName {
    let view = sources.node.view.load();
    let listeners = view.iter().flat_map(|view| view.listeners());
    let mut by_name = CountsByName::new();
    // A listener has an entry for each of its addresses.
    for entry in listeners.filter(|entry| entry.live) {
        let counts = by_name.entry(Arc::clone(&entry.name)).or_default();
        counts.all += entry.stats.sum(|worker| worker.requests.total());
        counts.failed += entry.stats.sum(|worker| worker.requests.failed());
    }
    by_name
}

fn random_seed() -> u64 {
    RandomState::new().hash_one(0)
}

pub(crate) fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock()
}

/// Returns the name of each site, with the number of its responses and of its 5xx responses.
fn site_counts(view: &TableMetadata) -> Vec<(Arc<str>, ResponseCounts)> {
    let all = select(view, &SiteFilter::Containing(String::new()));
    let counts = all.iter().map(|site| {
        let counts = ResponseCounts {
            all: site.requests,
            failed: site.failures,
        };
        (Arc::clone(&site.config.name), counts)
    });
    counts.collect()
}
