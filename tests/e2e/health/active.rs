//! Active health checks of backends that die, respond incorrectly and recover.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use super::{becomes, said_by, thought_of};
use crate::support::port::closed_port;
use crate::support::{Proxy, ServerResponse, Settings, Upstream, eventually};

/// Returns a group of `one` and `two` with this health check.
fn checked(one: &Upstream, two: &Upstream, check: &str) -> Settings {
    Settings::http_to(&[])
        .group_with("check", &format!("{{ {FAST}, {check} }}"))
        .member(one, "id = \"one\"")
        .member(two, "id = \"two\"")
}

const FAST: &str = "interval = \"200ms\", interval_down_max = \"400ms\"";

#[track_caller]
fn passes_check(proxy: &Proxy, id: &str) {
    eventually(&format!("{id} passes its check"), || {
        let thought = thought_of(proxy, id);
        said_by(&thought, "check") == "up" && thought["status"] == "up"
    });
}

/// Waits until a backend is down for this reason. On a busy machine, any check may time out first.
#[track_caller]
fn goes_down(proxy: &Proxy, id: &str, reason: &str) {
    eventually(&format!("{id} is down: {reason}"), || {
        let thought = thought_of(proxy, id);
        thought["status"] == "down" && thought["reason"] == reason
    });
}

#[test]
fn dead_backend_is_down_after_fall_checks_and_up_after_rise_checks() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let port = two.port();
    let proxy = checked(&one, &two, "kind = \"tcp\"").start();
    passes_check(&proxy, "two");
    assert_eq!(thought_of(&proxy, "two")["history"], serde_json::json!([]));
    drop(two);
    becomes(&proxy, "two", "down");
    let thought = thought_of(&proxy, "two");
    assert_eq!(thought["source"], "check");
    assert_eq!(thought["reason"], "connection refused");
    for _ in 0..10 {
        assert_eq!(proxy.client().get("/").text(), "one");
    }
    let labels = [("backend", "two")];
    assert_eq!(proxy.metrics().sum("weir_backend_up", &labels), Some(0.0));
    let _two = Upstream::http_at(port, |_| ServerResponse::text("two"));
    becomes(&proxy, "two", "up");
    let seen: BTreeSet<String> = (0..20).map(|_| proxy.client().get("/").text()).collect();
    assert_eq!(seen.len(), 2);
    let history = thought_of(&proxy, "two")["history"].clone();
    assert_eq!(
        (&history[0]["to"], &history[1]["to"]),
        (&"up".into(), &"down".into())
    );
    assert!(history[0]["at_ms"].as_u64() > history[1]["at_ms"].as_u64());
    let for_checks = [("source", "check")];
    let metrics = proxy.metrics();
    assert_eq!(
        metrics.sum("weir_backend_transitions_total", &for_checks),
        Some(2.0)
    );
    let log = proxy.stderr();
    assert!(log.contains("connection refused"), "{log}");
}

#[test]
fn http_check_sends_configured_path_and_host_and_judges_the_status() {
    let status = Arc::new(AtomicU16::new(204));
    let said = Arc::clone(&status);
    let one = Upstream::named("one");
    let two = Upstream::http(move |request| match request.target() {
        "/up?full" => ServerResponse::new(said.load(Ordering::Relaxed), "", b""),
        _ => ServerResponse::text("two"),
    });
    let check = "kind = \"http\", path = \"/up?full\", host = \"a.org\", expect = [\"200-299\"]";
    let proxy = checked(&one, &two, check).start();
    eventually("the backend was checked", || two.request_count() > 1);
    let request = &two.requests()[0];
    assert_eq!(request.head.field("host"), Some("a.org"));
    passes_check(&proxy, "one");
    passes_check(&proxy, "two");
    status.store(503, Ordering::Relaxed);
    goes_down(&proxy, "two", "status 503");
    assert_eq!(proxy.client().get("/").text(), "one");
    status.store(200, Ordering::Relaxed);
    becomes(&proxy, "two", "up");
}

