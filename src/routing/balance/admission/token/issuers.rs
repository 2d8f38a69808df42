//! The current keys of each issuer, and when they are fetched.
//!
//! Keys live beside the routing table, like health: the control thread replaces them, and workers
//! read them without a lock. Only a token with an unknown key takes one, to ask for a fetch.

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

/// The shortest time between two fetches that tokens cause.
const DEMAND_INTERVAL: Duration = Duration::from_secs(30);

/// The time after which a fetch is repeated while there are no keys at all.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Wakes the task that fetches keys.
type WakeFetcher = Arc<dyn Fn() + Send + Sync>;

/// The keys that the tables of a node use. Sections with the same source share them.
#[derive(Default)]
pub struct Issuers {
    known: Mutex<BTreeMap<KeySetSource, Weak<IssuerKeys>>>,
    /// The sets that the previous process had fetched.
    inherited: Mutex<BTreeMap<String, String>>,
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

/// Its times are in microseconds since 1970.
#[derive(Default)]
struct FetchSchedule {
    phase: FetchPhase,
    ended_micros: u64,
    demanded_micros: u64,
    has_failed: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum FetchPhase {
    #[default]
    Due,
    Running,
    Idle,
}

impl Issuers {
    /// Creates issuers whose keys are fetched. `wake` is called when a fetch is needed at once, and
    /// `inherited` is from [`Issuers::fetched_sets`] of the previous process.
    pub fn new(
        inherited: BTreeMap<String, String>,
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
    pub fn fetched_sets(&self) -> BTreeMap<String, String> {
        self.fetched()
            .iter()
            .map(|(location, keys)| (location.url.to_string(), keys.current().text().to_owned()))
            .collect()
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
        let (set, wake) = match &source {
            KeySetSource::Configured(text) => (KeySet::parse(text), None),
            KeySetSource::Fetched(location) => {
                let inherited = self.inherited.lock();
                let text = inherited.get(&location.url.to_string());
                (
                    text.and_then(|text| KeySet::parse_published(text)),
                    self.wake.clone(),
                )
            }
        };
        let keys = Arc::new(IssuerKeys {
            current: ArcSwap::from_pointee(set.unwrap_or_default()),
            schedule: Mutex::default(),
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

    /// Returns a number that changes with the keys.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.current().id()
    }

    /// Asks for a fetch because the key of a token is not in this `version`. Returns true if the
    /// token should be verified again once [`IssuerKeys::is_fetching`] is false.
    pub fn demand_fetch(&self, version: u64, unix_micros: u64) -> bool {
        let Some(wake) = &self.wake else {
            return false;
        };
        let mut schedule = self.schedule.lock();
        if self.version() != version {
            return true;
        }
        if schedule.has_failed && self.is_empty() {
            return false;
        }
        if schedule.phase == FetchPhase::Idle
            && has_passed(DEMAND_INTERVAL, schedule.demanded_micros, unix_micros)
        {
            schedule.phase = FetchPhase::Due;
            schedule.demanded_micros = unix_micros;
            wake();
        }
        schedule.phase != FetchPhase::Idle
    }

    #[must_use]
    pub fn is_fetching(&self) -> bool {
        self.schedule.lock().phase != FetchPhase::Idle
    }

    /// Returns true if a fetch is due. The caller then makes it, and calls
    /// [`IssuerKeys::end_fetch`].
    pub fn begin_fetch(&self, unix_micros: u64) -> bool {
        let mut schedule = self.schedule.lock();
        let interval = if self.is_empty() {
            RETRY_INTERVAL
        } else if schedule.has_failed {
            DEMAND_INTERVAL
        } else {
            REFRESH_INTERVAL
        };
        let is_due = match schedule.phase {
            FetchPhase::Due => true,
            FetchPhase::Running => false,
            FetchPhase::Idle => has_passed(interval, schedule.ended_micros, unix_micros),
        };
        if is_due {
            schedule.phase = FetchPhase::Running;
        }
        is_due
    }

    /// Stores the result of a fetch; after a failure the last keys stay, but an empty set withdraws
    /// them. Returns whether the fetch before it had brought no keys.
    pub fn end_fetch(&self, fetched: Option<KeySet>, unix_micros: u64) -> bool {
        let has_failed = fetched.as_ref().is_none_or(KeySet::is_empty);
        if let Some(set) = fetched {
            self.current.store(Arc::new(set));
        }
        let mut schedule = self.schedule.lock();
        schedule.phase = FetchPhase::Idle;
        schedule.ended_micros = unix_micros;
        std::mem::replace(&mut schedule.has_failed, has_failed)
    }
}

/// A clock that was set back does not put off a fetch.
fn has_passed(interval: Duration, since_micros: u64, now_micros: u64) -> bool {
    Duration::from_micros(now_micros.abs_diff(since_micros)) >= interval
}
