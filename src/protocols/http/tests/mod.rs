//! Tests for requests: forwarded bytes, and the status of each rejection.

mod bodies;
mod forwarded;
mod properties;
mod proxy_protocol;
mod responses;
pub(crate) mod vectors;
mod versions;

use super::*;

const EDITS: RequestEdits<'_> = RequestEdits {
    host: "192.0.2.9:80",
    forwarding: Forwarding::None,
    trust_forwarded: false,
    client_header: None,
    client: "192.0.2.1",
    named_client: "",
    proto: "http",
    client_certificate: None,
    via: None,
    request_id: None,
    trace: None,
};

const TRUSTED: RequestEdits<'_> = RequestEdits {
    trust_forwarded: true,
    ..EDITS
};

fn with_head<T>(bytes: &str, look: impl FnOnce(&RequestHead<'_, '_>) -> T) -> T {
    let mut storage = FieldStorage::new();
    match parse_request(bytes.as_bytes(), &HeadLimits::default(), &mut storage) {
        Ok(head) => look(&head),
        other => panic!("{bytes:?} gives {other:?}"),
    }
}

fn forward(bytes: &str, edits: &RequestEdits<'_>) -> String {
    with_head(bytes, |head| {
        let mut out = Vec::new();
        write_request(&mut out, head, edits);
        String::from_utf8(out).unwrap()
    })
}

fn rejection(bytes: &str) -> Rejection {
    let mut storage = FieldStorage::new();
    match parse_request(bytes.as_bytes(), &HeadLimits::default(), &mut storage) {
        Err(NoHead::Rejected(rejection)) => rejection,
        other => panic!("{bytes:?} gives {other:?}"),
    }
}

/// Checks how a GET of `/` with these further field lines is forwarded.
#[track_caller]
fn check_fields(sent: &str, edits: &RequestEdits<'_>, forwarded: &str) {
    let lines = |fields: &str| fields.replace('\n', "\r\n");
    let request = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", lines(sent));
    let expected = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", lines(forwarded));
    assert_eq!(forward(&request, edits), expected);
}

#[test]
fn fields_are_forwarded_in_order_without_surrounding_whitespace() {
    check_fields(
        "X:  y \nAccept:*/*\nE:\nB: 1\n",
        &EDITS,
        "X: y\nAccept: */*\nE: \nB: 1\n",
    );
    check_fields("X:\ty\nX: z\n", &EDITS, "X: y\nX: z\n");
}

/// A line in canonical form is copied in one piece; with one space less it is rewritten.
#[test]
fn copied_and_rewritten_heads_are_identical() {
    let mut lines = [
        "Host: a:80",
        "TE: x",
        "X: y",
        "Keep-Alive: 5",
        "Proxy: p",
        "Accept: */*",
    ];
    for _ in 0..lines.len() {
        lines.rotate_left(1);
        let request = |lines: &[String]| format!("GET /b HTTP/1.1\r\n{}\r\n", lines.concat());
        let tidy: Vec<String> = lines.iter().map(|line| format!("{line}\r\n")).collect();
        let copied = forward(&request(&tidy), &EDITS);
        assert!(
            copied.starts_with("GET /b HTTP/1.1\r\nHost: a:80\r\n"),
            "{copied}"
        );
        assert_eq!(copied.lines().count(), 5, "{copied}");
        for at in 0..lines.len() {
            let mut untidy = tidy.clone();
            untidy[at] = untidy[at].replacen(": ", ":", 1);
            assert_eq!(forward(&request(&untidy), &EDITS), copied);
        }
    }
    check_fields("", &EDITS, "");
    let lower = forward("GET / HTTP/1.1\r\nhost: a\r\nX: y\r\n\r\n", &EDITS);
    assert_eq!(lower, "GET / HTTP/1.1\r\nHost: a\r\nX: y\r\n\r\n");
}

#[test]
fn fields_beyond_the_first_64_follow_the_same_rules() {
    let many = "X: y\n".repeat(80);
    check_fields(
        &format!("TE: z\n{many}TE: z\nA: b\n"),
        &EDITS,
        &format!("{many}A: b\n"),
    );
    assert_eq!(
        rejection(&format!(
            "GET / HTTP/1.1\r\nHost: a\r\n{}Host: a\r\n\r\n",
            "X: y\r\n".repeat(80)
        ))
        .reason,
        RejectionReason::HostRepeated
    );
}

#[test]
fn hop_by_hop_fields_are_not_forwarded() {
    check_fields(
        "Connection: close, X-A\nX-A: 1\nx-b: 2\n",
        &EDITS,
        "x-b: 2\n",
    );
    check_fields(
        "Keep-Alive: 5\nTE: trailers\nProxy-Connection: x\n",
        &EDITS,
        "",
    );
    check_fields("Proxy-Authorization: x\nProxy: x\nTrailer: y\n", &EDITS, "");
}

