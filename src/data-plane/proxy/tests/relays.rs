//! TCP relays and upgraded connections.

use weir_balance::backends::availability::Availability;
use weir_fixtures::simulated::for_seeds;

use crate::tests::peers::{Act, Ending, Service};
use crate::tests::rule::{Fate, Rule};
use crate::tests::site::{Caller, WEB, ending, millis, send, site, text};
use crate::tests::world::{World, load};

/// Creates a TCP listener in front of two backends that perform `acts` on each connection.
fn relay(group: &str, acts: Vec<Act>) -> World {
    let mut world = World::site(2, "protocol = \"tcp\"", group);
    for number in 1..=2 {
        let acts = acts.clone();
        let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
        world.serve(&format!("10.0.0.{number}:80"), Service::Plain, respond);
    }
    world
}

fn connect(world: &mut World, acts: Vec<Act>) -> Caller {
    let client = world.client(WEB, acts);
    client.borrow_mut().talk.reader.tunnel();
    world.run_for(millis(1));
    client
}

fn received(client: &Caller) -> String {
    text(&client.borrow().talk.reader.messages[0])
}

#[test]
fn bytes_pass_in_both_directions_until_both_ends_close() {
    let mut world = relay("", vec![Act::Echo, send(" end"), Act::Close]);
    let acts = vec![send("one "), Act::Wait(3_000), send("two"), Act::Finish];
    let client = connect(&mut world, acts);
    world.run_for(millis(20));
    assert_eq!(received(&client), "one two end");
    assert_eq!(ending(&client), Some(Ending::Finished));
    world.run_for(millis(1));
    assert_eq!(world.open_links(), 0);
}

#[test]
fn server_that_speaks_first_is_heard() {
    let mut world = relay("", vec![send("220 ready")]);
    let client = connect(&mut world, Vec::new());
    world.run_for(millis(5));
    assert_eq!(received(&client), "220 ready");
}

#[test]
fn client_may_receive_after_it_has_finished_sending() {
    let late = vec![
        Act::Await(1),
        Act::Wait(90_000_000),
        send("late"),
        Act::Close,
    ];
    let mut world = relay("", late);
    let client = connect(&mut world, vec![send("x"), Act::Finish]);
    world.run_for(millis(90_100));
    assert_eq!(received(&client), "late");
}

#[test]
fn connection_that_the_backend_has_closed_ends_when_its_client_is_silent() {
    let mut world = relay("", vec![send("bye"), Act::Finish]);
    let client = connect(&mut world, vec![Act::Wait(15_000_000), send("more")]);
    world.run_for(millis(34_900));
    assert_eq!(world.open_links(), 2);
    world.run_for(millis(300));
    assert_eq!(world.open_links(), 0);
    assert_eq!(ending(&client), Some(Ending::Finished));
}

#[test]
fn slow_reader_gets_everything_from_a_backend_that_has_closed() {
    let mut world = relay("", vec![send(&"x".repeat(150_000)), Act::Close]);
    let acts = vec![Act::Read(false), Act::Wait(90_000_000), Act::Read(true)];
    let client = connect(&mut world, acts);
    world.run_for(millis(90_100));
    assert_eq!(received(&client).len(), 150_000);
}

#[test]
fn reset_of_the_backend_becomes_a_reset_of_the_client() {
    let mut world = relay("", vec![send("half"), Act::Wait(2_000), Act::Reset]);
    let client = connect(&mut world, Vec::new());
    world.run_for(millis(20));
    assert_eq!(received(&client), "half");
    assert_eq!(ending(&client), Some(Ending::Reset));
}

#[test]
fn reset_of_the_client_becomes_a_reset_of_the_backend() {
    let mut world = relay("", Vec::new());
    connect(&mut world, vec![send("x"), Act::Wait(2_000), Act::Reset]);
    world.run_for(millis(20));
    let ends = world.backends.values().flat_map(|backend| {
        let talks = backend.borrow();
        talks
            .talks
            .values()
            .map(|talk| talk.ending)
            .collect::<Vec<_>>()
    });
    assert_eq!(ends.collect::<Vec<_>>(), [Some(Ending::Reset)]);
}

