//! A node or a process learns that the rest of a limit is in use when it is, and only then.

use super::*;

const MAX: u32 = 30;

/// Begins requests that never end, until `wanted` are in flight or waiting.
fn hold(backend: &mut SimulatedSlots, wanted: usize) {
    backend.waiting = 0;
    backend.under_way.truncate(wanted);
    for _ in backend.under_way.len()..wanted {
        backend.begin(Moment::MAX);
    }
}

/// Keeps the given number of requests in flight at each node. Returns whether, after the load
/// change was reported, a node that was short of slots learned that all other slots are in use.
fn run_holding(world: &mut World, wanted: [usize; 3], time: Duration) -> bool {
    let end = world.now + time;
    let reported_at = world.now + 3 * TICK;
    let mut was_told = false;
    while world.now < end {
        let is_reported = world.now >= reported_at;
        for (node, wanted) in world.nodes.iter_mut().zip(wanted) {
            if let Some(node) = node {
                hold(&mut node.backend, wanted);
                was_told |= is_reported && node.backend.is_rest_used && node.backend.waiting > 0;
            }
        }
        world.tick();
    }
    was_told
}

fn cluster() -> World {
    let mut world = World::new(3, MAX, 1);
    world.run(SOON);
    world
}

#[test]
fn load_within_the_limit_gets_its_slots_wherever_it_moves() {
    let mut world = cluster();
    for wanted in [[20, 0, 0], [0, 20, 0], [0, 0, 30], [8, 22, 0]] {
        assert!(!run_holding(&mut world, wanted, SOON), "{wanted:?}");
        assert_eq!(world.under_way() as usize, wanted.iter().sum::<usize>());
    }
}

#[test]
fn node_is_told_that_the_rest_is_in_use_until_it_is_not() {
    let mut world = cluster();
    let is_told = |world: &World| world.nodes[1].as_ref().unwrap().backend.is_rest_used;
    run_holding(&mut world, [20, 0, 0], SOON);
    run_holding(&mut world, [20, 11, 0], SOON);
    assert!(is_told(&world));
    run_holding(&mut world, [0, 11, 0], 4 * TICK);
    assert!(!is_told(&world));
}

#[test]
fn slots_of_a_node_that_has_died_do_not_count_as_used() {
    let mut world = cluster();
    run_holding(&mut world, [0, 0, 18], SOON);
    world.nodes[2] = None;
    assert!(!run_holding(&mut world, [0, 18, 0], 3 * SOON));
    assert_eq!(world.under_way(), 18);
}

#[test]
fn processes_of_an_upgrade_are_told_that_the_rest_is_in_use_only_while_it_is() {
    let mut processes = ProcessSlots::default();
    let mut backend = SimulatedSlots::default();
    processes.with(&mut backend).set(KEY, MAX);
    processes.with(&mut backend).set_rest_used(KEY, true);
    let mut old = OldProcess {
        processes: ProcessSlots::default(),
        backend: SimulatedSlots::default(),
        reply: None,
        old: None,
    };
    old.processes.with(&mut old.backend).set(KEY, 0);
    let mut now = Moment::ZERO;
    for (wanted, is_full) in [([20, 0], false), ([20, 11], true), ([5, 20], false)] {
        for _ in 0..40 {
            now += TICK;
            hold(&mut old.backend, wanted[0]);
            hold(&mut backend, wanted[1]);
            old.exchange(&mut processes, &mut backend, now);
        }
        let told = [old.backend.is_rest_used, backend.is_rest_used];
        assert_eq!(told, [is_full; 2], "{wanted:?}");
    }
}

/// Gives the limit another key at one node, as a rename of its group does.
fn rename(world: &mut World, node: usize) {
    let node = world.nodes[node].as_mut().unwrap();
    node.quotas.rename(KEY, KEY + 1);
    node.processes.rename(KEY, KEY + 1);
}

#[test]
fn renamed_limit_is_kept_in_whatever_order_the_nodes_follow() {
    for order in [[0, 1, 2], [1, 0, 2], [2, 0, 1], [2, 1, 0]] {
        let mut world = cluster();
        run_holding(&mut world, [0, 30, 0], SOON);
        for node in order {
            rename(&mut world, node);
            run_holding(&mut world, [5, 30, 5], SOON);
        }
        run_holding(&mut world, [10, 0, 20], SOON);
        assert_eq!(world.under_way(), MAX, "{order:?}");
    }
}

#[test]
fn node_that_never_follows_a_rename_gets_slots_again() {
    let mut world = cluster();
    run_holding(&mut world, [0, 30, 0], SOON);
    rename(&mut world, 1);
    world.excess_until = Moment::MAX;
    run_holding(&mut world, [0, 0, 20], 4 * SOON);
    assert_eq!(world.under_way(), 20);
}

#[test]
fn renamed_limit_counts_the_requests_of_an_old_process() {
    let mut world = World::new(1, MAX, 1);
    run_holding(&mut world, [20, 0, 0], SOON);
    let node = world.nodes[0].as_mut().unwrap();
    let uses = node.processes.report(&mut node.backend, world.now);

    let mut processes = ProcessSlots::default();
    let mut backend = SimulatedSlots::default();
    processes.take_over(&uses);
    processes.rename(KEY, KEY + 1);
    processes.with(&mut backend).set(KEY + 1, MAX);
    let granted = processes.lend(&uses, &mut backend);
    assert!(granted.contains_key(&KEY) && backend.limit <= MAX - 20);
}
