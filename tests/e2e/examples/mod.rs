//! The typical configurations in `config/`, as a running node serves them. Only addresses and paths
//! are replaced.

mod schema;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use weir_fixtures::certificates::{Ca, client};

use crate::support::port::Port;
use crate::support::settings::default_listeners_at;
use crate::support::{Client, Message, Proxy, Settings, Upstream, Wire, eventually};

/// Starts weir with a file in which these strings are replaced.
fn start(file: &str, replaced: &[(&str, String)]) -> Proxy {
    let mut text = file.to_owned();
    for (old, new) in replaced {
        assert!(text.contains(old), "{old}");
        text = text.replace(old, new);
    }
    Settings::new().section(&text).start()
}

#[test]
fn website_is_served_by_https_under_one_name() {
    let directory = tempfile::tempdir().unwrap();
    let ca = Ca::new();
    let issued = ca.issue(&["example.org", "www.example.org"]);
    std::fs::write(directory.path().join("site.pem"), &issued.certificate).unwrap();
    std::fs::write(directory.path().join("site.key"), &issued.key).unwrap();
    let site = Upstream::named("welcome");
    let ports = [Port::fresh(), Port::fresh()];
    let [http, https] = ports.each_ref().map(Port::address);
    let own = default_listeners_at(&http, &https)
        + &format!("[tls]\ncertificate_directory = {:?}\n", directory.path());
    let file = include_str!("../../../config/examples/website.toml");
    let backends = "\"10.0.0.1:8080\", \"10.0.0.2:8080\"";
    let _proxy = start(
        &(own + file),
        &[(backends, format!("\"{}\"", site.address()))],
    );
    let get = |host: &str| format!("GET /a?b HTTP/1.1\r\nHost: {host}\r\n\r\n");
    let response = Client::connect(http).ask(get("example.org"));
    let secure_url = format!("https://example.org:{}/a?b", https.port());
    assert_eq!(
        (response.status(), response.field("location")),
        (308, Some(&*secure_url))
    );
    let secure = |host: &str| -> Message {
        let wire = Wire::connect(https).over_tls(client(ca.clients(), host));
        Client::on(wire).ask(get(host))
    };
    let response = secure("example.org");
    assert_eq!(response.text(), "welcome");
    let lasting = response.field("strict-transport-security");
    assert_eq!(lasting, Some("max-age=31536000"));
    let response = secure("www.example.org");
    assert_eq!(
        (response.status(), response.field("location")),
        (301, Some("https://example.org/a?b"))
    );
}

/// Starts a server that speaks as much of PostgreSQL's protocol as a check needs, and sends its
/// number to other clients.
fn postgresql(number: usize, leader: &Arc<AtomicUsize>) -> Upstream {
    let leader = Arc::clone(leader);
    Upstream::scripted(move |mut connection| {
        while let Ok(bytes) = connection.read_some()
            && !bytes.is_empty()
        {
            let in_recovery = if leader.load(Ordering::Relaxed) == number {
                "f"
            } else {
                "t"
            };
            let reply = match bytes[0] {
                0 => "R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I".to_owned(),
                b'Q' => format!(
                    "D\0\0\0\x0b\0\x01\0\0\0\x01{in_recovery}C\0\0\0\x0dSELECT 1\0Z\0\0\0\x05I"
                ),
                _ => number.to_string(),
            };
            connection.try_send(reply);
        }
    })
}

#[test]
fn postgresql_sessions_follow_the_leader() {
    let leader = Arc::new(AtomicUsize::new(1));
    let servers = [1, 2, 3].map(|number| postgresql(number, &leader));
    let port = Port::fresh();
    let mut replaced = vec![("0.0.0.0:5432", port.address().to_string())];
    for (name, server) in ["10.0.0.1:5432", "10.0.0.2:5432", "10.0.0.3:5432"]
        .iter()
        .zip(&servers)
    {
        replaced.push((name, server.address().to_string()));
    }
    let proxy = start(
        include_str!("../../../config/examples/postgresql.toml"),
        &replaced,
    );
    let status = |server: &Upstream| {
        let shown = proxy
            .api()
            .get(&format!("/v1/backends/{}", server.address()));
        shown.expect(200)["items"][0]["status"]
            .as_str()
            .map(str::to_owned)
    };
    let is_alone = |number: usize| {
        let leads = |(at, server)| {
            status(server).as_deref() == Some(if at == number { "up" } else { "down" })
        };
        (1..).zip(&servers).all(leads)
    };
    eventually("only the first is up", || is_alone(1));
    let mut session = Wire::connect(port.address());
    assert_eq!(session.send("who").read_exactly(1), b"1");
    leader.store(3, Ordering::Relaxed);
    session.expect_closed();
    eventually("only the third is up", || is_alone(3));
    let mut session = Wire::connect(port.address());
    assert_eq!(session.send("who").read_exactly(1), b"3");
}

