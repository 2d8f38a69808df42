//! How far each backend is trusted, judged by comparison with its group.
//!
//! *Trust* is the share of picks in which a backend competes without a handicap. It falls if the
//! backend is slower than its peers or returns more errors, but never below [`TRUST_MIN`], so that
//! a recovery is noticed. Being faster than the peers earns nothing: a fast response may be a wrong
//! one. Times are compared by their logarithms, and one observation has a bounded effect, so a slow
//! URL does not make a slow backend.
//!
//! Every policy that ranks by load applies the handicap for errors, because a backend that fails
//! quickly looks idle. Only `adaptive` compares times.
//!
//! All workers share one cache line for each backend. Each value in it is written about once in a
//! millisecond at most.

use std::sync::{Arc, OnceLock};

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};
use super::ejection::Ejection;
use super::history::BackendHistory;
use super::norm::ResultDeviation;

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
pub(super) const DEVIATION_MAX: f32 = 2.0;

/// Weight of one observation in an average. Those of a distrusted backend are rarer, and so weigh
/// more, up to [`STEP_MAX`].
pub(super) const STEP: f32 = 1.0 / 32.0;
const STEP_MAX: f32 = 1.0 / 4.0;

/// If the logarithms of a group's times have a greater variance than this, each weighs less in
/// proportion. Otherwise a site with both fast and slow pages would distrust backends by chance.
pub(super) const VARIANCE_TOLERATED: f32 = 0.45;

/// A time weighs at least its distance from the previous observation, divided by this. Each of many
/// nodes sees few responses, and must not need minutes to notice a change.
const MEMORY_MILLIS: f32 = 16_000.0;

/// Trust reacts quickly, and on a quiet site often to chance. To report a backend as slow takes
/// evidence: a cumulative sum (Page's CUSUM) of the deviations of its times, in standard
/// deviations, each reduced by an allowance. With normal deviations, chance reaches the threshold
/// less than once in a million observations; a very slow backend reaches it with five.
const EVIDENCE_ALLOWANCE: f32 = 0.8;
const EVIDENCE_STEP_MAX: f32 = 2.5;
const EVIDENCE_NEEDED: f32 = 8.0;
const EVIDENCE_MAX: f32 = 12.0;

/// The same test for errors, whose deviations are at most 1.
const ERROR_ALLOWANCE: f32 = 0.2;
const CONSECUTIVE_ERROR_ALLOWANCE: f32 = 0.6;
const ERROR_EVIDENCE_NEEDED: f32 = 5.0;
const ERROR_EVIDENCE_MAX: f32 = 7.0;

/// The least variance assumed for the sum of times, and the one assumed for reported times.
const VARIANCE_MIN: f32 = 0.04;

/// The factor on the load of a distrusted backend without errors.
const HANDICAP: f32 = 4.0;

/// Errors multiply the handicap by at most this.
const ERRORS_HANDICAP_MAX: f32 = 16.0;

/// A backend with errors is broken if it has had no good response for this long.
const BROKEN_AFTER_MILLIS: u32 = 250;

/// That ends after this long without a result. On a quiet node, its few picks would leave it idle
/// for minutes, however busy the others are.
const BROKEN_FOR_MILLIS: u32 = 4000;

/// For how long a failure counts as recent.
const RECENT_MILLIS: u32 = 2000;

