//! Two counts over the last ten seconds, exact to the second.
//!
//! Counts are kept for each second and dropped when their second leaves the window. So the sums are
//! exact: they cover the last ten seconds, including the current one. Rejected: decaying means,
//! which remember a burst for too long or hide it.

use crate::cold::unlikely;

/// Length of the window in seconds.
pub const WINDOW_SECONDS: usize = 10;

#[derive(Clone, Debug, Default)]
pub struct SlidingCounter {
    /// Time of the newest cell, in seconds.
    second: u64,
    cells: [[u32; 2]; WINDOW_SECONDS],
    sums: [u64; 2],
}

impl SlidingCounter {
    /// Adds `count` to one of the two counts (`sort` 0 or 1) at the time `second`, which must not
    /// go back.
    #[inline]
    pub fn add(&mut self, second: u64, sort: usize, count: u32) {
        self.advance(second);
        let cell = &mut self.cells[place(self.second)][sort];
        *cell = cell.saturating_add(count);
        self.sums[sort] += u64::from(count);
    }

    /// Returns both sums of the ten seconds that end with `second`.
    #[inline]
    pub fn sums(&mut self, second: u64) -> [u64; 2] {
        self.advance(second);
        self.sums
    }

    /// Resets both counts.
    pub fn clear(&mut self) {
        self.cells = Default::default();
        self.sums = [0; 2];
    }

    /// Drops the seconds that have left the window.
    #[inline]
    fn advance(&mut self, second: u64) {
        if !unlikely(second > self.second) {
            return;
        }
        let passed = (second - self.second).min(WINDOW_SECONDS as u64);
        for step in 0..passed {
            let left = std::mem::take(&mut self.cells[place(second - step)]);
            for (sum, count) in self.sums.iter_mut().zip(left) {
                *sum = sum.saturating_sub(u64::from(count));
            }
        }
        self.second = second;
    }
}

fn place(second: u64) -> usize {
    (second % WINDOW_SECONDS as u64) as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sums_cover_the_last_ten_seconds(
            counts in proptest::collection::vec((0_u64..15, 0_usize..2, 0_u32..1000), 1..80),
        ) {
            let mut window = SlidingCounter::default();
            let (mut now, mut seen) = (0, Vec::new());
            for (passed, sort, count) in counts {
                now += passed;
                window.add(now, sort, count);
                seen.push((now, sort, u64::from(count)));
                let sum = |sort| {
                    let inside = seen.iter().filter(|seen| seen.0 + 10 > now && seen.1 == sort);
                    inside.map(|seen| seen.2).sum::<u64>()
                };
                prop_assert_eq!(window.sums(now), [sum(0), sum(1)]);
            }
            window.clear();
            prop_assert_eq!(window.sums(now), [0, 0]);
        }
    }
}
