//! Keys of release 0.9 that were replaced.

use super::*;

fn with(keys: &str) -> Config {
    sound(&format!("{LISTENER}{GROUP}{keys}"))
}

#[test]
fn deprecated_key_means_the_same_as_its_replacement_and_has_a_warning() {
    for (old, new) in [
        ("queue.requests_max = 7", "queue.length_max = 7"),
        (
            "queue = { requests_max = 1, length_max = 7 }",
            "queue.length_max = 7",
        ),
        ("rebalance = '1m'", "rebalance_connections = '1m'"),
        ("choices = 2\nadaptive.choices = 5", "choices = 5"),
        ("shadow = 'least_request'\nchoices = 3", ""),
        (
            "outlier = { consecutive_5xx = 0, consecutive_gateway_failure = 9 }",
            "outlier.consecutive_5xx = 9",
        ),
        (
            "breaker = { error_percent = 40, open_time = '2s' }",
            "breaker.open_time = '2s'\n[group.outlier]\nfailure_percentage = 40\n\
             failure_percentage_request_volume = 20\nbase_ejection_time = '2s'\n\
             half_open_requests = 3",
        ),
    ] {
        let config = with(old);
        let printed = config.to_toml();
        assert_eq!(printed, with(new).to_toml(), "{old}");
        assert_eq!(config.warnings.len(), 1, "{old}");
        assert!(config.warnings[0].what.contains("deprecated"), "{old}");
        assert!(sound(&printed).warnings.is_empty(), "{old}");
    }
}

#[test]
fn settings_of_a_shadow_policy_load_and_have_no_effect() {
    assert!(!with("shadow = 'prefix'\nprefix.json = ['/a']").groups[0].uses_prefixes());
    let config = with("policy = 'random'\nshadow = 'adaptive'\nprobe.rate = 1");
    assert_eq!(config.groups[0].probe, None);
}

#[test]
fn group_has_only_one_fixed_limit_of_requests() {
    with("requests_max = 'auto'\nbreaker.requests_max = 9");
    let found = errors(&format!(
        "{LISTENER}{GROUP}requests_max = 5\nbreaker.requests_max = 9"
    ));
    assert!(found[0].contains("cannot be combined"), "{found:?}");
}
