//! The adaptive limit in a worker. `tests/incidents/overload.rs` has whole incidents.

use std::cell::Cell;
use std::rc::Rc;

use weir_balance::backends::auto_limit::LimitStatus;
use weir_state::LimitPhase;

use crate::tests::peers::Act;
use crate::tests::site::{Caller, millis, reply, request, send, site};
use crate::tests::world::{World, load};

/// Creates a site whose responses for `/slow` have taken longer and longer, so that its clients
/// have given up. Only the responses to abandoned requests show most of that rise.
fn behind(group: &str) -> World {
    let mut world = World::site(1, "", group);
    let delay = Rc::new(Cell::new(10_000));
    let backend_delay = Rc::clone(&delay);
    world.backend(1, move |request, _| match request.target() {
        "/slow" => vec![Act::Wait(backend_delay.get()), reply("")],
        "/slow?stream" => vec![send("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n")],
        "/slow?hang" => Vec::new(),
        _ => vec![reply("")],
    });
    assert_eq!(world.get("/quick").0, 200);
    for number in 0..140_u64 {
        delay.set(10_000 + 25_000 * number.saturating_sub(20));
        let client = begin(&mut world, "/slow");
        world.go_on(&client, vec![Act::Wait(300_000), Act::Close]);
        world.run_for(millis(25));
    }
    world
}

fn status(world: &World) -> Option<LimitStatus> {
    let group = &world.tables.last().unwrap().1.groups[0];
    group.auto_limit().status(group, world.unix_micros())
}

fn phase(world: &World) -> Option<LimitPhase> {
    status(world).map(|status| status.phase)
}

fn begin(world: &mut World, target: &str) -> Caller {
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", target))]);
    world.run_for(millis(1));
    client
}

fn waiting(world: &World) -> u32 {
    world.tables[0].1.groups[0].queue().waiting()
}

#[test]
fn group_without_the_key_is_only_reported_until_it_gets_the_key() {
    let mut world = behind("");
    assert_eq!(
        (phase(&world), waiting(&world)),
        (Some(LimitPhase::Behind), 0)
    );
    world.publish(&load(&site(1, "", "requests_max = 'auto'")));
    let client = begin(&mut world, "/slow");
    world.go_on(&client, vec![Act::Wait(300_000), Act::Close]);
    world.run_for(millis(400));
    assert_eq!(phase(&world), Some(LimitPhase::Draining));
}

#[test]
fn only_the_late_url_waits_and_only_until_the_key_is_removed() {
    let mut world = behind("requests_max = 'auto'");
    let _clients = [(); 60].map(|()| begin(&mut world, "/slow?hang"));
    assert!(waiting(&world) >= 59);
    let began = world.micros();
    assert_eq!(world.get("/quick").0, 200);
    assert!(world.micros() < began + 20_000);
    world.publish(&load(&site(1, "", "")));
    world.run_for(millis(500));
    assert_eq!(waiting(&world), 0);
}

#[test]
fn waiting_requests_are_sent_when_the_queue_is_refuted() {
    let mut world = behind("requests_max = 'auto'");
    let clients = [(); 60].map(|()| begin(&mut world, "/slow"));
    world.run_for(millis(15_000));
    assert_eq!((phase(&world), waiting(&world)), (None, 0));
    for client in clients {
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    }
}

#[test]
fn configured_bounds_of_the_queue_apply() {
    let mut world = behind("requests_max = 'auto'\nqueue.length_max = 0");
    let _client = begin(&mut world, "/slow?hang");
    assert_eq!(world.get("/slow").0, 503);
}

#[test]
fn streams_free_their_slots_with_the_head_and_the_limit_ends() {
    let mut world = behind("requests_max = 'auto'");
    let _clients = [(); 40].map(|()| begin(&mut world, "/slow?stream"));
    world.run_for(millis(2_000));
    assert_eq!(
        (phase(&world), waiting(&world)),
        (Some(LimitPhase::Limiting), 0)
    );
    world.run_for(millis(6_000));
    assert_eq!(phase(&world), None);
}

#[test]
fn time_of_an_upload_does_not_count_for_the_backend() {
    let mut world = World::site(1, "", "policy = 'adaptive'");
    world.backend(1, |_, _| vec![Act::Wait(20_000), reply("")]);
    let slow = world.connect();
    let start = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\na";
    world.go_on(&slow, vec![send(start), Act::Wait(500_000), send("b")]);
    assert_eq!(world.wait_for(&slow, 0).unwrap().status(), 200);
    let usual = world.tables[0].1.groups[0].norm().usual_micros().unwrap();
    assert!(usual < 23_000.0, "{usual}");
}
