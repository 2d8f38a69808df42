//! Limits on connections and descriptors.

use rustix::io::Errno;

use crate::tests::peers::{Act, Ending};
use crate::tests::rule::Fate;
use crate::tests::site::{ending, millis, request, send};
use crate::tests::world::World;

#[test]
fn client_beyond_the_limit_of_a_listener_waits_for_its_turn() {
    let mut world = World::site(1, "connections_max = 1", "");
    let first = world.connect();
    world.ask(&first, &request("GET", "/")).unwrap();
    let second = world.connect();
    world.go_on(&second, vec![send(&request("GET", "/"))]);
    world.run_for(millis(500));
    assert!(second.borrow().talk.reader.messages.is_empty());
    world.go_on(&first, vec![Act::Close]);
    world.run_for(millis(5));
    assert_eq!(second.borrow().talk.reader.messages[0].status(), 200);
}

#[test]
fn lack_of_ports_towards_one_backend_leaves_the_others() {
    let mut world = World::site(2, "", "");
    world.decide(1, Fate::Impossible(Errno::ADDRNOTAVAIL));
    for _ in 0..4 {
        assert_eq!(world.get("/").0, 200);
    }
}

#[test]
fn full_queue_of_a_unix_socket_leaves_the_others_and_blames_no_backend() {
    let mut world = World::site(2, "", "");
    world.decide(1, Fate::Impossible(Errno::AGAIN));
    for _ in 0..20 {
        assert_eq!(world.get("/").0, 200);
    }
    world.decide(1, Fate::Fine);
    let bodies = [(); 2].map(|()| world.get("/").1);
    assert_ne!(bodies[0], bodies[1], "both take turns again");
}

#[test]
fn lack_of_descriptors_gives_503_and_blames_no_backend() {
    let mut world = World::site(1, "", "");
    world.decide(1, Fate::Impossible(Errno::MFILE));
    for _ in 0..10 {
        assert_eq!(world.get("/").0, 503);
    }
    world.decide(1, Fate::Fine);
    assert_eq!(world.get("/").0, 200);
}

#[test]
fn unreachable_backend_is_left_at_once() {
    let mut world = World::site(2, "", "");
    world.decide(1, Fate::Impossible(Errno::HOSTUNREACH));
    let began = world.micros();
    for _ in 0..4 {
        assert_eq!(world.get("/").0, 200);
    }
    assert!(world.micros() - began < 20_000);
}

#[test]
fn client_that_resets_its_connection_frees_everything() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| Vec::new());
    let client = world.connect();
    world.go_on(
        &client,
        vec![send(&request("GET", "/")), Act::Wait(1_000), Act::Reset],
    );
    world.run_for(millis(10));
    assert_eq!((world.open_links(), world.buffers()), (0, 0));
    assert_eq!(ending(&client), None::<Ending>);
}
