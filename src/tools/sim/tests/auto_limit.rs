//! The adaptive limit: single incidents, the scoreboard, and generated traffic without an overload.

use super::*;
use crate::rng::{Purpose, Rng};
use crate::scenario::SiteIncident;
use crate::scoreboard::SiteComparison;
use crate::scoreboard::site::{GeneratedSite, LENGTH, ONSET, SiteDraws};

/// Runs 20 requests a second that take 50 ms, beside the `kinds`. Clients leave after a second.
fn served(warmup: u32, workers: u32, kinds: &str, more: &str) -> RunResult {
    let scenario = load(&format!(
        "warmup = \"{warmup}s\"\nduration = \"15s\"\n\
         [traffic]\nrate = 20\npatience = \"1s\"\nkind = [{kinds}]\n\
         [work]\ndistribution = \"lognormal\"\nmean = \"50ms\"\nsigma = 0.5\n\
         [[backends]]\ncapacity = {workers}\ndiscipline = \"queue\"\n\
         [group]\nrequests_max = \"auto\"\n{more}\n"
    ));
    run(&scenario, &weir(&scenario, "least_request"), 1)
}

fn tenant(rate: u32, at: u32) -> String {
    format!("{{ name = \"tenant\", rate = {rate}, at = \"{at}s\", keys = 1, measured = false }}")
}

#[test]
fn other_clients_are_served_from_five_seconds_into_a_flood() {
    let outcome = served(15, 4, &tenant(140, 10), "");
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
    assert!(outcome.utilisation_mean() > 0.85);
}

#[test]
fn cold_start_into_a_flood_recovers() {
    let outcome = served(15, 4, &tenant(140, 0), "");
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
    let latency = outcome.kinds[0].quantile(0.95);
    assert!(latency < 0.6, "{latency}");
}

#[test]
fn nodes_adapt_their_limits_to_the_loss_of_one() {
    let more = "[nodes]\ncount = 3\n[[failure]]\nkind = \"node\"\nbackend = 0\nat = \"12s\"";
    let outcome = served(13, 8, &tenant(280, 5), more);
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
    let latency = outcome.kinds[0].quantile(0.95);
    assert!(latency < 0.4, "{latency}");
}

/// Each node gets only two pages a second, and one slow request from each nearly fills the backend.
#[test]
#[ignore = "takes a while"]
fn ten_nodes_hold_back_slow_requests_together() {
    for (workers, flood) in [
        (16, "url = 5, rate = 4, keys = 1"),
        (16, "url = 5, rate = 4, keys = 500, patience = '30s'"),
        (16, "url = 0, rate = 6, keys = 1, patience = '300ms'"),
        (8, "url = 5, rate = 2, keys = 1, patience = '30s'"),
    ] {
        let scenario = load(&format!(
            "warmup = '150s'\nduration = '150s'\nnodes.count = 10\n\
             traffic = {{ rate = 20, patience = '2s', kind = [\n\
               {{ name = 'flood', at = '60s', measured = false, {flood}, \
                  work = {{ distribution = 'lognormal', mean = '4s', sigma = 0.3 }} }},\n\
             ] }}\n\
             work = {{ distribution = 'lognormal', mean = '200ms', sigma = 0.5 }}\n\
             backends = [{{ capacity = {workers}, discipline = 'queue' }}]\n\
             group.requests_max = 'auto'",
        ));
        let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
        assert!(served > 0.8, "{workers} workers, {flood}: {served}");
    }
}

/// Runs five minutes of a flood through ten nodes, which each get a page every two seconds.
fn served_by_four_workers(flood: &str, cost: &str, seed: u64) -> f64 {
    let scenario = load(&format!(
        "warmup = '210s'\nduration = '150s'\nnodes.count = 10\n\
         traffic = {{ rate = 5, patience = '2s', kind = [\n\
           {{ name = 'flood', at = '60s', measured = false, {flood}, \
              work = {{ distribution = 'lognormal', mean = '{cost}', sigma = 0.3 }} }},\n\
         ] }}\n\
         work = {{ distribution = 'lognormal', mean = '200ms', sigma = 0.5 }}\n\
         backends = [{{ capacity = 4, discipline = 'queue' }}]\n\
         group.requests_max = 'auto'",
    ));
    run(&scenario, &weir(&scenario, "adaptive"), seed).availability()
}

