//! Rejected requests: with which status, and whether the connection survives.

use std::time::{Duration, Instant};

use crate::support::{
    Message, Proxy, ServerResponse, Settings, Upstream, closed_port, eventually_within, observe,
};

/// Sends a request on a new connection; returns the response and whether weir closed it.
fn ask(proxy: &Proxy, request: impl AsRef<[u8]>) -> (Message, bool) {
    let mut client = proxy.client();
    let response = client.ask(request);
    let closed = response.connection("close");
    if closed {
        client.expect_closed();
    } else {
        client.send("GET /next HTTP/1.1\r\nHost: test\r\n\r\n");
        client.response();
    }
    (response, closed)
}

#[test]
fn malformed_requests_get_400_and_close_the_connection() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream]).start();
    for request in [
        "GET / HTTP/1.1\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        "GET / HTTP/1.1\r\nHost : a\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: a\r\nno colon\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: a\r\nX: a\0b\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: a\r\nX: a\r\n folded\r\n\r\n",
        "GET  / HTTP/1.1\r\nHost: a\r\n\r\n",
        "GET /a b HTTP/1.1\r\nHost: a\r\n\r\n",
        "G@T / HTTP/1.1\r\nHost: a\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: +1\r\n\r\na",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999999999999\r\n\r\n",
        "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n\
         0\r\n\r\n",
        "hello there\r\n\r\n",
    ] {
        let (response, closed) = ask(&proxy, request);
        assert_eq!(response.status(), 400, "{request:?}");
        assert!(closed, "not closed after {request:?}");
    }
    assert_eq!(upstream.request_count(), 0);
}

#[test]
fn bytes_after_a_bad_chunk_are_never_taken_for_a_request() {
    let upstream = Upstream::scripted(|mut connection| {
        // The proxy rejects the request either before it has sent anything to the backend or after
        // the head.
        let _ = connection.try_request_head();
        let (_, _) = connection.read_to_end();
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for body in [
        "zz\r\n",
        "5\r\nhelloX\r\n0\r\n\r\n",
        "-1\r\n\r\n",
        "5 \nhello\r\n",
    ] {
        let mut client = proxy.client();
        client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n");
        client.send(format!("{body}GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n"));
        let response = client.response();
        assert_eq!(response.status(), 400, "{body:?}");
        client.expect_closed();
    }
    upstream.wait_until_idle();
}

#[test]
fn oversized_requests_get_the_status_of_their_limit() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream])
        .limit("head_bytes", "\"8KiB\"")
        .limit("fields", "20")
        .limit("target_bytes", "\"1KiB\"")
        .limit("body_bytes", "\"1KiB\"")
        .start();
    let long = "x".repeat(2000);
    let huge = "x".repeat(9000);
    let many: String = (0..30).map(|number| format!("X-{number}: 1\r\n")).collect();
    let cases = [
        (414, format!("GET /{long} HTTP/1.1\r\nHost: a\r\n\r\n")),
        (
            431,
            format!("GET / HTTP/1.1\r\nHost: a\r\nX: {huge}\r\n\r\n"),
        ),
        (431, format!("GET / HTTP/1.1\r\nHost: a\r\n{many}\r\n")),
        (
            413,
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1025\r\n\r\n".to_owned(),
        ),
    ];
    for (status, request) in cases {
        let (response, closed) = ask(&proxy, &request);
        assert_eq!(
            response.status(),
            status,
            "{}",
            &request[..60.min(request.len())]
        );
        assert!(
            closed,
            "{status} must close: the rest of the request is unread"
        );
    }
    assert_eq!(upstream.request_count(), 0);
    let just = "y".repeat(1024);
    let fits = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1024\r\n\r\n{just}");
    assert_eq!(ask(&proxy, fits).0.status(), 200);
}

#[test]
fn chunked_body_over_the_limit_gets_413_and_is_never_completed() {
    let upstream = Upstream::scripted(|mut connection| {
        // The proxy may see that the body is too long before it has sent anything.
        if connection.try_request_head().is_err() {
            return;
        }
        let (body, _) = connection.read_to_end();
        assert!(
            !body.ends_with(b"0\r\n\r\n"),
            "a rejected body was completed"
        );
    });
    let proxy = Settings::http_to(&[&upstream])
        .limit("body_bytes", "\"1KiB\"")
        .start();
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n");
    let chunk = format!("200\r\n{}\r\n", "z".repeat(512));
    client.send(format!("{}0\r\n\r\n", chunk.repeat(4)));
    assert_eq!(client.response().status(), 413);
    client.expect_closed();
    upstream.wait_until_idle();
}

#[test]
fn unsupported_methods_and_versions_are_rejected() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream]).start();
    let cases: [(&[u16], &str); 3] = [
        (
            &[501, 405, 400],
            "CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\n\r\n",
        ),
        (&[505, 400], "GET / HTTP/2.0\r\nHost: a\r\n\r\n"),
        (&[505, 400], "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
    ];
    for (statuses, request) in cases {
        let mut client = proxy.client();
        let response = client.ask(request);
        assert!(
            statuses.contains(&response.status()),
            "{request:?} gave {}",
            response.start
        );
    }
    assert_eq!(upstream.request_count(), 0);
}

