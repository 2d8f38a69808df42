//! The load board: each worker's requests in flight at each backend, and response times.
//!
//! A policy reads the load of a backend over all workers of the node, for every request. So the
//! values are stored densely and apart from the other counters: one array per worker, indexed by
//! the backend's stable slot. Each worker writes only its own array, without a lock or a locked
//! instruction; a reader adds up the workers and may miss a request or two that start at that
//! moment. The arrays come in chunks that never move, so a table can hold handles into them and new
//! backends only add chunks.
//!
//! The board also holds the peak EWMA of the response time, as in Finagle: a rise counts at once,
//! and then decays with a mean lifetime of [`DECAY_MILLIS`], even without new observations. Each
//! worker keeps its own average, and readers use the highest, so a slow response that one worker
//! saw counts for all.
//!
//! The adaptive policy counts only [`recent`] requests.
//! The requests in flight that other nodes have sent are in [`remote`].

mod recent;
pub(super) mod remote;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use weir_base::id::WorkerId;
use weir_telemetry::counter::Gauge;

pub(crate) use self::recent::Period;
use self::recent::{RecentRequests, WHOLE};
use self::remote::{RemoteLoad, RemoteLoads};
use super::judgement::{Reputation, Reputations, SharedReputation};

/// Number of backend slots in a chunk, which takes 5 KiB for each worker.
const CHUNK_SLOTS: usize = 256;

/// Mean lifetime of an observed response time (Finagle's and Linkerd's default).
const DECAY_MILLIS: u64 = 10_000;

/// Stamps count in units of 1024 us, so that 32 bits last seven weeks; they may wrap.
const STAMP_SHIFT: u32 = 10;
pub(super) const STAMP_MICROS: u64 = 1 << STAMP_SHIFT;
const DECAY_STAMPS: f64 = (DECAY_MILLIS * 1000 / STAMP_MICROS) as f64;

/// The number of times an observation is halved in one stamp, in units of 2^-32.
const HALVINGS_PER_STAMP: u64 =
    (std::f64::consts::LOG2_E / DECAY_STAMPS * (1_u64 << 32) as f64) as u64;

/// 2^-x from 0 to 1 as a polynomial in x, without its leading 1; off by less than 5 in a million.
const HALF_TO_THE: [f32; 4] = [-0.693_069_6, 0.239_482_5, -0.053_251_63, 0.006_838_764];

/// The values of one worker for one chunk of slots. Aligned so that no two workers share a cache
/// line.
#[repr(align(128))]
struct WorkerCells {
    in_flight: [Gauge; CHUNK_SLOTS],
    recent: [RecentRequests; CHUNK_SLOTS],
    /// The peak EWMA in microseconds as an f32 in the lower half, and the stamp of the observation
    /// in the upper half; 0 before the first one.
    cost: [AtomicU64; CHUNK_SLOTS],
}

impl Default for WorkerCells {
    fn default() -> Self {
        WorkerCells {
            in_flight: std::array::from_fn(|_| Gauge::default()),
            recent: std::array::from_fn(|_| RecentRequests::default()),
            cost: std::array::from_fn(|_| AtomicU64::new(0)),
        }
    }
}

/// One `WorkerCells` for each worker.
type Chunk = Arc<[WorkerCells]>;

/// The loads of all slots. A clone shares them.
#[derive(Clone)]
pub struct LoadBoard {
    workers: usize,
    chunks: Arc<[Chunk]>,
    reputations: Reputations,
    elsewhere: RemoteLoads,
}

impl LoadBoard {
    /// Creates a board without slots, for `workers` workers.
    #[must_use]
    pub fn new(workers: usize) -> LoadBoard {
        LoadBoard {
            workers,
            chunks: Arc::default(),
            reputations: Reputations::default(),
            elsewhere: RemoteLoads::default(),
        }
    }

    /// Returns the handle of `slot` and clears its observations. The board grows to hold it.
    pub fn claim(&mut self, slot: u32) -> BackendLoad {
        let (chunk, at) = place(slot);
        if chunk >= self.chunks.len() {
            let mut chunks = self.chunks.to_vec();
            chunks.resize_with(chunk + 1, || {
                (0..self.workers).map(|_| WorkerCells::default()).collect()
            });
            self.chunks = chunks.into();
        }
        let chunk = Arc::clone(&self.chunks[chunk]);
        for worker in chunk.iter() {
            worker.cost[at].store(0, Relaxed);
        }
        BackendLoad {
            chunk,
            at,
            reputation: self.reputations.claim(slot),
            others: self.elsewhere.claim(slot),
        }
    }

    /// Returns the reputation of a slot that was claimed.
    #[inline]
    pub(crate) fn reputation(&self, slot: u32) -> &Reputation {
        self.reputations.for_slot(slot)
    }

    /// Returns the recent requests in flight at a slot that was claimed, over all workers.
    #[inline]
    pub(crate) fn recent(&self, slot: u32, now_micros: u64) -> u32 {
        let (chunk, at) = place(slot);
        let workers = self.chunks[chunk].iter();
        let weights = workers.map(|worker| worker.recent[at].weight(now_micros));
        // Rounded, so that a request that has almost faded does not cost its backend a turn.
        weights.fold(WHOLE / 2, u32::saturating_add) / WHOLE
    }

