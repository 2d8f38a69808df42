//! Whole runs: they are reproducible and agree with queueing theory.
//!
//! The runs are short, because tests are built without optimisation; the tolerances are what so few
//! requests allow. The long runs are `weir sim benches/scenarios/*.toml`.

mod ambiguous;
mod auto_limit;
mod backlog;
mod breaker;
mod costly_urls;
mod floods;
mod generated_floods;
mod kinds;
mod mixed;
mod target;
mod telling;
mod zones;

use super::scenario::{self, Scenario};
use super::{Entrant, Failed, FinishedRequest, RunResult, RunSettings};

fn load(text: &str) -> Scenario {
    scenario::load(text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"))
}

fn run(scenario: &Scenario, entrant: &Entrant, seed: u64) -> RunResult {
    seen(scenario, entrant, seed).0
}

fn seen(scenario: &Scenario, entrant: &Entrant, seed: u64) -> (RunResult, Vec<FinishedRequest>) {
    let config = scenario.config_for(entrant).unwrap();
    let mut all = Vec::new();
    let mut watch = |seen: &FinishedRequest| all.push(*seen);
    let run = RunSettings {
        scenario,
        entrant,
        config: &config,
        seed,
        replayed: None,
    };
    let outcome = run.run(Some(&mut watch));
    (outcome, all)
}

fn weir(scenario: &Scenario, policy: &str) -> Entrant {
    Entrant::weir(policy, policy, scenario.nodes)
}

fn rival(scenario: &Scenario, model: &str) -> Entrant {
    Entrant::rival(model, scenario.nodes).unwrap()
}

/// Returns servers with one core each that serve in order; the mean work is a second.
fn queues(count: usize, load: f64, seconds: u32) -> Scenario {
    self::load(&format!(
        "warmup = \"60s\"\nduration = \"{seconds}s\"\n\
         [nodes]\nview = \"cluster\"\n\
         [traffic]\nload = {load}\n\
         [work]\ndistribution = \"exponential\"\nmean = \"1s\"\n\
         [[backends]]\ncount = {count}\ndiscipline = \"queue\"\n\
         [group.timeouts]\nresponse = \"1h\"\n"
    ))
}

#[test]
fn the_same_seed_gives_the_same_requests_and_another_one_does_not() {
    let text = "warmup = \"1s\"\nduration = \"4s\"\n\
        [nodes]\ncount = 3\nworkers = 2\nmesh = \"50ms\"\ndelay = \"5ms\"\n\
        [traffic]\nload = 0.8\n[work]\nmean = \"20ms\"\n\
        [[backends]]\ncount = 12\n[backends.contention]\nlasts = \"1s\"\n\
        [[failure]]\nkind = \"crash\"\nat = \"2s\"\nlasts = \"1s\"\n\
        [[failure]]\nkind = \"node\"\nat = \"3s\"\nlasts = \"1s\"\n\
        [group.check]\nkind = \"tcp\"\nslow_start = \"2s\"\n";
    let scenario = load(text);
    let policies = ["peak_ewma", "least_request", "round_robin", "rendezvous"];
    let models = Entrant::rivals().map(|model| rival(&scenario, model));
    let all = policies.map(|policy| weir(&scenario, policy));
    for entrant in all.into_iter().chain(models) {
        let (first, requests) = seen(&scenario, &entrant, 5);
        let (again, same) = seen(&scenario, &entrant, 5);
        assert_eq!(requests, same, "{}", entrant.name);
        assert_eq!(first.picks, again.picks, "{}", entrant.name);
        assert_eq!(first.utilisation, again.utilisation, "{}", entrant.name);
        assert!(requests.len() > 1000, "{}", entrant.name);
        assert_ne!(requests, seen(&scenario, &entrant, 6).1, "{}", entrant.name);
    }
}

#[test]
fn all_policies_get_the_same_requests() {
    let scenario = queues(10, 0.5, 100);
    let came = |entrant: Entrant| {
        let mut requests = seen(&scenario, &entrant, 1).1;
        requests.sort_by_key(|seen| seen.number);
        requests.iter().map(|seen| seen.arrived).collect::<Vec<_>>()
    };
    let first = came(weir(&scenario, "random"));
    assert!(first.len() > 400);
    assert_eq!(first, came(rival(&scenario, "haproxy_leastconn")));
}

#[test]
fn every_request_is_counted_once_and_the_backends_do_the_work_there_is() {
    let scenario = queues(10, 0.7, 2000);
    let (outcome, requests) = seen(&scenario, &weir(&scenario, "least_request"), 3);
    assert_eq!(outcome.requests, requests.len() as u64);
    assert_eq!(outcome.requests, outcome.responded);
    assert_eq!(outcome.picks.iter().sum::<u64>(), outcome.requests);
    let used = outcome.utilisation_mean();
    assert!((used - 0.7).abs() < 0.03, "{used}");
}

/// Queueing theory: with random choice each server is an M/M/1 queue, and the mean duration is the
/// mean work divided by (1 - load).
#[test]
fn a16_random_choice_is_mm1() {
    let scenario = queues(50, 0.7, 1500);
    let mean = run(&scenario, &weir(&scenario, "random"), 1).mean();
    assert!((mean / 3.333 - 1.0).abs() < 0.1, "{mean}");
}

/// The mean duration for infinitely many servers at a load of 0.7 is 1.6145 in theory.
#[test]
fn a15_two_choices_are_what_mitzenmacher_computed() {
    let scenario = queues(100, 0.7, 500);
    let mean = run(&scenario, &weir(&scenario, "least_request"), 1).mean();
    assert!((mean / 1.6145 - 1.0).abs() < 0.05, "{mean}");
}

/// There is almost no waiting: a reference model had a mean duration of 1.07 at a load of 0.9.
#[test]
fn a17_joining_the_shortest_queue_leaves_little_waiting() {
    let scenario = queues(100, 0.9, 300);
    let outcome = run(&scenario, &rival(&scenario, "join_shortest_queue"), 1);
    assert!((1.0..=1.12).contains(&outcome.mean()), "{}", outcome.mean());
}

/// Four counts of loads, each shared by 16 workers, give a much better tail latency than 64 workers
/// that each know only their own.
#[test]
#[ignore = "takes a while"]
fn a18_workers_that_share_their_loads_beat_workers_that_do_not() {
    let text = |view: &str| {
        format!(
            "warmup = \"3s\"\nduration = \"8s\"\n\
             [nodes]\ncount = 4\nworkers = 16\nview = \"{view}\"\n\
             [traffic]\nload = 0.9\n[work]\nmean = \"50ms\"\n\
             [[backends]]\ncount = 64\ndiscipline = \"queue\"\n\
             [group.timeouts]\nresponse = \"1h\"\n"
        )
    };
    let p99 = |view: &str| {
        let scenario = load(&text(view));
        run(&scenario, &rival(&scenario, "haproxy_leastconn"), 1).quantile(0.99)
    };
    let (shared, apart) = (p99("node"), p99("worker"));
    assert!(apart > 1.8 * shared, "{apart} {shared}");
}

/// Half of the backends are slow, and are adjacent in the list.
const HALF_SLOW: &str = "warmup = \"5s\"\nduration = \"10s\"\n\
    [nodes]\ncount = 2\n[traffic]\nload = 0.75\n[work]\nmean = \"80ms\"\n\
    [[backends]]\ncount = 30\ncapacity = 4\nroom = 0.6\nspeed = 0.6\n\
    [[backends]]\ncount = 30\ncapacity = 4\nroom = 1.4\n";

/// Comparing a few backends is as good as comparing all: the tail latency is at most a tenth
/// higher.
#[test]
#[ignore = "takes a while"]
fn a_large_group_needs_no_whole_search_for_its_least_loaded() {
    let scenario = load(HALF_SLOW);
    let p99 = |entrant: &Entrant| run(&scenario, entrant, 1).quantile(0.99);
    let whole = p99(&rival(&scenario, "haproxy_leastconn"));
    let some = p99(&weir(&scenario, "least_connections"));
    assert!(some <= 1.1 * whole, "{some} {whole}");
}

/// Response times alone show the model which backends are slow.
#[test]
#[ignore = "takes a while"]
fn learned_weights_shorten_the_tail_of_least_connections() {
    let scenario = load(HALF_SLOW);
    let p99 = |model: &str| run(&scenario, &rival(&scenario, model), 1).quantile(0.99);
    let (learned, equal) = (p99("bandit"), p99("haproxy_leastconn"));
    assert!(learned < 0.95 * equal, "{learned} {equal}");
}

/// Each of many nodes has almost no requests in flight, so its own loads say nothing about a
/// backend; latencies still do.
#[test]
#[ignore = "takes a while"]
fn separate_nodes_each_find_the_slow_backend() {
    let scenario = load(
        "warmup = \"15s\"\nduration = \"10s\"\n[nodes]\ncount = 24\n[traffic]\nload = 0.75\n\
         [work]\nmean = \"80ms\"\n\
         [[backends]]\ncount = 15\ncapacity = 4\nroom = 0.6\nspeed = 0.6\n\
         [[backends]]\ncount = 15\ncapacity = 4\nroom = 1.4\n",
    );
    let p99 = |entrant: &Entrant| run(&scenario, entrant, 1).quantile(0.99);
    let adaptive = p99(&weir(&scenario, "adaptive"));
    for other in ["peak_ewma", "least_connections"] {
        let other = p99(&weir(&scenario, other));
        assert!(adaptive < 0.9 * other, "{adaptive} {other}");
    }
}

/// If all nodes follow the same outdated loads, they overload the same backend; two random choices
/// avoid that.
#[test]
#[ignore = "takes a while"]
fn a19_the_least_of_a_stale_board_is_worse_than_two_choices_of_it() {
    let stale = |model: &str| {
        let mut scenario = queues(100, 0.9, 150);
        scenario.nodes.view = scenario::LoadView::Snapshot { period: 5.0 };
        let entrant = match model {
            "haproxy_leastconn" => rival(&scenario, model),
            _ => weir(&scenario, model),
        };
        run(&scenario, &entrant, 1).mean()
    };
    let (least, two) = (stale("haproxy_leastconn"), stale("least_request"));
    assert!(least > 1.5 * two, "{least} {two}");
}

/// One backend fails so fast that it always seems idle. The others have four cores each and share
/// about 56 requests in flight, so none of them is idle. With one core each, a third of them would
/// be idle and get picks too, and the failing one would get only 2.6 times its share. It fails from
/// the start, because earlier requests would succeed and interrupt its run of failures.
const SINKHOLE: &str = "warmup = \"0s\"\nduration = \"20s\"\n\
    [traffic]\nload = 0.7\n[work]\nmean = \"500ms\"\n\
    [[backends]]\ncount = 20\ncapacity = 4\n\
    [[failure]]\nkind = \"errors\"\nat = \"0s\"\nstatus = 500\nafter = \"1ms\"\nbackend = 3\n";

/// One of twenty backends fails within a millisecond and so attracts all policies that prefer low
/// load; ejection ends that as soon as other backends have responded successfully.
#[test]
fn a26_a_sinkhole_is_closed_after_a_few_failures() {
    let scenario = load(SINKHOLE);
    let mut unguarded = rival(&scenario, "haproxy_leastconn");
    let off = "outlier = { consecutive_5xx = 0 }";
    unguarded.group = off.parse().unwrap();
    let bad = run(&scenario, &unguarded, 1);
    let share = |outcome: &RunResult| outcome.shares().nth(3).unwrap_or_default();
    assert!(share(&bad) > 4.0, "{}", share(&bad));
    for policy in ["least_connections", "least_request", "peak_ewma"] {
        let good = run(&scenario, &weir(&scenario, policy), 1);
        assert!(share(&good) < 0.2, "{policy}: {}", share(&good));
        let errors = good.failed[Failed::Error as usize];
        assert!((5..=20).contains(&errors), "{policy}: {errors}");
        assert!(
            errors * 100 < bad.failed[Failed::Error as usize] * 15,
            "{policy}"
        );
    }
}

/// If all backends fail, retries stay within a fifth of the requests plus the minimum of the retry
/// budget.
#[test]
fn a34_retries_keep_to_their_budget_in_an_outage() {
    let scenario = load(
        "warmup = \"1s\"\nduration = \"20s\"\n[traffic]\nrate = 200\n[work]\nmean = \"5ms\"\n\
         [[backends]]\ncount = 4\n[[failure]]\nkind = \"errors\"\nat = \"0s\"\nshare = 1.0\n\
         [group]\nretries = 3\n[group.retry]\non = [\"5xx\"]\n",
    );
    let outcome = run(&scenario, &weir(&scenario, "round_robin"), 1);
    let most = outcome.requests as f64 * 1.2 + 10.0 * 20.0 + 100.0;
    assert!(outcome.responded == 0 && outcome.retries > 100);
    assert!((outcome.attempts as f64) <= most, "{}", outcome.attempts);
}

/// A recovered backend regains its share gradually.
#[test]
fn returning_backend_starts_slowly() {
    let text = |slow_start: &str| {
        format!(
            "warmup = \"12s\"\nduration = \"6s\"\n[traffic]\nrate = 300\n\
             [work]\nmean = \"5ms\"\n[[backends]]\ncount = 5\n\
             [[failure]]\nkind = \"crash\"\nat = \"1s\"\nlasts = \"6s\"\nbackend = 2\n\
             [group.check]\nkind = \"tcp\"\ninterval = \"500ms\"\ninterval_down_max = \"500ms\"\n\
             slow_start = \"{slow_start}\"\n"
        )
    };
    let share = |slow_start: &str, policy: &str| {
        let scenario = load(&text(slow_start));
        let outcome = run(&scenario, &weir(&scenario, policy), 1);
        assert!(outcome.availability() > 0.9999);
        outcome.shares().nth(2).unwrap_or_default()
    };
    for policy in ["round_robin", "random"] {
        let (slowly, at_once) = (share("30s", policy), share("0s", policy));
        assert!((0.1..0.5).contains(&slowly), "{policy}: {slowly}");
        assert!((0.85..1.15).contains(&at_once), "{policy}: {at_once}");
    }
}

/// Without health checks, a probe ends an ejection, whatever chooses the backends.
#[test]
fn an_ejection_ends() {
    let scenario = load(
        "warmup = \"8s\"\nduration = \"6s\"\n[traffic]\nrate = 300\n\
         [work]\nmean = \"5ms\"\n[[backends]]\ncount = 5\n\
         [[failure]]\nkind = \"errors\"\nat = \"1s\"\nlasts = \"2s\"\nbackend = 2\n",
    );
    for entrant in [
        weir(&scenario, "round_robin"),
        rival(&scenario, "haproxy_leastconn"),
    ] {
        let outcome = run(&scenario, &entrant, 1);
        let share = outcome.shares().nth(2).unwrap_or_default();
        assert!((0.85..1.15).contains(&share), "{share}");
    }
}

/// With the configured weights, which ignore capacity, half of the backends would be overloaded.
#[test]
#[ignore = "takes a while"]
fn weights_that_move_keep_slow_backends_from_being_overloaded() {
    let mut scenario = load(HALF_SLOW);
    scenario.warmup = 40.0;
    let fixed = weir(&scenario, "round_robin");
    let mut moving = fixed.clone();
    let each = toml::Value::from("1s");
    moving.group.insert("dynamic_weights".to_owned(), each);
    let run = |entrant: &Entrant| run(&scenario, entrant, 1);
    let (fixed, moving) = (run(&fixed), run(&moving));
    assert_eq!(moving.responded, moving.requests);
    let (still, moved) = (fixed.quantile(0.99), moving.quantile(0.99));
    assert!(moved < 0.5 * still, "{moved} {still}");
}

/// With retries left, clients do not notice a crash.
#[test]
fn a_crash_is_not_seen_by_clients() {
    let scenario = load(
        "warmup = \"1s\"\nduration = \"10s\"\n[nodes]\ncount = 2\n[traffic]\nload = 0.5\n\
         [work]\nmean = \"20ms\"\n[[backends]]\ncount = 20\n\
         [[failure]]\nkind = \"crash\"\nat = \"3s\"\nlasts = \"4s\"\ncount = 2\n",
    );
    let outcome = run(&scenario, &weir(&scenario, "least_request"), 2);
    assert_eq!(outcome.responded, outcome.requests);
    assert!(outcome.retries > 0);
}

#[test]
fn an_entrant_can_know_the_capacity_of_backends() {
    let scenario = load(
        "[traffic]\nload = 0.5\n[[backends]]\ncapacity = 4\nroom = 0.5\n\
         [[backends]]\ncapacity = 4\nweight = 7\n\
         [[entrant]]\npolicy = \"round_robin\"\n\
         [[entrant]]\npolicy = \"round_robin\"\nweights = \"capacity\"\n",
    );
    let weights = |entrant: &Entrant| {
        let config = scenario.config_for(entrant).unwrap();
        let backends = config.groups[0].backends.iter();
        backends.map(|backend| backend.weight).collect::<Vec<_>>()
    };
    assert_eq!(weights(&scenario.entrants[0]), [1, 7]);
    assert_eq!(weights(&scenario.entrants[1]), [50, 100]);
}

#[test]
fn scenario_errors_are_reported_with_their_line() {
    let wrong = "[traffic]\nload = 0.9\nlaod = 1\n[[backends]]\ncount = 0\n\
        [[entrant]]\nname = \"x\"\n[work]\nmean = \"10\"\n";
    let errors = scenario::load(wrong, "x.toml").unwrap_err().to_string();
    for expected in [
        "x.toml:3:1: traffic.laod: unknown key; fix: write load",
        "x.toml:5:9: backends[#1].count: 0 is out of bounds",
        "entrant[x]: either a policy or a model is needed",
        "\"10\" is not a duration",
    ] {
        assert!(errors.contains(expected), "{expected} in:\n{errors}");
    }
    let group = "[traffic]\nrate = 1\n[[backends]]\n[group]\nretires = 1\n\
        [[entrant]]\npolicy = \"round_robin\"\n";
    let errors = scenario::load(group, "x.toml").unwrap_err().to_string();
    assert!(errors.contains("retires: unknown key"), "{errors}");
}
