//! Certificates of clients.

use serde_json::json;
use weir_config::CertificateField;
use weir_fixtures::certificates::rustls::client::Resumption;
use weir_fixtures::certificates::{CertificateParams, DnType, Issued, client, key};
use weir_tls::ClientCertificate;

use super::Certificates;
use crate::support::{Broken, Client, Proxy, Settings, Upstream, Wire, eventually, websocket};

fn ask(certificates: &Certificates, proxy: &Proxy, issued: Option<&Issued>) -> Option<u16> {
    let config = match issued {
        Some(issued) => certificates.ca.clients_with(issued),
        None => certificates.ca.clients(),
    };
    let wire = Wire::connect(proxy.address()).over_tls(client(config, "a.test"));
    let mut client = Client::on(wire);
    if !client.try_send("GET / HTTP/1.1\r\nHost: a.test\r\nClient-Cert: :Zm9yZ2Vk:\r\n\r\n") {
        return None;
    }
    client.try_response().ok().map(|response| response.status())
}

#[test]
fn only_clients_with_a_valid_certificate_are_served() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let issuer = &certificates.ca;
    let revoked = |params: &mut CertificateParams| {
        params.serial_number = Some(7_u64.into());
    };
    let good = issuer.issue(&["client"]);
    let revoked = issuer.issue_for(&["other"], &key(), revoked);
    let stranger = Certificates::of(&[]).ca.issue(&["client"]);
    let ca = certificates.file("ca", &issuer.pem);
    let crl = certificates.file("crl", &issuer.revoke(&[&[7]]));
    for (mode, without) in [("required", None), ("optional", Some(200))] {
        let auth = format!(
            "{{ client_auth = {{ mode = \"{mode}\", ca_file = \"{ca}\", crl_file = \"{crl}\" }} }}"
        );
        let settings = certificates.secure(Settings::http_to(&[&upstream]));
        let proxy = settings.with("tls", &auth).start();
        assert_eq!(ask(&certificates, &proxy, Some(&good)), Some(200));
        assert_eq!(ask(&certificates, &proxy, Some(&revoked)), None);
        assert_eq!(ask(&certificates, &proxy, Some(&stranger)), None);
        assert_eq!(ask(&certificates, &proxy, None), without);
    }
    let sent: Vec<_> = upstream
        .requests()
        .iter()
        .map(|request| request.field("client-cert").map(str::to_owned))
        .collect();
    let expected = Some(format!(":{}:", good.base64()));
    assert_eq!(
        sent,
        [expected.clone(), expected, None],
        "never what a client claims"
    );
}

#[test]
fn certificate_decides_the_route_and_the_shard_and_is_logged() {
    let upstreams = [
        Upstream::named("a"),
        Upstream::named("b"),
        Upstream::named("c"),
    ];
    let certificates = Certificates::of(&["a.test"]);
    let issuer = &certificates.ca;
    let named = |name: &'static str| {
        issuer.issue_for(&["client"], &key(), |params: &mut CertificateParams| {
            params.distinguished_name.push(DnType::CommonName, name);
        })
    };
    let ca = certificates.file("ca", &issuer.pem);
    let auth = format!("{{ client_auth = {{ mode = \"optional\", ca_file = \"{ca}\" }} }}");
    let rule = "name = \"s\"\nkey = { client_certificate = \"subject\" }\nmissing = { group = \
                \"c\" }\nmap = [{ key = \"CN=two\", group = \"b\" }]\ndefault = \"c\"";
    let settings = Settings::new()
        .listener("web", "http")
        .with("shard", "\"s\"")
        .route(
            "client_certificate = { value = \"CN=one\" }\ngroup = \"a\"\nrequest = { set_header = \
             \"X-Client: {client_subject} {client_fingerprint}\" }",
        )
        .shard(rule)
        .group("a", &[&upstreams[0]])
        .group("b", &[&upstreams[1]])
        .group("c", &[&upstreams[2]]);
    let settings = certificates.secure(settings).with("tls", &auth);
    let proxy = settings.access_log("json").start();
    let (one, two, three) = (named("one"), named("two"), named("three"));
    for (issued, expected) in [
        (Some(&one), "a"),
        (Some(&two), "b"),
        (Some(&three), "c"),
        (None, "c"),
    ] {
        let config = match issued {
            Some(issued) => issuer.clients_with(issued),
            None => issuer.clients(),
        };
        let wire = Wire::connect(proxy.address()).over_tls(client(config, "a.test"));
        assert_eq!(Client::on(wire).get("/").text(), expected);
    }
    for (subject, group) in [("CN=one", "a"), ("CN=two", "b")] {
        let explained = proxy.api().post("/v1/explain", json!({"subject": subject}));
        assert_eq!(explained.expect(200)["group"], group);
    }
    let fingerprint = ClientCertificate::new(&one.der());
    let fingerprint = fingerprint.field(CertificateField::Fingerprint);
    let sent = upstreams[0].requests()[0]
        .field("x-client")
        .map(str::to_owned);
    assert_eq!(sent, Some(format!("CN=one {fingerprint}")));
    let lines = proxy.wait_for_log_lines(4).join("\n");
    assert!(
        lines.contains("\"client_subject\":\"CN=two\"") && lines.contains(fingerprint),
        "{lines}"
    );
}