#[test]
#[ignore = "takes a while"]
fn flood_is_held_back_by_more_nodes_than_there_are_workers() {
    for (flood, cost) in [
        ("url = 5, rate = 1, keys = 1, patience = '300ms'", "4s"),
        ("url = 0, rate = 3, keys = 1, patience = '30s'", "4s"),
        ("url = 5, rate = 12, keys = 500, patience = '30s'", "500ms"),
        ("url = 5, rate = 1.5, keys = 500, patience = '30s'", "4s"),
    ] {
        for seed in 1..=3 {
            let served = served_by_four_workers(flood, cost, seed);
            assert!(served > 0.7, "{flood}, seed {seed}: {served}");
        }
    }
}

/// Runs pages beside other `kinds` and a `flood` that begins after a minute. Returns the share of
/// the pages that are served from two minutes later.
fn served_in_flood(site: &str, pages: &str, kinds: &str, flood: &str, seed: u64) -> f64 {
    let scenario = load(&format!(
        "warmup = '180s'\nduration = '120s'\n{site}\ngroup.requests_max = 'auto'\n\
         traffic = {{ {pages}, kind = [{kinds}\n\
           {{ name = 'flood', url = 5, at = '60s', measured = false, {flood} }},\n\
         ] }}",
    ));
    run(&scenario, &weir(&scenario, "adaptive"), seed).availability()
}

fn work(mean: &str) -> String {
    format!("work = {{ distribution = 'lognormal', mean = '{mean}', sigma = 0.3 }}")
}

fn site(nodes: u32, workers: u32, page: &str) -> String {
    let backends = format!("backends = [{{ capacity = {workers}, discipline = 'queue' }}]");
    format!("nodes.count = {nodes}\n{backends}\n{}", work(page))
}

/// The client leaves so soon that often none of its requests waits.
#[test]
#[ignore = "takes a while"]
fn limit_lasts_as_long_as_a_flood_of_rare_slow_requests() {
    let flood = format!("rate = 3, keys = 1, patience = '300ms', {}", work("2s"));
    let site = site(1, 4, "200ms");
    for seed in 1..=6 {
        let served = served_in_flood(&site, "rate = 5, patience = '2s'", "", &flood, seed);
        assert!(served > 0.85, "seed {seed}: {served}");
    }
}

/// A queue loses these clients long before all their requests are late.
#[test]
#[ignore = "takes a while"]
fn pages_that_take_much_of_the_patience_are_protected() {
    let flood = format!("rate = 21, keys = 500, patience = '30s', {}", work("1s"));
    let served = served_in_flood(
        &site(1, 16, "400ms"),
        "rate = 20, patience = '1s'",
        "",
        &flood,
        1,
    );
    assert!(served > 0.8, "{served}");
}

#[test]
#[ignore = "takes a while"]
fn slower_url_does_not_shield_a_flood_through_ten_nodes() {
    let kinds = format!(
        "{{ name = 'search', url = 5, rate = 0.8, lasts = '60s', measured = false, {} }},\n\
         {{ name = 'reports', url = 6, rate = 0.2, patience = '30s', measured = false, {} }},",
        work("1s"),
        work("3s"),
    );
    let flood = format!("rate = 16, keys = 500, patience = '30s', {}", work("1s"));
    let served = served_in_flood(
        &site(10, 8, "80ms"),
        "rate = 25, patience = '2s'",
        &kinds,
        &flood,
        1,
    );
    assert!(served > 0.8, "{served}");
}

/// Each node sees the client once in ten seconds, and the pages look slow beside the quick URL.
#[test]
#[ignore = "takes a while"]
fn flood_of_one_client_does_not_get_its_url_paused_for_everyone() {
    let scenario = load(&format!(
        "warmup = '210s'\nduration = '150s'\n{}\ngroup.requests_max = 'auto'\n\
         traffic = {{ rate = 5, patience = '2s', kind = [\n\
           {{ name = 'quick', url = 4, rate = 5, measured = false, {} }},\n\
           {{ name = 'flood', url = 0, rate = 1, at = '60s', keys = 1, patience = '30s', \
              measured = false, {} }},\n\
         ] }}",
        site(10, 4, "200ms"),
        work("25ms"),
        work("4s"),
    ));
    for seed in 1..=3 {
        let served = run(&scenario, &weir(&scenario, "adaptive"), seed).availability();
        assert!(served > 0.8, "seed {seed}: {served}");
    }
}