/// The handicap of a broken backend, which exceeds any load.
const LAST_RESORT: f32 = 1e12;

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
    /// The evidence that it has more errors than its group.
    error_evidence: AtomicF32,
    observed: AtomicStamp,
    last_good: AtomicStamp,
    last_failure: AtomicStamp,
    /// When a good response last began before its request was old.
    last_prompt: AtomicStamp,
    /// When the first request since then was sent, not counting long polls.
    owed: AtomicStamp,
    history: OnceLock<Box<BackendHistory>>,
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
        let now = MilliStamp::from_micros(now_micros);
        self.observe_time(deviation, VARIANCE_MIN, now);
        self.weigh_time(deviation, VARIANCE_MIN);
        self.conclude(now);
    }

    /// Restores full trust, and forgets all ejections. Workers must not call it.
    pub fn forget(&self) {
        self.restore_trust();
        if let Some(history) = self.history() {
            history.forget_misses();
            history.ejection.reset();
            history.flood.reset();
        }
    }

    /// Returns `None` if the backend has had no request.
    #[inline]
    #[must_use]
    pub fn ejection(&self) -> Option<&Ejection> {
        Some(&self.history()?.ejection)
    }

    /// Sets whether another node has ejected the backend.
    pub fn set_ejected_elsewhere(&self, is_ejected: bool) {
        if is_ejected || self.history().is_some() {
            self.history_or_new()
                .ejection
                .set_ejected_elsewhere(is_ejected);
        }
    }

    pub(super) fn restore_trust(&self) {
        for value in [&self.slowness, &self.log_pace, &self.evidence] {
            value.set(0.0);
        }
        self.owed.set(MilliStamp::NEVER);
        self.forget_errors();
    }

    pub(super) fn forget_errors(&self) {
        self.errors.set(0.0);
        self.error_evidence.set(0.0);
        self.conclude(MilliStamp::NEVER);
    }

    /// Returns `None` if the backend has had no request.
    pub(super) fn history(&self) -> Option<&BackendHistory> {
        self.history.get().map(Box::as_ref)
    }

    #[inline]
    pub(super) fn history_or_new(&self) -> &BackendHistory {
        self.history.get_or_init(Box::default)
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

    /// Returns whether chance cannot explain how many errors the backend has had.
    #[inline]
    pub(crate) fn is_evidently_failing(&self) -> bool {
        self.error_evidence.get() >= ERROR_EVIDENCE_NEEDED && self.excess_errors().is_some()
    }

    /// Returns the factor on the backend's load in a pick that needs this much trust. A backend
    /// that has returned nothing but errors lately is the last resort.
    #[inline]
    pub(crate) fn handicap(&self, trust_needed: f32, now_micros: u64) -> f32 {
        if self.trust() >= trust_needed {
            1.0
        } else if self.is_broken(now_micros) {
            LAST_RESORT
        } else {
            HANDICAP / (1.0 - self.errors.get()).clamp(1.0 / ERRORS_HANDICAP_MAX, 1.0)
        }
    }

    fn is_broken(&self, now_micros: u64) -> bool {
        self.excess_errors().is_some()
            && self.last_good.age(MilliStamp::from_micros(now_micros)) > BROKEN_AFTER_MILLIS
            && !self.is_stale(now_micros)
    }

    /// Reports whether the backend has had no result for some seconds, and may have recovered.
    pub(crate) fn is_stale(&self, now_micros: u64) -> bool {
        self.unobserved_millis(MilliStamp::from_micros(now_micros)) >= BROKEN_FOR_MILLIS
    }

    #[inline]
    pub(super) fn note_good_response(&self, is_prompt: bool, now: MilliStamp) {
        self.last_good.set(now);
        if is_prompt {
            self.last_prompt.set(now);
            self.owed.set(MilliStamp::NEVER);
        }
    }

    pub(super) fn good_response_age(&self, now: MilliStamp) -> u32 {
        self.last_good.age(now)
    }

    pub(super) fn note_failure(&self, now: MilliStamp) {
        self.last_failure.set(now);
    }

    /// Reports whether the backend is slower than its group or has more errors, and that is not
    /// just the luck of the requests that it got.
    pub(crate) fn is_evidently_worse(&self, now_micros: u64) -> bool {
        let has_failed = self.last_failure.age(MilliStamp::from_micros(now_micros)) < RECENT_MILLIS;
        self.is_evidently_slow()
            || self.is_evidently_failing()
            || has_failed && self.excess_errors().is_some()
    }

    /// Reports whether the backend has fewer errors than another, and no recent failure.
    pub(super) fn is_more_reliable_than(&self, other: &Reputation, now: MilliStamp) -> bool {
        self.errors.get() + TOLERANCE < other.errors.get()
            && self.last_failure.age(now) >= RECENT_MILLIS
    }

    /// Records that the backend has a request which is usually quick.
    #[inline]
    pub(super) fn expect_prompt_response(&self, now: MilliStamp) {
        if self.owed.get() == MilliStamp::NEVER && self.last_prompt.get() != now {
            self.owed.set(now);
        }
    }

    /// Takes back the expectation for a request that was `sent` at this time.
    pub(super) fn withdraw_expectation(&self, sent: MilliStamp) {
        self.owed.withdraw(sent);
    }

    /// Reports whether such a request has become old, and no prompt response has come since. That
    /// is too little for an ejection, but each of many nodes sees no more of a slow backend.
    #[inline]
    pub(crate) fn is_lagging(&self, patience_micros: u64, now_micros: u64) -> bool {
        let owed = self.owed.get();
        owed != MilliStamp::NEVER
            && u64::from(owed.age(MilliStamp::from_micros(now_micros))) * 1000 > patience_micros
    }

    /// Returns the time since the last observation; 1 before the first.
    #[inline]
    pub(super) fn unobserved_millis(&self, now: MilliStamp) -> u32 {
        match self.observed.get() {
            MilliStamp::NEVER => 1,
            observed => observed.age(now),
        }
    }

    /// Records how a result differs from the usual ones. `class_pace` compares its time with its
    /// URL class, because a run of slow URLs is no evidence against a backend.
    pub(super) fn observe(&self, deviation: ResultDeviation, class_pace: f32, now: MilliStamp) {
        let errors = self.errors.get();
        self.errors
            .set(errors + (deviation.errors - errors) * self.step());
        let allowance = if deviation.is_consecutive {
            CONSECUTIVE_ERROR_ALLOWANCE
        } else {
            ERROR_ALLOWANCE
        };
        // The sum is cut at 0 before a step instead of after it, so that `amend` is exact.
        let evidence = self.error_evidence.get().clamp(0.0, ERROR_EVIDENCE_MAX);
        self.error_evidence
            .set(evidence + deviation.errors - allowance);
        if let Some(time) = deviation.time {
            self.observe_time(time, deviation.variance, now);
            if !deviation.is_consecutive {
                self.weigh_time(time.min(class_pace.ln()), deviation.variance);
            }
        }
        self.conclude(now);
    }

    /// Turns a good result that was observed a moment ago into an error.
    pub(super) fn amend(&self, now: MilliStamp) {
        self.errors.set((self.errors.get() + self.step()).min(1.0));
        self.error_evidence.set(self.error_evidence.get() + 1.0);
        self.last_good.set(MilliStamp::NEVER);
        self.conclude(now);
    }

    fn observe_time(&self, deviation: f32, variance: f32, now: MilliStamp) {
        let by_age = self.unobserved_millis(now) as f32 / MEMORY_MILLIS;
        let damping = VARIANCE_TOLERATED / variance.max(VARIANCE_TOLERATED);
        let step = (self.step() * damping).max(by_age.min(STEP_MAX));
        let slowness = self.slowness.get();
        let bounded = deviation.clamp(-DEVIATION_MAX, DEVIATION_MAX);
        self.slowness
            .set((slowness + (bounded - slowness) * step).min(SLOWNESS_MAX));
        let log_pace = self.log_pace.get();
        self.log_pace.set(log_pace + (deviation - log_pace) * step);
    }

    /// Adds a time to the evidence that the backend is slow.
    fn weigh_time(&self, deviation: f32, variance: f32) {
        let bounded = deviation.clamp(-DEVIATION_MAX, DEVIATION_MAX);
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
    fn conclude(&self, now: MilliStamp) {
        let (slowness, errors) = self.penalties();
        self.distrust.set(match slowness + errors {
            0.0 => 0.0,
            penalty => 1.0 - (-penalty).exp().max(TRUST_MIN),
        });
        self.observed.set(now);
    }
}

type Chunk = Arc<[Reputation]>;

/// The reputations of all backend slots. A clone shares them.
#[derive(Clone, Default)]
pub(crate) struct Reputations(Arc<[Chunk]>);

impl Reputations {
    /// Returns the handle of `slot` and clears its observations. The board grows to hold it.
    pub(crate) fn claim(&mut self, slot: u32) -> SharedReputation {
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

    pub(crate) fn memory_bytes(&self) -> usize {
        let chunk_bytes: usize = self.0.iter().map(|chunk| size_of_val(&**chunk)).sum();
        chunk_bytes + self.0.len() * size_of::<Chunk>()
    }

    /// Returns the reputation of a slot that was claimed.
    #[inline]
    pub(crate) fn for_slot(&self, slot: u32) -> &Reputation {
        &self.0[slot as usize / CHUNK_SLOTS][slot as usize % CHUNK_SLOTS]
    }
}

/// The reputation of one slot. A clone refers to the same slot.
#[derive(Clone)]
pub(crate) struct SharedReputation {
    chunk: Chunk,
    at: usize,
}

impl SharedReputation {
    #[inline]
    pub(crate) fn get(&self) -> &Reputation {
        &self.chunk[self.at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a quiet node, it stayed idle for minutes while its peer was overloaded.
    #[test]
    fn backend_is_the_last_resort_only_while_its_errors_are_recent() {
        let reputation = Reputation::default();
        let error = ResultDeviation {
            errors: 1.0,
            time: None,
            variance: 0.0,
            is_consecutive: false,
        };
        for _ in 0..10 {
            reputation.observe(error, 1.0, MilliStamp::from_micros(10_000_000));
        }
        assert!(reputation.handicap(0.5, 11_000_000) >= LAST_RESORT);
        let later = reputation.handicap(0.5, 15_000_000);
        assert!(later > HANDICAP && later <= HANDICAP * ERRORS_HANDICAP_MAX);
    }
}
