//! Gives the removed keys of a stored group their meaning, by the keys that replace them.

use serde_json::Value;

use super::policy::PolicyKind;
use crate::reader::declare::Field as _;
use crate::reader::removed_keys::{JsonTable, REMOVED, get, removed_keys};

/// Returns the terms that a node reports in addition to its vocabulary. Without them, a node of
/// 0.10 would reject a change that uses a removed key.
pub fn removed_terms() -> impl Iterator<Item = String> {
    let policies = PolicyKind::WORDS.iter();
    let shadows = policies.map(|(policy, _)| format!("group.shadow = {policy:?}"));
    let keys = REMOVED.iter().map(|(path, _)| (*path).to_owned());
    keys.chain(shadows)
}

/// Adds the keys that have the meaning of the removed ones of a group. The breaker reads those that
/// have no exact replacement by itself.
pub fn add_replacements(group: &mut JsonTable) {
    let policy = group.get("policy").and_then(Value::as_str);
    let policy = policy.unwrap_or("adaptive").to_owned();
    let shadow = group.get("shadow").and_then(Value::as_str);
    for key in settings(shadow.unwrap_or(&policy)) {
        if !settings(&policy).contains(key) {
            group.remove(*key);
        }
    }
    if get(group, "queue.length_max").is_none() {
        copy(group, "queue.requests_max", "queue.length_max");
    }
    if policy == "adaptive" {
        copy(group, "adaptive.choices", "choices");
    }
    // Only checks choose the backend of this policy.
    if policy == "failover" {
        return;
    }
    if !group.contains_key("rebalance_connections") {
        copy(group, "rebalance", "rebalance_connections");
    }
    if get(group, "outlier.consecutive_5xx").is_some_and(|failures| failures == 0) {
        let old = "outlier.consecutive_gateway_failure";
        copy(group, old, "outlier.consecutive_5xx");
    }
}

/// Replaces all removed keys of a group, so that a file may have it. Requests beyond
/// `breaker.requests_max` then wait, because turning the queue off would reject others too.
pub fn replace_removed_keys(group: &mut JsonTable) {
    add_replacements(group);
    if get(group, "breaker.requests_max").is_some_and(Value::is_number) {
        copy(group, "breaker.requests_max", "requests_max");
    }
    for path in Vec::from_iter(removed_keys(group).map(|key| key.path)) {
        if let Some((section, name)) = section_mut(group, path) {
            section.remove(name);
        }
    }
}

/// Returns the keys that a group may have because it names this policy in `shadow`.
fn settings(policy: &str) -> &'static [&'static str] {
    match policy {
        "adaptive" => &["adaptive", "probe"],
        "least_request" => &["choices"],
        "maglev" | "rendezvous" | "ring_hash" => &["bounded_load", "bounded_load_floor", "hash_on"],
        "prefix" => &["prefix"],
        _ => &[],
    }
}

fn copy(group: &mut JsonTable, from: &str, to: &str) {
    if let Some(value) = get(group, from).cloned() {
        set(group, to, value);
    }
}

fn set(group: &mut JsonTable, path: &str, value: Value) {
    if let Some((section, name)) = section_mut(group, path) {
        section.insert(name.to_owned(), value);
    }
}

/// Returns the section of a key, which is added if it is missing, and the name of the key in it.
fn section_mut<'g, 'p>(
    group: &'g mut JsonTable,
    path: &'p str,
) -> Option<(&'g mut JsonTable, &'p str)> {
    let Some((section, name)) = path.split_once('.') else {
        return Some((group, path));
    };
    let section = group.entry(section).or_insert(JsonTable::new().into());
    Some((section.as_object_mut()?, name))
}
