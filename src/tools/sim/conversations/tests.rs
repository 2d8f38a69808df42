//! The limits that the files in `benches/scenarios/prefix` must keep, in shorter runs.

use super::{CacheFigures, compare};
use crate::scenario::load;

macro_rules! scenario {
    ($name:literal) => {
        include_str!(concat!(
            "../../../../benches/scenarios/prefix/",
            $name,
            ".toml"
        ))
    };
}

/// Returns the results of these entrants, measured for `seconds` with one seed.
fn run<const N: usize>(text: &str, seconds: f64, names: [&str; N]) -> [CacheFigures; N] {
    let mut scenario = load(text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
    scenario.seeds = 1;
    scenario.duration = seconds;
    let all = std::mem::take(&mut scenario.entrants);
    scenario.entrants = names
        .iter()
        .map(|name| {
            all.iter()
                .find(|entrant| entrant.name == *name)
                .unwrap()
                .clone()
        })
        .collect();
    let rows = compare(&scenario, &scenario.conversations.unwrap()).unwrap();
    rows.try_into().unwrap()
}

#[test]
#[ignore = "takes a while"]
fn agents_are_served_from_the_cache_by_one_node_and_by_four() {
    let names = ["prefix", "known_caches", "prefix, 4 nodes"];
    let [one, known, four] = run(scenario!("agents"), 100.0, names);
    assert!(one.cached_percent >= 92.0, "{one:?}");
    assert!(
        one.first_token_mean_ms <= 1.2 * known.first_token_mean_ms,
        "{one:?} {known:?}"
    );
    assert!(four.cached_percent >= one.cached_percent - 3.0, "{four:?}");
}

#[test]
fn chats_are_served_from_the_cache() {
    let [prefix, least] = run(scenario!("chat"), 40.0, ["prefix", "least_connections"]);
    assert!(prefix.cached_percent >= 78.0, "{prefix:?}");
    assert!(least.cached_percent < 55.0, "{least:?}");
}

#[test]
fn requests_that_share_nothing_wait_no_longer_than_with_least_connections() {
    let [prefix, least] = run(
        scenario!("nothing-shared"),
        60.0,
        ["prefix", "least_connections"],
    );
    assert!(
        prefix.first_token_mean_ms <= least.first_token_mean_ms,
        "{prefix:?} {least:?}"
    );
}

#[test]
fn one_prompt_for_all_makes_no_backend_hot() {
    for (text, seconds) in [
        (scenario!("one-prompt-3"), 300.0),
        (scenario!("one-prompt-64"), 30.0),
    ] {
        let [prefix] = run(text, seconds, ["prefix"]);
        assert!(prefix.share_max <= 1.5, "{prefix:?}");
    }
}
