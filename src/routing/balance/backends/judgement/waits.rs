//! Decides whether a client that waits, or has left, counts as not served.
//!
//! A backend is compared with its peers, so a fault that all of them share marks none. The clients
//! have it all the same. So their waits are compared with the past of their URL class instead: a
//! long wait is a failure where responses have always been prompt, and departures are timeouts if
//! they are far more frequent than before. Long polls and type-ahead have had both from the start.
//! Only the adaptive limit uses this for routing.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};
use super::trust::STEP;
use super::url_class::{OVERDUE_MILLIS_MIN, RequestProfile, SAMPLE_INTERVAL_MILLIS};
use crate::table::Group;

/// The requests of a class define what is normal until it has this many samples and this age.
const FIRST_SAMPLES: u32 = 8;
const FIRST_MILLIS: u32 = 5000;

/// A quick departure among the first requests is normal if its class has responded this recently.
const WORKING_MILLIS: u32 = 2000;

/// The time within which the usual shares follow a change. While clients are being lost it is much
/// longer, so that an outage does not become the norm, but a new kind of request eventually does.
const MEMORY_MILLIS: f32 = 600_000.0;
const OUTAGE_MEMORY_MILLIS: f32 = 4.0 * 3_600_000.0;
const OUTAGE_LASTS_MILLIS: u32 = 10_000;

/// Long waits are unknown in a class below the first share, and part of it from the second.
const RARE: f32 = 0.01;
const COMMON: f32 = 0.1;

/// Departures are timeouts once their share is this far above twice the usual one.
const SURGE: f32 = 0.08;

/// A client that leaves sooner has not timed out.
const TIMEOUT_MILLIS_MIN: u32 = 100;

/// A class whose clients usually leave has failed after this many departures without a response.
const DEPARTURES_MAX: u32 = 1024;

/// Fewer suffice if it has never responded, and its clients wait at least this long.
const FIRST_DEPARTURES_MAX: u32 = 64;
const PATIENT_MILLIS: u32 = 1500;

/// The wait of a client for the head of a response.
#[derive(Clone, Copy, Debug)]
pub struct ClientWait {
    pub profile: RequestProfile,
    /// The time since the client has sent all that it can.
    pub micros: u64,
    /// The part of it in which the request had no connection to a backend.
    pub unplaced_micros: u64,
    /// The result of [`super::BackendJudge::is_overdue`] for its backend.
    pub is_backend_overdue: bool,
}

/// The usual ends of the waits in one class.
#[derive(Default)]
pub(super) struct UsualWaits {
    samples: AtomicU32,
    sampled: AtomicStamp,
    /// The time at which the class was claimed, and then that of its first sample.
    pub(super) started: AtomicStamp,
    /// The end of the first requests, with which later ones are compared.
    settled: AtomicStamp,
    /// The usual shares of overdue responses and of departures, and the recent share of departures.
    overdue: AtomicF32,
    left: AtomicF32,
    recently_left: AtomicF32,
    /// The time at which a client was last lost.
    lost: AtomicStamp,
    /// The wait of the client that left last, and the number of departures since the last response.
    patience_millis: AtomicU32,
    departures: AtomicU32,
}

impl ClientWait {
    /// Reports whether a client that is still waiting counts as not served.
    #[must_use]
    pub fn is_unserved(self, group: &Group, now_micros: u64) -> bool {
        // A long poll that has found its backend does not stay overdue because it was queued.
        if 2 * self.unplaced_micros >= self.micros
            && group
                .judge()
                .is_overdue(None, self.profile, self.unplaced_micros, now_micros)
        {
            return true;
        }
        let now = MilliStamp::from_micros(now_micros);
        let class = group.history().class(self.profile.class);
        let waited = self.millis();
        if waited >= class.overdue_millis() && class.waits.is_long_wait_new(waited, now) {
            return true;
        }
        self.is_backend_overdue && !self.may_be_poll(group, now)
    }

    /// Records that a client has left, and returns whether it counts as not served.
    #[cold]
    pub fn client_left(self, group: &Group, now_micros: u64) -> bool {
        let now = MilliStamp::from_micros(now_micros);
        let class = group.history().class(self.profile.class);
        let waits = &class.waits;
        let waited = self.millis();
        let is_unserved = self.is_unserved(group, now_micros);
        if self.is_backend_overdue && !is_unserved && class.usual_millis() == 0 {
            group.history().note_unanswered(now);
        }
        // People move on at any moment, but a timeout is always the same.
        let previous = waits.patience_millis.swap(waited, Relaxed);
        let may_be_timeout = waited >= class.usual_millis().max(OVERDUE_MILLIS_MIN)
            || waited >= TIMEOUT_MILLIS_MIN && waited.abs_diff(previous) <= waited / 32;
        if !may_be_timeout {
            return is_unserved;
        }
        waits.departures.fetch_add(1, Relaxed);
        let is_early = waits.is_early(waited, now);
        let is_lost = is_unserved || !is_early && waits.is_surging();
        if is_lost {
            waits.lost.set(now);
        }
        // Responses are rare within a wait as short as that of type-ahead.
        let evidence_millis = if waited < class.overdue_millis() {
            waited.max(WORKING_MILLIS)
        } else {
            waited
        };
        if !is_early {
            waits.note_departure(now);
        } else if class.response_age(now) < evidence_millis {
            waits.note_departure(now);
            waits.expect_departures();
        }
        is_lost
    }

