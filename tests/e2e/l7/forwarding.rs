//! Forwarding headers: what the backend learns about the client and the original request.

use crate::support::{Message, Settings, Upstream};

/// Returns the request a backend gets when the client sends `fields`, and the client's response.
fn pass(configure: impl Fn(Settings) -> Settings, fields: &str) -> (Message, Message) {
    let upstream = Upstream::named("ok");
    let settings = Settings::new().listener("web", "http").to("app");
    let proxy = configure(settings).group("app", &[&upstream]).start();
    let response = proxy
        .client()
        .ask(format!("GET / HTTP/1.1\r\nHost: test\r\n{fields}\r\n"));
    (upstream.only_request(), response)
}

#[test]
fn forwarding_headers_of_an_untrusted_client_are_dropped() {
    let (request, _) = pass(
        |settings| settings,
        "X-Forwarded-For: 6.6.6.6\r\nX-Forwarded-Proto: https\r\nForwarded: for=6.6.6.6\r\n\
         X-Forwarded-Host: evil\r\nX-Real-IP: 6.6.6.6\r\n",
    );
    assert_eq!(request.all("x-forwarded-for"), ["127.0.0.1"]);
    assert_eq!(request.all("x-forwarded-proto"), ["http"]);
    for name in ["forwarded", "x-real-ip"] {
        assert!(!request.has(name), "{name} in {request:?}");
    }
    assert_ne!(request.field("x-forwarded-host"), Some("evil"));
}

#[test]
fn forwarded_header_follows_rfc_7239() {
    let forwarded = |settings: Settings| settings.with("forwarded", "\"forwarded\"");
    let (request, _) = pass(forwarded, "Forwarded: for=6.6.6.6\r\n");
    assert_eq!(request.all("forwarded"), ["for=127.0.0.1;proto=http"]);
    assert!(!request.has("x-forwarded-for"));
}

#[test]
fn forwarding_headers_can_be_turned_off() {
    let off = |settings: Settings| settings.with("forwarded", "\"none\"");
    let (request, _) = pass(off, "X-Forwarded-For: 6.6.6.6\r\n");
    for name in [
        "forwarded",
        "x-forwarded-for",
        "x-forwarded-proto",
        "x-forwarded-host",
    ] {
        assert!(!request.has(name), "{name} in {request:?}");
    }
}

#[test]
fn via_is_added_in_both_directions_if_configured() {
    let (request, response) = pass(
        |settings| settings.with("via", "\"weir-7\""),
        "Via: 1.0 a\r\n",
    );
    assert_eq!(request.all("via").join(", "), "1.0 a, 1.1 weir-7");
    assert_eq!(response.field("via"), Some("1.1 weir-7"));
    let (request, response) = pass(|settings| settings, "");
    assert!(!request.has("via") && !response.has("via"));
}

#[test]
fn a_request_id_goes_to_the_backend_and_back() {
    let (request, response) = pass(|settings| settings, "X-Request-Id: forged\r\n");
    let id = request.field("x-request-id").expect("on by default");
    assert!(!id.is_empty() && id != "forged");
    assert_eq!(response.field("x-request-id"), Some(id));
}

#[test]
fn request_id_of_a_trusted_proxy_is_the_same_everywhere() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream])
        .with("trusted_proxies", "\"127.0.0.1\"")
        .with("request", "{ set_header = \"X-Copy: {request_id}\" }")
        .access_log("json")
        .start();
    let ask = |fields: &str| {
        let request = format!("GET / HTTP/1.1\r\nHost: h\r\n{fields}\r\n");
        let response = proxy.client().ask(request);
        response.field("x-request-id").unwrap().to_owned()
    };
    let two = "X-Request-Id: a\r\nX-Request-Id: b\r\n";
    let ids = [
        "X-Request-Id: mine-1\r\n",
        "X-Request-Id: a \"b\"\r\n",
        two,
        "",
    ]
    .map(ask);
    assert_eq!(ids[0], "mine-1");
    assert!(ids[1..].iter().all(|own| own.len() == 16), "{ids:?}");
    let lines = proxy.wait_for_log_lines(ids.len());
    for ((id, request), line) in ids.iter().zip(upstream.requests()).zip(lines) {
        assert_eq!(request.all("x-request-id"), [id]);
        assert_eq!(request.field("x-copy"), Some(&**id));
        assert!(line.contains(&format!("\"request_id\":\"{id}\"")), "{line}");
    }
}

#[test]
fn request_ids_are_unique() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).workers("2").start();
    for _ in 0..10 {
        let mut client = proxy.client();
        for _ in 0..20 {
            client.get("/");
        }
    }
    let mut ids: Vec<_> = upstream
        .requests()
        .iter()
        .map(|request| request.field("x-request-id").unwrap().to_owned())
        .collect();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 200);
}

#[test]
fn request_ids_can_be_turned_off() {
    let (request, response) = pass(|settings| settings.with("request_id", "false"), "");
    assert!(!request.has("x-request-id") && !response.has("x-request-id"));
}
