//! `requests_max = "auto"`. The tests set the limit, as the control thread does.

use std::sync::Arc;

use weir_balance::backends::auto_limit::AutoLimit;
use weir_base::auto_limit::LimitState;

use crate::tests::peers::Act;
use crate::tests::site::{Caller, millis, reply, request, respond, send, site};
use crate::tests::world::{World, load};

/// Creates a site whose group has a limit of one request.
fn limited(backends: u8, group: &str) -> (World, Arc<AutoLimit>) {
    let world = World::site(backends, "", &format!("requests_max = 'auto'\n{group}"));
    let limit = world.tables[0].1.groups[0].auto_limit.clone().unwrap();
    limit.set(LimitState::default(), Some(1));
    (world, limit)
}

fn begin(world: &mut World, request: &str) -> Caller {
    let client = world.connect();
    world.go_on(&client, vec![send(request)]);
    world.run_for(millis(1));
    client
}

#[test]
fn requests_wait_until_the_limit_rises_or_ends() {
    let (mut world, limit) = limited(1, "");
    world.backend(1, |_, _| vec![Act::Wait(100_000), reply("")]);
    let clients = [(); 5].map(|()| begin(&mut world, &request("GET", "/")));
    let usage = limit.take_usage();
    assert_eq!((usage.in_flight, usage.waiting), (1, 4));
    for (part, sent) in [(Some(3), 3), (None, 5)] {
        limit.set(LimitState::default(), part);
        world.run_for(millis(5));
        assert_eq!(world.seen_by(1).len(), sent);
    }
    for client in &clients {
        assert_eq!(world.wait_for(client, 0).unwrap().status(), 200);
    }
    let usage = limit.take_usage();
    assert_eq!((usage.in_flight, usage.responded.count()), (0, 5));
    let time = usage.responded.typical().unwrap();
    assert!((millis(99)..millis(103)).contains(&time), "{time:?}");
}

#[test]
fn stream_and_tunnel_free_their_place_with_the_head() {
    let upgrade = "connection: upgrade\r\nupgrade: websocket";
    for (fields, head) in [
        ("accept: */*", "200 OK\r\ncontent-length: 9".to_owned()),
        (upgrade, format!("101 Switching Protocols\r\n{upgrade}")),
    ] {
        let (mut world, limit) = limited(1, "");
        world.backend(1, move |_, _| {
            vec![Act::Wait(10_000), send(&format!("HTTP/1.1 {head}\r\n\r\n"))]
        });
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{fields}\r\n\r\n");
        let _clients = [(); 3].map(|()| begin(&mut world, &request));
        assert_eq!(world.seen_by(1).len(), 1);
        world.run_for(millis(50));
        assert_eq!((world.seen_by(1).len(), limit.in_flight()), (3, 0));
    }
}

#[test]
fn open_streams_do_not_put_their_client_behind_others() {
    let (mut world, _) = limited(1, "queue.fair_by = { query = 't' }");
    world.backend(1, |request, _| {
        let response = match request.target() {
            "/s?t=a" => send("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n"),
            _ => reply(""),
        };
        vec![Act::Wait(20_000), response]
    });
    let targets = [
        "/?t=c", "/s?t=a", "/s?t=a", "/?t=a", "/?t=b", "/?t=b", "/?t=b",
    ];
    let clients = targets.map(|target| begin(&mut world, &request("GET", target)));
    let of_a = world.wait_for(&clients[3], 0).unwrap().at;
    let last_of_b = world.wait_for(&clients[6], 0).unwrap().at;
    assert!(of_a < last_of_b, "{of_a} {last_of_b}");
}

#[test]
fn client_that_leaves_and_timeout_count_as_abandoned() {
    let (mut world, limit) = limited(1, "timeouts.response = '200ms'");
    world.backend(1, |_, _| Vec::new());
    let leaving = begin(&mut world, &request("GET", "/"));
    let patient = begin(&mut world, &request("GET", "/"));
    world.go_on(&leaving, vec![Act::Wait(50_000), Act::Close]);
    assert_eq!(world.wait_for(&patient, 0).unwrap().status(), 504);
    let usage = limit.take_usage();
    assert_eq!((usage.in_flight, usage.abandoned.count()), (0, 2));
    assert_eq!(usage.responded.count(), 0);
}

#[test]
fn retry_gets_the_place_of_a_failure_whose_time_does_not_count() {
    let (mut world, limit) = limited(2, "policy = 'round_robin'\nretry.on = ['5xx']");
    world.backend(1, |_, _| vec![respond(503, "")]);
    world.backend(2, |_, _| vec![reply("")]);
    for _ in 0..2 {
        assert_eq!(world.get("/").0, 200);
    }
    assert!(!world.seen_by(1).is_empty());
    let usage = limit.take_usage();
    assert_eq!((usage.in_flight, usage.responded.count()), (0, 2));
}

#[test]
fn request_that_outlasts_the_key_frees_its_place() {
    let (mut world, limit) = limited(1, "");
    world.backend(1, |_, _| vec![Act::Wait(3_000_000), reply("")]);
    // A request that cannot be retried moves to the new table while it is in flight.
    let client = begin(&mut world, &request("POST", "/"));
    world.publish(&load(&site(1, "", "")));
    world.run_for(millis(2_000));
    assert_eq!(world.tables_held(), 1);
    assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    assert_eq!(limit.in_flight(), 0);
}

#[test]
fn time_of_an_upload_counts_neither_for_the_limit_nor_for_the_policy() {
    let (mut world, limit) = limited(1, "policy = 'adaptive'");
    world.backend(1, |_, _| vec![Act::Wait(20_000), reply("")]);
    let start = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\na";
    let slow = begin(&mut world, start);
    world.go_on(&slow, vec![Act::Wait(500_000), send("b")]);
    assert_eq!(world.wait_for(&slow, 0).unwrap().status(), 200);
    let time = limit.take_usage().responded.typical().unwrap();
    assert!((millis(19)..millis(23)).contains(&time), "{time:?}");
    let usual = world.tables[0].1.groups[0].norm.usual_micros().unwrap();
    assert!(usual < 23_000.0, "{usual}");

    let leaving = begin(&mut world, start);
    world.go_on(&leaving, vec![Act::Wait(500_000), Act::Close]);
    world.run_for(millis(600));
    let usage = limit.take_usage();
    assert_eq!((usage.in_flight, usage.abandoned.count()), (0, 0));
}
