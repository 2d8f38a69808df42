//! Failures of backends: when a request is retried, and the response if it is not.

use crate::tests::peers::{Act, Ending};
use crate::tests::rule::Fate;
use crate::tests::site::{
    NO_QUEUE, ending, millis, reply, request, request_with, respond, send, site, text,
};
use crate::tests::world::{World, load};

/// Creates a site of two backends, of which the first performs `acts` for each request.
fn with_first(group: &str, acts: Vec<Act>) -> World {
    let mut world = World::site(2, "", group);
    world.backend(1, move |_, _| acts.clone());
    world
}

/// Sends two requests, one of which reaches the first backend, and returns both statuses.
fn two(world: &mut World, request: &str) -> [u16; 2] {
    let mut statuses = [world.fetch(request).0, world.fetch(request).0];
    statuses.sort_unstable();
    statuses
}

#[test]
fn refused_connection_sends_even_a_post_to_another_backend() {
    let mut world = World::site(2, "", "");
    world.refuse(1);
    assert_eq!(two(&mut world, &request_with("POST", "/", "x")), [200; 2]);
    assert_eq!(world.seen_by(2).len(), 2);
}

#[test]
fn refused_connections_to_all_backends_give_502_without_a_queue() {
    let mut world = World::site(2, "", NO_QUEUE);
    world.refuse(1);
    world.refuse(2);
    assert_eq!(world.get("/").0, 502);
}

#[test]
fn refused_connection_without_retries_gives_502() {
    let mut world = World::site(2, "", "retries = 0");
    world.refuse(1);
    assert_eq!(two(&mut world, &request("GET", "/")), [200, 502]);
}

#[test]
fn idempotent_request_is_repeated_after_a_reset_before_the_response() {
    let mut world = with_first("", vec![Act::Reset]);
    assert_eq!(two(&mut world, &request("GET", "/")), [200; 2]);
}

#[test]
fn default_policy_avoids_a_backend_whose_429_is_retried() {
    let group = "policy = \"adaptive\"\nretry = { on = [\"429\"], budget_percent = 100 }";
    let mut world = with_first(group, vec![respond(429, "")]);
    for _ in 0..100 {
        assert_eq!(world.get("/").0, 200);
    }
    let wasted = world.seen_by(1).len();
    assert!(wasted < 30, "{wasted}");
}

#[test]
fn post_is_not_repeated_after_a_reset() {
    let mut world = with_first("", vec![Act::Reset]);
    assert_eq!(two(&mut world, &request_with("POST", "/", "x")), [200, 502]);
    assert_eq!(world.seen_by(2).len(), 1);
}

#[test]
fn idempotent_request_is_not_repeated_after_a_part_of_a_response_head() {
    let part = vec![
        send("HTTP/1.1 200 OK\r\nContent-"),
        Act::Wait(500),
        Act::Reset,
    ];
    let mut world = with_first("", part);
    assert_eq!(two(&mut world, &request("GET", "/")), [200, 502]);
    assert_eq!(world.seen_by(2).len(), 1);
}

#[test]
fn response_that_breaks_off_ends_the_client_connection() {
    let part = send("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf");
    let mut world = World::site(1, "", "");
    world.backend(1, move |_, _| {
        vec![part.clone(), Act::Wait(500), Act::Reset]
    });
    let client = world.connect();
    assert_eq!(world.ask(&client, &request("GET", "/")), None);
    let talk = &client.borrow().talk;
    assert_eq!(text(&talk.reader.messages[0]), "half");
    assert_eq!(world.seen_by(1).len(), 1);
}

#[test]
fn response_until_close_that_breaks_off_resets_the_client() {
    let mut world = World::site(1, "", "");
    let part = send("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nhalf");
    world.backend(1, move |_, _| {
        vec![part.clone(), Act::Wait(500), Act::Reset]
    });
    let client = world.connect();
    let old = "GET / HTTP/1.0\r\nHost: h\r\n\r\n";
    assert_eq!(world.ask(&client, old), None);
    assert_eq!(ending(&client), Some(Ending::Reset));
}

