//! Hedging: a second copy of a request that takes long.

use crate::tests::peers::Act;
use crate::tests::site::{millis, reply, request, request_with, respond, text};
use crate::tests::world::World;

/// Two backends, of which the first takes `first` microseconds and the second `second`.
fn hedged(first: u64, second: u64) -> World {
    let mut world = World::site(2, "", "hedge = \"10ms\"");
    world.backend(1, move |_, _| vec![Act::Wait(first), reply("1")]);
    world.backend(2, move |_, _| vec![Act::Wait(second), reply("2")]);
    world
}

/// Returns the bodies of two responses and the time both took, in milliseconds.
fn two(world: &mut World, request: &str) -> (Vec<String>, u64) {
    let client = world.connect();
    let began = world.micros();
    let mut bodies: Vec<String> = (0..2)
        .map(|_| text(&world.ask(&client, request).unwrap()))
        .collect();
    bodies.sort_unstable();
    (bodies, (world.micros() - began) / 1000)
}

#[test]
fn slow_response_is_overtaken_by_another_backend() {
    let mut world = hedged(100_000, 0);
    let (bodies, took) = two(&mut world, &request("GET", "/"));
    assert_eq!(bodies, ["2", "2"]);
    assert!(took < 30, "{took} ms");
}

#[test]
fn late_response_of_the_slower_backend_reaches_no_client() {
    let mut world = hedged(15_000, 0);
    let client = world.connect();
    for _ in 0..6 {
        let response = world.ask(&client, &request("GET", "/")).unwrap();
        assert_eq!(text(&response), "2");
        world.run_for(millis(20));
    }
    assert_eq!(client.borrow().talk.reader.messages.len(), 6);
}

#[test]
fn fast_response_needs_no_second_copy() {
    let mut world = hedged(2_000, 2_000);
    two(&mut world, &request("GET", "/"));
    assert_eq!(world.seen_by(1).len() + world.seen_by(2).len(), 2);
}

#[test]
fn post_is_never_sent_twice() {
    let mut world = hedged(50_000, 50_000);
    two(&mut world, &request_with("POST", "/", "x"));
    assert_eq!(world.seen_by(1).len() + world.seen_by(2).len(), 2);
}

#[test]
fn error_of_one_copy_leaves_the_other() {
    let mut world = hedged(30_000, 0);
    world.backend(2, |_, _| vec![respond(500, "broken")]);
    let client = world.connect();
    for _ in 0..2 {
        let response = world.ask(&client, &request("GET", "/")).unwrap();
        assert!(["1", "broken"].contains(&&*text(&response)));
    }
    assert!(!world.seen_by(1).is_empty());
}

#[test]
fn reset_of_one_copy_leaves_the_other() {
    let mut world = hedged(30_000, 0);
    world.backend(2, |_, _| vec![Act::Reset]);
    let (bodies, _) = two(&mut world, &request("GET", "/"));
    assert_eq!(bodies, ["1", "1"]);
}

#[test]
fn two_silent_backends_give_504_once() {
    let group = "hedge = \"10ms\"\ntimeouts = { response = \"200ms\" }";
    let mut world = World::site(2, "", group);
    for number in 1..=2 {
        world.backend(number, |_, _| Vec::new());
    }
    let client = world.connect();
    assert_eq!(
        world.ask(&client, &request("GET", "/")).unwrap().status(),
        504
    );
    world.run_for(millis(500));
    assert_eq!(client.borrow().talk.reader.messages.len(), 1);
}
