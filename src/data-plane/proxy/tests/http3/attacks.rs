//! Each limit against an attack is reached, and other clients are still served.

use quinn_proto::{TransportConfig, VarInt};
use weir_base::limits::BUFFER_BYTES;
use weir_http::h3::Http3Code;
use weir_http::h3::client::{data_frame, last_go_away};

use super::raw_client::{HANDSHAKE, INITIAL, RawClient, SHORT, crypto_frame, varint};
use super::*;
use crate::tests::operations::Text;
use crate::tests::peers::{Act, Service};
use crate::tests::udp::UdpStep;

/// The beginning of a first message of TLS, which keeps a handshake unfinished at no cost.
const UNFINISHED: [u8; 4] = [1, 0, 1, 0];

const CONNECTION_REFUSED: u64 = 2;

fn unfinished(world: &mut World) -> usize {
    let conns = &mut world.worker().data_plane.cx.conns;
    let socket = conns.quic.keys()[0];
    conns
        .quic
        .with_endpoint(socket, |endpoint| endpoint.unfinished())
        .unwrap()
}

fn begin_handshakes(world: &mut World, count: u64) -> Vec<(Rc<RefCell<RawClient>>, usize)> {
    let first = world.network().udp.peers.len() as u64;
    let clients = (first..first + count).map(|seed| {
        let mut client = RawClient::new(seed);
        client.send(INITIAL, 0, &crypto_frame(&UNFINISHED));
        client.join(world)
    });
    let clients = clients.collect();
    world.run_for(millis(1));
    clients
}

#[test]
fn forged_first_packets_get_a_retry_and_honest_clients_get_through() {
    let mut world = world();
    let forged = begin_handshakes(&mut world, 300);
    assert_eq!(
        (unfinished(&mut world), stats(&world).retries.read()),
        (256, 44)
    );
    let (sent, received) = world.network().udp.peers[forged[299].1].bytes;
    assert!(received * 8 < sent, "{received} bytes for {sent}");
    // The case `retry` of the interop runner.
    QuicCaller::connect(&mut world).download(&mut world, 1000);
    assert!(stats(&world).retries.read() > 44);
    assert_eq!(world.get("/tcp").0, 200);
    world.run_for(millis(11_000));
    assert_eq!(unfinished(&mut world), 0);
}

/// Begins 100 handshakes that are never finished. Their clients respond to a Retry.
fn hold_handshakes(world: &mut World) {
    for (client, at) in begin_handshakes(world, 100) {
        if !client.borrow().token.is_empty() {
            client
                .borrow_mut()
                .send(INITIAL, 0, &crypto_frame(&UNFINISHED));
            udp::run_peer(&mut world.network(), at);
        }
    }
    world.run_for(millis(1));
}

/// Connects from another address than that of all other clients.
fn connect_from_elsewhere(world: &mut World) -> QuicCaller {
    let caller = QuicCaller::dial(world, settings(), "a.test");
    caller.rebind(world, "192.0.2.1:1");
    let caller = caller.establish(world);
    caller.open(world, Dir::Uni, &CONTROL_START, false);
    caller
}

#[test]
#[ignore = "takes a while"]
fn address_that_holds_all_handshakes_loses_its_oldest_to_new_clients() {
    let mut world = world_with(1, 1, "tls.handshake_timeout = \"60s\"\nhttp3 = {}");
    for _ in 0..42 {
        hold_handshakes(&mut world);
    }
    assert_eq!(unfinished(&mut world), 4096);
    assert_eq!(stats(&world).handshakes_failed.read(), 4200 - 4096);
    world.run_for(millis(1100));
    let logged = world.failed_requests();
    assert!(logged[0].reason.text.starts_with("too many handshakes"));
    connect_from_elsewhere(&mut world).download(&mut world, 10);
}

#[test]
fn unfinished_handshakes_of_a_proved_address_count_for_its_limit() {
    let listener = format!("{HTTP3}\nconnections_max_per_client = 10");
    let mut world = world_with(1, 1, &listener);
    for _ in 0..4 {
        hold_handshakes(&mut world);
    }
    assert_eq!(unfinished(&mut world), 256 + 10);
    connect_from_elsewhere(&mut world).download(&mut world, 10);
    world.run_for(millis(11_000));
    QuicCaller::connect(&mut world).download(&mut world, 10);
}

#[test]
fn datagrams_that_permit_no_reply_are_dropped_on_arrival() {
    let mut world = world();
    let paths = [
        ("192.0.2.1:0", "192.0.2.9"),
        ("0.0.0.0:1", "192.0.2.9"),
        ("224.0.0.1:1", "192.0.2.9"),
        ("192.0.2.1:1", "255.255.255.255"),
        ("[::ffff:192.0.2.1]:1", "::ffff:224.0.0.1"),
        ("[fe80::1]:1", "ff02::1"),
    ];
    for (seed, (remote, local)) in (0..).zip(paths) {
        let mut client = RawClient::new(seed);
        client.send_hello();
        let (bytes, ecn) = client.transmit(world.network().clock.instant()).unwrap();
        let path = DatagramPath {
            remote: remote.parse().unwrap(),
            local: local.parse().ok(),
            ecn,
        };
        udp::perform(&mut world.network(), UdpStep::ToWorker(path, Text(bytes)));
    }
    world.run_for(millis(5));
    assert_eq!(stats(&world).dropped_by_address.read(), paths.len() as u64);
    assert_eq!(stats(&world).sent.read(), 0);
    assert_eq!(unfinished(&mut world), 0);
}

