//! Requests that are queued while every backend is at its limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::settings::Backend;
use crate::support::{Client, ServerResponse, Settings, Upstream, closed_port, eventually};

/// A backend that handles one request at a time, each for `pause`, and echoes its body.
fn one_at_a_time(pause: Duration) -> (Upstream, Arc<AtomicUsize>) {
    let (now, most) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
    let seen = Arc::clone(&most);
    let upstream = Upstream::http(move |request| {
        seen.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        std::thread::sleep(pause);
        now.fetch_sub(1, Ordering::SeqCst);
        ServerResponse::new(200, "", &request.body)
    });
    (upstream, most)
}

fn settings(upstream: &Upstream, queue: &str) -> Settings {
    Settings::http_to(&[])
        .member(upstream, "requests_max = 1")
        .group_with("queue", queue)
}

fn post(path: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let mut request =
        format!("POST {path} HTTP/1.1\r\nHost: test\r\nContent-Length: {length}\r\n\r\n")
            .into_bytes();
    request.extend_from_slice(body);
    request
}

#[test]
fn queued_requests_are_all_served_with_their_own_response() {
    let (upstream, most) = one_at_a_time(Duration::from_millis(2));
    let proxy = settings(&upstream, "{ timeout = \"30s\" }")
        .workers("2")
        .start();
    std::thread::scope(|scope| {
        for number in 0..24 {
            let proxy = &proxy;
            scope.spawn(move || {
                let mut client = Client::connect(proxy.address());
                for round in 0..5 {
                    let body = format!("body {number} {round}");
                    let response = client.ask(post("/", body.as_bytes()));
                    assert_eq!((response.status(), response.text()), (200, body));
                }
            });
        }
    });
    assert_eq!(most.load(Ordering::SeqCst), 1);
    assert_eq!(upstream.request_count(), 120);
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
}

/// Sends a request that occupies the only slot for a long time, and returns its client.
fn occupy(proxy: &crate::support::Proxy, upstream: &Upstream) -> Client {
    let mut first = proxy.client();
    first.send(post("/", b"first"));
    upstream.wait_for_requests(1);
    first
}

#[test]
fn status_names_an_overloaded_group_and_its_longest_key() {
    let upstream = Upstream::http(|_| ServerResponse::text("").after(Duration::from_secs(600)));
    let queue = "{ timeout = \"10m\", fair_by = { header = \"x-tenant\" } }";
    let proxy = settings(&upstream, queue).start();
    let _first = occupy(&proxy, &upstream);
    let _waiting = ["other", "acme", "acme"].map(|tenant| {
        let mut client = proxy.client();
        client.send(format!(
            "GET / HTTP/1.1\r\nHost: test\r\nX-Tenant: {tenant}\r\n\r\n"
        ));
        client
    });
    let expected = "is overloaded (limit 1): 3 waiting, 2 of them from acme at 127.0.0.1, 3 for /;";
    eventually("the group is named", || {
        proxy.ctl().run("status").contains(expected)
    });
    proxy.wait_for_metric("weir_group_requests_limit", &[], 1.0);
}

/// Sends requests to a group of one failing and one busy backend: their retries have to queue.
fn assert_retries_are_queued(failing: &dyn Backend, keys: &str) {
    let (upstream, most) = one_at_a_time(Duration::from_millis(100));
    let proxy = settings(&upstream, "{ timeout = \"30s\" }")
        .member(failing, "")
        .group_with("retry", keys)
        .ejecting_nobody()
        .start();
    std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| assert_eq!(proxy.client().get("/").status(), 200));
        }
    });
    assert_eq!(most.load(Ordering::SeqCst), 1);
    let retries = proxy.metrics().count("weir_backend_retries_total", &[]);
    assert!(
        retries >= 3.0,
        "only {retries} retries: the test proves nothing"
    );
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
}

#[test]
fn retry_after_a_connect_failure_queues_for_a_full_backend() {
    assert_retries_are_queued(&closed_port(), "{ on = [\"connect-failure\"] }");
}

#[test]
fn retry_after_a_500_queues_for_a_full_backend() {
    let failing = Upstream::http(|_| ServerResponse::new(500, "", b"no"));
    assert_retries_are_queued(&failing, "{ on = [\"5xx\"] }");
}

#[test]
fn body_received_while_queued_arrives_whole() {
    let (upstream, _) = one_at_a_time(Duration::from_millis(300));
    let proxy = settings(&upstream, "{ timeout = \"10s\" }").start();
    let mut first = occupy(&proxy, &upstream);
    let body: Vec<u8> = (0..2_000_000_u32).map(|at| (at % 251) as u8).collect();
    let mut second = proxy.client();
    second.send(post("/", &body));
    second.send(post("/", b"pipelined"));
    assert_eq!(first.response().text(), "first");
    assert_eq!(second.response().body, body);
    assert_eq!(second.response().text(), "pipelined");
}

#[test]
fn chunked_body_received_while_queued_arrives_whole() {
    let (upstream, _) = one_at_a_time(Duration::from_millis(300));
    let proxy = settings(&upstream, "{ timeout = \"10s\" }").start();
    let mut first = occupy(&proxy, &upstream);
    let mut second = proxy.client();
    second.send("POST / HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhe");
    std::thread::sleep(Duration::from_millis(50));
    second.send("llo\r\n6\r\n world\r\n0\r\n\r\n");
    assert_eq!(first.response().text(), "first");
    assert_eq!(second.response().text(), "hello world");
}
