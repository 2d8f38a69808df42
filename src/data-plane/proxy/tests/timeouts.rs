//! Timeouts: which side is held responsible, and when.

use crate::tests::peers::{Act, Ending};
use crate::tests::site::{ending, millis, reply, request, request_with, send, text};
use crate::tests::world::World;

#[test]
fn client_that_sends_nothing_is_closed_after_the_head_timeout() {
    let mut world = World::site(1, "timeouts = { head = \"1s\" }", "");
    let client = world.connect();
    world.run_for(millis(900));
    assert_eq!(ending(&client), None);
    world.run_for(millis(300));
    assert_eq!(ending(&client), Some(Ending::Finished));
}

#[test]
fn unfinished_head_gets_408() {
    let mut world = World::site(1, "timeouts = { head = \"1s\" }", "");
    let client = world.connect();
    let response = world.ask(&client, "GET / HTTP/1.1\r\nHost:").unwrap();
    assert_eq!(response.status(), 408);
}

#[test]
fn unfinished_body_gets_408_after_the_timeout_of_the_client() {
    let mut world = World::site(1, "timeouts.body = '1s'", "timeouts.response = '300ms'");
    let client = world.connect();
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\nhalf";
    let response = world.ask(&client, head).unwrap();
    assert_eq!(response.status(), 408);
    assert!((1_000_000..1_100_000).contains(&response.at));
}

#[test]
fn idle_client_is_closed_after_the_idle_timeout() {
    let mut world = World::site(1, "timeouts = { idle = \"2s\" }", "");
    let client = world.connect();
    world.ask(&client, &request("GET", "/")).unwrap();
    world.run_for(millis(1_900));
    assert_eq!(ending(&client), None);
    world.run_for(millis(300));
    assert_eq!(ending(&client), Some(Ending::Finished));
}

#[test]
fn each_request_begins_the_idle_timeout_again() {
    let mut world = World::site(1, "timeouts = { idle = \"1s\" }", "");
    let client = world.connect();
    for _ in 0..5 {
        assert!(world.ask(&client, &request("GET", "/")).is_some());
        world.run_for(millis(900));
    }
}

#[test]
fn slow_body_is_served_as_long_as_it_moves() {
    let listener = "timeouts.body = \"1s\"";
    let mut world = World::site(1, listener, "timeouts = { response = \"1s\" }");
    world.backend(1, |request, _| vec![reply(&text(request))]);
    let client = world.connect();
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\n\r\n";
    let mut acts = vec![send(head)];
    for letter in ["s", "l", "o", "w", "!"] {
        acts.extend([Act::Wait(900_000), send(letter)]);
    }
    world.go_on(&client, acts);
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "slow!");
}

#[test]
fn pause_inside_a_response_ends_it() {
    let mut world = World::site(1, "", "timeouts = { response = \"500ms\" }");
    let part = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf";
    world.backend(1, move |_, _| vec![send(part)]);
    let client = world.connect();
    let began = world.micros();
    assert_eq!(world.ask(&client, &request("GET", "/")), None);
    assert!((500_000..700_000).contains(&(world.micros() - began)));
}

#[test]
fn client_that_reads_nothing_is_closed() {
    let group = "timeouts = { response = \"1s\" }";
    let mut world = with_long_response("timeouts.body = \"1s\"", group);
    let client = world.connect();
    world.go_on(&client, vec![Act::Read(false), send(&request("GET", "/"))]);
    world.run_for(millis(5_000));
    assert_eq!(world.open_links(), 0);
}

#[test]
fn last_response_survives_unread_input() {
    // The client still sends while the connection is being closed.
    let mut world = World::site(1, "limits.body_bytes = 10", "");
    let client = world.connect();
    let big = request_with("PUT", "/", &"x".repeat(200_000));
    assert_eq!(world.ask(&client, &big).unwrap().status(), 413);
}

