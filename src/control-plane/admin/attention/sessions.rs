//! Sessions that are no longer where they were: moves of sticky clients, and failovers.

use weir_balance::table::{BackendState, Group, Table};
use weir_runtime::clock::unix_time;
use weir_state::{AttentionKind, AttentionSubject, Severity};

use super::{AttentionList, quoted};

/// Fewer moves are ordinary, because clients return with cookies of backends that are long gone.
const MOVES_MIN: u64 = 10;

pub(super) fn find(list: &mut AttentionList, table: &Table) {
    let now = unix_time();
    for group in table.whole_groups() {
        let name = group.name();
        if let Some((count @ MOVES_MIN.., reason)) = group.standing().session_moves().recent(now) {
            let text = format!(
                "group {name}: sessions have moved {count} times within two minutes, mostly \
                 because {}",
                reason.explanation()
            );
            list.add(Severity::Warning, AttentionKind::SessionsMoved, text)
                .about(AttentionSubject::Group(name.to_string()))
                .advise(format!("weir ctl backend list {}", quoted(name)))
                .rank(count);
        }
        failover(list, group);
    }
}

fn failover(list: &mut AttentionList, group: &Group) {
    let Some(active) = group.tiers().active_backend() else {
        return;
    };
    let first = group.tiers().failover_order()[0];
    if first.slot == active.slot {
        return;
    }
    let name = group.name();
    let text = format!("group {name} uses {} instead of {}", active.id, first.id);
    let advice = if first.standing.word().state() == BackendState::Ready {
        format!("weir ctl backend list {}", quoted(name))
    } else {
        format!(
            "to go back once its data is current: weir ctl backend ready {} {}",
            quoted(name),
            quoted(&first.id)
        )
    };
    list.add(Severity::Notice, AttentionKind::FailedOver, text)
        .about(AttentionSubject::Group(name.to_string()))
        .advise(advice);
}
