//! `Retry-After`: when a client that was rejected should try again.
//!
//! The client should wait until the group may work again: until its breaker becomes half-open, or
//! the first of its backends returns. A random part is added, because all rejected clients would
//! otherwise return in the same second, to the first backend that is available again.

/// The longest wait sent to a client. A backend that is ejected for an hour may return earlier,
/// when health checks pass.
const SECONDS_MAX: u32 = 60;

/// The random part is at most the wait divided by this.
const SPREAD: u32 = 4;

/// Returns the seconds to wait until `returns`, which is in milliseconds like `now`, and 0 if
/// unknown.
#[must_use]
pub fn retry_after(returns: u64, now: u64, chance: u64) -> u32 {
    let left = returns.saturating_sub(now).div_ceil(1000);
    let longest = SECONDS_MAX - SECONDS_MAX.div_ceil(SPREAD + 1);
    let wait = u32::try_from(left).unwrap_or(u32::MAX).clamp(1, longest);
    let spread = u64::from(wait.div_ceil(SPREAD));
    wait + u32::try_from(chance % (spread + 1)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn clients_are_spread_over_a_part_of_the_wait() {
        let waits = |returns: u64| {
            let mut waits: Vec<u32> = (0..100)
                .map(|chance| retry_after(returns, 10_000, chance))
                .collect();
            waits.sort_unstable();
            waits.dedup();
            waits
        };
        assert_eq!(waits(0), [1, 2], "nothing is known");
        assert_eq!(waits(9_000), [1, 2], "it is over");
        assert_eq!(waits(17_001), [8, 9, 10]);
        assert_eq!(waits(u64::MAX), (48..=60).collect::<Vec<u32>>());
    }

    proptest! {
        #[test]
        fn retry_after_is_never_early_and_always_bounded(
            left in 0_u64..200_000,
            now in any::<u32>(),
            chance in any::<u64>(),
        ) {
            let now = u64::from(now);
            let wait = retry_after(now + left, now, chance);
            prop_assert!((1..=SECONDS_MAX).contains(&wait));
            prop_assert!(u64::from(wait) * 1000 >= left.min(48_000));
            prop_assert!(u64::from(wait) <= 2 + left.div_ceil(1000) * 5 / 4 + 1);
        }
    }
}
