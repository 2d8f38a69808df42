//! "One client cannot take a group" under the adaptive limit, on generated sites and floods.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::*;
use crate::rng::{Purpose, Rng};
use crate::scenario::Arrivals;

/// The times of a run, in seconds.
const ONSET: usize = 90;
const FLOOD_END: usize = 390;
const END: usize = 480;

/// The guarantee, in seconds.
pub(super) const OUTAGE_MAX: usize = 20;

/// The others are judged in periods of this many seconds.
const PERIOD: usize = 5;

/// How a flood begins.
#[derive(Clone, Copy, Debug)]
enum Onset {
    /// A client or URL gets many more requests.
    Surge,
    /// Its usual requests become costly.
    CostlierRequests,
    /// Its long polls turn into work.
    PollsTurnIntoWork,
    /// Its requests take many seconds, so a few of them fill a small site.
    RareAndCostly,
    /// Another flood follows while the first is held back.
    SecondFlood,
    /// One client floods another URL every few seconds.
    RotatingUrls,
    /// It surges just after weir has started.
    AfterStart,
}

pub(super) struct Choices(Rng);

impl Choices {
    pub(super) fn new(seed: u64) -> Choices {
        Choices(Rng::new(!seed, Purpose::Kinds))
    }

    pub(super) fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.0.below(values.len())]
    }
}

pub(super) fn work(seconds: f64, sigma: f64) -> String {
    let millis = (seconds * 1e3).round();
    format!("work = {{ distribution = 'lognormal', mean = '{millis}ms', sigma = {sigma} }}")
}

/// Returns a site that needs up to half of its workers, and a flood that needs more than all.
fn draw_scenario(seed: u64, onset: Onset) -> (String, &'static str) {
    draw_site(seed, onset, None)
}

/// Does the same, but with this `capacity` in each backend if it is set.
fn draw_site(seed: u64, onset: Onset, capacity: Option<u32>) -> (String, &'static str) {
    let mut choices = Choices::new(seed);
    let nodes = choices.one_of(&[1, 1, 3, 5, 10]);
    let backends = choices.one_of(&[1, 2, 3]);
    let capacity = capacity.unwrap_or(match onset {
        Onset::RareAndCostly => choices.one_of(&[2, 2, 4]),
        _ => choices.one_of(&[4, 8, 16]),
    });
    let workers = f64::from(backends * capacity);
    let page: f64 = choices.one_of(&[0.08, 0.2, 0.4, 1.0, 2.0]);
    let sigma = choices.one_of(&[0.3, 0.3, 0.6]);
    let patience = (page * choices.one_of(&[5.0, 10.0])).max(2.0);
    let urls = choices.one_of(&[1, 2, 3]);
    let rate = (workers * choices.one_of(&[0.25, 0.5]) / page).min(30.0) / f64::from(urls);
    let mut kinds = String::new();
    for url in 1..urls {
        let work = work(page * choices.one_of(&[0.2, 1.0]), sigma);
        _ = writeln!(
            kinds,
            "{{ name = 'page {url}', url = {url}, rate = {rate:.2}, {work} }},"
        );
    }
    if choices.one_of(&[true, false, false, false]) {
        kinds += "{ name = 'polls', url = 7, rate = 2, poll = '20s', patience = '1m', \
                  measured = false },\n";
    }
    kinds += &draw_flood(&mut choices, onset, workers, page);
    let policy = choices.one_of(&["adaptive", "adaptive", "round_robin", "maglev"]);
    let discipline = choices.one_of(&["queue", "queue", "sharing"]);
    let text = format!(
        "warmup = '0s'\nduration = '{END}s'\nnodes.count = {nodes}\n{}\n\
         backends = [{{ count = {backends}, capacity = {capacity}, \
                        discipline = '{discipline}' }}]\n\
         traffic = {{ rate = {rate:.2}, patience = '{patience}s', kind = [\n{kinds}] }}\n\
         group.requests_max = 'auto'\n",
        work(page, sigma),
    );
    (text, policy)
}

/// Returns a flood from one client, or of one URL. Its requests may be of two costs.
fn draw_flood(choices: &mut Choices, onset: Onset, workers: f64, page: f64) -> String {
    let source = choices.one_of(&[
        "url = 0, proxied = true",
        "url = 5, proxied = true",
        "url = 5, keys = 200",
    ]);
    let patience = choices.one_of(&["300ms", "3s", "30s"]);
    let load = workers * choices.one_of(&[1.2, 2.0]);
    let ordinary = page.max(0.2);
    let costly = choices.one_of(&[1.0, 2.0, 4.0f64]).max(2.0 * page);
    let part = |name: &str, rate: f64, cost: f64, from: usize, until: usize| {
        format!(
            "{{ name = '{name}', {source}, rate = {rate:.2}, patience = '{patience}', \
             at = '{from}s', lasts = '{}s', measured = false, {} }},\n",
            until - from,
            work(cost, 0.3),
        )
    };
    let all_costly = part("costly", load / costly, costly, ONSET, FLOOD_END);
    let middle = ONSET.midpoint(FLOOD_END);
    let usual = |cost: String| {
        let usual = format!(
            "{source}, rate = {:.2}, patience = '30s', {cost}",
            load / costly
        );
        format!(
            "{{ name = 'before', {usual}, lasts = '{ONSET}s', measured = false }},\n\
             {{ name = 'after', {usual}, at = '{FLOOD_END}s' }},\n{all_costly}"
        )
    };
    match (onset, choices.one_of(&[0, 1, 2, 3])) {
        (Onset::CostlierRequests, at) => usual(work(costly * [0.003, 0.01, 0.05, 0.1][at], 0.3)),
        (Onset::PollsTurnIntoWork, at) => usual(format!("poll = '{}s'", [1, 2, 10, 20][at])),
        (Onset::RareAndCostly, at) => {
            let cost = [3.0, 5.0, 8.0, 12.0f64][at].max(2.0 * page);
            part("costly", load / cost, cost, ONSET, FLOOD_END)
        }
        (Onset::SecondFlood, at) => {
            let cost = [ordinary, costly][at % 2];
            let second = part("second", load / cost, cost, middle, FLOOD_END);
            let other = ["url = 8, keys = 1", "url = 8, keys = 200"][at / 2];
            all_costly + &second.replace(source, other)
        }
        (Onset::RotatingUrls, at) => {
            let period = [10, 15, 30, 60][at];
            let turn = |(url, from): (usize, usize)| {
                let name = format!("turn {url}");
                part(&name, load / costly, costly, from, from + period)
                    .replace(source, &format!("url = {url}, proxied = true"))
            };
            let turns = (10..).zip((ONSET..FLOOD_END).step_by(period));
            turns.map(turn).collect()
        }
        (Onset::AfterStart, at) => part(
            "costly",
            load / costly,
            costly,
            [0, 3, 8, 20][at],
            FLOOD_END,
        ),
        (Onset::Surge, 0) => part("ordinary", load / ordinary, ordinary, ONSET, FLOOD_END),
        (Onset::Surge, 1) => all_costly,
        (Onset::Surge, 2) => all_costly + &part("cheap", 20.0, 0.03, ONSET, FLOOD_END),
        (Onset::Surge, _) => {
            part("ordinary", load / ordinary, ordinary, ONSET, middle)
                + &part("costly", load / costly, costly, middle, FLOOD_END)
        }
    }
}

