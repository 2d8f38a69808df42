//! Dates, deadlines and time windows. Callers pass in the current time.

pub mod closing_window;
pub mod date;
pub mod sliding_counter;
pub mod throttle;
pub mod ticks;
pub mod timer_wheel;

use std::time::Duration;

/// Converts a duration to microseconds, saturating.
#[inline]
#[must_use]
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Converts a duration to milliseconds, saturating.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