#[test]
fn listed_status_is_retried_on_another_backend() {
    let busy = vec![respond(503, "busy")];
    let mut world = with_first("retry = { on = [\"503\"] }", busy);
    assert_eq!(two(&mut world, &request("GET", "/")), [200; 2]);
}

#[test]
fn unlisted_status_is_not_retried() {
    let mut world = with_first("retry = { on = [\"503\"] }", vec![respond(500, "broken")]);
    assert_eq!(two(&mut world, &request("GET", "/")), [200, 500]);
}

#[test]
fn last_response_is_used_if_all_backends_return_a_listed_status() {
    let mut world = World::site(2, "", "retry = { on = [\"503\"] }");
    world.backend(1, |_, _| vec![respond(503, "one")]);
    world.backend(2, |_, _| vec![respond(503, "two")]);
    let (status, body) = world.get("/");
    assert_eq!(status, 503);
    assert!(["one", "two"].contains(&&*body), "{body}");
    assert_eq!(world.seen_by(1).len() + world.seen_by(2).len(), 2);
}

#[test]
fn silent_backend_gives_504_after_the_response_timeout() {
    let mut world = with_first("timeouts = { response = \"300ms\" }", Vec::new());
    assert_eq!(two(&mut world, &request("GET", "/")), [200, 504]);
}

#[test]
fn silent_backend_is_left_after_the_timeout_of_an_attempt() {
    let mut world = with_first("retry = { per_try_timeout = \"100ms\" }", Vec::new());
    assert_eq!(two(&mut world, &request("GET", "/")), [200; 2]);
}

#[test]
fn pending_handshake_ends_with_the_connect_timeout() {
    let mut world = World::site(2, "", "timeouts = { connect = \"100ms\" }");
    world.decide(1, Fate::NoResponse);
    let began = world.micros();
    assert_eq!(two(&mut world, &request_with("POST", "/", "x")), [200; 2]);
    assert!(world.micros() - began < 200_000);
}

#[test]
fn client_that_leaves_ends_its_request_at_the_backend() {
    let mut world = World::site(1, "", "");
    let backend = world.backend(1, |_, _| Vec::new());
    let client = world.connect();
    world.go_on(
        &client,
        vec![send(&request("GET", "/")), Act::Wait(2_000), Act::Reset],
    );
    world.run_for(millis(10));
    let talks = &backend.borrow().talks;
    assert!(talks.values().all(|talk| talk.ending.is_some()));
}

#[test]
fn retries_of_an_outage_stay_within_their_budget() {
    let retry =
        "retry = { budget_percent = 20, budget_floor = 0 }\noutlier = { consecutive_5xx = 0 }";
    let mut world = with_first(retry, vec![Act::Reset]);
    let statuses: Vec<u16> = (0..100).map(|_| world.get("/").0).collect();
    let failed = statuses.iter().filter(|status| **status == 502).count();
    assert!((20..50).contains(&failed), "{failed} of 100 failed");
}

#[test]
fn malformed_response_gives_502() {
    let mut world = World::site(1, "", "");
    for bad in [
        "nonsense\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
    ] {
        world.backend(1, move |_, _| vec![send(bad)]);
        assert_eq!(world.get("/").0, 502, "{bad:?}");
    }
}

#[test]
fn bodiless_request_survives_a_new_table() {
    let mut world = World::site(2, "", "");
    world.backend(1, |_, _| vec![Act::Wait(5_000), reply("old")]);
    world.backend(2, |_, _| vec![Act::Wait(5_000), reply("old")]);
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", "/"))]);
    world.run_for(millis(2));
    world.publish(&load(&site(0, "", "backends = [\"10.0.0.3:80\"]")));
    world.backend(3, |_, _| vec![reply("new")]);
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "old");
    assert_eq!(
        text(&world.ask(&client, &request("GET", "/")).unwrap()),
        "new"
    );
}