#[test]
#[ignore = "takes a while"]
fn long_polls_neither_hide_a_flood_nor_wait_for_it() {
    let polls = "{ name = 'polls', url = 7, rate = 40, poll = '20s', patience = '1m' },";
    let flood = format!("rate = 16, keys = 500, patience = '30s', {}", work("1s"));
    for nodes in [1, 3] {
        let site = site(nodes, 8, "100ms");
        let served = served_in_flood(&site, "rate = 20, patience = '1s'", polls, &flood, 1);
        assert!(served > 0.95, "{nodes} nodes: {served}");
    }
}

/// The exports usually keep half of the workers busy, so their flood is less than three times that.
#[test]
#[ignore = "takes a while"]
fn flood_of_a_slow_url_does_not_pass_for_long_polls() {
    let exports = format!("patience = '30s', {}", work("7s"));
    let usual = format!("{{ name = 'usual', url = 5, rate = 2.4, measured = false, {exports} }},");
    let flood = format!("rate = 3.2, keys = 500, {exports}");
    let site = site(3, 32, "100ms");
    let served = served_in_flood(&site, "rate = 20, patience = '1s'", &usual, &flood, 1);
    assert!(served > 0.8, "{served}");
}

#[test]
#[ignore = "takes a while"]
fn second_flood_is_held_back_beside_a_slower_one() {
    let second = format!(
        "{{ name = 'second', url = 8, rate = 18, keys = 500, at = '120s', patience = '30s', \
            measured = false, {} }},",
        work("1s")
    );
    let flood = format!("rate = 3, keys = 500, patience = '30s', {}", work("4s"));
    let site = site(5, 12, "200ms");
    let served = served_in_flood(&site, "rate = 15, patience = '2s'", &second, &flood, 1);
    assert!(served > 0.9, "{served}");
}

/// One of three backends stays slower, or the only one.
#[test]
#[ignore = "takes a while"]
fn limit_ends_after_a_flood_although_a_backend_stays_a_second_slower() {
    for (nodes, backends, policy) in [(1, 3, "maglev"), (4, 3, "maglev"), (3, 1, "adaptive")] {
        let scenario = load(&format!(
            "warmup = '180s'\nduration = '60s'\nnodes.count = {nodes}\n{}\n\
             traffic = {{ rate = 20, patience = '2s', kind = [\n\
               {{ name = 'flood', url = 5, rate = {}, at = '30s', lasts = '40s', keys = 500, \
                  measured = false, {} }},\n\
             ] }}\n\
             backends = [{{ count = {backends}, capacity = 48, discipline = 'queue' }}]\n\
             failure = [{{ kind = 'delay', backend = 0, by = '1s', at = '60s' }}]\n\
             group.requests_max = 'auto'",
            work("100ms"),
            72 * backends,
            work("1s"),
        ));
        for seed in 1..=3 {
            let end = run(&scenario, &weir(&scenario, policy), seed).limited_until;
            let has_ended = end.is_some_and(|end| end < 180.0);
            assert!(has_ended, "{nodes} nodes, {policy}, seed {seed}: {end:?}");
        }
    }
}

/// The database stays slower, which delays the quick URL by far more than its usual time.
#[test]
#[ignore = "takes a while"]
fn pages_are_not_paused_for_a_slower_database_after_a_flood() {
    let site = site(5, 16, "300ms") + "\nfailure = [{ kind = 'delay', by = '300ms', at = '45s' }]";
    let quick = format!("{{ name = 'quick', url = 4, rate = 5, {} }},", work("30ms"));
    let flood = format!("rate = 16, keys = 1, lasts = '50s', {}", work("1s"));
    let served = served_in_flood(&site, "rate = 16, patience = '2s'", &quick, &flood, 1);
    assert!(served > 0.9, "{served}");
}

#[test]
#[ignore = "takes a while"]
fn backend_that_hangs_soon_after_a_flood_is_ejected_and_not_drained() {
    let scenario = load(&format!(
        "warmup = '165s'\nduration = '40s'\n{}\ngroup.requests_max = 'auto'\n\
         traffic = {{ rate = 40, patience = '2s', kind = [\n\
           {{ name = 'flood', url = 5, rate = 32, at = '60s', lasts = '40s', keys = 1, \
              measured = false, {} }},\n\
         ] }}\n\
         backends = [{{ count = 2, capacity = 16, discipline = 'queue' }}]\n\
         failure = [{{ kind = 'delay', backend = 0, by = '60s', at = '150s', lasts = '5s' }}]",
        work("100ms"),
        work("1s"),
    ));
    let served = run(&scenario, &weir(&scenario, "maglev"), 1).availability();
    assert!(served > 0.9, "{served}");
}

