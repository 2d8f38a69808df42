//! "One client cannot take a group" under the adaptive limit, when a URL turns costly on a site
//! where some requests wait without needing a worker.

use super::generated_floods::{Choices, OUTAGE_MAX, longest_outage, work};
use super::*;

/// The times of a run. Its node is no longer young at the onset.
const RUN: &str = "warmup = '0s'\nduration = '480s'\ngroup.requests_max = 'auto'";
const BEFORE: &str = "lasts = '150s', measured = false";
const FLOOD: &str = "at = '150s', lasts = '240s', measured = false";

/// Returns backends like those of Node.js: all requests share the CPU, and wait for a database.
fn draw_shared_cpu(seed: u64) -> String {
    let mut choices = Choices::new(seed);
    let (backends, cores) = (choices.one_of(&[1, 2]), choices.one_of(&[1, 2, 4]));
    let workers = f64::from(backends * cores);
    let rate = choices.one_of(&[15.0, 30.0]);
    let cost = choices.one_of(&[1.0, 2.0, 4.0, 8.0]);
    let url = format!(
        "url = 5, keys = 200, rate = {:.2}",
        workers * choices.one_of(&[1.2, 2.0]) / cost
    );
    let quick = work(0.02, 0.3);
    let usual = choices.one_of(&[&quick, &quick, "poll = '10s'", "poll = '20s'"]);
    let patience = choices.one_of(&["300ms", "3s", "30s"]);
    let wait = choices.one_of(&["400ms", "800ms"]);
    format!(
        "{RUN}\n{}\n\
         backends = [{{ count = {backends}, capacity = {cores}, discipline = 'sharing' }}]\n\
         traffic = {{ rate = {rate}, patience = '3s', kind = [\n\
         {{ name = 'before', {url}, {BEFORE}, patience = '30s', {usual} }},\n\
         {{ name = 'flood', {url}, {FLOOD}, patience = '{patience}', {} }}] }}\n\
         failure = [{{ kind = 'delay', by = '{wait}', at = '0s', share = 1.0 }}]\n",
        work(0.4 * workers / rate, 0.3),
        work(cost, 0.3),
    )
}

/// Returns a site whose API has quick requests and long polls on one URL. Some of the quick ones
/// turn costly.
fn draw_url_with_polls(seed: u64) -> String {
    let mut choices = Choices::new(seed);
    let nodes = choices.one_of(&[1, 1, 3]);
    let (backends, capacity) = (choices.one_of(&[1, 2, 3]), choices.one_of(&[4, 8]));
    let discipline = choices.one_of(&["queue", "queue", "sharing"]);
    let workers = f64::from(backends * capacity);
    let page: f64 = choices.one_of(&[0.08, 0.2, 0.4]);
    let rate = (0.3 * workers / page).min(20.0);
    let cost = choices.one_of(&[1.0, 2.0, 4.0]);
    let costly = workers * choices.one_of(&[1.2, 2.0]) / cost;
    let others = choices.one_of(&[0.1, 3.0, 8.0]);
    let polls = format!(
        "rate = {:.2}, poll = '{}', patience = '{}'",
        (costly + others) * choices.one_of(&[0.2, 0.4]),
        choices.one_of(&["20s", "60s"]),
        choices.one_of(&["10s", "30s"]),
    );
    let patience = choices.one_of(&["300ms", "3s", "30s"]);
    let url = "url = 5, keys = 200";
    let quick = format!("{url}, patience = '5s', {}", work(0.04, 0.3));
    format!(
        "{RUN}\nnodes.count = {nodes}\n{}\n\
         backends = [{{ count = {backends}, capacity = {capacity}, \
                        discipline = '{discipline}' }}]\n\
         traffic = {{ rate = {rate:.2}, patience = '3s', kind = [\n\
         {{ name = 'polls', {url}, {polls}, measured = false }},\n\
         {{ name = 'others', {quick}, rate = {others}, measured = false }},\n\
         {{ name = 'before', {quick}, rate = {costly:.2}, {BEFORE} }},\n\
         {{ name = 'flood', {url}, rate = {costly:.2}, {FLOOD}, patience = '{patience}', \
         {} }}] }}\n",
        work(page, 0.3),
        work(cost, 0.3),
    )
}

/// Runs the seeds that have `failed` before, or else `WEIR_SEEDS` of them from `WEIR_SEED`.
fn assert_guarantee(draw: fn(u64) -> String, failed: &[u64]) {
    let number = |name| Some(std::env::var(name).ok()?.parse::<u64>().unwrap());
    let seeds = number("WEIR_SEED").map_or(failed.to_vec(), |first| {
        (first..first + number("WEIR_SEEDS").unwrap_or(1)).collect()
    });
    let outages = seeds
        .into_iter()
        .map(|seed| (seed, longest_outage(&load(&draw(seed)), "adaptive", seed)));
    let broken: Vec<_> = outages
        .filter(|(_, outage)| outage.is_none_or(|seconds| seconds > OUTAGE_MAX))
        .collect();
    assert!(broken.is_empty(), "seeds and outages: {broken:?}");
}

/// The pages were held back for as long as the backlog lasted, although they overtook it.
#[test]
#[ignore = "takes a while"]
fn pages_are_served_beside_a_backlog_on_a_shared_cpu() {
    assert_guarantee(draw_shared_cpu, &[1015, 1054, 1065, 1131, 1188]);
}

/// The URL got the slots of its long polls back at once, and filled them with costly requests.
#[test]
#[ignore = "takes a while"]
fn url_with_long_polls_is_held_back_when_it_turns_costly() {
    assert_guarantee(draw_url_with_polls, &[1028, 1054, 1073, 1077, 1171, 1187]);
}

/// The costly URL overtook the long polls, and got its usual traffic back as if it were a victim.
#[test]
#[ignore = "takes a while"]
fn backlog_that_only_waits_does_not_release_a_costly_url() {
    let url = "url = 5, keys = 200, rate = 35, patience = '30s'";
    let scenario = load(&format!(
        "warmup = '175s'\nduration = '90s'\ngroup.requests_max = 'auto'\n{}\n\
         backends = [{{ capacity = 8, discipline = 'queue' }}]\n\
         traffic = {{ rate = 15, patience = '3s', kind = [\n\
         {{ name = 'before', {url}, {BEFORE}, {} }},\n\
         {{ name = 'flood', {url}, {FLOOD}, {} }},\n\
         {{ name = 'polls', url = 6, keys = 200, rate = 3, at = '145s', poll = '200s', \
         patience = '200s', measured = false }}] }}",
        work(0.05, 0.3),
        work(0.02, 0.3),
        work(0.3, 0.3),
    ));
    let served = run(&scenario, &weir(&scenario, "adaptive"), 50).availability();
    assert!(served > 0.9, "{served}");
}
