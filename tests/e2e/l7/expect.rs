//! Expect: 100-continue, with clients that wait and clients that do not.

use std::time::Duration;

use crate::support::{Settings, Upstream};

const HEAD: &str = "POST / HTTP/1.1\r\nHost: test\r\nExpect: 100-continue\r\n\
                    Content-Length: 4\r\n\r\n";

/// A backend that sends 100 first, then reads the body.
fn polite() -> Upstream {
    Upstream::scripted(|mut connection| {
        while let Ok(head) = connection.try_request_head() {
            if head.has("expect") {
                connection.send("HTTP/1.1 100 Continue\r\n\r\n");
            }
            assert_eq!(connection.read_exactly(4), b"body");
            connection.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone");
        }
    })
}

#[test]
fn client_that_waits_for_100_continue_gets_it() {
    let upstream = polite();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for _ in 0..2 {
        client.send(HEAD);
        assert_eq!(client.read_head().unwrap().status(), 100);
        client.send("body");
        let response = client.response();
        assert_eq!(response.text(), "done");
        assert!(
            response.interim.is_empty(),
            "a second interim response: {:?}",
            response.interim
        );
    }
}

#[test]
fn client_that_does_not_wait_for_100_continue_is_served() {
    let upstream = polite();
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send(format!("{HEAD}body"));
    let response = client.response();
    assert_eq!(response.text(), "done");
    assert!(response.interim.len() <= 1, "{:?}", response.interim);
}

#[test]
fn final_response_instead_of_100_closes_the_connection() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request_head();
        connection.send("HTTP/1.1 403 Forbidden\r\nContent-Length: 2\r\n\r\nno");
        let (rest, _) = connection.read_to_end();
        assert!(
            rest.is_empty(),
            "a body or a second request on a half-sent connection: {rest:?}"
        );
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send(HEAD);
    let response = client.response();
    assert_eq!((response.status(), response.text()), (403, "no".to_owned()));
    assert!(response.interim.is_empty());
    // The client may or may not send the body now; the only safe option is to close.
    client.expect_closed();
    upstream.wait_until_idle();
}

#[test]
fn backend_that_never_sends_100_still_gets_the_body() {
    // RFC 9110 10.1.1: neither side may wait forever. A client that gets no 100 sends the body
    // after a pause.
    let upstream = Upstream::scripted(|mut connection| {
        assert_eq!(connection.request().body, b"body");
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone");
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send(HEAD);
    let (early, closed) = client.read_until_quiet(Duration::from_millis(200));
    assert!(
        early.is_empty() || early == b"HTTP/1.1 100 Continue\r\n\r\n",
        "{early:?}"
    );
    assert!(!closed);
    client.send("body");
    assert_eq!(client.response().text(), "done");
}

#[test]
fn an_http_1_0_client_never_sees_an_interim_response() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n");
        connection.send("HTTP/1.1 100 Continue\r\n\r\n");
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let response = proxy.client().ask("GET / HTTP/1.0\r\nHost: test\r\n\r\n");
    assert!(response.interim.is_empty(), "{:?}", response.interim);
    assert_eq!(response.text(), "ok");
}

#[test]
fn early_hints_reach_an_http_1_1_client() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n");
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let response = proxy.client().get("/");
    assert_eq!(response.interim.len(), 1);
    assert_eq!(response.interim[0].status(), 103);
    assert_eq!(response.interim[0].field("link"), Some("</a>"));
}