#[test]
#[ignore = "takes a while"]
fn slow_reports_and_long_polls_are_served_after_a_flood_through_three_nodes() {
    let scenario = load(
        "warmup = '200s'\nduration = '100s'\nnodes.count = 3\n\
         traffic = { rate = 24, patience = '2s', kind = [\n\
           { name = 'flood', url = 0, rate = 12, at = '30s', lasts = '50s', keys = 1, \
             measured = false, work = { mean = '1s' } },\n\
           { name = 'reports', url = 6, rate = 0.3, patience = '30s', \
             work = { distribution = 'lognormal', mean = '8s', sigma = 0.3 } },\n\
           { name = 'polls', url = 7, rate = 2, poll = '8s', patience = '60s' },\n\
         ] }\n\
         work = { distribution = 'lognormal', mean = '50ms', sigma = 0.5 }\n\
         backends = [{ capacity = 8, discipline = 'queue' }]\n\
         group.requests_max = 'auto'",
    );
    for seed in 1..=3 {
        let outcome = run(&scenario, &weir(&scenario, "adaptive"), seed);
        for kind in &outcome.kinds[2..] {
            let served = kind.availability();
            assert!(kind.requests > 0 && served > 0.95, "seed {seed}: {served}");
        }
    }
}

#[test]
#[ignore = "takes a while"]
fn slow_backend_is_not_taken_for_the_queue_of_other_nodes_for_good() {
    let scenario = load(
        "warmup = '300s'\nduration = '100s'\nnodes.count = 3\n\
         traffic = { rate = 40, patience = '2s', kind = [\n\
           { name = 'reports', url = 6, rate = 5, keys = 1, patience = '30s', \
             work = { distribution = 'lognormal', mean = '600ms', sigma = 0.3 } },\n\
           { name = 'quick', url = 4, rate = 3, keys = 500, \
             work = { distribution = 'lognormal', mean = '5ms', sigma = 0.3 } },\n\
           { name = 'polls', url = 7, rate = 2, keys = 500, poll = '20s', patience = '60s' },\n\
           { name = 'flood', url = 5, rate = 12, at = '85s', lasts = '40s', keys = 1, \
             measured = false, work = { distribution = 'lognormal', mean = '4s', sigma = 0.3 } },\n\
         ] }\n\
         work = { distribution = 'lognormal', mean = '100ms', sigma = 0.5 }\n\
         backends = [{ count = 2, capacity = 16, discipline = 'queue' }]\n\
         failure = [{ kind = 'delay', backend = 0, by = '300ms', at = '100s' }]\n\
         group.requests_max = 'auto'",
    );
    let served = run(&scenario, &weir(&scenario, "round_robin"), 1).availability();
    assert!(served > 0.99, "{served}");
}

#[test]
#[ignore = "takes a while"]
fn nodes_do_not_keep_each_other_limited_while_a_database_is_slow() {
    let more = "[nodes]\ncount = 5\n\
                [[failure]]\nkind = 'delay'\nby = '3s'\nramp = '10s'\nat = '30s'";
    let patient = "{ name = 'patient', rate = 40, url = 0, patience = '10s', measured = false }";
    let end = served(120, 1000, patient, more).limited_until;
    assert!(end.is_some_and(|end| end < 70.0), "{end:?}");
}

/// The delay is about what the limit tolerates, so some responses are quick and others are not.
#[test]
#[ignore = "takes a while"]
fn limit_adapts_to_a_database_that_has_slowed_during_a_flood() {
    for (nodes, delay) in [(1, 400), (1, 600), (4, 600), (4, 1300)] {
        let scenario = load(&format!(
            "warmup = '120s'\nduration = '60s'\nnodes.count = {nodes}\n\
             traffic = {{ rate = 30, patience = '2s', kind = [\n\
               {{ name = 'flood', url = 5, rate = 30, at = '30s', lasts = '25s', keys = 1, \
                  measured = false, work = {{ mean = '3s' }} }},\n\
             ] }}\n\
             work = {{ distribution = 'lognormal', mean = '100ms', sigma = 0.5 }}\n\
             backends = [{{ capacity = 64, discipline = 'queue' }}]\n\
             failure = [{{ kind = 'delay', by = '{delay}ms', at = '50s' }}]\n\
             group.requests_max = 'auto'",
        ));
        let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
        assert!(served > 0.9, "{nodes} nodes, {delay} ms: {served}");
    }
}

