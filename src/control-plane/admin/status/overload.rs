//! Groups whose backends cannot keep up with their requests.

use weir_balance::backends::restart::RestartPhase;
use weir_balance::table::Group;
use weir_config::QueueOrder;
use weir_runtime::clock::unix_time;
use weir_state::{self as state, GroupOverload};

/// Maximum number of overloaded groups that are described in a sentence.
const SENTENCES_MAX: usize = 10;

/// Returns the state of a group whose queue is congested, unless its backends are restarting.
pub(super) fn of_group(group: &Group) -> Option<GroupOverload> {
    let now_micros = u64::try_from(unix_time().as_micros()).unwrap_or(u64::MAX);
    let congestion = group.queue.waiting.congestion(now_micros)?;
    if RestartPhase::of(group, now_micros) != RestartPhase::Normal {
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
    })
}

/// Returns a sentence for each of the first overloaded groups.
pub(super) fn sentences(groups: &[state::Group]) -> Vec<String> {
    let sentences = groups.iter().filter_map(sentence);
    sentences.take(SENTENCES_MAX).collect()
}

fn sentence(group: &state::Group) -> Option<String> {
    let overload = group.overload.as_ref()?;
    let mut text = format!("group {} is overloaded", group.name);
    if let Some(limit) = overload.limit {
        text += &format!(" (limit {limit})");
    }
    text += &format!(": {} waiting", group.waiting);
    if let Some(key) = &overload.key {
        text += &format!(", {} of them from {key}", overload.key_waiting);
        if let Some(client) = overload.client.as_ref().filter(|client| *client != key) {
            text += &format!(" at {client}");
        }
    }
    text += &format!("; {} first", overload.order);
    Some(text)
}
