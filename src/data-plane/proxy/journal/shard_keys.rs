//! Counts requests and connections for their shard keys.
//!
//! A request keeps its key only while its rule is counted. Tunnels always keep it, because they may
//! be days old when an operator first asks. That of a TCP connection is found again when needed.

use weir_balance::route::shard::ShardRule;
use weir_balance::route::shard::key::{Extracted, KeyRoom, RequestView};
use weir_base::fault::Fault;
use weir_state::RequestSums;
use weir_telemetry::top::shard_keys::{RoutedKey, ShardKeyCounts, ShardRuleId};

use crate::exchange::Exchange;
use crate::upstreams::placement::Placement;

/// Returns the key by which a rule has routed a request or a connection.
#[inline(never)]
pub(crate) fn routed_key(rule: &ShardRule, request: &impl RequestView) -> RoutedKey {
    let mut room = KeyRoom::default();
    let key = match rule.source.extract(request, rule.key_bytes_max, &mut room) {
        Extracted::Key(key) => key,
        _ => b"",
    };
    RoutedKey::new(ShardRuleId::from_name(&rule.name), key)
}

/// Counts one request or connection, without time, if it has a group.
pub(crate) fn count_one(counts: &mut ShardKeyCounts, key: &RoutedKey, placement: &Placement) {
    if let Some(group) = placement.group() {
        let sums = RequestSums {
            requests: 1,
            ..RequestSums::default()
        };
        counts.count(key, group.slot(), sums);
    }
}

/// Counts a finished exchange. Its backend time ends with the head of the response, and begins
/// after the body of the request, so that a slow client cannot make a key look heavy.
#[inline(never)]
pub(super) fn count_exchange(counts: &mut ShardKeyCounts, exchange: &Exchange, now_micros: u64) {
    let placement = exchange.placement();
    let Some((key, group)) = placement.shard_key().zip(placement.group()) else {
        return;
    };
    let summary = exchange.summary();
    let times = summary.times;
    let has_response = times.responded != 0;
    let was_waiting = !has_response && exchange.has_request();
    let micros = match placement.attempt() {
        Some(attempt) if summary.status != 101 && (has_response || was_waiting) => {
            let end = times.wait_end(now_micros);
            end.saturating_sub(attempt.sent_micros.max(times.uploaded))
        }
        _ => 0,
    };
    // A group that only has too much to do must still be able to give keys away.
    let is_overload = summary.fault == Some(Fault::GroupFull);
    let sums = RequestSums {
        requests: 1,
        errors: u64::from(summary.outcome().is_unserved() && !is_overload),
        bytes: 0,
        micros,
    };
    counts.count(key, group.slot(), sums);
}