/// Returns the most seconds for which the pages got under half, after the backends had finished
/// what they got before weir held anything back. Returns `None` if the pages never got most
/// responses again.
pub(super) fn longest_outage(scenario: &Scenario, policy: &str, seed: u64) -> Option<usize> {
    let (result, requests) = seen(scenario, &weir(scenario, policy), seed);
    let held_since = result.held_since.unwrap_or(ONSET as f64);
    let start = held_since.max(result.drained_at) as usize;
    // The served requests of each period, and all of them.
    let mut counts = BTreeMap::<usize, (f64, f64)>::new();
    for request in &requests {
        if request.kind == 0 || result.kinds[request.kind].name.starts_with("page") {
            let (served, all) = counts.entry(request.arrived as usize / PERIOD).or_default();
            *served += f64::from(request.failed.is_none());
            *all += 1.0;
        }
    }
    // If the backlog outlasts the flood, the pages must have been served beside it.
    let first = if start < FLOOD_END {
        start / PERIOD + 1
    } else {
        0
    };
    let periods = counts.range(first..);
    let shares: Vec<_> = periods.map(|(_, (served, all))| served / all).collect();
    let outages = shares.split(|share| *share >= 0.5);
    let longest = outages.map(|periods| periods.len() * PERIOD).max();
    let has_recovered = shares.windows(2).any(|pair| pair[0].min(pair[1]) >= 0.8);
    longest.filter(|_| has_recovered)
}

/// Returns the requests a second at the start of the flood.
fn rate_in_flood(scenario: &Scenario) -> f64 {
    let time = ONSET as f64 + 1.0;
    let kinds = scenario.traffic.kinds.iter();
    let current = kinds.filter(|kind| (kind.at..kind.at + kind.lasts).contains(&time));
    let rates = current.map(|kind| match kind.arrivals {
        Arrivals::Rate(rate) => rate,
        _ => 0.0,
    });
    scenario.traffic.rate(time) + rates.sum::<f64>()
}

/// Runs seeds that have failed before, or else `WEIR_SEEDS` of them from `WEIR_SEED`. Quiet sites
/// fail most often, so `WEIR_RATE_MAX` skips those with more requests a second. `WEIR_WORKERS` sets
/// the workers of each backend.
#[test]
#[ignore = "takes a while"]
fn generated_floods_do_not_crowd_out_the_pages() {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().unwrap());
    let surges = vec![
        25, 63, 187, 251, 402, 600, 22579, 30300, 30464, 50233, 50448, 70228, 101254, 112895,
        116823, 117484, 124493, 124906, 126929, 331807, 906561, 908265, 189, 7224, 20155, 800675,
    ];
    let mut report = String::new();
    for (onset, failed) in [
        (Onset::Surge, surges),
        (
            Onset::CostlierRequests,
            vec![
                89, 145, 173, 191, 402, 1165, 1231, 3527, 5439, 6455, 10633, 12747, 20943, 22781,
                23929, 25590, 26334, 50676, 61065, 61089, 61198, 81164, 112697, 117398, 200081,
                22555, 30044, 123737, 203452, 221603, 300607, 511260, 623976, 900102, 900739,
                901455, 1003510, 1003115, 127, 7434, 300237, 700153,
            ],
        ),
        (
            Onset::PollsTurnIntoWork,
            vec![
                145, 168, 176, 287, 347, 349, 436, 1160, 1173, 1363, 1447, 2024, 2787, 3256, 4036,
                6492, 6882, 7606, 8296, 8302, 10684, 10900, 11832, 11998, 12242, 12243, 14287,
                16577, 17595, 18036, 18204, 18652, 19591, 19792, 21734, 26334, 50708, 62044, 62130,
                65016, 65053, 92101, 104158, 202057, 207103, 100691, 117254, 126260, 202941,
                319405, 502382, 513147, 606715, 135069, 601235, 607459, 1002454, 5013, 101344,
                7003, 7033, 7042, 12543, 30072, 31096, 200311, 300080, 700150,
            ],
        ),
        (
            Onset::RareAndCostly,
            vec![
                1, 171, 7012, 7068, 7076, 7135, 7217, 12309, 31397, 12035, 200113, 700104,
            ],
        ),
        (Onset::SecondFlood, vec![1, 2, 3, 4]),
        (Onset::RotatingUrls, vec![1, 2, 3, 4]),
        (
            Onset::AfterStart,
            vec![
                1, 128, 7025, 7042, 7136, 7556, 9218, 12446, 12549, 30045, 31344, 31835, 32102,
                50110, 700178, 800475,
            ],
        ),
    ] {
        let seeds = number("WEIR_SEED").map_or(failed, |first| {
            (first..first + number("WEIR_SEEDS").unwrap_or(1)).collect()
        });
        for seed in seeds {
            let workers = number("WEIR_WORKERS").map(|count| count as u32);
            let (text, policy) = draw_site(seed, onset, workers);
            let scenario = load(&text);
            if number("WEIR_RATE_MAX").is_some_and(|max| rate_in_flood(&scenario) > max as f64) {
                continue;
            }
            let outage = longest_outage(&scenario, policy, seed);
            if outage.is_none_or(|seconds| seconds > OUTAGE_MAX) {
                _ = write!(report, "\nWEIR_SEED={seed}, {policy}: {outage:?}\n{text}");
            }
        }
    }
    assert!(report.is_empty(), "{report}");
}

