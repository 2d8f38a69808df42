//! The usual response times of a group, used where nothing else is known.
//!
//! Each worker averages the responses that it received itself, because shared averages would be a
//! cache line that all workers write. Failures are left out.
//!
//! The traffic of the group ([`GroupTraffic`]) is kept here as well: how often a backend responds,
//! over all workers, and its requests in flight. Each worker updates its own copy of these averages
//! once in [`LOOK_EVERY`] responses, so a pick has nothing to add up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use weir_base::id::WorkerId;

use super::{CONCURRENCY_BUCKETS, GroupBaseline};
use crate::backends::load::{STAMP_MICROS, stamp};

/// Number of group slots in a chunk, which takes 3.5 KiB for each worker.
const CHUNK_SLOTS: usize = 64;

/// Maximum number of observations over which the usual time of a group is averaged.
const NORM_COUNT_MAX: u64 = 255;

/// Weight, in observations, of a usual time copied from the nearest bucket.
const NORM_DERIVED: u64 = 16;

/// Number of responses of a worker between two updates of a group's traffic.
const LOOK_EVERY: u32 = 16;

/// Weight of one update in the moving average.
const LOOK_SHARE: f32 = 0.125;

/// Upper bound of the mean time between two responses of a backend, in microseconds.
const INTERVAL_MAX: f32 = 1e6;

/// The traffic of a group, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GroupTraffic {
    /// Mean time between two responses of one backend, in microseconds, at most a second.
    pub interval_micros: f32,
    /// Mean number of requests in flight at one backend.
    pub under_way: f32,
}

/// The usual times of one group, as one worker sees them.
struct Norm {
    means: [AtomicU32; CONCURRENCY_BUCKETS],
    /// Responses of this worker; wraps around.
    answers: AtomicU32,
    /// Number of observations in each bucket, a byte each.
    counts: AtomicU64,
    /// The stamp of the last update, and the number of responses of all workers until then.
    looked: AtomicU64,
    /// The moving averages of [`GroupTraffic`], as two f32; 0 before the second update.
    traffic: AtomicU64,
}

impl Default for Norm {
    fn default() -> Self {
        Norm {
            means: std::array::from_fn(|_| AtomicU32::new(0)),
            answers: AtomicU32::new(0),
            counts: AtomicU64::new(0),
            looked: AtomicU64::new(0),
            traffic: AtomicU64::new(0),
        }
    }
}

impl Norm {
    #[inline]
    fn usual(&self) -> Option<GroupBaseline> {
        let seen = self.counts.load(Relaxed) != 0;
        seen.then(|| std::array::from_fn(|bucket| f32::from_bits(self.means[bucket].load(Relaxed))))
    }

    fn observe(&self, bucket: usize, took: f32) {
        let counts = self.counts.load(Relaxed);
        let (mean, count) = match (self.usual(), count_of(counts, bucket)) {
            (None, _) => (took, 0),
            (Some(usual), 0) => (usual[bucket], NORM_DERIVED),
            (Some(usual), count) => (usual[bucket], count),
        };
        let mean = mean + (took - mean) / (count + 1) as f32;
        self.means[bucket].store(mean.to_bits(), Relaxed);
        let count = (count + 1).min(NORM_COUNT_MAX);
        let shift = 8 * bucket;
        self.counts
            .store(counts & !(0xff << shift) | count << shift, Relaxed);
        self.derive();
    }

    /// Fills each bucket without observations with the time of the nearest lower bucket that has
    /// some, or else of the nearest higher one.
    fn derive(&self) {
        let counts = self.counts.load(Relaxed);
        let lowest = (counts.trailing_zeros() / 8) as usize;
        let mut last = self.means[lowest.min(CONCURRENCY_BUCKETS - 1)].load(Relaxed);
        for (bucket, mean) in self.means.iter().enumerate() {
            match count_of(counts, bucket) {
                0 => mean.store(last, Relaxed),
                _ => last = mean.load(Relaxed),
            }
        }
    }
}

impl Norm {
    /// Counts a response; returns true if an update of the traffic is due.
    fn answered(&self) -> bool {
        let answers = self.answers.load(Relaxed).wrapping_add(1);
        self.answers.store(answers, Relaxed);
        answers.is_multiple_of(LOOK_EVERY)
    }

