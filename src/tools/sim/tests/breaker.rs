//! The circuit breaker of a group: it takes load off backends that all fail, and closes by itself.

use super::*;

#[test]
fn breaker_rejects_while_all_fail_and_closes_after_recovery() {
    let scenario = load(include_str!("../../../../benches/scenarios/breaker.toml"));
    let [without, with] = [0, 1].map(|at| seen(&scenario, &scenario.entrants[at], 3));
    let rejected =
        |(outcome, _): &(RunResult, Vec<FinishedRequest>)| outcome.failed[Failed::Closed as usize];
    assert_eq!(rejected(&without), 0);
    // The breaker is open for about six of fifteen seconds with 600 requests each: it opens once
    // the first requests have timed out, and each half-open request takes a second to fail.
    assert!(rejected(&with) > 3000, "{}", rejected(&with));
    // Failing backends get a few half-open requests instead of all requests and their retries.
    let tries = |(outcome, _): &(RunResult, Vec<FinishedRequest>)| outcome.attempts;
    assert!(
        tries(&with) + 3000 < tries(&without),
        "{} {}",
        tries(&with),
        tries(&without)
    );
    // Healthy again from 25 s on: by 33 s the breaker is closed on both nodes and stays so.
    let late = with.1.iter().filter(|seen| seen.arrived > 33.0);
    let failed = late.clone().filter(|seen| seen.failed.is_some()).count();
    assert!(late.count() > 3000);
    assert_eq!(failed, 0);
}

#[test]
fn a_limit_of_requests_rejects_what_is_beyond() {
    let text = "warmup = \"1s\"\nduration = \"5s\"\n[traffic]\nload = 1.5\n\
        [work]\nmean = \"20ms\"\n[[backends]]\ncount = 4\n\
        [group]\nrequests_max = 6\nqueue.length_max = 0\n";
    let scenario = load(text);
    let outcome = run(&scenario, &weir(&scenario, "adaptive"), 1);
    let rejected = outcome.failed[Failed::Full as usize];
    assert!(
        rejected * 5 > outcome.requests,
        "{rejected} of {}",
        outcome.requests
    );
    assert!(outcome.quantile(0.999) < 0.6, "nobody waits long");
}
