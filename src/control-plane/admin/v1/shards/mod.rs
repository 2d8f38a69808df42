//! The endpoints below `/v1/shards/NAME`.

pub(crate) mod conversion;
pub(crate) mod handover;
pub(crate) mod holds;
pub(crate) mod map_entries;
pub(crate) mod shard_load;

use std::sync::Arc;

use weir_balance::route::shard::ShardRule;
use weir_balance::table::Table;
use weir_config::Config;
use weir_document::ObjectPath;

fn find_rule<'t>(table: &'t Table, path: &ObjectPath) -> Option<&'t Arc<ShardRule>> {
    table
        .shards
        .iter()
        .find(|rule| Some(&rule.name) == path.name())
}

/// Returns an error message if no request can have one of these keys in the rule at `path`.
fn impossible_key<'k>(
    config: &Config,
    path: &ObjectPath,
    keys: impl IntoIterator<Item = &'k String>,
) -> Option<String> {
    let mut rules = config.shards.iter();
    let rule = rules.find(|rule| Some(&rule.name) == path.name())?;
    let key = keys.into_iter().find(|key| !rule.can_have_key(key))?;
    Some(format!(
        "no request can have the key {key:?}; `weir explain` shows the key of a request"
    ))
}
