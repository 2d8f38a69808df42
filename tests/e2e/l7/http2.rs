//! HTTP/2 to backends. The backend is another weir, whose listener accepts HTTP/2 without TLS.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::support::{Proxy, ServerResponse, Settings, Upstream, eventually};

/// Starts a proxy that speaks HTTP/2 with its only backend `inner`.
fn in_front_of(inner: &Proxy) -> Proxy {
    Settings::http_to(&[&inner.address()])
        .group_with("protocol", "\"h2\"")
        .group_with(
            "check",
            "{ kind = \"http\", interval = \"100ms\", timeout = \"10s\" }",
        )
        .start()
}

#[test]
fn clients_share_a_connection_to_a_backend_with_http2() {
    let upstream = Upstream::named("a");
    let inner = Settings::http_to(&[&upstream]).with("http2", "{}").start();
    let outer = in_front_of(&inner);
    eventually("the health check speaks HTTP/2", || {
        outer.metrics().sum("weir_backend_up", &[]) == Some(1.0)
    });
    let body = vec![b'x'; 200_000];
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut client = outer.client();
                for _ in 0..10 {
                    assert_eq!(client.get("/").text(), "a");
                    assert_eq!(client.post("/", &body).status(), 200);
                }
            });
        }
    });
    let opened = outer.metrics().sum("weir_backend_connects_total", &[]);
    assert_eq!(opened, Some(1.0));
}

#[test]
fn backend_without_http2_is_named_in_the_log() {
    let upstream = Upstream::named("a");
    let inner = Settings::http_to(&[&upstream]).start();
    let outer = Settings::http_to(&[&inner.address()])
        .group_with("protocol", "\"h2\"")
        .group_with("check", "false")
        .start();
    assert_eq!(outer.client().get("/").status(), 502);
    eventually("the log names the reason", || {
        outer.stderr().contains("it does not speak HTTP/2")
    });
}

/// The backend gets the call translated to HTTP/1.1, and responds in the same form.
#[test]
fn grpc_health_check_follows_the_status_of_the_service() {
    let status = Arc::new(AtomicU8::new(1));
    let reported = Arc::clone(&status);
    let upstream = Upstream::http(move |request| {
        assert_eq!(request.target(), "/grpc.health.v1.Health/Check");
        assert_eq!(request.body, b"\0\0\0\0\x06\x0a\x04shop");
        let message = [0, 0, 0, 0, 2, 8, reported.load(Ordering::SeqCst)];
        ServerResponse::new(200, "grpc-status: 0\r\n", &message)
    });
    let inner = Settings::http_to(&[&upstream]).with("http2", "{}").start();
    let check =
        "{ service = \"shop\", interval = \"50ms\", timeout = \"10s\", rise = 1, fall = 1 }";
    let outer = Settings::http_to(&[&inner.address()])
        .group_with("protocol", "\"h2\"")
        .group_with("check", check)
        .start();
    let is_up = || outer.metrics().sum("weir_backend_up", &[]);
    upstream.wait_for_requests(2);
    eventually("SERVING is noticed", || is_up() == Some(1.0));
    status.store(2, Ordering::SeqCst);
    eventually("NOT_SERVING takes the backend out", || is_up() == Some(0.0));
    status.store(1, Ordering::SeqCst);
    eventually("SERVING brings it back", || is_up() == Some(1.0));
}
