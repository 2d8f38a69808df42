//! The current state of a whole group: panic mode, its circuit breaker, and how many of its
//! exchanges succeeded, which shows whether a failing backend differs from the others.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};

use strum::{EnumString, IntoStaticStr};
use weir_base::id::WorkerId;
use weir_telemetry::health::EjectionStats;

use super::ExchangeResult;
use crate::backends::policy::SharedFailoverState;
use crate::backends::restart::PROBE_INTERVAL;
use crate::backends::sticky::SessionMoves;

/// The state of a circuit breaker, as workers and metrics see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum BreakerState {
    /// All requests pass.
    Closed = 0,
    /// A few requests pass.
    HalfOpen = 1,
    /// No request passes.
    Open = 2,
}

impl BreakerState {
    /// Returns the name used in metrics and status pages.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The state of a whole group. A clone refers to the same group.
#[derive(Clone, Debug, Default)]
pub struct GroupStanding(Arc<Cell>);

#[derive(Debug, Default)]
struct Cell {
    panicking: AtomicBool,
    awaits_checks: AtomicBool,
    breaker: AtomicU8,
    /// The number of requests that the half-open breaker still lets through.
    half_open_permits: AtomicU32,
    /// The expected time of each [`Return`], in milliseconds since 1970; 0 if unknown.
    returns: [AtomicU64; 2],
    /// When a waiting request last tried a refusing backend, in microseconds since 1970.
    probed: AtomicU64,
    ejections: EjectionStats,
    failover: SharedFailoverState,
    session_moves: SessionMoves,
    /// Results of exchanges by worker; each worker writes only its own.
    results: Box<[OnceLock<Box<PaddedCount>>]>,
}

/// The alignment keeps the counts of two workers on different cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct PaddedCount(SharedResults);

/// The numbers of successful and failed exchanges, modulo 2^32.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Results {
    /// Responses without a failure, and relayed connections.
    pub well: u32,
    /// Failures of any kind.
    pub failed: u32,
    /// Failures without any response.
    pub no_response: u32,
}

impl Results {
    /// Returns what was added since `before`.
    #[must_use]
    pub fn since(self, before: Results) -> Results {
        Results {
            well: growth(self.well, before.well),
            failed: growth(self.failed, before.failed),
            no_response: growth(self.no_response, before.no_response),
        }
    }
}

/// Returns how much a count has grown. The number of successes can fall: a response that breaks
/// off no longer counts as one.
fn growth(now: u32, before: u32) -> u32 {
    now.wrapping_sub(before)
        .cast_signed()
        .max(0)
        .cast_unsigned()
}

/// Adds to a count that only one worker writes, so no atomic addition is needed.
#[inline]
fn add(count: &AtomicU32, more: u32) {
    count.store(count.load(Relaxed).wrapping_add(more), Relaxed);
}

/// Results that other workers may read.
#[derive(Debug, Default)]
pub(super) struct SharedResults([AtomicU32; 3]);

impl SharedResults {
    pub(super) fn get(&self) -> Results {
        Results {
            well: self.0[0].load(Relaxed),
            failed: self.0[1].load(Relaxed),
            no_response: self.0[2].load(Relaxed),
        }
    }

    pub(super) fn set(&self, results: Results) {
        self.0[0].store(results.well, Relaxed);
        self.0[1].store(results.failed, Relaxed);
        self.0[2].store(results.no_response, Relaxed);
    }
}

/// The event that clients of an unavailable group wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Return {
    /// The first backend returns.
    Backend,
    /// The breaker becomes half-open.
    Breaker,
}

impl GroupStanding {
    /// Creates the state of a group that `workers` workers send to.
    #[must_use]
    pub fn new(workers: usize) -> GroupStanding {
        GroupStanding(Arc::new(Cell {
            results: (0..workers).map(|_| OnceLock::new()).collect(),
            ..Cell::default()
        }))
    }

    /// Counts the result of an exchange of `worker`. Only that worker may call it.
    #[inline]
    pub fn count(&self, worker: WorkerId, outcome: ExchangeResult) {
        let Some(cell) = self.0.results.get(worker.index()) else {
            return;
        };
        let PaddedCount(SharedResults([well, failed, no_response])) =
            &**cell.get_or_init(Box::default);
        match outcome {
            ExchangeResult::Responded | ExchangeResult::Connected => return add(well, 1),
            ExchangeResult::Whole => return,
            // The response was counted as a success when its head arrived.
            ExchangeResult::BrokeOff => add(well, u32::MAX),
            ExchangeResult::ConnectFailed | ExchangeResult::NoResponse => add(no_response, 1),
            ExchangeResult::ServerFailed => {}
        }
        add(failed, 1);
    }

