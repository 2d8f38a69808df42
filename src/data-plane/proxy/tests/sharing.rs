//! Limits and queues that several workers share.

use std::time::Duration;

use weir_fixtures::simulated::{SeededRng, for_seeds};

use crate::tests::peers::{Act, Service};
use crate::tests::rule::Rule;
use crate::tests::site::{Caller, WEB, millis, reply, request, send, site};
use crate::tests::world::{World, load};

/// Creates a site with several workers. Its backends respond after `pause` microseconds at most.
fn shared(workers: usize, seed: u64, rule: Rule, pause: u64, config: &str) -> World {
    let mut world = World::with_workers(workers, seed, rule);
    for number in 1..=2 {
        let address = format!("10.0.0.{number}:80");
        let respond = Box::new(move |rng: &mut SeededRng, _: &_, _| {
            vec![Act::Wait(rng.below(pause)), reply("")]
        });
        world.serve(&address, Service::Whole, respond);
    }
    world.publish(&load(config));
    world.run_for(millis(1));
    world
}

/// Returns a client that sends `count` requests, one after the other.
fn client(world: &World, count: usize) -> Caller {
    let mut acts = Vec::new();
    for number in 1..=count {
        acts.extend([send(&request("GET", "/")), Act::Await(number)]);
    }
    acts.push(Act::Close);
    let client = world.client(WEB, acts);
    let methods = (0..count).map(|_| "GET".to_owned());
    client.borrow_mut().talk.reader.asked = methods.collect();
    client
}

/// Returns the longest time in microseconds that a request of these clients took. All must have
/// been served.
fn slowest(clients: &[Caller], count: usize) -> u64 {
    let mut slowest = 0;
    for client in clients {
        let talk = &client.borrow().talk;
        assert_eq!(talk.reader.messages.len(), count, "lost requests");
        for (response, sent_at) in talk.reader.messages.iter().zip(&talk.sent_at) {
            assert_eq!(response.status(), 200);
            slowest = slowest.max(response.at - sent_at);
        }
    }
    slowest
}

#[test]
fn simulated_workers_never_exceed_a_limit_and_lose_nothing() {
    for_seeds("simulated_workers", 100, |seed| {
        let mut rng = SeededRng::new(seed);
        let max = 1 + rng.below(4) as usize;
        let (kind, is_group) = [(0, false), (0, true), (1, false)][rng.below(3) as usize];
        let (group, backend) = match (kind, is_group) {
            (0, true) => (
                format!("breaker = {{ connections_max = {max} }}"),
                String::new(),
            ),
            (0, false) => (String::new(), format!("connections_max = {max}")),
            _ => (String::new(), format!("requests_max = {max}")),
        };
        let mut config = site(0, "", &group);
        config += &format!("[[group.backend]]\naddress = \"10.0.0.1:80\"\n{backend}\n");
        let workers = 2 + rng.below(7) as usize;
        let mut world = shared(workers, seed, Rule::ROUGH, 3_000, &config);
        let mut clients = Vec::new();
        for _ in 0..2 + rng.below(15) {
            clients.push(client(&world, 3));
            world.run_for(Duration::from_micros(rng.below(5_000)));
        }
        world.run_for(Duration::from_secs(4));
        slowest(&clients, 3);
        let most = world
            .backends
            .values()
            .map(|it| it.borrow().most[kind])
            .max();
        assert!(
            most <= Some(max),
            "{most:?} at a time, but the limit is {max}"
        );
    });
}

#[test]
#[ignore = "takes a while"]
fn busy_workers_do_not_starve_the_requests_of_others() {
    let backend = "backend = [{ address = \"10.0.0.1:80\", requests_max = 1 }]";
    for workers in [2, 4, 8] {
        let mut world = shared(workers, 1, Rule::FAIR, 10_000, &site(0, "", backend));
        let busy: Vec<Caller> = (0..4).map(|_| client(&world, 200)).collect();
        let mut late = Vec::new();
        for _ in 0..20 {
            world.run_for(millis(40));
            late.push(client(&world, 1));
        }
        world.run_for(Duration::from_secs(9));
        slowest(&busy, 200);
        let slowest = slowest(&late, 1);
        assert!(slowest < 60_000, "{slowest} us behind five others");
    }
}

#[test]
fn waiting_requests_of_all_workers_go_to_a_backend_that_becomes_ready() {
    let config = |state: &str| {
        let backends = format!(
            "backend = [{{ address = \"10.0.0.1:80\", requests_max = 1 }}, \
             {{ address = \"10.0.0.2:80\", state = \"{state}\" }}]"
        );
        site(0, "", &backends)
    };
    let mut world = shared(3, 1, Rule::FAIR, 1, &config("maint"));
    world.serve(
        "10.0.0.1:80",
        Service::Whole,
        Box::new(|_, _, _| vec![Act::Wait(900_000), reply("")]),
    );
    let clients: Vec<Caller> = (0..8).map(|_| client(&world, 1)).collect();
    world.run_for(millis(300));
    let served = |clients: &[Caller]| {
        let has_response = |client: &&Caller| !client.borrow().talk.reader.messages.is_empty();
        clients.iter().filter(has_response).count()
    };
    assert_eq!(served(&clients), 0);
    world.publish(&load(&config("ready")));
    world.run_for(millis(5));
    assert_eq!(served(&clients), 7);
}

#[test]
fn limit_of_a_listener_holds_for_all_workers_and_keeps_the_order() {
    let config = site(1, "connections_max = 3", "");
    let mut world = shared(2, 1, Rule::FAIR, 1_000, &config);
    let clients: Vec<Caller> = (0..12).map(|_| client(&world, 5)).collect();
    world.run_for(Duration::from_secs(1));
    slowest(&clients, 5);
    let most = world.backends.values().map(|it| it.borrow().most[1]).max();
    assert_eq!(most, Some(3));
}
