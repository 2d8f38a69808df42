//! Upstream connections: shared between clients, and never reused if their state is uncertain.

use crate::support::{ServerResponse, Settings, Upstream, eventually};

#[test]
fn upstream_connections_never_exceed_concurrent_requests() {
    let upstream = Upstream::http(|_| {
        ServerResponse::text("slow").after(std::time::Duration::from_millis(20))
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut client = proxy.client();
                for _ in 0..20 {
                    assert_eq!(client.get("/").status(), 200);
                }
            });
        }
    });
    assert_eq!(upstream.request_count(), 160);
    assert!(
        upstream.accepted() <= 8,
        "{} connections",
        upstream.accepted()
    );
}

#[test]
fn idle_client_holds_no_upstream_connection() {
    let upstream = Upstream::named("free");
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut clients: Vec<_> = (0..10).map(|_| proxy.client()).collect();
    for client in &mut clients {
        assert_eq!(client.get("/").status(), 200);
    }
    assert_eq!(upstream.accepted(), 1);
}

#[test]
fn upstream_connection_is_not_reused_after_connection_close() {
    // The backend sends `Connection: close` but leaves the connection open: it must not be reused.
    let upstream = Upstream::http(|_| ServerResponse::new(200, "Connection: close\r\n", b"last"));
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for _ in 0..4 {
        assert_eq!(client.get("/").text(), "last");
    }
    assert_eq!(upstream.accepted(), 4);
    eventually("the proxy closes them", || upstream.open() == 0);
}

#[test]
fn upstream_connection_is_not_reused_after_an_http_1_0_response() {
    let upstream =
        Upstream::http(|_| ServerResponse::raw("HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok"));
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for _ in 0..3 {
        let response = client.get("/");
        assert_eq!(response.text(), "ok");
        assert!(
            response.start.starts_with("HTTP/1.1 200"),
            "{}",
            response.start
        );
    }
    assert_eq!(upstream.accepted(), 3);
}

#[test]
fn idle_upstream_connection_that_receives_bytes_is_closed() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ngood");
        // Sends a second response later, when the connection is idle in the pool.
        std::thread::sleep(std::time::Duration::from_millis(100));
        connection.try_send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nEVIL");
        let _ = connection.read_to_end();
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for _ in 0..3 {
        assert_eq!(proxy.client().get("/").text(), "good");
        eventually("the proxy closes the connection", || upstream.open() == 0);
    }
}