#[test]
fn canonical_content_length_keeps_its_place() {
    let first = "Content-Length: 5\nA: b\n";
    check_fields(first, &EDITS, first);
    for other in [
        "content-length: 5\nA: b\n",
        "Content-Length: 05\nA: b\n",
        "Content-Length:5\nA: b\n",
    ] {
        check_fields(other, &EDITS, "A: b\nContent-Length: 5\n");
    }
}

#[test]
fn connection_field_cannot_remove_end_to_end_fields() {
    check_fields(
        "Connection: Cookie, authorization, Host, Content-Length\nCookie: a\nAuthorization: b\n\
         Content-Length: 0\n",
        &EDITS,
        "Cookie: a\nAuthorization: b\nContent-Length: 0\n",
    );
}

#[test]
fn too_many_connection_options_are_rejected() {
    let options = "x,".repeat(33);
    let request = format!("GET / HTTP/1.1\r\nHost: a\r\nConnection: {options}\r\n\r\n");
    assert_eq!(
        rejection(&request).reason,
        RejectionReason::ConnectionOptions
    );
}

#[test]
fn twins_with_other_punctuation_are_dropped() {
    check_fields(
        "X.Forwarded.For: 1\nX-Forwarded.User: 1\na.b: 1\n",
        &TRUSTED,
        "a.b: 1\n",
    );
    check_fields(
        "Content_Length: 5\nX_Forwarded_For: 1\nx-forwarded_prefix: 1\nX_Request-Id: 1\nmy_x: 1\n",
        &TRUSTED,
        "my_x: 1\n",
    );
}

#[test]
fn certificate_of_a_client_is_only_ever_the_verified_one() {
    let sent = "Client-Cert: :eA==:\nclient-cert-chain: :eA==:\nClient_Cert: :eA==:\n\
                Client.Cert: :eA==:\n";
    check_fields(sent, &TRUSTED, "");
    let verified = RequestEdits {
        client_certificate: Some(b":eQ==:"),
        ..TRUSTED
    };
    check_fields(sent, &verified, "Client-Cert: :eQ==:\n");
}

#[test]
fn forwarding_fields_of_untrusted_clients_are_replaced() {
    let sent = "X-Forwarded-For: 6.6.6.6\nX-Forwarded-Proto: https\nX-Real-IP: 6\n\
                X-Forwarded-Host: h\nForwarded: for=6\n";
    check_fields(sent, &EDITS, "CDN-Loop: weir\n");
    check_fields(
        sent,
        &RequestEdits {
            forwarding: Forwarding::XForwarded,
            ..EDITS
        },
        "X-Forwarded-For: 192.0.2.1\nX-Forwarded-Proto: http\nCDN-Loop: weir\n",
    );
    check_fields(
        sent,
        &RequestEdits {
            forwarding: Forwarding::Forwarded,
            client: "2001:db8::1",
            ..EDITS
        },
        "Forwarded: for=\"[2001:db8::1]\";proto=http\nCDN-Loop: weir\n",
    );
}

#[test]
fn forwarding_fields_of_trusted_proxies_are_extended() {
    let sent = "X-Forwarded-For: 1.1.1.1\nX-Forwarded-For: 2.2.2.2\nX-Forwarded-Proto: https\n\
                X-Real-IP: 1\nForwarded: for=1\n";
    check_fields(sent, &TRUSTED, &format!("{sent}CDN-Loop: weir\n"));
    check_fields(
        sent,
        &RequestEdits {
            forwarding: Forwarding::XForwarded,
            ..TRUSTED
        },
        "X-Forwarded-Proto: https\nX-Real-IP: 1\nX-Forwarded-For: 1.1.1.1, 2.2.2.2, 192.0.2.1\n\
         CDN-Loop: weir\n",
    );
    check_fields(
        sent,
        &RequestEdits {
            forwarding: Forwarding::Forwarded,
            ..TRUSTED
        },
        "Forwarded: for=1, for=192.0.2.1;proto=http\nCDN-Loop: weir\n",
    );
}

