//! A latency histogram with one writer: log-linear buckets of relaxed counters.
//!
//! The hot path computes one index and does one add; the control thread reads the buckets at any
//! time and rebuilds an `hdrhistogram` from them for merging and percentiles. Below 64 us a bucket
//! is 1 us wide, above that each power of two is divided into 64, so a bucket is never wider than
//! 1/64 of its value and its midpoint is within 0.8 % of every value in it.

use std::sync::OnceLock;

use crate::counter::Counter;

const SUB_BITS: u32 = 6;
const SUB_COUNT: u64 = 1 << SUB_BITS;
/// Values of 2^36 us (19 hours) and more are capped.
const VALUE_BITS_MAX: u32 = 36;
/// Number of ranges; each has the buckets of one power of two.
const RANGES: usize = (VALUE_BITS_MAX - SUB_BITS + 1) as usize;

type Range = OnceLock<Box<[Counter; SUB_COUNT as usize]>>;

/// A histogram of microseconds. Memory is allocated separately for each power of two (512 bytes),
/// with its first value: the latencies of one backend lie in a few of them, while all would take 16
/// KB, for each of ten thousand backends on each worker.
#[derive(Default)]
pub struct LatencyHistogram {
    ranges: OnceLock<Box<[Range; RANGES]>>,
    sum_micros: Counter,
}

impl LatencyHistogram {
    /// Counts one value. Only the owning worker may call it.
    #[inline]
    pub fn record_micros(&self, micros: u64) {
        if cfg!(weir_uncounted) {
            return;
        }
        self.bucket(micros).inc();
        self.sum_micros.add(micros);
    }

    /// Counts the same value several times. Only the owner may call it.
    pub fn record_many(&self, micros: u64, count: u64) {
        if count > 0 {
            self.bucket(micros).add(count);
            self.sum_micros.add(micros.saturating_mul(count));
        }
    }

    #[inline]
    fn bucket(&self, micros: u64) -> &Counter {
        let bucket = bucket_index(micros);
        let ranges = self.ranges.get_or_init(Box::default);
        let range = ranges[bucket >> SUB_BITS]
            .get_or_init(|| Box::new(std::array::from_fn(|_| Counter::default())));
        &range[bucket & (SUB_COUNT as usize - 1)]
    }

    /// Returns the sum of all values in microseconds.
    #[must_use]
    pub fn sum_micros(&self) -> u64 {
        self.sum_micros.read()
    }

    /// Calls `visit(lowest value of the bucket, highest value of the bucket, count)` for every
    /// bucket that is not empty, in rising order.
    pub fn visit(&self, mut visit: impl FnMut(u64, u64, u64)) {
        let ranges = self.ranges.get().map_or(&[][..], |ranges| &ranges[..]);
        for (place, range) in ranges.iter().enumerate() {
            let buckets = range.get().map_or(&[][..], |buckets| &buckets[..]);
            for (offset, bucket) in buckets.iter().enumerate() {
                let count = bucket.read();
                if count > 0 {
                    let (low, high) = bucket_bounds(place << SUB_BITS | offset);
                    visit(low, high, count);
                }
            }
        }
    }
}

fn bucket_index(micros: u64) -> usize {
    let value = micros.min((1 << VALUE_BITS_MAX) - 1);
    let bits = u64::BITS - value.leading_zeros();
    let shift = bits.saturating_sub(SUB_BITS + 1);
    ((u64::from(shift) << SUB_BITS) + (value >> shift)) as usize
}

fn bucket_bounds(index: usize) -> (u64, u64) {
    let index = index as u64;
    if index < 2 * SUB_COUNT {
        return (index, index);
    }
    let shift = (index >> SUB_BITS) - 1;
    let low = (index - (shift << SUB_BITS)) << shift;
    (low, low + (1 << shift) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_lies_in_its_bucket_and_no_bucket_is_wide() {
        let mut value = 0_u64;
        while value < 1 << VALUE_BITS_MAX {
            let (low, high) = bucket_bounds(bucket_index(value));
            assert!(
                low <= value && value <= high,
                "{value} not in {low}..={high}"
            );
            assert!(
                high - low <= value / SUB_COUNT,
                "{value} in too wide a bucket"
            );
            value += 1 + value / 97;
        }
        assert!(bucket_index(u64::MAX) >> SUB_BITS < RANGES);
    }

    #[test]
    fn recorded_values_are_visited_in_rising_order() {
        let histogram = LatencyHistogram::default();
        histogram.visit(|_, _, _| panic!("nothing was recorded"));
        for micros in [90_000_000, 7, 70, 7, u64::MAX, 0] {
            histogram.record_micros(micros);
        }
        let mut seen = Vec::new();
        histogram.visit(|low, high, count| seen.push((low, high, count)));
        let counts: Vec<u64> = seen.iter().map(|(_, _, count)| *count).collect();
        assert_eq!(counts, [1, 2, 1, 1, 1]);
        assert!(seen.is_sorted());
        assert!(seen[3].0 <= 90_000_000 && 90_000_000 <= seen[3].1);
    }

    #[test]
    fn buckets_follow_each_other_without_gap() {
        let mut next = 0;
        for index in 0..RANGES << SUB_BITS {
            let (low, high) = bucket_bounds(index);
            assert_eq!(low, next);
            next = high + 1;
        }
    }
}
