//! Keys that no file may have any more. A store keeps its objects as they were written, and a node
//! of 0.10 still writes these keys, so objects that have them are read with their old meaning.
//!
//! Rejected: converting the store. Nodes compare a hash of its records, and the history can only
//! undo a change whose keys are still as it has left them.

use serde_json::{Map, Value};

pub(crate) type JsonTable = Map<String, Value>;

/// The problem that is reported for each of these keys.
pub const REMOVED_KEY: &str = "was removed in weir 0.11";

const NO_EFFECT: &str = "remove it, since it has no effect";

/// The path of each key, and what to do instead.
pub(crate) const REMOVED: [(&str, &str); 12] = [
    ("group.adaptive.choices", "write choices in [[group]]"),
    ("group.breaker.error_percent", NO_EFFECT),
    ("group.breaker.half_open_requests", "remove it"),
    (
        "group.breaker.requests_max",
        "write requests_max in [[group]]; with queue.length_max = 0, no request waits",
    ),
    (
        "group.outlier.consecutive_gateway_failure",
        "write consecutive_5xx",
    ),
    ("group.outlier.failure_percentage_minimum_hosts", NO_EFFECT),
    ("group.outlier.latency_stdev_factor", NO_EFFECT),
    ("group.queue.requests_max", "write length_max"),
    ("group.rebalance", "write rebalance_connections"),
    ("group.shadow", NO_EFFECT),
    ("group.shadow_every", NO_EFFECT),
    ("kubernetes.zone", "write zone at the top of the file"),
];

/// A removed key that a group has.
#[derive(PartialEq)]
pub struct RemovedKey<'g> {
    /// Its path in the group.
    pub path: &'static str,
    pub value: &'g Value,
    pub fix: &'static str,
}

/// Returns the removed keys that a group has.
pub fn removed_keys(group: &JsonTable) -> impl Iterator<Item = RemovedKey<'_>> {
    REMOVED.iter().filter_map(|(path, fix)| {
        let path = path.strip_prefix("group.")?;
        let value = get(group, path)?;
        Some(RemovedKey { path, value, fix })
    })
}

/// Returns what to do instead of a key, if it was removed.
pub(crate) fn fix(path: &str) -> Option<&'static str> {
    let (_, fix) = REMOVED.iter().find(|(removed, _)| *removed == path)?;
    Some(fix)
}

/// Returns the value of a key of a group, or of one of its sections.
pub(crate) fn get<'g>(group: &'g JsonTable, path: &str) -> Option<&'g Value> {
    match path.split_once('.') {
        Some((section, name)) => group.get(section)?.get(name),
        None => group.get(path),
    }
}