/// Lets a client send `length` bytes to a backend that does not read at first, and leave. Returns
/// how many of them the backend got, how the connection ended there, and how many weir had taken.
fn sent_before_leaving(
    (seed, rule): (u64, Rule),
    listener: &str,
    (length, last): (usize, Act),
) -> (usize, Option<Ending>, u64) {
    let mut world = World::new(seed, rule);
    let acts = vec![Act::Read(false), Act::Wait(50_000), Act::Read(true)];
    let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
    let backend = world.serve("10.0.0.1:80", Service::Plain, respond);
    let listener = format!("protocol = \"tcp\"\n{listener}");
    let certificate = "[[certificate]]\ncert_file = \"a.pem\"\n";
    world.publish(&load(&(site(1, &listener, "") + certificate)));
    world.run_for(millis(1));
    let acts = vec![Act::Send(vec![b'x'; length]), Act::Wait(30_000), last];
    let client = world.client(WEB, acts);
    world.run_for(millis(2_000));
    assert_eq!((world.open_links(), world.buffers()), (0, 0));
    let backend = backend.borrow();
    let talk = backend.talks.values().next().expect("a connection");
    let taken = client.borrow().taken(&world.network());
    (talk.reader.messages[0].body.len(), talk.ending, taken)
}

#[test]
fn backend_gets_all_that_arrived_before_its_client_left() {
    let (finished, reset) = (Some(Ending::Finished), Some(Ending::Reset));
    for (listener, last, ending) in [
        ("", Act::Close, finished),
        ("", Act::Reset, reset),
        ("tls = {}", Act::Close, finished),
        ("tls = {}", Act::Reset, reset),
        ("tls = {}", Act::Vanish, finished),
    ] {
        let told = format!("{listener} {last:?}");
        let fair = (1, Rule::FAIR);
        let (got, ended, _) = sent_before_leaving(fair, listener, (200_000, last));
        assert_eq!((got, ended), (200_000, ending), "{told}");
    }
}

#[test]
fn simulated_clients_lose_nothing_that_was_taken() {
    for_seeds("simulated_clients_lose_nothing", 100, |seed| {
        let length = 1 + (seed * 7919) as usize % 500_000;
        let sent = (length, Act::Reset);
        let (got, _, taken) = sent_before_leaving((seed, Rule::ROUGH), "", sent);
        assert_eq!(got as u64, taken);
    });
}

#[test]
fn connections_wait_for_a_full_backend_and_keep_their_order() {
    let backend = "backend = [{ address = \"10.0.0.1:80\", requests_max = 2 }]";
    let mut world = World::site(0, "protocol = \"tcp\"", backend);
    let acts = vec![Act::Wait(5_000), send("done"), Act::Close];
    let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
    let server = world.serve("10.0.0.1:80", Service::Plain, respond);
    let ask = |world: &mut World| connect(world, vec![send("x"), Act::Await(1), Act::Close]);
    let clients: Vec<Caller> = (0..8).map(|_| ask(&mut world)).collect();
    let leaving = connect(&mut world, vec![send("gone"), Act::Close]);
    world.run_for(millis(50));
    assert!(clients.iter().all(|client| received(client) == "done"));
    let ends = clients
        .iter()
        .map(|client| client.borrow().talk.reader.messages[0].at);
    assert!(ends.is_sorted());
    assert_eq!(received(&leaving), "");
    assert_eq!(
        (server.borrow().talks.len(), server.borrow().most[0]),
        (8, 2)
    );
}

#[test]
fn connection_that_waits_too_long_is_reset() {
    let group = "queue = { timeout = \"50ms\" }\n\
                 backend = [{ address = \"10.0.0.1:80\", connections_max = 1 }]";
    let mut world = World::site(0, "protocol = \"tcp\"", group);
    world.serve(
        "10.0.0.1:80",
        Service::Plain,
        Box::new(|_, _, _| Vec::new()),
    );
    connect(&mut world, Vec::new());
    let second = connect(&mut world, Vec::new());
    world.run_for(millis(40));
    assert_eq!(ending(&second), None);
    world.run_for(millis(40));
    assert_eq!(ending(&second), Some(Ending::Reset));
}

#[test]
fn session_ends_when_its_backend_goes_down_if_the_group_says_so() {
    for (on_down, expected) in [("keep", None), ("close", Some(Ending::Reset))] {
        let mut world = relay(&format!("on_down = {on_down:?}"), vec![Act::Echo]);
        let client = connect(&mut world, vec![send("x")]);
        world.run_for(millis(2_500));
        assert_eq!(ending(&client), None);
        for backend in world.tables[0].1.groups[0].backends() {
            backend.standing.set(Availability {
                available: false,
                ..Availability::default()
            });
        }
        world.run_for(millis(2_500));
        assert_eq!(ending(&client), expected, "{on_down}");
    }
}

#[test]
fn refused_connection_goes_to_another_backend_with_what_was_sent() {
    for _ in 0..2 {
        let mut world = relay("", vec![Act::Echo]);
        world.refuse(1);
        for _ in 0..2 {
            let client = connect(&mut world, vec![send("hello")]);
            world.run_for(millis(20));
            assert_eq!(received(&client), "hello");
        }
    }
}