    /// Returns the requests in flight that this node has not sent, for all slots.
    #[inline]
    #[must_use]
    pub fn elsewhere(&self) -> &RemoteLoads {
        &self.elsewhere
    }

    /// Returns the requests in flight at `slot`, over all workers; 0 if it was never claimed.
    #[inline]
    #[must_use]
    pub fn in_flight(&self, slot: u32) -> u32 {
        let (chunk, at) = place(slot);
        self.chunks.get(chunk).map_or(0, |chunk| sum(chunk, at))
    }

    /// Returns the expected response time at `slot`, in microseconds; `None` if unknown.
    #[inline]
    #[must_use]
    pub(crate) fn cost(&self, slot: u32, now_micros: u64) -> Option<f32> {
        let (chunk, at) = place(slot);
        cost(self.chunks.get(chunk)?, at, now_micros)
    }

    /// Returns the memory of the values that all workers share, in bytes.
    #[must_use]
    pub fn shared_memory_bytes(&self) -> usize {
        self.reputations.memory_bytes() + self.elsewhere.memory_bytes()
    }

    /// Returns the memory of the values that each worker keeps for itself, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let cells: usize = self.chunks.iter().map(|chunk| size_of_val(&**chunk)).sum();
        cells + self.chunks.len() * size_of::<Chunk>()
    }
}

/// The load of one slot.
#[derive(Clone)]
pub struct BackendLoad {
    chunk: Chunk,
    at: usize,
    reputation: SharedReputation,
    others: RemoteLoad,
}

impl BackendLoad {
    /// Adds a request in flight. Only `worker` itself may call it.
    #[inline]
    pub fn up(&self, worker: WorkerId) {
        self.chunk[worker.index()].in_flight[self.at].up();
    }

    /// Removes a request in flight. Only `worker` itself may call it.
    #[inline]
    pub fn down(&self, worker: WorkerId) {
        self.chunk[worker.index()].in_flight[self.at].down();
    }

    /// Sets the requests in flight of `worker`. Only `worker` itself may call it.
    pub fn set(&self, worker: WorkerId, in_flight: u32) {
        self.chunk[worker.index()].in_flight[self.at].set(in_flight);
    }

    /// Returns the requests in flight, over all workers.
    #[inline]
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        sum(&self.chunk, self.at)
    }

    /// Returns the requests in flight that this node has not sent.
    #[inline]
    #[must_use]
    pub fn others(&self) -> &RemoteLoad {
        &self.others
    }

    /// Returns what its requests have shown about the backend.
    #[inline]
    #[must_use]
    pub fn reputation(&self) -> &Reputation {
        self.reputation.get()
    }

    /// Counts a request as recent for about `patience_micros`. Only `worker` itself may call it.
    #[inline]
    pub(crate) fn add_recent(
        &self,
        worker: WorkerId,
        now_micros: u64,
        patience_micros: u64,
    ) -> Period {
        self.chunk[worker.index()].recent[self.at].add(now_micros, patience_micros)
    }

    /// Removes a recent request. Only `worker` itself may call it.
    #[inline]
    pub(crate) fn remove_recent(&self, worker: WorkerId, period: Period) {
        self.chunk[worker.index()].recent[self.at].remove(period);
    }

    /// Records a response time of `micros`. Only `worker` itself may call it. The clock must be the
    /// same for all workers.
    pub fn observe(&self, worker: WorkerId, micros: u64, now_micros: u64) {
        let cell = &self.chunk[worker.index()].cost[self.at];
        let now = stamp(now_micros);
        let took = (micros as f32).max(1.0);
        let smoothed = match unpack(cell.load(Relaxed)) {
            Some((cost, at)) if took < cost => {
                let kept = decay(at, now);
                cost * kept + took * (1.0 - kept)
            }
            _ => took,
        };
        let packed = u64::from(now) << 32 | u64::from(smoothed.to_bits());
        cell.store(packed, Relaxed);
    }

    /// Returns the expected response time, in microseconds; `None` if unknown.
    #[cfg(test)]
    pub(crate) fn cost(&self, now_micros: u64) -> Option<f32> {
        cost(&self.chunk, self.at, now_micros)
    }
}

fn place(slot: u32) -> (usize, usize) {
    let slot = slot as usize;
    (slot / CHUNK_SLOTS, slot % CHUNK_SLOTS)
}

#[inline]
fn sum(chunk: &[WorkerCells], at: usize) -> u32 {
    let workers = chunk.iter().map(|worker| worker.in_flight[at].read());
    workers.fold(0, u32::wrapping_add)
}

fn cost(chunk: &[WorkerCells], at: usize, now_micros: u64) -> Option<f32> {
    let now = stamp(now_micros);
    let workers = chunk.iter();
    let known = workers.filter_map(|worker| unpack(worker.cost[at].load(Relaxed)));
    known
        .map(|(cost, at)| cost * decay(at, now))
        .reduce(f32::max)
}

