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
fn outliers_are_as_envoy_has_them_but_for_the_share_and_panic_mode() {
    let outlier = sound(&format!("{LISTENER}{GROUP}")).groups[0]
        .outlier
        .clone();
    assert_eq!(outlier.consecutive_5xx, 5);
    assert_eq!(
        (outlier.max_ejection_percent, outlier.always_eject_one),
        (50, false)
    );
    assert_eq!(outlier.clients_min, 3);
    assert_eq!(outlier.base_ejection_time, Duration::from_secs(30));
    assert_eq!(outlier.max_ejection_time, Duration::from_secs(300));
    assert_eq!(
        (outlier.success_rate_stdev_factor, outlier.panic_threshold),
        (1900, 0)
    );
    let lines = "[group.outlier]\nconsecutive_connect_failures = 0\nbase_ejection_time = \"10m\"\n";
    let outlier = sound(&format!("{LISTENER}{GROUP}{lines}")).groups[0]
        .outlier
        .clone();
    assert_eq!(outlier.consecutive_connect_failures, 0);
    assert_eq!(outlier.max_ejection_time, outlier.base_ejection_time);
}

#[test]
fn errors_about_outliers_are_named() {
    group_error(
        "[group.outlier]\nmax_ejection_percent = 101\n",
        "weir.toml:10:24: group[app].outlier.max_ejection_percent: 101 is out of range; fix: write \
         a value from 0 to 100",
    );
    group_error(
        "[group.outlier]\nbase_ejection_time = \"10s\"\nmax_ejection_time = \"9s\"\n",
        "weir.toml:11:21: group[app].outlier.max_ejection_time: is shorter than \
         base_ejection_time; fix: write at least base_ejection_time",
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
