//! What a worker aborts when the memory of its node is almost full.

use weir_balance::admission::memory_reserve::MemoryLevel;
use weir_balance::admission::overload::ResourceReading;
use weir_config::Overload;

use crate::tests::peers::Act;
use crate::tests::site::{ending, millis, reply, request, send};
use crate::tests::world::World;
use crate::worker::memory::abort_largest;

#[test]
fn largest_holders_are_aborted_and_small_requests_go_on() {
    let reading = ResourceReading {
        cgroup: (160 << 10, 160 << 10),
        ..ResourceReading::default()
    };
    let full = MemoryLevel::new(&reading, &Overload::default(), 1).unwrap();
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

        assert!(abort_largest(&mut world.worker().data_plane, full));
        world.go_on(&hoarder, vec![Act::Read(true)]);
        assert_eq!(world.wait_for(&hoarder, 0), None);
        assert_eq!(world.wait_for(&modest, 0).unwrap().status(), 200);
        assert_eq!(ending(&idle), None);
        world.run_for(millis(50));
        assert_eq!(world.buffers(), 0);
    }
}
