//! Watches the responses of any group for a growing queue, which its status then reports.
//!
//! At rest, a response only reads a word and the usual time of its class. All else is behind one
//! lock, which the workers of a node share.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, BackendSlot};

use super::detector::{Detector, Evidence, ResponseWait};
use super::{has_affinity, needed_worker};
use crate::backends::judgement::{ClassSet, LATE_MIN, RequestProfile};
use crate::table::Group;

/// After a prompt response, late ones are ignored for this long, so that the slow tail of a busy
/// group takes the lock only a few times a second.
const CALM_MICROS: u64 = 100_000;

/// The most abandoned requests whose responses are awaited only to measure them.
const MEASURED_MAX: u32 = 128;

#[derive(Default)]
pub(in crate::backends) struct ResponseWatch {
    /// A copy of the classes whose prompt responses are evidence.
    watched: AtomicU64,
    /// The abandoned requests that count against [`MEASURED_MAX`].
    measured: AtomicU32,
    /// When prompt responses last ended all evidence.
    calm_micros: AtomicU64,
    detectors: Mutex<Detectors>,
}

#[derive(Default)]
struct Detectors {
    /// The time of the latest event.
    now: Duration,
    /// One for the group, or one for each backend if its requests can go to no other.
    by_scope: BTreeMap<Option<BackendSlot>, Detector>,
}

/// An abandoned request whose response will show how long the queue of its backend is.
pub(in crate::backends) struct AbandonedWait {
    watch: Arc<ResponseWatch>,
    sample: ResponseWait,
}

impl ResponseWatch {
    pub(super) fn growing_queue(&self, now_micros: u64) -> Option<Evidence> {
        self.change(now_micros, |detectors| {
            detectors.by_scope.values().find_map(Detector::evidence)
        })
    }

    /// Returns how soon clients give up, if they do so while the delay keeps rising.
    pub(in crate::backends) fn patience_in_rising_queue(&self) -> Option<Duration> {
        let detectors = self.detectors.lock();
        let all = detectors.by_scope.values();
        let mut collapsing = all.filter(|detector| detector.is_collapsing(detectors.now));
        Some(collapsing.find_map(Detector::evidence)?.patience)
    }

    /// Records the head of a response that took `micros`.
    #[inline]
    pub(in crate::backends) fn record_response(
        &self,
        group: &Group,
        backend: BackendIndex,
        profile: RequestProfile,
        is_served: bool,
        micros: u64,
        now_micros: u64,
    ) {
        let is_watched = self.watched().contains(profile.class);
        if !unlikely(is_watched || micros > LATE_MIN.as_micros() as u64) {
            return;
        }
        let sample = sample(group, backend, profile, micros);
        let counts = if is_watched {
            needed_worker(group, profile.class, is_served, micros)
        } else {
            sample.is_late() && self.calm_micros.load(Relaxed).abs_diff(now_micros) >= CALM_MICROS
        };
        if counts {
            self.record(&sample, now_micros);
        }
    }

    /// Records that the client or a timeout has ended the wait for a response after `micros`.
    pub(in crate::backends) fn record_departure(
        &self,
        group: &Group,
        backend: BackendIndex,
        profile: RequestProfile,
        micros: u64,
        now_micros: u64,
    ) {
        let sample = ResponseWait {
            has_response: false,
            ..sample(group, backend, profile, micros)
        };
        if sample.is_late() {
            self.record(&sample, now_micros);
        }
    }

    /// Returns a measurement for a request that was abandoned after `micros`, if one is needed.
    /// Otherwise no response would be seen once the delay exceeds the patience of the clients.
    pub(in crate::backends) fn measure(
        self: &Arc<Self>,
        group: &Group,
        backend: BackendIndex,
        profile: RequestProfile,
        micros: u64,
    ) -> Option<AbandonedWait> {
        if !self.watched().contains(profile.class) {
            return None;
        }
        let sample = sample(group, backend, profile, micros);
        let detectors = self.detectors.lock();
        let is_needed = detectors.by_scope.get(&sample.scope)?.awaits_responses();
        if !is_needed || self.measured.load(Relaxed) >= MEASURED_MAX {
            return None;
        }
        self.measured.fetch_add(1, Relaxed);
        Some(AbandonedWait {
            watch: Arc::clone(self),
            sample,
        })
    }

    #[inline]
    fn watched(&self) -> ClassSet {
        ClassSet::from_bits(self.watched.load(Relaxed))
    }

    fn record(&self, sample: &ResponseWait, now_micros: u64) {
        if !self.change(now_micros, |detectors| detectors.record(sample)) {
            self.calm_micros.store(now_micros, Relaxed);
        }
    }

    /// Lets time pass, changes the detectors, and publishes what they watch.
    #[cold]
    fn change<R>(&self, now_micros: u64, change: impl FnOnce(&mut Detectors) -> R) -> R {
        let mut detectors = self.detectors.lock();
        detectors.advance(Duration::from_micros(now_micros));
        let result = change(&mut detectors);
        let watched = detectors.by_scope.values().map(Detector::watched);
        let watched = watched.fold(ClassSet::default(), ClassSet::union);
        // Reading first keeps the cache line with the workers while nothing changes.
        if self.watched() != watched {
            self.watched.store(watched.to_bits(), Relaxed);
        }
        result
    }
}

impl Detectors {
    fn advance(&mut self, now: Duration) {
        // The clocks of workers differ a little. A larger step means that the time was set back.
        if now + Duration::from_secs(2) < self.now {
            *self = Detectors::default();
        }
        if now.as_secs() > self.now.as_secs() {
            self.by_scope.retain(|_, detector| {
                detector.expire(now);
                !detector.is_empty()
            });
        }
        self.now = self.now.max(now);
    }

    /// Returns false if the `sample` has ended the evidence where it comes from.
    fn record(&mut self, sample: &ResponseWait) -> bool {
        let mut entry = match self.by_scope.entry(sample.scope) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) if sample.is_late() => entry.insert_entry(Detector::default()),
            Entry::Vacant(_) => return true,
        };
        entry.get_mut().record(sample, self.now);
        if entry.get().is_empty() {
            entry.remove();
            return false;
        }
        true
    }
}

impl AbandonedWait {
    pub(in crate::backends) fn responded(mut self, micros: u64, now_micros: u64) {
        self.sample.took = Duration::from_micros(micros);
        self.watch
            .change(now_micros, |detectors| detectors.record(&self.sample));
    }
}

impl Drop for AbandonedWait {
    fn drop(&mut self) {
        self.watch.measured.fetch_sub(1, Relaxed);
    }
}

fn sample(
    group: &Group,
    backend: BackendIndex,
    profile: RequestProfile,
    micros: u64,
) -> ResponseWait {
    ResponseWait {
        scope: has_affinity(group).then(|| group.backends()[backend.index()].slot),
        class: profile.class,
        client: profile.client,
        took: Duration::from_micros(micros),
        has_response: true,
        is_reliable: group.history().is_prompt(profile.class),
        usual: group.history().usual_time(profile.class),
    }
}
