//! Active checks of one backend: when the next is due, and the state that follows from the results.
//!
//! `rise` and `fall` count consecutive results, so alternating results change nothing. The first
//! result decides at once, so that a node that starts takes out a dead backend after one failure.
//! The interval adapts. After a result that contradicts the state, a failure in traffic or an
//! unusually slow response, the next check comes after the fast interval. A backend that stays down
//! is checked at growing intervals, and one that has long been stable may be checked less often
//! too. Rejected: one fixed interval, which is either too slow for the first failure or too much
//! for ten thousand healthy backends.
//!
//! Due times are spread by the backend's identity and have jitter, so neither a start nor a change
//! of the configuration causes a burst, and nodes that started together drift apart. Jitter only
//! shortens an interval, so guarantees of how soon a failure is found hold exactly.

use std::time::Duration;

use super::{Moment, scattered, share};

/// Intervals between checks, and how many results change the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckInterval {
    /// Between two checks of a healthy backend.
    pub interval: Duration,
    /// Between two checks while the state is in doubt.
    pub fast: Duration,
    /// Between two checks of a backend that has been stable for [`STEADY_AFTER`] checks.
    pub stable: Duration,
    /// Longest interval for a backend that is down.
    pub down_max: Duration,
    /// The most by which jitter shortens an interval, in percent.
    pub jitter_percent: u32,
    /// Consecutive passes that bring a backend back.
    pub rise: u32,
    /// Consecutive failures that take a backend out.
    pub fall: u32,
}

/// The state that follows from the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckState {
    Down,
    /// There is no result yet.
    Unknown,
    Up,
}

/// Number of consecutive passes, with usual response times, after which a backend is stable.
pub(crate) const STEADY_AFTER: u32 = 10;

/// The interval of a backend that is down doubles each time this many checks have failed. So a
/// backend returns after a wait that is short compared with the time it was down.
const DOUBLED_AFTER: u32 = 10;

/// When this node takes over a backend's checks from another node, the first check comes within
/// this time.
pub(crate) const TAKE_OVER_WITHIN: Duration = Duration::from_secs(1);

/// Minimum number of response times before one of them can count as unusual.
const TIMES_MIN: u32 = 8;

/// Maximum number of doublings of the interval while a backend is down; more would overflow before
/// the interval reaches its maximum.
const DOUBLINGS_MAX: u32 = 16;

/// The checks of one backend.
#[derive(Clone, Debug)]
pub struct Probe {
    seed: u64,
    opinion: CheckState,
    /// Consecutive results that contradict the state, and those that confirm it.
    against: u32,
    agreeing: u32,
    checks: u64,
    due: Moment,
    suspect: bool,
    times: ResponseTimes,
}

impl Probe {
    /// Creates the checks of a backend; the first comes within the first interval, at a time that
    /// depends on `identity`.
    #[must_use]
    pub fn new(identity: u64, pace: &CheckInterval, now: Moment) -> Probe {
        let seed = scattered(identity, 0);
        Probe {
            seed,
            opinion: CheckState::Unknown,
            against: 0,
            agreeing: 0,
            checks: 0,
            due: now + pace.interval.mul_f64(share(seed, 0)),
            suspect: false,
            times: ResponseTimes::default(),
        }
    }

    /// Does the same as [`Probe::new`] for a backend that an earlier process found down. The
    /// backend returns only after `rise` consecutive passes, not after the first.
    #[must_use]
    pub fn already_down(identity: u64, pace: &CheckInterval, now: Moment) -> Probe {
        Probe {
            opinion: CheckState::Down,
            agreeing: 1,
            ..Probe::new(identity, pace, now)
        }
    }

    /// Continues the checks of another node: its state stays until as many results as usual
    /// contradict it, and the first check comes soon.
    #[must_use]
    pub fn taken_over(
        identity: u64,
        found: CheckState,
        pace: &CheckInterval,
        now: Moment,
    ) -> Probe {
        let fresh = Probe::new(identity, pace, now);
        match found {
            CheckState::Unknown => fresh,
            CheckState::Down | CheckState::Up => Probe {
                opinion: found,
                agreeing: 1,
                due: now
                    + pace
                        .interval
                        .min(TAKE_OVER_WITHIN)
                        .mul_f64(share(fresh.seed, 0)),
                ..fresh
            },
        }
    }

    /// Returns the state that follows from the results so far.
    #[must_use]
    pub fn opinion(&self) -> CheckState {
        self.opinion
    }

    /// Returns when the next check is due.
    #[must_use]
    pub fn due(&self) -> Moment {
        self.due
    }

    /// Returns how many consecutive results contradict the state.
    #[must_use]
    pub fn against(&self) -> u32 {
        self.against
    }

