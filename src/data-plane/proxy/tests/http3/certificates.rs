//! Server names and client certificates over HTTP/3.

use weir_fixtures::certificates::{Ca, client};

use super::*;
use crate::tests::client_certificates::{certified_clients, client_auth};
use crate::tests::peers::Act;
use crate::tests::site::{WEB, request};

fn publish(world: &mut World, mode: &str, ca: &Ca) {
    let listener = format!("http3 = {{}}\n{}", client_auth(mode, ca));
    world.publish(&load(&site(1, &listener, "")));
    world.run_for(millis(1));
}

fn connect(world: &mut World, issuer: &Ca) -> QuicCaller {
    QuicCaller::connect_with(world, client_config(certified_clients(issuer).0).unwrap())
}

#[test]
fn requested_certificate_counts_only_if_it_is_valid() {
    let ca = Ca::new();
    let mut world = world();
    world.backend(1, |request, _| {
        vec![reply(&request.field("client-cert").is_some().to_string())]
    });
    publish(&mut world, "requested", &ca);
    for (issuer, expected) in [(&Ca::new(), "false"), (&ca, "true")] {
        let caller = connect(&mut world, issuer);
        assert_eq!(caller.get(&mut world, "/").body, expected.as_bytes());
    }
}

#[test]
fn no_request_is_served_with_a_certificate_of_the_previous_ca() {
    let ca = Ca::new();
    let mut world = world();
    publish(&mut world, "required", &ca);
    let caller = connect(&mut world, &ca);
    assert_eq!(caller.get(&mut world, "/before").status(), Some(200));
    publish(&mut world, "required", &Ca::new());
    let streams: Vec<_> = (0..20)
        .map(|_| caller.request(&mut world, "/after"))
        .collect();
    assert_eq!(caller.response(&mut world, streams[0]).status(), Some(421));
    world.run_for(millis(100));
    assert_eq!(world.seen_by(1), ["GET /before"]);
}

#[test]
fn name_in_a_quic_hello_does_not_become_that_of_a_handshake_over_tcp() {
    let route = "route = [{ sni = 'a.test', return = { status = 204 } }]";
    let mut world = world_with(1, 1, &format!("{HTTP3}\n{route}"));
    world.network().secure_clients = None;
    let mut tls = client(SITE.1.0.clone(), "a.test");
    tls.write(request("GET", "/").as_bytes());
    let tcp = world.client(WEB, Vec::new());
    tcp.borrow_mut().talk.reader.tunnel();
    let mut plain = Vec::new();
    for _ in 0..2 {
        world.go_on(&tcp, vec![Act::Send(tls.output())]);
        world.run_for(millis(20));
        let records = std::mem::take(&mut tcp.borrow_mut().talk.reader.messages[0].body);
        plain.extend(tls.input(&records).unwrap());
        QuicCaller::dial(&mut world, settings(), "other.test");
        world.run_for(millis(20));
    }
    assert!(
        plain.starts_with(b"HTTP/1.1 204"),
        "{}",
        plain.escape_ascii()
    );
}