#[test]
fn stateless_resets_are_limited_and_short_and_strangers_get_none() {
    struct Repeater(Vec<Vec<u8>>);
    impl UdpPeer for Repeater {
        fn receive(&mut self, _: Instant, _: DatagramPath, _: &[u8]) {}
        fn transmit(&mut self, _: Instant) -> Option<(Vec<u8>, u8)> {
            Some((self.0.pop()?, 0))
        }
        fn timeout(&mut self) -> Option<Instant> {
            None
        }
    }
    let mut world = world();
    // Our socket, one of a process that has ended, one of a process with more workers, and none.
    for (number, resets) in [(0, 100), (3, 100), (1023, 100), (1024, 0)] {
        let packet = [&[0x40][..], &udp::SECRET.encode([9; 8], number), &[0; 51]].concat();
        let peer = Rc::new(RefCell::new(Repeater(vec![packet; 300])));
        let at = udp::join(&mut world.network(), peer);
        world.run_for(millis(30));
        let received = world.network().udp.peers[at].bytes.1;
        assert!(
            (41 * resets..=59 * resets).contains(&received),
            "{received} bytes"
        );
    }
    assert_eq!(stats(&world).dropped_as_foreign.read(), 300);
}

#[test]
fn rapid_reset_ends_in_a_goaway_and_then_in_a_close() {
    let mut world = world();
    world.backend(1, |_, _| vec![Act::Wait(10_000_000), reply("")]);
    let caller = QuicCaller::connect(&mut world);
    let request = request_frame("GET", "a.test", "/", &[]);
    run_until(&mut world, |world| {
        while let Some(id) = caller.try_open(world, Dir::Bi, &request, true) {
            let code = VarInt::from_u32(Http3Code::RequestCancelled as u32);
            caller
                .act(world, |it| it.connection.recv_stream(id).stop(code))
                .unwrap();
        }
        caller.error().is_some()
    });
    assert_eq!(
        caller.closing_code(&mut world),
        Http3Code::ExcessiveLoad as u64
    );
    assert!(last_go_away(&caller.client.borrow().control).is_some_and(|id| id <= 4 * 200));
    assert!(world.attempts_at(1) <= 200);
    assert_eq!(stats(&world).exceeded_limits.read(), 1);
}

#[test]
fn large_heads_get_431_and_the_connection_goes_on() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    let long = "x".repeat(100_000);
    for fields in [vec![("x", &*long)], vec![("x", "y"); 200]] {
        let response = caller.fetch(&mut world, &request_frame("GET", "a.test", "/", &fields));
        assert_eq!(response.status(), Some(431));
    }
    caller.download(&mut world, 10);
}

#[test]
fn stalled_reader_with_100_streams_holds_little_and_starves_none() {
    let mut world = world();
    let mut transport = TransportConfig::default();
    transport.stream_receive_window(4000_u32.into());
    let mut config = settings();
    config.transport_config(transport.into());
    let caller = QuicCaller::connect_with(&mut world, config);
    caller.client.borrow_mut().is_reading = false;
    let ids: Vec<_> = (0..99)
        .map(|_| caller.request(&mut world, "/bytes/100000"))
        .collect();
    world.run_for(millis(200));
    let held = world.buffers() * BUFFER_BYTES;
    assert!((1 << 20..4 << 20).contains(&held), "{held} bytes");
    caller.client.borrow_mut().is_reading = true;
    caller.download(&mut world, 10_000);
    caller.act(&world, |client| client.read(ids[50]));
    assert!(caller.response(&mut world, ids[50]).body == content(100_000).as_bytes());
}

#[test]
fn client_that_acknowledges_nothing_gets_no_more_than_the_send_window() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    caller.download(&mut world, 10);
    let taken = |world: &World| -> u64 {
        let network = world.network();
        network.links.iter().map(|link| link.socket.taken).sum()
    };
    caller.request(&mut world, "/bytes/1200000");
    world.network().udp.rule.loss_percent = 100;
    world.run_for(millis(5000));
    assert!(
        (512 << 10..700 << 10).contains(&taken(&world)),
        "{}",
        taken(&world)
    );
    run_until(&mut world, |world| stats(world).connections.read() == 0);
    assert_eq!(world.buffers(), 0);
}

