//! The state that a worker keeps for a group between picks.

use weir_base::id::{GroupSlot, WorkerId};
use weir_base::splitmix::{STEP, mix};

/// The response time assumed for a backend before any was observed in its group (Linkerd's
/// default).
const TYPICAL_MICROS: f32 = 30_000.0;

/// The factor by which one observation moves the running median.
const MEDIAN_STEP: f32 = 1.03;

/// The state that a worker keeps for a group between picks. It is small, because a node has one for
/// each worker and group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PickState {
    /// The next turn; reduced modulo the number of turns when it is used.
    cursor: u32,
    /// The worker that keeps this state.
    worker: WorkerId,
    /// The running median of recent response times; 0 before the first.
    median_micros: f32,
    /// The last state of the random generator.
    random: u64,
}

impl Default for PickState {
    fn default() -> Self {
        PickState {
            cursor: 0,
            worker: WorkerId(0),
            median_micros: 0.0,
            random: STEP,
        }
    }
}

impl PickState {
    /// Creates the initial state: a position that differs by node (seed), worker and group.
    #[must_use]
    pub fn new(seed: u64, worker: WorkerId, group: GroupSlot) -> Self {
        let place = u64::from(group.0) << 16 | u64::from(worker.0);
        let mixed = mix(seed ^ mix(place.wrapping_add(STEP)));
        PickState {
            cursor: (mixed >> 32) as u32,
            worker,
            random: mixed,
            ..PickState::default()
        }
    }

    /// Takes back the turns since `before`, after a pick for a retry or a hedge. If such picks used
    /// up turns, a failing backend in a group of two would get the first attempt of every request,
    /// and the other one only the retries.
    pub(crate) fn return_turn(&mut self, before: PickState) {
        self.cursor = before.cursor;
    }

    /// Returns a state with a random cursor, for a pick that must not use up a turn.
    pub(super) fn fork(&mut self) -> PickState {
        let random = self.random();
        PickState {
            cursor: (random >> 32) as u32,
            random,
            ..*self
        }
    }

    /// Returns the worker that keeps this state.
    #[inline]
    pub(super) fn worker(&self) -> WorkerId {
        self.worker
    }

    /// Returns the cursor as a position below `count`.
    pub(super) fn start(self, count: u32) -> u32 {
        if self.cursor < count {
            self.cursor
        } else {
            self.cursor % count
        }
    }

    /// Makes the next search begin after `chosen`.
    pub(super) fn advance(&mut self, chosen: u32, count: u32) {
        self.cursor = if chosen + 1 < count { chosen + 1 } else { 0 };
    }

    /// Returns a random number from splitmix64, which is good enough here and takes two
    /// multiplications.
    #[inline]
    pub(super) fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(STEP);
        mix(self.random)
    }

    /// Returns the initial state for [`throw`] in one pick, independent of the pick's own draws.
    pub(super) fn dice(&self) -> u64 {
        !self.random
    }

    /// Returns the response time assumed for a backend without observations.
    pub(super) fn typical_micros(&self) -> f32 {
        if self.median_micros > 0.0 {
            self.median_micros
        } else {
            TYPICAL_MICROS
        }
    }

    /// Moves the running median a step towards an observation. It settles where half of the
    /// observations are above it.
    pub(super) fn saw(&mut self, micros: f32) {
        self.median_micros = match self.median_micros {
            0.0 => micros,
            median if micros > median => (median * MEDIAN_STEP).min(micros),
            median => (median / MEDIAN_STEP).max(micros),
        };
    }
}

/// A cheap generator that derives several numbers from one random number: a multiplicative
/// congruential generator. Only the upper half of each number is random enough (multiplier: Steele
/// and Vigna, "Computationally easy, spectrally good multipliers for congruential pseudorandom
/// number generators", 2022).
pub(super) struct Draws(u64);

impl Draws {
    #[inline]
    pub(super) fn new(random: u64) -> Draws {
        Draws(random | 1)
    }

    /// Returns a number whose upper half is random.
    #[inline]
    pub(super) fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(0xf135_7aea_2e62_a9c5);
        self.0
    }
}

/// Returns the next state and a random number below 100.
pub(super) fn throw(dice: u64) -> (u64, u64) {
    let dice = dice.wrapping_add(STEP);
    (dice, lot(dice))
}

/// Returns a number below 100 that depends on every bit of `value`.
pub(super) fn lot(value: u64) -> u64 {
    ((mix(value) >> 32) * 100) >> 32
}
