//! The health of all backends in the current table, and of their groups.
//!
//! The tracker joins checks, heartbeats, agents, ejections and external checks into one status for
//! each backend, and publishes its availability to the workers beside the routing table. It
//! receives events with their times and returns the checks that are due. It does no I/O and reads
//! no clock, so the simulator runs it, too. A backend that stays from one table to the next keeps
//! its state.

mod adopting;
pub mod agents;
mod breakers;
pub mod check_queue;
mod counts;
mod drains;
mod failures;
mod group_breaker;
pub mod heartbeats;
pub mod member;
pub mod outlier_inputs;
mod readiness;
mod recovery;
pub mod reports;
pub mod rules;
pub mod shared_checks;
mod shared_ejections;
pub mod snapshot;
mod this_node;
mod transition_log;
mod weights;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weir_balance::attempt::HealthReport;
use weir_balance::availability::Return;
use weir_balance::table::Table;
use weir_base::address::Address;
use weir_base::id::{BackendSlot, GroupSlot};
use weir_health::Moment;
use weir_health::panic::HealthCounts;
use weir_health::status::{HealthReason, HealthSource};
use weir_telemetry::stats::ControlStats;

use crate::check_queue::{CheckPlace, CheckQueue, CheckRequest, CheckTarget, DueCheck};
use crate::failures::FailureLog;
use crate::heartbeats::{ExpectedHeartbeats, HeartbeatReception};
use crate::member::{StepContext, TrackedBackend};
use crate::outlier_inputs::{EjectionReason, eject_outliers};
use crate::readiness::NodeReadiness;
use crate::recovery::unix_millis;
use crate::rules::GroupRules;
use crate::shared_checks::{CheckExchange, SharedTarget};

/// Interval at which the tracker handles changes that depend only on time: missing heartbeats, the
/// end of ejections, slow starts.
pub const TICK: Duration = Duration::from_millis(200);

pub struct HealthTracker {
    pub stats: Arc<ControlStats>,
    /// Start of the tracker's clock, since 1970.
    pub unix: Duration,
    /// Checks shared with other nodes, if there are any.
    pub observing: Option<Arc<dyn CheckExchange>>,
    /// Targets of the shared checks, by key.
    pub seats: BTreeMap<u64, SharedTarget>,
    pub members: BTreeMap<BackendSlot, TrackedBackend>,
    pub groups: BTreeMap<GroupSlot, GroupRules>,
    pub table: Option<Arc<Table>>,
    /// Number of backends in the table.
    backends: usize,
    /// True if the time that nodes have to find a change may differ for all shared checks.
    has_new_patience: bool,
    /// Indexes of the groups that have backends in maintenance.
    in_maintenance: BTreeSet<usize>,
    /// Backends by id and group. All addresses of one name have the same id.
    by_id: BTreeMap<Arc<str>, BTreeMap<Arc<str>, BTreeSet<BackendSlot>>>,
    /// Backends whose last heartbeat is to be passed on to the other nodes.
    relayed: BTreeSet<BackendSlot>,
    /// The last backend whose heartbeat was passed on.
    relayed_last: BackendSlot,
    reception: HeartbeatReception,
    readiness: NodeReadiness,
    /// Backends whose state may change without any event, just because time passes.
    pub changing: BTreeSet<BackendSlot>,
    /// Groups whose backends are compared to find outliers.
    comparing: BTreeSet<GroupSlot>,
    /// Groups in which a backend has changed since panic mode was last evaluated.
    unjudged: BTreeSet<GroupSlot>,
    pub due: CheckQueue,
    pub ticked: Moment,
    failures: FailureLog,
    /// Refused clients.
    refused: FailureLog,
}

impl HealthTracker {
    pub fn new(
        stats: Arc<ControlStats>,
        unix: Duration,
        observing: Option<Arc<dyn CheckExchange>>,
    ) -> HealthTracker {
        HealthTracker {
            stats,
            unix,
            observing,
            seats: BTreeMap::new(),
            members: BTreeMap::new(),
            groups: BTreeMap::new(),
            table: None,
            backends: 0,
            has_new_patience: false,
            in_maintenance: BTreeSet::new(),
            by_id: BTreeMap::new(),
            relayed: BTreeSet::new(),
            relayed_last: BackendSlot(0),
            reception: HeartbeatReception::default(),
            readiness: NodeReadiness::default(),
            changing: BTreeSet::new(),
            comparing: BTreeSet::new(),
            unjudged: BTreeSet::new(),
            due: CheckQueue::default(),
            ticked: Moment::ZERO,
            failures: FailureLog::default(),
            refused: FailureLog::default(),
        }
    }

