//! Sites without listeners and certificates in their file.

use crate::support::port::Port;
use crate::support::settings::default_listeners_at;
use crate::support::{Client, Settings, Upstream};

#[test]
fn site_at_localhost_has_a_self_signed_certificate_and_no_redirect() {
    let upstream = Upstream::named("a");
    let ports = [Port::fresh(), Port::fresh()];
    let [http, https] = ports.each_ref().map(Port::address);
    let address = upstream.address();
    let site = format!(
        "[[site]]\nhosts = [\"localhost\", \"db.internal\"]\nbackends = \"{address}\"\n\
         [[site]]\nhosts = \"plain.internal\"\ncertificate = false\nbackends = \"{address}\"\n"
    );
    let proxy = Settings::new()
        .section(&default_listeners_at(&http, &https))
        .section(&site)
        .start();
    assert!(
        proxy
            .stderr()
            .contains("self-signed certificates serve db.internal, localhost")
    );
    let tls = "{ insecure_skip_verify = true, server_name = \"localhost\" }";
    let secure = Settings::http_to(&[&https]).group_with("tls", tls).start();
    let get = |host: &str| format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
    for (host, over_tls) in [
        ("localhost", 200),
        ("db.internal", 200),
        ("plain.internal", 404),
    ] {
        assert_eq!(Client::connect(http).ask(get(host)).status(), 200, "{host}");
        assert_eq!(secure.client().ask(get(host)).status(), over_tls, "{host}");
    }
}
