//! How connections end: by limits, by changes of the configuration, and in a drain.

use weir_base::fault::Fault;
use weir_http::h3::client::last_go_away;
use weir_http::h3::{Http3Code, Http3Session};

use super::*;
use crate::tests::clean_ends::{end_long, two_events};
use crate::tests::peers::Act;
use crate::transport::Role;

const NO_ERROR: u64 = Http3Code::NoError as u64;

fn go_away(caller: &QuicCaller) -> Option<u64> {
    last_go_away(&caller.client.borrow().control)
}

fn socket_count(world: &mut World) -> usize {
    world.worker().data_plane.cx.conns.quic.keys().len()
}

#[test]
fn idle_connection_gets_a_goaway_and_is_closed() {
    let mut world = world_with(1, 1, &format!("{HTTP3}\ntimeouts.idle = \"5s\""));
    let caller = QuicCaller::connect(&mut world);
    caller.download(&mut world, 10);
    world.run_for(millis(4900));
    assert_eq!(go_away(&caller), None);
    assert_eq!(caller.closing_code(&mut world), NO_ERROR);
    assert!(go_away(&caller).is_some());
}

#[test]
fn requests_that_cross_a_goaway_are_served_and_later_ones_rejected() {
    let mut world = world_with(
        1,
        1,
        &format!("{HTTP3}\nlimits.requests_per_connection = 2"),
    );
    world.backend(1, |_, _| vec![Act::Wait(5_000_000), reply("")]);
    let caller = QuicCaller::connect(&mut world);
    let early = [(); 3].map(|()| caller.request(&mut world, "/"));
    world.run_for(millis(100));
    assert_eq!(go_away(&caller), Some(Http3Session::LAST_STREAM));
    world.run_for(millis(2000));
    assert_eq!(go_away(&caller), Some(12));
    let late = caller.request(&mut world, "/late");
    assert_eq!(
        caller.outcome(&mut world, late),
        Err(Http3Code::RequestRejected as u64)
    );
    for id in early {
        assert_eq!(caller.response(&mut world, id).status(), Some(200));
    }
    assert_eq!(caller.closing_code(&mut world), NO_ERROR);
}

#[test]
fn requests_of_an_ended_connection_still_know_their_client_for_the_log() {
    let mut world = world();
    world.backend(1, |_, _| vec![Act::Wait(5_000_000), reply("")]);
    QuicCaller::connect(&mut world).request(&mut world, "/");
    world.run_for(millis(100));
    let cx = &mut world.worker().data_plane.cx;
    let conns = &cx.conns;
    let stream = conns
        .keys()
        .find(|key| matches!(conns.role(*key), Some(Role::Client(_))));
    let stream = stream.unwrap();
    let parent = conns.parent(stream).unwrap();
    cx.close_client(parent, None);
    assert!(cx.conns.address(stream).is_some() && cx.conns.tls_suite(stream).is_some());
    world.run_for(millis(100));
    assert!(
        world
            .worker()
            .data_plane
            .cx
            .conns
            .find_role(parent)
            .is_none()
    );
}

#[test]
fn reload_keeps_connections_and_removing_http3_finishes_them() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    let changed = "tls = {}\nhttp3.concurrent_streams_max = 1";
    world.publish(&load(&site(1, changed, "")));
    caller.download(&mut world, 10);
    assert_eq!(go_away(&caller), None);
    let newer = QuicCaller::connect(&mut world);
    assert!(newer.try_open(&world, Dir::Bi, b"", false).is_some());
    assert!(newer.try_open(&world, Dir::Bi, b"", false).is_none());
    world.network().udp.rule.delay = 20_000;
    let id = caller.request(&mut world, "/bytes/300000");
    world.publish(&load(&site(1, "tls = {}", "")));
    assert!(caller.response(&mut world, id).body == content(300_000).as_bytes());
    assert_eq!(caller.closing_code(&mut world), NO_ERROR);
    newer
        .act(&world, |client| {
            client
                .connection
                .send_stream(StreamId::new(quinn_proto::Side::Client, Dir::Bi, 0))
                .finish()
        })
        .unwrap();
    run_until(&mut world, |world| socket_count(world) == 0);
    world.publish(&load(&site(1, HTTP3, "")));
    QuicCaller::connect(&mut world).download(&mut world, 10);
}

#[test]
fn renamed_listener_keeps_its_socket_and_its_connections() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    caller.download(&mut world, 10);
    world.publish(&load(&site(1, HTTP3, "").replace("\"web\"", "\"other\"")));
    world.run_for(millis(2000));
    caller.download(&mut world, 10);
    QuicCaller::connect(&mut world).download(&mut world, 10);
    assert_eq!(socket_count(&mut world), 1);
}

#[test]
fn drain_finishes_handshakes_and_responses_and_rejects_new_clients() {
    let mut world = world();
    world.network().udp.rule.delay = 400_000;
    let caller = QuicCaller::dial(&mut world, settings(), "a.test");
    world.run_for(millis(500));
    world.drain(millis(60_000), millis(1000));
    let late = QuicCaller::dial(&mut world, settings(), "a.test");
    let caller = caller.establish(&mut world);
    // The backend has delivered it long before the client has it.
    caller.download(&mut world, 400_000);
    assert_eq!(late.closing_code(&mut world), 2);
    assert_eq!(caller.closing_code(&mut world), NO_ERROR);
    assert_eq!(world.aborted(), Some(0));
}

#[test]
fn draining_process_gives_up_a_socket_that_a_newer_one_reads() {
    let mut world = world();
    world.backend(1, |_, _| vec![Act::Wait(50_000_000), reply("")]);
    let caller = QuicCaller::connect(&mut world);
    caller.request(&mut world, "/");
    world.drain(millis(60_000), millis(1000));
    world.run_for(millis(3000));
    assert_eq!(caller.error(), None);
    world.network().udp.reader += 1;
    world.run_for(millis(500));
    assert!(caller.error().is_some() && world.has_stopped);
}

#[test]
fn operator_closes_a_connection_and_the_socket_serves_on() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    caller.download(&mut world, 10);
    assert_eq!(
        crate::tests::inspection::close(&mut world, Default::default()),
        1
    );
    assert_eq!(caller.closing_code(&mut world), NO_ERROR);
    QuicCaller::connect(&mut world).download(&mut world, 10);
}

#[test]
fn without_the_program_a_worker_ignores_the_connections_of_another() {
    let mut world = world_with(2, 1, "tls = {}");
    world.network().udp.lacks_program = true;
    world.publish(&load(&site(1, HTTP3, "")));
    world.run_for(millis(1));
    let caller = QuicCaller::connect(&mut world);
    caller.download(&mut world, 10);
    // An odd port leads to the other worker, whose stateless reset would end the connection.
    caller.rebind(&world, "198.51.100.7:20001");
    let id = caller.request(&mut world, "/moved");
    world.run_for(millis(100));
    assert_eq!((caller.error(), world.seen_by(1).len()), (None, 1));
    caller.rebind(&world, "198.51.100.7:20002");
    assert_eq!(caller.response(&mut world, id).status(), Some(200));
}

#[test]
fn event_stream_ends_without_a_reset() {
    let mut world = world();
    world.backend(1, |_, _| two_events());
    let caller = QuicCaller::connect(&mut world);
    let id = caller.request(&mut world, "/");
    world.run_for(millis(100));
    assert_eq!(end_long(&mut world, Fault::Shutdown), 1);
    let response = caller.response(&mut world, id);
    assert_eq!(response.body, b"data: 1\n\ndata: 2\n\n");
}
