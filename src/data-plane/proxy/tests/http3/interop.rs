//! The cases of the QUIC interop runner that concern a server, under its names.

use std::sync::Arc;

use weir_fixtures::certificates::rustls::client::{ClientSessionMemoryCache, Resumption};
use weir_fixtures::certificates::rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use weir_fixtures::certificates::{Ca, rustls};
use weir_fixtures::simulated::for_seeds;
use weir_tls::{Certificate, CertificateOrigin, CertificateSet, CertificateSource, TlsFiles};

use super::raw_client::RawClient;
use super::*;
use crate::tests::udp::UdpRule;

fn world_under(seed: u64, rule: UdpRule) -> World {
    let world = world_with(1, seed, HTTP3);
    world.network().udp.rule = rule;
    world
}

fn delayed(micros: u64) -> UdpRule {
    UdpRule {
        delay: micros,
        ..UdpRule::default()
    }
}

/// Returns a certificate of this CA with a number of further names.
pub(super) fn files_with(ca: &Ca, names: usize) -> TlsFiles {
    let more: Vec<String> = (0..names)
        .map(|at| format!("host-{at}.example.org"))
        .collect();
    let names: Vec<&str> = more.iter().map(|it| &**it).chain(["a.test"]).collect();
    let issued = ca.issue(&names);
    let read = Certificate::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes());
    TlsFiles {
        certificates: CertificateSet::new(vec![CertificateSource {
            place: "a.pem".into(),
            name: None,
            certificate: Some(Arc::new(read.unwrap())),
            error: None,
            origin: CertificateOrigin::Configured,
            hosts: Arc::default(),
        }]),
        ..TlsFiles::default()
    }
}

fn use_certificate(world: &mut World, ca: &Ca, names: usize) {
    world.tls.get_or_insert_default().files = Arc::new(files_with(ca, names));
    world.publish(&load(&site(1, HTTP3, "")));
    world.run_for(millis(1));
}

#[test]
fn handshake_and_longrtt_take_one_round_trip_and_a_request_another() {
    for one_way in [15_000, 750_000] {
        let mut world = world_under(1, delayed(one_way));
        QuicCaller::connect(&mut world).download(&mut world, 1000);
        assert!(world.micros() < 5 * one_way, "{} us", world.micros());
        assert_eq!(stats(&world).retries.read(), 0);
    }
}

#[test]
fn transfer_with_ecn_survives_a_socket_that_is_often_full() {
    let rule = UdpRule {
        full_percent: 20,
        ..delayed(15_000)
    };
    let mut world = world_under(1, rule);
    let caller = QuicCaller::connect(&mut world);
    caller.download(&mut world, 2_000_000);
    assert_eq!(stats(&world).lost.read(), 0);
    assert_eq!(world.network().udp.peers[caller.at].ecn, 0b10);
}

#[test]
fn chacha20_is_used_if_the_client_prefers_it() {
    let (ca, mut world) = (Ca::new(), world());
    use_certificate(&mut world, &ca, 0);
    let mut provider = default_provider();
    provider.cipher_suites = vec![
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        // Every client needs it for its first packets.
        cipher_suite::TLS13_AES_128_GCM_SHA256,
    ];
    let tls = ca.clients_over(provider, &[&rustls::version::TLS13]);
    QuicCaller::connect_with(&mut world, client_config(tls).unwrap()).download(&mut world, 50_000);
    let conns = &world.worker().data_plane.cx.conns;
    let suite = conns.keys().find_map(|key| conns.tls_suite(key));
    assert_eq!(suite.unwrap().name(), "TLS_CHACHA20_POLY1305_SHA256");
}

#[test]
fn multiplexing_and_http3_serve_more_requests_than_there_are_streams() {
    let mut world = world_under(1, delayed(5000));
    let caller = QuicCaller::connect(&mut world);
    let ids: Vec<_> = (0..400)
        .map(|at| caller.request(&mut world, &format!("/bytes/{}", 10 * at)))
        .collect();
    for (at, id) in ids.into_iter().enumerate() {
        assert!(caller.response(&mut world, id).body == content(10 * at).as_bytes());
    }
    assert_eq!(stats(&world).handshakes_completed.read(), 1);
}

#[test]
fn resumption_needs_no_certificate_and_permits_no_early_data() {
    let (ca, mut world) = (Ca::new(), world());
    use_certificate(&mut world, &ca, 300);
    let mut tls = ca.clients();
    tls.resumption = Resumption::store(Arc::new(ClientSessionMemoryCache::new(64)));
    tls.enable_early_data = true;
    let config = client_config(tls).unwrap();
    let mut connect = || {
        let caller = QuicCaller::connect_with(&mut world, config.clone());
        let received = world.network().udp.peers[caller.at].bytes.1;
        caller.download(&mut world, 10);
        assert!(!caller.client.borrow().connection.has_0rtt());
        received
    };
    let first = connect();
    let second = connect();
    assert!(first > second + 5000, "{first} and {second} bytes");
}

