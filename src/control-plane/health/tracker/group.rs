//! The health of one group as a whole: how often its backends are checked, its circuit breaker, and
//! whether any backend is available.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crate::Moment;
use crate::probe::CheckInterval;
use weir_balance::backends::restart::RestartPhase;
use weir_balance::table::Group;
use weir_config::{AgentConfig, Check, CheckKind, CheckTls, Sensitive};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::tracker::first_checks::FirstChecks;
pub use crate::tracker::group_breaker::GroupBreaker;
use crate::tracker::http_uses::SpokenProtocol;
use crate::tracker::transition_log::TransitionLog;

/// Minimum time between two checks of this node that have default settings. A TCP check takes some
/// 100 us of CPU, so these checks take at most a twentieth of a CPU.
const DEFAULT_CHECK_EVERY: Duration = Duration::from_millis(2);

/// Creating it takes as long as reading a section of a configuration.
static DEFAULT_CHECK: LazyLock<Check> = LazyLock::new(Check::default);

/// Numbers of the backends in a group that are in service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthCounts {
    pub(crate) total: usize,
    pub(crate) healthy: usize,
    /// Backends that are down only because they are ejected.
    pub(crate) ejected: usize,
}

impl HealthCounts {
    /// Returns the sum of both.
    pub(crate) fn and(self, other: HealthCounts) -> HealthCounts {
        HealthCounts {
            total: self.total + other.total,
            healthy: self.healthy + other.healthy,
            ejected: self.ejected + other.ejected,
        }
    }
}

pub struct TrackedGroup {
    /// The group in the current table, with its settings.
    pub compiled: Arc<Group>,
    pub(crate) first_checks: FirstChecks,
    /// Hash of the check's definition, if there is a check.
    pub(crate) check_hash: Option<u64>,
    /// True if backends are checked only after a failed connection. Nodes do not share such checks.
    pub(crate) checks_on_demand: bool,
    /// Spreads the checks of several nodes over time.
    pub(crate) salt: u64,
    /// The current intervals between checks, and those while a backend of the group is healthy.
    pub(crate) pace: CheckInterval,
    usual_pace: CheckInterval,
    /// The time of the next change of dynamic weights.
    pub(crate) next_weighing: Moment,
    /// The breaker of the group, if errors open it.
    pub breaker: Option<Box<GroupBreaker>>,
    /// True if the log has said that ejections are ignored.
    pub is_panicking: bool,
    /// True while no backend gets requests.
    is_unavailable: bool,
    pub(crate) transitions: TransitionLog,
    /// Limits the lines about the group as a whole, which those about its backends must not hide.
    own_transitions: TransitionLog,
}

impl TrackedGroup {
    /// Begins to track a group, or continues with its `old` state. The table has `backends` in all.
    pub(crate) fn new(
        compiled: &Arc<Group>,
        old: Option<&TrackedGroup>,
        protocol: SpokenProtocol,
        salt: u64,
        backends: usize,
        now: Moment,
    ) -> TrackedGroup {
        let check = &*compiled.config().check;
        let weight_interval = compiled.config().dynamic_weights;
        let is_default = check.kind == CheckKind::Auto;
        let checks_on_demand = is_default && protocol == SpokenProtocol::Unknown;
        let is_off = check.kind == CheckKind::None || is_default && protocol == SpokenProtocol::Udp;
        let mut group = TrackedGroup {
            compiled: Arc::clone(compiled),
            first_checks: old.map(|old| old.first_checks).unwrap_or_default(),
            check_hash: (!is_off).then(|| hash_check(check)),
            checks_on_demand,
            salt,
            pace: check_interval(check),
            usual_pace: check_interval(check),
            next_weighing: old
                .filter(|old| old.weight_interval() == weight_interval)
                .map_or(now + weight_interval.unwrap_or_default(), |old| {
                    old.next_weighing
                }),
            breaker: GroupBreaker::new(compiled, old.and_then(|old| old.breaker.as_deref()))
                .map(Box::new),
            is_panicking: compiled.standing().is_panicking(),
            is_unavailable: old.is_some_and(|old| old.is_unavailable),
            transitions: old.map(|old| old.transitions.clone()).unwrap_or_default(),
            own_transitions: old
                .map(|old| old.own_transitions.clone())
                .unwrap_or_default(),
        };
        group.spread_default_checks(backends);
        // The more frequent checks of an outage continue.
        if let Some(old) = old.filter(|old| old.check() == check && old.pace != old.usual_pace) {
            group.pace = old.pace;
        }
        group
    }

    pub(crate) fn check(&self) -> &Check {
        &self.compiled.config().check
    }

    pub(crate) fn agent(&self) -> &AgentConfig {
        &self.compiled.config().agent
    }

    /// Returns the interval of dynamic weights, if the group has them.
    pub(crate) fn weight_interval(&self) -> Option<Duration> {
        self.compiled.config().dynamic_weights
    }

    /// Returns how long sticky sessions stay on a draining backend, if that is limited.
    pub(crate) fn drain_timeout(&self) -> Option<Duration> {
        self.compiled.config().sticky.as_ref()?.drain_timeout
    }