    /// Returns the results of all workers.
    #[must_use]
    pub fn results(&self) -> Results {
        let all = self
            .0
            .results
            .iter()
            .filter_map(|cell| Some(cell.get()?.0.get()));
        all.fold(Results::default(), |sum, one| Results {
            well: sum.well.wrapping_add(one.well),
            failed: sum.failed.wrapping_add(one.failed),
            no_response: sum.no_response.wrapping_add(one.no_response),
        })
    }

    /// Returns the expected time of the event in milliseconds since 1970; 0 if unknown.
    #[must_use]
    pub fn returns(&self, what: Return) -> u64 {
        self.0.returns[what as usize].load(Relaxed)
    }

    /// Sets the expected time of the event. Workers must not call it.
    pub fn set_returns(&self, what: Return, unix_millis: u64) {
        self.0.returns[what as usize].store(unix_millis, Relaxed);
    }

    /// Returns true for one caller in each [`PROBE_INTERVAL`], also if the clock is set back.
    #[must_use]
    pub fn take_probe(&self, unix_micros: u64) -> bool {
        let taken = self.0.probed.fetch_update(Relaxed, Relaxed, |last| {
            let passed = u128::from(unix_micros.abs_diff(last));
            (passed >= PROBE_INTERVAL.as_micros()).then_some(unix_micros)
        });
        taken.is_ok()
    }

    /// Returns the counts of ejections in the group. Workers must not change them.
    #[must_use]
    pub fn ejections(&self) -> &EjectionStats {
        &self.0.ejections
    }

    #[must_use]
    pub fn failover(&self) -> &SharedFailoverState {
        &self.0.failover
    }

    #[must_use]
    pub fn session_moves(&self) -> &SessionMoves {
        &self.0.session_moves
    }

    /// Returns whether the group is in panic mode: no backend works, so ejections are ignored.
    #[inline]
    #[must_use]
    pub fn is_panicking(&self) -> bool {
        self.0.panicking.load(Relaxed)
    }

    pub(crate) fn set_panicking(&self, panicking: bool) {
        self.0.panicking.store(panicking, Relaxed);
    }

    /// Returns whether requests may be waiting for the first check of a backend.
    #[must_use]
    pub fn awaits_checks(&self) -> bool {
        self.0.awaits_checks.load(Acquire)
    }

    /// Sets [`awaits_checks`](Self::awaits_checks). Workers must not call it.
    pub fn set_awaits_checks(&self, awaits_checks: bool) {
        self.0.awaits_checks.store(awaits_checks, Release);
    }

    /// Returns the state of the group's circuit breaker.
    #[inline]
    #[must_use]
    pub fn breaker(&self) -> BreakerState {
        match self.0.breaker.load(Acquire) {
            0 => BreakerState::Closed,
            1 => BreakerState::HalfOpen,
            _ => BreakerState::Open,
        }
    }

    /// Sets the state of the group's circuit breaker, and how many exchanges may pass while it is
    /// half-open. Workers must not call it.
    pub fn set_breaker(&self, state: BreakerState, permits: u32) {
        self.0.half_open_permits.store(permits, Relaxed);
        self.0.breaker.store(state as u8, Release);
    }

    /// Returns whether the circuit breaker lets an exchange through. Half-open, it does so only
    /// for a few.
    #[inline]
    #[must_use]
    pub(crate) fn lets_through(&self) -> bool {
        let permits = &self.0.half_open_permits;
        self.breaker() == BreakerState::Closed
            || permits
                .fetch_update(AcqRel, Acquire, |left| left.checked_sub(1))
                .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_open_breaker_lets_as_many_through_as_permitted() {
        let standing = GroupStanding::default();
        assert!(standing.lets_through());
        standing.set_breaker(BreakerState::Open, 0);
        assert!(!standing.lets_through());
        standing.set_breaker(BreakerState::HalfOpen, 5);
        let through = AtomicU32::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let passed = (0..1000).filter(|_| standing.lets_through());
                    through.fetch_add(passed.count() as u32, Relaxed);
                });
            }
        });
        assert_eq!(through.into_inner(), 5);
    }
}
