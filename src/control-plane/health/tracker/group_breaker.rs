//! The circuit breaker of a whole group.
//!
//! It opens when most attempts get no response and no backend responds. Responses with a status of
//! 500 and above do not count: clients choose which URLs they ask for, and one of them may always
//! fail. After a while the breaker is half-open. It then lets a few requests a second through,
//! until one of them gets a response, whatever its status. Rejected: opening again when one of them
//! fails. Whoever sends most requests would decide when the group returns.

use std::time::Duration;

use crate::Moment;
use crate::circuit::{Circuit, CircuitEvent, CircuitState, ErrorRate};
use crate::ejection::{EjectionTimes, Growth};
use weir_balance::backends::availability::{BreakerState, ConsecutiveLimits, Results, Return};
use weir_balance::backends::judgement::outlier::Outlier;
use weir_balance::table::Group;
use weir_base::time::millis;
use weir_config::BreakerConfig;
use weir_telemetry::stats::HealthStats;

use crate::tracker::outlier_inputs::has_responsive_backend;

/// Interval at which a half-open breaker lets the next requests through.
const TRY_EVERY: Duration = Duration::from_secs(1);

pub struct GroupBreaker {
    /// The thresholds that open the circuit.
    pub limits: BreakerConfig,
    /// The durations for which it stays open.
    times: EjectionTimes,
    /// Its failures are the attempts without a response.
    pub circuit: Circuit,
    /// The results of the group at the last call, and when the circuit became half-open.
    counted: Results,
    tried: Results,
}

impl GroupBreaker {
    /// Creates the breaker of a group, in the state of the `old` one; `None` if errors do not open
    /// it.
    pub(crate) fn new(group: &Group, old: Option<&GroupBreaker>) -> Option<GroupBreaker> {
        let limits = group
            .breaker
            .limits
            .as_ref()
            .filter(|breaker| breaker.group_error_percent > 0);
        if limits.is_none() || old.is_none() {
            group.standing.set_breaker(BreakerState::Closed, 0);
        }
        limits.map(|limits| GroupBreaker {
            limits: limits.clone(),
            times: EjectionTimes {
                base: limits.open_time,
                max: limits.open_max,
                interval: group.outlier.interval,
                growth: Growth::Doubling,
            },
            circuit: old.map(|old| old.circuit.clone()).unwrap_or_default(),
            counted: old.map_or_else(|| group.standing.results(), |old| old.counted),
            tried: old.map(|old| old.tried).unwrap_or_default(),
        })
    }

    /// Updates the circuit with the results of the group since the last call.
    pub(crate) fn judge(&mut self, group: &Group, now: Moment) -> CircuitEvent {
        let results = group.standing.results();
        let new = results.since(std::mem::replace(&mut self.counted, results));
        let attempts = new.well.saturating_add(new.failed);
        self.circuit
            .count(attempts.into(), new.no_response.into(), now);
        let is_failing = self.circuit.should_open(ErrorRate {
            percent: self.limits.group_error_percent,
            volume: self.limits.error_volume,
        });
        match self.circuit.state() {
            CircuitState::Closed if is_failing && !responds(group) => {
                self.circuit.open(&self.times, now)
            }
            CircuitState::Closed => CircuitEvent::Nothing,
            CircuitState::HalfOpen { .. } if has_response(results.since(self.tried)) => {
                self.circuit.close(now);
                CircuitEvent::Close
            }
            CircuitState::HalfOpen { .. } | CircuitState::Open => {
                let probes = self.limits.probes();
                let event = self.circuit.tick(probes, TRY_EVERY, false, now);
                if self.circuit.state() == CircuitState::Open {
                    self.tried = results;
                }
                event
            }
        }
    }
}

/// Publishes a change of a group's circuit to the workers, and logs it. `origin` is the start of
/// the tracker's clock, since 1970.
pub(crate) fn publish(event: CircuitEvent, group: &Group, origin: Duration, stats: &HealthStats) {
    let (state, trials, returns) = match event {
        CircuitEvent::Nothing => return,
        CircuitEvent::Close => (BreakerState::Closed, 0, 0),
        CircuitEvent::Try(count) => (BreakerState::HalfOpen, count, 0),
        CircuitEvent::Open(until) => (BreakerState::Open, 0, millis(origin + until)),
    };
    let name = &*group.name;
    let before = group.standing.breaker();
    group.standing.set_returns(Return::Breaker, returns);
    group.standing.set_breaker(state, trials);
    if before == state {
        return;
    }
    stats.breakers.inc(state.name());
    match state {
        BreakerState::Closed => tracing::info!("group {name}: circuit breaker closed"),
        BreakerState::HalfOpen => tracing::info!(trials, "group {name}: circuit breaker half-open"),
        BreakerState::Open => {
            tracing::warn!("group {name}: circuit breaker open, responding with 503")
        }
    }
}

/// Returns whether a backend of the group responds, as far as several clients can tell.
fn responds(group: &Group) -> bool {
    let limits = ConsecutiveLimits {
        few_clients: ConsecutiveLimits::from(&*group.outlier).few_clients,
        ..ConsecutiveLimits::from(&Outlier::default())
    };
    has_responsive_backend(group, &limits)
}

/// Returns whether there was a response among these results.
fn has_response(results: Results) -> bool {
    results.well > 0 || results.failed > results.no_response
}
