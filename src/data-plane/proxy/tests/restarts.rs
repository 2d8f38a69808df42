//! Applications that restart: all their backends refuse connections for a while.

use rustix::io::Errno;

use crate::tests::checker::check_nothing_is_left;
use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::{Act, Service};
use crate::tests::rule::{Fate, Rule};
use crate::tests::site::{Caller, WEB, millis, reply, request, request_with, send, site, text};
use crate::tests::world::{World, load};

/// Connects a client that sends a POST with this body.
fn post(world: &World, body: &str) -> Caller {
    world.client(WEB, vec![send(&request_with("POST", "/", body))])
}

/// Creates a site whose backends return the bodies of requests, once they accept connections.
fn stopped(workers: usize, count: u8, group: &str, fate: Fate) -> World {
    let mut world = World::with_workers(workers, 1, Rule::FAIR);
    for number in 1..=count {
        world.backend(number, |request, _| vec![reply(&text(request))]);
        world.decide(number, fate);
    }
    world.publish(&load(&site(count, "", group)));
    world.run_for(millis(1));
    world
}

/// Sends a request every 10 ms for 3 s, lets the `returning` backends return, and checks that
/// each request is served once and soon.
fn assert_pause(world: &mut World, count: u8, returning: &[u8]) {
    let clients: Vec<Caller> = (0..300)
        .map(|number| {
            world.run_for(millis(10));
            post(world, &number.to_string())
        })
        .collect();
    let refused: usize = (1..=count).map(|number| world.attempts_at(number)).sum();
    assert!(refused < 100, "{refused} connections were refused");
    for number in returning {
        world.decide(*number, Fate::Fine);
    }
    let returned = world.micros();
    for (number, client) in clients.iter().enumerate() {
        let response = world.wait_for(client, 0).unwrap();
        assert_eq!(text(&response), number.to_string());
        assert!(response.at - returned < 100_000 * u64::from(count));
        world.go_on(client, vec![Act::Close]);
    }
    let served: usize = (1..=count).map(|number| world.seen_by(number).len()).sum();
    assert_eq!(served, clients.len());
}

#[test]
fn restart_of_three_seconds_fails_no_request() {
    for (workers, group) in [(1, ""), (2, ""), (1, "retries = 0")] {
        let mut world = stopped(workers, 1, group, Fate::Refused);
        assert_pause(&mut world, 1, &[1]);
        if workers == 1 {
            world.run_for(millis(61_000));
            check_nothing_is_left(&mut world);
        }
    }
}

#[test]
fn restart_of_a_backend_whose_socket_file_is_gone_fails_no_request() {
    let mut world = stopped(1, 1, "", Fate::Impossible(Errno::NOENT));
    assert_pause(&mut world, 1, &[1]);
}

#[test]
fn refusal_that_the_send_reports_does_not_count_as_an_accepted_connection() {
    let mut world = stopped(1, 1, "", Fate::RefusedToSend);
    assert_pause(&mut world, 1, &[1]);
}

#[test]
fn restart_of_an_http2_backend_fails_no_request() {
    let mut world = stopped(1, 1, "protocol = \"h2\"", Fate::Refused);
    world.network().http2_backends = Some(Http2Backends::default());
    assert_pause(&mut world, 1, &[1]);
}

#[test]
fn first_of_many_backends_to_return_serves_all_waiting_requests() {
    let group = "policy = \"round_robin\"\noutlier = { max_ejection_percent = 0 }";
    let mut world = stopped(1, 6, group, Fate::Refused);
    assert_pause(&mut world, 6, &[4]);
}

#[test]
fn waiting_requests_keep_to_the_limit_of_the_backend_that_returns() {
    let group = "backend = [{ address = \"10.0.0.1:80\", requests_max = 2 }]";
    let mut world = World::site(0, "", group);
    let backend = world.backend(1, |request, _| vec![Act::Wait(100), reply(&text(request))]);
    world.refuse(1);
    assert_pause(&mut world, 1, &[1]);
    assert_eq!(backend.borrow().most[1], 2);
}

