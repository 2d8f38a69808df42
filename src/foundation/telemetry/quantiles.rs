//! Percentiles of one latency over all workers.
//!
//! Percentiles of workers cannot be averaged, so the buckets are merged first. Each bucket counts
//! as its midpoint, which is within 0.8 % of every value in it.

use crate::histogram::LatencyHistogram;

/// Percentiles in microseconds; all zero when nothing was counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quantiles {
    /// Number of values.
    pub count: u64,
    /// Half of the values are at most this.
    pub p50: u64,
    /// Nine of ten values are at most this.
    pub p90: u64,
    /// 95 of 100 values are at most this.
    pub p95: u64,
    /// 99 of 100 values are at most this.
    pub p99: u64,
    /// 999 of 1000 values are at most this.
    pub p999: u64,
    pub max: u64,
}

/// The buckets of several histograms together, in rising order.
#[derive(Clone, Debug, Default)]
pub struct Buckets(Vec<Bucket>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Bucket {
    low: u64,
    high: u64,
    count: u64,
}

impl Buckets {
    /// Adds up the buckets of these histograms.
    #[must_use]
    pub fn from_histograms<'a>(histograms: impl Iterator<Item = &'a LatencyHistogram>) -> Buckets {
        let mut all = Vec::new();
        for histogram in histograms {
            histogram.visit(|low, high, count| all.push(Bucket { low, high, count }));
        }
        all.sort_unstable();
        all.dedup_by(|next, last| {
            let is_same = next.low == last.low;
            last.count += if is_same { next.count } else { 0 };
            is_same
        });
        all.shrink_to_fit();
        Buckets(all)
    }

    /// Combines each count with that of the same bucket in `other`.
    pub(crate) fn combine(&mut self, other: &Buckets, operation: fn(u64, u64) -> u64) {
        for theirs in &other.0 {
            match self.0.binary_search_by_key(&theirs.low, |own| own.low) {
                Ok(at) => self.0[at].count = operation(self.0[at].count, theirs.count),
                Err(at) => {
                    let count = operation(0, theirs.count);
                    self.0.insert(at, Bucket { count, ..*theirs });
                }
            }
        }
        self.0.retain(|bucket| bucket.count > 0);
    }

    /// Returns the midpoint and the count of each bucket.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0
            .iter()
            .map(|bucket| (bucket.low.midpoint(bucket.high), bucket.count))
    }

    /// Returns the lowest value, the highest value and the count of each bucket, one after the
    /// other.
    #[must_use]
    pub fn flat(&self) -> Vec<u64> {
        let buckets = self.0.iter();
        buckets
            .flat_map(|bucket| [bucket.low, bucket.high, bucket.count])
            .collect()
    }

    /// Returns the percentiles of all values.
    #[must_use]
    pub fn quantiles(&self) -> Quantiles {
        let count: u64 = self.0.iter().map(|bucket| bucket.count).sum();
        Quantiles {
            count,
            p50: self.quantile(0.5, count),
            p90: self.quantile(0.9, count),
            p95: self.quantile(0.95, count),
            p99: self.quantile(0.99, count),
            p999: self.quantile(0.999, count),
            max: self.quantile(1.0, count),
        }
    }

    /// Returns the value below which this share of all `count` values lies, or 0 if there are none.
    fn quantile(&self, share: f64, count: u64) -> u64 {
        let rank = ((share * count as f64).ceil() as u64).clamp(1, count.max(1));
        let mut seen = 0;
        for bucket in &self.0 {
            seen += bucket.count;
            if seen >= rank {
                return bucket.low.midpoint(bucket.high);
            }
        }
        0
    }
}

/// Computes the percentiles of all these histograms together.
#[must_use]
pub fn quantiles<'a>(histograms: impl Iterator<Item = &'a LatencyHistogram>) -> Quantiles {
    Buckets::from_histograms(histograms).quantiles()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_cover_all_workers_and_are_within_one_percent() {
        let workers = [LatencyHistogram::default(), LatencyHistogram::default()];
        for micros in 1..=100_000_u64 {
            workers[usize::from(micros > 90_000)].record_micros(micros);
        }
        let got = quantiles(workers.iter());
        assert_eq!(got.count, 100_000);
        let wanted = [50_000, 90_000, 99_000, 99_900, 100_000];
        for (got, wanted) in [got.p50, got.p90, got.p99, got.p999, got.max]
            .into_iter()
            .zip(wanted)
        {
            let wrong = got.abs_diff(wanted);
            assert!(wrong * 100 <= wanted, "{got} instead of {wanted}");
        }
    }

    #[test]
    fn percentiles_of_no_values_are_zero() {
        assert_eq!(
            quantiles([LatencyHistogram::default()].iter()),
            Quantiles::default()
        );
    }

    #[test]
    fn buckets_of_workers_are_added_and_in_order() {
        let workers = [LatencyHistogram::default(), LatencyHistogram::default()];
        workers[0].record_micros(50);
        workers[1].record_micros(7);
        workers[1].record_micros(50);
        workers[1].record_micros(1000);
        let flat = Buckets::from_histograms(workers.iter()).flat();
        assert_eq!(flat, [7, 7, 1, 50, 50, 2, 1000, 1007, 1]);
    }
}
