//! Histogram of completions per event loop iteration. Many small iterations mean frequent wake-ups,
//! a few large ones mean bursts of load.

use crate::counter::Counter;

/// Upper bounds of the buckets, in completions; one more bucket holds everything above.
pub(crate) const BATCH_BOUNDS: [u64; 9] = [0, 1, 2, 4, 8, 16, 32, 64, 128];

/// Iterations by their number of completions.
#[derive(Debug, Default)]
pub struct BatchHistogram([Counter; BATCH_BOUNDS.len() + 1]);

impl BatchHistogram {
    /// Counts one iteration. Only the owning worker may call it.
    #[inline]
    pub fn record(&self, completions: u64) {
        let place = match completions {
            0 => 0,
            _ => 1 + completions.next_power_of_two().trailing_zeros() as usize,
        };
        self.0[place.min(BATCH_BOUNDS.len())].inc();
    }

    /// Returns the number of iterations in each bucket, not cumulative. The last bucket is for
    /// iterations above every bound.
    pub fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(Counter::read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iteration_is_counted_in_the_first_bucket_that_holds_it() {
        for completions in (0..300).chain([u64::MAX >> 1]) {
            let counts = BatchHistogram::default();
            counts.record(completions);
            let place = counts.iter().position(|count| count == 1);
            let wanted = BATCH_BOUNDS.partition_point(|bound| *bound < completions);
            assert_eq!(place, Some(wanted), "{completions}");
        }
    }
}
