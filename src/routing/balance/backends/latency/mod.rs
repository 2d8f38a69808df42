//! Response times of each backend, by the number of its requests in flight.
//!
//! A response time alone is ambiguous: a fast backend that is busy looks like a slow one that is
//! idle. So the times are kept by concurrency bucket: for 1, 2 to 3, 4 to 7 requests in flight and
//! so on. They fill one cache line for each backend, together with its *pace*: the ratio of its
//! times to those of its group, over all buckets. A time that was not observed lately is estimated:
//! it decays to the group's usual time multiplied by the pace, and the pace decays to 1, both with
//! the same mean lifetime. So a new backend starts with the values of its group, never at zero or
//! infinity; a backend that was slow once is tried again; and one observation of a busy backend
//! also predicts its idle time.
//!
//! Any worker may write to any line, with relaxed stores and no locked instruction: if two workers
//! write the same value at the same moment, one of the two observations is lost.

mod group_baseline;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub use group_baseline::{GroupNorm, GroupTraffic, Norms};

use super::load::{stamp, unpack};

/// The number of concurrency buckets: for 1, 2 to 3, 4 to 7 requests in flight and so on, and for
/// 64 or more.
pub const CONCURRENCY_BUCKETS: usize = 7;

/// Number of backend slots in a chunk, which takes 16 KiB: a cache line for each slot.
const CHUNK_SLOTS: usize = 256;

/// Weight of a time that was just observed: the next observation moves it by a tenth.
const TRUST_SEEN: f32 = 9.0;

/// Weight of an estimated time, in observations, so that one response does not decide alone.
const TRUST_DERIVED: f32 = 3.0;

/// An observation counts as at most this multiple of the group's usual time. A request that takes a
/// thousand times as long as the others says little about its backend.
const TIMES_MAX: f32 = 20.0;

/// The usual response time of a group by concurrency bucket, in microseconds.
pub type GroupBaseline = [f32; CONCURRENCY_BUCKETS];

/// Returns the bucket for this number of requests in flight, the new one included.
#[inline]
#[must_use]
pub fn bucket_of(requests: u32) -> usize {
    (requests.max(1).ilog2() as usize).min(CONCURRENCY_BUCKETS - 1)
}

/// A moment, and how fast observations decay.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Decay {
    now: u32,
    /// The duration of one stamp as a fraction of the mean lifetime, divided by 16, which is the
    /// exponent in [`Decay::kept`].
    rate: f32,
}

impl Decay {
    /// Creates a decay in which an observation of age `life_micros` counts for 1/e.
    #[must_use]
    pub fn new(now_micros: u64, life_micros: f32) -> Decay {
        let life = (life_micros / stamp_micros()).max(1.0);
        Decay {
            now: stamp(now_micros),
            rate: 1.0 / (16.0 * life),
        }
    }

    /// Returns the current time as a stamp.
    #[inline]
    pub(super) fn now(self) -> u32 {
        self.now
    }

    /// Returns the remaining weight of an observation that was made at `then`. (1 - t/16)^16
    /// approximates the exponential well enough here and takes four multiplications and no
    /// division.
    #[inline]
    fn kept(self, then: u32) -> f32 {
        // The clocks of two workers may differ a little: a time in the future counts as now.
        let age = self.now.wrapping_sub(then).cast_signed().max(0) as f32;
        let left = (1.0 - age * self.rate).max(0.0);
        let two = left * left;
        let four = two * two;
        let eight = four * four;
        eight * eight
    }
}

fn stamp_micros() -> f32 {
    super::load::STAMP_MICROS as f32
}

/// The times of one backend by bucket, and its pace. Each word has an f32 in its lower half and the
/// stamp of the last observation in its upper half; it is 0 before the first observation.
#[repr(align(64))]
struct LatencyProfile {
    times: [AtomicU64; CONCURRENCY_BUCKETS],
    pace: AtomicU64,
}

impl Default for LatencyProfile {
    fn default() -> Self {
        LatencyProfile {
            times: std::array::from_fn(|_| AtomicU64::new(0)),
            pace: AtomicU64::new(0),
        }
    }
}

impl LatencyProfile {
    #[inline]
    fn pace(&self, fading: Decay) -> (f32, f32) {
        faded(&self.pace, 1.0, fading)
    }

    #[inline]
    fn expect(&self, bucket: usize, usual: f32, fading: Decay) -> f32 {
        let (pace, _) = self.pace(fading);
        faded(&self.times[bucket], usual * pace, fading).0
    }

    fn observe(&self, bucket: usize, took: f32, usual: f32, fading: Decay) {
        let took = took.min(usual * TIMES_MAX);
        let (pace, pace_kept) = self.pace(fading);
        let (time, kept) = faded(&self.times[bucket], usual * pace, fading);
        store(&self.times[bucket], moved(time, took, kept), fading);
        store(&self.pace, moved(pace, took / usual, pace_kept), fading);
    }

