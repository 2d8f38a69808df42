//! What is usual in a group: the values with which its backends are compared.
//!
//! Each worker keeps its own, because shared averages would be a cache line that all workers write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use weir_base::id::{BackendSlot, WorkerId};

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};
use super::trust::{DEVIATION_MAX, STEP, VARIANCE_TOLERATED};

/// Number of group slots in a chunk, which takes 2 KiB for each worker.
const CHUNK_SLOTS: usize = 64;

/// Weight of one observation in the usual time and the usual error rate. They follow a change
/// faster than the values of a backend do, so a change that affects all backends marks none.
const PEER_STEP: f32 = 1.0 / 8.0;

/// A request is old after this many usual durations, but not before [`PATIENCE_MIN_MICROS`].
const PATIENCE_DURATIONS: f32 = 20.0;
const PATIENCE_MIN_MICROS: u64 = 1_000_000;

/// Added to each response time before it is compared. Schedulers cause differences of this size.
const NOISE_MICROS: f32 = 1000.0;

/// The part of the usual duration that is added too: if responses are streams of seconds, a few
/// milliseconds before their heads do not matter.
const NOISE_OF_DURATION: f32 = 1.0 / 8.0;

/// The usual values of one group, as one worker sees them.
#[derive(Default)]
pub(super) struct Norm {
    /// Mean logarithm of the time to the head plus noise, in microseconds; 0 before the first.
    log_time: AtomicF32,
    /// Mean square of the bounded deviations from `log_time`.
    variance: AtomicF32,
    /// Share of bad responses.
    errors: AtomicF32,
    /// Geometric mean of the duration of good exchanges in microseconds; 0 before the first.
    duration: AtomicF32,
    duration_updated: AtomicStamp,
    /// One more than the slot of the backend that was observed last.
    last_backend: AtomicU32,
    /// Number of responses; wraps around.
    responses: AtomicU32,
}

/// The deviation of one result from the usual results.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResultDeviation {
    /// From -1 for a good result while all others are bad, to 1 for the opposite.
    pub(super) errors: f32,
    /// The logarithm of the ratio of its time to the usual one; `None` if it has no time.
    pub(super) time: Option<f32>,
    /// The usual square of `time`.
    pub(super) variance: f32,
    /// True if the previous result came from the same backend. Both are compared with the same
    /// usual values, which may be off by chance, so the second is weaker evidence.
    pub(super) is_consecutive: bool,
}

/// What a result has been counted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    Skipped,
    Backend,
    BackendAndGroup,
}

impl Norm {
    /// Returns the age in microseconds from which a request is too old to count as load.
    #[inline]
    pub(super) fn patience_micros(&self) -> u64 {
        u64::from((self.duration.get() * PATIENCE_DURATIONS) as u32).max(PATIENCE_MIN_MICROS)
    }

    /// Counts a response.
    #[inline]
    pub(super) fn count_response(&self) {
        self.responses
            .store(self.responses.load(Relaxed).wrapping_add(1), Relaxed);
    }

    /// Records the duration of a good exchange, at most once in a millisecond.
    #[inline]
    pub(super) fn observe_duration(&self, micros: u64, now: MilliStamp) {
        if !self.duration_updated.renew(now, 1) {
            return;
        }
        let took = micros.max(1) as f32;
        self.duration.set(match self.duration.get() {
            0.0 => took,
            usual => {
                let deviation = (took / usual).ln().clamp(-DEVIATION_MAX, DEVIATION_MAX);
                usual * (1.0 + deviation * STEP)
            }
        });
    }

    /// Compares a result with the usual ones, and then moves those towards it. `good_micros` is the
    /// time to the head of a good response, if that is to be compared.
    ///
    /// Of consecutive results of one backend only the first moves the usual values. Otherwise a
    /// backend that attracts all requests by failing fast would define what is usual.
    pub(super) fn compare(
        &self,
        backend: BackendSlot,
        is_error: bool,
        good_micros: Option<u64>,
    ) -> (ResultDeviation, Observation) {
        let mark = backend.0.wrapping_add(1);
        let is_same = self.last_backend.load(Relaxed) == mark;
        self.last_backend.store(mark, Relaxed);
        let (step, observation) = if is_same {
            (0.0, Observation::Backend)
        } else {
            (PEER_STEP, Observation::BackendAndGroup)
        };

        let usual_errors = self.errors.get();
        let errors = f32::from(is_error) - usual_errors;
        self.errors.set(usual_errors + errors * step);

        // The first time is a poor estimate of the usual one.
        let variance = match self.log_time.get() {
            0.0 => VARIANCE_TOLERATED,
            _ => self.variance.get(),
        };
        let time = good_micros.map(|micros| {
            let log_time = self.log_time(micros);
            let usual = match self.log_time.get() {
                0.0 => log_time,
                usual => usual,
            };
            let deviation = log_time - usual;
            let bounded = deviation.clamp(-DEVIATION_MAX, DEVIATION_MAX);
            self.log_time.set(usual + bounded * step);
            self.variance
                .set(variance + (bounded * bounded - variance) * STEP);
            deviation
        });
        let deviation = ResultDeviation {
            errors,
            time,
            variance,
            is_consecutive: is_same,
        };
        (deviation, observation)
    }

