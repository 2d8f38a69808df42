//! Backends that respond before they have read the whole request.

use crate::support::{Settings, Upstream};

const UPLOAD: &str = "POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 100000000\r\n\r\n";

#[test]
fn response_during_an_upload_reaches_the_client() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request_head();
        connection.send("HTTP/1.1 413 Too Large\r\nContent-Length: 3\r\n\r\nbig");
        // The rest of this body may follow, but never another request.
        let (rest, _) = connection.read_to_end();
        assert!(
            !rest.windows(4).any(|word| word == b"GET "),
            "a half-sent connection was reused"
        );
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send(UPLOAD).send(vec![b'u'; 10_000]);
    let response = client.response();
    assert_eq!(
        (response.status(), response.text()),
        (413, "big".to_owned())
    );
}

#[test]
fn response_reaches_a_client_that_uploads_before_it_reads() {
    // RFC 9112 9.6: closing with unread bytes makes the kernel send RST, which can destroy the
    // response before the client reads it. The proxy must keep reading for a while.
    let upstream = Upstream::scripted(|mut connection| {
        connection.request_head();
        connection.send("HTTP/1.1 403 No\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno");
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for _ in 0..10 {
        let mut client = proxy.client();
        client.send(UPLOAD);
        // Keeps writing without reading, as a simple client does, and reads afterwards.
        for _ in 0..50 {
            if !client.try_send(vec![b'u'; 20_000]) {
                break;
            }
        }
        assert_eq!(client.response().status(), 403);
    }
}

#[test]
fn early_response_does_not_corrupt_the_next_request() {
    let upstream = Upstream::scripted(|mut connection| {
        while let Ok(head) = connection.try_request_head() {
            if head.method() == "POST" {
                connection.send("HTTP/1.1 400 No\r\nContent-Length: 2\r\n\r\nno");
                let _ = connection.read_to_end();
                return;
            }
            connection.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ngood");
        }
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for _ in 0..5 {
        let mut client = proxy.client();
        client
            .send("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 50\r\n\r\nGET /evil HTTP/1.1");
        assert_eq!(client.response().status(), 400);
        assert_eq!(proxy.client().get("/").text(), "good");
    }
}

#[test]
fn early_response_to_a_complete_request_is_forwarded() {
    let upstream = Upstream::scripted(|mut connection| {
        while connection.try_request_head().is_ok() {
            connection.send("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nearly");
            connection.read_exactly(4);
        }
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for _ in 0..3 {
        let mut client = proxy.client();
        // Sends head and body in one packet: if the response came before the body, the proxy might
        // close both connections.
        let request = "POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 4\r\n\r\nbody";
        assert_eq!(client.ask(request).text(), "early");
    }
}
