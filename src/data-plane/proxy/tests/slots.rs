//! Limits that this process shares with others. The tests set its part, as the control thread does.

use std::sync::Arc;

use weir_balance::backends::limit::{LimitCounter, Limited};

use crate::tests::peers::{Act, Service};
use crate::tests::site::{Caller, NO_QUEUE, WEB, ending, millis, reply, request, send};
use crate::tests::world::World;

/// A limit of three requests, with the settings of the group.
struct LimitCase {
    group: String,
    what: Limited,
}

impl LimitCase {
    /// Returns each kind of limit, with a queue that does not hold requests by itself.
    fn all() -> Vec<LimitCase> {
        let mut limits = vec![LimitCase::breaker("")];
        for queue in [NO_QUEUE, "queue = { timeout = \"10ms\" }"] {
            limits.push(LimitCase {
                group: format!("{queue}\nrequests_max = 3\nbackends = '10.0.0.1:80'"),
                what: Limited::Requests,
            });
            for (key, what) in [
                ("requests_max", Limited::Requests),
                ("connections_max", Limited::Connections),
            ] {
                let backend = "address = \"10.0.0.1:80\"";
                for keys in [
                    format!("breaker = {{ {key} = 3 }}\nbackend = [{{ {backend} }}]"),
                    format!("backend = [{{ {backend}, {key} = 3 }}]"),
                ] {
                    let group = format!("{queue}\n{keys}");
                    limits.push(LimitCase { group, what });
                }
            }
        }
        limits
    }

    fn breaker(backend_keys: &str) -> LimitCase {
        let backend = format!("backend = [{{ address = \"10.0.0.1:80\"{backend_keys} }}]");
        LimitCase {
            group: format!("breaker = {{ requests_max = 3 }}\n{backend}"),
            what: Limited::Requests,
        }
    }

    /// Creates a worker that has `part` slots, in front of a backend that responds after a second.
    fn start(&self, listener: &str, part: u32) -> (World, Arc<LimitCounter>) {
        let mut world = World::site(0, listener, &self.group);
        world.backend(1, |_, _| vec![Act::Wait(1_000_000), reply("")]);
        let group = &world.tables[0].1.groups[0];
        let gate = if group.breaker().limits.is_some() || group.breaker().queues_above.is_some() {
            Arc::clone(&group.breaker().gate)
        } else {
            Arc::clone(&group.backends()[0].limits.gate)
        };
        gate.set_part(self.what, part);
        (world, gate)
    }
}

/// Sends a request from each of `count` clients, and waits for longer than the short queue would.
fn crowd(world: &mut World, count: usize) -> Vec<Caller> {
    let clients: Vec<Caller> = (0..count).map(|_| world.connect()).collect();
    for client in &clients {
        world.go_on(client, vec![send(&request("GET", "/"))]);
        world.run_for(millis(1));
    }
    world.run_for(millis(300));
    clients
}

/// Returns the status that each client has received so far.
fn statuses(clients: &[Caller]) -> Vec<Option<u16>> {
    let status = |client: &Caller| Some(client.borrow().talk.reader.messages.first()?.status());
    clients.iter().map(status).collect()
}

#[test]
fn requests_within_the_whole_limit_wait_for_slots_and_further_ones_are_rejected() {
    for limit in LimitCase::all() {
        let (mut world, gate) = limit.start("", 0);
        let clients = crowd(&mut world, 4);
        let waiting = [None, None, None, Some(503)];
        assert_eq!(statuses(&clients), waiting, "{}", limit.group);
        assert_eq!(world.seen_by(1).len(), 0, "{}", limit.group);
        gate.set_part(limit.what, 3);
        world.run_for(millis(1100));
        let served = [200, 200, 200, 503].map(Some);
        assert_eq!(statuses(&clients), served, "{}", limit.group);
    }
}

#[test]
fn requests_are_rejected_once_the_rest_of_the_limit_is_in_use_elsewhere() {
    for limit in LimitCase::all() {
        let (mut world, gate) = limit.start("", 1);
        let mut clients = crowd(&mut world, 2);
        assert_eq!(statuses(&clients), [None, None], "{}", limit.group);
        gate.set_exhausted(limit.what, true);
        clients.extend(crowd(&mut world, 1));
        assert_eq!(statuses(&clients)[2], Some(503), "{}", limit.group);
        if !limit.group.contains("timeout") {
            assert_eq!(statuses(&clients)[1], Some(503), "{}", limit.group);
        }
        assert_eq!(world.wait_for(&clients[0], 0).unwrap().status(), 200);
    }
}

