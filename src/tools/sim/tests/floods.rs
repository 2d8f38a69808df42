//! The adaptive limit in floods on a site with several pages, and after them.

use super::*;

/// A site with three pages, which get `rate` requests a second each.
#[derive(Clone, Copy)]
struct FloodedSite {
    nodes: u32,
    backends: u32,
    workers: u32,
    rate: f64,
    millis: u32,
}

const BUSY: FloodedSite = FloodedSite {
    nodes: 1,
    backends: 2,
    workers: 4,
    rate: 4.0,
    millis: 150,
};

/// Each node gets a request only every few seconds.
const QUIET: FloodedSite = FloodedSite {
    nodes: 10,
    backends: 1,
    workers: 4,
    rate: 0.8,
    millis: 400,
};

impl FloodedSite {
    /// Runs three seeds with a `flood` from the second minute on, and measures for this `period`.
    fn run(self, flood: &str, period: std::ops::Range<u32>, more: &str) -> [RunResult; 3] {
        let FloodedSite {
            nodes,
            backends,
            workers,
            rate,
            millis,
        } = self;
        let scenario = load(&format!(
            "warmup = '{}s'\nduration = '{}s'\nnodes.count = {nodes}\n\
             group.requests_max = 'auto'\n\
             work = {{ distribution = 'lognormal', mean = '{millis}ms', sigma = 0.3 }}\n\
             backends = [{{ count = {backends}, capacity = {workers}, discipline = 'queue' }}]\n\
             traffic = {{ rate = {rate}, patience = '3s', kind = [\n\
             {{ name = 'a', url = 1, rate = {rate} }}, {{ name = 'b', url = 2, rate = {rate} }},\n\
             {{ name = 'flood', at = '60s', measured = false, {flood} }}] }}\n{more}",
            period.start,
            period.len(),
        ));
        [1, 2, 3].map(|seed| run(&scenario, &weir(&scenario, "adaptive"), seed))
    }
}

fn work(millis: u32) -> String {
    format!("work = {{ distribution = 'lognormal', mean = '{millis}ms', sigma = 0.3 }}")
}

#[track_caller]
fn assert_served(runs: &[RunResult], least: f64) {
    let shares: Vec<_> = runs.iter().map(RunResult::availability).collect();
    assert!(shares.iter().all(|share| *share > least), "{shares:.2?}");
}

#[test]
#[ignore = "takes a while"]
fn limit_lasts_while_a_flood_leaves_the_queue_at_once() {
    let flood = format!(
        "url = 0, keys = 1, rate = 30, patience = '100ms', {}",
        work(400)
    );
    assert_served(&BUSY.run(&flood, 90..220, ""), 0.99);
}

/// The page that had not met an empty backend kept the windows at one, for minutes.
#[test]
#[ignore = "takes a while"]
fn windows_grow_again_if_all_pages_become_slower_during_a_flood() {
    let site = FloodedSite {
        workers: 40,
        rate: 7.0,
        ..BUSY
    };
    let flood = format!("url = 0, keys = 1, rate = 100, {}", work(2000));
    let slower = "[[failure]]\nkind = 'delay'\ncount = 2\nby = '1200ms'\nat = '100s'";
    assert_served(&site.run(&flood, 125..160, slower), 0.8);
}

/// With a pause for each address on each node, the pages got nothing.
#[test]
#[ignore = "takes a while"]
fn quiet_nodes_contain_a_flood_from_five_addresses_and_end_the_limit_after_it() {
    let flood = format!(
        "url = 0, keys = 5, rate = 3, lasts = '300s', patience = '30s', {}",
        work(2000)
    );
    let runs = QUIET.run(&flood, 260..460, "");
    assert_served(&runs, 0.6);
    for run in runs {
        // The last requests of the flood wait until 390 s.
        let end = run.limited_until.unwrap();
        assert!(end < 450.0, "{end}");
    }
}

/// The nodes took the delay for slower backends, and released the flood.
#[test]
#[ignore = "takes a while"]
fn ten_nodes_contain_a_client_that_turns_from_cheap_requests_to_costly_ones() {
    let site = FloodedSite {
        nodes: 10,
        backends: 1,
        workers: 8,
        ..BUSY
    };
    let source = "url = 5, proxied = true, patience = '30s'";
    let flood = format!(
        "{source}, rate = 60, lasts = '90s', {} }},\n\
             {{ name = 'costly', at = '150s', measured = false, {source}, rate = 4, {}",
        work(150),
        work(4000),
    );
    assert_served(&site.run(&flood, 180..280, ""), 0.8);
}

/// Each node saw too few of the costly requests, and the cheap ones kept the backends delayed.
#[test]
#[ignore = "takes a while"]
fn nodes_contain_a_flood_of_one_url_from_many_addresses_that_turns_costly() {
    let site = FloodedSite {
        nodes: 5,
        backends: 3,
        workers: 2,
        rate: 2.0,
        millis: 400,
    };
    let source = "url = 5, keys = 200, patience = '30s'";
    let flood = format!(
        "{source}, rate = 18, lasts = '120s', {} }},\n\
         {{ name = 'costly', at = '180s', measured = false, {source}, rate = 1.2, {}",
        work(400),
        work(6000),
    );
    assert_served(&site.run(&flood, 180..300, ""), 0.8);
}

/// A cap on the main page kept it at a fifth of its requests, in favour of two rare ones.
#[test]
#[ignore = "takes a while"]
fn main_page_gets_no_cap_if_all_pages_become_slower_after_a_burst() {
    let site = FloodedSite {
        nodes: 10,
        backends: 3,
        workers: 24,
        rate: 2.0,
        millis: 250,
    };
    let burst = format!(
        "url = 5, keys = 200, rate = 100, lasts = '10s', patience = '30s', {} }},\n\
         {{ name = 'main', url = 0, rate = 18",
        work(1000),
    );
    let slower = "[[failure]]\nkind = 'delay'\ncount = 3\nby = '1s'\nat = '60s'";
    assert_served(&site.run(&burst, 140..200, slower), 0.9);
}

#[test]
#[ignore = "takes a while"]
fn slow_pages_are_not_paused_for_a_client_that_floods_a_quicker_url() {
    let site = FloodedSite {
        nodes: 5,
        backends: 3,
        workers: 8,
        rate: 3.2,
        millis: 1000,
    };
    let flood = format!(
        "url = 5, proxied = true, rate = 58, patience = '200ms', {}",
        work(500)
    );
    assert_served(&site.run(&flood, 90..180, ""), 0.85);
}

#[test]
#[ignore = "takes a while"]
fn limit_lasts_while_the_smaller_of_two_floods_goes_on() {
    let flood = format!(
        "url = 0, keys = 1, rate = 10, patience = '30s', {} }},\n\
         {{ name = 'burst', at = '60s', lasts = '25s', measured = false, url = 5, keys = 1, \
         rate = 10, {}",
        work(1000),
        work(3000),
    );
    assert_served(&BUSY.run(&flood, 150..300, ""), 0.95);
}
