//! Ticks, the unit of all deadlines.
//!
//! A deadline may fire a tick or two late, never early. Ticks are short, because some deadlines are
//! short, too: 10 ms is a fifth of a timeout of 50 ms for a single attempt. Deadlines of a second
//! and more are rounded up to every tenth tick, so that thousands of idle connections wake a worker
//! ten times a second and not a hundred times.

use std::time::Duration;

/// Length of a tick in milliseconds.
pub const TICK_MILLIS: u64 = 10;

const TICK_NANOS: u32 = TICK_MILLIS as u32 * 1_000_000;

/// Deadlines at least this many ticks away are coalesced.
const FAR: u64 = 1000 / TICK_MILLIS;

/// Coalesced deadlines fire at multiples of this many ticks.
const GATHERED: u64 = 10;

/// Converts a duration to ticks, rounding up. One tick is added because part of the current tick
/// has already elapsed.
#[must_use]
pub fn ticks(duration: Duration) -> u64 {
    let rest = duration.subsec_nanos().div_ceil(TICK_NANOS);
    let whole = duration.as_secs().saturating_mul(1000 / TICK_MILLIS);
    whole.saturating_add(u64::from(rest) + 1)
}

/// A configured timeout, with its ticks precomputed: every request needs them four times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timeout {
    duration: Duration,
    ticks: u64,
}

impl From<Duration> for Timeout {
    fn from(duration: Duration) -> Timeout {
        let ticks = ticks(duration);
        Timeout { duration, ticks }
    }
}

impl Timeout {
    /// A timeout that never expires.
    pub const NEVER: Timeout = Timeout {
        duration: Duration::MAX,
        ticks: u64::MAX,
    };

    /// Returns the timeout as configured.
    #[must_use]
    pub fn duration(self) -> Duration {
        self.duration
    }

    /// Returns the timeout in ticks, as converted by [`ticks`].
    #[must_use]
    pub fn ticks(self) -> u64 {
        self.ticks
    }

    /// Returns the ticks in 32 bits, for places that store many timeouts; at most 497 days.
    #[must_use]
    pub fn few_ticks(self) -> u32 {
        u32::try_from(self.ticks).unwrap_or(u32::MAX)
    }
}

/// Returns the tick at which a deadline fires if it is set at tick `now` to expire at `tick`.
pub fn noticed_at(tick: u64, now: u64) -> u64 {
    match tick.saturating_sub(now) {
        0..FAR => tick,
        _ => (tick.saturating_add(GATHERED - 1) / GATHERED * GATHERED).max(tick),
    }
}

/// Returns the time from `micros`, counted from tick 0, until `tick` begins.
pub fn until(tick: u64, micros: u64) -> Duration {
    let due = tick.saturating_mul(TICK_MILLIS * 1000);
    Duration::from_micros(due.saturating_sub(micros))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_never_early_and_late_only_within_bounds() {
        for millis in [0, 1, 9, 10, 11, 50, 990, 1000, 60_000] {
            let wanted = Duration::from_millis(millis);
            for begun in 0..2 * TICK_MILLIS * 1000 {
                let now = begun / (TICK_MILLIS * 1000);
                let at = noticed_at(now + ticks(wanted), now);
                let waited = until(at, begun);
                assert!(waited >= wanted, "{waited:?} for {wanted:?}");
                let late = if millis < 950 { 20 } else { 120 };
                assert!(waited <= wanted + Duration::from_millis(late));
            }
        }
    }

    #[test]
    fn distant_deadlines_are_coalesced() {
        let now = 12_345;
        let noticed: std::collections::BTreeSet<u64> = (0..1000)
            .map(|tick| noticed_at(now + 5000 + tick, now))
            .collect();
        assert!(noticed.len() <= 101, "{}", noticed.len());
        assert_eq!(noticed_at(u64::MAX, now), u64::MAX);
    }
}
