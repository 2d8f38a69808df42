//! Limits the rate of writes of one node, and of reads after events, by a token bucket. Time is an
//! argument.

use std::time::{Duration, Instant};

/// Maximum number of requests at once after a pause.
const BURST: u32 = 50;

/// Time to earn one token: a sustained rate of 100 requests a second. With 25, a node spent most of
/// the time of a change waiting for its token, and fell behind at 1,000 changes a second.
const ONE: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct TokenBucket {
    /// Time at which the bucket is full again.
    full: Instant,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(super) fn new(now: Instant) -> TokenBucket {
        TokenBucket { full: now }
    }

    /// Returns the time until a token can be used, without taking it.
    pub(super) fn next_turn(&self, now: Instant) -> Duration {
        (self.full.max(now) + ONE - now).saturating_sub(BURST * ONE)
    }

    /// Takes one token; returns the time to wait before using it.
    pub(super) fn wait_for_one(&mut self, now: Instant) -> Duration {
        let wait = self.next_turn(now);
        self.full = self.full.max(now) + ONE;
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_free_and_then_each_write_waits_for_its_turn() {
        let start = Instant::now();
        let mut pace = TokenBucket::new(start);
        for _ in 0..BURST {
            assert_eq!(pace.wait_for_one(start), Duration::ZERO);
        }
        for turn in 1..=10 {
            assert_eq!(pace.wait_for_one(start), turn * ONE);
        }
        // After a long pause the bucket is full again, but holds no more than one burst.
        let later = start + 1000 * ONE;
        for _ in 0..BURST {
            assert_eq!(pace.wait_for_one(later), Duration::ZERO);
        }
        assert_eq!(pace.wait_for_one(later), ONE);
    }

    #[test]
    fn waiting_as_told_never_exceeds_the_rate() {
        let start = Instant::now();
        let (mut pace, mut now) = (TokenBucket::new(start), start);
        for _ in 0..500 {
            now += pace.wait_for_one(now);
        }
        assert!(
            now - start >= (500 - BURST) * ONE - ONE,
            "{:?}",
            now - start
        );
    }
}