/// A site that has nearly failed once often fails with other requests, so this finds more faults
/// than new sites do.
#[test]
#[ignore = "takes a while"]
fn hard_sites_keep_the_guarantee_with_other_requests() {
    for (onset, site, run) in [
        (Onset::AfterStart, 31_581, 1),
        (Onset::AfterStart, 7243, 3),
        (Onset::AfterStart, 7042, 8),
        (Onset::AfterStart, 30_045, 5),
        (Onset::PollsTurnIntoWork, 12_543, 3),
        (Onset::Surge, 189, 4),
        // A slowdown was accepted from the times of a backlog, or for pages that were prompt.
        (Onset::CostlierRequests, 2_002_648, 3),
        (Onset::CostlierRequests, 2_002_431, 10),
        (Onset::CostlierRequests, 700_153, 5),
        (Onset::PollsTurnIntoWork, 2_000_848, 0),
        (Onset::RareAndCostly, 2_001_998, 21),
        // A slow flood got a floor, grew as if it were long polls, or hid in the URL of a page.
        (Onset::CostlierRequests, 800_579, 9),
        (Onset::PollsTurnIntoWork, 2_000_090, 14),
        (Onset::PollsTurnIntoWork, 900_180, 6),
        (Onset::RareAndCostly, 900_059, 0),
        (Onset::AfterStart, 2_002_283, 0),
        // Beside the backlog on shared CPUs, two pages passed for floods.
        (Onset::PollsTurnIntoWork, 300_080, 40),
        // One of two backends stayed idle for 200 seconds after its errors.
        (Onset::RotatingUrls, 2_000_848, 0),
    ] {
        let (text, policy) = draw_scenario(site, onset);
        let outage = longest_outage(&load(&text), policy, site + 1_000_003 * run);
        assert!(
            outage.is_some_and(|seconds| seconds <= OUTAGE_MAX),
            "{site}: {outage:?}"
        );
    }
}

#[test]
#[ignore = "takes a while"]
fn slow_floods_leave_single_workers_to_the_pages() {
    for (onset, site, run) in [
        // Each drain ended the pause of the flood and gave it a slot, which started another drain.
        (Onset::RareAndCostly, 111, 1),
        // Probes waited behind those of the flood, which passed for a slowdown.
        (Onset::PollsTurnIntoWork, 70_066, 2),
        (Onset::PollsTurnIntoWork, 70_077, 1),
        // Too few users left in each period, so the limit never started.
        (Onset::AfterStart, 70_040, 1),
        (Onset::AfterStart, 80_078, 2),
    ] {
        let (text, policy) = draw_site(site, onset, Some(1));
        let outage = longest_outage(&load(&text), policy, site + 1_000_003 * run);
        assert!(
            outage.is_some_and(|seconds| seconds <= OUTAGE_MAX),
            "{site}: {outage:?}"
        );
    }
}

/// Two prompt probes passed for the end of a queue, and the pages then kept caps of about two
/// requests for as long as the slowdown lasted.
#[test]
#[ignore = "takes a while"]
fn slowdown_that_spares_some_requests_is_accepted() {
    for (urls, rate, slowed) in [(3, 3.3, 0.7), (3, 3.3, 0.9), (3, 0.3, 0.9), (10, 1.0, 0.75)] {
        let mut kinds = String::new();
        for url in 0..urls {
            let page = format!("url = {url}, rate = {rate}");
            _ = writeln!(
                kinds,
                "{{ name = 'app {url}', {page}, patience = '3s', measured = false }},\n\
                 {{ name = 'page {url}', {page}, patience = '10s' }},"
            );
        }
        let scenario = load(&format!(
            "warmup = '{ONSET}s'\nduration = '150s'\n{}\n\
             backends = [{{ count = 2, capacity = 1000, discipline = 'queue' }}]\n\
             traffic = {{ rate = {rate}, patience = '10s', kind = [\n{kinds}] }}\n\
             failure = [{{ kind = 'delay', by = '4s', at = '{ONSET}s', share = 1.0, \
             clients = {slowed} }}]\n\
             group.requests_max = 'auto'",
            work(0.15, 0.3),
        ));
        let runs = (1..=4).map(|seed| run(&scenario, &weir(&scenario, "adaptive"), seed));
        let served = runs.map(|result| result.availability()).sum::<f64>() / 4.0;
        assert!(served > 0.85, "{urls} x {rate}, {slowed} slowed: {served}");
    }
}

/// No probe of the quick page got a response, so the drain lasted as long as the slowdown.
#[test]
#[ignore = "takes a while"]
fn drain_ends_although_the_backends_drop_all_probes_of_a_page() {
    let scenario = load(&format!(
        "warmup = '{ONSET}s'\nduration = '{ONSET}s'\n{}\n\
         backends = [{{ count = 2, capacity = 1000, discipline = 'queue', cancels = true }}]\n\
         traffic = {{ rate = 18, patience = '10s', kind = [\n\
         {{ name = 'quick', url = 1, rate = 22, patience = '1s', measured = false, {} }}] }}\n\
         failure = [{{ kind = 'delay', by = '2s', at = '60s', share = 1.0 }}]\n\
         group.requests_max = 'auto'",
        work(1.5, 0.2),
        work(0.05, 0.1),
    ));
    let result = run(&scenario, &weir(&scenario, "adaptive"), 1);
    assert!(result.held_since.is_some());
    assert!(result.availability() > 0.95, "{}", result.availability());
}

