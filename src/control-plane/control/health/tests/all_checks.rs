//! Checks that fail on all backends, although these may still serve requests.

use weir_cluster::shared_checks::{Finding, FindingsMessage};

use super::observed::{node, says};
use super::*;

const HTTP: &str = "check.path = '/health'\n";

fn available(world: &World) -> [bool; 3] {
    [0, 1, 2].map(|at| world.standing(at).available)
}

#[test]
fn only_a_timeout_of_a_backend_that_serves_requests_does_not_count() {
    for (failure, traffic, stays) in [
        (HealthReason::TIMED_OUT, Some(200), true),
        (HealthReason::TIMED_OUT, Some(503), false),
        (HealthReason::TIMED_OUT, None, false),
        ("status 503".into(), Some(200), false),
    ] {
        let group = format!("{THREE}{HTTP}");
        for mut world in [World::new(&group), World::sharing_of(3, &group).0] {
            world.pass(5 * SECOND, |_| true);
            world.failure = failure.clone();
            world.traffic = traffic;
            world.pass(10 * SECOND, |_| false);
            assert_eq!(available(&world), [stays; 3], "{failure}, {traffic:?}");
        }
    }
}

#[test]
fn timeouts_at_other_nodes_count_once_the_backend_stops_serving_or_says_no() {
    let (mut world, sharing) = World::sharing_of(3, &format!("{THREE}{HTTP}"));
    world.traffic = Some(200);
    world.pass(5 * SECOND, |_| true);
    let others = [node("a"), node("b")];
    let keys = world.keys();
    let timeouts = || says(&keys, &Finding::Down(HealthReason::TIMED_OUT));
    sharing.hear_in_test(&others, &[timeouts(), timeouts()]);
    world.failure = HealthReason::TIMED_OUT;
    world.pass(10 * SECOND, |_| false);
    assert_eq!(available(&world), [true; 3]);
    let no = || FindingsMessage::Page {
        from: 3,
        to: 4,
        entries: vec![(keys[0], Some(Finding::Down("status 503".into())))],
    };
    sharing.hear_in_test(&others, &[no(), no()]);
    world.pass(SECOND, |_| true);
    assert_eq!(available(&world), [false, true, true]);
    world.traffic = None;
    world.pass(3 * SECOND, |_| false);
    assert_eq!(available(&world), [false; 3]);
}

#[test]
fn group_fails_open_without_a_gap_and_only_while_no_backend_is_healthy() {
    let closed = format!("{THREE}{HTTP}");
    let open = format!("{closed}check.fail_open = true\n");
    for mut world in [World::new(&open), World::sharing_of(3, &open).0] {
        for _ in 0..2 {
            world.pass(5 * SECOND, is_second);
            assert_eq!(available(&world), [false, true, false]);
            for _ in 0..500 {
                world.pass(SECOND / 100, |_| false);
                assert!(world.standing(1).available);
            }
            assert_eq!(available(&world), [true; 3]);
            assert_eq!(world.status(1), HealthStatus::Down);
        }
        world.publish(&closed);
        assert_eq!(available(&world), [false; 3]);
        world.publish(&open);
        assert_eq!(available(&world), [true; 3]);
    }
}