#[test]
fn http_check_fails_on_a_wrong_body_or_a_timeout() {
    let one = Upstream::http(|_| ServerResponse::text("all is well"));
    let two = Upstream::http(|_| ServerResponse::text("all is lost"));
    let silent = Upstream::scripted(|mut connection| {
        let _ = connection.try_request();
        let _ = connection.read_to_end();
    });
    // As Django does if it does not know the Host.
    let picky = Upstream::http(|_| ServerResponse::new(400, "", b""));
    let check = "kind = \"http\", body = \"is w.ll\", timeout = \"100ms\"";
    let proxy = checked(&one, &two, check)
        .member(&silent, "id = \"silent\"")
        .member(&picky, "id = \"picky\"")
        .start();
    goes_down(&proxy, "two", "the body does not match");
    goes_down(&proxy, "silent", "timed out");
    let host = picky.address();
    let reason = format!("status 400; the check sends Host {host}, which check.host replaces");
    goes_down(&proxy, "picky", &reason);
    passes_check(&proxy, "one");
}

#[test]
fn http_check_sends_the_configured_headers() {
    let one = Upstream::named("one");
    let two = Upstream::http(|request| match request.field("authorization") {
        Some("Bearer key") => ServerResponse::text("two"),
        _ => ServerResponse::new(401, "", b""),
    });
    let headers = "header = [\"Authorization: Bearer key\", \"User-Agent: probe\"]";
    let proxy = checked(&one, &two, headers).start();
    becomes(&proxy, "two", "up");
    assert_eq!(two.requests()[0].field("user-agent"), Some("probe"));
}

/// Starts a server that sends one of these replies to each request that begins with a string.
fn conversing(replies: &'static [(&'static str, &'static str)]) -> Upstream {
    Upstream::scripted(|mut connection| {
        while let Ok(bytes) = connection.read_some()
            && let Some((_, reply)) = replies
                .iter()
                .find(|(it, _)| bytes.starts_with(it.as_bytes()))
        {
            // In two parts, because the reply may arrive so.
            connection.try_send(&reply[..2]);
            std::thread::sleep(Duration::from_millis(5));
            connection.try_send(&reply[2..]);
        }
    })
}

#[test]
fn dialogue_finds_the_server_that_may_write() {
    let primary = conversing(&[("PING", "+PONG\r\n"), ("INFO", "$13\r\nrole:master\r\n")]);
    let replica = conversing(&[("PING", "+PONG\r\n"), ("INFO", "$12\r\nrole:slave\r\n")]);
    let loading = conversing(&[("PING", "-LOADING\r\n")]);
    let check = "timeout = \"150ms\", dialogue = [\
                 { send = \"PI\", secret = \"NG\\r\\n\", expect = '^\\+PONG' }, \
                 { send = \"INFO\\r\\n\", expect = \"role:master\" }]";
    let proxy = checked(&primary, &replica, check)
        .member(&loading, "id = \"loading\"")
        .start();
    becomes(&proxy, "one", "up");
    becomes(&proxy, "two", "down");
    becomes(&proxy, "loading", "down");
    let reason = "step 2 of the dialogue got other bytes than \"role:master\"";
    eventually(reason, || thought_of(&proxy, "two")["reason"] == reason);
}

#[test]
fn reload_keeps_the_health_status_until_the_check_is_removed() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let settings = checked(&one, &two, "kind = \"tcp\"");
    let mut proxy = settings.clone().start();
    drop(two);
    becomes(&proxy, "two", "down");
    let since = thought_of(&proxy, "two")["since_ms"].clone();
    proxy.reload(settings.clone().group_with("retries", "1"));
    let thought = thought_of(&proxy, "two");
    assert_eq!(
        (&thought["status"], &thought["since_ms"]),
        (&"down".into(), &since)
    );
    // Removes the health checks and keeps the backends.
    let mut unchecked = settings;
    unchecked.groups[0].keys.retain(|(key, _)| key != "check");
    proxy.reload(unchecked);
    assert_eq!(
        thought_of(&proxy, "two")["status"],
        "up",
        "without a check it counts as up"
    );
    let log = proxy.stderr();
    assert!(
        log.contains("backend app/two is up: no longer checked"),
        "{log}"
    );
}

#[test]
fn backend_is_checked_by_default_and_at_once_whatever_the_interval() {
    let upstream = Upstream::named("one");
    let closed = closed_port();
    let proxy = Settings::http_to(&[])
        .group_with("check", "{}")
        .member(&upstream, "id = \"there\"")
        .member(&closed, "id = \"gone\"")
        .start();
    becomes(&proxy, "gone", "down");
    becomes(&proxy, "there", "up");
    let proxy = Settings::http_to(&[])
        .group_with("check", "{ interval = \"24h\" }")
        .member(&upstream, "id = \"later\"")
        .start();
    becomes(&proxy, "later", "up");
    assert_eq!(proxy.client().get("/").text(), "one");
}
