//! Limits how often a warning is repeated.

use std::ops::Add;
use std::time::Duration;

/// Minimum time between two warnings.
const INTERVAL: Duration = Duration::from_secs(60);

/// A limit of one warning a minute. `T` is a time on any clock.
#[derive(Clone, Copy, Debug)]
pub struct Throttle<T> {
    /// Earliest time of the next warning.
    next: Option<T>,
}

impl<T: Copy + Ord + Add<Duration, Output = T>> Throttle<T> {
    /// Reports whether a warning may be logged at `now`, and if so records that it is.
    pub fn admit(&mut self, now: T) -> bool {
        let is_open = self.is_open(now);
        if is_open {
            self.next = Some(now + INTERVAL);
        }
        is_open
    }

    /// Reports whether [`admit`](Self::admit) would succeed.
    pub fn is_open(&self, now: T) -> bool {
        self.next.is_none_or(|next| now >= next)
    }
}

impl<T> Default for Throttle<T> {
    fn default() -> Self {
        Throttle { next: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_warnings_do_not_delay_the_next_one() {
        let mut throttle = Throttle::default();
        let admitted = (5..180).filter(|second| throttle.admit(Duration::from_secs(*second)));
        assert_eq!(admitted.collect::<Vec<_>>(), [5, 65, 125]);
    }
}
