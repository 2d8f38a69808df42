//! Connections that serve only some requests: those whose name for TLS follows the Host, and
//! WebSockets to a group with HTTP/2. These tests need the TLS backends of the table.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use weir_balance::backends::limit::Limited;
use weir_fixtures::certificates::rustls::ServerConnection;

use super::certificates::CERTIFICATES;
use super::channel::{Channel, Input};
use crate::tests::network::{LinkId, Network, Notice, Peer};
use crate::tests::rule::Rule;
use crate::tests::site::{millis, send, site};
use crate::tests::world::{World, load};

const PROTOCOLS: [&str; 2] = ["http/1.1", "h2"];

/// Backends that respond with the name that they were asked for, and reset handshakes for names
/// that begin with "bad".
#[derive(Default)]
struct NameServer {
    channels: BTreeMap<LinkId, Channel>,
}

impl Peer for NameServer {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice) {
        let channel = self.channels.entry(link).or_insert_with(|| {
            let tls = ServerConnection::new(CERTIFICATES.backend(true)).unwrap();
            let mut channel = Channel::new(link, Some(tls.into()));
            channel.offer_http2();
            channel
        });
        let inputs = channel.receive(network, notice);
        let name = channel.server_name().unwrap_or("none").to_owned();
        if name.starts_with("bad") {
            return channel.close(network, true);
        }
        for input in inputs {
            let Input::Bytes(stream, bytes) = input else {
                continue;
            };
            let request = String::from_utf8_lossy(&bytes);
            let response = if request.contains("websocket") && !request.contains("/refused") {
                "HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n".to_owned()
            } else {
                format!(
                    "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{name}",
                    name.len()
                )
            };
            channel.send(stream, response.as_bytes());
            channel.finish(stream);
        }
        channel.flush(network);
    }
}

/// Creates a world with `count` backends. `more` follows the keys of the last one.
fn world(count: u8, protocol: &str, group: &str, more: &str) -> World {
    let mut world = World::new(1, Rule::FAIR);
    let server = Rc::new(RefCell::new(NameServer::default()));
    for number in 1..=count {
        let address = ([10, 0, 0, number], 80).into();
        world.network().serve(address, server.clone());
    }
    let group = format!(
        "protocol = '{protocol}'\n{group}\n\
         tls = {{ server_name = '{{host}}', insecure_skip_verify = true }}"
    );
    world.publish(&load(&(site(count, "", &group) + more)));
    world.run_for(millis(1));
    world
}

fn get(world: &mut World, host: &str) -> (u16, String) {
    world.fetch(&format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n"))
}

fn upgrade(path: &str, protocol: &str) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: a.test\r\nConnection: upgrade\r\nUpgrade: {protocol}\r\n\r\n"
    )
}

#[test]
fn connection_is_reused_only_for_its_name() {
    for protocol in PROTOCOLS {
        let mut world = world(1, protocol, "", "");
        for (host, name) in [
            ("a.test", "a.test"),
            ("b.test", "b.test"),
            ("192.0.2.1", "none"),
            ("A.Test.:8080", "a.test"),
            ("a(b", "none"),
            ("b.test", "b.test"),
        ] {
            assert_eq!(get(&mut world, host), (200, name.to_owned()), "{protocol}");
        }
        assert_eq!(world.attempts_at(1), 3, "{protocol}");
    }
}

#[test]
fn name_is_the_host_that_the_backend_gets() {
    let mut world = world(1, "http/1.1", "request.host = 'app.internal:8443'", "");
    assert_eq!(get(&mut world, "a.test").1, "app.internal");
}

#[test]
fn invented_hosts_neither_grow_the_pool_nor_keep_others_out() {
    for protocol in PROTOCOLS {
        let mut world = world(1, protocol, "idle_connections_max = 3", "");
        for number in 0..5 {
            get(&mut world, &format!("{number}.test"));
        }
        for number in 5..10 {
            assert_eq!(get(&mut world, "a.test").1, "a.test");
            get(&mut world, &format!("{number}.test"));
        }
        world.run_for(millis(100));
        assert_eq!(world.attempts_at(1), 11, "{protocol}");
        assert_eq!(world.open_links(), 3, "{protocol}");
    }
}

#[test]
fn idle_connection_gives_its_permit_to_another_name() {
    for protocol in PROTOCOLS {
        let mut world = world(1, protocol, "", "connections_max = 1");
        for host in ["a.test", "b.test", "a.test"] {
            assert_eq!(get(&mut world, host), (200, host.to_owned()), "{protocol}");
        }
    }
}

#[test]
fn idle_connection_gives_its_permit_to_another_process() {
    for protocol in PROTOCOLS {
        let mut world = world(1, protocol, "", "connections_max = 1");
        assert_eq!(get(&mut world, "a.test").0, 200);
        assert_eq!(world.open_links(), 1, "{protocol}");
        let gate = &world.tables[0].1.groups[0].backends()[0].limits.gate;
        gate.set_part(Limited::Connections, 0);
        world.run_for(millis(3000));
        assert_eq!(world.open_links(), 0, "{protocol}");
    }
}

#[test]
fn names_that_backends_reject_eject_none() {
    for protocol in PROTOCOLS {
        let mut world = world(2, protocol, "", "");
        for _ in 0..12 {
            assert_eq!(get(&mut world, "bad.test").0, 502, "{protocol}");
        }
        let backends = world.tables[0].1.groups[0].backends();
        let is_ejected = backends.iter().any(|backend| backend.standing.is_ejected());
        assert!(!is_ejected, "{protocol}");
    }
}

#[test]
fn websocket_gets_a_connection_with_http1_that_is_never_pooled() {
    let mut world = world(1, "h2", "", "");
    assert_eq!(world.fetch(&upgrade("/", "TLS/1.2")).0, 200);
    assert_eq!(world.fetch(&upgrade("/refused", "websocket")).0, 200);
    assert_eq!(get(&mut world, "a.test").0, 200);
    assert_eq!((world.attempts_at(1), world.open_links()), (2, 1));
}

#[test]
fn websocket_gets_the_permit_of_an_unused_http2_connection() {
    let mut world = world(1, "h2", "", "connections_max = 1");
    assert_eq!(get(&mut world, "a.test").0, 200);
    let client = world.connect();
    world.go_on(&client, vec![send(&upgrade("/", "websocket"))]);
    world.run_for(millis(100));
    assert_eq!(client.borrow().talk.reader.messages[0].status(), 101);
}
