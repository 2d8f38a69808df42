//! Differential test of `weir import` against the real nginx and HAProxy.
//!
//! A generator draws a small configuration and 50 requests from a seed. The original proxy serves
//! the requests, then weir serves them on the same address with the imported configuration. The
//! test compares the status, `Location`, and what the backends received. Every difference needs an
//! [`Excuse`]: a note in the import report that describes this kind of difference.
//! [`failures`] does the same for backends that fail.
//!
//! | variable | meaning |
//! |---|---|
//! | `WEIR_SEED` | the first seed; without `WEIR_SEEDS`, the only one |
//! | `WEIR_SEEDS` | the number of configurations |
//! | `WEIR_BINARY`, `NGINX_BINARY`, `HAPROXY_BINARY` | the binaries to run |
//! | `NGINX_STREAM_MODULE` | the file of that module, if not Debian's |

#![allow(
    clippy::unwrap_used,
    reason = "a test fails by panicking, helpers of tests included"
)]
#![allow(
    unreachable_pub,
    reason = "everything in a test binary is unreachable from outside"
)]
#![allow(clippy::print_stdout, reason = "long runs print their findings")]

mod backends;
mod difference;
mod failures;
mod haproxy;
mod imported;
mod nginx;
#[allow(dead_code, reason = "the whole-proxy tests use more of it")]
#[path = "../e2e/support/port.rs"]
mod port;
mod process;
mod request;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use weir_fixtures::simulated::SeededRng;

use backends::StubBackends;
use difference::{Difference, DifferenceKind, Excuse, Observation};
use imported::ImportResult;
use port::Port;
use process::Running;
use request::TestRequest;

pub const REQUESTS: usize = 50;

/// Ends a line of a generated configuration that weir cannot translate. For odd seeds, the original
/// runs without these lines and weir without their placeholders, and the two must still agree.
pub const UNTRANSLATABLE: &str = "# untranslatable";

/// The proxy that is imported from.
pub struct Original {
    /// The name of its configuration file.
    pub file_name: &'static str,
    pub generate: fn(&mut SeededRng, &Stage<'_>) -> Scenario,
    /// Returns the command that runs it as one foreground process with this configuration file.
    pub command: fn(&Path) -> Command,
    pub excuses: &'static [Excuse],
}

/// What a generated configuration may refer to.
pub struct Stage<'a> {
    pub listen: SocketAddr,
    pub backends: &'a StubBackends,
    /// An empty directory, in which the generator may create files.
    pub directory: &'a Path,
}

pub struct Scenario {
    pub config: String,
    pub requests: Vec<TestRequest>,
}

/// Counts of a whole run.
#[derive(Default)]
struct Tally {
    requests: usize,
    forwarded: usize,
    same: usize,
    /// The numbers of differences, by the note that excuses them and their kind.
    excused: BTreeMap<&'static str, BTreeMap<DifferenceKind, usize>>,
    /// For each kind of difference, the seeds in which one has an excuse.
    reported: BTreeMap<DifferenceKind, BTreeSet<u64>>,
    /// For each kind of difference, the seeds in which one has none.
    unreported: BTreeMap<DifferenceKind, BTreeSet<u64>>,
}

impl Tally {
    fn failed_seeds(&self) -> BTreeSet<u64> {
        self.unreported.values().flatten().copied().collect()
    }

    fn print(&self, count: u64) {
        println!(
            "{count} configurations, {} requests, {} forwarded by the original, {} the same",
            self.requests, self.forwarded, self.same
        );
        for (note, kinds) in &self.excused {
            let sum: usize = kinds.values().sum();
            println!("{sum:>8} reported: {note} {kinds:?}");
        }
        println!("{:<42}reported  unreported", "seeds with this difference");
        for kind in DifferenceKind::ALL {
            let reported = self.reported.get(&kind).map_or(0, BTreeSet::len);
            let seeds = Vec::from_iter(self.unreported.get(&kind).into_iter().flatten());
            let description = kind.description();
            println!(
                "{description:<42}{reported:>8}{:>12} {seeds:?}",
                seeds.len()
            );
        }
    }
}

