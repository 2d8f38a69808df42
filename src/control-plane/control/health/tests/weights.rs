//! Tests dynamic weights.

use weir_base::id::WorkerId;

use super::*;

const MOVING: &str = "policy = \"round_robin\"\ndynamic_weights = \"1s\"\n";

/// Lets each backend send 20 responses a second for `seconds`, with these response times in
/// microseconds.
fn serve(world: &mut World, seconds: u32, took: [u64; 3]) {
    for _ in 0..seconds {
        for (backend, took) in world.group().backends().iter().zip(took) {
            let worker = backend.stats.for_worker(WorkerId(0));
            for _ in 0..20 {
                worker.requests.inc(200);
                worker.latency.record_micros(took);
            }
        }
        world.pass(Duration::from_secs(1), |_| true);
    }
}

fn shares(world: &World) -> [u8; 3] {
    [0, 1, 2].map(|at| world.standing(at).ramp)
}

#[test]
fn a_slow_backend_gets_less_of_its_weight_until_it_is_quick_again() {
    let mut world = World::new(&format!("{THREE}{MOVING}"));
    serve(&mut world, 2, [1000, 1000, 4000]);
    let [first, second, third] = shares(&world);
    assert_eq!((first, second), (100, 100));
    assert!((80..95).contains(&third), "steps are small: {third}");
    serve(&mut world, 30, [1000, 1000, 4000]);
    let third = shares(&world)[2];
    assert!(third < 40, "{third}");
    serve(&mut world, 120, [1000, 1000, 500]);
    assert_eq!(shares(&world)[2], 100);
}

#[test]
fn dynamic_weights_end_with_their_key() {
    let mut world = World::new(THREE);
    serve(&mut world, 30, [1000, 1000, 4000]);
    assert_eq!(shares(&world), [100; 3]);
    world.publish(&format!("{THREE}{MOVING}"));
    serve(&mut world, 30, [1000, 1000, 4000]);
    assert!(shares(&world)[2] < 50);
    world.publish(THREE);
    assert_eq!(shares(&world), [100; 3]);
}
