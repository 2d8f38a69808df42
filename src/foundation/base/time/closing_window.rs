//! A period over which connections are closed, each at a time of its own.

use std::time::Duration;

use super::micros;

/// A period in microseconds, measured on its creator's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosingWindow {
    start: u64,
    end: u64,
}

impl ClosingWindow {
    /// Creates the window that begins at `start` and lasts for `length`.
    #[must_use]
    pub fn new(start: u64, length: Duration) -> ClosingWindow {
        ClosingWindow::last_part(start, length, 100)
    }

    /// Creates the window of the last `percent` of a time limit that begins at `start`.
    #[must_use]
    pub fn last_part(start: u64, limit: Duration, percent: u8) -> ClosingWindow {
        let limit = micros(limit);
        let end = start.saturating_add(limit);
        let length = limit / 100 * u64::from(percent.min(100));
        let start = end - length;
        ClosingWindow { start, end }
    }

    #[must_use]
    pub fn start(self) -> u64 {
        self.start
    }

    #[must_use]
    pub fn end(self) -> u64 {
        self.end
    }

    /// Returns the time for a hash. Uniform hashes get uniform times.
    #[must_use]
    pub fn closing_time(self, hash: u64) -> u64 {
        let offset = (u128::from(self.end - self.start) * u128::from(hash)) >> 64;
        self.start + offset as u64
    }

    /// Returns a time for a hash that stays the same when the window slides forward, until it has
    /// passed. So a window that begins again and again puts nothing off.
    #[must_use]
    pub fn closing_phase(self, hash: u64) -> u64 {
        let length = (self.end - self.start).max(1);
        let phase = self.closing_time(hash) - self.start;
        self.start + (phase + length - self.start % length) % length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_in_the_last_part_of_the_limit() {
        let limit = Duration::from_secs(4);
        let times = |percent| {
            let window = ClosingWindow::last_part(7, limit, percent);
            [0, 1 << 63, u64::MAX].map(|hash| window.closing_time(hash))
        };
        assert_eq!(times(50), [2_000_007, 3_000_007, 4_000_006]);
        assert_eq!(times(100), [7, 2_000_007, 4_000_006]);
        assert_eq!(times(0), [4_000_007; 3]);
    }

    #[test]
    fn phase_stays_while_the_window_slides() {
        let phase =
            |start| ClosingWindow::new(start, Duration::from_millis(1)).closing_phase(1 << 63);
        assert_eq!(
            [0, 300, 500, 501, 1400].map(phase),
            [500, 500, 500, 1500, 1500]
        );
    }
}
