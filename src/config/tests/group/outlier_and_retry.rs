//! Outlier detection and retries: defaults, and what is rejected.

use super::*;

/// Checks that a group with these lines produces exactly this error.
fn group_error(lines: &str, expected: &str) {
    one_error(&format!("{LISTENER}{GROUP}{lines}"), expected);
}

#[test]
fn a_second_copy_is_sent_soon_or_not_at_all() {
    let delay = |line: &str| sound(&format!("{LISTENER}{GROUP}{line}")).groups[0].hedge;
    assert_eq!((delay(""), delay("hedge = \"none\"\n")), (None, None));
    assert_eq!(delay("hedge = \"10s\"\n"), Some(Duration::from_secs(10)));
    one_error(
        &format!("{LISTENER}{GROUP}hedge = \"11s\"\n"),
        "weir.toml:9:9: group[app].hedge: 11s is out of range; fix: write a value from 1ms to 10s",
    );
}

#[test]
fn outlier_detection_is_on_unless_it_is_false() {
    let percent = |line: &str| {
        let config = sound(&format!("{LISTENER}{GROUP}{line}"));
        config.groups[0].outlier.max_ejection_percent
    };
    assert_eq!((percent(""), percent("outlier = false")), (50, 0));
    let terms = used_terms("group", &toml::from_str("outlier = false").unwrap());
    assert!(terms.contains("group.outlier = false") && terms.is_subset(&vocabulary()));
}

#[test]
fn group_that_relies_on_deprecated_keys_still_ejects() {
    let keys = "[group.outlier]\nmax_ejection_percent = 0\nalways_eject_one = true\n\
                consecutive_5xx = 0\nfailure_percentage = 50";
    let config = sound(&format!("{LISTENER}{GROUP}{keys}"));
    let outlier = &config.groups[0].outlier;
    assert!(outlier.max_ejection_percent > 0 && outlier.consecutive_5xx > 0);
}

#[test]
fn ejection_time_that_0_10_rejects_waits_for_the_last_node() {
    for (keys, is_new) in [
        ("max_ejection_time = '10s'", true),
        ("max_ejection_time = '30s'", false),
        (
            "max_ejection_time = '10s'\nbase_ejection_time = '5s'",
            false,
        ),
    ] {
        let terms = used_terms("group.outlier", &toml::from_str(keys).unwrap());
        assert_eq!(terms.iter().any(|term| term.contains("below")), is_new);
        assert!(terms.is_subset(&vocabulary()));
    }
}

#[test]
fn errors_about_outliers_are_named() {
    group_error(
        "[group.outlier]\nmax_ejection_percent = 101\n",
        "weir.toml:10:24: group[app].outlier.max_ejection_percent: 101 is out of range; fix: write \
         a value from 0 to 100",
    );
}

#[test]
fn a_breaker_has_the_limits_of_envoy_once_it_is_there() {
    let group = sound(&format!("{LISTENER}{GROUP}")).groups[0].clone();
    assert_eq!(group.breaker, None);
    let breaker_of = |lines: &str| {
        let config = sound(&format!("{LISTENER}{GROUP}[group.breaker]\n{lines}"));
        config.groups[0].breaker.clone().unwrap()
    };
    let breaker = breaker_of("");
    let limits = (breaker.connections_max, breaker.retries_max);
    assert_eq!(limits, (Some(1024), None), "the budget bounds retries");
    let errors = (breaker.group_error_percent, breaker.error_volume);
    assert_eq!((errors, breaker.probes()), ((0, 20), 3));
    let breaker = breaker_of("connections_max = \"none\"\nopen_time = \"10m\"\nretries_max = 3\n");
    assert_eq!(
        (breaker.connections_max, breaker.retries_max),
        (None, Some(3))
    );
    assert_eq!(breaker.open_max, breaker.open_time);
    group_error(
        "[group.breaker]\nopen_time = \"10s\"\nopen_max = \"9s\"\n",
        "weir.toml:11:12: group[app].breaker.open_max: is shorter than open_time; fix: write at \
         least open_time",
    );
}

#[test]
fn reasons_to_try_again_are_words_and_statuses() {
    let retry = sound(&format!("{LISTENER}{GROUP}")).groups[0].retry.clone();
    assert_eq!(retry.on, [RetryOn::ConnectFailure, RetryOn::Reset]);
    assert_eq!((retry.budget_percent, retry.budget_floor), (20, 10));
    assert_eq!(retry.per_try_timeout, None);
    let on = "on = [\"503\", \"5xx\", \"reset\", \"503\"]\nper_try_timeout = \"2s\"\n";
    let config = sound(&format!("{LISTENER}{GROUP}[group.retry]\n{on}"));
    let retry = &config.groups[0].retry;
    let connects = RetryOn::ConnectFailure;
    let expected = [
        connects,
        RetryOn::Reset,
        RetryOn::ServerError,
        RetryOn::Status(503),
    ];
    assert_eq!(retry.on, expected);
    assert_eq!(retry.per_try_timeout, Some(Duration::from_secs(2).into()));
    let none = sound(&format!("{LISTENER}{GROUP}[group.retry]\non = []\n"));
    assert_eq!(none.groups[0].retry.on, [connects]);
    for config in [config, none] {
        assert_eq!(
            sound(&config.to_toml()).groups[0].retry,
            config.groups[0].retry
        );
    }
    group_error(
        "[group.retry]\non = [\"200\"]\n",
        "weir.toml:10:7: group[app].retry.on[#1]: \"200\" is not a retry condition; fix: write \
         \"connect-failure\", \"reset\", \"gateway-error\", \"5xx\", \
         \"non-idempotent\" or a status from 400 to 599, \
         like \"503\"",
    );
}

#[test]
fn check_has_a_dialogue_or_a_request() {
    let check = |lines: &str| sound(&format!("{LISTENER}{GROUP}[group.check]\n{lines}"));
    let kind = |lines: &str| check(lines).groups[0].check.kind;
    assert_eq!(
        kind("dialogue = { send = \"PING\\r\\n\" }\n"),
        CheckKind::Tcp
    );
    assert_eq!(kind("header = \"X-Check: weir\"\n"), CheckKind::Http);
    assert_eq!(kind("interval = \"2s\"\n"), CheckKind::Tcp);
    assert_eq!(kind("slow_start = \"2s\"\n"), CheckKind::Auto);
    for (lines, wanted) in [
        ("user = \"a\"", "only by mysql and postgresql checks"),
        (
            "kind = \"mysql\"\nuser = \"a\\u0000\"",
            "is not a user name",
        ),
        (
            "path = \"/\"\ndialogue = [{ send = \"a\" }]",
            "check.dialogue: is supported only by tcp checks; fix: remove it",
        ),
        (
            "dialogue = [{ expect = \"(\" }]",
            "check.dialogue[#1].expect: ",
        ),
        ("header = \"Host: a\"", "cannot be changed"),
        ("header = \"X-Check\"", "has no colon; fix: write it like"),
        (
            "kind = \"tcp\"\nheader = \"A: b\"",
            "check.header: is supported only by http checks",
        ),
    ] {
        let found = errors(&format!("{LISTENER}{GROUP}[group.check]\n{lines}\n"));
        let [only] = &found[..] else {
            panic!("{lines}: {found:?}")
        };
        assert!(only.contains(wanted), "{lines}: {only}");
    }
}