/// Runs `default_count` seeds, or those that the environment specifies.
pub fn compare_with(original: &Original, default_count: u64) {
    let seeds = seeds(default_count);
    let count = seeds.end - seeds.start;
    let backends = StubBackends::start();
    let mut tally = Tally::default();
    for seed in seeds {
        run_seed(original, seed, &backends, &mut tally);
    }
    tally.print(count);
    let failed = tally.failed_seeds();
    assert!(
        failed.is_empty(),
        "unreported differences; repeat one with WEIR_SEED: {failed:?}"
    );
    assert!(
        count < 5 || tally.same * 2 > tally.requests && tally.forwarded * 5 > tally.requests,
        "too few requests were compared"
    );
}

fn run_seed(original: &Original, seed: u64, backends: &StubBackends, tally: &mut Tally) {
    let directory = tempfile::tempdir().unwrap();
    let port = Port::fresh();
    let stage = Stage {
        listen: port.address(),
        backends,
        directory: directory.path(),
    };
    let scenario = (original.generate)(&mut SeededRng::new(seed), &stage);
    let file = stage.directory.join(original.file_name);
    fs::write(&file, &scenario.config).unwrap();
    let context = format!("seed {seed}\n{}", scenario.config);
    let mut imported = ImportResult::of(&file, &context);

    let mut deleted = Vec::new();
    let mut remaining = String::new();
    for (number, line) in (1..).zip(scenario.config.lines()) {
        if seed % 2 == 1 && line.ends_with(UNTRANSLATABLE) {
            deleted.push(number);
        } else {
            remaining += line;
        }
        remaining.push('\n');
    }
    let observe_original = |config: &str| {
        fs::write(&file, config).unwrap();
        let command = (original.command)(&file);
        observe(command, &scenario, TestRequest::readings, &stage, &context)
    };
    let mut before = observe_original(&remaining);
    if imported.reports(haproxy::TESTS_ORIGINAL_REQUEST) {
        let further = observe_original(&haproxy::without_rewrites(&remaining));
        for (readings, further) in before.iter_mut().zip(further) {
            readings.extend(further);
        }
    }
    let _behind = imported.start_nginx(&stage, &context);
    let after = observe(
        imported.command(&deleted),
        &scenario,
        |request| vec![request.clone()],
        &stage,
        &context,
    );

    // The first unreported difference of each kind.
    let mut findings = Vec::new();
    for ((request, old), new) in scenario.requests.iter().zip(&before).zip(&after) {
        let differences = Difference::between(request, old, &new[0]);
        tally.requests += 1;
        tally.forwarded += usize::from(old[0].forwarded().is_some());
        tally.same += usize::from(differences.is_empty());
        for difference in differences {
            let kind = difference.aspect.kind();
            if let Some(note) = difference.excuse(original.excuses, &imported) {
                let kinds = tally.excused.entry(note).or_default();
                *kinds.entry(kind).or_default() += 1;
                tally.reported.entry(kind).or_default().insert(seed);
            } else if tally.unreported.entry(kind).or_default().insert(seed) {
                findings.push(difference.to_string());
            }
        }
    }
    // The details of many seeds would bury each other.
    if !findings.is_empty() && tally.failed_seeds().len() <= 10 {
        println!("==== {context}\nlines deleted: {deleted:?}\n{imported}");
    }
    for finding in findings {
        println!("seed {seed}: {finding}");
    }
}

/// Starts a proxy, and returns what happens to each reading of each request.
fn observe(
    command: Command,
    scenario: &Scenario,
    readings: fn(&TestRequest) -> Vec<TestRequest>,
    stage: &Stage<'_>,
    context: &str,
) -> Vec<Vec<Observation>> {
    let _proxy = Running::start(command, stage.listen, stage.directory, context);
    let send = |request: &TestRequest| Observation {
        response: request.send(stage.listen),
        received: stage.backends.take_received(),
    };
    scenario
        .requests
        .iter()
        .map(|request| readings(request).iter().map(send).collect())
        .collect()
}

fn seeds(default_count: u64) -> Range<u64> {
    let first = number_from_env("WEIR_SEED");
    let count = number_from_env("WEIR_SEEDS").unwrap_or(first.map_or(default_count, |_| 1));
    let start = first.unwrap_or(0);
    start..start + count
}

fn number_from_env(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect(name))
}

/// Returns one of `choices` at random.
pub fn pick<T: Copy>(rng: &mut SeededRng, choices: &[T]) -> T {
    choices[usize::try_from(rng.below(choices.len() as u64)).unwrap()]
}
