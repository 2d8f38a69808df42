//! Health checks and heartbeats: defaults, and what is rejected.

use super::*;

fn check_of(lines: &str) -> Check {
    let config = sound(&format!("{LISTENER}{GROUP}[group.check]\n{lines}"));
    Check::clone(&config.groups[0].check)
}

/// Checks that a group with these lines in `[group.check]` produces exactly this error.
fn check_error(lines: &str, expected: &str) {
    let text = format!("{LISTENER}{GROUP}[group.check]\n{lines}");
    one_error(&text, &format!("weir.toml:{expected}"));
}

#[test]
fn backends_are_checked_by_connecting_unless_that_is_turned_off() {
    let check = sound(&format!("{LISTENER}{GROUP}")).groups[0].check.clone();
    assert_eq!((check.kind, check.port), (CheckKind::Auto, None));
    assert_eq!((check.rise, check.fall, check.jitter_percent), (2, 3, 10));
    assert!(!check.heartbeat_required);
    let off = sound(&format!("{LISTENER}{GROUP}check = false\n"));
    assert_eq!(off.groups[0].check.kind, CheckKind::None);
    one_error(
        &format!("{LISTENER}{GROUP}check = true\n"),
        "weir.toml:9:9: group[app].check: expected a table, found a boolean; fix: write it as a \
         section [group.check]",
    );
}

#[test]
fn times_follow_the_interval() {
    let millis = Duration::from_millis;
    let check = check_of("kind = \"tcp\"\ninterval = \"800ms\"\n");
    assert_eq!(check.kind, CheckKind::Tcp);
    assert_eq!(
        (check.interval_fast, check.interval_stable),
        (millis(200), millis(800))
    );
    assert_eq!(check.timeout, millis(800));
    let slow = check_of("interval = \"1m\"\n");
    assert_eq!(slow.interval_down_max, millis(60_000));
}

#[test]
fn a_request_and_its_response_are_described() {
    let check = check_of("path = \"/up?a=b\"\nexpect = [\"204\", \"300-302\"]\nbody = \"^ok\"\n");
    assert_eq!(check.kind, CheckKind::Http);
    assert_eq!((&*check.method, &*check.path), ("GET", "/up?a=b"));
    assert_eq!(check.expect, [StatusRange(204, 204), StatusRange(300, 302)]);
    assert_eq!(check.body.as_deref(), Some("^ok"));
}

#[test]
fn checks_by_grpc_need_backends_with_http2() {
    let check = "[group.check]\nservice = \"shop.v1.Orders\"\n";
    let config = sound(&format!("{LISTENER}{GROUP}protocol = \"h2\"\n{check}"));
    let found = &config.groups[0].check;
    assert_eq!(
        (found.kind, found.service.as_deref()),
        (CheckKind::Grpc, Some("shop.v1.Orders"))
    );
    one_error(
        &format!("{LISTENER}{GROUP}{check}"),
        "weir.toml:9:1: group[app].check: uses gRPC, which needs HTTP/2; fix: write protocol = \
         \"h2\"",
    );
}

#[test]
fn agents_are_polled_if_a_port_is_configured() {
    let agent = sound(&format!("{LISTENER}{GROUP}")).groups[0].agent.clone();
    assert_eq!((agent.port, agent.send.clone()), (None, None));
    assert_eq!(agent.interval, Duration::from_secs(2));
    let lines = "[group.agent]\nport = 9777\ninterval = \"5s\"\nsend = \"app\\n\"\n";
    let member = "[[group.backend]]\naddress = \"127.0.0.1:9\"\nagent_port = 9778\n";
    let config = sound(&format!("{LISTENER}{GROUP}{lines}{member}"));
    let group = &config.groups[0];
    let agent = &group.agent;
    assert_eq!(
        (agent.port, agent.send.as_deref()),
        (Some(9777), Some("app\n"))
    );
    assert_eq!(agent.timeout, Duration::from_secs(5), "as the interval");
    let ports: Vec<_> = group.backends.iter().map(|one| one.agent_port).collect();
    assert_eq!(ports.last(), Some(&Some(9778)));
    one_error(
        &format!("{LISTENER}{GROUP}[group.agent]\nport = 0\n"),
        "weir.toml:10:8: group[app].agent.port: 0 is out of range; fix: write a value from 1 to \
         65535",
    );
    one_error(
        &format!("{LISTENER}{GROUP}[group.agent]\nsend = \"\"\n"),
        "weir.toml:10:8: group[app].agent.send: \"\" is empty or too long; fix: write 1 to 1024 \
         bytes, or omit the key",
    );
}

#[test]
fn errors_are_named() {
    check_error(
        "kind = \"tcp\"\npath = \"/up\"\n",
        "11:8: group[app].check.path: is supported only by http checks; fix: remove it, or write \
         kind = \"http\"",
    );
    check_error(
        "kind = \"http\"\nexpect = [600]\n",
        "11:11: group[app].check.expect[#1]: 600 is out of range; fix: write a value from 100 to \
         599",
    );
    check_error(
        "kind = \"http\"\nexpect = [\"two\"]\n",
        "11:11: group[app].check.expect[#1]: \"two\" is neither a status nor a range; fix: write \
         \"200\" or \"200-399\"; to expect a string, use body (HTTP) or dialogue (TCP)",
    );
    check_error(
        "kind = \"http\"\npath = \"up\"\n",
        "11:8: group[app].check.path: \"up\" is not valid in a request; fix: write a value such as \
         \"/\"",
    );
    check_error(
        "jitter_percent = 51\n",
        "10:18: group[app].check.jitter_percent: 51 is out of range; fix: write a value from 0 to \
         50",
    );
    check_error(
        "interval = \"1s\"\ninterval_fast = \"2s\"\n",
        "11:17: group[app].check.interval_fast: is longer than interval; fix: keep interval_fast \
         <= interval <= interval_stable, interval_down_max",
    );
    let open = format!("[heartbeat]\nudp = \"127.0.0.1:9902\"\n{LISTENER}{GROUP}");
    one_error(
        &open,
        "weir.toml:2:7: heartbeat.udp: without a secret, any sender to this address can take \
         backends out of service; fix: add a secret from `openssl rand -hex 32`, or \
         allow_unsigned = true",
    );
}
