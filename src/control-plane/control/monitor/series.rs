//! Measurements over time: samples at equal intervals, of which the newest are kept.
//!
//! All series together hold at most [`SAMPLES_MAX`] samples, so the memory of a node does not
//! depend on the number of its backends. With many backends, each has a shorter history.

use std::collections::VecDeque;

/// Maximum number of samples in one series: an hour, at intervals of five seconds.
pub(super) const SERIES_MAX: usize = 720;

/// Maximum number of samples of all backends together: 32 bytes each, some 12 MiB.
pub(super) const SAMPLES_MAX: usize = 400_000;

/// Minimum capacity of a series, however many series there are.
const SERIES_LEAST: usize = 12;

/// Returns the capacity of each series if there are `series` of them.
pub(super) fn room_for(series: usize) -> usize {
    (SAMPLES_MAX / series.max(1)).clamp(SERIES_LEAST, SERIES_MAX)
}

#[derive(Clone, Debug)]
pub(super) struct Series<T> {
    /// Samples with their second since 1970, the oldest first.
    samples: VecDeque<(u32, T)>,
}

impl<T> Default for Series<T> {
    fn default() -> Self {
        Series {
            samples: VecDeque::new(),
        }
    }
}

impl<T: Copy> Series<T> {
    /// Adds a sample, and removes the oldest ones beyond `room`.
    pub(super) fn add(&mut self, second: u64, sample: T, room: usize) {
        while self.samples.len() >= room.max(1) {
            self.samples.pop_front();
        }
        let second = u32::try_from(second).unwrap_or(u32::MAX);
        self.samples.push_back((second, sample));
    }

    /// Returns the samples after this second, the oldest first.
    pub(super) fn after(&self, second: u64) -> impl Iterator<Item = (u32, T)> + '_ {
        let samples = self.samples.iter().copied();
        samples.filter(move |(at, _)| u64::from(*at) > second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_keeps_its_newest_samples_within_a_shared_limit() {
        let mut series = Series::default();
        for second in 0..1000 {
            series.add(second, second as u32, room_for(1));
        }
        assert_eq!(series.after(0).count(), SERIES_MAX);
        assert_eq!(
            series.after(997).collect::<Vec<_>>(),
            [(998, 998), (999, 999)]
        );
        series.add(1000, 1000, 10);
        assert_eq!(series.after(0).count(), 10, "more series share the memory");
        for count in [1, 100, 1000, 10_000, 33_333] {
            assert!(room_for(count) * count <= SAMPLES_MAX.max(count * SERIES_LEAST));
        }
        assert_eq!(room_for(1_000_000), SERIES_LEAST);
    }
}