/// Creates a site whose backend returns more than all buffers take.
fn with_long_response(listener: &str, group: &str) -> World {
    let mut world = World::site(1, listener, group);
    world.backend(1, |_, _| vec![reply(&"x".repeat(3_000_000))]);
    world
}

#[test]
fn client_may_stop_reading_for_longer_than_a_backend_may_be_silent() {
    let group = "timeouts = { response = \"500ms\" }";
    let mut world = with_long_response("timeouts.body = \"5s\"", group);
    let client = world.connect();
    let pause = Act::Wait(2_000_000);
    let acts = vec![
        Act::Read(false),
        send(&request("GET", "/")),
        pause,
        Act::Read(true),
    ];
    world.go_on(&client, acts);
    assert_eq!(world.wait_for(&client, 0).unwrap().body.len(), 3_000_000);
}

/// Returns the status of `request`, and after how many tenths of a second it came, when the first
/// of two backends has lost power with a connection in the pool.
fn ask_dead_backend(group: &str, request: &str) -> (u16, u64) {
    let mut world = World::site(2, "", group);
    let first = world.get("/").1;
    world.get("/");
    let dead = format!("10.0.0.{}:80", &first[..1]).parse().unwrap();
    for link in &mut world.network().links {
        if link.address == dead {
            link.lose();
        }
    }
    let began = world.micros();
    let status = world.fetch(request).0;
    (status, (world.micros() - began) / 100_000)
}

#[test]
fn timeouts_fire_on_time_at_a_backend_that_has_lost_power() {
    let response = "timeouts.response = \"500ms\"";
    let get = request("GET", "/");
    assert_eq!(ask_dead_backend(response, &get), (504, 5));
    let post = request_with("POST", "/", &"x".repeat(10_000));
    assert_eq!(ask_dead_backend(response, &post), (504, 5));
    let upload = request_with("POST", "/", &"x".repeat(3_000_000));
    assert_eq!(ask_dead_backend(response, &upload), (504, 5));
    let head = "PUT / HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n";
    assert_eq!(ask_dead_backend(response, head), (504, 5));
    let per_try = "retry.per_try_timeout = \"200ms\"";
    assert_eq!(ask_dead_backend(per_try, &get), (200, 2));
}

#[test]
fn client_that_stops_reading_is_closed_one_timeout_after_its_last_progress() {
    let group = "timeouts.response = \"500ms\"";
    let mut world = with_long_response("timeouts.body = \"2s\"", group);
    let client = world.connect();
    world.go_on(&client, vec![Act::Read(false), send(&request("GET", "/"))]);
    world.run_for(millis(1_900));
    assert_eq!(world.open_links(), 2);
    world.run_for(millis(300));
    assert_eq!(world.open_links(), 0);
}

#[test]
fn relay_to_a_backend_that_has_lost_power_ends_after_one_idle_timeout() {
    let mut world = World::site(1, "protocol = \"tcp\"\ntimeouts.idle = \"2s\"", "");
    let client = world.connect();
    world.ask(&client, &request("GET", "/")).unwrap();
    world.network().links.last_mut().unwrap().lose();
    world.go_on(&client, vec![send("query")]);
    world.run_for(millis(2_200));
    assert!(ending(&client).is_some());
}

#[test]
fn silent_backend_times_out_once_a_slow_client_has_caught_up() {
    let mut world = World::site(1, "", "timeouts.response = \"500ms\"");
    let head = "HTTP/1.1 200 OK\r\nContent-Length: 999999\r\n\r\n";
    world.backend(1, move |_, _| vec![send(head), send(&"x".repeat(140_000))]);
    let client = world.connect();
    world.go_on(&client, vec![Act::Read(false), send(&request("GET", "/"))]);
    world.run_for(millis(1_200));
    assert_eq!(world.open_links(), 2);
    world.go_on(&client, vec![Act::Read(true)]);
    world.run_for(millis(600));
    assert!(ending(&client).is_some());
}
