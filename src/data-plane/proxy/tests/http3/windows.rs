//! Windows that grow for distant clients, and return to the pool. All times are virtual.

use quinn_proto::TransportConfig;
use weir_http::h2::WindowGrowth;
use weir_http::h3::Http3Code;
use weir_http::h3::client::{data_frame, last_go_away};

use super::*;
use crate::tests::memory::run_out_of_memory;
use crate::tests::peers::{Act, Service};

const KIB: u32 = 1024;
const ROUND_TRIP_MICROS: u64 = 100_000;

/// Windows of an eighth of the default size, which take less time to fill.
const SMALL: &str = "tls = {}\nhttp3 = { connection_window = '128KiB', stream_window = '256KiB' }";

fn distant_world(listener: &str) -> World {
    let world = world_with(1, 1, listener);
    world.network().udp.rule.delay = ROUND_TRIP_MICROS / 2;
    world
}

/// Creates a world whose backend reads no request body.
fn stalled_world() -> World {
    let mut world = distant_world(SMALL);
    world.serve(
        "10.0.0.1:80",
        Service::Early,
        Box::new(|_, request, _| match request.target() {
            "/upload" => vec![Act::Read(false)],
            _ => vec![reply("")],
        }),
    );
    world
}

fn connect_with_window(world: &mut World, bytes: u32) -> QuicCaller {
    let mut transport = TransportConfig::default();
    transport.stream_receive_window(bytes.into());
    let mut config = settings();
    config.transport_config(transport.into());
    QuicCaller::connect_with(world, config)
}

fn upload(world: &mut World, caller: &QuicCaller, length: usize) -> StreamId {
    let declared = length.to_string();
    let head = request_frame(
        "POST",
        "a.test",
        "/upload",
        &[("content-length", &declared)],
    );
    let frames = [head, data_frame(&vec![b'x'; length])].concat();
    caller.open(world, Dir::Bi, &frames, true)
}

fn growth(world: &mut World) -> u32 {
    world
        .worker()
        .data_plane
        .cx
        .conns
        .streams
        .window_pool()
        .taken()
}

fn has_go_away(caller: &QuicCaller) -> bool {
    last_go_away(&caller.client.borrow().control).is_some()
}

#[test]
fn download_outgrows_the_initial_window_and_returns_the_growth() {
    let mut world = distant_world(HTTP3);
    let caller = connect_with_window(&mut world, 8192 * KIB);
    let id = caller.request(&mut world, "/bytes/4000000");
    let mut received = 0;
    let mut most = 0;
    while caller.client.borrow().outcomes.is_empty() {
        world.run_for(millis(ROUND_TRIP_MICROS / 1000));
        let total = world.network().udp.peers[caller.at].bytes.1;
        most = most.max(total - std::mem::replace(&mut received, total));
    }
    assert!(most > 1_000_000, "{most} bytes in a round trip");
    assert_eq!(caller.response(&mut world, id).body.len(), 4_000_000);
    world.run_for(millis(100));
    assert_eq!(growth(&mut world), 0);
}

#[test]
fn reader_that_pauses_loses_its_growth() {
    let mut world = distant_world(HTTP3);
    let caller = connect_with_window(&mut world, 1500 * KIB);
    caller.client.borrow_mut().is_reading = false;
    caller.request(&mut world, "/bytes/2000000");
    run_until(&mut world, |world| growth(world) > 0);
    world.run_for(millis(3000));
    assert_eq!((growth(&mut world), caller.error()), (0, None));
}

#[test]
fn client_that_stops_acknowledging_keeps_its_bytes_counted_until_it_is_closed() {
    let mut world = distant_world(HTTP3);
    let caller = connect_with_window(&mut world, 8192 * KIB);
    caller.request(&mut world, "/bytes/3000000");
    run_until(&mut world, |world| growth(world) > 0);
    world.network().udp.rule.loss_percent = 100;
    world.run_for(millis(5000));
    assert!(growth(&mut world) > 0);
    run_until(&mut world, |world| growth(world) == 0);
}

#[test]
fn upload_grows_to_the_window_of_its_stream_and_repays_the_pool() {
    let mut world = distant_world(SMALL);
    let caller = QuicCaller::connect(&mut world);
    let id = upload(&mut world, &caller, 1_500_000);
    run_until(&mut world, |world| growth(world) == 256 * KIB);
    assert_eq!(caller.response(&mut world, id).body, b"/upload 1500000");
    assert!(growth(&mut world) <= 32 * KIB, "{}", growth(&mut world));
}