#[test]
fn amplificationlimit_holds_for_a_long_certificate() {
    let mut world = world();
    use_certificate(&mut world, &Ca::new(), 500);
    let mut silent = RawClient::new(1);
    silent.send_hello();
    let (_, at) = silent.join(&world);
    world.run_for(millis(15_000));
    let (sent, received) = world.network().udp.peers[at].bytes;
    assert!(
        received > 2 * sent && received < 3 * sent + 1200,
        "{received} for {sent}"
    );
    assert_eq!(stats(&world).handshakes_failed.read(), 1);
}

#[test]
fn blackhole_and_keyupdate_do_not_end_a_transfer() {
    let mut world = world_under(1, delayed(15_000));
    let caller = QuicCaller::connect(&mut world);
    let id = caller.request(&mut world, "/bytes/1000000");
    world.run_for(millis(70));
    caller.act(&world, |client| client.connection.force_key_update());
    // No update may follow until the worker has acknowledged a packet with the new keys (RFC 9001
    // section 6.1). quinn-proto does not enforce that if the worker has just updated them as well.
    for (loss_percent, time) in [(100, 2000), (0, 2500)] {
        world.network().udp.rule.loss_percent = loss_percent;
        world.run_for(millis(time));
    }
    caller.act(&world, |client| client.connection.force_key_update());
    assert!(caller.response(&mut world, id).body == content(1_000_000).as_bytes());
    assert!(stats(&world).lost.read() > 0);
    caller.download(&mut world, 1000);
}

#[test]
fn simulated_loss_and_corruption_in_handshakes_and_transfers() {
    for_seeds("simulated_loss_and_corruption", 3, |seed| {
        for (loss_percent, damage_percent, length) in [
            (30, 0, 1000),
            (0, 30, 1000),
            (2, 0, 300_000),
            (0, 2, 300_000),
        ] {
            let rule = UdpRule {
                jitter: 2000,
                loss_percent,
                damage_percent,
                ..delayed(15_000)
            };
            let patient = "tls.handshake_timeout = \"5m\"\nhttp3 = {}\ntimeouts.head = \"5m\"";
            let mut world = world_with(1, seed, patient);
            world.network().udp.rule = rule;
            // The packets differ from run to run, and a damaged first one can doom a handshake.
            let is_served = (0..5).any(|_| {
                let caller =
                    QuicCaller::dial(&mut world, settings(), "a.test").establish(&mut world);
                if caller.error().is_some() {
                    return false;
                }
                let request = request_frame("GET", "a.test", &format!("/bytes/{length}"), &[]);
                caller.try_open(&world, Dir::Bi, &request, true);
                let client = || caller.client.borrow();
                run_until(&mut world, |_| {
                    client().error.is_some() || !client().outcomes.is_empty()
                });
                let Some((_, outcome)) = client().outcomes.front().cloned() else {
                    assert_eq!(length, 1000, "{:?}", caller.error());
                    return false;
                };
                Http3Response::parse(&outcome.unwrap()).unwrap().body == content(length).as_bytes()
            });
            assert!(is_served, "{rule:?}");
        }
    });
}

#[test]
fn rebind_port_rebind_addr_and_connectionmigration_keep_a_transfer_on_its_worker() {
    let mut world = world_with(2, 1, HTTP3);
    world.network().udp.rule = delayed(15_000);
    let caller = QuicCaller::connect(&mut world);
    // By their ports, the kernel would give each of these addresses to the other worker.
    for (address, has_new_id) in [
        ("198.51.100.7:20001", false),
        ("203.0.113.1:20001", false),
        ("203.0.113.2:20001", true),
    ] {
        let id = caller.request(&mut world, "/bytes/300000");
        world.run_for(millis(40));
        caller.rebind(&world, address);
        caller.act(&world, |client| {
            if has_new_id {
                client.connection.local_address_changed();
            }
            client.connection.ping();
        });
        assert!(caller.response(&mut world, id).body == content(300_000).as_bytes());
    }
    assert_eq!(stats(&world).address_changes.read(), 3);
    caller.get(&mut world, "/last");
    let backend = world.backends.values().next().unwrap().borrow();
    let last = backend
        .requests()
        .find(|it| it.target() == "/last")
        .unwrap();
    assert_eq!(last.field("x-forwarded-for"), Some("203.0.113.2"));
}
