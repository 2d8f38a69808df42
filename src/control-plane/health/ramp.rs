//! Slow start: the share of its traffic that a backend gets after it has returned.
//!
//! Envoy's rule: the larger of a minimum share and (time / window)^(1 / aggression), where the time
//! counts as at least one second.

use std::time::Duration;

/// The minimum share, in percent (Envoy's default).
const LEAST_PERCENT: u8 = 10;

/// Returns the share, in percent, of a backend that returned `elapsed` ago, if the slow start takes
/// `window`. The share is 100 after the window, or without a window.
#[must_use]
pub fn percent(elapsed: Duration, window: Duration, aggression: f64) -> u8 {
    if window.is_zero() || elapsed >= window {
        return 100;
    }
    let time = elapsed.max(Duration::from_secs(1)).as_secs_f64() / window.as_secs_f64();
    let share = time.min(1.0).powf(1.0 / aggression) * 100.0;
    // Rounded down, so that the share is below 100 until the window is over.
    (share as u8).clamp(LEAST_PERCENT, 99)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const WINDOW: Duration = Duration::from_secs(30);

    #[test]
    fn share_grows_from_a_tenth_to_the_whole() {
        let at = |seconds| percent(Duration::from_secs(seconds), WINDOW, 1.0);
        assert_eq!((at(0), at(3), at(15), at(29)), (10, 10, 50, 96));
        assert_eq!((at(30), at(31)), (100, 100));
        assert_eq!(percent(Duration::ZERO, Duration::ZERO, 1.0), 100);
        assert!(percent(Duration::from_secs(15), WINDOW, 2.0) == 70);
    }

    proptest! {
        #[test]
        fn share_never_falls(
            first in 0_u64..40_000,
            later in 0_u64..40_000,
            aggression in 0.2_f64..4.0,
        ) {
            let at = |millis| percent(Duration::from_millis(millis), WINDOW, aggression);
            prop_assert!(at(first) <= at(first + later));
            prop_assert!((LEAST_PERCENT..=100).contains(&at(first)));
        }
    }
}