#[test]
fn clients_are_rejected_when_the_revocation_list_has_expired() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let issuer = &certificates.ca;
    let good = issuer.issue(&["client"]);
    let ca = certificates.file("ca", &issuer.pem);
    let crl = certificates.file("crl", &issuer.revoke_until(2021, &[]));
    let auth = format!("{{ client_auth = {{ ca_file = \"{ca}\", crl_file = \"{crl}\" }} }}");
    let settings = certificates.secure(Settings::http_to(&[&upstream]));
    let proxy = settings.with("tls", &auth).start();
    assert_eq!(ask(&certificates, &proxy, Some(&good)), None);
    eventually("the reason is logged", || {
        proxy.stderr().contains("revocation list") && proxy.stderr().contains("has expired")
    });
    certificates.file("crl", &issuer.revoke(&[]));
    eventually("clients are accepted with a new list", || {
        ask(&certificates, &proxy, Some(&good)) == Some(200)
    });
}

#[test]
fn session_begun_without_a_certificate_is_rejected_where_one_is_required() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let ca = certificates.file("ca", &certificates.ca.pem);
    let auth = format!("{{ client_auth = {{ ca_file = \"{ca}\" }} }}");
    let proxy = certificates
        .secure(Settings::http_to(&[&upstream]))
        .listener("strict", "http")
        .to("app")
        .with("tls", &auth)
        .start();
    let mut config = certificates.ca.clients();
    config.resumption = Resumption::in_memory_sessions(8);
    let connect = |listener: &str| {
        let wire = Wire::connect(proxy.address_of(listener));
        Client::on(wire.over_tls(client(config.clone(), "a.test")))
    };
    for is_resumed in [false, true] {
        let mut client = connect("web");
        assert_eq!(client.get("/").text(), "a");
        assert_eq!(client.is_resumed(), is_resumed);
    }
    let mut client = connect("strict");
    let is_sent = client.try_send("GET / HTTP/1.1\r\nHost: a.test\r\n\r\n");
    assert!(!is_sent || client.try_response().is_err());
    assert_eq!(upstream.request_count(), 2);
}

#[test]
fn routes_distinguish_clients_by_certificate_and_server_name() {
    let (robots, site) = (Upstream::named("robots"), Upstream::named("site"));
    let certificates = Certificates::of(&["a.test", "b.test"]);
    let ca = certificates.file("ca", &certificates.ca.pem);
    let auth = format!(
        "{{ client_auth = {{ mode = \"optional\", ca_file = \"{ca}\", forward = false }} }}"
    );
    let proxy = certificates
        .secure(Settings::http_to(&[&site]))
        .group("robots", &[&robots])
        .route("client_certificate = [{ prefix = \"CN=\" }]\ngroup = \"robots\"")
        .route("sni = \"b.test\"\nreturn = { status = 204 }")
        .with("tls", &auth)
        .start();
    let robot = certificates.ca.issue(&["client"]);
    let with = certificates.ca.clients_with(&robot);
    let without = || certificates.ca.clients();
    for (config, name, expected) in [
        (with, "b.test", "robots"),
        (without(), "a.test", "site"),
        (without(), "b.test", ""),
    ] {
        let wire = Wire::connect(proxy.address()).over_tls(client(config, name));
        assert_eq!(Client::on(wire).get("/").text(), expected);
    }
}

#[test]
fn changed_verification_applies_to_open_connections() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let issuer = &certificates.ca;
    let ca = certificates.file("ca", &issuer.pem);
    let crl = certificates.file("crl", &issuer.revoke(&[]));
    let plain = certificates.secure(Settings::http_to(&[&upstream]));
    let auth = format!("{{ client_auth = {{ ca_file = \"{ca}\", crl_file = \"{crl}\" }} }}");
    let strict = plain.clone().with("tls", &auth);
    let mut proxy = plain.start();
    let mut unknown = certificates.client(&proxy, "a.test");
    assert_eq!(unknown.get("/").status(), 200);
    proxy.reload(strict);
    let rejected = unknown.get("/");
    assert_eq!(
        (rejected.status(), rejected.field("connection")),
        (421, Some("close"))
    );

    let issued = issuer.issue(&["client"]);
    let wire = Wire::connect(proxy.address());
    let mut known = Client::on(wire.over_tls(client(issuer.clients_with(&issued), "a.test")));
    assert_eq!(known.get("/").field("connection"), None);
    certificates.file("crl", &issuer.revoke(&[&[7]]));
    eventually("the connection ends after a response", || {
        let response = known.get("/");
        assert_eq!(response.status(), 200);
        response.field("connection") == Some("close")
    });
}

