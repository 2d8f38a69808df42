//! New backends get traffic only after they have passed a configured check.
//!
//! Until its first result a backend is *held*: workers see it as full, so requests go to the others
//! or wait in the queue. Marking it down instead would fail requests, use backups and move sticky
//! clients. If no backend of the group serves, as at a start, all are held until all have a result.
//! Otherwise the first to pass would get the whole queue, and the keys of the others.
//!
//! The wait ends before the queue's timeout. A backend that still has no result is then used
//! unchecked if requests need it, and is left out if not. One that may be a replica is never used.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::table::{Backend, Group};

use crate::Moment;
use crate::status::HealthStatus;
use crate::tracker::TICK;
use crate::tracker::backend::TrackedBackend;
use crate::tracker::table::TrackedTable;

const HOLD_MAX: Duration = Duration::from_secs(3);

/// Minimum time for which a group waits for all results, although any backend would do.
const GROUP_HOLD_MIN: Duration = Duration::from_millis(100);

/// The time that requests have to leave the queue after a backend was opened for them.
const EMPTYING_MAX: Duration = Duration::from_secs(1);

/// The progress of a backend's first check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstCheck {
    Pending {
        since: Moment,
    },
    /// The backend has failed, and has not passed since.
    Failed,
    /// The backend has passed, or need not.
    Passed,
}

/// The effect of first checks on the availability of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrafficGate {
    Open,
    /// The backend counts as full.
    Held,
    /// The backend counts as down.
    Closed,
}

/// The first checks of a group.
#[derive(Clone, Copy, Default)]
pub(crate) struct FirstChecks {
    /// The number of backends without a result.
    pending: usize,
    /// Set while all backends are held.
    held_since: Option<Moment>,
    /// True if some backend was held. Its result may have opened it since.
    holds_any: bool,
    /// Until then, requests in the queue may be those that were held.
    emptying_until: Moment,
}

impl FirstChecks {
    pub(crate) fn are_pending(self) -> bool {
        self.pending > 0
    }

    pub(crate) fn holds_group(self) -> bool {
        self.held_since.is_some()
    }

    pub(crate) fn release_group(&mut self) {
        self.held_since = None;
    }

    pub(crate) fn count_result(&mut self) {
        self.pending = self.pending.saturating_sub(1);
    }
}

/// The state of a group's backends at one moment.
struct GroupSurvey<'g> {
    group: &'g Group,
    now: Moment,
    pending: usize,
    /// When the last of the backends without a result was added.
    newest: Option<Moment>,
    /// The labels of each backend that has passed, is up and is not leaving.
    serving: BTreeSet<&'g [Arc<str>]>,
}

/// Sets the gates of a group's backends.
pub(crate) fn judge(table: &mut TrackedTable, group: &Group) {
    let Some(before) = table
        .groups
        .get(&group.slot())
        .map(|tracked| tracked.first_checks)
    else {
        return;
    };
    let survey = GroupSurvey::new(table, group);
    let mut after = FirstChecks {
        pending: survey.pending,
        held_since: survey.group_hold(before),
        holds_any: false,
        ..before
    };
    let mut changes = Vec::new();
    for backend in group.backends() {
        if let Some(tracked) = table.backends.get(&backend.slot)
            && let Some(check) = &tracked.check
        {
            let gate = survey.gate(backend, tracked, before, after);
            after.holds_any |= gate == TrafficGate::Held;
            if gate != check.gate() {
                changes.push((backend.slot, gate));
            }
        }
    }
    let has_changes = !changes.is_empty();
    if has_changes || before.holds_any {
        after.emptying_until = survey.now + EMPTYING_MAX;
    }
    // A request must not find the backends held and the queue off.
    if after.holds_any {
        group.standing().set_awaits_checks(true);
    }
    if let Some(tracked) = table.groups.get_mut(&group.slot()) {
        tracked.first_checks = after;
    }
    for (slot, gate) in changes {
        table.update(slot, survey.now, |backend, context| {
            if let Some(check) = &mut backend.check {
                check.set_gate(gate);
            }
            backend.set_availability(context);
        });
    }
    // Requests that were held need a moment to leave the queue, and new ones wait behind them.
    // One that has just found its backend held may not even be in the queue yet.
    let is_emptying =
        before.holds_any || survey.now < after.emptying_until && !group.queue().waiting.is_empty();
    group
        .standing()
        .set_awaits_checks(after.holds_any || is_emptying);
    if has_changes {
        // Only now, so that every request finds its own backend open.
        group.queue().waiting.open();
    }
}

impl<'g> GroupSurvey<'g> {
    fn new(table: &TrackedTable, group: &'g Group) -> GroupSurvey<'g> {
        let mut survey = GroupSurvey {
            group,
            now: table.agenda.ticked,
            pending: 0,
            newest: None,
            serving: BTreeSet::new(),
        };
        for backend in group.backends() {
            let Some(tracked) = table.backends.get(&backend.slot) else {
                continue;
            };
            match tracked.first_check() {
                FirstCheck::Pending { since } => {
                    survey.pending += 1;
                    if tracked.status() != HealthStatus::Maint {
                        survey.newest = survey.newest.max(Some(since));
                    }
                }
                FirstCheck::Passed if backend.withdrawal.leaving.is_set() => {}
                FirstCheck::Passed if tracked.health_counts().healthy > 0 => {
                    survey.serving.insert(&backend.labels);
                }
                FirstCheck::Passed | FirstCheck::Failed => {}
            }
        }
        survey
    }

    /// Returns since when the whole group is held, if it is.
    fn group_hold(&self, before: FirstChecks) -> Option<Moment> {
        let since = before.held_since.unwrap_or(self.newest?);
        let holds = if self.group.config().check.selects_primary {
            self.serving.is_empty()
        } else {
            let awaits_all = self.has_affinity() || self.now < since + GROUP_HOLD_MIN;
            self.may_hold(since) && (self.serving.is_empty() || before.holds_group() && awaits_all)
        };
        holds.then_some(since)
    }

    fn gate(
        &self,
        backend: &Backend,
        tracked: &TrackedBackend,
        before: FirstChecks,
        after: FirstChecks,
    ) -> TrafficGate {
        let FirstCheck::Pending { since } = tracked.first_check() else {
            // Workers with an older table may have nothing but a leaving backend.
            let is_up =
                tracked.status() == HealthStatus::Up && !backend.withdrawal.leaving.is_set();
            return if after.holds_group() && is_up {
                TrafficGate::Held
            } else {
                TrafficGate::Open
            };
        };
        let has_clients = before.holds_group() && self.has_affinity();
        if after.holds_group() {
            TrafficGate::Held
        } else if self.group.config().check.selects_primary {
            TrafficGate::Closed
        } else if self.may_hold(since) || self.group.is_failover() {
            TrafficGate::Held
        } else if has_clients || !self.has_substitute(backend) {
            TrafficGate::Open
        } else {
            TrafficGate::Closed
        }
    }

    fn may_hold(&self, since: Moment) -> bool {
        let longest = (self.group.queue().limits.timeout / 2).min(HOLD_MAX);
        self.now.saturating_sub(since) + TICK < longest
    }

    fn has_affinity(&self) -> bool {
        self.group.placement().sticky.is_some() || self.group.needs_key()
    }

    /// Reports whether another backend serves the requests of this one, also those for a subset.
    fn has_substitute(&self, backend: &Backend) -> bool {
        self.serving.iter().any(|labels| {
            backend.shared_by.is_empty() || backend.labels.iter().all(|own| labels.contains(own))
        })
    }
}