#[test]
fn uploads_to_a_stalled_backend_stop_at_the_windows() {
    let mut world = world();
    let stall = Box::new(|_: &mut _, _: &_, _| vec![Act::Read(false)]);
    world.serve("10.0.0.1:80", Service::Early, stall);
    let caller = QuicCaller::connect(&mut world);
    let head = request_frame("POST", "a.test", "/", &[]);
    let upload = [head, data_frame(&vec![b'x'; 4_000_000])].concat();
    caller.open(&mut world, Dir::Bi, &upload, true);
    world.run_for(millis(1000));
    let sent = world.network().udp.peers[caller.at].bytes.0;
    // The kernels on both sides of the backend's connection hold what exceeds the window.
    assert!((2048 << 10..2700 << 10).contains(&sent), "{sent} bytes");
    assert!(world.buffers() <= 8, "{}", world.buffers());
}

#[test]
fn tiny_pieces_with_gaps_and_false_acknowledgements_end_the_connection() {
    let pieces = |packet: u64| -> Vec<u8> {
        let offsets = (1..=150).map(|at| 2 * (150 * packet + at));
        let frames = offsets.map(|offset| [&[0xe, 0][..], &varint(offset), &[1, b'x']].concat());
        frames.flatten().collect()
    };
    let unsent = [&[2][..], &varint(5000), &[0, 0, 0]].concat();
    let mut world = world();
    for packets in [(0..20).map(pieces).collect(), vec![unsent]] {
        let mut client = RawClient::new(world.micros());
        client.send_hello();
        let (client, at) = client.join(&world);
        world.run_for(millis(5));
        client.borrow_mut().send_flight(HANDSHAKE);
        for frames in packets {
            client.borrow_mut().send(SHORT, 0, &frames);
        }
        udp::run_peer(&mut world.network(), at);
        world.run_for(millis(100));
        assert!(client.borrow().closing_code.is_some());
    }
    assert_eq!(stats(&world).connections.read(), 0);
}

#[test]
fn stream_without_a_head_is_closed_after_the_head_timeout() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    let id = caller.open(&mut world, Dir::Bi, &[1, 60, 0, 0], false);
    assert_eq!(
        caller.outcome(&mut world, id),
        Err(Http3Code::RequestRejected as u64)
    );
    assert!((10_000_000..11_000_000).contains(&world.micros()));
}

#[test]
fn access_lists_see_a_new_address_only_when_it_is_proved() {
    let mut world = world_with(1, 1, &format!("{HTTP3}\nallow = [\"10.9.0.0/16\"]"));
    let caller = QuicCaller::connect(&mut world);
    assert_eq!(caller.get(&mut world, "/").status(), Some(403));
    world.network().udp.peers[caller.at].source = "10.9.0.1:1".parse().unwrap();
    for _ in 0..10 {
        caller.request(&mut world, "/forged");
        world.run_for(millis(700));
    }
    assert_eq!((world.requests_with(403), world.seen_by(1).len()), (11, 0));
    caller.rebind(&world, "10.9.0.2:1");
    caller.act(&world, |client| client.connection.ping());
    run_until(&mut world, |world| stats(world).address_changes.read() == 1);
    assert_eq!(caller.get(&mut world, "/").status(), Some(200));
}

#[test]
fn limits_of_connections_refuse_before_the_handshake() {
    for limit in ["connections_max = 1", "connections_max_per_client = 1"] {
        let mut world = world_with(1, 1, &format!("{HTTP3}\n{limit}"));
        // Handshakes whose address is not proved use up nothing.
        begin_handshakes(&mut world, 3);
        let first = QuicCaller::connect(&mut world);
        first.download(&mut world, 10);
        let second = QuicCaller::dial(&mut world, settings(), "a.test");
        assert_eq!(second.closing_code(&mut world), CONNECTION_REFUSED);
        let now = world.network().clock.instant();
        first.act(&world, |client| client.close(now));
        world.run_for(millis(5));
        QuicCaller::connect(&mut world).download(&mut world, 10);
    }
}

#[test]
fn panic_in_quic_ends_its_connections_and_nothing_else() {
    let mut world = world();
    let (caller, over_tcp) = (QuicCaller::connect(&mut world), world.connect());
    caller.client.borrow_mut().is_reading = false;
    caller.request(&mut world, "/bytes/2000000");
    world.run_for(millis(50));
    let conns = &mut world.worker().data_plane.cx.conns;
    let socket = conns.quic.keys()[0];
    assert_eq!(
        conns.quic.with_endpoint(socket, |_| panic!("a defect")),
        None::<()>
    );
    world.run_for(millis(5));
    assert_eq!(
        (
            stats(&world).panics.read(),
            stats(&world).connections.read()
        ),
        (1, 0)
    );
    caller.request(&mut world, "/");
    run_until(&mut world, |_| {
        caller.error() == Some(ConnectionError::Reset)
    });
    assert!(
        world
            .ask(&over_tcp, &crate::tests::site::request("GET", "/"))
            .is_some()
    );
    QuicCaller::connect(&mut world).download(&mut world, 10);
}