#[test]
fn backend_that_has_refused_now_and_then_keeps_its_turns() {
    let mut world = relay("policy = \"adaptive\"", vec![Act::Close]);
    let mut attempts_at_first = |fate, connections| {
        world.decide(1, fate);
        let before = world.attempts_at(1);
        for _ in 0..connections {
            connect(&mut world, vec![Act::Close]);
            world.run_for(millis(5));
        }
        world.attempts_at(1) - before
    };
    for _ in 0..15 {
        assert_ne!(attempts_at_first(Fate::Refused, 2), 0);
        attempts_at_first(Fate::Fine, 2);
    }
    assert_eq!(attempts_at_first(Fate::Fine, 20), 10);
}

#[test]
fn client_without_any_backend_is_reset() {
    let mut world = relay("", Vec::new());
    world.refuse(1);
    world.refuse(2);
    let client = connect(&mut world, Vec::new());
    world.run_for(millis(20));
    assert_eq!(ending(&client), Some(Ending::Reset));
}

#[test]
fn silent_relay_is_closed_after_its_idle_timeout() {
    let mut world = World::site(1, "protocol = \"tcp\"\ntimeouts = { idle = \"2s\" }", "");
    world.serve(
        "10.0.0.1:80",
        Service::Plain,
        Box::new(|_, _, _| vec![Act::Echo]),
    );
    let client = connect(&mut world, vec![send("x")]);
    world.run_for(millis(1_900));
    assert_eq!(ending(&client), None);
    world.run_for(millis(300));
    assert_eq!(ending(&client), Some(Ending::Finished));
    assert_eq!(world.open_links(), 0);
}

#[test]
fn relay_without_an_idle_timeout_stays_open_until_a_side_is_lost() {
    let mut world = World::site(1, "protocol = \"tcp\"\ntimeouts.idle = 'none'", "");
    let respond = Box::new(|_: &mut _, _: &_, _| vec![Act::Read(false)]);
    world.serve("10.0.0.1:80", Service::Plain, respond);
    let acts = vec![Act::Wait(4_000_000_000), Act::Send(vec![0; 100_000])];
    let client = connect(
        &mut world,
        [acts, vec![Act::Wait(50_000), Act::Reset]].concat(),
    );
    world.run_for(millis(3_900_000));
    assert_eq!((ending(&client), world.open_links()), (None, 2));
    world.run_for(millis(3_800_000));
    assert_eq!(world.open_links(), 0);
}

#[test]
fn relay_to_a_removed_backend_ends_after_the_configured_time() {
    let lines = "timeouts = { removed = \"5s\" }";
    let mut world = World::site(2, "protocol = \"tcp\"", lines);
    for backend in ["10.0.0.1:80", "10.0.0.2:80"] {
        world.serve(backend, Service::Plain, Box::new(|_, _, _| vec![Act::Echo]));
    }
    let clients = [
        connect(&mut world, vec![send("x")]),
        connect(&mut world, vec![send("x")]),
    ];
    world.run_for(millis(10));
    world.publish(&load(&site(1, "protocol = \"tcp\"", lines)));
    world.run_for(millis(4_000));
    assert_eq!(clients.each_ref().map(ending), [None, None]);
    world.run_for(millis(3_000));
    let ended = clients.iter().filter_map(ending);
    assert_eq!(ended.collect::<Vec<_>>(), [Ending::Finished]);
}

#[test]
fn upgraded_connection_carries_bytes_until_both_ends_close() {
    let mut world = World::site(1, "", "");
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    world.backend(1, move |_, _| {
        vec![send(switch), Act::Tunnel, Act::Echo, Act::Close]
    });
    let client = world.connect();
    let request = "GET / HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    let acts = vec![
        send(request),
        Act::AwaitSwitch(1),
        send("hello"),
        Act::Finish,
    ];
    world.go_on(&client, acts);
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "hello");
    world.run_for(millis(1));
    assert_eq!((world.open_links(), world.buffers()), (0, 0));
}

#[test]
fn upgraded_connections_are_no_load_for_the_default_policy() {
    let mut world = World::site(2, "", "policy = \"adaptive\"");
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    world.backend(1, move |_, _| vec![send(switch), Act::Tunnel, Act::Echo]);
    let request = "GET / HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    for _ in 0..6 {
        let client = world.connect();
        world.go_on(&client, vec![send(request)]);
        world.run_for(millis(5));
    }
    // Only the first backend upgrades, and it gets every second request nevertheless.
    assert_eq!(world.seen_by(2).len(), 3);
}

#[test]
fn switch_that_was_not_asked_for_gives_502() {
    let mut world = World::site(1, "", "");
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    world.backend(1, move |_, _| vec![send(switch)]);
    assert_eq!(world.get("/").0, 502);
}
