//! Sites with TLS settings of their own, chosen by the name in the handshake.

use std::fs;

use weir_fixtures::certificates::rustls::client::Resumption;
use weir_fixtures::certificates::rustls::version::TLS12;
use weir_fixtures::certificates::{Issued, client};

use super::Certificates;
use crate::support::{Client, Proxy, Settings, Upstream, Wire, eventually};

/// Connects a client that asks for a name; `None` if its handshake is rejected.
fn connect(
    certificates: &Certificates,
    proxy: &Proxy,
    name: &str,
    issued: Option<&Issued>,
) -> Option<Client> {
    let ca = &certificates.ca;
    let config = issued.map_or_else(|| ca.clients(), |it| ca.clients_with(it));
    let mut client = Client::on(Wire::connect(proxy.address()).over_tls(client(config, name)));
    let is_served = client.try_send(request(name)) && client.try_response().is_ok();
    is_served.then_some(client)
}

fn request(host: &str) -> String {
    format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n")
}

#[test]
fn api_with_client_certificates_is_served_beside_public_hosts() {
    let (public, api) = (Upstream::named("public"), Upstream::named("api"));
    let certificates = Certificates::of(&["a.test", "b.test", "api.test"]);
    let ca = certificates.file("ca", &certificates.ca.pem);
    let site = format!(
        "[[site]]\nhosts = \"api.test\"\ngroup = \"api\"\ntls.client_auth.ca_file = \"{ca}\""
    );
    let settings = Settings::http_to(&[&public]).group("api", &[&api]);
    let proxy = certificates.secure(settings.section(&site)).start();
    let issued = certificates.ca.issue(&["client"]);
    assert!(connect(&certificates, &proxy, "api.test", None).is_none());
    let mut known = connect(&certificates, &proxy, "api.test", Some(&issued)).expect("a client");
    assert_eq!(known.ask(request("api.test")).text(), "api");
    let sent = api.requests()[0].field("client-cert").map(str::to_owned);
    assert_eq!(sent, Some(format!(":{}:", issued.base64())));

    // A browser may use one connection for all names of a certificate.
    let mut browser = connect(&certificates, &proxy, "a.test", None).expect("a client");
    assert_eq!(browser.ask(request("b.test")).text(), "public");
    assert_eq!(browser.ask(request("api.test")).status(), 421);
    assert_eq!(browser.ask(request("a.test")).text(), "public");
    assert_eq!(known.ask(request("a.test")).status(), 421);
    assert_eq!(api.request_count(), 2);
}

#[test]
fn one_name_is_passed_through_beside_a_site_that_is_terminated() {
    let (outer, inner) = (Upstream::named("outer"), Upstream::named("inner"));
    let (own, other) = (Certificates::of(&["a.test"]), Certificates::of(&["b.test"]));
    let settings = Settings::http_to(&[&inner])
        .with("proxy_protocol_from", "\"127.0.0.1\"")
        .access_log("json");
    let behind = other.secure(settings).start();
    let site = "[[site]]\nhosts = \"b.test\"\ngroup = \"behind\"\ntls = \"passthrough\"";
    let settings = Settings::http_to(&[&outer])
        .group("behind", &[&behind.address()])
        .group_with("proxy_protocol", "\"v2\"")
        .access_log("json");
    let proxy = own.secure(settings.section(site)).start();

    let mut decrypted = own.client(&proxy, "a.test");
    assert_eq!(decrypted.get("/").text(), "outer");
    // The client accepts only certificates of the CA behind.
    let mut passed = other.client(&proxy, "b.test");
    assert_eq!(passed.get("/").text(), "inner");
    let address = passed.into_wire().stream().local_addr().unwrap();
    let line = behind.wait_for_log_lines(1).remove(0);
    assert!(
        line.contains(&format!("\"client\":\"{address}\"")),
        "{line}"
    );
    let lines = proxy.wait_for_log_lines(2).join("\n");
    assert!(lines.contains("\"host\":\"b.test\""), "{lines}");
    drop(decrypted);
    let labels = [("listener", "web")];
    proxy.wait_for_metric("weir_listener_connections", &labels, 0.0);
}

#[test]
fn resumed_session_keeps_the_settings_of_its_site() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test", "new.test"]);
    let site = "[[site]]\nhosts = \"new.test\"\ngroup = \"app\"\ntls.min_version = \"1.3\"";
    let settings = Settings::http_to(&[&upstream]).section(site);
    let proxy = certificates.secure(settings).start();
    let mut config = certificates.ca.clients();
    config.resumption = Resumption::in_memory_sessions(8);
    for is_resumed in [false, true] {
        let wire = Wire::connect(proxy.address()).over_tls(client(config.clone(), "new.test"));
        let mut client = Client::on(wire);
        assert_eq!(client.ask(request("new.test")).status(), 200);
        assert_eq!(client.ask(request("a.test")).status(), 421);
        assert_eq!(client.is_resumed(), is_resumed);
    }
    let old = certificates.ca.clients_of(&[&TLS12]);
    for (name, is_served) in [("a.test", true), ("new.test", false)] {
        let wire = Wire::connect(proxy.address()).over_tls(client(old.clone(), name));
        let mut client = Client::on(wire);
        let has_response = client.try_send(request(name)) && client.try_response().is_ok();
        assert_eq!(has_response, is_served, "{name}");
    }
}

#[test]
fn forty_sites_in_files_share_a_wildcard_certificate() {
    let upstream = Upstream::named("one");
    let certificates = Certificates::of(&["*.customers.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let sites = proxy.directory().join("sites");
    fs::create_dir(&sites).unwrap();
    let backends: Vec<Upstream> = (0..40).map(|_| Upstream::named("own")).collect();
    for (number, backend) in backends.iter().enumerate() {
        let text = format!(
            "[[site]]\nhosts = \"c{number}.customers.test\"\nbackends = [\"{}\"]\n",
            backend.address()
        );
        fs::write(sites.join(format!("c{number}.toml")), text).unwrap();
    }
    proxy.reload_text(&format!("include = \"sites/*.toml\"\n{}", proxy.text()));
    eventually("the sites are served", || proxy.epoch() == Some(2));
    for (number, backend) in backends.iter().enumerate() {
        let host = format!("c{number}.customers.test");
        let mut client = certificates.client(&proxy, &host);
        assert_eq!(client.ask(request(&host)).text(), "own");
        assert_eq!(backend.request_count(), 1);
    }
    // Nothing is ordered for them.
    assert!(!proxy.stderr().contains("acme"), "{}", proxy.stderr());
}