#[test]
fn open_tunnels_end_when_their_client_is_revoked() {
    let upstream = Upstream::scripted(|mut connection| {
        websocket::accept(&mut connection);
        while let Ok(bytes) = connection.read_some() {
            if bytes.is_empty() || !connection.try_send(&bytes) {
                return;
            }
        }
    });
    let certificates = Certificates::of(&["a.test"]);
    let issuer = &certificates.ca;
    let ca = certificates.file("ca", &issuer.pem);
    let good = issuer.issue(&["client"]);
    let revoked = issuer.issue_for(&["other"], &key(), |params| {
        params.serial_number = Some(7_u64.into());
    });
    for settings in [
        Settings::http_to(&[&upstream]),
        Settings::tcp_to(&[&upstream]),
    ] {
        let crl = certificates.file("crl", &issuer.revoke(&[]));
        let auth = format!("{{ client_auth = {{ ca_file = \"{ca}\", crl_file = \"{crl}\" }} }}");
        let proxy = certificates.secure(settings).with("tls", &auth).start();
        let open = |issued: &Issued| {
            let peer = client(issuer.clients_with(issued), "a.test");
            let mut client = Client::on(Wire::connect(proxy.address()).over_tls(peer));
            let response = client.ask(websocket::handshake("/", "dGhlIHNhbXBsZSBub25jZQ=="));
            assert_eq!(response.status(), 101);
            client
        };
        let (mut kept, mut ended) = (open(&good), open(&revoked));
        certificates.file("crl", &issuer.revoke(&[&[7]]));
        assert_eq!(ended.read_to_end(), (Vec::new(), Err(Broken::Reset)));
        kept.send("still here");
        assert_eq!(kept.read_exactly(10), b"still here");
    }
}

/// Returns a backend that sends back whatever it receives.
fn echoing() -> Upstream {
    Upstream::scripted(|mut connection| {
        while let Ok(bytes) = connection.read_some() {
            if bytes.is_empty() || !connection.try_send(&bytes) {
                return;
            }
        }
    })
}

#[test]
fn tunnels_from_before_an_upgrade_end_when_a_client_is_revoked() {
    let upstream = echoing();
    let certificates = Certificates::of(&["a.test"]);
    let issuer = &certificates.ca;
    let ca = certificates.file("ca", &issuer.pem);
    let crl = certificates.file("crl", &issuer.revoke(&[]));
    let auth = format!("{{ client_auth = {{ ca_file = \"{ca}\", crl_file = \"{crl}\" }} }}");
    let settings = Settings::tcp_to(&[&upstream]).drain_timeout("1s");
    let settings = settings.section("[upgrade]\nsocket = \"DIRECTORY/up.sock\"");
    let mut proxy = certificates.secure(settings).with("tls", &auth).start();
    let peer = client(issuer.clients_with(&issuer.issue(&["client"])), "a.test");
    let mut tunnel = Client::on(Wire::connect(proxy.address()).over_tls(peer));
    let mut echoes = |byte: &str| {
        tunnel.send(byte);
        tunnel.read_exactly(1) == byte.as_bytes()
    };
    assert!(echoes("a"));
    let mut old = proxy.take_over();
    assert!(echoes("b"));
    certificates.file("crl", &issuer.revoke(&[&[7]]));
    eventually("the old process has ended", || {
        old.try_wait().unwrap().is_some()
    });
}

#[test]
fn tunnels_end_after_an_upgrade_that_brings_stricter_client_auth() {
    let upstream = echoing();
    let certificates = Certificates::of(&["a.test"]);
    let issuer = &certificates.ca;
    let settings = Settings::tcp_to(&[&upstream]).drain_timeout("1s");
    let settings = settings.section("[upgrade]\nsocket = \"DIRECTORY/up.sock\"");
    let settings = certificates.secure(settings);
    let mut proxy = settings.clone().start();
    let mut tunnel = certificates.client(&proxy, "a.test");
    let mut echoes = |byte: &str| {
        tunnel.send(byte);
        tunnel.read_exactly(1) == byte.as_bytes()
    };
    assert!(echoes("a"));
    let mut unchanged = proxy.take_over();
    assert!(echoes("b"));
    let ca = certificates.file("ca", &issuer.pem);
    proxy.rewrite(settings.with(
        "tls",
        &format!("{{ client_auth = {{ ca_file = \"{ca}\" }} }}"),
    ));
    assert!(unchanged.try_wait().unwrap().is_none());
    let mut outdated = proxy.take_over();
    eventually("the old processes have ended", || {
        let mut old = [&mut unchanged, &mut outdated].into_iter();
        old.all(|old| old.try_wait().unwrap().is_some())
    });
}
