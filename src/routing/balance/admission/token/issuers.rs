//! The current keys of each issuer, and when they are fetched.
//!
//! Keys live beside the routing table, like health: the control thread replaces them, and workers
//! read them without a lock. Only a token that they reject takes one, to ask for a fetch.
//!
//! Such a token waits for a fetch that begins after it has arrived, because 401 tells a client to
//! discard its token. Forged tokens can therefore delay a new key by one pause, but no longer.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use weir_config::{HttpUrl, JwtAuth};

use super::KeySet;

/// The time after which keys are fetched again, so that a withdrawn one ceases to count.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// The time after which a fetch that has failed is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The shortest pause between two fetches. It applies while keys are missing.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// Wakes the task that fetches keys.
type WakeFetcher = Arc<dyn Fn() + Send + Sync>;

/// The keys that the tables of a node use. Sections with the same source share them.
#[derive(Default)]
pub struct Issuers {
    known: Mutex<BTreeMap<KeySetSource, Weak<IssuerKeys>>>,
    /// The sets that the previous process had fetched.
    inherited: Mutex<BTreeMap<String, FetchedKeys>>,
    wake: Option<WakeFetcher>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum KeySetSource {
    Configured(Arc<str>),
    Fetched(KeyLocation),
}

/// The place from which keys are fetched.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyLocation {
    pub url: HttpUrl,
    /// If set, `url` has the metadata of this issuer, which contains the URL of the keys.
    pub discovered_issuer: Option<Arc<str>>,
    pub ca_file: Option<PathBuf>,
}

/// The current keys of one issuer.
pub struct IssuerKeys {
    current: ArcSwap<KeySet>,
    schedule: Mutex<FetchSchedule>,
    /// `None` if the keys are not fetched.
    wake: Option<WakeFetcher>,
}

/// A set of keys as its issuer has published it.
pub struct FetchedKeys {
    pub text: String,
    /// When it was fetched, in microseconds since 1970; `None` if that is not known.
    pub at_micros: Option<u64>,
}

/// The state of the keys from one URL.
pub struct KeysReport {
    pub url: String,
    /// The number of usable keys.
    pub count: usize,
    /// The time since they were fetched, or else since the first attempt.
    pub age: Duration,
    /// Why the last fetch has failed.
    pub failure: Option<String>,
}

/// The fetch that a token waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct AwaitedFetch {
    number: u64,
    /// False if it began before the token arrived, so that it may miss the token's key.
    pub is_fresh: bool,
}

/// Its times are in microseconds since 1970.
#[derive(Default)]
struct FetchSchedule {
    phase: FetchPhase,
    /// The number of fetches that have ended, and when the last one did.
    ended: u64,
    ended_micros: u64,
    fetched_micros: Option<u64>,
    failure: Option<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum FetchPhase {
    #[default]
    Wanted,
    Running,
    Idle,
}

impl Issuers {
    /// Creates issuers whose keys are fetched. `wake` is called when a fetch is needed at once, and
    /// `inherited` is from [`Issuers::fetched_sets`] of the previous process.
    pub fn new(
        inherited: BTreeMap<String, FetchedKeys>,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Issuers {
        Issuers {
            known: Mutex::default(),
            inherited: Mutex::new(inherited),
            wake: Some(Arc::new(wake)),
        }
    }

    /// Returns the issuers whose keys are fetched, and forgets those that no table uses.
    pub fn fetched(&self) -> Vec<(KeyLocation, Arc<IssuerKeys>)> {
        let mut known = self.known.lock();
        known.retain(|_, keys| keys.strong_count() > 0);
        let fetched = known.iter().filter_map(|(source, keys)| match source {
            KeySetSource::Configured(_) => None,
            KeySetSource::Fetched(location) => Some((location.clone(), keys.upgrade()?)),
        });
        fetched.collect()
    }

    /// Returns the keys that were fetched, for the next process.
    pub fn fetched_sets(&self) -> BTreeMap<String, FetchedKeys> {
        let sets = self.fetched().into_iter().map(|(location, keys)| {
            let set = FetchedKeys {
                text: keys.current().text().to_owned(),
                at_micros: keys.schedule.lock().fetched_micros,
            };
            (location.url.expose(), set)
        });
        sets.collect()
    }

    /// Returns the state of the keys that are fetched, ordered by their URLs.
    pub fn reports(&self, unix_micros: u64) -> Vec<KeysReport> {
        let mut reports = Vec::new();
        for (location, keys) in self.fetched() {
            let schedule = keys.schedule.lock();
            let since = schedule.fetched_micros.unwrap_or(unix_micros);
            reports.push(KeysReport {
                url: location.url.to_string(),
                count: keys.current().len(),
                age: Duration::from_micros(unix_micros.saturating_sub(since)),
                failure: schedule.failure.clone(),
            });
        }
        // Sections may fetch one URL in different ways. The worst result counts.
        reports.sort_by_key(|report| (report.url.clone(), report.failure.is_none(), report.count));
        reports.dedup_by(|next, first| next.url == first.url);
        reports
    }

    /// Drops the keys of the previous process, after the first table has taken those that it needs.
    pub fn forget_inherited(&self) {
        self.inherited.lock().clear();
    }

    pub(super) fn keys_for(&self, config: &JwtAuth) -> Arc<IssuerKeys> {
        let source = KeySetSource::new(config);
        let mut known = self.known.lock();
        if let Some(keys) = known.get(&source).and_then(Weak::upgrade) {
            return keys;
        }
        let mut schedule = FetchSchedule::default();
        let (set, wake) = match &source {
            KeySetSource::Configured(text) => (KeySet::parse(text), None),
            KeySetSource::Fetched(location) => {
                let inherited = self.inherited.lock();
                let set = inherited.get(&location.url.expose());
                schedule.fetched_micros = set.and_then(|set| set.at_micros);
                (
                    set.and_then(|set| KeySet::parse_published(&set.text)),
                    self.wake.clone(),
                )
            }
        };
        let keys = Arc::new(IssuerKeys {
            current: ArcSwap::from_pointee(set.unwrap_or_default()),
            schedule: Mutex::new(schedule),
            wake,
        });
        known.insert(source, Arc::downgrade(&keys));
        if let Some(wake) = &self.wake {
            wake();
        }
        keys
    }
}

impl KeySetSource {
    fn new(config: &JwtAuth) -> KeySetSource {
        if let Some(text) = &config.key_set {
            return KeySetSource::Configured(Arc::clone(&text.0));
        }
        let url = config.keys_url.clone();
        KeySetSource::Fetched(KeyLocation {
            discovered_issuer: url.is_none().then(|| Arc::clone(&config.issuer)),
            url: url.or_else(|| config.discovery_url()).unwrap_or_default(),
            ca_file: config.ca_file.clone(),
        })
    }
}

impl IssuerKeys {
    pub(super) fn current(&self) -> Guard<Arc<KeySet>> {
        self.current.load()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.current().is_empty()
    }

