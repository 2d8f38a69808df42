//! When a request may be retried, and when it must not be.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::support::{ServerResponse, Settings, Upstream, closed_port, eventually};

#[test]
fn a_refused_connection_is_tried_on_another_backend() {
    let (closed, upstream) = (closed_port(), Upstream::named("here"));
    let proxy = Settings::http_to(&[&closed, &upstream]).start();
    let mut client = proxy.client();
    for _ in 0..10 {
        assert_eq!(client.get("/").text(), "here");
        // Nothing was sent yet, so even a POST may be retried on another backend.
        assert_eq!(client.post("/", b"body").text(), "here");
    }
    assert!(
        upstream
            .requests()
            .iter()
            .all(|r| r.method() == "GET" || r.body == b"body")
    );
}

#[test]
fn reconnecting_to_the_same_backend_is_not_counted_as_a_retry() {
    let served = AtomicBool::new(false);
    let dying = Upstream::scripted(move |mut connection| {
        let _ = connection.try_request();
        if !served.swap(true, Relaxed) {
            connection.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nonce");
            let _ = connection.try_request();
        }
    });
    let other = Upstream::named("other");
    let settings = Settings::http_to(&[&dying, &other]).group_with("retries", "1");
    let proxy = settings.start();
    let mut client = proxy.client();
    let responses: Vec<String> = (0..4).map(|_| client.get("/").text()).collect();
    assert!(responses.contains(&"once".to_owned()), "{responses:?}");
    assert_eq!(responses.iter().filter(|it| *it == "other").count(), 3);
    assert!(
        dying.request_count() >= 3,
        "tried on the pooled and on a new connection"
    );
}

#[test]
fn connection_that_was_closed_while_idle_fails_no_request() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for _ in 0..5 {
        assert_eq!(client.post("/", b"body").status(), 200);
        proxy.wait_for_metric("weir_backend_connections", &[], 1.0);
        upstream.close_connections();
        upstream.wait_until_idle();
        proxy.wait_for_metric("weir_backend_connections", &[], 0.0);
    }
}

#[test]
fn request_is_not_retried_once_the_response_has_begun() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 200 OK\r\nContent-Le");
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    assert_eq!(proxy.client().get("/").status(), 502);
    assert_eq!(upstream.request_count(), 1);
}

#[test]
fn a_backend_that_comes_back_is_used_again() {
    let upstream = Upstream::named("before");
    let port = upstream.port();
    let proxy = Settings::http_to(&[&upstream]).without_queue().start();
    let mut client = proxy.client();
    assert_eq!(client.get("/").text(), "before");
    drop(upstream);
    assert!(client.get("/").status() >= 500);
    let _back = Upstream::http_at(port, |_| ServerResponse::text("after"));
    eventually("the backend is used again", || {
        client.get("/").text() == "after"
    });
}
