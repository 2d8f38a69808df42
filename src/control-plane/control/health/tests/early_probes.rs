//! An ejected backend is tried again while its group is strained, and only then.

use weir_balance::backends::availability::ExchangeResult;
use weir_balance::backends::breaker::Overflow;
use weir_base::fault::Fault;

use super::*;

/// The state of the backend that is not ejected.
#[derive(Clone, Copy, Debug)]
enum Other {
    Healthy,
    Failing,
    Hanging,
    Slow,
    AtItsLimit,
}

fn with_first_ejected() -> World {
    let mut world = World::new("backends = ['127.0.0.1:1', '127.0.0.1:2']\ncheck = false\n");
    run(&mut world, 1, Other::Healthy, ExchangeResult::Responded);
    world.eject(0, EjectionCause::ServerFailures);
    world
}

/// Sends 50 requests a second. Returns the number of probes, which all have this `result`.
fn run(world: &mut World, seconds: u64, other: Other, result: ExchangeResult) -> usize {
    let mut probes = 0;
    for client in 0..50 * seconds {
        world.pass(SECOND / 50, |_| true);
        let group = world.group();
        if group.backends[0].standing.has_half_open_permits() {
            probes += 1;
            world.serve(0, result, client);
            continue;
        }
        let stats = group.backends[1].stats.for_worker(WorkerId(0));
        let respond = |status, millis: u64| {
            world.count(1, status, 1);
            stats.latency.record_micros(1000 * millis);
        };
        match other {
            Other::Healthy => respond(200, 100),
            Other::Failing => respond(503, 100),
            Other::Slow => respond(200, 600),
            Other::Hanging => stats.faults[Fault::ClientAborted as usize].inc(),
            Other::AtItsLimit => group.breaker.overflows.inc(Overflow::Pending),
        }
    }
    probes
}

#[test]
fn recovered_backend_returns_as_soon_as_the_other_one_is_strained() {
    for other in [
        Other::Failing,
        Other::Hanging,
        Other::Slow,
        Other::AtItsLimit,
    ] {
        let mut world = with_first_ejected();
        let good = ExchangeResult::Responded;
        assert_eq!(run(&mut world, 10, Other::Healthy, good), 0);
        assert_eq!(run(&mut world, 1, other, good), 3, "{other:?}");
        assert!(!world.is_ejected(0), "{other:?}");
    }
}

#[test]
fn broken_backend_gets_one_probe_a_second_and_its_ejection_is_not_prolonged() {
    let mut world = with_first_ejected();
    let bad = ExchangeResult::ServerFailed;
    let probes = run(&mut world, 20, Other::Failing, bad);
    assert!((19..=20).contains(&probes), "{probes}");
    assert!(run(&mut world, 9, Other::Healthy, bad) <= 1);
    assert!(world.is_ejected(0));
    run(&mut world, 2, Other::Healthy, bad);
    assert!(!world.is_ejected(0));
}
