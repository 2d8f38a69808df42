//! The circuit breaker of a backend or of a whole group: closed, open, half-open.
//!
//! An open circuit lets nothing through for the time that [`Ejection`] returns. After that a few
//! requests of live traffic are let through, counted for the whole node and not per worker. If all
//! succeed the circuit closes; if one fails it opens again, for longer. Rejected: sending full
//! traffic as soon as the time is over, as Envoy does. A backend that still fails would then cause
//! as many errors as those that opened the circuit.
//!
//! The caller decides when to open it, and carries out the returned events.

use std::time::Duration;

use strum::IntoStaticStr;
use weir_base::time::sliding_counter::SlidingCounter;

use super::Moment;
use super::ejection::{Ejection, EjectionTimes};

#[derive(Clone, Debug, Default)]
pub struct Circuit {
    state: CircuitState,
    ejection: Ejection,
    /// The time at which half-open probes were last granted.
    granted: Moment,
    /// Attempts and failures of the last ten seconds, and their sums when they were last counted.
    /// Only groups with an error rate count them.
    window: Option<Box<SlidingCounter>>,
    recent: [u64; 2],
    /// Consecutive health checks that passed.
    passes: u32,
    /// Whether a health check has failed while the circuit was not closed, or right before.
    has_failed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CircuitState {
    /// All requests go through.
    #[default]
    Closed,
    /// A few requests go through.
    HalfOpen {
        /// Requests that must still succeed.
        missing: u32,
    },
    /// No requests go through.
    Open,
}

/// The action that follows from an outcome or from the passing of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitEvent {
    Nothing,
    /// Let all requests through.
    Close,
    /// Let this many half-open probes through.
    Try(u32),
    /// Let no requests through until this time.
    Open(Moment),
}

/// The error rate that opens a circuit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorRate {
    /// The percentage of failed attempts that opens the circuit; 0 never opens it.
    pub percent: u32,
    /// Minimum number of attempts before the rate is evaluated.
    pub volume: u32,
}

impl ErrorRate {
    /// True if this many failures are too many for this many attempts.
    #[must_use]
    pub fn trips(&self, tries: u64, failures: u64) -> bool {
        let enough = tries > 0 && tries >= u64::from(self.volume);
        self.percent > 0 && enough && failures * 100 >= tries * u64::from(self.percent)
    }
}

impl CircuitState {
    /// Returns the name on pages.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Circuit {
    /// Restores a circuit that an earlier process opened `times` times. `until` is set while it is
    /// open.
    #[must_use]
    pub fn after(times: u32, until: Option<Moment>, now: Moment) -> Circuit {
        Circuit {
            state: until.map_or(CircuitState::Closed, |_| CircuitState::Open),
            ejection: Ejection::after(times, until, now),
            ..Circuit::default()
        }
    }

    #[must_use]
    pub fn state(&self) -> CircuitState {
        self.state
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.state == CircuitState::Closed
    }

    #[must_use]
    pub fn ejection(&self) -> &Ejection {
        &self.ejection
    }

    /// Returns the attempts and failures of the last ten seconds.
    #[must_use]
    pub fn recent(&self) -> [u64; 2] {
        self.recent
    }

    /// Adds attempts, and the failures among them.
    pub fn count(&mut self, attempts: u64, failures: u64, now: Moment) {
        let window = self.window.get_or_insert_default();
        for (sort, count) in [attempts, failures].into_iter().enumerate() {
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            window.add(now.as_secs(), sort, count);
        }
        self.recent = window.sums(now.as_secs());
    }

    pub fn forget_attempts(&mut self) {
        if let Some(window) = &mut self.window {
            window.clear();
        }
        self.recent = [0; 2];
    }

    /// Reports whether the circuit is closed although its recent attempts have reached this rate.
    #[must_use]
    pub fn should_open(&self, rate: ErrorRate) -> bool {
        let [attempts, failures] = self.recent;
        self.is_closed() && rate.trips(attempts, failures)
    }

    /// Opens the circuit, from any state.
    pub fn open(&mut self, times: &EjectionTimes, now: Moment) -> CircuitEvent {
        self.passes = 0;
        self.reopen(times, now)
    }

