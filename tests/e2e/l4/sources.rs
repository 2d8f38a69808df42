//! Source addresses of connections to backends.

use crate::support::{Settings, Upstream, tool};

/// Starts a backend that responds with the source address, over HTTP or plain TCP.
fn reporting_source(is_http: bool) -> Upstream {
    Upstream::scripted(move |mut connection| {
        let from = connection.stream().peer_addr().unwrap().ip().to_string();
        if !is_http {
            connection.send(format!("{from}\n"));
            let _ = connection.read_to_end();
            return;
        }
        while connection.try_request().is_ok() {
            let length = from.len();
            connection.send(format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{from}"
            ));
        }
    })
}

#[test]
fn relayed_connections_use_the_source_addresses_in_turn() {
    let upstream = reporting_source(false);
    let settings = Settings::tcp_to(&[&upstream]);
    let proxy = settings
        .group_with("source", "[\"127.0.0.2\", \"127.0.1.0/30\"]")
        .start();
    let mut seen = Vec::new();
    for _ in 0..6 {
        let mut client = proxy.connect();
        let line = client.read_exactly(10);
        seen.push(String::from_utf8(line).unwrap());
    }
    let expected = ["127.0.0.2\n", "127.0.1.1\n", "127.0.1.2\n"];
    let start = expected.iter().position(|it| *it == seen[0]).unwrap();
    for (index, from) in seen.iter().enumerate() {
        assert_eq!(from, expected[(start + index) % 3], "{seen:?}");
    }
}

#[test]
fn source_address_that_the_machine_lacks_is_skipped() {
    let upstream = reporting_source(true);
    let settings = Settings::http_to(&[&upstream]);
    // 192.0.2.1 is reserved for documentation, so no machine has it.
    let proxy = settings
        .group_with("source", "[\"127.0.0.9\", \"192.0.2.1\"]")
        .start();
    for _ in 0..4 {
        assert_eq!(proxy.client().get("/").text(), "127.0.0.9");
    }
}

#[test]
fn source_address_of_another_family_is_ignored() {
    let upstream = reporting_source(true);
    let settings = Settings::http_to(&[&upstream]);
    let proxy = settings.group_with("source", "[\"fd00::1\"]").start();
    assert_eq!(proxy.client().get("/").text(), "127.0.0.1");
}

#[test]
fn request_without_a_usable_source_gets_503_and_ejects_no_backend() {
    let upstream = reporting_source(true);
    let settings = Settings::http_to(&[&upstream]);
    let proxy = settings.group_with("source", "[\"192.0.2.1\"]").start();
    for _ in 0..10 {
        let response = proxy.client().get("/");
        assert_eq!(response.status(), 503);
        assert!(response.text().contains("overload"), "{response:?}");
    }
    let up = [("status", "up")];
    assert_eq!(proxy.metrics().count("weir_group_backends", &up), 1.0);
}

#[test]
#[ignore = "needs root"]
fn next_source_address_is_used_once_one_runs_out_of_ports() {
    tool::needs("root");
    // A network namespace with only ten ports.
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/l4/few_ports.py");
    let enter = "ip link set lo up && exec python3 \"$@\"";
    let said = tool::run(
        "unshare",
        &[
            "-n",
            "sh",
            "-c",
            enter,
            "sh",
            script,
            env!("CARGO_BIN_EXE_weir"),
        ],
    );
    assert_eq!(said.trim(), "20 served from 2 addresses, 5 refused");
}