    fn forget(&self) {
        for place in self.times.iter().chain([&self.pace]) {
            place.store(0, Relaxed);
        }
    }
}

/// Returns the stored value decayed towards `derived`, and the weight that is left of it.
#[inline]
fn faded(place: &AtomicU64, derived: f32, fading: Decay) -> (f32, f32) {
    let Some((value, then)) = unpack(place.load(Relaxed)) else {
        return (derived, 0.0);
    };
    let kept = fading.kept(then);
    (derived + (value - derived) * kept, kept)
}

/// Returns the expected value after one more observation.
fn moved(expected: f32, seen: f32, kept: f32) -> f32 {
    let trust = TRUST_DERIVED + (TRUST_SEEN - TRUST_DERIVED) * kept;
    expected + (seen - expected) / (1.0 + trust)
}

fn store(place: &AtomicU64, value: f32, fading: Decay) {
    place.store(
        u64::from(fading.now) << 32 | u64::from(value.to_bits()),
        Relaxed,
    );
}

type Chunk = Arc<[LatencyProfile]>;

/// The response times of all backend slots, one cache line for each. A clone shares them.
#[derive(Clone, Default)]
pub struct Latencies(Arc<[Chunk]>);

impl Latencies {
    /// Returns the handle of `slot` and clears its observations. The board grows to hold it.
    pub fn claim(&mut self, slot: u32) -> Latency {
        let chunk = slot as usize / CHUNK_SLOTS;
        let at = slot as usize % CHUNK_SLOTS;
        if chunk >= self.0.len() {
            let mut chunks = self.0.to_vec();
            chunks.resize_with(chunk + 1, || {
                (0..CHUNK_SLOTS)
                    .map(|_| LatencyProfile::default())
                    .collect()
            });
            self.0 = chunks.into();
        }
        let latency = Latency {
            chunk: Arc::clone(&self.0[chunk]),
            at,
        };
        latency.forget();
        latency
    }

    /// Returns the expected response time of `slot` in this bucket, in microseconds.
    #[inline]
    #[must_use]
    pub fn expect(&self, slot: u32, bucket: usize, usual: &GroupBaseline, fading: Decay) -> f32 {
        let slot = slot as usize;
        match self.0.get(slot / CHUNK_SLOTS) {
            Some(chunk) => chunk[slot % CHUNK_SLOTS].expect(bucket, usual[bucket], fading),
            None => usual[bucket],
        }
    }

    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let lines: usize = self.0.iter().map(|chunk| size_of_val(&**chunk)).sum();
        lines + self.0.len() * size_of::<Chunk>()
    }
}

/// The response times of one slot. A clone refers to the same slot.
#[derive(Clone)]
pub struct Latency {
    chunk: Chunk,
    at: usize,
}

impl Latency {
    /// Records a response time in this bucket.
    pub fn observe(&self, bucket: usize, took_micros: f32, usual: &GroupBaseline, fading: Decay) {
        self.line()
            .observe(bucket, took_micros, usual[bucket], fading);
    }

    /// Records a failure. It counts as a response of `penalty` times the usual time, in every
    /// bucket: a backend that fails fast has few requests in flight, and must not gain by that.
    /// Before usual times are known, a failure changes only the pace.
    pub(crate) fn observe_failure(
        &self,
        penalty: f32,
        usual: Option<&GroupBaseline>,
        fading: Decay,
    ) {
        let line = self.line();
        let (pace, pace_kept) = line.pace(fading);
        for (place, usual) in line.times.iter().zip(usual.into_iter().flatten()) {
            let (time, kept) = faded(place, usual * pace, fading);
            let seen = (usual * penalty).max(time);
            store(place, moved(time, seen, kept), fading);
        }
        let seen = penalty.max(pace);
        store(&line.pace, moved(pace, seen, pace_kept), fading);
    }

    /// Records the ratio of the backend's reported response time to the mean that its group
    /// reports.
    pub fn observe_pace(&self, seen: f32, fading: Decay) {
        let line = self.line();
        let (pace, kept) = line.pace(fading);
        store(&line.pace, moved(pace, seen, kept), fading);
    }

    /// Returns the expected response time in this bucket, in microseconds.
    #[must_use]
    pub fn expect(&self, bucket: usize, usual: &GroupBaseline, fading: Decay) -> f32 {
        self.line().expect(bucket, usual[bucket], fading)
    }

    /// Returns the ratio of the backend's times to its group's: 1 is equal, 2 is twice as slow.
    #[must_use]
    pub fn pace(&self, fading: Decay) -> f32 {
        self.line().pace(fading).0
    }

    /// Clears the observations of the slot, so that the values of its group apply.
    pub fn forget(&self) {
        self.line().forget();
    }

    fn line(&self) -> &LatencyProfile {
        &self.chunk[self.at]
    }
}

#[cfg(test)]
mod tests;