pub(crate) fn stamp(micros: u64) -> u32 {
    (micros >> STAMP_SHIFT) as u32
}

/// Returns the remaining weight of an observation that was made at `then`. The clocks of two
/// workers may differ a little: a time in the future counts as now.
fn decay(then: u32, now: u32) -> f32 {
    let age = now.wrapping_sub(then).cast_signed().max(0);
    // 2^-x with x in 32.32 bits: the integer part is an exponent, the rest a polynomial. A pick by
    // response time computes this for two backends and every worker, and `exp` would be half of its
    // cost.
    let halvings = u64::from(age.cast_unsigned()) * HALVINGS_PER_STAMP;
    let whole = ((halvings >> 32) as u32).min(126);
    let rest = (halvings as u32 >> 8) as f32 * (1.0 / (1 << 24) as f32);
    let scale = f32::from_bits((127 - whole) << 23);
    let [linear, square, cube, fourth] = HALF_TO_THE;
    scale * (1.0 + rest * (linear + rest * (square + rest * (cube + rest * fourth))))
}

fn unpack(packed: u64) -> Option<(f32, u32)> {
    let cost = f32::from_bits(packed as u32);
    (packed != 0).then_some((cost, (packed >> 32) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn workers_add_up_and_slots_do_not_mix() {
        let mut board = LoadBoard::new(3);
        let loads: Vec<BackendLoad> = (0..600).map(|slot| board.claim(slot)).collect();
        for (slot, load) in loads.iter().enumerate() {
            for worker in 0..3 {
                load.set(WorkerId(worker), slot as u32);
            }
            load.up(WorkerId(1));
            load.up(WorkerId(1));
            load.down(WorkerId(1));
        }
        for (slot, load) in (0..).zip(&loads) {
            assert_eq!(load.in_flight(), 3 * slot + 1);
            assert_eq!(board.in_flight(slot), 3 * slot + 1);
        }
        assert_eq!(board.in_flight(1_000_000), 0);
    }

    /// No cache line that one worker writes for a request is written by another worker, and neither
    /// is the adjacent line, which processors fetch in pairs.
    #[test]
    fn no_two_workers_write_one_line() {
        const PAIR: usize = 128;
        let mut board = LoadBoard::new(4);
        let mut writers = std::collections::BTreeMap::new();
        for slot in [0, 1, 15, 16, 255, 256, 511] {
            let load = board.claim(slot);
            for (worker, cells) in load.chunk.iter().enumerate() {
                let in_flight = std::ptr::from_ref(&cells.in_flight[load.at]).addr();
                let cost = std::ptr::from_ref(&cells.cost[load.at]).addr();
                for address in [in_flight, cost] {
                    let writer = writers.entry(address / PAIR).or_insert(worker);
                    assert_eq!(*writer, worker, "slot {slot}");
                }
            }
        }
        assert!(writers.len() > 4);
    }

    #[test]
    fn a_board_that_grows_keeps_what_its_clones_see() {
        let mut board = LoadBoard::new(1);
        let first = board.claim(7);
        let before = board.clone();
        let _ = board.claim(5000);
        first.up(WorkerId(0));
        assert_eq!((before.in_flight(7), board.in_flight(7)), (1, 1));
    }

    #[test]
    fn a_rise_counts_at_once_and_a_fall_slowly() {
        let load = LoadBoard::new(2).claim(0);
        assert_eq!(load.cost(SECOND), None);
        load.observe(WorkerId(0), 1000, SECOND);
        assert_eq!(load.cost(SECOND), Some(1000.0));
        load.observe(WorkerId(0), 50_000, SECOND);
        assert_eq!(load.cost(SECOND), Some(50_000.0));
        load.observe(WorkerId(0), 1000, 11 * SECOND);
        let after = load.cost(11 * SECOND).unwrap();
        let expected = 50_000.0 * (-1.0_f32).exp() + 1000.0 * (1.0 - (-1.0_f32).exp());
        assert!((after / expected - 1.0).abs() < 0.01, "{after} {expected}");
        let idle = load.cost(31 * SECOND).unwrap();
        assert!(idle < after * 0.15, "{idle}: silence decays too");
    }

    #[test]
    fn the_highest_worker_counts_and_a_clock_that_lags_does_no_harm() {
        let load = LoadBoard::new(2).claim(0);
        load.observe(WorkerId(0), 1000, 5 * SECOND);
        load.observe(WorkerId(1), 9000, 5 * SECOND + 3000);
        assert_eq!(load.cost(5 * SECOND), Some(9000.0));
    }

    #[test]
    fn a_slot_that_changes_hands_forgets_its_times() {
        let mut board = LoadBoard::new(1);
        board.claim(3).observe(WorkerId(0), 1000, SECOND);
        let next = board.claim(3);
        assert_eq!(next.cost(SECOND), None);
    }

    #[test]
    fn a_thousand_backends_take_at_most_25_kilobytes_per_worker() {
        let mut board = LoadBoard::new(1);
        let _ = board.claim(999);
        assert!(
            board.memory_bytes() <= 25 * 1024,
            "{}",
            board.memory_bytes()
        );
    }
}
