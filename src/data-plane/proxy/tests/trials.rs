//! Changes on trial: which clients get them, and what is counted for the judge.

use std::net::Ipv4Addr;
use std::sync::Arc;

use weir_trial::{ClientCell, LiveTrial, TrialMeasure};

use crate::tests::peers::Act;
use crate::tests::site::{millis, reply, respond, send, site, text};
use crate::tests::world::{World, load};

/// Clients are named by X-Forwarded-For.
const BEHIND_PROXY: &str = "trusted_proxies = [\"0.0.0.0/0\"]";

/// Publishes a site with backend 1, and on trial the configuration `changed`.
fn publish(world: &mut World, changed: &str) -> Arc<LiveTrial> {
    let current = load(&site(1, BEHIND_PROXY, ""));
    world.publish(&current.with_trial(&load(changed), 7, 50).unwrap());
    world.run_for(millis(1));
    world.tables.last().unwrap().1.trial.clone().unwrap()
}

/// Returns a configuration whose group has backend 2 instead.
fn with_backend_2() -> String {
    site(0, BEHIND_PROXY, "backends = [\"10.0.0.2:80\"]")
}

/// Returns a request of a client that is on trial, and one of another client.
fn requests(trial: &LiveTrial) -> [String; 2] {
    [true, false].map(|is_on_trial| {
        let mut clients = (1..).map(|number| Ipv4Addr::new(198, 51, 100, number));
        let client = clients.find(|client| {
            let cell = trial.split.client_cell((*client).into());
            cell.map(ClientCell::is_on_trial) == Some(is_on_trial)
        });
        let client = client.unwrap();
        format!("GET /a?token=1 HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: {client}\r\n\r\n")
    })
}

/// Returns the first letter of the response that each kind of client gets.
fn responders(world: &mut World, trial: &LiveTrial) -> String {
    let bodies = requests(trial).map(|request| world.fetch(&request).1);
    bodies.iter().map(|body| &body[..1]).collect()
}

#[test]
fn only_clients_on_trial_get_the_change_and_only_while_it_is_open() {
    let mut world = World::site(2, BEHIND_PROXY, "");
    let trial = publish(&mut world, &with_backend_2());
    assert_eq!(responders(&mut world, &trial), "11");
    trial.open();
    assert_eq!(responders(&mut world, &trial), "21");
    // Another change makes a new table, in which the trial goes on.
    let next = publish(&mut world, &with_backend_2());
    assert_eq!(responders(&mut world, &next), "21");
    trial.stop("a reason");
    assert_eq!(responders(&mut world, &next), "11");
    for (_, tally) in next.comparisons() {
        assert_eq!(tally.sample().figures().map(|it| it.requests), [2, 2]);
    }
    assert_eq!(next.comparisons().count(), 2);
}

#[test]
fn failures_on_trial_are_counted_with_an_example_that_has_no_query() {
    let mut world = World::site(1, BEHIND_PROXY, "");
    world.backend(2, |_, _| vec![Act::Wait(30_000), respond(500, "bad")]);
    let trial = publish(&mut world, &with_backend_2());
    trial.open();
    assert_eq!(responders(&mut world, &trial), "b1");
    let tally = &trial.sites["default"];
    let [on_trial, others] = tally.sample().figures();
    assert_eq!((on_trial.errors, others.errors), (1.0, 0.0));
    assert!(on_trial.latency_micros > 29_000.0 && others.latency_micros < 5_000.0);
    let example = tally.example(TrialMeasure::Errors).unwrap();
    let expected = "GET h/a: 500 from app@trial/10.0.0.2:80 after 3";
    assert!(example.starts_with(expected), "{example}");
}

#[test]
fn request_on_trial_that_hangs_is_counted_once_while_its_client_waits() {
    let mut world = World::site(1, BEHIND_PROXY, "");
    world.backend(2, |_, _| Vec::new());
    let trial = publish(&mut world, &with_backend_2());
    trial.open();
    for request in requests(&trial) {
        let client = world.connect();
        world.go_on(&client, vec![send(&request)]);
    }
    world.run_for(millis(20_000));
    let figures = trial.sites["default"].sample().figures();
    assert_eq!(
        figures.map(|side| (side.requests, side.unanswered)),
        [(1, 1.0), (1, 0.0)]
    );
}

#[test]
fn access_rules_on_trial_hold_for_its_clients_alone_and_count_as_rejections() {
    let mut world = World::site(1, BEHIND_PROXY, "");
    let closed = format!("{BEHIND_PROXY}\nroute = [{{ path = \"/a\", allow = [\"10.0.0.0/8\"] }}]");
    let trial = publish(&mut world, &site(1, &closed, ""));
    trial.open();
    assert_eq!(requests(&trial).map(|it| world.fetch(&it).0), [403, 200]);
    let figures = trial.sites["default"].sample().figures();
    assert_eq!(figures.map(|it| it.rejections), [1.0, 0.0]);
}

#[test]
fn request_in_progress_outlasts_the_revert_and_the_next_one_gets_the_previous_site() {
    let mut world = World::site(1, BEHIND_PROXY, "");
    world.backend(2, |_, _| vec![Act::Wait(3_000_000), reply("late")]);
    let trial = publish(&mut world, &with_backend_2());
    trial.open();
    let (client, [request, _]) = (world.connect(), requests(&trial));
    world.go_on(&client, vec![send(&request)]);
    world.run_for(millis(1));
    world.publish(&load(&site(1, BEHIND_PROXY, "")));
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "late");
    assert!(text(&world.ask(&client, &request).unwrap()).starts_with('1'));
}