#[test]
fn backends_that_are_slower_but_not_full_keep_their_traffic() {
    let slow = "[[failure]]\nkind = \"slow\"\nfactor = 0.25\nat = \"5s\"";
    let outcome = served(5, 1000, "{ name = \"more\", rate = 200 }", slow);
    assert!(outcome.availability() > 0.97, "{}", outcome.availability());
}

#[test]
fn client_that_leaves_early_does_not_start_a_limit() {
    let leaving = "{ name = 'leaving', rate = 300, at = '5s', keys = 1, measured = false, \
                   patience = '300ms', work = { mean = '20s' } }";
    let outcome = served(5, 10_000, leaving, "");
    assert!(outcome.kinds[0].quantile(0.95) < 0.15);
}

#[test]
fn cache_hits_do_not_hide_a_flood() {
    let hits = "{ name = 'hits', rate = 60, url = 0, poll = '2ms', measured = false }";
    let flood = "{ name = 'flood', rate = 140, at = '10s', url = 0, keys = 1, measured = false }";
    let outcome = served(20, 4, &format!("{hits}, {flood}"), "");
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
}

/// Some responses of the URL need no worker, and take longer than most pages that do.
#[test]
fn cache_hits_do_not_make_room_for_costly_requests() {
    let costly = "{ name = 'costly', rate = 12, at = '10s', url = 5, keys = 1, measured = false, \
                  patience = '20s', work = { mean = '500ms' } }";
    // In the second case, all requests for the URL are late when the limit starts.
    for hits in ["poll = '300ms'", "poll = '200ms', at = '17s'"] {
        let hits = format!("{{ name = 'hits', rate = 40, url = 5, {hits}, measured = false }}");
        let served = served(45, 4, &format!("{hits}, {costly}"), "").availability();
        assert!(served > 0.8, "{hits}: {served}");
    }
}

/// Returns the share of the pages that are served 90 s into a flood of requests that take 3 s. The
/// URL has always been slow, so only the delay of the pages shows that it fills the backend.
fn served_beside_slow_flood(pages: u32, addresses: u32, seed: u64) -> f64 {
    let slow = "url = 5, patience = '30s', measured = false, \
                work = { distribution = 'lognormal', mean = '3s', sigma = 0.3 }";
    let scenario = load(&format!(
        "warmup = '150s'\nduration = '100s'\n\
         traffic = {{ rate = {pages}, patience = '2s', kind = [\n\
           {{ name = 'usual', rate = 0.3, {slow} }},\n\
           {{ name = 'flood', rate = 3, at = '60s', keys = {addresses}, {slow} }},\n\
         ] }}\n\
         work = {{ distribution = 'lognormal', mean = '50ms', sigma = 0.3 }}\n\
         backends = [{{ capacity = 4, discipline = 'queue' }}]\n\
         group.requests_max = 'auto'",
    ));
    run(&scenario, &weir(&scenario, "adaptive"), seed).availability()
}

#[test]
#[ignore = "takes a while"]
fn slow_url_from_many_addresses_keeps_its_cap_while_the_others_are_prompt() {
    let served = served_beside_slow_flood(20, 500, 1);
    assert!(served > 0.7, "{served}");
}

/// With few pages the limit starts late, so the backlog takes more than 45 seconds.
#[test]
#[ignore = "takes a while"]
fn drain_lasts_as_long_as_the_backlog() {
    for (pages, seed) in [(1, 4), (3, 6)] {
        let served = served_beside_slow_flood(pages, 1, seed);
        assert!(served > 0.7, "{pages}/s: {served}");
    }
}

/// No response comes soon enough to show that the delay grows.
#[test]
#[ignore = "takes a while"]
fn flood_is_limited_after_a_pause_of_a_minute() {
    let flood = "{ name = 'flood', rate = 80, at = '10s', url = 0, keys = 1, measured = false }";
    let pause = "[[failure]]\nkind = 'slow'\nfactor = 0.0001\nat = '10s'\nlasts = '60s'";
    let served = served(130, 4, flood, pause).availability();
    assert!(served > 0.95, "{served}");
}

