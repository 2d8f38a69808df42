//! The default policy on mixed traffic: the limits that the files in `benches/scenarios/mixed`
//! state, with one seed and for at most [`SECONDS`].

use super::*;

const SECONDS: f64 = 15.0;

macro_rules! mixed {
    ($name:literal) => {
        load(include_str!(concat!(
            "../../../../benches/scenarios/mixed/",
            $name,
            ".toml"
        )))
    };
}

fn run_whole(scenario: &Scenario, policy: &str) -> RunResult {
    run(scenario, &weir(scenario, policy), 1)
}

fn run_briefly(mut scenario: Scenario, policy: &str) -> RunResult {
    scenario.duration = scenario.duration.min(SECONDS);
    run_whole(&scenario, policy)
}

/// Returns the share of each backend in percent.
fn percents(outcome: &RunResult) -> Vec<f64> {
    let percent = |picks: &u64| 100.0 * *picks as f64 / outcome.attempts as f64;
    outcome.picks.iter().map(percent).collect()
}

#[test]
fn slow_backend_gets_only_probes() {
    let outcome = run_briefly(mixed!("one-slow"), "adaptive");
    assert!(
        outcome.quantile(0.95) <= 0.035,
        "{}",
        outcome.quantile(0.95)
    );
    assert!(percents(&outcome)[0] <= 1.0, "{:?}", outcome.picks);
}

#[test]
fn idle_requests_and_errors_of_one_client_leave_shares_even() {
    for scenario in [
        mixed!("sockets"),
        mixed!("parked-polls"),
        mixed!("client-errors"),
    ] {
        let outcome = run_briefly(scenario, "adaptive");
        let is_even = outcome.shares().all(|share| (0.88..1.12).contains(&share));
        assert!(is_even, "{:?}", outcome.picks);
    }
}

#[test]
fn slow_url_starves_no_backend() {
    let outcome = run_whole(&mixed!("slow-url"), "adaptive");
    assert!(outcome.lopsided() <= 0.02, "{}", outcome.lopsided());
}

#[test]
fn long_responses_are_balanced_as_well_as_by_least_request() {
    let streams = |policy| run_whole(&mixed!("streams"), policy).quantile(0.95);
    assert!(streams("adaptive") <= 1.1 * streams("least_request"));
    let polls = |policy| run_briefly(mixed!("long-polls"), policy).quantile(0.99);
    assert!(polls("adaptive") <= 1.15 * polls("least_request"));
}

#[test]
fn broken_backend_gets_few_requests() {
    for (scenario, most) in [
        (mixed!("fast-404"), 2.0),
        (mixed!("busy-503"), 5.0),
        (mixed!("fast-200"), 45.0),
        (mixed!("hang"), 1.0),
    ] {
        let outcome = run_briefly(scenario, "adaptive");
        assert!(percents(&outcome)[0] <= most, "{:?}", outcome.picks);
    }
}

#[test]
fn recovered_backend_regains_its_share() {
    for scenario in [mixed!("recovery-errors"), mixed!("recovery-slow")] {
        let outcome = run_whole(&scenario, "adaptive");
        assert!(percents(&outcome)[0] >= 18.0, "{:?}", outcome.picks);
    }
}
