//! TLS with backends: another weir, whose listener has TLS.

use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::sync::Arc;

use weir_fixtures::certificates::rustls;
use weir_fixtures::certificates::rustls::pki_types::PrivateKeyDer;
use weir_fixtures::certificates::rustls::pki_types::pem::PemObject as _;

use super::Certificates;
use crate::support::{Broken, Proxy, Settings, Upstream, eventually};

/// Starts a proxy whose only backend is `inner`, with these settings of TLS.
fn in_front_of(inner: &Proxy, tls: &str) -> Proxy {
    Settings::new()
        .listener("web", "http")
        .to("app")
        .group("app", &[])
        .backend(&format!("address = \"{}\"", inner.address()))
        .group_with("tls", tls)
        .group_with(
            "check",
            "{ kind = \"http\", interval = \"100ms\", timeout = \"10s\" }",
        )
        .start()
}

#[test]
fn only_backends_with_a_valid_certificate_get_requests() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["app.test"]);
    let inner = certificates.secure(Settings::http_to(&[&upstream])).start();
    let own = certificates.file("ca", &certificates.ca.pem);
    let other = certificates.file("other", &Certificates::of(&[]).ca.pem);
    for (tls, status) in [
        (
            format!("{{ ca_file = \"{own}\", server_name = \"app.test\" }}"),
            200,
        ),
        ("{ insecure_skip_verify = true }".to_owned(), 200),
        // The certificate has no name for the address.
        (format!("{{ ca_file = \"{own}\" }}"), 502),
        (
            format!("{{ ca_file = \"{other}\", server_name = \"app.test\" }}"),
            502,
        ),
    ] {
        let outer = in_front_of(&inner, &tls);
        let mut client = outer.client();
        for _ in 0..3 {
            let response = client.get("/");
            let is_rejected = status != 200 && [502, 503].contains(&response.status());
            assert!(
                response.status() == status || is_rejected,
                "{tls}: {response:?}"
            );
        }
        let up = if status == 200 { 1.0 } else { 0.0 };
        eventually("health checks agree", || {
            outer.metrics().sum("weir_backend_up", &[]) == Some(up)
        });
    }
}

#[test]
fn http2_is_negotiated_with_backends() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["app.test"]);
    for (alpn, status) in [("[\"h2\", \"http/1.1\"]", 200), ("[\"http/1.1\"]", 502)] {
        let inner = certificates.secure(Settings::http_to(&[&upstream]));
        let inner = inner.with("tls", &format!("{{ alpn = {alpn} }}")).start();
        let outer = Settings::http_to(&[&inner.address()])
            .group_with("protocol", "\"h2\"")
            .group_with("tls", "{ insecure_skip_verify = true }")
            .group_with("check", "false")
            .start();
        assert_eq!(outer.client().get("/").status(), status, "{alpn}");
    }
}

#[test]
fn connections_are_reused_and_requests_not_repeated() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["app.test"]);
    let inner = certificates.secure(Settings::http_to(&[&upstream])).start();
    let outer = Settings::new()
        .listener("web", "http")
        .to("app")
        .group("app", &[])
        .backend(&format!("address = \"{}\"", inner.address()))
        .group_with("tls", "{ insecure_skip_verify = true }")
        .start();
    let mut client = outer.client();
    let body = vec![b'x'; 100_000];
    for _ in 0..20 {
        assert_eq!(client.post("/", &body).text(), "a");
    }
    assert_eq!(upstream.request_count(), 20);
    assert!(
        upstream
            .requests()
            .iter()
            .all(|request| request.body == body)
    );
    let connections = inner.metrics().sum("weir_listener_accepts_total", &[]);
    assert_eq!(connections, Some(1.0));
}

/// Starts a backend whose responses end with the connection, but without close_notify.
fn abrupt(certificates: &Certificates) -> Upstream {
    let issued = certificates.ca.issue(&["app.test"]);
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
    let provider = Arc::clone(certificates.ca.clients().crypto_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.der()], key);
    let config = Arc::new(config.unwrap());
    Upstream::scripted(move |connection| {
        let session = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
        let mut tls = rustls::StreamOwned::new(session, connection.into_wire().writer());
        let mut request = [0; 1000];
        if tls.read(&mut request).is_ok_and(|count| count > 0) {
            let response = "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nwhole";
            tls.write_all(response.as_bytes()).unwrap();
        }
        let _ = tls.sock.shutdown(Shutdown::Both);
    })
}

#[test]
fn response_without_close_notify_is_accepted_on_request_and_ejects_nobody() {
    let certificates = Certificates::of(&[]);
    let upstream = abrupt(&certificates);
    for accepts in [true, false] {
        let proxy = Settings::http_to(&[&upstream])
            .group_with("tls", "{ insecure_skip_verify = true }")
            .group_with("legacy_responses", &accepts.to_string())
            .group_with("check", "false")
            .start();
        for _ in 0..10 {
            let mut client = proxy.client();
            client.send("GET / HTTP/1.1\r\nHost: h\r\n\r\n");
            let response = client.try_response();
            let text = response.map(|response| (response.status(), response.text()));
            if accepts {
                assert_eq!(text, Ok((200, "whole".to_owned())))
            } else {
                assert_eq!(text, Err(Broken::Truncated(5)))
            }
        }
        let why = "response rejected: no-close-notify; legacy_responses = true in its group";
        eventually(why, || accepts || proxy.stderr().contains(why));
    }
    let relay = Settings::tcp_to(&[&upstream]).group_with("tls", "{ insecure_skip_verify = true }");
    let (bytes, end) = relay.start().connect().send("x").read_to_end();
    assert_eq!((bytes.ends_with(b"whole"), end), (true, Ok(())));
}
