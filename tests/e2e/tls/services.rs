//! The services that weir itself asks over TLS: logins, issuers of tokens and trace collectors.

use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use serde_json::json;
use weir_fixtures::tokens::TokenKey;

use super::Certificates;
use crate::support::{Message, Proxy, ServerResponse, Settings, Upstream, eventually};

#[test]
fn login_service_and_collector_need_a_trusted_certificate() {
    let app = Upstream::named("app");
    let service = Upstream::named("service");
    let certificates = Certificates::of(&["localhost"]);
    let front = certificates.secure(Settings::http_to(&[&service])).start();
    let url = format!("https://localhost:{}", front.address().port());
    let own = certificates.file("ca", &certificates.ca.pem);
    let other = certificates.file("other", &Certificates::of(&[]).ca.pem);
    let route = |path: &str, ca: &str| {
        format!("path = '{path}'\nforward_auth = {{ url = '{url}/verify', ca_file = '{ca}' }}")
    };
    let proxy = Settings::http_to(&[&app])
        .route(&route("/own", &own))
        .route(&route("/other", &other))
        .section(&format!(
            "[tracing]\notlp = '{url}/traces'\nca_file = '{own}'\nsample = 1"
        ))
        .start();
    assert_eq!(proxy.client().get("/own").status(), 200);
    assert_eq!(proxy.client().get("/other").status(), 503);
    eventually("the collector gets spans", || {
        service
            .requests()
            .iter()
            .any(|request| request.target() == "/traces")
    });
}

#[test]
fn keys_of_an_issuer_are_discovered_rotated_and_kept_across_an_upgrade() {
    // The issuer is down while this is 0.
    let key = Arc::new(AtomicU8::new(1));
    let published = Arc::clone(&key);
    let provider = Upstream::http(move |request| {
        let issuer = format!("https://{}", request.field("host").unwrap());
        let metadata = json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")});
        match (published.load(Relaxed), request.target()) {
            (0, _) => ServerResponse::new(404, "", b""),
            (key, "/keys") => ServerResponse::text(TokenKey(key).key_set()),
            _ => ServerResponse::text(metadata.to_string()),
        }
    });
    let certificates = Certificates::of(&["localhost"]);
    let front = certificates.secure(Settings::http_to(&[&provider])).start();
    let issuer = format!("https://localhost:{}", front.address().port());
    let ca = certificates.file("ca", &certificates.ca.pem);
    let app = Upstream::http(|request| ServerResponse::text(request.field("x-user").unwrap()));
    let mut proxy = Settings::http_to(&[&app])
        .route(&format!(
            "path = '/'\njwt.issuer = '{issuer}'\njwt.audience = 'shop'\njwt.ca_file = '{ca}'\n\
             jwt.set_header = 'X-User: /sub'"
        ))
        .access_log("json")
        .start();
    let bearer = |key| {
        format!(
            "Authorization: Bearer {}",
            TokenKey(key).token(json!({"iss": issuer}))
        )
    };

    assert_eq!(ask(&proxy, &bearer(1)).text(), "alice");
    key.store(2, Relaxed);
    assert_eq!(ask(&proxy, &bearer(2)).text(), "alice");
    let withdrawn = ask(&proxy, &bearer(1));
    assert_eq!(
        (withdrawn.status(), withdrawn.field("www-authenticate")),
        (401, Some("Bearer error=\"invalid_token\""))
    );
    assert_eq!((provider.request_count(), app.request_count()), (6, 2));
    let explained = proxy
        .ctl()
        .weir(&["explain", "http://h/", "-H", &bearer(3)])
        .out;
    assert!(
        explained.contains("signed by an unknown key"),
        "{explained}"
    );
    let logs = proxy.wait_for_log_lines(3).concat() + &proxy.stderr();
    assert!(!logs.contains("eyJ"), "{logs}");

    key.store(0, Relaxed);
    proxy.upgrade();
    assert_eq!(ask(&proxy, &bearer(2)).text(), "alice");
    eventually("the status has the failure", || {
        let status = proxy.ctl().run("status");
        status.contains("status 404; those from") && status.contains("jwt keys fetched")
    });
    proxy.wait_for_metric("weir_jwt_keys", &[], 1.0);
}

fn ask(proxy: &Proxy, field: &str) -> Message {
    proxy.client().ask(format!(
        "GET / HTTP/1.1\r\nHost: h\r\nX-User: root\r\n{field}\r\n\r\n"
    ))
}
