//! Ejections that need more than the view of one worker, which ejects a backend after consecutive
//! failures. Each function runs once a tick.

use std::collections::BTreeMap;

use crate::Moment;
use crate::circuit::CircuitEvent;
use crate::outlier::outliers;
use crate::status::HealthSource;
use weir_balance::backends::availability::{ConsecutiveLimits, EjectionCause};
use weir_balance::backends::judgement::outlier::EjectionResult;
use weir_balance::table::Group;
use weir_base::id::{BackendIndex, BackendSlot, GroupSlot};

use crate::tracker::group_breaker;
use crate::tracker::outlier_inputs::{EjectionReason, has_responsive_backend};
use crate::tracker::strain::GroupStrain;
use crate::tracker::table::TrackedTable;

/// The cause in metrics if this node ejects a backend because another node has.
const BY_OTHER_NODE: &str = "other_node";

/// Opens the circuits of backends and groups whose error rate in the last ten seconds is too high.
/// Such a backend is ejected, within the maximum ejection percentage.
pub(crate) fn open_failing_circuits(table: &mut TrackedTable, now: Moment) {
    for (group, rate) in
        table.select_groups(|group| group.counts_attempts().then(|| group.error_rate()))
    {
        for (index, compiled) in (0..).map(BackendIndex).zip(&group.backends) {
            let Some(backend) = table.backends.get_mut(&compiled.slot) else {
                continue;
            };
            backend.passive.count_attempts(&backend.entry, now);
            if rate.is_some_and(|rate| backend.passive.circuit.should_open(rate))
                && group.eject(index) == EjectionResult::Done
            {
                table.eject(
                    compiled.slot,
                    "failure_percentage",
                    EjectionReason::Traffic,
                    now,
                );
            }
        }
        let breaker = table
            .groups
            .get_mut(&group.slot)
            .and_then(|tracked| tracked.breaker.as_mut());
        let event = breaker.map_or(CircuitEvent::Nothing, |breaker| breaker.judge(&group, now));
        group_breaker::publish(event, &group, table.origin, &table.stats.health);
        // The failures that opened the circuit of the group no longer count.
        if event == CircuitEvent::Close {
            for compiled in &group.backends {
                if let Some(backend) = table.backends.get_mut(&compiled.slot) {
                    backend.passive.circuit.forget_attempts();
                }
            }
        }
    }
}

/// Compares the backends of each group whose interval has passed, and ejects outliers.
pub(crate) fn eject_outliers(table: &mut TrackedTable, now: Moment) {
    while let Some(group) = table.take_comparison(now) {
        let mut samples = Vec::with_capacity(group.backends.len());
        for compiled in &group.backends {
            let backend = table.backends.get_mut(&compiled.slot);
            samples.push(
                backend
                    .map(|backend| backend.passive.sample(&backend.entry))
                    .unwrap_or_default(),
            );
        }
        for at in outliers(&samples, &group.outlier) {
            if u32::try_from(at)
                .is_ok_and(|at| group.eject(BackendIndex(at)) == EjectionResult::Done)
            {
                let slot = group.backends[at].slot;
                table.eject(slot, "success_rate", EjectionReason::Traffic, now);
            }
        }
    }
}

/// Ejects the backends that other nodes have ejected, unless they respond to this node.
pub(crate) fn follow_other_nodes(table: &mut TrackedTable, now: Moment) {
    let mut agreed = Vec::new();
    for slot in &table.agenda.changing {
        if let Some(backend) = table.backends.get_mut(slot)
            && backend.passive.circuit.is_closed()
            && let Some((cause, reason)) =
                backend
                    .passive
                    .shared
                    .compare(&backend.entry, backend.check.is_some(), now)
        {
            agreed.push((*slot, cause, reason));
        }
    }
    for (slot, cause, reason) in agreed {
        let is_unreachable = cause == Some(EjectionCause::ConnectFailures);
        let (kind, eject): (_, fn(&_, _) -> _) = if is_unreachable {
            (EjectionReason::Connects, Group::eject_unreachable)
        } else {
            (EjectionReason::Traffic, Group::eject)
        };
        table.update(slot, now, |backend, context| {
            if is_unreachable
                && let Some(check) = &mut backend.check
                && !check.has_just_failed()
            {
                return check.doubt(context);
            }
            let group = &*context.group.compiled;
            let mut indexed = (0..).map(BackendIndex).zip(&group.backends);
            let index = indexed.find(|(_, compiled)| compiled.slot == slot);
            // Each node applies its own limits, such as `max_ejection_percent`.
            if index.is_some_and(|(index, _)| eject(group, index) == EjectionResult::Done) {
                backend.eject(BY_OTHER_NODE, reason.into(), kind, context);
            } else {
                backend.passive.shared.postpone(now);
            }
        });
    }
}

/// Brings ejected backends back early if their group needs them. They get probes while the other
/// backends are strained. If no other one responds, they are readmitted at once: they may have
/// recovered, and there is no better choice.
pub(crate) fn recall_needed(
    table: &mut TrackedTable,
    strains: &mut BTreeMap<GroupSlot, GroupStrain>,
    now: Moment,
) {
    let mut ejected: BTreeMap<GroupSlot, Vec<BackendSlot>> = BTreeMap::new();
    for backend in table
        .agenda
        .changing
        .iter()
        .filter_map(|slot| table.backends.get(slot))
    {
        if !backend.passive.circuit.is_closed() {
            ejected
                .entry(backend.entry.group)
                .or_default()
                .push(backend.entry.slot);
        }
    }
    strains.retain(|group, _| ejected.contains_key(group));
    for (group, slots) in ejected {
        let Some(group) = table.groups.get(&group).map(|group| &group.compiled) else {
            continue;
        };
        let others_respond =
            has_responsive_backend(group, &ConsecutiveLimits::from(&*group.outlier));
        let is_strained = strains
            .entry(group.slot)
            .or_insert_with(|| GroupStrain::new(group, now))
            .judge(group, now);
        for slot in slots {
            table.update(slot, now, |backend, context| {
                if others_respond {
                    backend
                        .passive
                        .probe_early(is_strained, &backend.entry, context);
                } else {
                    backend.readmit(HealthSource::Ejection, "no other backend responds", context);
                }
            });
        }
    }
}