    /// Asks for a fetch because the key of a token is unknown. Returns the fetch after which the
    /// token should be verified again; `None` if keys are not fetched, or the issuer is failing.
    pub fn demand_fetch(&self) -> Option<AwaitedFetch> {
        let wake = self.wake.as_ref()?;
        let mut schedule = self.schedule.lock();
        if schedule.phase == FetchPhase::Idle {
            schedule.phase = FetchPhase::Wanted;
            wake();
        }
        schedule.failure.is_none().then(|| AwaitedFetch {
            number: schedule.ended + 1,
            is_fresh: schedule.phase == FetchPhase::Wanted,
        })
    }

    #[must_use]
    pub fn has_ended(&self, fetch: AwaitedFetch) -> bool {
        self.schedule.lock().ended >= fetch.number
    }

    /// Returns true if a fetch is due. The caller then makes it, and calls
    /// [`IssuerKeys::end_fetch`].
    pub fn begin_fetch(&self, unix_micros: u64) -> bool {
        let mut schedule = self.schedule.lock();
        let interval = if schedule.phase == FetchPhase::Wanted || self.is_empty() {
            PAUSE_MIN
        } else if schedule.failure.is_some() {
            RETRY_INTERVAL
        } else {
            REFRESH_INTERVAL
        };
        let is_due = schedule.phase != FetchPhase::Running
            && has_passed(interval, schedule.ended_micros, unix_micros);
        if is_due {
            schedule.phase = FetchPhase::Running;
            schedule.fetched_micros.get_or_insert(unix_micros);
        }
        is_due
    }

    /// Stores the result of a fetch; after a failure the last keys stay, but an empty set withdraws
    /// them. Returns true if fetches have begun or ceased to fail.
    pub fn end_fetch(&self, fetched: Result<KeySet, String>, unix_micros: u64) -> bool {
        let mut schedule = self.schedule.lock();
        let had_failed = schedule.failure.is_some();
        schedule.failure = match fetched {
            Ok(set) => {
                self.current.store(Arc::new(set));
                schedule.fetched_micros = Some(unix_micros);
                self.is_empty()
                    .then(|| "the response has no usable key".to_owned())
            }
            Err(failure) => Some(failure),
        };
        schedule.phase = FetchPhase::Idle;
        schedule.ended += 1;
        schedule.ended_micros = unix_micros;
        had_failed != schedule.failure.is_some()
    }

    /// Returns why the last fetch has failed.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.schedule.lock().failure.clone()
    }
}

/// A clock that was set back does not put off a fetch.
fn has_passed(interval: Duration, since_micros: u64, now_micros: u64) -> bool {
    Duration::from_micros(now_micros.abs_diff(since_micros)) >= interval
}
