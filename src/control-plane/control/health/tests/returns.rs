//! Tests backends that return to service, and the return time that is published until then.

use weir_balance::backends::availability::{ClientMark, ExchangeResult, Return};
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
    fn fail_to_connect(&self, backend: u32) -> Option<EjectionCause> {
        let (index, result) = (BackendIndex(backend), ExchangeResult::ConnectFailed);
        let group = self.group();
        group.conclude(index, WorkerId(0), result, || ClientMark::from(1))
    }

    fn returns(&self, what: Return) -> Duration {
        Duration::from_millis(self.group().standing.returns(what))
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
fn failures_before_an_ejection_do_not_count_after_it() {
    let outlier = "[group.outlier]\nbase_ejection_time = \"2s\"\ninterval = \"10s\"\n\
                   failure_percentage = 50\n\
                   failure_percentage_request_volume = 10\n";
    let mut world = World::new(&two("", outlier));
    world.count(0, 500, 9);
    world.pass(SECOND, |_| true);
    world.eject(0, EjectionCause::ServerFailures);
    world.pass(3 * SECOND, |_| true);
    assert!(!world.is_ejected(0), "its time is over");
    world.count(0, 200, 5);
    world.pass(30 * SECOND, |_| true);
    let ejections = |world: &World| {
        let group = world.group();
        let mut counts = group.standing.ejections().by_cause.iter();
        counts.find_map(|(cause, count)| (cause == "failure_percentage").then_some(count))
    };
    assert_eq!(ejections(&world), Some(0));
    world.count(0, 500, 20);
    world.pass(10 * SECOND, |_| true);
    assert_eq!(ejections(&world), Some(1), "what it does since counts");
}

#[test]
fn rows_of_failures_do_not_outlive_a_time_that_checks_found_it_down() {
    let check = format!("{TCP}rise = 1\n");
    let mut world = World::new(&format!("{THREE}{check}"));
    let fail = |world: &World| world.fail_to_connect(1);
    assert_eq!((fail(&world), fail(&world)), (None, None));
    world.pass(5 * SECOND, |address| !is_second(address));
    assert_eq!(world.status(1), HealthStatus::Down);
    world.pass(40 * SECOND, |_| true);
    assert_eq!(world.status(1), HealthStatus::Up);
    assert_eq!((fail(&world), fail(&world)), (None, None), "a new row");
    assert_eq!(fail(&world), Some(EjectionCause::ConnectFailures));
}

#[test]
fn time_of_the_first_readmission_is_published() {
    let mut world = World::new(&format!("{THREE}check = false\n"));
    assert_eq!(world.returns(Return::Backend), Duration::ZERO);
    world.eject(0, EjectionCause::ServerFailures);
    let first = UNIX + world.now + 30 * SECOND;
    assert_eq!(world.returns(Return::Backend), first);
    world.pass(10 * SECOND, |_| true);
    world.eject(1, EjectionCause::ConnectFailures);
    assert_eq!(
        world.returns(Return::Backend),
        first,
        "the first of the two"
    );
    world.pass(21 * SECOND, |_| true);
    assert_eq!(world.returns(Return::Backend), first + 10 * SECOND);
    world.pass(10 * SECOND, |_| true);
    assert_eq!(world.returns(Return::Backend), Duration::ZERO);
}

#[test]
fn ejected_backends_are_readmitted_when_no_other_one_responds() {
    let mut world = World::new(&two("", ""));
    world.eject(0, EjectionCause::ConnectFailures);
    world.pass(SECOND, |_| true);
    assert!(world.is_ejected(0), "the other one is well");
    for _ in 0..3 {
        assert_eq!(world.fail_to_connect(1), None, "it is the last");
    }
    world.pass(SECOND, |_| true);
    assert!(!world.is_ejected(0) && !world.is_ejected(1));

    let mut world = World::new(&format!("{THREE}{TCP}"));
    world.eject(0, EjectionCause::ServerFailures);
    world.pass(5 * SECOND, |address| address.port() == 9001);
    assert_eq!([1, 2].map(|at| world.status(at)), [HealthStatus::Down; 2]);
    assert!(!world.is_ejected(0), "the others fail their checks");
}

#[test]
fn http_checks_end_an_ejection_for_responses_only_if_they_had_failed() {
    let mut world = World::new(&format!("{THREE}[group.check]\nkind = \"http\"\n"));
    world.pass(10 * SECOND, |_| true);
    world.eject(1, EjectionCause::ServerFailures);
    world.pass(25 * SECOND, |_| true);
    assert!(world.is_ejected(1), "base_ejection_time is 30 s");
    world.pass(2 * SECOND, |address| !is_second(address));
    world.pass(2 * SECOND, |_| true);
    assert!(!world.is_ejected(1), "it was restarted");
}
