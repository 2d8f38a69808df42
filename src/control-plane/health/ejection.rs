//! Passive ejection of one backend: how long it lasts, and when past ejections are forgotten.
//!
//! As in Envoy, the n-th ejection lasts n times the base (or, for breakers, twice as long as the
//! one before), up to a maximum. Every interval that the backend spends in rotation reduces the
//! count by one, so that old failures do not count for ever.

use std::time::Duration;

use super::Moment;

/// The duration of ejections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EjectionTimes {
    /// Duration of the first ejection.
    pub base: Duration,
    /// The longest duration.
    pub max: Duration,
    /// Each time the backend has been in rotation for this long, its count of ejections falls by
    /// one.
    pub interval: Duration,
    pub growth: Growth,
}

/// The growth of the duration with the number of ejections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// Each ejection lasts twice as long as the one before.
    Doubling,
    /// Each ejection is longer than the one before by the base duration.
    Linear,
}

/// Maximum number of doublings; more would overflow before the maximum duration applies.
const DOUBLINGS_MAX: u32 = 20;

/// The ejections of one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ejection {
    until: Option<Moment>,
    count: u32,
    /// Start of the time in rotation that has not reduced the count of ejections yet.
    credited: Moment,
}

impl Ejection {
    /// True if the backend is ejected now.
    #[must_use]
    pub fn is_ejected(&self) -> bool {
        self.until.is_some()
    }

    /// Returns when the current ejection ends.
    #[must_use]
    pub fn until(&self) -> Option<Moment> {
        self.until
    }

    /// Returns the number of ejections that are not forgotten yet.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Restores the state after another process has ejected the backend `count` times, the last
    /// time until `until`.
    #[must_use]
    pub fn after(count: u32, until: Option<Moment>, now: Moment) -> Ejection {
        Ejection {
            until,
            count,
            credited: now,
        }
    }

    /// Ejects the backend, and returns the end of the ejection. If it is ejected already, the end
    /// stays the same.
    pub fn eject(&mut self, times: &EjectionTimes, now: Moment) -> Moment {
        if let Some(until) = self.until {
            return until;
        }
        self.forget(times, now);
        self.count = self.count.saturating_add(1);
        let factor = match times.growth {
            Growth::Doubling => 1 << (self.count - 1).min(DOUBLINGS_MAX),
            Growth::Linear => self.count,
        };
        let lasts = times.base.saturating_mul(factor);
        let until = now + lasts.min(times.max.max(times.base));
        self.until = Some(until);
        until
    }

    /// Ends the ejection if its time is over by `now`; returns whether it did.
    pub(crate) fn expire(&mut self, now: Moment) -> bool {
        let over = self.until.is_some_and(|until| until <= now);
        if over {
            self.lift(now);
        }
        over
    }

    /// Ends the ejection before its time; returns whether there was one.
    pub(crate) fn lift(&mut self, now: Moment) -> bool {
        self.credited = now;
        self.until.take().is_some()
    }

    /// Reduces the count by the intervals spent in rotation.
    pub fn forget(&mut self, times: &EjectionTimes, now: Moment) {
        if self.until.is_some() || times.interval.is_zero() || self.count == 0 {
            return;
        }
        let well = now.saturating_sub(self.credited);
        let intervals = well.as_nanos() / times.interval.as_nanos();
        let taken = u32::try_from(intervals).unwrap_or(u32::MAX).min(self.count);
        self.count -= taken;
        self.credited = match self.count {
            0 => now,
            _ => self.credited + times.interval * taken,
        };
    }
}

/// Times for the tests of ejections and circuits.
#[cfg(test)]
pub(super) const TIMES: EjectionTimes = EjectionTimes {
    base: Duration::from_secs(30),
    max: Duration::from_secs(300),
    interval: Duration::from_secs(10),
    growth: Growth::Linear,
};

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn doubling_ejections_stop_at_the_maximum() {
        let times = EjectionTimes {
            base: Duration::from_secs(5),
            growth: Growth::Doubling,
            ..TIMES
        };
        let mut ejection = Ejection::default();
        let mut now = Duration::ZERO;
        let mut lasted = Vec::new();
        for _ in 0..40 {
            let until = ejection.eject(&times, now);
            lasted.push((until - now).as_secs());
            now = until;
            assert!(ejection.expire(now));
        }
        assert_eq!(lasted[..8], [5, 10, 20, 40, 80, 160, 300, 300]);
        assert_eq!(lasted.last(), Some(&300));
    }

    #[test]
    fn ejections_last_longer_each_time_up_to_the_maximum() {
        let mut ejection = Ejection::default();
        let mut now = Duration::ZERO;
        let mut lasted = Vec::new();
        for _ in 0..12 {
            let until = ejection.eject(&TIMES, now);
            lasted.push((until - now).as_secs());
            assert_eq!(
                ejection.eject(&TIMES, now),
                until,
                "a second ejection does not prolong it"
            );
            assert!(!ejection.expire(until - Duration::from_millis(1)));
            assert!(ejection.expire(until));
            now = until + Duration::from_secs(1);
        }
        assert_eq!(
            lasted,
            [30, 60, 90, 120, 150, 180, 210, 240, 270, 300, 300, 300]
        );
    }

    #[test]
    fn time_in_rotation_reduces_the_count_one_by_one() {
        let mut ejection = Ejection::default();
        for _ in 0..3 {
            ejection.eject(&TIMES, Duration::ZERO);
            ejection.lift(Duration::ZERO);
        }
        ejection.forget(&TIMES, Duration::from_secs(9));
        assert_eq!(ejection.count(), 3);
        ejection.forget(&TIMES, Duration::from_secs(15));
        assert_eq!(ejection.count(), 2);
        ejection.forget(&TIMES, Duration::from_secs(20));
        assert_eq!(ejection.count(), 1);
        ejection.forget(&TIMES, Duration::from_secs(1000));
        assert_eq!(ejection.count(), 0);
        let until = ejection.eject(&TIMES, Duration::from_secs(1000));
        assert_eq!(until, Duration::from_secs(1030));
    }

    proptest! {
        #[test]
        fn ejection_lasts_between_base_and_max(steps in prop::collection::vec(0_u64..600, 1..60)) {
            let mut ejection = Ejection::default();
            let mut now = Duration::ZERO;
            for step in steps {
                now += Duration::from_secs(step);
                ejection.expire(now);
                let was_out = ejection.is_ejected();
                let until = ejection.eject(&TIMES, now);
                prop_assert!(until > now && until <= now + TIMES.max);
                prop_assert!(was_out || until >= now + TIMES.base);
            }
        }
    }
}
