//! Chooses the one backend of each group with the policy `failover`.
//!
//! Only checks and operators decide, because those are what nodes share. A switch has two steps:
//! the workers close their sessions at the other backends, and then the new one gets traffic.
//!
//! With `failback = "none"`, a backend that is passed over goes into maintenance: on this node at
//! once, and then in the configuration, so that other nodes and later processes follow.
//!
//! A node that hears no majority of the nodes follows only operators. Its own network may be
//! broken, while the others go on writing to the backend that it cannot reach. If it is
//! configured not to serve in isolation, it uses no backend at all, because they may have switched.
//! For the same reason, such a node that starts without its store waits for a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::policy::FailoverState;
use weir_balance::table::{Backend, Group};
use weir_base::id::{BackendSlot, GroupSlot};
use weir_base::time::throttle::Throttle;

use crate::Moment;
use crate::status::{HealthSource, HealthStatus, OperatorState};
use crate::tracker::backend::TrackedBackend;
use crate::tracker::shared_checks::CheckSubscriptions;
use crate::tracker::table::TrackedTable;

/// Minimum duration of a switch. Workers notice one within a second, and so do those of other nodes
/// and of an old process, whose sessions this process cannot count.
const SWITCH_MIN: Duration = Duration::from_millis(1400);

/// The groups with the policy `failover`.
#[derive(Default)]
pub struct Failovers {
    /// For each group, when its last switch began.
    groups: BTreeMap<GroupSlot, Moment>,
    /// Backends whose maintenance is not in the configuration yet.
    retired: BTreeSet<BackendSlot>,
    warned: Throttle<Moment>,
}

impl Failovers {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the backends that are to be put into maintenance in the configuration.
    pub fn retired(&self) -> impl Iterator<Item = BackendSlot> {
        self.retired.iter().copied()
    }

    /// Notes the policy of a new or changed group.
    pub(crate) fn follow(&mut self, group: &Group) {
        if group.is_failover() {
            self.groups.entry(group.slot()).or_default();
        } else if self.groups.remove(&group.slot()).is_some() {
            group.standing().failover().set(FailoverState::Undecided);
        }
    }

    /// Keeps backends that have joined a group without failback from displacing the active one.
    /// Discovery drops a server that has failed, and lists it again as if it were new.
    pub(crate) fn retire_newcomers(
        &mut self,
        before: &Group,
        group: &Group,
        table: &mut TrackedTable,
        now: Moment,
    ) {
        if group.config().failback.is_none()
            && let Some(active) = group.tiers().active_backend()
            && !table.is_leaving(active.slot)
        {
            let known: BTreeSet<_> = before
                .backends()
                .iter()
                .map(|backend| backend.slot)
                .collect();
            let newcomers = slots_before(active, group).filter(|slot| !known.contains(slot));
            self.retired.extend(retire(newcomers, table, now));
        }
    }

    /// Begins and completes switches.
    pub(crate) fn advance(
        &mut self,
        table: &mut TrackedTable,
        shared: Option<&CheckSubscriptions>,
        now: Moment,
    ) {
        self.groups
            .retain(|slot, _| table.groups.contains_key(slot));
        if self.groups.is_empty() && self.retired.is_empty() {
            return;
        }
        let has_majority = shared.is_none_or(|shared| shared.exchange.has_majority());
        let stands_back = shared.is_some_and(|shared| shared.exchange.stands_back());
        let requires_majority = shared.is_some_and(|shared| shared.exchange.requires_majority());
        for (slot, began) in &mut self.groups {
            let group = Arc::clone(&table.groups[slot].compiled);
            let state = group.standing().failover().get();
            if stands_back {
                pause(&group);
                continue;
            }
            // Half of a change must not begin a switch.
            let mut slots = group.backends().iter().map(|backend| backend.slot);
            if state != FailoverState::Undecided && slots.any(|slot| table.is_leaving(slot)) {
                continue;
            }
            let awaits_majority = match state {
                FailoverState::Undecided => requires_majority,
                FailoverState::Switching(_) | FailoverState::Active(_) => false,
                FailoverState::Paused(_) => true,
            };
            if awaits_majority && !has_majority {
                continue;
            }
            let Some(next) = choose(&group, table, now) else {
                continue;
            };
            if state != FailoverState::Active(next.slot)
                && !is_configured_choice(next, &group, table)
                && !has_majority
            {
                if state != FailoverState::Undecided && self.warned.admit(now) {
                    let name = group.name();
                    tracing::warn!("group {name} does not fail over: too few nodes respond");
                }
                continue;
            }
            let is_alone = group.load().in_flight() <= next.load.in_flight();
            let may_begin = match state {
                FailoverState::Undecided => is_alone,
                FailoverState::Switching(slot)
                | FailoverState::Active(slot)
                | FailoverState::Paused(slot) => {
                    slot == next.slot && is_alone && now >= *began + SWITCH_MIN
                }
            };
            if state.backend() != Some(next.slot) {
                log_switch(&group, next, state);
                *began = now;
                group
                    .standing()
                    .failover()
                    .set(FailoverState::Switching(next.slot));
            }
            if may_begin && state != FailoverState::Active(next.slot) {
                if group.config().failback.is_none() {
                    self.retired
                        .extend(retire(slots_before(next, &group), table, now));
                }
                group
                    .standing()
                    .failover()
                    .set(FailoverState::Active(next.slot));
                group.queue().waiting.open();
            }
        }
        self.retired.retain(|slot| {
            let is_pending = table.update(*slot, now, |backend, context| {
                if backend.configured.state == OperatorState::Maint {
                    backend.local.state = OperatorState::Ready;
                    backend.update_status(HealthSource::Node, "as configured again", context);
                }
                backend.local.state == OperatorState::Maint
            });
            is_pending == Some(true)
        });
    }
}