#[test]
fn kubernetes_clients_reach_only_servers_that_are_ready() {
    let directory = tempfile::tempdir().unwrap();
    let ca = Ca::new();
    let issued = ca.issue(&["127.0.0.1"]);
    let file = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let (certificate, key) = (
        file("api.pem", &issued.certificate),
        file("api.key", &issued.key),
    );
    let server = |name: &str, status: u16| {
        let section = format!("[[certificate]]\ncert_file = {certificate:?}\nkey_file = {key:?}\n");
        Settings::new()
            .section(&section)
            .listener("api", "http")
            .with("tls", "{}")
            .route(&format!(
                "path = \"/readyz\"\nreturn = {{ status = {status} }}"
            ))
            .route(&format!(
                "path_prefix = \"/\"\nreturn = {{ body = {name:?} }}"
            ))
            .start()
    };
    let servers = [server("1", 200), server("2", 500), server("3", 200)];
    let port = Port::fresh();
    let mut replaced = vec![
        ("0.0.0.0:6443", port.address().to_string()),
        ("/etc/weir/kubernetes-ca.crt", file("ca.pem", &ca.pem)),
    ];
    for (name, server) in ["10.0.0.1:6443", "10.0.0.2:6443", "10.0.0.3:6443"]
        .iter()
        .zip(&servers)
    {
        replaced.push((name, server.address().to_string()));
    }
    let proxy = start(
        include_str!("../../../config/examples/kube-apiserver.toml"),
        &replaced,
    );
    eventually("only ready servers are up", || {
        let metrics = proxy.metrics();
        servers.iter().zip([1.0, 0.0, 1.0]).all(|(server, up)| {
            let backend = server.address().to_string();
            metrics.sum("weir_backend_up", &[("backend", &backend)]) == Some(up)
        })
    });
    let ask = || {
        let wire = Wire::connect(port.address()).over_tls(client(ca.clients(), "127.0.0.1"));
        Client::on(wire).get("/version").text()
    };
    let responses: BTreeSet<String> = (0..6).map(|_| ask()).collect();
    assert_eq!(responses, BTreeSet::from(["1".to_owned(), "3".to_owned()]));
}

#[test]
fn canary_release_gets_its_share_of_the_clients_behind_a_cdn() {
    let (stable, next) = (Upstream::named("stable"), Upstream::named("next"));
    let port = Port::fresh();
    let proxy = start(
        include_str!("../../../config/examples/canary.toml"),
        &[
            ("0.0.0.0:8080", port.address().to_string()),
            ("198.51.100.0/24", "127.0.0.1".to_owned()),
            (
                "\"10.0.0.1:8080\", \"10.0.0.2:8080\"",
                format!("\"{}\"", stable.address()),
            ),
            ("10.0.0.1:8080", stable.address().to_string()),
            ("10.0.0.3:8080", next.address().to_string()),
        ],
    );
    let mut cdn = Client::connect(port.address());
    let mut ask = |number: usize, field: &str| {
        let address = format!("203.0.{}.{}", number / 250, number % 250);
        let head = "GET / HTTP/1.1\r\nHost: h\r\n";
        cdn.ask(format!("{head}CF-Connecting-IP: {address}\r\n{field}\r\n"))
            .text()
    };
    let chosen = |ask: &mut dyn FnMut(usize, &str) -> String| -> BTreeSet<usize> {
        (0..1000)
            .filter(|client| ask(*client, "") == "next")
            .collect()
    };
    let clients = chosen(&mut ask);
    assert!(
        (25..=80).contains(&clients.len()),
        "{} of 1000",
        clients.len()
    );
    assert_eq!(chosen(&mut ask), clients);
    let other = (0..).find(|client| !clients.contains(client)).unwrap();
    assert_eq!(ask(other, "X-Release: next\r\n"), "next");
    drop(next);
    eventually("the stable version serves everybody", || {
        ask(other, "X-Release: next\r\n") == "stable"
    });
    drop(proxy);
}
