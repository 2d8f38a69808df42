//! `/v1/shards/NAME/convert`: replaces the hash of a stateful rule by a map.
//!
//! Another group in a hash would take over keys that weir has never seen, without their data. Only
//! the operator can list the keys that exist. The map has no default, so a key that is missing from
//! that list is rejected, and never reaches a group that lacks its data.
//!
//! A node that is cut off goes on hashing, also the keys that the map gives to other groups later.
//! So the map is stored together with a hold, which keeps keys from being added until every node
//! has confirmed it.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use weir_balance::route::shard::ShardRule;
use weir_balance::route::shard::function::KeyFunction;
use weir_balance::table::Table;
use weir_config::CONVERSION_KEY;
use weir_control::changes::request::{AppliedChange, ChangeConditions, ChangeError};
use weir_document::{OUTCOME_KEYS, Operation, Section};

use super::holds::{finish_conversion, hold, invalid_body, require_all_nodes};
use super::{find_rule, impossible_key};
use crate::problem::{ApiResult, bad_request, conflict, problem};
use crate::v1::extract::{ChangeParams, JsonObject, ObjectPathParam};
use crate::v1::objects::PathBody;
use crate::v1::waiting::Made;

/// The time after which any node ends the hold of a conversion, once it is confirmed.
const CONFIRMATION_TIME: &str = "10s";

/// The memory for a key while its entry is made, applied and validated.
const KEY_BYTES: u64 = 3 * 1024;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExistingKeys {
    /// All keys that have data. Those in hash.moved need not be listed.
    #[schemars(length(min = 1))]
    keys: Vec<String>,
}

pub(crate) async fn convert(
    ObjectPathParam(path): ObjectPathParam,
    params: ChangeParams,
    JsonObject(body): JsonObject,
) -> ApiResult {
    let sources = &params.sources;
    let ExistingKeys { keys } = serde_json::from_value(body.into())
        .map_err(|error| bad_request(format!("body: {error}")))?;
    let mut conditions = params.conditions(std::slice::from_ref(&path));
    let before = sources.node.handle.snapshot();
    // Otherwise a node that is known to be missing would keep new tenants waiting.
    let first = ChangeConditions {
        epochs: conditions.epochs.take(),
        ..ChangeConditions::by("holds")
    };
    require_all_nodes(&params, &path, first).await?;
    let snapshot = sources.node.handle.snapshot();
    let table = sources.table();
    let (Some(rule), Some(value)) = (find_rule(&table, &path), snapshot.document.value(&path))
    else {
        return Err(ChangeError::Absent(path).into());
    };
    if table.epoch != snapshot.epoch || before.document.value(&path) != Some(value) {
        let why = "the configuration is being changed; try again";
        return Err(conflict(why));
    }
    let rule = Arc::clone(rule);
    params.budget.reserve(KEY_BYTES * keys.len() as u64).await?;
    let config = snapshot.config.clone();
    let rule_path = path.clone();
    let map = params
        .budget
        .run(
            move |_| match config.and_then(|config| impossible_key(&config, &rule_path, &keys)) {
                Some(why) => Err(why),
                None => map_entries(&table, &rule, keys),
            },
        )
        .await?
        .map_err(|why| problem(StatusCode::UNPROCESSABLE_ENTITY, format!("{path}: {why}")))?;
    // No listed key moves, unless another change comes in between. A hold still rejects this one.
    conditions.force = true;
    conditions.epochs.get_or_insert(vec![snapshot.epoch]);
    let shown = PathBody {
        path: path.to_string(),
    };
    let terms = Section::from_iter([("for".to_owned(), json!(CONFIRMATION_TIME))]);
    let hold = hold(path.clone(), CONVERSION_KEY.to_owned(), terms).map_err(invalid_body)?;
    let put = Operation::Put {
        path,
        value: with_map(value.clone(), map),
        place: None,
    };
    let ops = vec![put, hold.clone()];
    let made = params.change(ops, conditions).await?;
    finish_conversion(&params, &hold).await?;
    // The end of the hold is a later epoch, which `wait` and `If-Match` need.
    let finished = AppliedChange::unchanged(sources.node.handle.snapshot());
    let finished = Made {
        set_keys: made.set_keys,
        trial: made.trial,
        warnings: made.warnings,
        ..params.made(Ok(finished), &[]).await?
    };
    finished.respond(StatusCode::OK, &shown)
}

/// Returns an entry for each of `keys` and each pinned key, with the group that has it now.
fn map_entries(table: &Table, rule: &ShardRule, keys: Vec<String>) -> Result<Vec<Value>, String> {
    let (KeyFunction::Hash(hash), Some(_)) = (&rule.function, &rule.stateful) else {
        return Err("only a stateful rule with a hash can be converted".to_owned());
    };
    if keys.is_empty() {
        return Err("the list of keys is empty".to_owned());
    }
    let mut keys = BTreeSet::from_iter(keys);
    for pinned in hash.moved() {
        keys.insert(String::from_utf8_lossy(&pinned.key).into_owned());
    }
    let entries = keys.into_iter().filter_map(|key| {
        let group = table.group(rule.owner(key.as_bytes())?);
        Some(json!({"key": [key], "group": group.name()}))
    });
    Ok(entries.collect())
}

/// Replaces the hash of a rule. Its default remains only for requests without a usable key.
fn with_map(mut rule: Section, map: Vec<Value>) -> Section {
    rule.remove("hash");
    rule.insert("map".to_owned(), map.into());
    if let Some(mut default) = rule.remove("default") {
        if default.is_string() {
            default = json!({"group": default});
        }
        for key in OUTCOME_KEYS {
            if let Some(outcome) = rule.get_mut(key)
                && outcome == "default"
            {
                *outcome = default.clone();
            }
        }
    }
    rule
}