/// Only a page of under half a second showed that the backends had no queue.
#[test]
#[ignore = "takes a while"]
fn long_polls_start_no_limit_beside_a_slow_page_that_is_prompt() {
    let scenario = load(&format!(
        "warmup = '0s'\nduration = '{END}s'\nnodes.count = 3\n{}\n\
         backends = [{{ count = 2, capacity = 50, discipline = 'queue' }}]\n\
         traffic = {{ rate = 3, patience = '20s', kind = [\n\
         {{ name = 'polls', url = 7, rate = 1, poll = '40s', patience = '2m' }},\n\
         {{ name = 'idle', url = 8, rate = 0.3, poll = '20s', patience = '2s' }}] }}\n\
         group.requests_max = 'auto'",
        work(2.0, 0.3),
    ));
    let result = run(&scenario, &weir(&scenario, "adaptive"), 263);
    assert_eq!(result.held_since, None);
}

/// The pages that join the backlog prolong it, so the first outage of this run takes 25 seconds.
#[test]
#[ignore = "takes a while"]
fn flood_does_not_return_after_a_long_backlog() {
    let (text, policy) = draw_scenario(527, Onset::Surge);
    let scenario = load(&text);
    let requests = seen(&scenario, &weir(&scenario, policy), 527).1;
    let pages = requests.iter().filter(|request| request.kind == 0);
    let pages = pages.filter(|page| page.arrived > 210.0);
    let lost = pages.clone().filter(|page| page.failed.is_some()).count();
    assert!(100 * lost < pages.count(), "{lost}");
}

/// With a hash, one client floods one of three backends. The limit started minutes late in the
/// first run. In the second, it paused the pages of all backends during the drain.
#[test]
#[ignore = "takes a while"]
fn flood_at_one_backend_of_a_hash_spares_the_others() {
    for (seed, least) in [(30190, 0.9), (31223, 0.5)] {
        let (text, policy) = draw_scenario(seed, Onset::Surge);
        let scenario = load(&text);
        let requests = seen(&scenario, &weir(&scenario, policy), seed).1;
        let pages = requests.iter().filter(|request| request.kind == 0);
        let pages =
            pages.filter(|page| (ONSET + 50..ONSET + 110).contains(&(page.arrived as usize)));
        let served = pages.clone().filter(|page| page.failed.is_none()).count();
        assert!(served as f64 > least * pages.count() as f64, "seed {seed}");
    }
}

/// Its rate was as usual, so its slow responses refuted the limit.
#[test]
#[ignore = "takes a while"]
fn url_that_turns_costly_at_its_usual_rate_is_held_back() {
    let url = "url = 5, proxied = true, rate = 60, patience = '30s', measured = false";
    let scenario = load(&format!(
        "warmup = '150s'\nduration = '90s'\n{slow}\n\
         backends = [{{ count = 3, capacity = 4, discipline = 'queue' }}]\n\
         traffic = {{ rate = 7, patience = '2s', kind = [\n\
         {{ name = 'page', url = 1, rate = 7, {} }},\n\
         {{ name = 'hits', {url}, lasts = '90s', {} }},\n\
         {{ name = 'misses', {url}, at = '90s', {slow} }}] }}\n\
         group.requests_max = 'auto'",
        work(0.12, 0.3),
        work(0.005, 0.3),
        slow = work(0.4, 0.3),
    ));
    for seed in [1, 3] {
        let served = run(&scenario, &weir(&scenario, "round_robin"), seed).availability();
        assert!(served > 0.9, "seed {seed}: {served}");
    }
}

/// The probes of the page waited behind those of the URL, which passed for a slowdown. At the
/// higher rate, weir also stopped waiting for a backlog of over two minutes.
#[test]
#[ignore = "takes a while"]
fn costly_url_is_found_on_backends_with_a_single_worker() {
    for (rate, seconds) in [(1, 5.0), (2, 6.0)] {
        let url = format!("url = 5, keys = 200, rate = {rate}, measured = false");
        let scenario = load(&format!(
            "warmup = '0s'\nduration = '{END}s'\n{quick}\n\
             backends = [{{ count = 2, capacity = 1, discipline = 'queue' }}]\n\
             traffic = {{ rate = 2, patience = '3s', kind = [\n\
             {{ name = 'hits', {url}, lasts = '{ONSET}s', {quick} }},\n\
             {{ name = 'misses', {url}, at = '{ONSET}s', lasts = '300s', {} }}] }}\n\
             group.requests_max = 'auto'",
            work(seconds, 0.1),
            quick = work(0.15, 0.3),
        ));
        for seed in (1..=12).chain((1..6).map(|run| 6 + 1_000_003 * run)) {
            let outage = longest_outage(&scenario, "adaptive", seed);
            assert!(
                outage.is_some_and(|seconds| seconds <= OUTAGE_MAX),
                "rate {rate}, seed {seed}: {outage:?}"
            );
        }
    }
}

/// A database adds four seconds to all pages. They took turns although the backends had room, which
/// prolonged the drain. In the last run, probes that were already late passed for prompt ones.
#[test]
#[ignore = "takes a while"]
fn patient_clients_are_served_in_a_slowdown() {
    let mut kinds = String::new();
    for (url, rate) in [4.0, 6.0, 2.5, 4.0, 3.5].into_iter().enumerate() {
        for (name, patience) in [("page", 10), ("app", 3)]
            .into_iter()
            .skip(usize::from(url == 0))
        {
            _ = writeln!(
                kinds,
                "{{ name = '{name} {url}', url = {url}, keys = 200, rate = {rate}, \
                 patience = '{patience}s', measured = {} }},",
                name == "page",
            );
        }
    }
    let scenario = load(&format!(
        "warmup = '15s'\nduration = '45s'\n{}\n\
         backends = [{{ count = 3, capacity = 2000, discipline = 'queue' }}]\n\
         traffic = {{ rate = 4, patience = '10s', kind = [\n{kinds}] }}\n\
         failure = [{{ kind = 'slow', factor = 0.036, count = 3, at = '15s' }}]\n\
         group.requests_max = 'auto'",
        work(0.15, 0.25),
    ));
    let served = [0, 1, 2, 3, 4, 99]
        .map(|index| {
            run(
                &scenario,
                &weir(&scenario, "adaptive"),
                1 + 1_000_003 * index,
            )
        })
        .map(|result| result.availability());
    assert!(served.iter().sum::<f64>() > 0.95 * 6.0, "{served:.3?}");
    assert!(served.iter().all(|share| *share > 0.9), "{served:.3?}");
}

