//! Connections assigned to backends by client address.

use std::net::{Ipv4Addr, SocketAddr};

use crate::support::{Settings, Upstream, Wire};

/// Sends a request from this address and returns the name of the backend.
fn ask_from(source: Ipv4Addr, proxy: SocketAddr) -> String {
    let mut wire = Wire::connect_from(source, proxy);
    wire.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    wire.read_response("GET").unwrap().text()
}

#[test]
fn client_address_keeps_its_backend_by_hashing_or_stickiness() {
    let upstreams = ["a", "b", "c"].map(Upstream::named);
    for (key, value) in [
        ("policy", "\"rendezvous\""),
        ("policy", "\"maglev\""),
        ("sticky", "{ source = true }"),
    ] {
        let mut settings = Settings::tcp_to(&[]).workers("2").group_with(key, value);
        for upstream in &upstreams {
            settings = settings.member(upstream, "");
        }
        let proxy = settings.start();
        let mut used = std::collections::BTreeSet::new();
        // Uses many addresses, because placement depends on the random ports of the backends: with
        // only 16 addresses, one backend got none of them in one of 200 runs.
        for last in 1..=64 {
            let source = Ipv4Addr::new(127, 0, 5, last);
            let owner = ask_from(source, proxy.address());
            assert!(
                (0..3).all(|_| ask_from(source, proxy.address()) == owner),
                "{value}"
            );
            used.insert(owner);
        }
        assert_eq!(
            used.len(),
            3,
            "{value}: every backend serves some addresses"
        );
    }
}
