//! What a worker aborts when the memory of its node is almost full.

use weir_balance::admission::memory_reserve::MemoryLevel;
use weir_balance::admission::overload::ResourceReading;
use weir_config::Overload;
use weir_http::h2::Http2Settings;
use weir_runtime::driver::{Driver, Event};

use crate::tests::peers::Act;
use crate::tests::site::{ending, millis, reply, request, send};
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::world::World;
use crate::worker::memory::abort_largest;

/// Lets the worker act as if its memory were full.
pub(super) fn run_out_of_memory(world: &mut World) {
    let reading = ResourceReading {
        cgroup: (160 << 10, 160 << 10),
        ..ResourceReading::default()
    };
    let full = MemoryLevel::new(&reading, &Overload::default(), 1).unwrap();
    assert!(abort_largest(&mut world.worker().data_plane, full));
}

#[test]
fn largest_holders_are_aborted_and_small_requests_go_on() {
    let padding = "x".repeat(60_000);
    for large in [
        format!("GET / HTTP/1.1\r\nHost: h\r\nX: {padding}"),
        format!("PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 99999\r\n\r\n{padding}"),
        request("GET", "/long"),
    ] {
        let listener = "tls = {}\nlimits.head_bytes = '64KiB'";
        let mut world = World::site(1, listener, "request_buffering = '1MiB'");
        world.backend(1, |request, _| match request.target() {
            "/long" => vec![reply(&"x".repeat(1_000_000))],
            _ => vec![Act::Wait(200_000), reply("")],
        });
        let idle = world.connect();
        let hoarder = world.connect();
        let modest = world.connect();
        world.go_on(&hoarder, vec![Act::Read(false), send(&large)]);
        world.go_on(&modest, vec![send(&request("GET", "/"))]);
        world.run_for(millis(50));

        run_out_of_memory(&mut world);
        world.go_on(&hoarder, vec![Act::Read(true)]);
        assert_eq!(world.wait_for(&hoarder, 0), None);
        assert_eq!(world.wait_for(&modest, 0).unwrap().status(), 200);
        assert_eq!(ending(&idle), None);
        world.run_for(millis(50));
        assert_eq!(world.buffers(), 0);
    }
}

#[test]
fn large_http2_stream_is_aborted_and_its_connection_goes_on() {
    let mut world = World::site(1, HTTP2, "request_buffering = '1MiB'");
    world.backend(1, |_, _| vec![Act::Wait(20_000), reply("")]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let large = browser.ask(
        &world,
        "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 60001\r\n\r\n",
    );
    browser.send_body(&world, large, &vec![b'x'; 60_000]);
    let small = browser.ask(&world, &request("GET", "/"));
    browser.run(&mut world, 5, true);

    run_out_of_memory(&mut world);
    browser.run(&mut world, 30, true);
    assert_eq!(browser.resets.len(), 1);
    assert_eq!(browser.message(small).status(), 200);
    assert_eq!(world.buffers(), 0);
}

#[test]
fn http2_connection_with_an_unfinished_head_is_aborted() {
    let mut world = World::site(1, HTTP2, "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    browser.run(&mut world, 5, true);
    let frame = [&b"\0\x3f\0\x01\0\0\0\0\x01"[..], &[0; 0x3f00]].concat();
    world.go_on(&browser.client, vec![Act::Send(frame)]);
    world.run_for(millis(5));

    run_out_of_memory(&mut world);
    world.run_for(millis(5));
    assert!(ending(&browser.client).is_some());
}

#[test]
fn block_of_http2_requests_expands_only_within_the_allowance() {
    let mut world = World::site(1, HTTP2, "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    browser.run(&mut world, 5, true);
    let mut frames = Vec::new();
    for stream in (1..40).step_by(2) {
        frames.extend([0, 0, 6, 1, 5, 0, 0, 0, stream]);
        frames.extend(b"\x82\x86\x84\x01\x01h");
    }
    let conns = &mut world.worker().data_plane.cx.conns;
    let key = conns.keys_from(0).next().unwrap();
    conns.driver.buffers().renew_allowance(Some(40_000));
    conns.receive_frames(key, &frames);
    assert_eq!(world.buffers(), 3);
    world.run_for(millis(1_100));
    assert_eq!(world.requests_with(200), 20);
}

#[test]
fn idle_connections_are_aborted_if_nothing_else_is_left() {
    let mut world = World::site(1, "", "");
    for _ in 0..20 {
        world.connect();
    }
    world.run_for(millis(5));
    run_out_of_memory(&mut world);
    world.run_for(millis(5));
    assert_eq!(world.open_links(), 10);
}

#[test]
fn bytes_of_a_stream_count_again_when_they_are_processed() {
    let mut world = World::site(1, HTTP2, "");
    Browser::connect(&mut world, Http2Settings::default()).run(&mut world, 5, true);
    let conns = &mut world.worker().data_plane.cx.conns;
    let key = conns.keys_from(0).next().unwrap();
    conns.receive_frames(key, b"\0\0\x06\x01\x05\0\0\0\x01\x82\x86\x84\x01\x01h");
    conns.driver.buffers().renew_allowance(Some(10));
    let Some(Event::Received { segment, .. }) = conns.next_stream_event() else {
        panic!("no request has arrived");
    };
    conns.give_back(segment);
    assert!(conns.driver.buffers().is_allowance_used());
}