    /// Advances the state to `now`. Returns the checks to run.
    pub fn turn(&mut self, now: Moment) -> Vec<DueCheck> {
        self.follow_observers(now);
        if now >= self.ticked + TICK {
            self.ticked = now;
            self.tick(now);
        }
        let mut checks = Vec::new();
        let members = &self.members;
        let due: Vec<_> = std::iter::from_fn(|| {
            self.due.take(now, |target| {
                let (CheckTarget::Agent(slot) | CheckTarget::Backend(slot)) = target;
                members.get(&slot).map(|member| member.group)
            })
        })
        .collect();
        for (target, place) in due {
            checks.extend(match target {
                CheckTarget::Agent(slot) => self.begin_question(slot, place),
                CheckTarget::Backend(slot) => self.begin_check(slot, place),
            });
        }
        checks
    }

    /// Returns when `turn` has work to do next.
    pub fn next(&self) -> Moment {
        let tick = self.ticked + TICK;
        self.due.next().map_or(tick, |due| tick.min(due))
    }

    /// Records the result of a check.
    pub fn checked(
        &mut self,
        slot: BackendSlot,
        address: Address,
        result: &Result<Duration, HealthReason>,
        now: Moment,
    ) {
        if self
            .members
            .get(&slot)
            .is_some_and(|member| member.checking && member.address == address)
        {
            self.with(slot, now, |member, rules, scene| {
                member.checking = false;
                member.checked(result, rules, scene);
            });
            self.publish_check_result(slot, now);
            self.queue_check(slot);
        }
    }

    /// Handles a report from a worker. The backend is identified by its slot, which is still valid
    /// because a worker sends its reports before it returns the table they refer to. The group in
    /// the report may be a subset of the backend's group.
    pub fn reported(&mut self, report: HealthReport, now: Moment) {
        match report {
            HealthReport::Ejected { backend, cause } => {
                let why = (cause.name(), cause.name().into());
                self.eject(backend, why, EjectionReason::by(cause), now);
            }
            HealthReport::Failed(failed) => return self.requests_failed(failed, now),
            HealthReport::Probed { backend, passed } => {
                self.with(backend, now, |member, rules, scene| {
                    member.tried(passed, rules, scene);
                });
            }
        }
        self.judge_panic();
    }

    /// Ends the ejection of a backend, because of an external health check or an operator.
    pub fn readmit(&mut self, (group, id): (&str, &str), source: HealthSource, now: Moment) {
        let why = match source {
            HealthSource::Operator => "set ready",
            _ => "passed",
        };
        for slot in self.named(Some(group), id) {
            if self
                .members
                .get(&slot)
                .is_some_and(|member| member.rotation.is_out())
            {
                self.with(slot, now, |member, rules, scene| {
                    member.readmit(source, why, rules, scene);
                });
            }
        }
        self.judge_panic();
    }

    /// Returns the backends with this id.
    pub fn named(&self, group: Option<&str>, id: &str) -> Vec<BackendSlot> {
        let groups = self.by_id.get(id);
        match group {
            Some(group) => {
                let slots = groups.and_then(|groups| groups.get(group));
                slots.into_iter().flatten().copied().collect()
            }
            None => {
                let slots = groups.into_iter().flat_map(BTreeMap::values).flatten();
                slots.copied().collect()
            }
        }
    }