#[test]
fn route_has_its_own_retries() {
    let route = "[[site.route]]\npath = \"/once\"\nretries = 0\ngroup = \"app\"";
    let mut world = World::site(2, route, "");
    world.refuse(1);
    assert_eq!(two(&mut world, &request("GET", "/once")), [200, 502]);
    assert_eq!(two(&mut world, &request("GET", "/")), [200; 2]);
}

#[test]
fn route_has_its_own_response_timeout() {
    let route = "[[site.route]]\npath = \"/report\"\ntimeouts.response = \"2s\"\n\
                 group = \"app\"";
    let group = "timeouts = { response = \"300ms\" }\nretry = { per_try_timeout = \"100ms\" }";
    let mut world = World::site(1, route, group);
    world.backend(1, |_, _| vec![Act::Wait(1_000_000), reply("done")]);
    assert_eq!(world.get("/report"), (200, "done".to_owned()));
    assert_eq!(world.get("/").0, 504);
    world.backend(1, |_, _| Vec::new());
    let began = world.micros();
    assert_eq!(world.get("/report").0, 504);
    assert!((1_900_000..2_300_000).contains(&(world.micros() - began)));
}

/// Creates a site of one backend, which performs `acts` for its first request and then works.
fn failing_once(settings: &str, group: &str, acts: Vec<Act>) -> World {
    let mut world = World::site(1, settings, group);
    let mut acts = Some(acts);
    world.backend(1, move |request, _| {
        acts.take().unwrap_or_else(|| vec![reply(&text(request))])
    });
    world
}

#[test]
fn only_backend_gets_the_retry_itself() {
    for (group, acts) in [
        ("", vec![Act::Reset]),
        ("retry = { on = [\"503\"] }", vec![respond(503, "")]),
        ("retry = { per_try_timeout = \"100ms\" }", Vec::new()),
    ] {
        let mut world = failing_once("", group, acts);
        assert_eq!(world.get("/").0, 200, "{group}");
        assert_eq!(world.seen_by(1).len(), 2, "{group}");
    }
}

#[test]
fn only_backend_gets_no_more_than_the_permitted_retries() {
    for (group, attempts) in [
        ("", 2),
        ("retry.after_reset_max = 0", 1),
        ("retry.after_reset_max = 2", 3),
        ("retries = 0", 1),
        ("retry = { same_backend = false }", 1),
    ] {
        let mut world = World::site(1, "", group);
        world.backend(1, |_, _| vec![Act::Reset]);
        assert_eq!(world.get("/").0, 502, "{group}");
        assert_eq!(world.seen_by(1).len(), attempts, "{group}");
    }
}

#[test]
fn post_is_repeated_only_if_its_group_permits_that_and_its_route_has_retries() {
    let once = "[[site.route]]\npath = \"/\"\nretries = 0";
    for (route, on, failure, status) in [
        ("", "\"reset\"", Act::Reset, 502),
        ("", "\"non-idempotent\"", Act::Reset, 200),
        ("", "\"503\", \"non-idempotent\"", respond(503, ""), 200),
        ("", "\"503\", \"non-idempotent\"", Act::Reset, 502),
        (once, "\"non-idempotent\"", Act::Reset, 502),
    ] {
        let mut world = failing_once(route, &format!("retry.on = [{on}]"), vec![failure]);
        let (found, body) = world.fetch(&request_with("POST", "/", "pay"));
        assert_eq!(
            (found, body == "pay"),
            (status, status == 200),
            "{route} {on}"
        );
    }
}

