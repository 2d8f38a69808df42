//! Limits on backends, and requests that wait for capacity.

use crate::tests::peers::Act;
use crate::tests::site::{Caller, millis, reply, request, request_with, send, site, text};
use crate::tests::world::{World, load};

/// Creates a site with one backend that serves one request at a time, each in 5 ms.
fn narrow(group: &str) -> World {
    let mut world = World::site(0, "", &narrow_group(group));
    world.backend(1, |request, _| {
        vec![Act::Wait(5_000), reply(&text(request))]
    });
    world
}

fn narrow_group(more: &str) -> String {
    format!("{more}\nbackend = [{{ address = \"10.0.0.1:80\", requests_max = 1 }}]")
}

/// Sends a request from each of `count` clients at the same time.
fn crowd(world: &mut World, count: usize) -> Vec<Caller> {
    let clients: Vec<Caller> = (0..count).map(|_| world.connect()).collect();
    for (number, client) in clients.iter().enumerate() {
        world.go_on(
            client,
            vec![send(&request_with("PUT", "/", &number.to_string()))],
        );
        world.run_for(millis(1));
    }
    clients
}

#[test]
fn requests_wait_for_a_full_backend_and_keep_their_order() {
    let mut world = narrow("");
    let clients = crowd(&mut world, 5);
    let mut ends = Vec::new();
    for (number, client) in clients.iter().enumerate() {
        let response = world.wait_for(client, 0).unwrap();
        assert_eq!(text(&response), number.to_string());
        ends.push(response.at);
    }
    assert!(ends.is_sorted(), "{ends:?}");
    assert_eq!(world.backend_connections(1), 1);
}

#[test]
fn upload_waits_for_a_full_backend_after_another_has_refused_it() {
    let backends = "backend = [{ address = '10.0.0.1:80', requests_max = 1 }, \
                    { address = '10.0.0.2:80' }]";
    // The long body is spliced.
    for length in [100, 500_000] {
        let mut world = World::site(0, "", backends);
        world.backend(1, |request, _| {
            vec![Act::Wait(50_000), reply(&request.body.len().to_string())]
        });
        world.backend(2, |_, _| Vec::new());
        world.refuse(2);
        crowd(&mut world, 1);
        let upload = request_with("POST", "/", &"x".repeat(length));
        let (first, rest) = upload.split_at(upload.len() - length / 2);
        let client = world.connect();
        world.go_on(&client, vec![send(first), Act::Wait(10_000), send(rest)]);
        let response = world.wait_for(&client, 0).unwrap();
        assert_eq!(text(&response), length.to_string());
        assert!(world.attempts_at(2) > 0);
    }
}

#[test]
fn request_that_waits_too_long_gets_503() {
    let mut world = narrow("queue = { timeout = \"50ms\" }");
    world.backend(1, |_, _| vec![Act::Wait(500_000), reply("")]);
    let clients = crowd(&mut world, 2);
    let response = world.wait_for(&clients[1], 0).unwrap();
    assert_eq!(response.status(), 503);
    assert!(response.field("retry-after").is_some());
    assert!(response.at < 100_000);
    assert_eq!(world.wait_for(&clients[0], 0).unwrap().status(), 200);
}

#[test]
fn request_beyond_the_queue_gets_503_at_once() {
    let mut world = narrow("queue = { length_max = 1 }");
    let clients = crowd(&mut world, 3);
    assert_eq!(world.wait_for(&clients[2], 0).unwrap().status(), 503);
    assert_eq!(world.wait_for(&clients[0], 0).unwrap().status(), 200);
    assert_eq!(world.wait_for(&clients[1], 0).unwrap().status(), 200);
}

#[test]
fn client_that_leaves_the_queue_frees_its_place() {
    let mut world = narrow("queue = { length_max = 1 }");
    let clients = crowd(&mut world, 2);
    world.go_on(&clients[1], vec![Act::Close]);
    world.run_for(millis(1));
    let late = world.connect();
    let response = world.ask(&late, &request("GET", "/")).unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(world.seen_by(1).len(), 2);
}

#[test]
fn client_that_leaves_keeps_its_places_after_an_early_head() {
    // The client leaves after the head, or before it.
    for head_micros in [1, 20_000] {
        let mut world = narrow("");
        world.backend(1, move |_, _| {
            vec![
                Act::Wait(head_micros),
                send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n<"),
                Act::Wait(8_000_000),
                send(">"),
            ]
        });
        for _ in 0..200 {
            let clients = crowd(&mut world, 1);
            world.run_for(millis(10));
            world.go_on(&clients[0], vec![Act::Reset]);
            world.run_for(millis(20));
        }
        // The first three count as honest cancellations.
        assert!(world.seen_by(1).len() <= 4, "{}", world.seen_by(1).len());
    }
}

#[test]
fn waiting_requests_go_to_a_backend_that_a_new_table_adds() {
    let mut world = narrow("");
    world.backend(1, |_, _| vec![Act::Wait(1_000_000), reply("slow")]);
    world.backend(2, |_, _| vec![reply("new")]);
    let clients = crowd(&mut world, 1);
    let wide = "backend = [{ address = \"10.0.0.1:80\", requests_max = 1 }, \
                { address = \"10.0.0.2:80\" }]";
    world.publish(&load(&site(0, "", wide)));
    world.run_for(millis(1));
    for _ in 0..3 {
        assert_eq!(world.get("/").1, "new");
    }
    assert_eq!(world.wait_for(&clients[0], 0).unwrap().status(), 200);
}

#[test]
fn queue_decides_whether_requests_wait_for_the_limit_of_the_group() {
    for (keys, status) in [
        ("requests_max = 1", 200),
        ("requests_max = 1\nqueue.length_max = 0", 503),
        ("breaker.requests_max = 1", 503),
    ] {
        let mut world = World::site(2, "", keys);
        for number in 1..=2 {
            world.backend(number, |_, _| vec![Act::Wait(5_000), reply("")]);
        }
        let clients = crowd(&mut world, 2);
        assert_eq!(
            world.wait_for(&clients[1], 0).unwrap().status(),
            status,
            "{keys}"
        );
        assert_eq!(world.wait_for(&clients[0], 0).unwrap().status(), 200);
    }
}

#[test]
fn requests_wait_for_a_connection_where_these_are_limited() {
    let backend = "backend = [{ address = \"10.0.0.1:80\", connections_max = 1 }]";
    let mut world = World::site(0, "", backend);
    world.backend(1, |_, _| vec![Act::Wait(2_000), reply("")]);
    for client in crowd(&mut world, 4) {
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    }
}

#[test]
fn request_on_a_dead_connection_waits_if_no_new_one_is_permitted() {
    let limited = "breaker = { connections_max = 1 }\nbackends = [\"10.0.0.1:80\"]";
    let mut world = World::site(0, "", limited);
    world.backend(1, |request, number| match (request.target(), number) {
        ("/reset", 2) => vec![Act::Wait(1_000), Act::Reset],
        _ => vec![Act::Wait(5_000), reply("")],
    });
    assert_eq!(world.get("/").0, 200);
    let clients = [world.connect(), world.connect()];
    for (client, target) in clients.iter().zip(["/reset", "/"]) {
        world.go_on(client, vec![send(&request("GET", target))]);
    }
    for client in &clients {
        assert_eq!(world.wait_for(client, 0).unwrap().status(), 200);
    }
}