/// The URL was prompt before, and its client now leaves before any request is late.
#[test]
fn client_that_leaves_at_once_does_not_get_past_the_limit() {
    let before = "{ name = 'before', rate = 5, lasts = '10s', url = 5, measured = false }";
    let costly = "{ name = 'costly', rate = 12, at = '10s', url = 5, keys = 1, measured = false, \
                  patience = '50ms', work = { mean = '500ms' } }";
    let served = served(36, 4, &format!("{before}, {costly}"), "").availability();
    assert!(served > 0.95, "{served}");
}

/// The delay begins at 14 seconds, and then grows by a quarter of a second in each second.
#[test]
#[ignore = "takes a while"]
fn flood_is_limited_if_a_pause_has_left_a_long_backlog() {
    let flood = "{ name = 'flood', rate = 80, at = '10s', url = 0, keys = 1, measured = false }";
    let pause = "[[failure]]\nkind = 'slow'\nfactor = 0.0001\nat = '10s'\nlasts = '14s'";
    let served = served(120, 4, flood, pause).availability();
    assert!(served > 0.95, "{served}");
}

/// One drain costs the patient clients about as long as the delay. Later ones must be rare.
#[test]
#[ignore = "takes a while"]
fn sudden_long_delay_does_not_keep_draining_the_backends() {
    for (seed, warmup, least) in [(1, 60, 0.85), (2, 200, 0.95)] {
        let scenario = load(&format!(
            "warmup = '{warmup}s'\nduration = '100s'\n\
             traffic = {{ rate = 5, patience = '30s', kind = [\n\
               {{ name = 'hasty', rate = 3, url = 0, patience = '3s', measured = false }},\n\
             ] }}\n\
             work = {{ distribution = 'lognormal', mean = '50ms', sigma = 0.4 }}\n\
             backends = [{{ capacity = 1000, discipline = 'queue' }}]\n\
             failure = [{{ kind = 'delay', by = '20s', at = '60s' }}]\n\
             group.requests_max = 'auto'",
        ));
        let served = run(&scenario, &weir(&scenario, "adaptive"), seed).availability();
        assert!(served > least, "seed {seed}: {served}");
    }
}

#[test]
fn cancelled_requests_for_a_prompt_url_do_not_defeat_the_limit() {
    let prompt = "url = 5, poll = '80ms', measured = false";
    let kinds = format!(
        "{{ name = 'files', rate = 20, {prompt} }}, \
         {{ name = 'cancelled', rate = 1, keys = 1, patience = '1ms', {prompt} }}, {}",
        tenant(140, 10)
    );
    let served = served(25, 4, &kinds, "").availability();
    assert!(served > 0.95, "{served}");
}

#[test]
#[ignore = "takes a while"]
fn limit_ends_after_a_flood_beside_long_polls_at_one_backend() {
    for rate in [2, 10] {
        let scenario = load(&format!(
            "warmup = '170s'\nduration = '15s'\n\
             traffic = {{ rate = 20, patience = '2s', kind = [\n\
               {{ name = 'polls', rate = {rate}, poll = '25s', patience = '1m' }},\n\
               {{ name = 'flood', url = 0, rate = 120, at = '90s', lasts = '20s', keys = 1 }},\n\
             ] }}\n\
             work = {{ distribution = 'lognormal', mean = '50ms', sigma = 0.5 }}\n\
             backends = [{{ capacity = 4, discipline = 'queue' }}]\n\
             group.requests_max = 'auto'",
        ));
        for seed in 2..=4 {
            let end = run(&scenario, &weir(&scenario, "adaptive"), seed).limited_until;
            assert!(
                end.is_some_and(|end| end < 180.0),
                "{rate}/s, seed {seed}: {end:?}"
            );
        }
    }
}

#[test]
#[ignore = "takes a while"]
fn long_polls_do_not_fill_the_windows_after_a_flood() {
    let polls = "name = 'polls', clients = 300, pause = '0.1s', poll = '50s', patience = '1m'";
    for others in [
        // The polls share their URL with a few quick requests, so they are all late.
        "{ name = 'messages', url = 8, rate = 1, work = { mean = '20ms' } }",
        // A URL recovers under the limit, and then hangs.
        "{ name = 'a', url = 9, rate = 4, lasts = '45s' }, \
         { name = 'b', url = 9, rate = 4, at = '45s', poll = '300s' }",
    ] {
        let scenario = load(&format!(
            "warmup = '115s'\nduration = '15s'\n\
             traffic = {{ rate = 20, patience = '3s', kind = [{{ {polls}, url = 8 }}, {others},\n\
               {{ name = 'flood', rate = 100, at = '30s', lasts = '25s' }}] }}\n\
             work = {{ distribution = 'lognormal', mean = '200ms', sigma = 0.4 }}\n\
             backends = [{{ count = 3, capacity = 4, discipline = 'queue' }}]\n\
             group.requests_max = 'auto'",
        ));
        let (_, requests) = seen(&scenario, &weir(&scenario, "adaptive"), 1);
        let mut pages = requests
            .iter()
            .filter(|request| request.kind == 0 && request.arrived > 115.0);
        assert!(pages.clone().count() > 200);
        assert!(pages.all(|page| page.failed.is_none()), "{others}");
    }
}