#[test]
fn later_minor_versions_are_processed_as_1_1() {
    let upstream = Upstream::http(|request| {
        let minor = request.target().trim_start_matches('/');
        ServerResponse::raw(format!(
            "HTTP/1.{minor} 200 OK\r\nContent-Length: 1\r\n\r\n{minor}"
        ))
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for minor in 1..=9 {
        let response = client.ask(format!("GET /{minor} HTTP/1.{minor}\r\nHost: a\r\n\r\n"));
        assert_eq!(
            (response.status(), response.text()),
            (200, minor.to_string())
        );
    }
    assert_eq!(upstream.accepted(), 1, "both connections are kept");
}

#[test]
fn rejected_head_request_gets_no_body() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream]).start();
    let long = "x".repeat(9000);
    for (status, request) in [
        (400, "HEAD / HTTP/1.1\r\n\r\n".to_owned()),
        (414, format!("HEAD /{long} HTTP/1.1\r\nHost: a\r\n\r\n")),
        (
            417,
            "HEAD / HTTP/1.1\r\nHost: a\r\nExpect: x\r\n\r\n".to_owned(),
        ),
        (505, "HEAD / HTTP/2.0\r\nHost: a\r\n\r\n".to_owned()),
    ] {
        let mut client = proxy.client();
        let response = client.ask(request);
        assert_eq!(response.status(), status);
        assert_eq!(client.read_to_end().0, b"", "{status}");
    }
}

#[test]
fn rejection_reaches_a_client_that_keeps_sending() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream]).start();
    let twice = "Content-Length: 300000\r\nTransfer-Encoding: chunked\r\n";
    for fields in [twice, "no colon\r\n"] {
        for _ in 0..10 {
            let mut client = proxy.client();
            client.send(format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"));
            // Sends everything before it reads, like a simple client.
            std::thread::sleep(Duration::from_millis(20));
            for _ in 0..30 {
                client.send([b'x'; 10_000]);
            }
            assert_eq!(client.response().status(), 400);
        }
    }
}

#[test]
fn unknown_expectation_or_transfer_coding_is_rejected() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream]).start();
    let (response, _) = ask(
        &proxy,
        "POST / HTTP/1.1\r\nHost: a\r\nExpect: x\r\nContent-Length: 0\r\n\r\n",
    );
    assert_eq!(response.status(), 417);
    let (response, closed) = ask(
        &proxy,
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n",
    );
    assert!(
        [400, 501].contains(&response.status()),
        "{}",
        response.start
    );
    assert!(closed);
    assert_eq!(upstream.request_count(), 0);
}

/// Returns settings with a route for `/api` only.
fn only_api(upstream: &Upstream) -> Settings {
    Settings::new()
        .listener("web", "http")
        .route("path_prefix = \"/api\"\ngroup = \"app\"")
        .group("app", &[upstream])
}

#[test]
fn request_without_a_route_gets_404_and_keeps_the_connection() {
    let upstream = Upstream::named("reached");
    let proxy = only_api(&upstream).start();
    let mut client = proxy.client();
    for _ in 0..3 {
        let response = client.get("/elsewhere");
        assert_eq!(response.status(), 404);
        assert!(
            !response.connection("close"),
            "a complete request leaves a clean connection"
        );
    }
    assert_eq!(client.get("/api/x").text(), "reached");
}

#[test]
fn unread_body_of_a_404_is_never_taken_for_a_request() {
    let upstream = Upstream::http(|request| ServerResponse::text(request.target()));
    let proxy = only_api(&upstream).start();
    let mut client = proxy.client();
    let inner = "GET /api/smuggled HTTP/1.1\r\nHost: a\r\n\r\n";
    let length = inner.len();
    client.send(format!(
        "POST /no HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{inner}\
         GET /api/honest HTTP/1.1\r\nHost: a\r\n\r\n"
    ));
    assert_eq!(client.response().status(), 404);
    if let Ok(next) = client.try_response() {
        assert_eq!(next.text(), "/api/honest");
    }
    let targets: Vec<_> = upstream
        .requests()
        .iter()
        .map(|r| r.target().to_owned())
        .collect();
    assert!(
        !targets.contains(&"/api/smuggled".to_owned()),
        "{targets:?}"
    );
}

#[test]
fn unreachable_group_gives_an_error_and_keeps_the_connection() {
    let (one, two) = (closed_port(), closed_port());
    let proxy = Settings::http_to(&[&one, &two]).without_queue().start();
    let mut client = proxy.client();
    for _ in 0..3 {
        let response = client.get("/");
        assert!(
            [502, 503].contains(&response.status()),
            "{}",
            response.start
        );
        assert!(!response.connection("close"));
    }
}

#[test]
fn gateway_error_for_a_head_request_has_no_body() {
    let closed = closed_port();
    let proxy = Settings::http_to(&[&closed]).without_queue().start();
    let mut client = proxy.client();
    for _ in 0..3 {
        let response = client.ask("HEAD / HTTP/1.1\r\nHost: test\r\n\r\n");
        assert!(response.status() >= 500);
    }
}

#[test]
fn error_response_does_not_echo_the_request() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream]).start();
    let (response, _) = ask(
        &proxy,
        "GET /<script>secret HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
    );
    assert_eq!(response.status(), 400);
    assert!(!response.text().contains("secret"), "{}", response.text());
}

#[test]
fn rejected_client_that_never_stops_sending_is_closed() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream])
        .limit("body_bytes", "\"1KiB\"")
        .start();
    let before = observe::descriptors(proxy.pid());
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000000000\r\n\r\n");
    assert_eq!(client.response().status(), 413);
    let (start, block) = (Instant::now(), vec![b'x'; 256 << 10]);
    while client.try_send(&block) {
        let lasted = start.elapsed();
        assert!(
            lasted < Duration::from_secs(10),
            "still read after {lasted:?}"
        );
    }
    eventually_within(Duration::from_secs(5), "its descriptor is closed", || {
        observe::descriptors(proxy.pid()) <= before
    });
}
