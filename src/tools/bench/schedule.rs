//! The times at which requests are due, at a constant rate that does not depend on responses.
//!
//! A generator that waits for a response before it sends the next request sends fewer requests
//! while the server is slow, and so measures least where latency is worst (coordinated omission).
//! Here each request has a scheduled time, and its latency is measured from that time.

/// A constant rate, in nanoseconds since the start.
#[derive(Clone, Debug)]
pub(super) struct ArrivalSchedule {
    interval: f64,
    /// Requests scheduled so far.
    count: u64,
    offset: f64,
    end: u64,
}

impl ArrivalSchedule {
    /// Creates the schedule of thread `index` of `of` threads, each of which sends `rate` requests
    /// per second until `end`. The starts are staggered, so that the requests of all threads
    /// together are evenly spaced, too.
    #[must_use]
    pub(super) fn new(rate: f64, index: usize, of: usize, end: u64) -> ArrivalSchedule {
        let interval = 1e9 / rate;
        ArrivalSchedule {
            interval,
            count: 0,
            offset: interval * index as f64 / of.max(1) as f64,
            end,
        }
    }

    /// Returns when the next request is due; `None` after the end.
    #[must_use]
    pub(super) fn next(&self) -> Option<u64> {
        // Multiplied instead of added up, so that rounding errors do not accumulate.
        let at = (self.offset + self.interval * self.count as f64) as u64;
        (at < self.end).then_some(at)
    }

    /// Returns the scheduled time of the next request and advances, if it is due by `now`.
    pub(super) fn take(&mut self, now: u64) -> Option<u64> {
        let at = self.next().filter(|at| *at <= now)?;
        self.count += 1;
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn all(rate: f64, index: usize, of: usize) -> Vec<u64> {
        let mut schedule = ArrivalSchedule::new(rate, index, of, SECOND);
        std::iter::from_fn(|| schedule.take(u64::MAX)).collect()
    }

    #[test]
    fn a_rate_is_met_exactly_and_evenly() {
        for rate in [1.0, 3.0, 1000.0, 333_333.0] {
            let times = all(rate, 0, 1);
            assert_eq!(times.len(), rate as usize);
            let even = SECOND as f64 / rate;
            for pair in times.windows(2) {
                let apart = (pair[1] - pair[0]) as f64;
                assert!((apart - even).abs() <= 1.0, "{apart}");
            }
        }
    }

    #[test]
    fn threads_that_share_a_rate_send_at_evenly_spaced_times() {
        let mut times: Vec<u64> = (0..4).flat_map(|index| all(250.0, index, 4)).collect();
        times.sort_unstable();
        assert_eq!(times.len(), 1000);
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] > 900_000));
    }

    #[test]
    fn no_request_is_due_early_and_late_ones_keep_their_time() {
        let mut schedule = ArrivalSchedule::new(1000.0, 0, 1, SECOND);
        assert_eq!(schedule.take(0), Some(0));
        assert_eq!(schedule.take(999_999), None);
        assert_eq!(schedule.next(), Some(1_000_000));
        assert_eq!(schedule.take(5_000_000), Some(1_000_000));
        assert_eq!(schedule.take(5_000_000), Some(2_000_000));
        let mut over = ArrivalSchedule::new(1.0, 0, 1, SECOND);
        assert_eq!((over.take(SECOND), over.take(9 * SECOND)), (Some(0), None));
    }
}
