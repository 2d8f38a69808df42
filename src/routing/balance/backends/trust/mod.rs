//! How far the adaptive policy trusts each backend, judged by comparison with its group.
//!
//! *Trust* is the share of picks in which a backend competes without a handicap. It falls if the
//! backend is slower than its peers or returns more errors, but never below [`TRUST_MIN`], so that
//! a recovery is noticed. Being faster than the peers earns nothing: a fast response may be a wrong
//! one. Times are compared by their logarithms, and one observation has a bounded effect, so a slow
//! URL does not make a slow backend.
//!
//! A backend is *stalled* if a request is overdue and no prompt response has begun since it was
//! sent. Only another request shows whether it hangs or holds long polls.
//!
//! All workers share one cache line for each backend. Each value in it is written about once in a
//! millisecond at most, with relaxed stores: if two workers write at the same moment, one
//! observation is lost.

mod norm;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

pub(crate) use norm::Norm;
pub use norm::{GroupNorm, Norms};
use norm::{PATIENCE_MIN_MICROS, ResultDeviation};

use super::load::{STAMP_MICROS, stamp};

/// Number of backend slots in a chunk, which takes 16 KiB.
const CHUNK_SLOTS: usize = 256;

const TRUST_MIN: f32 = 0.01;

/// Slowness and errors up to this value are noise.
const TOLERANCE: f32 = 0.1;

/// The rates at which trust falls with slowness and with errors.
const SLOWNESS_SLOPE: f32 = 8.0;
const ERRORS_SLOPE: f32 = 16.0;

/// The slowness at which trust has reached its minimum. More would only delay a recovery.
const SLOWNESS_MAX: f32 = 0.7;

/// One time counts as at most e^2, about seven, times longer or shorter than the usual one.
const DEVIATION_MAX: f32 = 2.0;

/// Weight of one observation of a fully trusted backend. Observations of the others are rarer, and
/// so weigh more, up to [`STEP_MAX`].
const STEP: f32 = 1.0 / 32.0;
const STEP_MAX: f32 = 1.0 / 4.0;

/// If the logarithms of a group's times have a greater variance than this, each weighs less in
/// proportion. Otherwise a site with both fast and slow pages would distrust backends by chance.
const VARIANCE_TOLERATED: f32 = 0.45;

/// A time weighs at least its distance from the previous observation, divided by this. Each of many
/// nodes sees few responses, and must not need minutes to notice a change.
const MEMORY_MICROS: f32 = 16e6;

/// Trust reacts quickly, and on a quiet site often to chance. To report a backend as slow takes
/// evidence: a cumulative sum (Page's CUSUM) of the deviations of its times, in standard
/// deviations, each reduced by an allowance. With normal deviations, chance reaches the threshold
/// less than once in a million observations; a very slow backend reaches it with five.
const EVIDENCE_ALLOWANCE: f32 = 0.8;
const EVIDENCE_STEP_MAX: f32 = 2.5;
const EVIDENCE_NEEDED: f32 = 8.0;
const EVIDENCE_MAX: f32 = 12.0;

/// The least variance assumed for that sum, and the one assumed for reported times.
const VARIANCE_MIN: f32 = 0.04;

/// The factor on the load of a distrusted backend without errors.
const HANDICAP: f32 = 4.0;

/// Errors multiply the handicap by at most this.
const ERRORS_HANDICAP_MAX: f32 = 16.0;

/// A backend with errors is broken if it has had no good response for this long.
const BROKEN_AFTER_MICROS: u64 = 250_000;

#[derive(Default)]
struct AtomicF32(AtomicU32);

impl AtomicF32 {
    #[inline]
    fn get(&self) -> f32 {
        f32::from_bits(self.0.load(Relaxed))
    }

    #[inline]
    fn set(&self, value: f32) {
        self.0.store(value.to_bits(), Relaxed);
    }
}

/// The observed behavior of one backend. The default is full trust.
#[derive(Default)]
#[repr(align(64))]
pub struct Reputation {
    /// One minus the trust.
    distrust: AtomicF32,
    /// Mean logarithm of the ratio of its times to the usual ones, within bounds.
    slowness: AtomicF32,
    /// The same without bounds, for operators.
    log_pace: AtomicF32,
    /// The evidence that it is slow.
    evidence: AtomicF32,
    /// Its share of bad results minus the usual share.
    errors: AtomicF32,
    /// The stamp of the last observation; 0 before the first.
    observed: AtomicU32,
    /// The stamp of the last good response.
    last_good: AtomicU32,
    /// The stamp of the last prompt response.
    last_prompt: AtomicU32,
    /// The stamp of the first request since then; 0 if there was none.
    silent_since: AtomicU32,
}