    /// Makes default checks rarer at a node with thousands of backends. Returns whether their
    /// interval has changed.
    pub(crate) fn spread_default_checks(&mut self, backends: usize) -> bool {
        if *self.check() != *DEFAULT_CHECK {
            return false;
        }
        let backends = u32::try_from(backends).unwrap_or(u32::MAX);
        let least = DEFAULT_CHECK_EVERY.saturating_mul(backends);
        let mut pace = check_interval(self.check());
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

    /// Reports whether a check does no more than every request does anyway: connect to the
    /// backend's port.
    pub(crate) fn traffic_is_a_check(&self) -> bool {
        let check = self.check();
        let needs_tls = !matches!(check.tls, None | Some(CheckTls::Off));
        let connects_only = check.dialogue.is_empty() && !needs_tls;
        let is_tcp = matches!(check.kind, CheckKind::Auto | CheckKind::Tcp);
        is_tcp && check.port.is_none() && connects_only
    }

    /// Returns the longest time that continuous checks need to detect a change.
    pub(crate) fn patience(&self) -> Duration {
        let results = self.usual_pace.rise.max(self.usual_pace.fall) + 1;
        self.usual_pace.interval * results + self.check().timeout
    }

    /// Returns a hash of the request to the agent at this port.
    pub(crate) fn agent_hash(&self, port: u16) -> u64 {
        let sent = self.agent().send.as_deref().unwrap_or_default();
        xxh3_64_with_seed(sent.as_bytes(), 1 << 16 | u64::from(port))
    }

    /// Reports whether the backends are treated as they were with the settings `before`.
    pub(crate) fn has_same_rules(&self, before: &TrackedGroup) -> bool {
        self.check() == before.check()
            && self.check_hash == before.check_hash
            && self.agent() == before.agent()
            && self.compiled.is_failover() == before.compiled.is_failover()
            && self.compiled.adaptive() == before.compiled.adaptive()
            && self.weight_interval() == before.weight_interval()
            && self.drain_timeout() == before.drain_timeout()
    }

    /// Logs when panic mode begins or ends, and when the last backend becomes unavailable or one is
    /// available again.
    pub(crate) fn log_availability(&mut self, counts: HealthCounts, now: Moment) {
        let name = self.compiled.name();
        let is_panicking = self.compiled.standing().is_panicking();
        if std::mem::replace(&mut self.is_panicking, is_panicking) != is_panicking
            && self.own_transitions.admits(now)
        {
            if is_panicking {
                tracing::warn!("group {name}: no backend works, using ejected ones (panic mode)");
            } else {
                tracing::info!("group {name}: panic mode ends");
            }
        }
        let is_unavailable = counts.healthy == 0 && counts.ejected == 0;
        let queue = &self.compiled.queue().limits;
        // At time 0 no wait has ended yet, so this checks whether all backends refuse connections.
        let pauses = || {
            queue.length_max > 0
                && RestartPhase::for_group(&self.compiled, 0) == RestartPhase::Restarting
        };
        let has_changed =
            std::mem::replace(&mut self.is_unavailable, is_unavailable) != is_unavailable;
        if !has_changed || !self.own_transitions.admits(now) {
            return;
        }
        // A Service without ready pods is ordinary, and any tenant can have thousands of them.
        if name.starts_with(weir_config::KUBERNETES_PREFIX) {
            tracing::debug!("group {name} has {} available backends", counts.healthy);
        } else if !is_unavailable {
            tracing::info!("group {name} has an available backend again");
        } else if self.check().fail_open {
            tracing::warn!(
                "group {name} has no healthy backend: those that only fail their checks get \
                 requests (check.fail_open)"
            );
        } else if pauses() {
            tracing::warn!(
                "group {name} has no available backend: requests wait until one accepts \
                 connections again, for at most {} (queue.restart_timeout)",
                weir_config::duration_text(&queue.restart_timeout)
            );
        } else {
            tracing::error!("group {name} has no available backend: requests fail");
        }
    }

    /// Reports whether each tick must look at the group as a whole.
    pub(crate) fn changes_with_time(&self) -> bool {
        self.breaker.is_some()
            || self.weight_interval().is_some()
            || self.has_left_out()
            || self.awaits_first_checks()
    }

    pub(crate) fn awaits_first_checks(&self) -> bool {
        self.first_checks.are_pending() || self.compiled.standing().awaits_checks()
    }

    pub(crate) fn has_left_out(&self) -> bool {
        self.transitions.has_left_out() || self.own_transitions.has_left_out()
    }

    /// Logs how many changes got no line of their own.
    pub(crate) fn log_left_out(&self, now: Moment) {
        let name = self.compiled.name();
        self.transitions
            .log_left_out(name, "the status of its backends", now);
        self.own_transitions
            .log_left_out(name, "its availability", now);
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
}

/// Returns the intervals and thresholds of health checks.
fn check_interval(check: &Check) -> CheckInterval {
    CheckInterval {
        interval: check.interval,
        fast: check.interval_fast,
        stable: check.interval_stable,
        down_max: check.interval_down_max,
        jitter_percent: check.jitter_percent,
        rise: check.rise,
        fall: check.fall,
    }
}

/// Returns a hash of a check's definition: findings of nodes are comparable only for the same
/// check.
fn hash_check(check: &Check) -> u64 {
    let Check {
        kind,
        method,
        path,
        host,
        expect,
        body,
        port,
        user,
        ..
    } = check;
    let path = path.expose();
    let body = body.as_ref().map(Sensitive::expose);
    let request =
        format!("{kind:?} {method} {path} {host:?} {expect:?} {body:?} {port:?} {user:?}");
    xxh3_64(request.as_bytes())
}