/// In the long queue, its requests took no longer than the pages. The main page was capped instead.
#[test]
#[ignore = "takes a while"]
fn costly_url_is_found_although_a_queue_hides_its_cost() {
    for (nodes, patience, discipline) in [
        (1, "300ms", "queue"),
        (5, "30s", "queue"),
        (1, "30s", "sharing"),
    ] {
        let url =
            format!("url = 5, keys = 200, rate = 24, patience = '{patience}', measured = false");
        let scenario = load(&format!(
            "warmup = '210s'\nduration = '60s'\nnodes.count = {nodes}\n{slow}\n\
             backends = [{{ count = 2, capacity = 8, discipline = '{discipline}' }}]\n\
             traffic = {{ rate = 4, patience = '10s', kind = [\n\
             {{ name = 'hits', {url}, lasts = '{ONSET}s', {} }},\n\
             {{ name = 'misses', {url}, at = '{ONSET}s', {slow} }}] }}\n\
             group.requests_max = 'auto'",
            work(0.005, 0.3),
            slow = work(2.0, 0.3),
        ));
        let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
        assert!(served > 0.9, "{nodes}, {patience}, {discipline}: {served}");
    }
}

/// The slots of five nodes looked like a backlog, so the drain lasted as long as the slowdown.
#[test]
#[ignore = "takes a while"]
fn drain_ends_if_the_backends_have_become_slower() {
    let scenario = load(&format!(
        "warmup = '150s'\nduration = '60s'\nnodes.count = 5\n{}\n\
         backends = [{{ capacity = 400, discipline = 'queue' }}]\n\
         traffic = {{ rate = 6, patience = '3s', kind = [\n\
         {{ name = 'report', url = 1, rate = 3, patience = '30s' }}] }}\n\
         failure = [{{ kind = 'delay', by = '5s', at = '{ONSET}s', share = 1.0 }}]\n\
         group.requests_max = 'auto'",
        work(0.5, 0.3),
    ));
    let result = run(&scenario, &weir(&scenario, "adaptive"), 1);
    assert!(
        result.limited_until.is_some_and(|end| end < 150.0),
        "{:?}",
        result.limited_until
    );
    assert!(result.kinds[1].availability() > 0.99);
}

/// The polls took nearly their usual time, which passed for a success. All other caps stayed.
#[test]
#[ignore = "takes a while"]
fn long_polls_do_not_prove_a_queue_in_a_slowdown() {
    for (nodes, poll) in [(1, 2), (3, 5)] {
        let scenario = load(&format!(
            "warmup = '150s'\nduration = '60s'\nnodes.count = {nodes}\n{}\n\
             backends = [{{ count = 2, capacity = 300, discipline = 'queue' }}]\n\
             traffic = {{ rate = 8, patience = '2s', kind = [\n\
             {{ name = 'patient', url = 1, rate = 4, patience = '30s' }},\n\
             {{ name = 'polls', url = 7, rate = 4, poll = '{poll}s', patience = '1m' }}] }}\n\
             failure = [{{ kind = 'delay', by = '2s', at = '{ONSET}s', share = 1.0 }}]\n\
             group.requests_max = 'auto'",
            work(0.3, 0.3),
        ));
        let result = run(&scenario, &weir(&scenario, "adaptive"), 1);
        let served = result.kinds[1].availability();
        assert!(served > 0.95, "{nodes} nodes: {served}");
    }
}

/// The address of the CDN counted as a flood, and the nodes kept each other's caps for good.
#[test]
#[ignore = "takes a while"]
fn cdn_is_served_again_after_an_outage() {
    let mut kinds = String::new();
    for url in 0..20 {
        _ = writeln!(
            kinds,
            "{{ name = 'direct {url}', url = {url}, rate = 0.1 }},"
        );
        _ = writeln!(
            kinds,
            "{{ name = 'cdn {url}', url = {url}, rate = 0.9, proxied = true }},"
        );
    }
    let scenario = load(&format!(
        "warmup = '180s'\nduration = '30s'\nnodes.count = 3\n{}\n\
         backends = [{{ count = 4, capacity = 2, discipline = 'queue', cancels = true }}]\n\
         traffic = {{ rate = 0.1, patience = '2s', kind = [\n{kinds}] }}\n\
         failure = [{{ kind = 'hang', share = 1.0, at = '120s', lasts = '30s' }}]\n\
         group.requests_max = 'auto'",
        work(0.2, 0.3),
    ));
    let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
    assert!(served > 0.99, "{served}");
}

/// Such a backend acknowledges a flood while it still works on it. Its delay became the base time,
/// and the cap of the flood rose to hundreds.
#[test]
#[ignore = "takes a while"]
fn flood_is_held_back_at_backends_that_share_their_cpu() {
    let scenario = load(&format!(
        "warmup = '0s'\nduration = '300s'\n{}\n\
         backends = [{{ count = 4, capacity = 4, discipline = 'sharing' }}]\n\
         traffic = {{ rate = 6.67, patience = '2s', kind = [\n\
         {{ name = 'page 1', url = 1, rate = 6.67, {quick} }},\n\
         {{ name = 'page 2', url = 2, rate = 6.67, {quick} }},\n\
         {{ name = 'flood', url = 0, proxied = true, rate = 48, patience = '300ms', \
         at = '{ONSET}s', measured = false, {} }}] }}\n\
         group.requests_max = 'auto'",
        work(0.05, 0.3),
        work(1.0, 0.3),
        quick = work(0.015, 0.3),
    ));
    for seed in [1, 4, 6] {
        let outage = longest_outage(&scenario, "round_robin", seed);
        assert!(
            outage.is_some_and(|seconds| seconds <= OUTAGE_MAX),
            "seed {seed}: {outage:?}"
        );
    }
}

