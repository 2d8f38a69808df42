//! Keys that only a store may still have.

use std::borrow::Cow;

use serde_json::{Map, Value as Json};

use super::*;
use crate::{Object, REMOVED_KEY, add_replacements, load_objects, replace_removed_keys};

/// Reads a group with these keys as an object, after a conversion.
fn stored(keys: &str, convert: fn(&mut Map<String, Json>)) -> Result<Config, ConfigErrors> {
    let text = format!("{LISTENER}{GROUP}{keys}");
    let (mut root, _) = to_json(&Source::new("weir.toml", &text))?;
    convert(root["group"][0].as_object_mut().unwrap());
    load_objects(&Object {
        path: &"store",
        name: None,
        value: Cow::Borrowed(root.as_object().unwrap()),
        secrets: None,
        parts: Vec::new(),
    })
}

#[test]
fn removed_key_is_rejected_in_a_file_and_keeps_its_meaning_in_a_store() {
    for (old, new) in [
        ("queue.requests_max = 7", "queue.length_max = 7"),
        (
            "queue = { requests_max = 1, length_max = 7 }",
            "queue.length_max = 7",
        ),
        ("rebalance = '1m'", "rebalance_connections = '1m'"),
        ("choices = 2\nadaptive.choices = 5", "choices = 5"),
        ("shadow = 'least_request'\nchoices = 3", ""),
        ("shadow = 'prefix'\nprefix.json = ['/a']", ""),
        ("shadow = 'maglev'\nbounded_load = 150", ""),
        (
            "policy = 'random'\nshadow = 'adaptive'\nprobe.rate = 1",
            "policy = 'random'",
        ),
        ("shadow_every = 3", ""),
        ("outlier.latency_stdev_factor = 3", ""),
        ("outlier.failure_percentage_minimum_hosts = 3", ""),
        ("outlier.consecutive_gateway_failure = 9", ""),
        (
            "outlier = { consecutive_5xx = 0, consecutive_gateway_failure = 9 }",
            "outlier.consecutive_5xx = 9",
        ),
        (
            "breaker = { error_percent = 40, open_time = '2s' }",
            "breaker.open_time = '2s'",
        ),
        (
            "policy = 'failover'\ncheck.kind = 'tcp'\nbreaker.error_percent = 40",
            "policy = 'failover'\ncheck.kind = 'tcp'\nbreaker = {}",
        ),
    ] {
        let found = errors(&format!("{LISTENER}{GROUP}{old}"));
        assert!(found.join("").contains(REMOVED_KEY), "{found:?}");
        let expected = sound(&format!("{LISTENER}{GROUP}{new}")).to_toml();
        let config = stored(old, add_replacements).unwrap();
        assert_eq!(config.to_toml(), expected, "{old}");
        assert_eq!(config.warnings.len(), 1, "{old}");
        let exported = stored(old, replace_removed_keys).unwrap();
        assert_eq!(exported.to_toml(), expected, "{old}");
        assert!(exported.warnings.is_empty(), "{old}");
    }
}

#[test]
fn stored_breaker_keeps_the_keys_without_an_exact_replacement() {
    let keys = "requests_max = 'auto'\nbreaker = { requests_max = 9, half_open_requests = 7 }";
    let config = stored(keys, add_replacements).unwrap();
    let breaker = config.groups[0].breaker.as_ref().unwrap();
    assert_eq!(
        (breaker.stored.requests_max, breaker.probes()),
        (Some(9), 7)
    );
    let exported = stored(keys, replace_removed_keys).unwrap();
    assert_eq!(exported.groups[0].fixed_requests_max(), Some(9));
    assert!(exported.warnings.is_empty());
}

#[test]
fn removed_key_makes_no_group_valid_that_release_0_10_rejects() {
    for invalid in [
        "shadow = 'random'\nbounded_load = 150",
        "policy = 'random'\nshadow = 'maglev'\nprobe.rate = 1",
        "requests_max = 5\nbreaker.requests_max = 9",
        "breaker.requests_max = 0",
        "outlier = 1\nbreaker.error_percent = 40",
    ] {
        assert!(stored(invalid, add_replacements).is_err(), "{invalid}");
    }
}
