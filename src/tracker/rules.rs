//! The health settings of one group, derived from the configuration once per table.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use weir_balance::availability::GroupStanding;
use weir_balance::outlier::Outlier;
use weir_balance::queue::WaitQueue;
use weir_balance::restart::RestartPhase;
use weir_balance::table::Group;
use weir_base::id::GroupSlot;
use weir_config::{Adaptive, AgentConfig, Check, CheckKind, CheckTls};
use weir_health::Moment;
use weir_health::ejection::EjectionTimes;
use weir_health::outlier;
use weir_health::panic::HealthCounts;
use weir_health::probe::CheckInterval;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::group_breaker::GroupBreaker;
use crate::outlier_inputs::{EjectionReason, pace_of, rules_of, times_of};
use crate::transition_log::TransitionLog;

/// Minimum time between two checks of this node that have default settings. A TCP check takes some
/// 100 us of CPU, so these checks take at most a twentieth of a CPU.
const DEFAULT_CHECK_EVERY: Duration = Duration::from_millis(2);

/// Creating it takes as long as reading a section of a configuration.
static DEFAULT_CHECK: LazyLock<Check> = LazyLock::new(Check::default);

/// The health settings and state of one group.
pub struct GroupRules {
    pub slot: GroupSlot,
    pub name: Arc<str>,
    /// The requests that wait for capacity at a backend.
    pub waiting: WaitQueue,
    pub standing: GroupStanding,
    /// Index in the current table.
    pub index: usize,
    pub check: Check,
    has_default_check: bool,
    pub agent: AgentConfig,
    /// Hash of the check's definition, if there is a check.
    pub asked: Option<u64>,
    /// Spreads the checks of several nodes over time.
    pub salt: u64,
    /// The present intervals between checks, and those while a backend of the group is healthy.
    pub pace: CheckInterval,
    usual_pace: CheckInterval,
    pub outlier: Outlier,
    /// Settings of the adaptive policy, if the group uses it.
    pub adaptive: Option<Adaptive>,
    pub times: EjectionTimes,
    /// Whether the backends of the group are compared: a rule requires it, and there are enough of
    /// them.
    pub compares: bool,
    /// The breaker of the group, if errors open breakers.
    pub watch: Option<GroupBreaker>,
    /// Interval of dynamic weights; `weighed` is when they change next.
    pub weights: Option<Duration>,
    pub weighed: Moment,
    /// How long sticky sessions stay on a draining backend; `None` for as long as it drains.
    pub drain_timeout: Option<Duration>,
    /// When the backends of the group are compared next.
    pub judged: Moment,
    pub panicking: bool,
    /// True while no backend gets requests.
    pub is_unavailable: bool,
    pub transitions: TransitionLog,
}

impl GroupRules {
    pub fn new(group: &Group, index: usize, now: Moment) -> GroupRules {
        let meant = &group.config;
        let check = &meant.check;
        let checked = check.kind != CheckKind::None;
        let outlier = group.outlier.clone();
        GroupRules {
            slot: group.slot,
            name: Arc::clone(&group.name),
            waiting: group.queue.waiting.clone(),
            standing: group.standing.clone(),
            index,
            asked: checked.then(|| number_of(check)),
            salt: 0,
            pace: pace_of(check),
            usual_pace: pace_of(check),
            times: times_of(&outlier),
            compares: outlier::may_find(&rules_of(&outlier), group.backends.len()),
            watch: GroupBreaker::of(group),
            weights: meant.dynamic_weights,
            weighed: now + meant.dynamic_weights.unwrap_or_default(),
            drain_timeout: meant.sticky.as_ref().and_then(|by| by.drain_timeout),
            judged: now + outlier.interval,
            has_default_check: *check == *DEFAULT_CHECK,
            check: check.clone(),
            agent: meant.agent.clone(),
            adaptive: group.adaptive(),
            outlier,
            panicking: group.standing.is_panicking(),
            is_unavailable: false,
            transitions: TransitionLog::default(),
        }
    }

    /// Makes default checks rarer at a node with thousands of backends. Returns whether their
    /// interval has changed.
    pub fn spread_default_checks(&mut self, backends: usize) -> bool {
        if !self.has_default_check {
            return false;
        }
        let backends = u32::try_from(backends).unwrap_or(u32::MAX);
        let least = DEFAULT_CHECK_EVERY.saturating_mul(backends);
        let mut pace = pace_of(&self.check);
        for interval in [&mut pace.interval, &mut pace.stable, &mut pace.down_max] {
            *interval = least.max(*interval);
        }
        let before = std::mem::replace(&mut self.usual_pace, pace);
        // Checks are more frequent during an outage.
        if self.pace == before {
            self.pace = pace;
        }
        before != pace
    }

    /// Keeps the more frequent checks of an outage that began under the `old` rules.
    pub(crate) fn carry_pace_over(&mut self, old: Option<&GroupRules>) {
        if let Some(old) = old.filter(|old| old.check == self.check && old.pace != old.usual_pace) {
            self.pace = old.pace;
        }
    }

