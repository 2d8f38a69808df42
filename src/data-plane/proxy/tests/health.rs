//! Backends that fail: when they are ejected, and what that changes.

use crate::tests::peers::Act;
use crate::tests::site::{millis, request, respond, send};
use crate::tests::world::World;

/// Creates a site of two backends, of which the first performs `acts` for each request.
fn with_first(group: &str, acts: Vec<Act>) -> World {
    let mut world = World::site(2, "", group);
    world.backend(1, move |_, _| acts.clone());
    world
}

#[test]
fn backend_is_ejected_after_consecutive_failures() {
    let group = "retries = 0\noutlier = { consecutive_5xx = 3, clients_min = 1 }";
    let mut world = with_first(group, vec![respond(500, "")]);
    // Without an ejection the first backend would get about half of these requests.
    for _ in 0..100 {
        world.get("/");
    }
    let count = world.seen_by(1).len();
    assert!((3..30).contains(&count), "{count} requests");
}

#[test]
fn last_usable_backend_is_never_ejected() {
    let mut world = World::site(1, "", "outlier = { consecutive_5xx = 2, clients_min = 1 }");
    world.backend(1, |_, _| vec![respond(500, "")]);
    for _ in 0..10 {
        assert_eq!(world.get("/").0, 500);
    }
}

#[test]
fn backend_that_refuses_connections_is_ejected() {
    let mut world = World::site(2, "", "outlier = { consecutive_connect_failures = 2 }");
    world.refuse(1);
    for _ in 0..10 {
        assert_eq!(world.get("/").0, 200);
    }
    assert_eq!(world.attempts_at(1), 2);
}

#[test]
fn client_that_leaves_is_no_failure_of_the_backend() {
    let mut world = with_first(
        "outlier = { consecutive_5xx = 1, clients_min = 1 }",
        Vec::new(),
    );
    for _ in 0..4 {
        let client = world.connect();
        let get = send(&request("GET", "/"));
        world.go_on(&client, vec![get, Act::Wait(1_000), Act::Close]);
        world.run_for(millis(5));
    }
    assert_eq!(world.seen_by(1).len(), 2);
}