/// Quick responses hid the queue: those of polls, of a cache, or of the flooding client itself.
#[test]
#[ignore = "takes a while"]
fn flood_cannot_hide_among_quick_responses() {
    let polls = "url = 7, rate = 7.5, poll = '3s', patience = '1m'".to_owned();
    let hits = "url = 0, rate = 3, poll = '30ms'".to_owned();
    let own = format!("url = 0, proxied = true, rate = 4, {}", work(0.01, 0.3));
    for (nodes, backend, url, quick) in [
        (2, "capacity = 2, discipline = 'queue'", 5, polls),
        (3, "capacity = 4, discipline = 'queue'", 0, hits),
        (1, "capacity = 4, discipline = 'sharing'", 0, own),
    ] {
        let scenario = load(&format!(
            "warmup = '0s'\nduration = '{FLOOD_END}s'\nnodes.count = {nodes}\n{}\n\
             backends = [{{ {backend} }}]\n\
             traffic = {{ rate = 2.5, patience = '4s', kind = [\n\
             {{ name = 'quick', {quick}, measured = false }},\n\
             {{ name = 'flood', url = {url}, proxied = true, rate = 6, patience = '300ms', \
             at = '{ONSET}s', measured = false, {} }}] }}\n\
             group.requests_max = 'auto'",
            work(0.4, 0.3),
            work(1.0, 0.3),
        ));
        for seed in 1..=3 {
            let outage = longest_outage(&scenario, "adaptive", seed);
            assert!(
                outage.is_some_and(|seconds| seconds <= OUTAGE_MAX),
                "{quick}, seed {seed}: {outage:?}"
            );
        }
    }
}

/// Such backends slow down so gradually that the adaptive limit never started.
#[test]
#[ignore = "takes a while"]
fn flood_is_held_back_without_evidence_of_a_queue() {
    let scenario = load(&format!(
        "warmup = '150s'\nduration = '90s'\n{}\n\
         backends = [{{ count = 2, capacity = 8, discipline = 'sharing' }}]\n\
         traffic = {{ rate = 14, patience = '3s', kind = [\n\
         {{ name = 'polls', url = 7, rate = 4, poll = '1s', measured = false }},\n\
         {{ name = 'flood', url = 5, keys = 200, rate = 12, patience = '300ms', \
         at = '30s', measured = false, {} }}] }}\n\
         group.requests_max = 'auto'",
        work(0.05, 0.3),
        work(2.0, 0.3),
    ));
    let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
    assert!(served > 0.95, "{served}");
}

/// It looks like a flood until a drain has shown that holding it back does not help.
#[test]
#[ignore = "takes a while"]
fn new_url_is_released_although_another_one_hangs() {
    let scenario = load(&format!(
        "warmup = '120s'\nduration = '60s'\n{}\n\
         backends = [{{ capacity = 600, discipline = 'queue', cancels = true }}]\n\
         traffic = {{ rate = 20, patience = '3s', kind = [\n\
         {{ name = 'broken', url = 7, rate = 1, measured = false }},\n\
         {{ name = 'new', url = 1, rate = 10, patience = '10s', at = '60s', {} }}] }}\n\
         failure = [{{ kind = 'delay', by = '60s', at = '60s', share = 1.0, url = 7 }}]\n\
         group.requests_max = 'auto'",
        work(0.2, 0.3),
        work(2.0, 0.3),
    ));
    let result = run(&scenario, &weir(&scenario, "adaptive"), 1);
    assert!(result.availability() > 0.95, "{}", result.availability());
}

/// The slow URL was starved, and the nodes paused the healthy one for it.
#[test]
#[ignore = "takes a while"]
fn url_that_is_slower_than_its_clients_wait_takes_no_other_down() {
    let scenario = load(&format!(
        "warmup = '60s'\nduration = '90s'\nnodes.count = 3\n{}\n\
         backends = [{{ count = 3, capacity = 200, discipline = 'queue' }}]\n\
         traffic = {{ rate = 8, patience = '3s', kind = [\n\
         {{ name = 'healthy', url = 1, rate = 16, patience = '5s', {} }}] }}\n\
         failure = [{{ kind = 'delay', by = '8s', at = '60s', share = 1.0, url = 0 }}]\n\
         group.requests_max = 'auto'",
        work(0.1, 0.3),
        work(1.0, 0.3),
    ));
    // Two thirds of the requests are for the healthy URL.
    let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
    assert!(served > 0.6, "{served}");
}

/// The crawler counted as a flood, so the limit could not be refuted, and nearly nobody was served.
#[test]
#[ignore = "takes a while"]
fn limit_ends_if_the_backends_become_slower_beside_a_harmless_surge() {
    let scenario = load(&format!(
        "warmup = '180s'\nduration = '60s'\n{}\n\
         backends = [{{ capacity = 200, discipline = 'queue' }}]\n\
         traffic = {{ rate = 8, patience = '5s', kind = [\n\
         {{ name = 'crawler', url = 5, proxied = true, rate = 8, at = '100s' }}] }}\n\
         failure = [{{ kind = 'delay', by = '4200ms', ramp = '4s', at = '110s' }}]\n\
         group.requests_max = 'auto'",
        work(1.0, 0.3),
    ));
    for seed in 1..=3 {
        let result = run(&scenario, &weir(&scenario, "adaptive"), seed);
        assert!(result.limited_until.is_some(), "seed {seed}");
        assert!(result.availability() > 0.3, "seed {seed}");
    }
}

/// The nodes took the delay for each other's queue, and served under half for minutes.
#[test]
#[ignore = "takes a while"]
fn limit_ends_if_the_traffic_is_usual_and_the_backends_stay_slower() {
    let scenario = load(&format!(
        "warmup = '240s'\nduration = '60s'\nnodes.count = 5\n{}\n\
         backends = [{{ capacity = 200, discipline = 'queue' }}]\n\
         traffic = {{ rate = 12, patience = '6s', kind = [\n\
         {{ name = 'nat', url = 0, proxied = true, rate = 6 }},\n\
         {{ name = 'burst', url = 5, keys = 1, rate = 150, at = '90s', lasts = '30s', {} }}] }}\n\
         failure = [{{ kind = 'delay', by = '3600ms', ramp = '20s', at = '100s' }}]\n\
         group.requests_max = 'auto'",
        work(1.0, 0.3),
        work(2.0, 0.3),
    ));
    for seed in 1..=3 {
        let end = run(&scenario, &weir(&scenario, "adaptive"), seed).limited_until;
        assert!(end.is_some_and(|end| end < 240.0), "seed {seed}: {end:?}");
    }
}