#[test]
fn after_thirty_seconds_requests_get_503_at_once_until_the_backend_returns() {
    let mut world = stopped(1, 1, "", Fate::Refused);
    let first = post(&world, "");
    world.run_for(millis(29_000));
    let second = post(&world, "");
    let response = world.wait_for(&first, 0).unwrap();
    assert_eq!(response.status(), 503);
    assert!(text(&response).contains("no_backend"));
    assert!((29_900_000..30_200_000).contains(&response.at));
    world.run_for(millis(100));
    let began = world.micros();
    assert_eq!(world.get("/").0, 503);
    assert!(world.micros() - began < 10_000);
    world.decide(1, Fate::Fine);
    assert_eq!(world.get("/").0, 200);
    assert_eq!(world.wait_for(&second, 0).unwrap().status(), 200);
}

#[test]
fn second_restart_is_a_pause_again() {
    let mut world = World::site(1, "", "idle_connections_max = 0");
    for _ in 0..3 {
        world.refuse(1);
        let client = post(&world, "");
        world.run_for(millis(3_000));
        world.decide(1, Fate::Fine);
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    }
}

#[test]
fn upload_that_began_during_the_restart_arrives_whole() {
    let body: String = (0..100_000).map(|number| format!("{number} ")).collect();
    for (buffering, taken_max) in [("none", 200_000), ("64KiB", 300_000), ("1MiB", 700_000)] {
        let group = format!("request_buffering = {buffering:?}");
        let mut world = stopped(1, 1, &group, Fate::Refused);
        let client = post(&world, &body);
        world.run_for(millis(3_000));
        let taken = client.borrow().taken(&world.network());
        assert!(taken < taken_max, "{buffering}: {taken}");
        world.decide(1, Fate::Fine);
        assert!(
            text(&world.wait_for(&client, 0).unwrap()) == body,
            "{buffering}"
        );
    }
}

#[test]
fn request_that_the_ending_process_resets_waits_for_the_next_one() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(5_000), Act::Reset]);
    let client = world.client(WEB, vec![send(&request("GET", "/"))]);
    world.run_for(millis(2));
    world.refuse(1);
    world.run_for(millis(1_000));
    world.backend(1, |_, _| vec![reply("new")]);
    world.decide(1, Fate::Fine);
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "new");
}

#[test]
fn waiting_request_goes_to_the_backend_that_replaces_the_stopped_one() {
    let mut world = stopped(1, 1, "", Fate::Refused);
    let client = post(&world, "");
    world.run_for(millis(500));
    world.backend(2, |_, _| vec![reply("new")]);
    world.publish(&load(&site(0, "", "backends = [\"10.0.0.2:80\"]")));
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "new");
}

#[test]
fn request_whose_backends_were_all_replaced_while_it_connected_goes_to_a_new_one() {
    let mut world = stopped(1, 3, "", Fate::NoResponse);
    let client = post(&world, "");
    world.run_for(millis(500));
    world.backend(4, |_, _| vec![reply("new")]);
    world.publish(&load(&site(0, "", "backends = [\"10.0.0.4:80\"]")));
    world.run_for(millis(5_000));
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "new");
    assert_eq!((1..=3).map(|it| world.attempts_at(it)).sum::<usize>(), 1);
}

#[test]
fn request_of_a_client_that_left_during_the_pause_is_not_sent() {
    let mut world = stopped(1, 1, "", Fate::Refused);
    let clients = [post(&world, "gone"), post(&world, "waits")];
    world.run_for(millis(500));
    world.go_on(&clients[0], vec![Act::Close]);
    world.run_for(millis(500));
    world.decide(1, Fate::Fine);
    assert_eq!(text(&world.wait_for(&clients[1], 0).unwrap()), "waits");
    assert_eq!(world.seen_by(1).len(), 1);
}

#[test]
fn full_queue_gives_503_at_once_during_a_restart() {
    let mut world = stopped(1, 1, "queue = { length_max = 1 }", Fate::Refused);
    let _waiting = post(&world, "");
    world.run_for(millis(20));
    assert_eq!(world.get("/").0, 503);
    assert!(world.micros() < 50_000);
}