#[test]
fn request_that_waits_for_a_slot_of_the_breaker_takes_one_that_becomes_free_here() {
    let (mut world, _) = LimitCase::breaker(", requests_max = 9").start("", 1);
    let clients = crowd(&mut world, 3);
    world.run_for(millis(3000));
    assert_eq!(statuses(&clients), [Some(200); 3]);
}

#[test]
fn request_that_waits_for_a_full_backend_is_not_called_by_its_own_slot_of_the_breaker() {
    let (mut world, _) = LimitCase::breaker(", requests_max = 1").start("", 2);
    let clients = crowd(&mut world, 2);
    world.run_for(millis(2000));
    assert_eq!(statuses(&clients), [Some(200); 2]);
}

#[test]
fn slots_of_the_breaker_do_not_queue_requests_for_a_backend_that_is_full() {
    let mut limit = LimitCase::breaker(", requests_max = 1");
    limit.group = format!("{NO_QUEUE}\n{}", limit.group);
    let (mut world, _) = limit.start("", 2);
    assert_eq!(statuses(&crowd(&mut world, 2)), [None, Some(503)]);
}

#[test]
fn tcp_connections_wait_for_slots_until_the_limit_is_exhausted() {
    for limit in LimitCase::all() {
        let (mut world, gate) = limit.start("protocol = \"tcp\"", 0);
        let silent = Box::new(|_: &mut _, _: &_, _| Vec::new());
        world.serve("10.0.0.1:80", Service::Plain, silent);
        let clients: Vec<Caller> = (0..3).map(|_| world.client(WEB, Vec::new())).collect();
        let open = || clients.iter().filter(|client| ending(client).is_none());
        world.run_for(millis(300));
        gate.set_part(limit.what, 2);
        world.run_for(millis(10));
        assert_eq!(world.backend_connections(1), 2, "{}", limit.group);
        assert_eq!(open().count(), 3, "{}", limit.group);
        gate.set_exhausted(limit.what, true);
        world.run_for(millis(1000));
        assert_eq!(open().count(), 2, "{}", limit.group);
    }
}

/// Creates a worker with two hashed backends, and returns the limit of the one that has the key of
/// all clients, with its number.
fn hashed(key: &str) -> (World, Arc<LimitCounter>, u8) {
    let backend = |number| format!("{{ address = '10.0.0.{number}:80', {key} = 3 }}");
    let group = format!(
        "policy = 'maglev'\nhash_on = {{ path = true }}\nbackend = [{}, {}]",
        backend(1),
        backend(2)
    );
    let start = || {
        let mut world = World::site(0, "", &group);
        for number in 1..=2 {
            world.backend(number, |_, _| vec![Act::Wait(1_000_000), reply("")]);
        }
        world
    };
    let mut unshared = start();
    crowd(&mut unshared, 1);
    let own = if unshared.seen_by(1).is_empty() { 2 } else { 1 };
    let world = start();
    let gate = Arc::clone(
        &world.tables[0].1.groups[0].backends()[usize::from(own) - 1]
            .limits
            .gate,
    );
    (world, gate, own)
}

#[test]
fn hashed_key_waits_for_slots_of_its_backend_and_moves_only_if_that_is_full() {
    for (key, what) in [
        ("requests_max", Limited::Requests),
        ("connections_max", Limited::Connections),
    ] {
        for is_used_elsewhere in [false, true] {
            let (mut world, gate, own) = hashed(key);
            let seen = |world: &World| [own, 3 - own].map(|number| world.seen_by(number).len());
            gate.set_part(what, 0);
            crowd(&mut world, 4);
            assert_eq!(seen(&world), [0, 0], "{key}");
            // The control thread asks other nodes for the slots of this backend.
            let subqueues = gate.queue().subqueues();
            assert!(subqueues.iter().all(|id| id.backend.is_some()), "{key}");
            let expected = if is_used_elsewhere {
                gate.set_part(what, 1);
                gate.set_exhausted(what, true);
                [1, 3]
            } else {
                gate.set_part(what, 3);
                [3, 1]
            };
            world.run_for(millis(10));
            assert_eq!(seen(&world), expected, "{key}");
        }
    }
}