/// Has the workers close all sessions of a group. One that is undecided gets none.
fn pause(group: &Group) {
    let failover = group.standing().failover();
    if let FailoverState::Switching(slot) | FailoverState::Active(slot) = failover.get() {
        let name = group.name();
        tracing::warn!(
            "group {name} uses no backend while this node is isolated (ready_when_isolated = false)"
        );
        failover.set(FailoverState::Paused(slot));
    }
}

/// Returns the backend that should be in use; `None` if there is no reason to change anything.
fn choose<'g>(group: &'g Group, table: &TrackedTable, now: Moment) -> Option<&'g Backend> {
    let order = group.tiers().failover_order().into_iter();
    let mut usable = order.filter(|backend| backend.is_in_rotation());
    let Some(active) = group
        .tiers()
        .active_backend()
        .filter(|active| active.is_in_rotation())
    else {
        // The first check of a backend decides whether it is used or passed over.
        return usable
            .next()
            .filter(|first| !table.backends[&first.slot].is_unchecked());
    };
    let delay = group.config().failback.unwrap_or_default();
    usable.find(|backend| {
        backend.slot == active.slot || is_settled(&table.backends[&backend.slot], delay, now)
    })
}

/// Reports whether `next` follows from the configuration alone, whatever checks have found.
fn is_configured_choice(next: &Backend, group: &Group, table: &TrackedTable) -> bool {
    let active = group.tiers().active_backend().map(|active| active.slot);
    slots_before(next, group)
        .chain(active)
        .all(|slot| slot == next.slot || !table.backends[&slot].is_in_service())
}

/// Reports whether a backend has been up for `delay`, or was brought back by an operator.
fn is_settled(backend: &TrackedBackend, delay: Duration, now: Moment) -> bool {
    let last = backend.record.history().next_back();
    let is_commanded = last.is_some_and(|change| change.from != HealthStatus::Down);
    !backend.is_unchecked() && (is_commanded || now >= backend.record.changed_at() + delay)
}

fn slots_before(backend: &Backend, group: &Group) -> impl Iterator<Item = BackendSlot> {
    let order = group.tiers().failover_order().into_iter();
    order
        .map(|other| other.slot)
        .take_while(|slot| *slot != backend.slot)
}

/// Puts backends into maintenance unless an operator has taken them out, and returns those.
fn retire(
    slots: impl Iterator<Item = BackendSlot>,
    table: &mut TrackedTable,
    now: Moment,
) -> Vec<BackendSlot> {
    let failed: Vec<_> = slots
        .filter(|slot| table.backends[slot].configured.state == OperatorState::Ready)
        .collect();
    for slot in &failed {
        table.update(*slot, now, |backend, context| {
            backend.local.state = OperatorState::Maint;
            backend.update_status(HealthSource::Node, "replaced", context);
        });
    }
    failed
}

fn log_switch(group: &Group, next: &Backend, before: FailoverState) {
    let name = group.name();
    if before == FailoverState::Undecided {
        tracing::debug!("group {name} uses {}", next.id);
    } else {
        let previous = group
            .tiers()
            .active_backend()
            .map_or("a removed backend", |backend| &backend.id);
        tracing::warn!("group {name} fails over from {previous} to {}", next.id);
    }
}
