//! The specified load with failures of backends and nodes, at a twentieth of its size.

use super::*;

#[test]
#[ignore = "takes a while"]
fn failing_backends_cost_no_request_and_the_tail_stays_short() {
    let mut scenario = load(include_str!("../../../../benches/scenarios/target.toml"));
    scenario.duration = 15.0;
    for phase in &mut scenario.traffic.phases {
        (phase.from, phase.to) = (phase.from / 20.0, phase.to / 20.0);
    }
    for backends in &mut scenario.backends {
        backends.count /= 20;
    }
    for failure in &mut scenario.failures {
        failure.who = scenario::Who::Any(1);
    }
    let outcome = run(&scenario, &scenario.entrants[0], 1);
    assert!(outcome.retries > 20, "backends fail: {}", outcome.retries);
    let lost = outcome.failed[Failed::NodeLost as usize];
    assert!(lost > 0, "a node is lost");
    assert_eq!(outcome.responded + lost, outcome.requests);
    assert!(outcome.quantile(0.95) < 0.2, "{}", outcome.quantile(0.95));
}