/// Returns the share of the pages that is served from 100 seconds after a `source` has changed its
/// requests. The pages are for two URLs, and need a quarter of the workers.
fn served_after_change(nodes: u32, workers: u32, source: &str, [before, after]: [&str; 2]) -> f64 {
    let rate = f64::from(workers) / 8.0 / 0.2;
    let scenario = load(&format!(
        "warmup = '220s'\nduration = '80s'\nnodes.count = {nodes}\n{}\n\
         backends = [{{ count = 2, capacity = {}, discipline = 'queue' }}]\n\
         traffic = {{ rate = {rate}, patience = '2s', kind = [\n\
         {{ name = 'page', url = 1, rate = {rate} }},\n\
         {{ name = 'before', {source}, measured = false, lasts = '120s', {before} }},\n\
         {{ name = 'after', {source}, measured = false, at = '120s', {after} }}] }}\n\
         group.requests_max = 'auto'",
        work(0.2, 0.3),
        workers / 2,
    ));
    run(&scenario, &weir(&scenario, "adaptive"), 1).availability()
}

#[test]
#[ignore = "takes a while"]
fn client_that_turns_costly_is_held_back_by_ten_nodes() {
    let client = "url = 5, proxied = true, rate = 48, patience = '3s'";
    let served = served_after_change(10, 24, client, [&work(0.05, 0.3), &work(1.0, 0.3)]);
    assert!(served > 0.9, "{served}");
}

/// They took their usual time, so they passed for harmless.
#[test]
#[ignore = "takes a while"]
fn long_polls_that_turn_into_work_stay_capped() {
    for (nodes, poll, cost) in [(1, 10, 4), (3, 10, 4), (10, 2, 1)] {
        let url = format!("url = 5, keys = 200, rate = {}", 24 / cost);
        let before = format!("patience = '30s', poll = '{poll}s'");
        let after = format!("patience = '300ms', {}", work(cost.into(), 0.3));
        let served = served_after_change(nodes, 8, &url, [&before, &after]);
        assert!(served > 0.9, "{nodes} nodes: {served}");
    }
}

/// The requests of the client took the slots of the other users of its URL.
#[test]
#[ignore = "takes a while"]
fn capped_client_leaves_the_slots_of_its_url_to_the_others() {
    let client = "url = 0, proxied = true, rate = 16, patience = '30s'";
    let served = served_after_change(3, 8, client, ["poll = '2s'", &work(1.0, 0.3)]);
    assert!(served > 0.9, "{served}");
}

/// The slower page looked like a queue, so the cap never grew to what the honest users needed.
#[test]
#[ignore = "takes a while"]
fn cap_grows_after_a_flood_although_another_page_stays_slower() {
    let api = "url = 5, keys = 200";
    let scenario = load(&format!(
        "warmup = '240s'\nduration = '60s'\n{}\n\
         backends = [{{ count = 3, capacity = 4, discipline = 'sharing' }}]\n\
         traffic = {{ rate = 4, patience = '5s', kind = [\n\
         {{ name = 'page', url = 1, rate = 4 }},\n\
         {{ name = 'api', {api}, rate = 9 }},\n\
         {{ name = 'flood', {api}, rate = 90, at = '120s', lasts = '20s', measured = false }},\n\
         {{ name = 'more', {api}, rate = 14, at = '140s' }}] }}\n\
         failure = [{{ kind = 'delay', by = '240ms', share = 1.0, at = '130s', url = 1 }}]\n\
         group.requests_max = 'auto'",
        work(0.2, 0.3),
    ));
    let served = run(&scenario, &weir(&scenario, "adaptive"), 1).availability();
    assert!(served > 0.95, "{served}");
}

/// It had no usual traffic to return to, and each chance wait renewed its cap.
#[test]
#[ignore = "takes a while"]
fn cap_of_a_new_client_ends_once_it_is_served_without_harm() {
    let scenario = load(&format!(
        "warmup = '0s'\nduration = '360s'\n{}\n\
         backends = [{{ capacity = 1000, discipline = 'queue' }}]\n\
         traffic = {{ rate = 8, patience = '2s', kind = [\n\
         {{ name = 'polls', url = 7, rate = 3, poll = '5s', patience = '1m' }},\n\
         {{ name = 'crawler', url = 5, proxied = true, rate = 6, patience = '30s', \
         at = '80s' }}] }}\n\
         failure = [{{ kind = 'hang', share = 1.0, at = '{ONSET}s', lasts = '30s' }}]\n\
         group.requests_max = 'auto'",
        work(0.2, 0.3),
    ));
    for seed in [1, 3] {
        let end = run(&scenario, &weir(&scenario, "adaptive"), seed).limited_until;
        assert!(end.is_some_and(|end| end < 210.0), "seed {seed}: {end:?}");
    }
}

/// Half of its users leave before it counts as late, so it passes for polls that have become work.
/// The run ends before the slowdown is tested again.
#[test]
#[ignore = "takes a while"]
fn slow_report_is_released_in_a_slowdown() {
    let scenario = load(&format!(
        "warmup = '{ONSET}s'\nduration = '130s'\nnodes.count = 5\n{}\n\
         backends = [{{ count = 2, capacity = 500, discipline = 'queue' }}]\n\
         traffic = {{ rate = 10, patience = '3s', kind = [\n\
         {{ name = 'report', url = 4, keys = 200, rate = 15, patience = '4s', {} }}] }}\n\
         failure = [{{ kind = 'delay', by = '2s', at = '{ONSET}s', share = 1.0 }}]\n\
         group.requests_max = 'auto'",
        work(0.15, 0.6),
        work(2.5, 0.3),
    ));
    let result = run(&scenario, &weir(&scenario, "adaptive"), 1);
    let end = result.limited_until;
    assert!(end.is_none_or(|end| end < 180.0), "{end:?}");
}