    /// Turns a good result that was compared a moment ago into an error.
    pub(super) fn amend(&self, observation: Observation) {
        if observation == Observation::BackendAndGroup {
            self.errors.set((self.errors.get() + PEER_STEP).min(1.0));
        }
    }

    /// Returns the ratio of this time to the usual one; `None` before the first good response.
    pub(super) fn relative_pace(&self, micros: u64) -> Option<f32> {
        let usual = self.log_time.get();
        (usual != 0.0).then(|| (self.log_time(micros) - usual).exp())
    }

    /// Returns the time to the head of a backend with this pace, in microseconds; `None` before the
    /// first good response.
    pub(super) fn micros_at(&self, pace: f32) -> Option<f32> {
        let usual = self.log_time.get();
        (usual != 0.0).then(|| (usual.exp() * pace - self.noise_micros()).max(0.0))
    }

    fn log_time(&self, micros: u64) -> f32 {
        (micros as f32 + self.noise_micros()).ln()
    }

    fn noise_micros(&self) -> f32 {
        NOISE_MICROS + self.duration.get() * NOISE_OF_DURATION
    }
}

/// Aligned so that no two workers share a cache line.
#[repr(align(128))]
struct WorkerNorms([Norm; CHUNK_SLOTS]);

impl Default for WorkerNorms {
    fn default() -> Self {
        WorkerNorms(std::array::from_fn(|_| Norm::default()))
    }
}

type NormChunk = Arc<[WorkerNorms]>;

/// The usual values of all group slots. A clone shares them.
#[derive(Clone)]
pub struct Norms {
    workers: usize,
    chunks: Arc<[NormChunk]>,
}

impl Norms {
    /// Creates an empty collection for `workers` workers; [`Norms::claim`] adds groups.
    #[must_use]
    pub fn new(workers: usize) -> Norms {
        Norms {
            workers,
            chunks: Arc::default(),
        }
    }

    /// Returns the handle of a group slot and clears its observations.
    pub fn claim(&mut self, slot: u32) -> GroupNorm {
        let chunk = slot as usize / CHUNK_SLOTS;
        let at = slot as usize % CHUNK_SLOTS;
        if chunk >= self.chunks.len() {
            let mut chunks = self.chunks.to_vec();
            chunks.resize_with(chunk + 1, || {
                (0..self.workers).map(|_| WorkerNorms::default()).collect()
            });
            self.chunks = chunks.into();
        }
        let chunk = Arc::clone(&self.chunks[chunk]);
        for worker in chunk.iter() {
            let norm = &worker.0[at];
            for value in [&norm.log_time, &norm.variance, &norm.errors, &norm.duration] {
                value.set(0.0);
            }
        }
        GroupNorm { chunk, at }
    }

    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let cells: usize = self.chunks.iter().map(|chunk| size_of_val(&**chunk)).sum();
        cells + self.chunks.len() * size_of::<NormChunk>()
    }
}

/// The usual values of one group. A clone refers to the same group.
#[derive(Clone)]
pub struct GroupNorm {
    chunk: NormChunk,
    at: usize,
}

impl GroupNorm {
    /// Returns the values of `worker`. Only that worker may change them.
    #[inline]
    pub(super) fn for_worker(&self, worker: WorkerId) -> &Norm {
        &self.chunk[worker.index()].0[self.at]
    }

    /// Returns the age in microseconds from which `worker` regards a request as old.
    #[inline]
    pub(crate) fn patience_micros(&self, worker: WorkerId) -> u64 {
        self.for_worker(worker).patience_micros()
    }

    /// Returns the values of the worker that has seen the most responses.
    pub(super) fn busiest(&self) -> &Norm {
        let busiest = self.all().max_by_key(|norm| norm.responses.load(Relaxed));
        busiest.expect("a node has a worker")
    }

    /// Returns the usual time to the head of a response, in microseconds, if it is known.
    #[must_use]
    pub fn usual_micros(&self) -> Option<f32> {
        self.busiest().micros_at(1.0)
    }

    /// Returns the number of responses, over all workers.
    #[must_use]
    pub fn responses(&self) -> u64 {
        let responses = self.all().map(|norm| norm.responses.load(Relaxed));
        responses.map(u64::from).sum()
    }

    fn all(&self) -> impl Iterator<Item = &Norm> {
        self.chunk.iter().map(|worker| &worker.0[self.at])
    }
}