#[test]
fn retry_storm_after_a_pause_ends() {
    let retrying = "{ name = 'retrying', rate = 40, retries = 2 }";
    let pause = "[[failure]]\nkind = 'slow'\nfactor = 0.0001\nat = '5s'\nlasts = '2s'";
    let outcome = served(25, 4, retrying, pause);
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
}

/// Beside the batch, this site has senders that leave before their slow requests are late.
#[test]
fn batch_is_limited_although_other_work_bypasses_the_limit() {
    let run = SiteComparison::run(&scoreboard(), SiteIncident::Batch, 5000).unwrap();
    assert!(run.gain() > 30.0, "{:.1}", run.gain());
}

fn scoreboard() -> Scenario {
    let root = env!("CARGO_MANIFEST_DIR");
    let path = format!("{root}/../../../benches/scenarios/scoreboard/limit.toml");
    load(&std::fs::read_to_string(path).unwrap())
}

/// A small sample of `benches/scenarios/scoreboard/limit.toml`, with the bars of the whole.
#[test]
#[ignore = "takes a while"]
fn limit_gains_in_floods_and_does_little_harm_otherwise() {
    let scenario = scoreboard();
    for &incident in &scenario.scoreboard.as_ref().unwrap().incidents {
        let runs = (1..5).map(|seed| SiteComparison::run(&scenario, incident, seed).unwrap());
        let runs: Vec<_> = runs.collect();
        let gain = runs.iter().map(SiteComparison::gain).sum::<f64>() / runs.len() as f64;
        let gain_min = match incident {
            SiteIncident::Flood | SiteIncident::FloodMany | SiteIncident::CostlyUrl => 30.0,
            _ => -1.0,
        };
        assert!(gain >= gain_min, "{incident:?}: {gain:.1}");
        for run in runs {
            assert!(run.gain() > -20.0 && !run.is_stuck(), "{}", run.site);
            assert!(incident != SiteIncident::None || run.with.limited_until.is_none());
        }
    }
}

/// A moment of congestion, a cap on long polls, the delays of another URL, windows full of slow
/// requests, and a base that only fell have each caused one.
#[test]
#[ignore = "takes a while"]
fn no_limit_is_left_a_minute_after_an_incident() {
    for (incident, seed) in [
        (SiteIncident::Burst, 31_022),
        (SiteIncident::Crowd, 31_032),
        (SiteIncident::Crowd, 31_097),
        (SiteIncident::Crowd, 52_032),
        (SiteIncident::Burst, 52_148),
        (SiteIncident::Batch, 52_136),
        (SiteIncident::FloodMany, 81_051),
        (SiteIncident::Crowd, 700_093),
        (SiteIncident::Slower, 700_055),
        (SiteIncident::Crowd, 900_051),
    ] {
        let site = GeneratedSite::new(&SiteDraws::new(seed), incident);
        let mut scenario = site.scenario(&scoreboard());
        scenario.duration += 40.0;
        let end = run(&scenario, &scenario.entrants[0], seed).limited_until;
        let latest = ONSET + LENGTH + 60.0;
        assert!(end.is_none_or(|end| end < latest), "{site}: {end:?}");
    }
}

/// Each of them stood out in turn, so they lost up to half of their requests for minutes.
#[test]
#[ignore = "takes a while"]
fn thirty_users_behind_a_hash_are_not_taken_for_floods() {
    for (incident, seed) in [
        (SiteIncident::BadBackend, 60_007),
        (SiteIncident::Pause, 60_002),
        (SiteIncident::Flood, 60_010),
    ] {
        let site = GeneratedSite::new(&SiteDraws::new(seed), incident);
        let mut scenario = site.scenario(&scoreboard());
        scenario.traffic.keys = 30;
        scenario.duration += 40.0;
        let mut entrant = weir(&scenario, "maglev");
        entrant.group.insert("requests_max".into(), "auto".into());
        let end = run(&scenario, &entrant, seed).limited_until;
        let latest = ONSET + LENGTH + 60.0;
        assert!(end.is_none_or(|end| end < latest), "{site}: {end:?}");
    }
}