/// The export took longer than the polls, so they were blamed for its queue.
#[test]
#[ignore = "takes a while"]
fn honest_polls_are_served_beside_a_slow_url_that_turns_costlier() {
    let export = "url = 5, keys = 200, rate = 1, patience = '1m'";
    let scenario = load(&format!(
        "warmup = '210s'\nduration = '120s'\n{}\n\
         backends = [{{ count = 2, capacity = 8, discipline = 'queue' }}]\n\
         traffic = {{ rate = 20, patience = '3s', kind = [\n\
         {{ name = 'polls', url = 7, keys = 200, rate = 5, poll = '5s', patience = '1m' }},\n\
         {{ name = 'before', {export}, lasts = '{ONSET}s', {} }},\n\
         {{ name = 'after', {export}, at = '{ONSET}s', {} }}] }}\n\
         group.requests_max = 'auto'",
        work(0.13, 0.6),
        work(8.0, 0.3),
        work(20.0, 0.3),
    ));
    let result = run(&scenario, &weir(&scenario, "adaptive"), 1);
    let served = [0, 1].map(|kind| result.kinds[kind].availability());
    assert!(served.iter().all(|share| *share > 0.85), "{served:?}");
}

/// Nearly all of its requests were abandoned, so its cap did not grow for the patient users.
#[test]
#[ignore = "takes a while"]
fn url_serves_its_users_beside_a_flood_that_leaves_at_once() {
    let scenario = load(&format!(
        "warmup = '{ONSET}s'\nduration = '300s'\n{}\n\
         backends = [{{ count = 3, capacity = 8, discipline = 'sharing' }}]\n\
         traffic = {{ rate = 14, patience = '2s', kind = [\n\
         {{ name = 'shop', url = 2, rate = 2, patience = '5s', {slow} }},\n\
         {{ name = 'flood', url = 2, keys = 200, rate = 58, patience = '100ms', \
         at = '{ONSET}s', {slow} }}] }}\n\
         group.requests_max = 'auto'",
        work(0.2, 0.3),
        slow = work(0.5, 0.3),
    ));
    let served = run(&scenario, &weir(&scenario, "adaptive"), 1).kinds[1].availability();
    assert!(served > 0.85, "{served}");
}

/// Timeouts in the backlog made one of two backends the last resort, and it stayed idle.
#[test]
#[ignore = "takes a while"]
fn quiet_nodes_use_all_backends_again_after_a_backlog() {
    let (text, policy) = draw_scenario(11773, Onset::CostlierRequests);
    let scenario = load(&text);
    let requests = seen(&scenario, &weir(&scenario, policy), 11773).1;
    let later = requests
        .iter()
        .filter(|request| (200.0..300.0).contains(&request.arrived));
    let counts = [0, 1].map(|index| {
        later
            .clone()
            .filter(|one| one.backend == Some(index))
            .count()
    });
    assert!(counts.iter().all(|count| *count > 50), "{counts:?}");
}

/// They were blamed for the harm of the flood, so their cap needed five minutes to grow.
#[test]
#[ignore = "takes a while"]
fn long_polls_that_begin_during_a_flood_are_served_after_it() {
    let scenario = load(&format!(
        "warmup = '210s'\nduration = '60s'\n{}\n\
         backends = [{{ count = 3, capacity = 4, discipline = 'queue' }}]\n\
         traffic = {{ rate = 30, patience = '3s', kind = [\n\
         {{ name = 'polls', url = 7, rate = 3, poll = '40s', patience = '25s', at = '80s' }},\n\
         {{ name = 'flood', url = 5, proxied = true, rate = 60, at = '70s', lasts = '60s', \
         {} }}] }}\n\
         group.requests_max = 'auto'",
        work(0.1, 0.3),
        work(0.25, 0.3),
    ));
    // Three in eight polls last longer than their clients wait.
    let served = run(&scenario, &weir(&scenario, "adaptive"), 2).kinds[1].availability();
    assert!(served > 0.5, "{served}");
}

/// The client was cleared, so its polls counted for the cap of its URL, like all other requests.
#[test]
#[ignore = "takes a while"]
fn cap_of_the_only_url_ends_after_a_slowdown() {
    let scenario = load(&format!(
        "warmup = '290s'\nduration = '60s'\n{}\n\
         backends = [{{ count = 2, capacity = 8, discipline = 'queue' }}]\n\
         traffic = {{ rate = 2, patience = '20s', kind = [\n\
         {{ name = 'polls', url = 0, proxied = true, rate = 8, poll = '1s', \
         patience = '30s' }}] }}\n\
         failure = [{{ kind = 'delay', by = '8s', ramp = '40s', at = '120s', lasts = '120s', \
         share = 1.0 }}]\n\
         group.requests_max = 'auto'",
        work(2.0, 0.3),
    ));
    let served = run(&scenario, &weir(&scenario, "round_robin"), 500_175).availability();
    assert!(served > 0.95, "{served}");
}

/// The probes were far quicker than the backlog of the search, which passed for the end of a queue.
#[test]
#[ignore = "takes a while"]
fn slow_url_does_not_prove_a_queue_in_a_slowdown() {
    let scenario = load(&format!(
        "warmup = '55s'\nduration = '25s'\n{}\n\
         backends = [{{ count = 3, capacity = 2000, discipline = 'queue' }}]\n\
         traffic = {{ rate = 8, patience = '3s', kind = [\n\
         {{ name = 'item', url = 1, rate = 10, {} }},\n\
         {{ name = 'search', url = 2, rate = 1, measured = false, {} }}] }}\n\
         failure = [{{ kind = 'slow', factor = 0.1, count = 3, at = '25s' }}]\n\
         group.requests_max = 'auto'",
        work(0.15, 0.4),
        work(0.2, 0.4),
        work(0.8, 0.4),
    ));
    let served: Vec<_> = (1..=8)
        .map(|seed| run(&scenario, &weir(&scenario, "adaptive"), seed).availability())
        .collect();
    assert!(served.iter().all(|share| *share > 0.8), "{served:.2?}");
}
