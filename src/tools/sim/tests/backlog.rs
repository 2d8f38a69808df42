//! Backends that are still late or silent some time after an incident.

use super::*;

/// Returns the percentage that is served from 30 to 50 seconds after a failure, on average over
/// a few seeds. The three backends can serve 60 requests a second.
fn served(policy: &str, keys: &str, traffic: &str, failure: &str, seconds: u32) -> f64 {
    let scenario = load(&format!(
        "warmup = '{}s'\nduration = '20s'\ntraffic = {{ {traffic} }}\n\
         work = {{ distribution = 'lognormal', mean = '200ms', sigma = 0.4 }}\n\
         backends = [{{ count = 3, capacity = 4, discipline = 'queue' }}]\n\
         [[failure]]\n{failure}\n\
         at = '15s'\nlasts = '{seconds}s'\n[group]\ncheck.kind = 'tcp'\n{keys}",
        15 + seconds + 30
    ));
    let entrant = weir(&scenario, policy);
    let shares = (1..=8).map(|seed| run(&scenario, &entrant, seed).availability());
    100.0 * shares.sum::<f64>() / 8.0
}

#[test]
#[ignore = "takes a while"]
fn backends_with_a_backlog_do_not_push_their_traffic_onto_each_other() {
    let pause = "kind = 'slow'\nfactor = 0.0001\ncount = 3";
    let stall = "kind = 'slow'\nfactor = 0.0001";
    for (traffic, failure, seconds) in [
        ("rate = 48, patience = '3s'", pause, 10),
        ("rate = 52, patience = '1s'", pause, 6),
        // The other two fall behind, because they get its requests.
        ("rate = 54, patience = '3s'", stall, 40),
        ("rate = 56, patience = '3s'", "kind = 'crash'", 30),
    ] {
        let plain = served("round_robin", "outlier = false", traffic, failure, seconds);
        for policy in ["adaptive", "round_robin"] {
            let served = served(policy, "", traffic, failure, seconds);
            assert!(
                served > plain - 1.0,
                "{policy}, {traffic}: {served:.1} % instead of {plain:.1}"
            );
        }
    }
}

/// The patient clients keep getting responses, so no backend looks deserted for a long time.
#[test]
#[ignore = "takes a while"]
fn default_policy_recovers_from_a_stall_if_some_clients_are_patient() {
    let traffic = "rate = 38, patience = '3s', \
                   kind = [{ name = 'a', url = 0, rate = 16, patience = '8s' }]";
    let stall = "kind = 'slow'\nfactor = 0.0001";
    let plain = served("round_robin", "outlier = false", traffic, stall, 40);
    let served = served("adaptive", "", traffic, stall, 40);
    assert!(served > plain - 1.0, "{served:.1} % instead of {plain:.1}");
}

/// A database stalls for eight seconds and stays slow, and one backend never recovers.
#[test]
fn hung_backend_loses_its_traffic_after_an_overload_if_the_late_ones_have_room() {
    let impatient = "{ name = 'a', url = 0, rate = 15, patience = '600ms', measured = false }";
    for (policy, others, delay) in [("adaptive", impatient, 500), ("round_robin", "", 1400)] {
        let scenario = load(&format!(
            "warmup = '33s'\nduration = '15s'\n\
             traffic = {{ rate = 30, patience = '3s', kind = [{others}] }}\n\
             work = {{ distribution = 'lognormal', mean = '200ms', sigma = 0.4 }}\n\
             backends = [{{ count = 3, capacity = 1000, discipline = 'queue' }}]\n\
             failure = [\n\
               {{ at = '15s', kind = 'slow', factor = 0.0001, count = 3, lasts = '8s' }},\n\
               {{ at = '15s', kind = 'hang', backend = 0 }},\n\
               {{ at = '23s', kind = 'delay', by = '{delay}ms', count = 3 }},\n\
             ]"
        ));
        let served = run(&scenario, &weir(&scenario, policy), 1).availability();
        assert!(served >= 0.99, "{policy}: {served}");
    }
}

/// The database was slow enough to lose all clients, but no backend was ever full.
#[test]
#[ignore = "takes a while"]
fn impatient_clients_do_not_keep_a_hung_backend_in_use_after_a_slowdown() {
    let scenario = load(
        "warmup = '45s'\nduration = '15s'\n\
         traffic = { rate = 30, patience = '3s', kind = [\n\
           { name = 'a', url = 0, rate = 15, patience = '600ms', measured = false },\n\
         ] }\n\
         work = { distribution = 'lognormal', mean = '200ms', sigma = 0.4 }\n\
         backends = [{ count = 3, capacity = 1000, discipline = 'queue' }]\n\
         failure = [\n\
           { at = '15s', kind = 'delay', by = '2s', count = 3, lasts = '3.999s' },\n\
           { at = '19s', kind = 'delay', by = '4s', count = 3, lasts = '3.999s' },\n\
           { at = '23s', kind = 'delay', by = '6s', count = 3, lasts = '3.999s' },\n\
           { at = '27s', kind = 'delay', by = '300ms', count = 3 },\n\
           { at = '32s', kind = 'hang', backend = 0 },\n\
         ]",
    );
    let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
    assert!(served >= 0.99, "{served}");
}

/// The delay looks like a queue, so the hung backend is used again. It is the only one that has had
/// no late response, which must not make it the favourite.
#[test]
#[ignore = "takes a while"]
fn hung_backend_gets_no_more_than_its_share_beside_a_database_that_stays_slow() {
    let scenario = load(
        "warmup = '40s'\nduration = '40s'\ntraffic = { rate = 30, patience = '3s' }\n\
         work = { distribution = 'lognormal', mean = '200ms', sigma = 0.4 }\n\
         backends = [{ count = 3, capacity = 1000, discipline = 'queue' }]\n\
         failure = [\n\
           { at = '10s', kind = 'hang', backend = 0 },\n\
           { at = '15s', kind = 'delay', by = '2s', count = 3, lasts = '1.999s' },\n\
           { at = '17s', kind = 'delay', by = '4s', count = 3, lasts = '1.999s' },\n\
           { at = '19s', kind = 'delay', by = '6s', count = 3, lasts = '1.999s' },\n\
           { at = '21s', kind = 'delay', by = '1.5s', count = 3 },\n\
         ]",
    );
    for seed in 1..=4 {
        let served = run(&scenario, &weir(&scenario, "adaptive"), seed).availability();
        assert!(served > 0.66, "seed {seed}: {served}");
    }
}

/// Round robin without ejection would serve two thirds.
#[test]
fn ejection_ends_if_it_makes_the_others_fall_behind() {
    let scenario = load(
        "warmup = '60s'\nduration = '15s'\ntraffic = { rate = 54, patience = '3s' }\n\
         work = { distribution = 'lognormal', mean = '200ms', sigma = 0.4 }\n\
         backends = [{ count = 3, capacity = 4, discipline = 'queue' }]\n\
         failure = [{ at = '15s', kind = 'hang' }]",
    );
    let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
    assert!(served > 0.66, "{served}");
}