    /// Reports whether a check does no more than every request does anyway: connect to the
    /// backend's port.
    pub(crate) fn traffic_is_a_check(&self) -> bool {
        let check = &self.check;
        let needs_tls = !matches!(check.tls, None | Some(CheckTls::Off));
        let connects_only = check.dialogue.is_empty() && !needs_tls;
        check.kind == CheckKind::Tcp && check.port.is_none() && connects_only
    }

    /// Returns the longest time that continuous checks need to detect a change.
    pub(crate) fn patience(&self) -> Duration {
        let results = self.usual_pace.rise.max(self.usual_pace.fall) + 1;
        self.usual_pace.interval * results + self.check.timeout
    }

    /// Returns a hash of the request to the agent at this port.
    pub(crate) fn asked_of_agent(&self, port: u16) -> u64 {
        let sent = self.agent.send.as_deref().unwrap_or_default();
        xxh3_64_with_seed(sent.as_bytes(), 1 << 16 | u64::from(port))
    }

    /// Returns how long a backend is ejected, and how many half-open probes it must pass.
    pub(crate) fn terms(&self, opened: EjectionReason) -> (&EjectionTimes, u32) {
        match (&self.watch, opened) {
            (Some(watch), EjectionReason::Errors) => {
                (&watch.times, watch.limits.half_open_requests)
            }
            _ => (&self.times, self.outlier.half_open_requests),
        }
    }

    /// Reports whether the backends are treated as they were with the settings `before`. The state
    /// of the group is not compared.
    pub(crate) fn are_those_of(&self, before: &GroupRules) -> bool {
        let asked =
            (&self.check, &self.agent, self.salt) == (&before.check, &before.agent, before.salt);
        let judged = (&self.outlier, self.adaptive, self.compares)
            == (&before.outlier, before.adaptive, before.compares);
        let weighed = (self.weights, self.drain_timeout) == (before.weights, before.drain_timeout);
        asked && judged && weighed && self.watch.is_some() == before.watch.is_some()
    }

    /// Evaluates panic mode. Returns the new state if it has changed.
    pub fn panic(&mut self, counts: HealthCounts) -> Option<bool> {
        let panicking = counts.is_panic(self.outlier.panic_threshold);
        let before = std::mem::replace(&mut self.panicking, panicking);
        (before != panicking).then_some(panicking)
    }

    /// Logs when the last backend becomes unavailable, and when one is available again. Call it
    /// after [`GroupRules::panic`].
    pub(crate) fn log_availability(&mut self, counts: HealthCounts, group: &Group) {
        let is_unavailable = counts.healthy == 0 && !self.panicking;
        let before = std::mem::replace(&mut self.is_unavailable, is_unavailable);
        let queue = &group.queue.limits;
        // At the time 0 no wait has ended yet, so this tells whether all backends refuse.
        let pauses =
            || queue.requests_max > 0 && RestartPhase::of(group, 0) == RestartPhase::Restarting;
        match (before, is_unavailable) {
            (false, true) if pauses() => tracing::warn!(
                "group {} has no available backend: requests wait until one accepts connections \
                 again, for at most {} (queue.timeout)",
                self.name,
                weir_config::duration_text(&queue.timeout)
            ),
            (false, true) => {
                tracing::error!(
                    "group {} has no available backend: requests fail",
                    self.name
                );
            }
            (true, false) => tracing::info!("group {} has an available backend again", self.name),
            _ => {}
        }
    }

    /// Makes checks more frequent while no backend of the group is healthy, because all requests
    /// fail until one returns. Returns whether such an outage begins now.
    pub(crate) fn outage_begins(&mut self, counts: HealthCounts) -> bool {
        let mut pace = self.usual_pace;
        if counts.healthy == 0 {
            let backends = u32::try_from(counts.total).unwrap_or(u32::MAX);
            let least = DEFAULT_CHECK_EVERY.saturating_mul(backends);
            pace.interval = (pace.fast / 2).max(least).min(pace.interval);
            (pace.fast, pace.stable, pace.down_max) = (pace.interval, pace.interval, pace.interval);
        }
        let before = std::mem::replace(&mut self.pace, pace);
        pace.interval < before.interval
    }

    /// Returns the log message for the beginning or end of panic mode.
    pub fn panic_message(&self, counts: HealthCounts) -> String {
        let HealthCounts {
            total,
            healthy,
            ejected,
        } = counts;
        let (name, threshold) = (&self.name, self.outlier.panic_threshold);
        if !self.panicking {
            return format!("group {name}: panic mode ends, {healthy} of {total} backends healthy");
        }
        let used = match healthy + ejected {
            used if used == total => "all".to_owned(),
            used => format!("{used}"),
        };
        format!(
            "group {name}: only {healthy} of {total} backends healthy, sending to {used} \
             (panic_threshold = {threshold})"
        )
    }
}

/// Returns a hash of a check's definition: findings of nodes are comparable only for the same
/// check.
fn number_of(check: &Check) -> u64 {
    let Check {
        kind,
        method,
        path,
        host,
        expect,
        body,
        port,
        ..
    } = check;
    let request = format!("{kind:?} {method} {path} {host:?} {expect:?} {body:?} {port:?}");
    xxh3_64(request.as_bytes())
}