/// After tuning a rule, run seeds that you have not looked at: `WEIR_SEEDS` of them from
/// `WEIR_SEED`.
#[test]
#[ignore = "takes a while"]
fn limit_does_no_harm_to_generated_traffic() {
    let number =
        |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("WEIR_SEED", 0);
    let mut report = String::new();
    // Four of a few clients give up together by chance; clients leave after about the usual time.
    // In the last three, long polls begin together with the node.
    let regressions = [9_101_651, 9_800_905, 1130, 1646, 1788];
    for seed in (first..first + number("WEIR_SEEDS", 100)).chain(regressions) {
        let text = draw_mix(seed);
        let served = |keys: &str| {
            let scenario = load(&format!("{text}\n[group]\n{keys}"));
            100.0 * run(&scenario, &weir(&scenario, "adaptive"), seed).availability()
        };
        let with_limit = served("requests_max = 'auto'");
        let loss = if with_limit < 99.5 {
            served("") - with_limit
        } else {
            0.0
        };
        if loss > 0.5 {
            report += &format!("\nWEIR_SEED={seed}: {loss:.1} points lost\n{text}");
        }
    }
    assert!(report.is_empty(), "{report}");
}

/// Returns a scenario without a failure, in which the backends have at most 85 % load.
fn draw_mix(seed: u64) -> String {
    let mut rng = Rng::new(!seed, Purpose::Kinds);
    let mut one_of = |values: &[f64]| values[rng.below(values.len())];
    let mut kinds = String::new();
    let mut busy_workers = 0.0;
    for number in 0..one_of(&[1.0, 2.0, 3.0, 4.0, 6.0]) as usize {
        let rate = one_of(&[0.5, 2.0, 5.0, 10.0, 25.0]);
        let url = one_of(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0]);
        let at = one_of(&[0.0, 0.0, 0.0, 10.0]);
        let sigma = one_of(&[0.1, 0.4, 0.8, 1.2]);
        let work = one_of(&[2.0, 10.0, 50.0, 200.0, 800.0, 3000.0, 6000.0]);
        let patience = 8.0 * work + one_of(&[1000.0, 3000.0, 30_000.0]);
        // The shape, and the share and patience of the clients that leave early.
        let (shape, leaving, early) = match one_of(&[0.0, 0.0, 0.0, 1.0, 1.0, 2.0, 3.0, 4.0]) as u8
        {
            0 => (String::new(), 0.1, work * one_of(&[0.5, 1.0, 2.0])),
            1 => {
                let wait = one_of(&[3000.0, 10_000.0, 25_000.0]);
                (
                    format!("poll = '{wait}ms',"),
                    one_of(&[0.1, 0.3]),
                    wait / 4.0,
                )
            }
            2 => ("head = '20ms',".to_owned(), 0.1, 500.0),
            3 => ("upgrade = '10s',".to_owned(), 0.1, 500.0),
            _ => (String::new(), 0.75, one_of(&[80.0, 150.0, 350.0])),
        };
        let keys = one_of(&[1.0, 30.0, 1000.0]);
        for (share, patience) in [(1.0 - leaving, patience + 4.0 * early), (leaving, early)] {
            kinds += &format!(
                "{{ name = '{number}/{share}', rate = {:.3}, url = {url}, at = '{at}s', {shape} \
                 keys = {keys}, patience = '{patience}ms', \
                 work = {{ distribution = 'lognormal', mean = '{work}ms', sigma = {sigma} }} }},\n",
                rate * share
            );
        }
        busy_workers += rate * work / 1000.0;
    }
    let count = one_of(&[1.0, 2.0, 3.0, 8.0]);
    let capacity = 4.0 + (busy_workers / count / one_of(&[0.2, 0.5, 0.7, 0.85])).ceil();
    format!(
        "warmup = '0s'\nduration = '30s'\ntraffic.kind = [\n{kinds}]\n\
         backends = [{{ count = {count}, capacity = {capacity}, discipline = 'queue' }}]"
    )
}
