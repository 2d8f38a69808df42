//! The adaptive limit in a worker. `tests/incidents/overload.rs` has whole incidents.

use std::sync::Arc;

use weir_balance::backends::auto_limit::AutoLimit;

use crate::tests::peers::Act;
use crate::tests::site::{Caller, millis, reply, request, send, site};
use crate::tests::world::{World, load};

/// Creates a site whose clients have given up on `/slow`, so that a limit applies to it.
fn limited(group: &str) -> (World, Arc<AutoLimit>) {
    let mut world = World::site(1, "", &format!("requests_max = 'auto'\n{group}"));
    let limit = world.tables[0].1.groups[0].auto_limit.clone().unwrap();
    world.backend(1, |request, _| match request.target() {
        "/slow" => Vec::new(),
        "/slow?stream" => vec![send("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n")],
        _ => vec![reply("")],
    });
    for _ in 0..60 {
        let client = begin(&mut world, "/slow");
        world.go_on(&client, vec![Act::Wait(600_000), Act::Close]);
        world.run_for(millis(25));
    }
    world.run_for(millis(2_000));
    assert!(limit.active().is_some());
    (world, limit)
}

fn begin(world: &mut World, target: &str) -> Caller {
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", target))]);
    world.run_for(millis(1));
    client
}

fn waiting(world: &World) -> u32 {
    world.tables[0].1.groups[0].queue.waiting()
}

#[test]
fn only_the_late_url_waits_and_only_until_the_key_is_removed() {
    let (mut world, limit) = limited("");
    let _clients = [(); 60].map(|()| begin(&mut world, "/slow"));
    assert_eq!(waiting(&world), 60 - limit.active().unwrap().size);
    let began = world.micros();
    assert_eq!(world.get("/quick").0, 200);
    assert!(world.micros() < began + 20_000);
    world.run_for(millis(6_000));
    assert!(
        waiting(&world) > 0,
        "the default timeout of the queue does not apply"
    );
    world.publish(&load(&site(1, "", "")));
    world.run_for(millis(500));
    assert_eq!(waiting(&world), 0);
}

#[test]
fn configured_bounds_of_the_queue_apply() {
    let (mut world, _) = limited("queue.length_max = 0");
    let _clients = [(); 10].map(|()| begin(&mut world, "/slow"));
    assert_eq!(world.get("/slow").0, 503);
}

#[test]
fn streams_free_their_places_with_the_head_and_the_limit_ends() {
    let (mut world, limit) = limited("");
    let _clients = [(); 40].map(|()| begin(&mut world, "/slow?stream"));
    assert_eq!(waiting(&world), 0);
    world.run_for(millis(20_000));
    assert_eq!(limit.active(), None);
}

#[test]
fn time_of_an_upload_does_not_count_for_the_backend() {
    let mut world = World::site(1, "", "policy = 'adaptive'");
    world.backend(1, |_, _| vec![Act::Wait(20_000), reply("")]);
    let slow = world.connect();
    let start = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\na";
    world.go_on(&slow, vec![send(start), Act::Wait(500_000), send("b")]);
    assert_eq!(world.wait_for(&slow, 0).unwrap().status(), 200);
    let usual = world.tables[0].1.groups[0].norm.usual_micros().unwrap();
    assert!(usual < 23_000.0, "{usual}");
}