#[test]
fn address_that_no_host_has_for_a_while_is_a_pause() {
    let mut world = stopped(1, 1, "", Fate::Unreachable);
    assert_pause(&mut world, 1, &[1]);
}

#[test]
fn backend_without_a_route_causes_no_pause() {
    let mut world = stopped(1, 1, "", Fate::Impossible(Errno::HOSTUNREACH));
    assert_eq!(world.get("/").0, 502);
    assert!(world.micros() < 50_000);
}

/// Replaces a backend by a forwarder that accepts connections and ends them after a millisecond.
fn accept_and_end(world: &mut World, number: u8, end: Act) {
    let respond = Box::new(move |_: &mut _, _: &_, _| vec![Act::Wait(1_000), end.clone()]);
    world.serve(&format!("10.0.0.{number}:80"), Service::Plain, respond);
}

#[test]
fn restart_behind_a_port_that_accepts_and_closes_is_a_pause() {
    for (count, end) in [(1, Act::Close), (1, Act::Reset), (3, Act::Close)] {
        let mut world = World::site(count, "", "");
        for number in 1..=count {
            accept_and_end(&mut world, number, end.clone());
        }
        let mut clients = vec![world.client(WEB, vec![send(&request("GET", "/"))])];
        // Once that has shown what the port does, no request is sent to it.
        for _ in 0..10 {
            world.run_for(millis(300));
            clients.push(post(&world, ""));
        }
        for number in 1..=count {
            world.backend(number, |_, _| vec![reply("")]);
        }
        for client in &clients {
            assert_eq!(world.wait_for(client, 0).unwrap().status(), 200, "{count}");
        }
        assert!(world.micros() < 3_300_000);
    }
}

#[test]
fn request_whose_client_leaves_before_it_is_sent_keeps_no_place() {
    let mut world = World::site(1, "", "requests_max = 1");
    world.backend(1, |request, _| match request.target() {
        "/bad" => vec![Act::Close],
        _ => vec![reply("")],
    });
    // The retry waits on a new connection, in case the backend closes that too.
    let bad = world.client(WEB, vec![send(&request("GET", "/bad"))]);
    world.run_for(millis(20));
    assert_eq!(world.seen_by(1).len(), 1);
    world.go_on(&bad, vec![Act::Reset]);
    world.run_for(millis(1));
    assert_eq!(world.get("/").0, 200);
    assert!(world.micros() < 200_000);
    assert_eq!(world.seen_by(1).len(), 2);
}

#[test]
fn backend_that_closes_only_further_connections_keeps_serving() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(20_000), reply("")]);
    post(&world, "");
    world.run_for(millis(5));
    accept_and_end(&mut world, 1, Act::Close);
    assert_eq!(world.get("/").0, 200);
    assert!(world.micros() < 200_000);
}

#[test]
fn request_that_makes_its_backend_close_the_connection_pauses_no_other() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| match request.target() {
        "/bad" => vec![Act::Close],
        _ => vec![reply("")],
    });
    let bad = world.client(WEB, vec![send(&request("GET", "/bad"))]);
    for _ in 0..100 {
        let began = world.micros();
        assert_eq!(world.get("/").0, 200);
        assert!(world.micros() - began < 5_000);
    }
    assert_eq!(world.wait_for(&bad, 0).unwrap().status(), 502);
}

#[test]
fn forwarder_that_is_once_late_in_closing_does_not_end_the_pause() {
    let mut world = World::site(1, "", "");
    let mut count = 0;
    let respond = Box::new(move |_: &mut _, _: &_, _| {
        count += 1;
        vec![
            Act::Wait(if count == 10 { 200_000 } else { 1_000 }),
            Act::Close,
        ]
    });
    world.serve("10.0.0.1:80", Service::Plain, respond);
    world.client(WEB, vec![send(&request("GET", "/"))]);
    world.run_for(millis(20));
    let clients: Vec<Caller> = (0..10).map(|_| post(&world, "")).collect();
    world.run_for(millis(2_000));
    let failed = clients
        .iter()
        .filter(|client| client.borrow().talk.whole() > 0);
    assert!(failed.count() <= 1);
}
