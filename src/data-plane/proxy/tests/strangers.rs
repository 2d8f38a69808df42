//! Clients choose what they ask for, and which backend they stick to. With that they cannot take a
//! healthy backend out of service.

use weir_fixtures::simulated::{SeededRng, for_seeds};

use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::Act;
use crate::tests::site::{WEB, millis, respond, send, text};
use crate::tests::world::World;

/// Clients name their address in `X-Forwarded-For`.
const NAMED: &str = "trusted_proxies = \"198.51.100.7\"\n";
const STICKY: &str = "retries = 0\ntimeouts = { response = \"100ms\" }\n\
                      sticky = { cookie = \"s\", secret = \"0123456789abcdef\" }\n";

/// URLs that always fail.
const FAILING: [&str; 6] = ["/500", "/502", "/cut", "/long", "/reset", "/slow"];

/// The addresses of the attacker.
const STRANGERS: [&str; 2] = ["203.0.113.1", "2001:db8::1"];

/// Creates a site of four backends that serve the same application.
fn application(group: &str) -> World {
    let mut world = World::site(4, NAMED, group);
    for number in 1..=4 {
        world.backend(number, move |request, _| match request.target() {
            "/500" => vec![respond(500, "")],
            "/502" => vec![respond(502, "")],
            "/cut" => vec![
                send("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nx"),
                Act::Close,
            ],
            // A redirect that repeats a long URL.
            "/long" => {
                let location = "x".repeat(20_000);
                vec![send(&format!(
                    "HTTP/1.1 302 Found\r\nContent-Length: 0\r\nLocation: /{location}\r\n\r\n"
                ))]
            }
            "/reset" => vec![Act::Reset],
            "/reset-all" => vec![Act::ResetAll],
            "/slow" => vec![Act::Wait(10_000_000)],
            _ => vec![Act::Wait(2_000), respond(200, &number.to_string())],
        });
    }
    world
}

fn get(target: &str, client: &str, cookie: &str) -> String {
    format!(
        "GET {target} HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: {client}\r\nCookie: {cookie}\r\n\r\n"
    )
}

fn ejected(world: &World) -> usize {
    let backends = world.tables[0].1.groups[0].backends().iter();
    backends.filter(|backend| backend.is_ejected()).count()
}

/// Returns a cookie for each backend.
fn cookies(world: &mut World) -> Vec<String> {
    let mut cookies = vec![String::new(); 4];
    while cookies.iter().any(String::is_empty) {
        let client = world.connect();
        let response = world
            .ask(&client, &get("/", STRANGERS[0], ""))
            .expect("a response");
        let cookie = response.field("set-cookie").expect("a cookie");
        let number: usize = text(&response).parse().expect("a number");
        cookies[number - 1] = cookie.split(';').next().unwrap_or("").to_owned();
    }
    cookies
}

#[test]
fn rejected_responses_to_one_client_eject_no_backend() {
    let mut world = application("");
    for number in 0..40 {
        let target = if number == 20 { "/" } else { "/long" };
        world.fetch(&get(target, STRANGERS[0], ""));
    }
    assert_eq!(ejected(&world), 0);
}

#[test]
fn backend_is_ejected_only_if_more_than_two_clients_see_failures() {
    for target in FAILING {
        for clients in [2, 9] {
            let mut world = application(STICKY);
            let cookies = cookies(&mut world);
            for round in 0..30 {
                let client = match clients {
                    2 => STRANGERS[round % 2].to_owned(),
                    _ => format!("203.0.113.{}", round % clients),
                };
                for (number, cookie) in cookies.iter().enumerate() {
                    let target = if number == 0 { target } else { "/" };
                    let caller = world.connect();
                    let _ = world.ask(&caller, &get(target, &client, cookie));
                }
            }
            assert_eq!(
                ejected(&world),
                usize::from(clients > 2),
                "{target}, {clients}"
            );
        }
    }
}

#[test]
fn requests_that_share_the_connection_of_a_failing_one_eject_no_backend() {
    let mut world = application("protocol = \"h2\"\n");
    world.network().http2_backends = Some(Http2Backends::default());
    for _ in 0..10 {
        for client in 0..100 {
            let honest = get("/", &format!("192.0.2.{client}"), "");
            world.client(WEB, vec![send(&honest), Act::Await(1), Act::Close]);
        }
        world.run_for(millis(1));
        let request = get("/reset-all", STRANGERS[0], "");
        world.client(WEB, vec![send(&request), Act::Await(1), Act::Close]);
        world.run_for(millis(20));
        assert_eq!(ejected(&world), 0);
    }
}

/// An attacker sends failing requests to one backend and good ones to the others, beside a hundred
/// requests a second of other clients.
#[test]
fn simulated_strangers_eject_no_backend() {
    for_seeds("simulated_strangers", 4, |seed| {
        let mut rng = SeededRng::new(seed);
        let mut world = application(STICKY);
        let cookies = cookies(&mut world);
        for _ in 0..3 {
            let (victim, good, bad) = (rng.below(4), rng.below(9), 1 + rng.below(9));
            let kind = rng.below(2 * FAILING.len() as u64) as usize;
            for step in 0..100 {
                let honest = get("/", &format!("192.0.2.{}", rng.below(200)), "");
                let mut requests = vec![honest];
                for number in 0..good + bad {
                    let any = rng.below(FAILING.len() as u64) as usize;
                    let (target, backend) = if number < bad {
                        (*FAILING.get(kind).unwrap_or(&FAILING[any]), victim)
                    } else {
                        ("/", victim + 1 + rng.below(3))
                    };
                    let cookie = &cookies[backend as usize % 4];
                    requests.push(get(target, STRANGERS[rng.below(2) as usize], cookie));
                }
                for request in requests {
                    world.client(WEB, vec![send(&request), Act::Await(1), Act::Close]);
                }
                world.run_for(millis(10));
                assert_eq!(ejected(&world), 0, "step {step} of {kind} at {victim}");
            }
        }
    });
}