#[test]
fn stalled_uploads_hold_up_no_other_request() {
    let mut world = stalled_world();
    let caller = QuicCaller::connect(&mut world);
    for _ in 0..5 {
        upload(&mut world, &caller, 1_000_000);
    }
    world.run_for(millis(3000));
    assert_eq!(growth(&mut world), 5 * 256 * KIB);
    // Together these need more than the free part of the window.
    let padding = "x".repeat(7000);
    let request = request_frame("GET", "a.test", "/", &[("x", &padding)]);
    for _ in 0..30 {
        let began = world.micros();
        assert_eq!(caller.fetch(&mut world, &request).status(), Some(200));
        assert!(world.micros() - began < 3 * ROUND_TRIP_MICROS);
    }
    assert!(!has_go_away(&caller));
}

#[test]
fn without_the_pool_stalled_uploads_send_the_client_to_another_connection() {
    let mut world = stalled_world();
    let pool = world.worker().data_plane.cx.conns.streams.window_pool();
    let mut others: Vec<_> = (0..200).map(|_| WindowGrowth::new(pool.clone())).collect();
    for other in &mut others {
        other.take(u32::MAX);
    }
    let caller = QuicCaller::connect(&mut world);
    upload(&mut world, &caller, 1_000_000);
    run_until(&mut world, |_| has_go_away(&caller));
    assert!(world.micros() < 4_000_000, "{} us", world.micros());
    assert_eq!(caller.error(), None);
}

#[test]
fn connection_does_not_keep_the_credit_of_cancelled_uploads() {
    let mut world = stalled_world();
    let windows = "tls = {}\nhttp3 = { connection_window = '64KiB', stream_window = '5MiB' }";
    world.publish(&load(&site(1, windows, "")));
    world.run_for(millis(1));
    let caller = QuicCaller::connect(&mut world);
    let head = request_frame("POST", "a.test", "/upload", &[]);
    let frames = [head, data_frame(&vec![b'x'; 800_000])].concat();
    let id = caller.open(&mut world, Dir::Bi, &frames, false);
    run_until(&mut world, |world| growth(world) == 5120 * KIB);
    let code = (Http3Code::RequestCancelled as u32).into();
    caller
        .act(&world, |client| {
            client.connection.send_stream(id).reset(code)
        })
        .unwrap();
    world.run_for(millis(6000));
    assert_eq!(growth(&mut world), 0);
}

#[test]
fn streams_that_are_reset_and_rejected_earn_no_credit() {
    let listener = format!("{SMALL}\nlimits.requests_per_connection = 1");
    let mut world = world_with(1, 1, &listener);
    world.backend(1, |_, _| vec![Act::Wait(10_000_000), reply("")]);
    let caller = QuicCaller::connect(&mut world);
    caller.request(&mut world, "/");
    // After the second GOAWAY, streams are rejected without being read.
    world.run_for(millis(2500));
    for _ in 0..40 {
        let id = caller.open(&mut world, Dir::Bi, &[0; 4000], false);
        caller.act(&world, |client| {
            let mut stream = client.connection.send_stream(id);
            stream.reset(0_u32.into()).unwrap();
        });
        world.run_for(millis(50));
    }
    let credit = caller.act(&world, |client| {
        let id = client.connection.streams().open(Dir::Bi).unwrap();
        let mut stream = client.connection.send_stream(id);
        stream.write(&vec![0; 256 << 10]).unwrap()
    });
    assert!(credit <= 128 << 10, "{credit} bytes");
}

#[test]
fn loss_without_a_queue_slows_cubic_down_but_not_the_default() {
    let default = micros_for_download_after_loss(HTTP3);
    let cubic = micros_for_download_after_loss("tls = {}\nhttp3.congestion_control = 'cubic'");
    assert!(2 * default < cubic, "{default} and {cubic} us");
}

fn micros_for_download_after_loss(listener: &str) -> u64 {
    let mut world = distant_world(listener);
    let caller = QuicCaller::connect(&mut world);
    world.run_for(millis(1000));
    // The three packets of this response are lost once.
    let id = caller.request(&mut world, "/bytes/3000");
    world.network().udp.rule.loss_percent = 100;
    world.run_for(millis(60));
    world.network().udp.rule.loss_percent = 0;
    caller.response(&mut world, id);
    let began = world.micros();
    caller.download(&mut world, 1_000_000);
    world.micros() - began
}

#[test]
fn client_with_unread_responses_is_aborted_when_memory_runs_out() {
    let mut world = world();
    let modest = QuicCaller::connect(&mut world);
    let hoarder = QuicCaller::connect(&mut world);
    hoarder.act(&world, |client| client.is_reading = false);
    hoarder.request(&mut world, "/bytes/1260000");
    world.run_for(millis(200));

    run_out_of_memory(&mut world);
    assert_eq!(modest.get(&mut world, "/").status(), Some(200));
    assert!(hoarder.error().is_some());
    assert_eq!((stats(&world).connections.read(), world.buffers()), (1, 0));
}