impl Reputation {
    /// Returns the share of picks in which the backend has no handicap.
    #[inline]
    #[must_use]
    pub fn trust(&self) -> f32 {
        1.0 - self.distrust.get()
    }

    /// Returns the ratio of the backend's times to those of its group: 2 is twice as slow.
    #[must_use]
    pub fn pace(&self) -> f32 {
        self.log_pace.get().exp()
    }

    /// Records the ratio of a response time that the backend has reported to the usual one.
    pub fn observe_pace(&self, pace: f32, now_micros: u64) {
        // The logarithm of 0 is infinite, and would never leave the averages.
        let deviation = pace.clamp(1e-6, 1e6).ln();
        self.observe_time(deviation, VARIANCE_MIN, now_micros);
        self.conclude(now_micros);
    }

    /// Restores full trust.
    pub fn forget(&self) {
        for value in [
            &self.distrust,
            &self.slowness,
            &self.log_pace,
            &self.evidence,
            &self.errors,
        ] {
            value.set(0.0);
        }
        self.observed.store(0, Relaxed);
        self.silent_since.store(0, Relaxed);
    }

    /// Returns the amount by which the backend's error rate exceeds the usual rate, unless chance
    /// can explain it.
    #[inline]
    pub(crate) fn excess_errors(&self) -> Option<f32> {
        Some(self.errors.get()).filter(|errors| *errors > TOLERANCE)
    }

    /// Returns whether errors cost the backend more trust than slowness does.
    pub(crate) fn is_mainly_failing(&self) -> bool {
        let (slowness, errors) = self.penalties();
        errors > slowness
    }

    /// Returns whether chance cannot explain how slow the backend has been.
    pub(crate) fn is_evidently_slow(&self) -> bool {
        self.evidence.get() >= EVIDENCE_NEEDED
    }

    /// Returns the factor on the backend's load in picks in which it is not trusted.
    pub(crate) fn handicap(&self) -> f32 {
        HANDICAP / (1.0 - self.errors.get()).clamp(1.0 / ERRORS_HANDICAP_MAX, 1.0)
    }

    /// Returns whether the backend has returned nothing but errors lately.
    pub(crate) fn is_broken(&self, now_micros: u64) -> bool {
        self.excess_errors().is_some()
            && distance_micros(self.last_good.load(Relaxed), now_micros) > BROKEN_AFTER_MICROS
    }

    /// Returns whether a request is overdue, and no prompt response has begun since it was sent.
    #[inline]
    pub(crate) fn is_stalled(&self, norm: &Norm, now_micros: u64) -> bool {
        let silent_since = self.silent_since.load(Relaxed);
        let silence = distance_micros(silent_since, now_micros);
        silent_since != 0 && silence > PATIENCE_MIN_MICROS && silence > norm.patience_micros()
    }

    /// Records that a request is sent to the backend.
    #[inline]
    pub(crate) fn note_request(&self, now_micros: u64) {
        let now = stamp(now_micros);
        if self.silent_since.load(Relaxed) == 0 && self.last_prompt.load(Relaxed) != now {
            self.silent_since.store(now, Relaxed);
        }
    }

    /// Records that a response has begun before its request was overdue.
    #[inline]
    pub(crate) fn note_prompt_response(&self, now_micros: u64) {
        update(&self.silent_since, 0);
        update(&self.last_prompt, stamp(now_micros));
    }

    #[inline]
    pub(crate) fn note_good_response(&self, now_micros: u64) {
        update(&self.last_good, stamp(now_micros));
    }

    /// Returns the time since the last observation, in microseconds; 0 within the same stamp.
    #[inline]
    pub(crate) fn unobserved_micros(&self, now_micros: u64) -> u64 {
        match self.observed.load(Relaxed) {
            0 => STAMP_MICROS,
            observed => distance_micros(observed, now_micros),
        }
    }

