//! Groups whose backends cannot keep up with their requests.

use weir_balance::backends::auto_limit::LimitStatus;
use weir_balance::backends::restart::RestartPhase;
use weir_balance::table::Group;
use weir_config::{QueueOrder, RequestsMax};
use weir_runtime::clock::unix_micros;
use weir_state::{GroupAutoLimit, GroupBacklog, GroupOverload, LimitPhase};

/// Returns the state of a group whose queue is congested, unless its backends are restarting, or
/// the adaptive limit has yet to prove that they are full.
pub(super) fn group_overload(group: &Group, limit: Option<LimitStatus>) -> Option<GroupOverload> {
    let now_micros = unix_micros();
    let congestion = group.queue().waiting.congestion(now_micros)?;
    if RestartPhase::for_group(group, now_micros) != RestartPhase::Normal
        || limit.is_some_and(|limit| limit.phase == LimitPhase::Draining)
    {
        return None;
    }
    let order = if congestion.is_newest_first {
        QueueOrder::Newest
    } else {
        QueueOrder::Oldest
    };
    Some(GroupOverload {
        seconds: congestion.lasted.as_secs(),
        limit: requests_limit(group, limit),
        order: order.name().into(),
        key: congestion.longest.shown_key(),
        client: congestion.longest.client().map(|client| client.to_string()),
        key_waiting: congestion.waiting,
        key_in_flight: congestion.in_flight,
        url: congestion.url.shown().map(str::to_owned),
        url_waiting: congestion.url_waiting,
    })
}

/// Returns the most requests that the fixed limits and the adaptive one permit.
fn requests_limit(group: &Group, limit: Option<LimitStatus>) -> Option<u32> {
    let adaptive = limit.and_then(LimitStatus::enforced_size);
    group.requests_limit().into_iter().chain(adaptive).min()
}

pub(super) fn backlog(group: &Group, limit: LimitStatus) -> GroupBacklog {
    GroupBacklog {
        phase: limit.phase,
        usual_micros: limit.usual.as_micros() as u64,
        delay_micros: limit.delay.as_micros() as u64,
        requests_max: group.config().fixed_requests_max(),
    }
}

/// Returns the state of the adaptive limit, if the group has one.
pub(super) fn auto_limit(group: &Group, limit: Option<LimitStatus>) -> Option<GroupAutoLimit> {
    if group.config().requests_max != Some(RequestsMax::Auto) {
        return None;
    }
    let base_micros = match limit {
        Some(limit) => Some(limit.usual.as_micros() as u64),
        None => group.norm().usual_micros().map(|micros| micros as u64),
    };
    let floods = group.auto_limit().controller().floods();
    Some(GroupAutoLimit {
        limit: limit.and_then(LimitStatus::enforced_size),
        base_micros,
        floods: floods.len() as u32,
        flood_names: floods.into_iter().flatten().collect(),
        waited_micros: limit.and_then(|limit| Some(limit.patience?.as_micros() as u64)),
    })
}