    /// Reports whether a class works although its clients leave before most responses.
    fn may_be_poll(self, group: &Group, now: MilliStamp) -> bool {
        let class = group.history().class(self.profile.class);
        let waited = self.millis();
        let departures = class.waits.departures.load(Relaxed);
        if class.is_prompt() || departures >= DEPARTURES_MAX {
            false
        } else if class.usual_millis() > 0 {
            class.waits.left.get() >= COMMON
        } else {
            group.history().silence_millis(now) < waited
                && (departures < FIRST_DEPARTURES_MAX || waited < PATIENT_MILLIS)
        }
    }

    fn millis(self) -> u32 {
        u32::try_from(self.micros / 1000).unwrap_or(u32::MAX)
    }
}

impl UsualWaits {
    pub(super) fn start_over(&self, now: MilliStamp) {
        self.started.set(now);
        self.samples.store(0, Relaxed);
        self.departures.store(0, Relaxed);
        self.settled.set(MilliStamp::NEVER);
        for share in [&self.overdue, &self.left, &self.recently_left] {
            share.set(0.0);
        }
    }

    /// Records a good response, which was chosen as a sample.
    pub(super) fn note_response(&self, is_overdue: bool, now: MilliStamp) {
        self.departures.store(0, Relaxed);
        let step = self.add_sample(false, now);
        approach(&self.overdue, is_overdue.into(), step);
    }

    fn note_departure(&self, now: MilliStamp) {
        if self.sampled.age(now) >= SAMPLE_INTERVAL_MILLIS {
            self.add_sample(true, now);
        }
    }

    /// Accepts the recent share of departures as normal.
    fn expect_departures(&self) {
        self.left.set(self.left.get().max(self.recently_left.get()));
    }

    /// Updates the shares of departures, and returns the weight of the sample in other shares.
    fn add_sample(&self, has_left: bool, now: MilliStamp) -> f32 {
        let elapsed = self.sampled.age(now).min(OUTAGE_LASTS_MILLIS) as f32;
        self.sampled.set(now);
        let samples = self.samples.load(Relaxed).saturating_add(1);
        let step = (elapsed / MEMORY_MILLIS).max(1.0 / samples as f32);
        approach(&self.recently_left, has_left.into(), step.max(STEP));
        let recent = self.recently_left.get();
        if self.settled.get() == MilliStamp::NEVER {
            self.left.set(recent);
            if samples == 1 {
                self.started.set(now);
            } else if samples >= FIRST_SAMPLES && self.started.age(now) >= FIRST_MILLIS {
                self.settled.set(now);
            }
        } else if self.lost.age(now) < OUTAGE_LASTS_MILLIS {
            approach(&self.left, recent, elapsed / OUTAGE_MEMORY_MILLIS);
            return step;
        } else {
            // The beginning of a surge must not raise the usual share before it is recognized.
            approach(&self.left, recent.min(self.left_max() + SURGE / 2.0), step);
        }
        self.samples.store(samples, Relaxed);
        step
    }

    /// Reports whether a request that has waited this long is one of the first of its class.
    fn is_early(&self, waited: u32, now: MilliStamp) -> bool {
        self.settled.get() == MilliStamp::NEVER || self.settled.age(now) < waited
    }

    /// Reports whether the class has had no long waits before this one. If it is one of the first
    /// requests, they are normal from now on, so long polls are known before any of them returns.
    fn is_long_wait_new(&self, waited: u32, now: MilliStamp) -> bool {
        if self.is_early(waited, now) {
            self.overdue.set(self.overdue.get().max(COMMON));
        }
        self.overdue.get() + self.left.get() < RARE
    }

    /// Reports whether far more clients leave than usual.
    fn is_surging(&self) -> bool {
        self.recently_left.get() > 2.0 * self.left_max() + SURGE
    }

    /// Returns the usual share of departures with two more, which few samples may lack by chance.
    fn left_max(&self) -> f32 {
        self.left.get() + 2.0 / self.samples.load(Relaxed) as f32
    }
}

fn approach(share: &AtomicF32, target: f32, step: f32) {
    share.set(share.get() + (target - share.get()) * step);
}
