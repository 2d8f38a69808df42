//! Kinds of requests, clients that wait or leave, and the queue of the group.

use super::*;

/// Runs one backend with one core, on which each ordinary request takes 100 ms.
fn one_core(traffic: &str, more: &str) -> (RunResult, Vec<FinishedRequest>) {
    let scenario = load(&format!(
        "warmup = \"0s\"\nduration = \"20s\"\n[traffic]\n{traffic}\n\
         [work]\ndistribution = \"constant\"\nmean = \"100ms\"\n\
         [[backends]]\ndiscipline = \"queue\"\n{more}\n"
    ));
    seen(&scenario, &weir(&scenario, "round_robin"), 1)
}

#[test]
fn waiting_clients_keep_their_number_of_requests_in_flight() {
    let (outcome, _) = one_core(r#"kind = [{ name = "users", clients = 3 }]"#, "");
    assert!(
        (200..205).contains(&outcome.responded),
        "{}",
        outcome.responded
    );
    assert!((outcome.quantile(0.5) - 0.3).abs() < 0.01);
}

#[test]
fn stream_responds_early_and_keeps_its_core() {
    let kind = r#"kind = [{ name = "events", count = 2, at = "1s", head = "10ms" }]"#;
    let (_, requests) = one_core(kind, "");
    let millis: Vec<f64> = requests
        .iter()
        .map(|seen| (seen.took * 1e3).round())
        .collect();
    assert_eq!(millis, [10.0, 110.0]);
}

#[test]
fn polls_and_upgraded_connections_hold_a_place_but_no_core() {
    for shape in [r#"poll = "1000h""#, r#"upgrade = "1h""#] {
        let traffic = format!(
            "kind = [{{ name = \"idle\", count = 2, {shape} }}, \
             {{ name = \"late\", count = 1, at = \"1s\", patience = \"1s\" }}]"
        );
        let late = |limit: &str| one_core(&traffic, limit).0.kinds[2].availability();
        assert_eq!(late("requests_max = 3"), 1.0, "{shape}");
        assert_eq!(late("requests_max = 2"), 0.0, "{shape}");
    }
}

#[test]
fn work_for_clients_that_left_is_wasted_unless_they_wait_in_the_queue() {
    let traffic = "rate = 20\npatience = \"1s\"";
    let (flooded, _) = one_core(traffic, "[group]\nrequests_max = 'none'");
    assert!(flooded.responded < 40, "{}", flooded.responded);
    assert!(flooded.utilisation_mean() > 0.95);
    let left = flooded.failed[Failed::ClientLeft as usize];
    assert_eq!(flooded.responded + left, flooded.requests);

    let (limited, _) = one_core(
        traffic,
        "requests_max = 1\n[group.queue]\ntimeout = \"500ms\"",
    );
    assert!(limited.responded > 190, "{}", limited.responded);
    let rejected = limited.failed[Failed::Full as usize];
    assert_eq!(limited.responded + rejected, limited.requests);
}

#[test]
fn kind_that_is_not_measured_has_only_its_own_figures() {
    let traffic =
        "rate = 8\nkind = [{ name = \"bad\", share = 0.5, status = 500, measured = false }]";
    let (outcome, _) = one_core(traffic, "");
    assert_eq!(outcome.availability(), 1.0);
    assert_eq!(outcome.requests, outcome.kinds[0].requests);
    assert!((60..100).contains(&outcome.kinds[1].requests));
    assert_eq!(outcome.kinds[1].availability(), 0.0);
}

#[test]
fn backends_that_take_all_traffic_in_turns_are_lopsided() {
    let mut outcome = RunResult::new(1, 1.0, vec![1, 1]);
    (0..180).for_each(|attempt| outcome.count_attempt(attempt / 90));
    (0..180).for_each(|attempt| outcome.count_attempt(attempt % 2));
    assert_eq!((outcome.imbalance(), outcome.lopsided()), (1.0, 0.5));
}
