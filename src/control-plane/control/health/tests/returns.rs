//! Tests backends that return to service, and the return time that is published until then.

use weir_balance::backends::availability::{ClientMark, Return};
use weir_base::id::BackendIndex;

use super::*;

/// Returns the configuration of a group with two backends; `lines` are added to the first backend.
fn two(lines: &str, group: &str) -> String {
    format!(
        "{group}[[group.backend]]\nid = \"a\"\naddress = \"127.0.0.1:1\"\n{lines}\
         [[group.backend]]\nid = \"b\"\naddress = \"127.0.0.1:2\"\n"
    )
}

impl World {
    /// Returns whether the backend is ejected for it.
    fn fail_to_connect(&self, backend: u32) -> bool {
        let (index, result) = (BackendIndex(backend), ExchangeResult::ConnectFailed);
        let group = self.group();
        let client = || ClientMark::from(1);
        group
            .judge()
            .record_result(index, WorkerId(0), result, client, self.micros())
            .is_some()
    }

    fn returns(&self, what: Return) -> Duration {
        Duration::from_millis(self.group().standing().returns(what))
    }
}

#[test]
fn backend_set_to_ready_starts_slowly() {
    let slow = "[group.check]\nslow_start = \"10s\"\n";
    for state in ["maint", "drain"] {
        let mut world = World::new(&two("", slow));
        world.pass(SECOND, |_| true);
        assert_eq!(world.standing(0).ramp, 100, "it was there from the start");
        world.publish(&two(&format!("state = \"{state}\"\n"), slow));
        world.pass(SECOND, |_| true);
        world.publish(&two("", slow));
        assert_eq!(world.standing(0).ramp, 10, "{state}");
        assert_eq!(world.standing(1).ramp, 100);
        world.pass(11 * SECOND, |_| true);
        assert_eq!(world.standing(0).ramp, 100);
    }
}

#[test]
fn rows_of_failures_do_not_outlive_a_time_that_checks_found_it_down() {
    let check = format!("{TCP}rise = 1\n");
    let mut world = World::new(&format!("{THREE}{check}"));
    let fail = |world: &World| world.fail_to_connect(1);
    assert_eq!((fail(&world), fail(&world)), (false, false));
    world.pass(5 * SECOND, |address| !is_second(address));
    assert_eq!(world.status(1), HealthStatus::Down);
    world.pass(40 * SECOND, |_| true);
    assert_eq!(world.status(1), HealthStatus::Up);
    assert_eq!((fail(&world), fail(&world)), (false, false), "a new row");
    assert!(fail(&world));
}

#[test]
fn time_of_the_next_check_of_a_backend_that_is_down_is_published() {
    let mut world = World::new(&format!("{THREE}{TCP}"));
    world.pass(5 * SECOND, |_| true);
    assert_eq!(world.returns(Return::Backend), Duration::ZERO);
    world.pass(5 * SECOND, |address| !is_second(address));
    let now = UNIX + world.now;
    assert!((now - SECOND..now + 2 * SECOND).contains(&world.returns(Return::Backend)));
}

#[test]
fn ejections_are_ignored_while_no_other_backend_works() {
    let mut world = World::new(&two("", "check = false\n"));
    world.eject(0, EjectionCause::ConnectFailures);
    world.pass(SECOND, |_| true);
    assert!(world.is_ejected(0), "the other one is well");
    for _ in 0..3 {
        assert!(!world.fail_to_connect(1), "it is the last");
    }
    world.pass(TICK, |_| true);
    assert!(!world.is_ejected(0) && !world.is_ejected(1));
    assert!(world.group().standing().is_panicking());
    assert_eq!(world.status(0), HealthStatus::Down);
    world.serve(1, ExchangeResult::Connected, 1);
    world.pass(TICK, |_| true);
    assert!(world.is_ejected(0) && !world.group().standing().is_panicking());

    let mut world = World::new(&format!("{THREE}{TCP}"));
    world.eject(0, EjectionCause::ServerFailures);
    world.pass(5 * SECOND, |address| address.port() == 9001);
    assert_eq!([1, 2].map(|at| world.status(at)), [HealthStatus::Down; 2]);
    assert!(!world.is_ejected(0), "the others fail their checks");
}

#[test]
fn ejection_that_no_request_tests_lapses() {
    let mut world = World::new(&format!("{THREE}check = false\n"));
    world.eject(1, EjectionCause::ServerFailures);
    for (seconds, is_ejected) in [(299, true), (3, false)] {
        world.pass(seconds * SECOND, |_| true);
        assert_eq!(world.is_ejected(1), is_ejected);
    }
}

#[test]
fn backend_that_checks_find_down_starts_afresh() {
    let mut world = World::new(&format!("{THREE}[group.check]\nkind = \"http\"\n"));
    world.pass(10 * SECOND, |_| true);
    world.eject(1, EjectionCause::ServerFailures);
    world.pass(25 * SECOND, |_| true);
    assert!(world.is_ejected(1), "passing checks do not end it");
    world.pass(10 * SECOND, |address| !is_second(address));
    world.pass(10 * SECOND, |_| true);
    assert!(!world.is_ejected(1) && world.status(1) == HealthStatus::Up);
}
