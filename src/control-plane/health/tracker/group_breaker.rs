//! The circuit breaker of a whole group.
//!
//! It opens when most attempts get no response and no backend responds. Responses with a status of
//! 500 and above do not count: clients choose which URLs they ask for, and one of them may always
//! fail. After a while the breaker is half-open. It then lets a few requests a second through,
//! until one of them gets a response, whatever its status. Rejected: opening again when one of them
//! fails. Whoever sends most requests would decide when the group returns.

use std::time::Duration;

use weir_balance::backends::availability::{BreakerState, ConsecutiveLimits, Results, Return};
use weir_balance::table::Group;
use weir_base::time::millis;
use weir_base::time::sliding_counter::SlidingCounter;
use weir_config::BreakerConfig;
use weir_config::Outlier;

use crate::Moment;
use crate::tracker::table::TrackedTable;

/// Interval at which a half-open breaker lets the next requests through.
const TRY_EVERY: Duration = Duration::from_secs(1);

/// Each time a breaker has been closed for this long, one of its past openings is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct GroupBreaker {
    /// The thresholds that open it.
    pub limits: BreakerConfig,
    /// When it lets requests through next; while it is closed, when that began.
    due: Moment,
    /// Number of openings that are not forgotten yet. Each doubles the time of the next.
    openings: u32,
    window: SlidingCounter,
    /// The attempts of the last ten seconds, and those of them without a response.
    pub recent: [u64; 2],
    /// The results of the group at the last tick.
    counted: Results,
}

impl GroupBreaker {
    /// Creates the breaker of a group, in the state of the `old` one; `None` if errors do not open
    /// it.
    pub(crate) fn new(group: &Group, old: Option<&GroupBreaker>) -> Option<GroupBreaker> {
        let limits = group
            .breaker()
            .limits
            .clone()
            .filter(|breaker| breaker.group_error_percent > 0);
        if limits.is_none() || old.is_none() {
            group.standing().set_breaker(BreakerState::Closed, 0);
        }
        let limits = limits?;
        Some(match old {
            Some(old) => GroupBreaker {
                limits,
                ..old.clone()
            },
            None => GroupBreaker {
                limits,
                due: Moment::ZERO,
                openings: 0,
                window: SlidingCounter::default(),
                recent: [0; 2],
                counted: group.standing().results(),
            },
        })
    }

    /// Adds the results of the group since the last call. Returns the next state, if the breaker
    /// changes it or lets further requests through.
    fn judge(&mut self, group: &Group, now: Moment) -> Option<BreakerState> {
        let results = group.standing().results();
        let new = results.since(std::mem::replace(&mut self.counted, results));
        self.window
            .add(now.as_secs(), 0, new.well.saturating_add(new.failed));
        self.window.add(now.as_secs(), 1, new.no_response);
        self.recent = self.window.sums(now.as_secs());
        match group.standing().breaker() {
            BreakerState::Closed if self.is_failing() && !responds(group) => {
                self.open(now);
                Some(BreakerState::Open)
            }
            BreakerState::HalfOpen if new.well > 0 || new.failed > new.no_response => {
                self.due = now;
                self.window.clear();
                Some(BreakerState::Closed)
            }
            BreakerState::HalfOpen | BreakerState::Open if now >= self.due => {
                self.due = now + TRY_EVERY;
                Some(BreakerState::HalfOpen)
            }
            BreakerState::Closed | BreakerState::HalfOpen | BreakerState::Open => None,
        }
    }

    fn is_failing(&self) -> bool {
        let [attempts, failures] = self.recent;
        attempts >= u64::from(self.limits.error_volume)
            && failures * 100 >= attempts * u64::from(self.limits.group_error_percent)
    }

    fn open(&mut self, now: Moment) {
        let forgotten = now.saturating_sub(self.due).div_duration_f32(FORGET_AFTER) as u32;
        let past = self.openings.saturating_sub(forgotten);
        let time = self
            .limits
            .open_time
            .saturating_mul(2_u32.saturating_pow(past));
        self.due = now + time.min(self.limits.open_max);
        self.openings = past.saturating_add(1);
    }
}

/// Opens and closes the breakers of all groups, publishes that to the workers, and logs it.
pub(crate) fn judge_all(table: &mut TrackedTable, now: Moment) {
    for (group, (state, due, probes)) in table.select_groups(|group| {
        let breaker = group.breaker.as_mut()?;
        let state = breaker.judge(&group.compiled, now)?;
        Some((state, breaker.due, breaker.limits.probes()))
    }) {
        let (permits, returns) = match state {
            BreakerState::Closed => (0, 0),
            BreakerState::HalfOpen => (probes, 0),
            BreakerState::Open => (0, millis(table.origin + due)),
        };
        let before = group.standing().breaker();
        group.standing().set_returns(Return::Breaker, returns);
        group.standing().set_breaker(state, permits);
        if before == state {
            continue;
        }
        table.stats.health.breakers.inc(state.name());
        let name = group.name();
        match state {
            BreakerState::Closed => tracing::info!("group {name}: circuit breaker closed"),
            BreakerState::HalfOpen => {
                tracing::info!(trials = permits, "group {name}: circuit breaker half-open");
            }
            BreakerState::Open => {
                tracing::warn!("group {name}: circuit breaker open, responding with 503");
            }
        }
    }
}

/// Returns whether a backend of the group responds, as far as several clients can tell.
fn responds(group: &Group) -> bool {
    let limits = ConsecutiveLimits {
        few_clients: ConsecutiveLimits::from(group.outlier()).few_clients,
        ..ConsecutiveLimits::from(&Outlier::default())
    };
    let mut backends = group.backends().iter();
    backends.any(|backend| backend.is_in_rotation() && !backend.standing.is_unresponsive(&limits))
}
