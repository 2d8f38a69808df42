//! Clients that disconnect midway: their upstream connection is not reused, and all counts return
//! to zero.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::metrics::Metrics;
use crate::support::{Broken, Proxy, ServerResponse, Settings, Upstream, eventually};

fn all_quiet(proxy: &Proxy) {
    let zero = |metrics: &Metrics, name| metrics.count(name, &[]) == 0.0;
    eventually("no connection or request is left", || {
        let metrics = proxy.metrics();
        zero(&metrics, "weir_listener_connections") && zero(&metrics, "weir_backend_in_flight")
    });
}

/// An upstream that reads the head of a request and waits for the end of the connection, and the
/// number of heads it has read.
fn waiting() -> (Upstream, Arc<AtomicUsize>) {
    let heads = Arc::new(AtomicUsize::new(0));
    let read = Arc::clone(&heads);
    let upstream = Upstream::scripted(move |mut connection| {
        // weir retries when a backend closes. If the client has left, that may end before a head.
        match connection.try_request_head() {
            Err(Broken::Closed) => return,
            head => _ = head.unwrap(),
        }
        read.fetch_add(1, Ordering::Relaxed);
        let (rest, _) = connection.read_to_end();
        assert!(
            !rest.windows(4).any(|word| word == b"GET "),
            "reused: {rest:?}"
        );
    });
    (upstream, heads)
}

#[test]
fn disconnect_before_the_response_leaves_nothing_open() {
    let (upstream, heads) = waiting();
    let proxy = Settings::http_to(&[&upstream]).start();
    for (before, by_reset) in [true, false].into_iter().enumerate() {
        let mut client = proxy.client();
        client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
        eventually("the request is in flight", || {
            heads.load(Ordering::Relaxed) > before
        });
        if by_reset {
            client.into_wire().reset();
        } else {
            // A FIN alone may come from a client that still reads, so weir waits for the response:
            // here the backend ends the exchange by closing.
            drop(client);
            upstream.close_connections();
        }
        upstream.wait_until_idle();
    }
    all_quiet(&proxy);
}

#[test]
fn disconnect_during_an_upload_leaves_nothing_open() {
    let (upstream, heads) = waiting();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 1000\r\n\r\nsome");
    eventually("the request is in flight", || {
        heads.load(Ordering::Relaxed) == 1
    });
    drop(client);
    upstream.wait_until_idle();
    all_quiet(&proxy);
}

#[test]
fn chunked_upload_is_not_completed_after_a_disconnect() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request_head();
        let (rest, _) = connection.read_to_end();
        assert!(
            !rest.ends_with(b"0\r\n\r\n"),
            "an incomplete body was completed: {rest:?}"
        );
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nsome\r\n");
    eventually("the request is in flight", || upstream.accepted() == 1);
    drop(client);
    upstream.wait_until_idle();
    all_quiet(&proxy);
}

#[test]
fn disconnect_during_the_response_leaves_nothing_open() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n");
        while connection.try_send(vec![b'z'; 1 << 16]) {}
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for _ in 0..5 {
        let mut client = proxy.client();
        client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
        assert_eq!(client.read_head().unwrap().status(), 200);
        client.read_exactly(100_000);
        drop(client);
        upstream.wait_until_idle();
    }
    all_quiet(&proxy);
}

#[test]
fn disconnect_inside_a_request_head_leaves_nothing_open() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).start();
    for cut in [
        "",
        "G",
        "GET / HTTP/1.1\r\nHo",
        "GET / HTTP/1.1\r\nHost: test\r\n\r",
    ] {
        let mut client = proxy.client();
        client.send(cut);
        drop(client);
    }
    all_quiet(&proxy);
    assert_eq!(proxy.client().get("/").text(), "ok");
    assert_eq!(upstream.request_count(), 1);
}

#[test]
fn disconnect_with_pipelined_requests_leaves_nothing_open() {
    let upstream = Upstream::http(|_| {
        ServerResponse::text("slow").after(std::time::Duration::from_millis(20))
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for _ in 0..10 {
        let mut client = proxy.client();
        client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n".repeat(10));
        assert_eq!(client.response().status(), 200);
        client.into_wire().reset();
    }
    all_quiet(&proxy);
    assert_eq!(proxy.client().get("/").text(), "slow");
}

/// Regression: an aborted transfer left bytes in a pipe that the next transfer used.
#[test]
fn aborted_bulk_transfer_leaves_no_bytes_for_the_next_client() {
    const LARGE: usize = 2_000_000;
    let upstream = Upstream::http(|request| {
        let letter = request.target().as_bytes()[1];
        ServerResponse::new(200, "", &vec![letter; LARGE])
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for cut in 0..20 {
        let mut leaving = proxy.client();
        leaving.send("GET /a HTTP/1.1\r\nHost: test\r\n\r\n");
        leaving.read_exactly(150_000 + cut * 10_000);
        leaving.into_wire().reset();
        let mut next = proxy.client();
        let response = next.get("/b");
        assert_eq!(response.body.len(), LARGE, "after cut {cut}");
        assert!(
            response.body.iter().all(|&byte| byte == b'b'),
            "after cut {cut}"
        );
    }
    all_quiet(&proxy);
}