    /// Records how a result differs from the usual ones.
    pub(crate) fn observe(&self, deviation: ResultDeviation, now_micros: u64) {
        let errors = self.errors.get();
        self.errors
            .set(errors + (deviation.errors - errors) * self.step());
        if let Some(time) = deviation.time {
            self.observe_time(time, deviation.variance, now_micros);
        }
        self.conclude(now_micros);
    }

    fn observe_time(&self, deviation: f32, variance: f32, now_micros: u64) {
        let by_age = self.unobserved_micros(now_micros) as f32 / MEMORY_MICROS;
        let damping = VARIANCE_TOLERATED / variance.max(VARIANCE_TOLERATED);
        let step = (self.step() * damping).max(by_age.min(STEP_MAX));
        let slowness = self.slowness.get();
        let bounded = deviation.clamp(-DEVIATION_MAX, DEVIATION_MAX);
        self.slowness
            .set((slowness + (bounded - slowness) * step).min(SLOWNESS_MAX));
        let log_pace = self.log_pace.get();
        self.log_pace.set(log_pace + (deviation - log_pace) * step);
        let standard = (bounded / variance.max(VARIANCE_MIN).sqrt()).min(EVIDENCE_STEP_MAX);
        let evidence = self.evidence.get() + standard - EVIDENCE_ALLOWANCE;
        self.evidence.set(evidence.clamp(0.0, EVIDENCE_MAX));
    }

    fn step(&self) -> f32 {
        (STEP / self.trust()).min(STEP_MAX)
    }

    /// Returns the parts of the negative logarithm of trust: for slowness, and for errors.
    fn penalties(&self) -> (f32, f32) {
        let excess = |value: &AtomicF32| (value.get() - TOLERANCE).max(0.0);
        (
            SLOWNESS_SLOPE * excess(&self.slowness),
            ERRORS_SLOPE * excess(&self.errors),
        )
    }

    /// Ends an observation by deriving the trust.
    fn conclude(&self, now_micros: u64) {
        let (slowness, errors) = self.penalties();
        self.distrust.set(match slowness + errors {
            0.0 => 0.0,
            penalty => 1.0 - (-penalty).exp().max(TRUST_MIN),
        });
        self.observed.store(stamp(now_micros), Relaxed);
    }
}

/// Stores a value only if it differs, so that other workers keep the line in their caches.
#[inline]
fn update(place: &AtomicU32, value: u32) {
    if place.load(Relaxed) != value {
        place.store(value, Relaxed);
    }
}

/// Returns the time between a stamp and now. The stamp may be ahead, because the clocks of two
/// workers differ a little.
#[inline]
fn distance_micros(then: u32, now_micros: u64) -> u64 {
    let stamps = stamp(now_micros).wrapping_sub(then).cast_signed();
    u64::from(stamps.unsigned_abs()) * STAMP_MICROS
}

type Chunk = Arc<[Reputation]>;

/// The reputations of all backend slots. A clone shares them.
#[derive(Clone, Default)]
pub(super) struct Reputations(Arc<[Chunk]>);

impl Reputations {
    /// Returns the handle of `slot` and clears its observations. The board grows to hold it.
    pub(super) fn claim(&mut self, slot: u32) -> SharedReputation {
        let chunk = slot as usize / CHUNK_SLOTS;
        let at = slot as usize % CHUNK_SLOTS;
        if chunk >= self.0.len() {
            let mut chunks = self.0.to_vec();
            chunks.resize_with(chunk + 1, || {
                (0..CHUNK_SLOTS).map(|_| Reputation::default()).collect()
            });
            self.0 = chunks.into();
        }
        let chunk = Arc::clone(&self.0[chunk]);
        chunk[at].forget();
        SharedReputation { chunk, at }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let chunk_bytes: usize = self.0.iter().map(|chunk| size_of_val(&**chunk)).sum();
        chunk_bytes + self.0.len() * size_of::<Chunk>()
    }

    /// Returns the reputation of a slot that was claimed.
    #[inline]
    pub(super) fn for_slot(&self, slot: u32) -> &Reputation {
        &self.0[slot as usize / CHUNK_SLOTS][slot as usize % CHUNK_SLOTS]
    }
}

/// The reputation of one slot. A clone refers to the same slot.
#[derive(Clone)]
pub(super) struct SharedReputation {
    chunk: Chunk,
    at: usize,
}

impl SharedReputation {
    #[inline]
    pub(super) fn get(&self) -> &Reputation {
        &self.chunk[self.at]
    }
}