#[test]
fn client_that_a_proxy_names_in_a_header_of_its_own_begins_the_forwarding_fields() {
    let named = RequestEdits {
        named_client: "2001:db8::7",
        ..TRUSTED
    };
    for (forwarding, sent, expected) in [
        (
            Forwarding::XForwarded,
            "",
            "X-Forwarded-For: 2001:db8::7, 192.0.2.1\nX-Forwarded-Proto: http\n",
        ),
        (
            Forwarding::XForwarded,
            "X-Forwarded-For: 1.1.1.1\n",
            "X-Forwarded-For: 1.1.1.1, 192.0.2.1\nX-Forwarded-Proto: http\nCDN-Loop: weir\n",
        ),
        (
            Forwarding::Forwarded,
            "",
            "Forwarded: for=\"[2001:db8::7]\", for=192.0.2.1;proto=http\n",
        ),
    ] {
        check_fields(
            sent,
            &RequestEdits {
                forwarding,
                ..named
            },
            expected,
        );
    }
}

#[test]
fn via_is_added_and_the_request_id_replaced() {
    let ours = RequestEdits {
        request_id: Some(b"ours"),
        via: Some("weir"),
        ..EDITS
    };
    check_fields(
        "X-Request-Id: x\n",
        &EDITS,
        "X-Request-Id: x\nCDN-Loop: weir\n",
    );
    check_fields(
        "X-Request-Id: x\n",
        &ours,
        "Via: 1.1 weir\nX-Request-Id: ours\nCDN-Loop: weir\n",
    );
    check_fields("", &ours, "Via: 1.1 weir\nX-Request-Id: ours\n");
    let broken = RequestEdits {
        request_id: Some(b"a\r\nX: y"),
        ..EDITS
    };
    check_fields("", &broken, "");
}

#[test]
fn request_that_weir_has_passed_on_twenty_times_is_rejected() {
    let passed = |count| "CDN-Loop: weir, other; loops=9\n".repeat(count);
    check_fields(&passed(19), &EDITS, &(passed(19) + "CDN-Loop: weir\n"));
    let fields = passed(20).replace('\n', "\r\n");
    let rejection = rejection(&format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"));
    assert_eq!(
        (rejection.status, rejection.reason),
        (508, RejectionReason::Loop)
    );
}

#[test]
fn upgrade_needs_both_fields_and_is_never_h2c() {
    let offer = "Connection: keep-alive, Upgrade\nUpgrade: websocket\n";
    check_fields(offer, &EDITS, "Connection: upgrade\nUpgrade: websocket\n");
    check_fields("Upgrade: websocket\n", &EDITS, "");
    check_fields("Connection: upgrade\n", &EDITS, "");
    for protocol in ["h2c", "H2C", "websocket, h2c", "h2", "xh2c", ""] {
        check_fields(
            &format!("Connection: upgrade\nUpgrade: {protocol}\n"),
            &EDITS,
            "",
        );
    }
    let old = "GET / HTTP/1.0\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    assert_eq!(
        with_head(old, |head| head.upgrade().map(<[u8]>::to_vec)),
        None
    );
}

