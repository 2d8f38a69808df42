//! Clients behind proxies: each is one client to logs, hashes and shard rules.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::Value;

use crate::support::{Settings, Upstream, Wire};

const CLIENTS: u16 = 1000;

fn address_of(number: u16) -> Ipv4Addr {
    let [high, low] = number.to_be_bytes();
    Ipv4Addr::new(127, 7, high, low)
}

/// Sends a request with a forged address from `client` and returns the name of its backend.
fn ask(client: Ipv4Addr, proxy: SocketAddr, target: &str) -> String {
    let mut wire = Wire::connect_from(client, proxy);
    wire.send(format!(
        "GET {target} HTTP/1.1\r\nHost: test\r\nX-Forwarded-For: 192.0.2.1\r\n\
         Forwarded: for=192.0.2.1\r\nConnection: close\r\n\r\n"
    ));
    wire.read_response("GET").unwrap().text()
}

#[test]
fn thousand_clients_behind_two_proxies_are_told_apart() {
    let upstreams = ["a", "b", "c"].map(Upstream::named);
    let mut settings = Settings::new()
        .access_log("json")
        .listener("inner", "http")
        .to("hashed")
        .with("trusted_proxies", "\"127.0.0.1\"")
        .route("path = \"/shard\"\nshard = \"by-client\"")
        .shard(
            "name = \"by-client\"\nkey = { client_address = true }\n\
             hash = { groups = [{ group = \"one\" }, { group = \"two\" }, { group = \"three\" }] }",
        );
    let inner = settings.listeners[0].port.clone();
    settings = settings
        .listener("middle", "http")
        .to("to-inner")
        .with("trusted_proxies", "\"127.0.0.1\"");
    let middle = settings.listeners[1].port.clone();
    settings = settings
        .listener("outer", "http")
        .to("to-middle")
        .group("to-middle", &[&middle])
        .group("to-inner", &[&inner])
        .group("hashed", &[])
        .group_with("policy", "\"maglev\"");
    for upstream in &upstreams {
        settings = settings.member(upstream, "");
    }
    for (name, upstream) in ["one", "two", "three"].iter().zip(&upstreams) {
        settings = settings.group(name, &[upstream]);
    }
    let proxy = settings.start();
    let (outer, inner) = (proxy.address_of("outer"), proxy.address_of("inner"));
    let mut used = BTreeSet::new();
    for number in 0..CLIENTS {
        let client = address_of(number);
        let target = if number % 2 == 0 { "/" } else { "/shard" };
        let backend = ask(client, outer, target);
        // A client that connects without the proxies gets the same backend.
        if number % 20 < 2 {
            assert_eq!(ask(client, inner, target), backend, "{client} {target}");
        }
        used.insert((target, backend));
    }
    assert_eq!(used.len(), 6, "{used:?}");
    let direct = usize::from(CLIENTS / 10);
    let lines = proxy.wait_for_log_lines(3 * usize::from(CLIENTS) + direct);
    let lines = lines
        .iter()
        .map(|line| -> Value { serde_json::from_str(line).unwrap() });
    let clients = lines
        .filter(|line| line["listener"] == "inner")
        .map(|line| {
            let client: SocketAddr = line["client"].as_str().unwrap().parse().unwrap();
            client.ip()
        });
    let clients: BTreeSet<_> = clients.collect();
    let expected: BTreeSet<_> = (0..CLIENTS)
        .map(|number| address_of(number).into())
        .collect();
    assert_eq!(clients, expected);
}

#[test]
fn proxy_header_names_the_client_to_a_tcp_backend_that_wants_one() {
    let upstream = Upstream::scripted(|connection| {
        let mut wire = connection.into_wire();
        let (bytes, _) = wire.read_until_quiet(Duration::from_millis(200));
        wire.send(bytes);
    });
    let inner = Settings::tcp_to(&[&upstream])
        .with("proxy_protocol_from", "\"127.0.0.1\"")
        .group_with("proxy_protocol", "\"v1\"")
        .start();
    let outer = Settings::tcp_to(&[&inner.address()])
        .group_with("proxy_protocol", "\"v2\"")
        .start();
    let mut wire = Wire::connect_from(address_of(1), outer.address());
    let from = wire.stream().local_addr().unwrap().port();
    let (ip, to) = (outer.address().ip(), outer.address().port());
    let expected = format!("PROXY TCP4 127.7.0.1 {ip} {from} {to}\r\nhello");
    wire.send("hello");
    let received = wire.read_exactly(expected.len());
    assert_eq!(String::from_utf8_lossy(&received), expected);
}