    /// Records a result: the response time of a pass, or `None` for a failure. Returns whether the
    /// state has changed.
    ///
    /// The interval counts from when this check was due, not from its end. So a check that hangs
    /// until its timeout does not delay the next one, and a backend that hangs is out within `fall`
    /// intervals and a timeout.
    pub fn record(&mut self, passed: Option<Duration>, pace: &CheckInterval, now: Moment) -> bool {
        let before = self.opinion;
        let departed = passed.is_some_and(|took| self.times.note(took));
        self.count(passed.is_some(), pace);
        self.checks += 1;
        self.suspect = departed;
        if departed {
            self.agreeing = self.agreeing.min(1);
        }
        let wait = self.wavering(self.wait(pace), pace);
        // If the machine was suspended, all checks are late at once, so the schedule restarts from
        // now.
        let beat = if now.saturating_sub(self.due) <= pace.interval * 2 {
            self.due
        } else {
            now
        };
        self.due = (beat + wait).clamp(now, now + wait);
        self.opinion != before
    }

    /// Records the result of a check that may have come before it was due. The schedule stays, so
    /// backends that were all checked at once are spread out afterwards.
    pub fn record_early(&mut self, passed: Option<Duration>, pace: &CheckInterval, now: Moment) {
        let scheduled = self.due;
        self.record(passed, pace, now);
        if scheduled > now {
            self.due = self.due.min(scheduled);
        }
    }

    /// Schedules another check after one without a result.
    pub fn repeat(&mut self, pace: &CheckInterval, now: Moment) {
        self.due = now + self.wavering(pace.fast, pace);
    }

    /// Postpones the next check after successful traffic, which proves as much as a check would.
    pub fn relieve(&mut self, pace: &CheckInterval, now: Moment) {
        if self.opinion == CheckState::Up && self.against == 0 && !self.suspect {
            self.due = self.due.max(now + self.wavering(pace.interval, pace));
        }
    }

    /// Brings the next check forward after a failure in traffic.
    pub fn suspect(&mut self, pace: &CheckInterval, now: Moment) {
        self.suspect = true;
        self.due = self.due.min(now + self.wavering(pace.fast, pace));
    }

    /// Applies new intervals.
    pub fn change_pace(&mut self, pace: &CheckInterval, now: Moment) {
        self.due = self.due.min(now + self.wavering(self.wait(pace), pace));
    }

    fn count(&mut self, passed: bool, pace: &CheckInterval) {
        let (says, needed) = if passed {
            (CheckState::Up, pace.rise)
        } else {
            (CheckState::Down, pace.fall)
        };
        if self.opinion == says {
            self.agreeing = self.agreeing.saturating_add(1);
            self.against = 0;
            return;
        }
        self.against += 1;
        self.agreeing = 0;
        if self.opinion == CheckState::Unknown || self.against >= needed {
            self.opinion = says;
            self.agreeing = 1;
            self.against = 0;
        }
    }

    fn wait(&self, pace: &CheckInterval) -> Duration {
        if self.against > 0 || self.suspect {
            return pace.fast;
        }
        match self.opinion {
            CheckState::Down => {
                let doublings = (self.agreeing / DOUBLED_AFTER).min(DOUBLINGS_MAX);
                let wait = pace.interval.saturating_mul(1 << doublings);
                wait.min(pace.down_max.max(pace.interval))
            }
            CheckState::Up if self.agreeing >= STEADY_AFTER => pace.stable,
            CheckState::Unknown | CheckState::Up => pace.interval,
        }
    }

    /// Returns the interval, shortened by up to the jitter.
    fn wavering(&self, wait: Duration, pace: &CheckInterval) -> Duration {
        let jitter = f64::from(pace.jitter_percent) / 100.0;
        wait.mul_f64(1.0 - jitter * share(self.seed, self.checks + 1))
    }
}

/// The response times of one backend: a mean and a mean deviation, as TCP estimates its round trip
/// time (1/8 and 1/4 of each new one).
#[derive(Clone, Debug, Default)]
struct ResponseTimes {
    seen: u32,
    mean: f64,
    deviation: f64,
}

impl ResponseTimes {
    /// Adds a response time; returns whether it is unusually slow: whether it exceeds the mean by
    /// four deviations, by half the mean and by 10 ms, so that a steady backend on a quiet
    /// network is not suspected because of a hiccup.
    fn note(&mut self, took: Duration) -> bool {
        let took = took.as_secs_f64();
        let error = took - self.mean;
        let expected = (4.0 * self.deviation).max(self.mean * 0.5).max(0.01);
        let departs = self.seen >= TIMES_MIN && error > expected;
        if self.seen == 0 {
            self.mean = took;
            self.deviation = took / 2.0;
        } else {
            self.mean += error / 8.0;
            self.deviation += (error.abs() - self.deviation) / 4.0;
        }
        self.seen = self.seen.saturating_add(1);
        departs
    }
}

#[cfg(test)]
mod tests;
