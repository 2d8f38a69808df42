//! The adaptive limit in a worker. `tests/incidents/overload.rs` has whole incidents.

use std::net::Ipv4Addr;

use serde_json::json;
use weir_balance::backends::auto_limit::LimitStatus;
use weir_state::LimitPhase;

use crate::tests::peers::Act;
use crate::tests::site::{Caller, WEB, millis, reply, request, send, site};
use crate::tests::world::{World, load};

/// The keys of a group with an adaptive limit, for which all requests are those of client 0.
pub(super) const AUTO_WITH_ONE_CLIENT: &str = "requests_max = 'auto'\nqueue.fair_by = false";

/// Lets that client have one request in flight, as if a previous process had found this cap.
pub(super) fn cap_the_only_client(world: &World) {
    let cap = json!({
        "size": 1, "floor": 0, "is_flood": false, "idle": 0, "idle_here": 0, "age": 0, "credit": 0
    });
    let handed = json!({"usual": [], "caps": [[{"Client": 0}, cap]]});
    let handed = serde_json::from_value(handed).unwrap();
    let controller = world.tables[0].1.groups[0].auto_limit().controller();
    controller.take_over(&handed, world.unix_micros());
}

/// Creates a site whose responses for `/slow` have taken longer and longer, so that its clients
/// have given up. Only the responses to abandoned requests show most of that rise.
fn behind(site: &str, group: &str) -> World {
    let mut world = slow_site(site, group);
    for number in 0..140 {
        fall_behind(&mut world, number);
    }
    world
}

fn slow_site(site: &str, group: &str) -> World {
    with_slow_backend(World::site(1, site, group))
}

fn with_slow_backend(mut world: World) -> World {
    world.backend(1, |request, _| match request.target() {
        "/slow?stream" => vec![send("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n")],
        "/slow?hang" => Vec::new(),
        target => match target.strip_prefix("/slow?millis=") {
            Some(time) => vec![Act::Wait(1000 * time.parse::<u64>().unwrap()), reply("")],
            None => vec![reply("")],
        },
    });
    world
}

/// Sends a request that takes longer than the one before, for a client that waits 300 ms. Now and
/// then, another client requests `/quick`.
fn fall_behind(world: &mut World, number: u64) {
    if number.is_multiple_of(10) {
        begin(world, "/quick");
    }
    let time = 10 + 25 * number.saturating_sub(20);
    let client = begin(world, &format!("/slow?millis={time}"));
    world.go_on(&client, vec![Act::Wait(300_000), Act::Close]);
    world.run_for(millis(25));
}

fn status(world: &World) -> Option<LimitStatus> {
    let group = &world.tables.last().unwrap().1.groups[0];
    group.auto_limit().status(world.unix_micros())
}

fn phase(world: &World) -> Option<LimitPhase> {
    status(world).map(|status| status.phase)
}

/// Connects from an address that no other client has.
fn connect(world: &mut World) -> Caller {
    let client = world.client(WEB, Vec::new());
    let ip = Ipv4Addr::from_bits(0x0a80_0000 + (world.micros() / 1000) as u32);
    client.borrow().set_ip(&mut world.network(), ip.into());
    world.run_for(millis(1));
    client
}

fn begin(world: &mut World, target: &str) -> Caller {
    let client = connect(world);
    world.go_on(&client, vec![send(&request("GET", target))]);
    world.run_for(millis(1));
    client
}

fn waiting(world: &World) -> u32 {
    world.tables[0].1.groups[0].queue().waiting()
}

#[test]
fn group_without_the_key_is_only_reported_until_it_gets_the_key() {
    let mut world = slow_site("", "");
    // The limit must know the usual traffic from before it had the key.
    for number in (0..20).cycle().take(500).chain(0..140) {
        fall_behind(&mut world, number);
    }
    assert_eq!(
        (phase(&world), waiting(&world)),
        (Some(LimitPhase::Behind), 0)
    );
    world.publish(&load(&site(1, "", "requests_max = 'auto'")));
    let has_started = (140..260).any(|number| {
        fall_behind(&mut world, number);
        phase(&world) == Some(LimitPhase::Draining)
    });
    assert!(has_started);
}

#[test]
fn clients_count_as_lost_although_their_requests_go_on() {
    let world = behind("ignore_client_abort = true", "requests_max = 'auto'");
    assert_eq!(phase(&world), Some(LimitPhase::Draining));
}

#[test]
fn only_the_late_url_waits_and_only_until_the_key_is_removed() {
    let mut world = behind("", "requests_max = 'auto'");
    let _clients = [(); 60].map(|()| begin(&mut world, "/slow?hang"));
    assert!(waiting(&world) >= 59);
    let began = world.micros();
    assert_eq!(world.get("/quick").0, 200);
    assert!(world.micros() < began + 20_000);
    world.publish(&load(&site(1, "", "")));
    world.run_for(millis(500));
    assert_eq!(waiting(&world), 0);
}

/// It got 504, although the other backend would have served it.
#[test]
fn timeout_at_a_hanging_backend_is_retried_during_a_drain() {
    let keys = "policy = 'round_robin'\nretry.per_try_timeout = '7s'\nrequests_max = 'auto'";
    let mut world = with_slow_backend(World::site(2, "", keys));
    world.backend(2, |_, _| Vec::new());
    let clients = [(); 2].map(|()| begin(&mut world, "/slow"));
    for number in 0..240 {
        fall_behind(&mut world, number);
    }
    assert_eq!(phase(&world), Some(LimitPhase::Draining));
    for client in clients {
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    }
}

#[test]
fn waiting_requests_are_sent_when_the_queue_is_refuted() {
    let mut world = behind("", "requests_max = 'auto'");
    let clients = [(); 60].map(|()| begin(&mut world, "/slow?millis=3000"));
    world.run_for(millis(15_000));
    assert_eq!((phase(&world), waiting(&world)), (None, 0));
    for client in clients {
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    }
}

#[test]
fn configured_bounds_of_the_queue_apply() {
    let mut world = behind("", "requests_max = 'auto'\nqueue.length_max = 0");
    let _client = begin(&mut world, "/slow?hang");
    assert_eq!(world.get("/slow").0, 503);
}

#[test]
fn streams_free_their_slots_with_the_head_and_the_limit_ends() {
    let mut world = behind("", "requests_max = 'auto'");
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

#[test]
fn uploads_that_take_longer_and_longer_do_not_start_the_limit() {
    let mut world = World::site(1, "", "requests_max = 'auto'");
    world.backend(1, |_, _| vec![Act::Wait(20_000), reply("")]);
    let start = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\na";
    for number in 0..200_u64 {
        let pause = Act::Wait(25_000 * number.saturating_sub(20));
        let end = if number % 2 == 0 {
            send("b")
        } else {
            Act::Close
        };
        let client = connect(&mut world);
        world.go_on(&client, vec![send(start), pause, end]);
        world.run_for(millis(25));
        assert_eq!(phase(&world), None, "{number}");
    }
}
