//! Groups whose backends cannot keep up with their requests.

use weir_balance::backends::restart::RestartPhase;
use weir_balance::table::Group;
use weir_config::QueueOrder;
use weir_runtime::clock::unix_micros;
use weir_state::{GroupAutoLimit, GroupOverload};

/// Returns the state of a group whose queue is congested, unless its backends are restarting.
pub(super) fn group_overload(group: &Group) -> Option<GroupOverload> {
    let now_micros = unix_micros();
    let congestion = group.queue.waiting.congestion(now_micros)?;
    if RestartPhase::for_group(group, now_micros) != RestartPhase::Normal {
        return None;
    }
    let order = if congestion.is_newest_first {
        QueueOrder::Newest
    } else {
        QueueOrder::Oldest
    };
    Some(GroupOverload {
        seconds: congestion.lasted.as_secs(),
        limit: group.requests_limit(),
        order: order.name().into(),
        key: congestion.longest.shown_key(),
        client: congestion.longest.client().map(|client| client.to_string()),
        key_waiting: congestion.waiting,
        key_in_flight: congestion.in_flight,
        url: congestion.url.shown().map(str::to_owned),
        url_waiting: congestion.url_waiting,
    })
}

/// Returns the state of the adaptive limit, if the group has one.
pub(super) fn auto_limit(group: &Group) -> Option<GroupAutoLimit> {
    let limit = group.auto_limit.as_ref()?;
    // No worker does this for a group whose traffic has stopped.
    limit.advance(unix_micros());
    Some(match limit.active() {
        Some(active) => GroupAutoLimit {
            limit: Some(active.size),
            base_micros: Some(active.base.as_micros() as u64),
            waited_micros: active.patience.map(|time| time.as_micros() as u64),
        },
        None => GroupAutoLimit {
            base_micros: group.norm.usual_micros().map(|micros| micros as u64),
            ..GroupAutoLimit::default()
        },
    })
}
