//! The adaptive limit: the scenarios in `benches/scenarios/incidents`, and generated traffic
//! without an overload.

use super::*;
use crate::rng::{Purpose, Rng};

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
    assert!(outcome.kinds[0].quantile(0.95) < 0.4);
}

#[test]
fn nodes_find_their_limits_alone_and_adapt_to_the_loss_of_one() {
    let more = "[nodes]\ncount = 3\n[[failure]]\nkind = \"node\"\nbackend = 0\nat = \"12s\"";
    let outcome = served(13, 8, &tenant(280, 5), more);
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
    assert!(outcome.kinds[0].quantile(0.95) < 0.4);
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

/// Returns the percentages of the measured requests that are served: in all, and in the last 10 s.
fn shares(scenario: &Scenario, entrant: &Entrant, seeds: std::ops::Range<u64>) -> [f64; 2] {
    let mut requests = Vec::from_iter(seeds.flat_map(|seed| seen(scenario, entrant, seed).1));
    requests.retain(|request| scenario.traffic.kinds[request.kind].measured);
    [0.0, scenario.warmup + scenario.duration - 10.0].map(|from| {
        let counted = requests.iter().filter(|request| request.arrived >= from);
        100.0
            * counted
                .clone()
                .filter(|request| request.failed.is_none())
                .count() as f64
            / counted.count() as f64
    })
}

fn read_text(name: &str) -> String {
    let root = env!("CARGO_MANIFEST_DIR");
    std::fs::read_to_string(format!("{root}/../../../benches/scenarios/{name}.toml")).unwrap()
}

fn read(name: &str) -> Scenario {
    load(&read_text(name))
}

/// The least percentages that each incident must leave with three seeds: in all, and in its last
/// 10 s.
const INCIDENTS: [(&str, f64, f64); 29] = [
    ("flood", 80.0, 99.0),
    ("flood-static", 80.0, 99.0),
    ("flood-cache-hits", 80.0, 99.0),
    ("flood-one-address", 77.0, 99.0),
    ("crawler", 78.0, 99.0),
    ("patient-flood", 88.0, 99.0),
    ("crowd", 57.0, 63.0),
    ("costly-url", 65.0, 97.0),
    ("slow-url", 60.0, 97.0),
    ("slow-urls", 60.0, 97.0),
    ("leaving", 60.0, 97.0),
    ("retry-storm", 90.0, 100.0),
    ("flood-sharing", 60.0, 85.0),
    ("flood-3-nodes", 75.0, 97.0),
    ("flood-10-nodes", 65.0, 90.0),
    ("hung-backend", 99.0, 100.0),
    ("pauses", 95.0, 90.0),
    ("slower-8", 95.5, 95.0),
    ("slower-14", 63.0, 60.0),
    ("slower-after-pause", 55.0, 99.0),
    ("slower-backend-hashed", 83.0, 99.0),
    ("hung-url", 100.0, 100.0),
    ("hung-url-slow-pages", 96.0, 96.0),
    ("abandoned-polls", 100.0, 100.0),
    ("misled-by-losses", 91.0, 95.0),
    ("misled-by-one-client", 84.0, 92.0),
    ("misled-by-delay", 51.0, 65.0),
    ("misled-by-polls", 32.0, 30.0),
    ("misled-by-parking", 99.0, 99.0),
];

#[test]
#[ignore = "takes a while"]
fn incidents_are_survived() {
    let mut report = String::new();
    for (name, overall, at_end) in INCIDENTS {
        let scenario = read(&format!("incidents/{name}"));
        let served = shares(&scenario, &scenario.entrants[0], 1..4);
        if served[0] < overall || served[1] < at_end {
            report += &format!("\n{name}: {served:.1?}");
        }
    }
    assert!(report.is_empty(), "{report}");
}

/// A mean hides the few runs in which the limit caps the victims, or ends too early.
#[test]
#[ignore = "takes a while"]
fn no_run_stays_overloaded() {
    for (name, seeds) in [
        ("incidents/slow-urls", 1..13),
        ("incidents/slow-urls-one-page", 108..109),
        ("incidents/slow-urls-one-page", 145..146),
        ("incidents/slow-urls-sharing", 5..6),
        ("overload/holdout-sharing", 2..3),
    ] {
        let scenario = read(name);
        let entrant = scenario.entrants.iter().find(|other| other.name == "auto");
        for seed in seeds {
            let [_, at_end] = shares(&scenario, entrant.unwrap(), seed..seed + 1);
            assert!(at_end > 90.0, "{name} with seed {seed}: {at_end:.1}");
        }
    }
}

/// Once the backlog is gone, neither a rising cap nor a flood that is tied to one backend may
/// bring it back.
#[test]
#[ignore = "takes a while"]
fn recovery_lasts() {
    for (name, policy, seed, recovered, duration) in [
        ("flood", "maglev", 1, 80.0, 130),
        ("slow-urls", "maglev", 2, 60.0, 130),
        ("slow-urls-sharing", "maglev", 27, 280.0, 300),
        ("slow-urls-sharing", "adaptive", 1, 200.0, 300),
    ] {
        let text = read_text(&format!("incidents/{name}"));
        let own = text.lines().find(|line| line.starts_with("duration"));
        let keys = format!("duration = '{duration}s'\ngroup.requests_max = 'auto'");
        let scenario = load(&text.replace(own.unwrap(), &keys));
        let (_, mut requests) = seen(&scenario, &weir(&scenario, policy), seed);
        requests.retain(|it| scenario.traffic.kinds[it.kind].measured && it.arrived >= recovered);
        let lost = requests.iter().filter(|it| it.failed.is_some()).count();
        assert!(30 * lost < requests.len(), "{name}, {policy}: {lost} lost");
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
    let regressions = [9_101_651, 9_800_905];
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