#[test]
fn hedges_and_other_retries_remain_without_retries_after_a_reset() {
    let keys = "retry = { after_reset_max = 0, on = ['503'] }";
    let mut world = failing_once("", keys, vec![respond(503, "")]);
    assert_eq!(world.get("/").0, 200);

    let mut world = World::site(2, "", "hedge = '1ms'\nretry.after_reset_max = 0");
    for number in 1..=2 {
        world.backend(number, |_, _| vec![Act::Wait(50_000), reply("")]);
    }
    assert_eq!(world.get("/").0, 200);
    assert_eq!(world.seen_by(1).len() + world.seen_by(2).len(), 2);
}

#[test]
fn post_is_not_hedged_although_it_may_be_retried() {
    let mut world = World::site(2, "", "hedge = \"1ms\"\nretry.on = [\"non-idempotent\"]");
    for number in 1..=2 {
        world.backend(number, |_, _| vec![Act::Wait(50_000), reply("")]);
    }
    assert_eq!(world.fetch(&request_with("POST", "/", "pay")).0, 200);
    assert_eq!(world.seen_by(1).len() + world.seen_by(2).len(), 1);
}

#[test]
fn request_that_crashes_its_backends_reaches_only_two() {
    for group in ["", "hedge = '1ms'", "hedge = '8ms'"] {
        for is_pooled in [false, true] {
            let mut world = World::site(4, "", group);
            for number in 1..=4 {
                world.backend(number, |request, _| match request.target() {
                    "/poison" => vec![Act::Wait(5_000), Act::Close],
                    _ => vec![reply("")],
                });
            }
            if is_pooled {
                for _ in 0..4 {
                    world.get("/");
                }
            }
            let client = world.connect();
            world.go_on(&client, vec![send(&request("GET", "/poison"))]);
            let mut crashed = Vec::new();
            for _ in 0..300 {
                world.run_for(millis(1));
                crashed = (1..=4)
                    .filter(|number| world.seen_by(*number).contains(&"GET /poison".into()))
                    .collect();
                for number in &crashed {
                    world.refuse(*number);
                }
            }
            assert_eq!(crashed.len(), 2, "{group} {is_pooled}");
            assert_eq!(world.wait_for(&client, 0).unwrap().status(), 502);
        }
    }
}

#[test]
fn stale_pooled_connection_does_not_use_up_the_retry_after_a_reset() {
    let mut world = World::site(2, "", "");
    world.backend(1, |request, _| match request.target() {
        "/warm" => vec![reply("")],
        _ => vec![Act::Reset],
    });
    two(&mut world, &request("GET", "/warm"));
    assert_eq!(two(&mut world, &request("GET", "/")), [200; 2]);
}

#[test]
fn hedged_request_survives_two_stale_connections_without_retries_after_a_reset() {
    let keys = "policy = 'round_robin'\nhedge = '5ms'\nretry.after_reset_max = 0";
    let mut world = World::site(2, "", keys);
    for number in 1..=2 {
        let is_stale = std::cell::Cell::new(true);
        world.backend(number, move |request, _| {
            if request.target() == "/" && is_stale.take() {
                vec![Act::Wait(20_000), Act::Reset]
            } else {
                vec![reply("")]
            }
        });
    }
    two(&mut world, &request("GET", "/warm"));
    assert_eq!(world.get("/").0, 200);
}

#[test]
fn all_requests_from_one_crash_go_to_the_same_backend() {
    let mut world = World::site(4, "", "policy = 'random'");
    world.backend(1, |_, _| vec![Act::Wait(100_000), Act::Reset]);
    for _ in 0..40 {
        let client = world.connect();
        world.go_on(&client, vec![send(&request("GET", "/"))]);
    }
    world.run_for(millis(5));
    let before = [2, 3, 4].map(|number| (number, world.seen_by(number).len()));
    world.run_for(millis(200));
    let mut repeated = before.map(|(number, seen)| world.seen_by(number).len() - seen);
    repeated.sort_unstable();
    assert_eq!(repeated, [0, 0, world.seen_by(1).len()]);
}