    fn reopen(&mut self, times: &EjectionTimes, now: Moment) -> CircuitEvent {
        self.state = CircuitState::Open;
        CircuitEvent::Open(self.ejection.eject(times, now))
    }

    /// Closes the circuit, from any state. The failures that opened it no longer count.
    pub fn close(&mut self, now: Moment) {
        self.state = CircuitState::Closed;
        self.ejection.lift(now);
        self.forget_attempts();
    }

    /// Records the outcome of a half-open probe. In other states it is ignored, because its request
    /// began earlier.
    pub fn probed(&mut self, passed: bool, times: &EjectionTimes, now: Moment) -> CircuitEvent {
        match self.state {
            CircuitState::Closed | CircuitState::Open => CircuitEvent::Nothing,
            CircuitState::HalfOpen { .. } if !passed => self.reopen(times, now),
            CircuitState::HalfOpen { missing } => {
                let missing = missing.saturating_sub(1);
                self.await_probes(missing).unwrap_or(CircuitEvent::Nothing)
            }
        }
    }

    /// Waits for this many half-open probes to succeed; with none, closes the circuit.
    fn await_probes(&mut self, missing: u32) -> Option<CircuitEvent> {
        self.state = match missing {
            0 => CircuitState::Closed,
            _ => CircuitState::HalfOpen { missing },
        };
        self.is_closed().then_some(CircuitEvent::Close)
    }

    /// Returns whether health checks have failed too, not only traffic.
    #[must_use]
    pub fn has_failed_checks(&self) -> bool {
        self.has_failed
    }

    /// Records a health check; returns whether `rise` of them have passed in a row since the
    /// circuit was opened.
    pub fn checked(&mut self, passed: bool, rise: u32) -> bool {
        self.passes = if passed {
            self.passes.saturating_add(1)
        } else {
            0
        };
        self.has_failed = !passed || self.has_failed && !self.is_closed();
        self.passes >= rise && !self.is_closed()
    }

