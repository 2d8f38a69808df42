//! Nodes that others consider dead although they run.

use super::*;

/// A node gets a later generation if others consider it dead although it runs. It keeps its slots,
/// and assignments may be on their way to it.
#[test]
fn requests_never_exceed_the_maximum_although_nodes_get_later_generations() {
    for_seeds("cluster::quota", 24, |seed| {
        let mut world = World::new(3, 20, seed);
        world.run(SOON);
        world.network.weather.delay_ms_max = 800;
        for _ in 0..100 {
            let (busy, other) = (world.draw(3), 1 + world.draw(2) as usize);
            let demand = [0, 1, 2].map(|node| if node == busy { 30 } else { 1 });
            world.demand(&demand);
            if let Some(node) = &mut world.nodes[other] {
                node.member.generation += 1;
            }
            let time = Duration::from_millis(100 + world.draw(1500));
            world.run(time);
        }
        let [excess, all] = world.excess;
        assert!(excess < all / 4, "{excess} of {all} moments prove nothing");
    });
}

/// In a later generation the oldest node restarts the assignment, while earlier reports and
/// assignments are still in flight.
#[test]
fn requests_never_exceed_the_maximum_although_the_assigning_node_begins_again() {
    for_seeds("cluster::quota", 24, |seed| {
        let mut world = World::new(3, 20, seed);
        for node in world.nodes[1..].iter_mut().flatten() {
            node.member.generation += 1000;
        }
        world.run(SOON);
        world.network.weather.delay_ms_max = 400;
        for _ in 0..100 {
            let busy = world.draw(3);
            world.demand(&[0, 1, 2].map(|node| if node == busy { 30 } else { 0 }));
            let time = Duration::from_millis(100 + world.draw(1500));
            world.run(time);
            if let Some(node) = &mut world.nodes[0] {
                node.member.generation += 1;
            }
        }
        let [excess, all] = world.excess;
        assert!(excess < all / 4, "{excess} of {all} moments prove nothing");
    });
}

#[test]
fn node_that_was_suspended_does_not_take_the_others_for_missing() {
    for (suspended, busy) in [(0, 2), (2, 0), (2, 1)] {
        // The assigning node may be in the middle of a round.
        for ticks in 0..12 {
            let mut world = World::new(3, 4, 1);
            world.nodes[busy].as_mut().unwrap().demand = 5;
            world.run(2 * SOON + ticks * TICK);
            let node = world.nodes[suspended].take();
            world.run(2 * SOON);
            world.nodes[suspended] = node;
            for _ in 0..20 {
                world.tick();
                assert!(
                    world.limits().iter().sum::<u32>() <= 4,
                    "{:?}",
                    world.limits()
                );
            }
        }
    }
}

#[test]
fn node_that_resumes_gives_up_the_slots_that_the_others_have_taken_and_gets_them_again() {
    for (nodes, suspended, pause) in [
        (3, 0, 2 * SOON),
        (3, 2, 2 * SOON),
        (5, 0, 2 * SOON),
        (5, 3, 2 * SOON),
        (3, 0, 2 * LEASE),
        (3, 2, 2 * LEASE),
    ] {
        let mut world = World::new(nodes, 4, 1);
        world.nodes[suspended].as_mut().unwrap().demand = 5;
        world.run(2 * SOON);
        assert_eq!(world.limits()[suspended], 4);
        let mut node = world.nodes[suspended].take().unwrap();
        world.demand(&[0, 5]);
        world.run(pause);
        assert!(world.limits().iter().sum::<u32>() >= 2);
        node.backend.under_way.retain(|end| *end > world.now);
        // Until the first step, it is up to the workers to observe `part_after_pause`.
        node.demand = 0;
        world.nodes[suspended] = Some(node);
        world.live(suspended);
        world.nodes[suspended].as_mut().unwrap().demand = 5;
        for _ in 0..40 {
            world.tick();
            let limits = world.limits();
            assert!(
                limits.iter().sum::<u32>() <= 4,
                "{limits:?} after {pause:?}"
            );
        }
        world.nodes[1].as_mut().unwrap().demand = 0;
        world.nodes[1].as_mut().unwrap().backend.waiting = 0;
        world.run(LONGEST + SOON);
        assert_eq!(world.limits()[suspended], 4);
    }
}

/// Counting the slots needs a response of every node, which a starved cluster may never give.
#[test]
fn slots_that_a_resumed_node_gives_up_are_free_although_another_is_late() {
    let mut world = World::new(3, 12, 1);
    world.demand(&[0, 0, 30]);
    world.run(2 * SOON);
    assert_eq!(world.limits(), [0, 0, 12]);
    let suspended = world.nodes[2].take();
    world.run(SUSPENDED_AFTER + TICK);
    world.nodes[1] = None;
    world.nodes[2] = suspended;
    world.nodes[2].as_mut().unwrap().backend.under_way.clear();
    world.demand(&[0, 0, 1]);
    world.run(8 * TICK);
    assert_eq!(world.limits().iter().sum::<u32>(), 12);
}
