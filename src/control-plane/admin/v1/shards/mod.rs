//! The endpoints below `/v1/shards/NAME`.

pub(crate) mod conversion;
pub(crate) mod handover;
pub(crate) mod holds;
pub(crate) mod map_entries;
pub(crate) mod shard_load;

use std::sync::Arc;

use weir_balance::route::shard::ShardRule;
use weir_balance::table::Table;
use weir_document::ObjectPath;

fn find_rule<'t>(table: &'t Table, path: &ObjectPath) -> Option<&'t Arc<ShardRule>> {
    table
        .shards
        .iter()
        .find(|rule| Some(&rule.name) == path.name())
}

/// Returns an error message if no request can have this key.
fn impossible_key(rule: &ShardRule, key: &str) -> Option<String> {
    (key.len() > rule.key_bytes_max || !rule.source.can_yield(key)).then(|| {
        format!("no request can have the key {key:?}; `weir explain` shows the key of a request")
    })
}
