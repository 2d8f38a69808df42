//! Circuit breakers: limits of a group, and failure rates that open its breaker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use crate::support::{Proxy, ServerResponse, Settings, Upstream, eventually};

fn overflows(proxy: &Proxy, limit: &str) -> f64 {
    let labels = [("group", "app"), ("limit", limit)];
    proxy
        .metrics()
        .count("weir_breaker_overflows_total", &labels)
}

fn state_of_group(proxy: &Proxy) -> f64 {
    let metrics = proxy.metrics();
    metrics
        .sum("weir_breaker_group_state", &[("group", "app")])
        .expect("a group has a state")
}

/// Sends requests until a condition holds: one at a time, from clients on several workers.
fn ask_until(proxy: &Proxy, what: &str, mut is_so: impl FnMut() -> bool) {
    eventually(what, || {
        for _ in 0..8 {
            drop(proxy.client().get("/"));
        }
        is_so()
    });
}

/// Starts a proxy whose group opens its breaker for `open_time` if this backend does not respond.
fn with_group_breaker(only: &Upstream, open_time: &str) -> Proxy {
    Settings::http_to(&[only])
        .access_log("json")
        .group_with("retries", "0")
        .group_with(
            "breaker",
            &format!("{{ group_error_percent = 90, open_time = {open_time:?} }}"),
        )
        .start()
}

#[test]
fn open_group_breaker_rejects_requests_with_503_and_retry_after() {
    let only = Upstream::http(|_| ServerResponse::raw("").then_close());
    let proxy = with_group_breaker(&only, "1h");
    ask_until(&proxy, "the breaker opens", || {
        state_of_group(&proxy) == 2.0
    });
    let before = only.request_count();
    let response = proxy.client().get("/");
    assert_eq!(response.status(), 503);
    let wait: u32 = response.field("retry-after").unwrap().parse().unwrap();
    assert!((48..=60).contains(&wait), "the longest wait: {wait}");
    assert!(response.text().contains("breaker_open"), "{response:?}");
    assert_eq!(
        only.request_count(),
        before,
        "an open group gets no requests"
    );
    assert!(overflows(&proxy, "errors") >= 1.0);
    assert_eq!(proxy.status()["groups"][0]["breaker"], "open");
    let faults = [("fault", "breaker_open")];
    eventually("the metrics have the fault", || {
        proxy.metrics().count("weir_listener_faults_total", &faults) >= 1.0
    });
    eventually("the access log has the fault", || {
        let lines = proxy.log_lines();
        lines
            .iter()
            .any(|line| line.contains("\"fault\":\"breaker_open\""))
    });
}

#[test]
fn half_open_group_breaker_closes_after_a_response() {
    let flaky = Arc::new(AtomicBool::new(true));
    let ill = Arc::clone(&flaky);
    let only = Upstream::http(move |_| {
        if ill.load(Relaxed) {
            ServerResponse::raw("").then_close()
        } else {
            ServerResponse::text("well")
        }
    });
    let proxy = with_group_breaker(&only, "100ms");
    ask_until(&proxy, "the breaker is half-open", || {
        state_of_group(&proxy) == 1.0
    });
    flaky.store(false, Relaxed);
    ask_until(&proxy, "the breaker closes", || {
        state_of_group(&proxy) == 0.0
    });
    assert_eq!(proxy.client().get("/").text(), "well");
}

#[test]
fn requests_above_the_groups_limit_get_503_at_once() {
    let hold = Arc::new(AtomicBool::new(true));
    let held = Arc::clone(&hold);
    let slow = Upstream::http(move |_| {
        while held.load(Relaxed) {
            std::thread::sleep(Duration::from_millis(5));
        }
        ServerResponse::text("slow")
    });
    let proxy = Settings::http_to(&[&slow])
        .workers("2")
        .group_with("requests_max", "3")
        .group_with("queue", "{ length_max = 0 }")
        .start();
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..3)
            .map(|_| scope.spawn(|| proxy.client().get("/").status()))
            .collect();
        eventually("three requests are in flight", || slow.request_count() == 3);
        let used = [("group", "app"), ("limit", "requests")];
        let in_use = proxy.metrics().sum("weir_breaker_in_use", &used);
        assert_eq!(in_use, Some(3.0));
        let rejected = proxy.client().get("/");
        assert_eq!(rejected.status(), 503);
        assert!(rejected.text().contains("group_full"), "{rejected:?}");
        assert_eq!(rejected.field("retry-after"), Some("1"));
        hold.store(false, Relaxed);
        for client in clients {
            assert_eq!(client.join().unwrap(), 200);
        }
    });
    assert_eq!(proxy.client().get("/").status(), 200, "there is room again");
}

#[test]
fn idle_connection_is_closed_when_the_group_needs_one_elsewhere() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one, &two])
        .group_with("breaker", "{ connections_max = 1 }")
        .group_with("queue", "{ timeout = \"20s\" }")
        .start();
    let mut client = proxy.client();
    // Requests alternate between both backends, which share a limit of one connection.
    for _ in 0..4 {
        assert_eq!(client.get("/").status(), 200);
    }
    let metrics = proxy.metrics();
    let open = metrics.sum("weir_backend_connections", &[]).unwrap();
    assert!(open <= 1.0, "{open}");
    assert!(one.request_count() + two.request_count() == 4);
}

#[test]
fn concurrent_retries_are_limited_by_retries_max() {
    let hold = Arc::new(AtomicBool::new(true));
    let held = Arc::clone(&hold);
    let busy = Upstream::http(|_| ServerResponse::new(503, "", b"busy"));
    let slow = Upstream::http(move |_| {
        while held.load(Relaxed) {
            std::thread::sleep(Duration::from_millis(5));
        }
        ServerResponse::text("slow")
    });
    let proxy = Settings::http_to(&[&busy, &slow])
        .ejecting_nobody()
        .group_with("policy", "\"round_robin\"")
        .group_with("retry", "{ on = [\"503\"] }")
        .group_with("breaker", "{ retries_max = 1 }")
        .start();
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..8)
            .map(|_| scope.spawn(|| proxy.client().get("/").status()))
            .collect();
        eventually("three retries are refused", || {
            overflows(&proxy, "retries") >= 3.0
        });
        hold.store(false, Relaxed);
        let statuses: Vec<u16> = clients.into_iter().map(|one| one.join().unwrap()).collect();
        let rejected = statuses.iter().filter(|status| **status == 503).count();
        assert_eq!(rejected, 3, "{statuses:?}: one of four was retried");
    });
}

#[test]
fn tcp_connections_above_the_groups_limit_are_refused() {
    let upstream = Upstream::scripted(|mut connection| {
        let _ = connection.read_to_end();
    });
    let proxy = Settings::tcp_to(&[&upstream])
        .group_with("requests_max", "2")
        .group_with("queue", "{ length_max = 0 }")
        .start();
    let (_one, _two) = (proxy.client(), proxy.client());
    eventually("two connections are open", || upstream.accepted() == 2);
    proxy.expect_refusal();
    let fault = [("fault", "group_full")];
    proxy.wait_for_metric("weir_listener_faults_total", &fault, 1.0);
    assert_eq!(upstream.accepted(), 2);
}