#[test]
fn absolute_targets_become_origin_form_and_invalid_ones_get_400() {
    let line = |request: &str| {
        forward(request, &EDITS)
            .split("\r\n")
            .take(2)
            .collect::<Vec<_>>()
            .join(" | ")
    };
    let absolute = |target: &str| line(&format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n"));
    assert_eq!(
        absolute("http://a:81/x?y"),
        "GET /x?y HTTP/1.1 | Host: a:81"
    );
    assert_eq!(absolute("HTTP://a"), "GET / HTTP/1.1 | Host: a");
    assert_eq!(absolute("https://a:?q"), "GET /?q HTTP/1.1 | Host: a");
    assert_eq!(absolute("//x/y"), "GET //x/y HTTP/1.1 | Host: h");
    let options = |target: &str| line(&format!("OPTIONS {target} HTTP/1.1\r\nHost: h\r\n\r\n"));
    assert_eq!(options("*"), "OPTIONS * HTTP/1.1 | Host: h");
    assert_eq!(options("http://a"), "OPTIONS * HTTP/1.1 | Host: a");
    for bad in [
        "*",
        "a",
        "@a/",
        "ftp://a/",
        "http:///",
        "http://u@a/",
        "/a#b",
        "/?a#b",
        "/\u{e9}",
    ] {
        assert_eq!(
            rejection(&format!("GET {bad} HTTP/1.1\r\nHost: a\r\n\r\n")).status,
            400
        );
    }
}

#[test]
fn path_and_host_have_no_query_and_no_port() {
    with_head(
        "GET http://B.example:8080?q=/ HTTP/1.1\r\nHost: a\r\n\r\n",
        |head| {
            assert_eq!((head.path(), head.target()), (&b"/"[..], &b"?q=/"[..]));
            assert_eq!(
                (head.host(), head.authority()),
                (&b"B.example"[..], &b"B.example:8080"[..])
            );
            assert_eq!(head.field("HOST"), Some(&b"a"[..]));
        },
    );
    with_head("GET /a/b?c HTTP/1.1\r\nHost: [::1]:80\r\n\r\n", |head| {
        assert_eq!((head.path(), head.host()), (&b"/a/b"[..], &b"[::1]"[..]));
    });
}

#[test]
fn each_kind_of_bad_request_has_its_status() {
    let long = "a".repeat(9000);
    for (line, fields, status) in [
        ("GET / HTTP/1.1", "", 400),
        ("GET / HTTP/2.0", "Host: a\r\n", 505),
        ("GET / HTTP/1.2", "Host: a\r\n", 505),
        ("GET / http/1.1", "Host: a\r\n", 400),
        ("PRI * HTTP/2.0", "", 505),
        ("CONNECT a:1 HTTP/1.1", "Host: a\r\n", 501),
        ("TRACE / HTTP/1.1", "Host: a\r\nContent-Length: 1\r\n", 400),
        ("TRACE / HTTP/1.1", "Host: a\r\nMax-Forwards: 0\r\n", 405),
        ("OPTIONS / HTTP/1.1", "Host: a\r\nMax-Forwards: 0\r\n", 204),
        ("OPTIONS / HTTP/1.1", "Host: a\r\nMax-Forwards: x\r\n", 400),
        ("GET / HTTP/1.1", "Host: a\r\nExpect: 200-maybe\r\n", 417),
        (
            "POST / HTTP/1.1",
            "Host: a\r\nTransfer-Encoding: gzip, chunked\r\n",
            501,
        ),
        (
            "POST / HTTP/1.1",
            "Host: a\r\nTransfer-Encoding: gzip\r\n",
            400,
        ),
        (&format!("GET /{long} HTTP/1.1"), "Host: a\r\n", 414),
        (&format!("GET /{long}{long} HTTP/1.1"), "Host: a\r\n", 414),
        (
            "GET / HTTP/1.1",
            &format!("Host: a\r\nX: {long}{long}\r\n"),
            431,
        ),
        ("GET / HTTP/1.1", &"A: b\r\n".repeat(101), 431),
    ] {
        assert_eq!(
            rejection(&format!("{line}\r\n{fields}\r\n")).status,
            status,
            "{line} {fields}"
        );
    }
    let fold = rejection("GET / HTTP/1.1\r\nHost: a\r\nX: a\r\n b\r\n\r\n");
    assert_eq!(fold, Rejection::bad(RejectionReason::ObsFold));
    assert_eq!(
        rejection("GET / HTTP/1.1\r\nHost: a\nX: b\r\n\r\n").reason,
        RejectionReason::BareLf
    );
}

#[test]
fn max_forwards_counts_down_for_options_only() {
    let sent = "OPTIONS / HTTP/1.1\r\nHost: a\r\nMax-Forwards: 7\r\n\r\n";
    assert!(forward(sent, &EDITS).contains("\r\nMax-Forwards: 6\r\n"));
    check_fields("Max-Forwards: 7\n", &EDITS, "Max-Forwards: 7\n");
}

#[test]
fn keep_alive_and_expect_depend_on_the_version() {
    let head = |version: &str, fields: &str| {
        let text = format!("POST / HTTP/{version}\r\nHost: a\r\n{fields}\r\n");
        with_head(&text, |head| (head.keeps_alive(), head.expects_continue()))
    };
    assert_eq!(head("1.1", ""), (true, false));
    assert_eq!(head("1.1", "Connection: x, Close\r\n"), (false, false));
    assert_eq!(head("1.0", ""), (false, false));
    assert_eq!(head("1.0", "Connection: Keep-Alive\r\n"), (true, false));
    assert_eq!(
        head("1.0", "Connection: keep-alive, close\r\n"),
        (false, false)
    );
    let expect = "Expect: 100-Continue\r\nContent-Length: 5\r\n";
    assert_eq!(head("1.1", expect), (true, true));
    assert_eq!(head("1.0", expect), (false, false));
    assert_eq!(
        head("1.1", "Expect: 100-continue\r\nContent-Length: 0\r\n"),
        (true, false)
    );
}

#[test]
fn http10_request_without_host_is_forwarded_with_a_valid_one() {
    for fields in ["", "Host:\r\n", "Host: \r\n"] {
        let out = forward(&format!("GET / HTTP/1.0\r\n{fields}\r\n"), &EDITS);
        assert_eq!(out, "GET / HTTP/1.1\r\nHost: 192.0.2.9:80\r\n\r\n");
        with_head(&out, |head| assert_eq!(head.host(), b"192.0.2.9"));
    }
}