    fn traffic(&self) -> Option<GroupTraffic> {
        let packed = self.traffic.load(Relaxed);
        (packed != 0).then(|| GroupTraffic {
            interval_micros: f32::from_bits((packed >> 32) as u32),
            under_way: f32::from_bits(packed as u32),
        })
    }

    /// Updates the traffic; `answers` is the number of responses of all workers until now.
    fn look(&self, answers: u32, backends: f32, under_way: f32, now_micros: u64) {
        let looked = self.looked.load(Relaxed);
        let then = (looked >> 32) as u32;
        let before = looked as u32;
        let now = stamp(now_micros);
        let passed = now.wrapping_sub(then).cast_signed();
        let more = answers.wrapping_sub(before);
        if looked != 0 && (passed <= 0 || more == 0) {
            return;
        }
        self.looked
            .store(u64::from(now) << 32 | u64::from(answers), Relaxed);
        if looked == 0 {
            return;
        }
        let passed = passed as f32 * STAMP_MICROS as f32;
        let interval = (passed * backends / more as f32).min(INTERVAL_MAX);
        let seen = GroupTraffic {
            interval_micros: interval,
            under_way: under_way / backends,
        };
        let held = self.traffic().unwrap_or(seen);
        let interval =
            held.interval_micros + (seen.interval_micros - held.interval_micros) * LOOK_SHARE;
        let under_way = held.under_way + (seen.under_way - held.under_way) * LOOK_SHARE;
        let packed = u64::from(interval.to_bits()) << 32 | u64::from(under_way.to_bits());
        self.traffic.store(packed, Relaxed);
    }
}

fn count_of(counts: u64, bucket: usize) -> u64 {
    counts >> (8 * bucket) & 0xff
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

/// The usual times of all group slots. A clone shares them.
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
            for word in [&norm.counts, &norm.looked, &norm.traffic] {
                word.store(0, Relaxed);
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

/// The usual times of one group. A clone refers to the same group.
#[derive(Clone)]
pub struct GroupNorm {
    chunk: NormChunk,
    at: usize,
}

impl GroupNorm {
    /// Returns the usual response times as `worker` sees them, or as another worker does if
    /// `worker` has observed none; `None` if no worker has.
    #[inline]
    #[must_use]
    pub fn usual(&self, worker: WorkerId) -> Option<GroupBaseline> {
        let own = self
            .chunk
            .get(worker.index())
            .and_then(|worker| worker.0[self.at].usual());
        own.or_else(|| {
            self.chunk
                .iter()
                .find_map(|worker| worker.0[self.at].usual())
        })
    }

    /// Returns the number of observed responses, over all workers.
    #[must_use]
    pub fn answers(&self) -> u64 {
        let workers = self.chunk.iter();
        let answers = workers.map(|worker| worker.0[self.at].answers.load(Relaxed));
        answers.map(u64::from).sum()
    }

    /// Returns the traffic as `worker` sees it; `None` before its second update.
    #[inline]
    #[must_use]
    pub fn traffic(&self, worker: WorkerId) -> Option<GroupTraffic> {
        self.chunk.get(worker.index())?.0[self.at].traffic()
    }

    /// Records a response time in this bucket; returns true if the worker should update the
    /// traffic. Only `worker` itself may call it.
    pub fn observe(&self, worker: WorkerId, bucket: usize, took_micros: f32) -> bool {
        let norm = &self.chunk[worker.index()].0[self.at];
        norm.observe(bucket, took_micros);
        norm.answered()
    }

    /// Updates the traffic; `under_way` is the number of requests in flight at all `backends`. Only
    /// `worker` itself may call it.
    pub fn look(&self, worker: WorkerId, backends: usize, under_way: u32, now_micros: u64) {
        let workers = self.chunk.iter();
        let answers = workers
            .map(|worker| worker.0[self.at].answers.load(Relaxed))
            .fold(0, u32::wrapping_add);
        let norm = &self.chunk[worker.index()].0[self.at];
        norm.look(
            answers,
            backends.max(1) as f32,
            under_way as f32,
            now_micros,
        );
    }
}