    /// Grants `probes` half-open probes when the open time is over, or closes the circuit if that
    /// is 0. Probes may end without an outcome, so when none of the granted ones is `left` to send,
    /// those without an outcome are granted again after `patience`.
    pub fn tick(
        &mut self,
        probes: u32,
        patience: Duration,
        left: bool,
        now: Moment,
    ) -> CircuitEvent {
        let missing = match self.state {
            CircuitState::Open if self.ejection.expire(now) => probes,
            CircuitState::HalfOpen { missing }
                if !left && now.saturating_sub(self.granted) >= patience =>
            {
                missing
            }
            _ => return CircuitEvent::Nothing,
        };
        self.granted = now;
        self.await_probes(missing)
            .unwrap_or(CircuitEvent::Try(missing))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::ejection::TIMES;
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(10);

    fn at(second: u64) -> Moment {
        Duration::from_secs(second)
    }

    #[test]
    fn half_open_probes_without_outcome_are_granted_again() {
        let mut circuit = Circuit::default();
        circuit.open(&TIMES, at(0));
        let mut tick = |left, second| circuit.tick(2, PATIENCE, left, at(second));
        assert_eq!(tick(false, 29), CircuitEvent::Nothing);
        assert_eq!(tick(false, 30), CircuitEvent::Try(2));
        assert_eq!(
            tick(false, 39),
            CircuitEvent::Nothing,
            "they may still be in flight"
        );
        assert_eq!(tick(true, 41), CircuitEvent::Nothing, "some are left");
        assert_eq!(tick(false, 41), CircuitEvent::Try(2));
        assert_eq!(circuit.probed(true, &TIMES, at(42)), CircuitEvent::Nothing);
        assert_eq!(
            circuit.tick(2, PATIENCE, false, at(60)),
            CircuitEvent::Try(1)
        );
        assert_eq!(circuit.probed(true, &TIMES, at(61)), CircuitEvent::Close);
        assert!(circuit.is_closed());
    }

    #[test]
    fn consecutive_passing_checks_end_an_ejection() {
        let mut circuit = Circuit::default();
        assert!(!circuit.checked(true, 1), "it is not ejected");
        circuit.open(&TIMES, at(0));
        assert!(
            !circuit.checked(true, 2),
            "passes before the ejection do not count"
        );
        assert!(!circuit.has_failed_checks());
        assert!(!circuit.checked(false, 2) && !circuit.checked(true, 2));
        assert!(circuit.checked(true, 2) && circuit.has_failed_checks());
        circuit.close(at(5));
        assert!(circuit.is_closed() && circuit.ejection().until().is_none());
        circuit.checked(true, 2);
        assert!(!circuit.has_failed_checks(), "the failure is forgotten");
    }

    #[test]
    fn ejection_of_an_earlier_process_lasts_until_its_time_is_over() {
        let mut known = Circuit::after(2, Some(at(50)), at(20));
        assert!(!known.is_closed() && known.ejection().count() == 2);
        assert_eq!(
            known.tick(0, PATIENCE, false, at(49)),
            CircuitEvent::Nothing
        );
        assert_eq!(known.tick(0, PATIENCE, false, at(50)), CircuitEvent::Close);
        assert!(Circuit::after(2, None, at(20)).is_closed());
    }

    #[test]
    fn circuit_closes_after_all_half_open_probes_succeed() {
        let mut circuit = Circuit::default();
        assert_eq!(circuit.open(&TIMES, at(0)), CircuitEvent::Open(at(30)));
        assert_eq!(
            circuit.tick(3, PATIENCE, true, at(29)),
            CircuitEvent::Nothing
        );
        assert_eq!(
            circuit.tick(3, PATIENCE, true, at(30)),
            CircuitEvent::Try(3)
        );
        let events = [31, 31, 32].map(|second| circuit.probed(true, &TIMES, at(second)));
        assert_eq!(
            events,
            [
                CircuitEvent::Nothing,
                CircuitEvent::Nothing,
                CircuitEvent::Close
            ]
        );
        assert!(circuit.is_closed());
    }

    #[test]
    fn failed_half_open_probe_opens_the_circuit_for_longer() {
        let mut circuit = Circuit::default();
        circuit.open(&TIMES, at(0));
        circuit.tick(3, PATIENCE, true, at(30));
        let events = [true, true, false].map(|passed| circuit.probed(passed, &TIMES, at(31)));
        assert_eq!(events[2], CircuitEvent::Open(at(91)));
        assert_eq!(circuit.tick(0, PATIENCE, true, at(91)), CircuitEvent::Close);
        assert!(circuit.is_closed());
    }

    #[test]
    fn failures_count_for_ten_seconds_and_not_after_closing() {
        let rate = ErrorRate {
            percent: 50,
            volume: 20,
        };
        let mut circuit = Circuit::default();
        circuit.count(10, 10, at(0));
        circuit.count(10, 0, at(9));
        assert!(circuit.should_open(rate));
        circuit.count(10, 5, at(10));
        assert!(!circuit.should_open(rate));
        circuit.count(30, 30, at(11));
        circuit.open(&TIMES, at(11));
        circuit.close(at(12));
        circuit.count(1, 1, at(12));
        assert_eq!(circuit.recent(), [1, 1]);
    }

    #[test]
    fn error_rate_trips_only_after_enough_attempts() {
        let rate = ErrorRate {
            percent: 50,
            volume: 20,
        };
        assert!(!rate.trips(19, 19) && rate.trips(20, 10) && !rate.trips(21, 10));
        let all = ErrorRate {
            percent: 100,
            ..rate
        };
        assert!(all.trips(20, 20) && !all.trips(1000, 999));
        let never = ErrorRate { percent: 0, ..rate };
        assert!(!never.trips(1000, 1000) && !rate.trips(0, 0));
    }

    proptest! {
        #[test]
        fn circuit_is_open_exactly_while_its_ejection_lasts(
            steps in prop::collection::vec((0_u8..4, 0_u64..100), 1..100),
        ) {
            let (mut circuit, mut now) = (Circuit::default(), Duration::ZERO);
            for (what, seconds) in steps {
                now += Duration::from_secs(seconds);
                match what {
                    0 => { circuit.open(&TIMES, now); }
                    1 => circuit.close(now),
                    2 => { circuit.tick(2, PATIENCE, true, now); }
                    _ => { circuit.probed(seconds % 7 != 0, &TIMES, now); }
                }
                let is_open = circuit.state() == CircuitState::Open;
                prop_assert_eq!(is_open, circuit.ejection().is_ejected());
            }
        }
    }
}
