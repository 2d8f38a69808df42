//! Keep-alive: many requests on one client connection, and when the proxy closes it.

use crate::support::{ServerResponse, Settings, Upstream};

fn echo_target() -> Upstream {
    Upstream::http(|request| ServerResponse::text(request.target()))
}

#[test]
fn a_connection_carries_many_requests() {
    let upstream = echo_target();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for number in 0..100 {
        let response = client.get(&format!("/{number}"));
        assert_eq!(
            (response.status(), response.text()),
            (200, format!("/{number}"))
        );
        assert!(!response.connection("close"));
    }
}

#[test]
fn requests_that_arrive_byte_by_byte_are_understood() {
    let upstream = echo_target();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    let requests = "GET /a HTTP/1.1\r\nHost: test\r\n\r\nPOST /b HTTP/1.1\r\nHost: test\r\n\
                    Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
    for byte in requests.as_bytes() {
        client.send([*byte]);
        std::thread::yield_now();
    }
    assert_eq!(client.response().text(), "/a");
    assert_eq!(client.response().text(), "/b");
    assert_eq!(upstream.requests()[1].body, b"hi");
}

#[test]
fn client_that_sends_connection_close_is_closed() {
    let upstream = echo_target();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    let response = client.ask("GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    assert_eq!(response.status(), 200);
    assert!(response.connection("close"), "{response:?}");
    client.expect_closed();
}

#[test]
fn client_that_closes_before_the_response_counts_as_499_and_its_backend_is_told() {
    let (started, starts) = std::sync::mpsc::channel();
    let upstream = Upstream::scripted(move |mut connection| {
        let _ = connection.read_some();
        started.send(()).unwrap();
        // The proxy closes its connection long before a response would come.
        assert!(connection.read_to_end().0.is_empty());
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    starts.recv().unwrap();
    drop(client);
    upstream.wait_until_idle();
    let labels = [("listener", "web"), ("code", "499")];
    proxy.wait_for_metric("weir_listener_requests_total", &labels, 1.0);
}

#[test]
fn a_backend_that_closes_does_not_close_the_client() {
    let upstream = Upstream::http(|_| {
        ServerResponse::new(200, "Connection: close\r\n", b"one per connection").then_close()
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for _ in 0..5 {
        let response = client.get("/");
        assert_eq!(response.status(), 200);
        assert!(!response.connection("close"));
    }
    assert_eq!(upstream.accepted(), 5);
}

#[test]
fn an_http_1_0_client_is_closed_after_its_response() {
    let upstream = echo_target();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    let response = client.ask("GET /old HTTP/1.0\r\nHost: test\r\n\r\n");
    assert_eq!(
        (response.status(), response.text()),
        (200, "/old".to_owned())
    );
    client.expect_closed();
    assert!(upstream.only_request().start.ends_with(" HTTP/1.1"));
}

#[test]
fn http_1_0_client_may_request_keep_alive() {
    let upstream = echo_target();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for target in ["/1", "/2"] {
        let ask = format!("GET {target} HTTP/1.0\r\nHost: test\r\nConnection: keep-alive\r\n\r\n");
        let response = client.ask(ask);
        assert_eq!(response.text(), target);
        assert!(response.connection("keep-alive"), "{response:?}");
    }
}

#[test]
fn http_1_0_request_without_host_gets_the_backend_address_as_host() {
    let upstream = echo_target();
    let near = Settings::http_to(&[&upstream]).start();
    // A second proxy must accept the request that the first one writes.
    let far = Settings::http_to(&[&near.address()]).start();
    for (proxy, host) in [(&near, upstream.address()), (&far, near.address())] {
        let response = proxy.client().ask("GET /bare HTTP/1.0\r\n\r\n");
        assert_eq!(
            (response.status(), response.text()),
            (200, "/bare".to_owned())
        );
        let requests = upstream.requests();
        let named = requests.last().and_then(|request| request.field("host"));
        assert_eq!(named, Some(&*host.to_string()));
    }
}
