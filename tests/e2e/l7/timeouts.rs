//! Slow clients and slow backends.

use std::time::{Duration, Instant};

use crate::support::{Settings, Upstream, full_backlog};

#[test]
fn slow_head_gets_408_and_closes_the_connection() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream])
        .timeout("head", "600ms")
        .start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: te");
    assert_eq!(client.response().status(), 408);
    client.expect_closed();
    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn trickling_bytes_do_not_extend_the_head_timeout() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream])
        .timeout("head", "600ms")
        .start();
    let mut client = proxy.client();
    let start = Instant::now();
    client.send("GET / HTTP/1.1\r\nHost: test\r\nX: ");
    while start.elapsed() < Duration::from_secs(10) {
        if !client.try_send("x") || client.closes_within(Duration::from_millis(50)) {
            return;
        }
    }
    panic!("the head was still accepted after {:?}", start.elapsed());
}

#[test]
fn idle_keepalive_connection_is_closed_without_a_response() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream])
        .timeout("idle", "500ms")
        .start();
    let mut client = proxy.client();
    assert_eq!(client.get("/").status(), 200);
    // A 408 here would be taken for the response to the next request.
    client.expect_closed();
}

#[test]
fn stalled_upload_gets_408_and_is_not_completed_upstream() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request_head();
        let (body, _) = connection.read_to_end();
        assert!(body.len() <= 5, "{body:?}");
    });
    let proxy = Settings::http_to(&[&upstream])
        .timeout("body", "500ms")
        .start();
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 10\r\n\r\nhello");
    let response = client.response();
    assert_eq!(response.status(), 408);
    client.expect_closed();
    upstream.wait_until_idle();
}

#[test]
fn backend_that_does_not_respond_gives_504() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        let _ = connection.read_to_end();
    });
    let proxy = Settings::http_to(&[&upstream])
        .group_timeout("response", "500ms")
        .start();
    let mut client = proxy.client();
    let start = Instant::now();
    assert_eq!(client.get("/").status(), 504);
    assert!(
        start.elapsed() >= Duration::from_millis(400),
        "{:?}",
        start.elapsed()
    );
    upstream.wait_until_idle();
    // The client's connection stays usable after a 504.
    assert_eq!(client.get("/").status(), 504);
    assert_eq!(
        upstream.request_count(),
        2,
        "a request that was sent is not retried"
    );
}

#[test]
fn connect_timeout_gives_503_or_504() {
    let full = full_backlog();
    let settings = Settings::http_to(&[&full]).group_with("retries", "0");
    let proxy = settings.group_timeout("connect", "300ms").start();
    let response = proxy.client().get("/");
    assert!(
        [503, 504].contains(&response.status()),
        "{}",
        response.start
    );
}

#[test]
fn stalled_response_is_truncated_not_completed() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\npart");
        let _ = connection.read_to_end();
    });
    let proxy = Settings::http_to(&[&upstream])
        .group_timeout("response", "500ms")
        .start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    let broken = client.try_response().unwrap_err();
    let cut = matches!(
        broken,
        crate::support::Broken::Truncated(4) | crate::support::Broken::Reset
    );
    assert!(cut, "{broken:?}");
    upstream.wait_until_idle();
}
