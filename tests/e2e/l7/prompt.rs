//! Completed sends are handled promptly, even if nothing else happens on the worker.

use crate::support::{Proxy, ServerResponse, Settings, Upstream, promptly};

/// Starts a proxy without other traffic in front of a backend that responds with this many bytes.
fn alone(bytes: usize) -> (Upstream, Proxy) {
    let upstream = Upstream::http(move |_| ServerResponse::text("x".repeat(bytes)));
    let proxy = Settings::http_to(&[&upstream]).workers("1").start();
    (upstream, proxy)
}

#[test]
fn responses_of_any_length_are_sent_without_delay() {
    for bytes in [0, 10, 20_000, 60_000, 300_000] {
        let (_upstream, proxy) = alone(bytes);
        let mut client = proxy.client();
        promptly(&format!("{bytes} bytes"), || {
            assert_eq!(client.get("/").body.len(), bytes);
        });
    }
}

#[test]
fn requests_of_any_length_are_forwarded_without_delay() {
    let (_upstream, proxy) = alone(1);
    for bytes in [1, 20_000, 60_000, 300_000] {
        let mut client = proxy.client();
        let body = vec![b'x'; bytes];
        promptly(&format!("{bytes} bytes"), || {
            assert_eq!(client.post("/", &body).status(), 200);
        });
    }
}

#[test]
fn chunked_response_is_forwarded_without_delay() {
    let upstream = Upstream::scripted(|mut connection| {
        while connection.try_request().is_ok() {
            connection.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
            connection
                .send("2\r\nhe\r\n")
                .send("3\r\nllo\r\n")
                .send("0\r\n\r\n");
        }
    });
    let proxy = Settings::http_to(&[&upstream]).workers("1").start();
    let mut client = proxy.client();
    promptly("chunks", || assert_eq!(client.get("/").text(), "hello"));
}

#[test]
fn connection_closes_right_after_its_last_response() {
    let (_upstream, proxy) = alone(10);
    promptly("asked to close", || {
        let mut wire = proxy.connect();
        wire.send("GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        assert!(wire.read_to_end().0.ends_with(b"xxxxxxxxxx"));
    });
    promptly("refused", || {
        let mut wire = proxy.connect();
        wire.send("GET / HTTP/1.1\r\n\r\n");
        assert!(wire.read_to_end().0.starts_with(b"HTTP/1.1 400"));
    });
}

#[test]
fn pipelined_requests_are_served_without_delay() {
    let (_upstream, proxy) = alone(10);
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n".repeat(30));
    promptly("pipelined", || assert_eq!(client.response().status(), 200));
}