    /// Calls `does` with a backend and the rules of its group.
    pub fn with<R>(
        &mut self,
        slot: BackendSlot,
        now: Moment,
        does: impl FnOnce(&mut TrackedBackend, &GroupRules, StepContext<'_>) -> R,
    ) -> Option<R> {
        let member = self.members.get_mut(&slot)?;
        let rules = self.groups.get(&member.group)?;
        let scene = StepContext {
            now,
            unix: self.unix,
            ignores_silence: self.reception.is_ignored(now),
            stats: &self.stats.health,
        };
        let before = member.seen();
        let done = does(member, rules, scene);
        if before != member.seen() {
            self.unjudged.insert(rules.slot);
        }
        if member.changes_with_time(rules) {
            self.changing.insert(slot);
        }
        Some(done)
    }

    /// Starts or ends panic mode in every group that has changed, and publishes when the first of
    /// its unavailable backends returns. That takes time in a large group, so for checks it is left
    /// to the next tick.
    pub(crate) fn judge_panic(&mut self) {
        let Some(table) = self.table.clone() else {
            return;
        };
        for slot in std::mem::take(&mut self.unjudged) {
            let Some(rules) = self.groups.get_mut(&slot) else {
                continue;
            };
            let group = &table.groups[rules.index];
            let (mut counts, mut first) = (HealthCounts::default(), None);
            for backend in &group.backends {
                let seen = self.members.get(&backend.slot).map(TrackedBackend::seen);
                let (one, returns) = seen.unwrap_or_default();
                counts = counts.and(one);
                first = returns.into_iter().chain(first).min();
            }
            let returns = first.map_or(0, |at| unix_millis(self.unix + at));
            group.standing.set_returns(Return::Backend, returns);
            if let Some(panicking) = rules.panic(counts) {
                group.standing.set_panicking(panicking);
                tracing::warn!("{}", rules.panic_message(counts));
            }
            rules.log_availability(counts, group);
            if rules.outage_begins(counts) {
                let pace = rules.pace;
                for backend in &group.backends {
                    self.change_pace(backend.slot, &pace);
                }
            }
        }
    }

    fn tick(&mut self, now: Moment) {
        let HealthTracker {
            members,
            groups,
            stats,
            due,
            unjudged,
            changing,
            relayed,
            reception,
            observing,
            unix,
            ..
        } = self;
        let scene = StepContext {
            now,
            unix: *unix,
            ignores_silence: reception.is_ignored(now),
            stats: &stats.health,
        };
        let mut expected = ExpectedHeartbeats::default();
        changing.retain(|slot| {
            let Some(member) = members.get_mut(slot) else {
                return false;
            };
            let Some(rules) = groups.get(&member.group) else {
                return false;
            };
            let was_checked = member.is_checked_here();
            let was_due = member.probe.as_ref().map(|probe| probe.due());
            let before = member.seen();
            member.tick(rules, scene);
            expected.add(member, rules.check.heartbeat_timeout);
            if observing.is_some() && member.repeats_silence(rules, now) && !reception.is_lost(now)
            {
                relayed.insert(*slot);
            }
            if before != member.seen() {
                unjudged.insert(rules.slot);
            }
            if let (Some(before), Some(probe), false) = (was_due, &member.probe, member.checking)
                && before != probe.due()
                && due.remove(before, CheckTarget::Backend(member.slot))
            {
                due.insert(probe.due(), CheckTarget::Backend(member.slot));
            }
            if !was_checked && let Some((at, target)) = member.check_due() {
                due.insert(at, target);
            }
            member.changes_with_time(rules)
        });
        reception.follow(expected, now);
        self.weigh_latencies(now);
        self.follow_ejections(now);
        self.end_needless_ejections(now);
        self.judge_errors(now);
        self.move_weights(now);
        self.compare(now);
        self.publish_ejections();
        self.judge_panic();
        self.judge_readiness(now);
        self.log_transitions(now);
        self.log_failures(now);
    }

    /// Compares the backends of each group whose interval has passed, and ejects outliers.
    fn compare(&mut self, now: Moment) {
        let Some(table) = self.table.clone() else {
            return;
        };
        let mut judged = Vec::new();
        for slot in &self.comparing {
            if let Some(rules) = self.groups.get_mut(slot)
                && rules.judged <= now
            {
                rules.judged = now + rules.outlier.interval;
                judged.push(rules.index);
            }
        }
        for index in judged {
            let group = &table.groups[index];
            let mut samples = Vec::with_capacity(group.backends.len());
            for backend in &group.backends {
                let member = self.members.get_mut(&backend.slot);
                samples.push(member.map(TrackedBackend::sample).unwrap_or_default());
            }
            for (index, deviation) in eject_outliers(group, &samples) {
                let backend = group.backends[index.index()].slot;
                let why = (deviation.name(), deviation.name().into());
                self.eject(backend, why, EjectionReason::Traffic, now);
            }
        }
    }

    /// Ejects a backend. `why` contains the cause for the metrics, and the reason to display.
    pub fn eject(
        &mut self,
        backend: BackendSlot,
        why: (&'static str, HealthReason),
        opened: EjectionReason,
        now: Moment,
    ) {
        self.unqueue(CheckTarget::Backend(backend));
        self.with(backend, now, |member, rules, scene| {
            member.eject(why, opened, rules, scene);
        });
        self.queue_check(backend);
    }

    fn begin_check(&mut self, slot: BackendSlot, place: CheckPlace) -> Option<DueCheck> {
        let member = self.members.get_mut(&slot)?;
        let rules = self.groups.get(&member.group)?;
        member.probe.as_ref()?;
        member.checking = true;
        let mut asked = member.address.clone();
        if let Some(port) = rules.check.port {
            asked.set_port(port);
        }
        Some(DueCheck {
            place,
            slot,
            address: member.address.clone(),
            asked,
            what: CheckRequest::Check(rules.slot),
            timeout: rules.check.timeout,
        })
    }
}
