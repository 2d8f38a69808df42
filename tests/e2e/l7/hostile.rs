//! Backends that die or send invalid data in the middle of a response.

use crate::support::{Broken, ServerResponse, Settings, Upstream};

/// Returns what the client gets for a response made of `bytes`, after which the backend closes.
fn seen(bytes: &'static str) -> Result<crate::support::Message, Broken> {
    let upstream = Upstream::http(move |_| ServerResponse::raw(bytes).then_close());
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    client.try_response()
}

fn is_cut(broken: &Broken) -> bool {
    matches!(
        broken,
        Broken::Truncated(_) | Broken::Reset | Broken::Closed
    )
}

#[test]
fn truncated_body_with_a_length_stays_truncated() {
    let broken = seen("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nonly this").unwrap_err();
    assert!(is_cut(&broken), "{broken:?}");
}

#[test]
fn truncated_chunked_body_stays_truncated() {
    let chunks = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n";
    let broken = seen(chunks).unwrap_err();
    assert!(is_cut(&broken), "{broken:?}");
}

#[test]
fn reset_inside_a_chunked_body_truncates_the_response() {
    let chunks = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n";
    let broken = seen_before_reset(chunks);
    assert!(is_cut(&broken), "{broken:?}");
}

/// Returns what the client gets if the backend sends `bytes` and then resets the connection.
fn seen_before_reset(response: &'static str) -> Broken {
    let upstream = Upstream::scripted(move |mut connection| {
        connection.request();
        connection.send(response);
        // Gives the client time to read everything, because a reset discards unread bytes.
        std::thread::sleep(std::time::Duration::from_millis(100));
        connection.into_wire().reset();
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    client.try_response().unwrap_err()
}

#[test]
fn close_or_reset_inside_a_large_body_truncates_the_response() {
    for (sent, by_reset) in [
        10_000, 130_000, 140_000, 190_000, 200_000, 230_000, 270_000, 299_999, 1_000_000,
    ]
    .into_iter()
    .flat_map(|sent| [(sent, false), (sent, true)])
    {
        let upstream = Upstream::scripted(move |mut connection| {
            connection.request();
            let total = 300_000.max(sent + 1);
            connection.send(format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {total}\r\n\r\n"
            ));
            connection.send(vec![b'd'; sent]);
            if by_reset {
                connection.into_wire().reset();
            }
        });
        let proxy = Settings::http_to(&[&upstream]).start();
        for round in 0..10 {
            let mut client = proxy.client();
            client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
            let broken = match client.try_response() {
                // A reset can discard even the head; the client then gets a 502.
                Ok(response) if by_reset && response.status() == 502 => continue,
                other => other.unwrap_err(),
            };
            assert!(
                is_cut(&broken),
                "{sent} bytes, reset {by_reset}, round {round}: {broken:?}"
            );
        }
    }
}

#[test]
fn reset_at_the_end_of_a_close_delimited_body_is_not_a_clean_end() {
    let broken = seen_before_reset("HTTP/1.1 200 OK\r\n\r\nhello");
    assert!(is_cut(&broken), "{broken:?}");
}

#[test]
fn truncated_body_with_a_length_stays_truncated_for_http_1_0() {
    let upstream = Upstream::http(|_| {
        ServerResponse::raw("HTTP/1.1 200 OK\r\nContent-Length: 50\r\n\r\nshort").then_close()
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.0\r\n\r\n");
    let broken = client.try_response().unwrap_err();
    assert!(is_cut(&broken), "{broken:?}");
}

#[test]
fn invalid_responses_become_502() {
    for bytes in [
        "",
        "hello world",
        "HTTP/1.1 abc X\r\n\r\n",
        "HTTP/1.1 99 X\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        "HTTP/1.1 200 OK\r\nContent-Length: -5\r\n\r\nhello",
        "HTTP/2.0 200 OK\r\n\r\n",
    ] {
        let response = seen(bytes).unwrap_or_else(|broken| panic!("{bytes:?} gave {broken:?}"));
        assert_eq!(response.status(), 502, "{bytes:?}");
    }
}

#[test]
fn control_characters_cannot_split_a_response() {
    // Bare CR, NUL and bare LF in values: if a proxy forwards them, a second parser may find
    // fields, or whole responses, that the first did not see.
    for bytes in [
        "HTTP/1.1 200 OK\r\nX: a\rSet-Cookie: evil=1\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nX: a\nSet-Cookie: evil=1\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nX: a\0b\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nX: a\r\n Set-Cookie: evil=1\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 O\rK\r\nContent-Length: 0\r\n\r\n",
    ] {
        let upstream = Upstream::http(move |_| ServerResponse::raw(bytes).then_close());
        let proxy = Settings::http_to(&[&upstream]).start();
        let mut client = proxy.client();
        client.send("GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        let (raw, _) = client.read_to_end();
        // Checks only the head, because the body of a response that weir generates may contain line
        // breaks.
        let text = crate::support::message::latin1(&raw);
        let text = text.split("\r\n\r\n").next().unwrap_or_default();
        let lines: Vec<_> = text.split("\r\n").collect();
        for line in &lines {
            assert!(
                !line.contains(['\r', '\n', '\0']),
                "{bytes:?} gave {text:?}"
            );
            assert!(!line.starts_with([' ', '\t']), "{bytes:?} gave {text:?}");
        }
        let split = lines.iter().any(|line| line.starts_with("Set-Cookie:"));
        assert!(!split, "{bytes:?} gave {text:?}");
    }
}

#[test]
fn endless_response_head_becomes_502() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 200 OK\r\nX: ");
        while connection.try_send([b'x'; 4096]) {}
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    assert_eq!(proxy.client().get("/").status(), 502);
}

#[test]
fn a_flood_of_interim_responses_is_bounded() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        while connection.try_send("HTTP/1.1 102 Processing\r\n\r\n".repeat(100)) {}
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    match client.try_response() {
        Ok(response) => assert_eq!(response.status(), 502),
        Err(broken) => assert!(is_cut(&broken), "{broken:?}"),
    }
    upstream.wait_until_idle();
}

#[test]
fn control_characters_cannot_split_a_request() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).start();
    for value in ["a\rX-Evil: 1", "a\nX-Evil: 1", "a\0b", "a\r\n X-Evil: 1"] {
        let mut client = proxy.client();
        client.send(format!(
            "GET / HTTP/1.1\r\nHost: test\r\nX: {value}\r\n\r\n"
        ));
        client.response();
    }
    assert!(
        upstream
            .requests()
            .iter()
            .all(|request| !request.has("x-evil"))
    );
}
