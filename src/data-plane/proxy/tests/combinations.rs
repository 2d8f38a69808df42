//! The table of combinations: features, transports, exchanges and events that meet in one worker.
//!
//! Most serious faults lie where two features meet, so tests of single features miss them. Here
//! each seed takes a row of the [`table`]: some [`features`], a protocol of the backends, an event,
//! and some hostile [`personas`]. In the [`run`] of a row, honest and hostile clients of two
//! tenants use all transports at the same time, and the event happens in the middle of their
//! exchanges. The rows cover every pair of values that can occur together.
//!
//! No row has an expected output. Seven [`properties`] are checked against the bytes that clients
//! and backends have seen, and all violations are reported together.
//!
//! TLS and QUIC draw their own random numbers, so a failure that depends on exact timing may need
//! several runs of its seed.
//!
//! | to add | edit |
//! |---|---|
//! | a configuration key | [`features`], or the list in [`keys`] if it touches no request |
//! | an attack, or an unusual client | [`personas`] |
//! | an event | `Event` in [`table`], and `Run::happen` |

mod backend;
mod certificates;
mod channel;
mod client;
mod connection;
mod feature;
mod features;
mod host_names;
mod keys;
mod leftovers;
mod messages;
mod personas;
mod prediction;
mod properties;
mod run;
mod settings;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;

use weir_fixtures::simulated::for_seeds;

use self::properties::{Property, Violation};
use self::table::{Row, Transport};

/// All occurrences of one kind of violation.
struct Finding {
    seeds: BTreeSet<u64>,
    /// The features and other values that the rows of all these seeds have. They point to the
    /// cause.
    shared: BTreeSet<String>,
    personas: BTreeSet<&'static str>,
    transports: BTreeSet<Transport>,
    example: String,
}

#[derive(Default)]
struct Report(BTreeMap<(Property, String), Finding>);

impl Report {
    fn add(&mut self, seed: u64, row: &Row, violation: Violation) {
        let values: BTreeSet<String> = row.values().map(|value| value.to_string()).collect();
        let key = (violation.property, violation.summary);
        let finding = self.0.entry(key).or_insert_with(|| Finding {
            seeds: BTreeSet::new(),
            shared: values.clone(),
            personas: BTreeSet::new(),
            transports: BTreeSet::new(),
            example: format!("{}\n      in seed {seed}: {values:?}", violation.detail),
        });
        finding.seeds.insert(seed);
        finding.shared.retain(|value| values.contains(value));
        if let Some(role) = violation.role {
            finding.personas.insert(role.persona.name);
            finding.transports.insert(role.transport);
        }
    }

    fn text(&self) -> String {
        let mut text = String::new();
        let mut heading = None;
        for ((property, summary), finding) in &self.0 {
            if heading.replace(property) != Some(property) {
                writeln!(text, "{property:?}").unwrap();
            }
            let seeds: Vec<_> = finding.seeds.iter().take(10).collect();
            writeln!(text, "  {summary}").unwrap();
            writeln!(text, "    {} seeds: {seeds:?}", finding.seeds.len()).unwrap();
            writeln!(text, "    all with: {:?}", finding.shared).unwrap();
            writeln!(text, "    personas: {:?}", finding.personas).unwrap();
            writeln!(text, "    transports: {:?}", finding.transports).unwrap();
            writeln!(text, "    example: {}", finding.example).unwrap();
        }
        text
    }
}

/// Runs the even seeds if `remainder` is 0, and the odd ones if it is 1.
fn run_half(remainder: u64, report: &Mutex<Report>) {
    for_seeds("simulated_combinations", table::rows_count(), |seed| {
        if seed % 2 != remainder {
            return;
        }
        let row = Row::of_seed(seed);
        // The simulated network and the worker have assertions of their own.
        let outcome = catch_unwind(AssertUnwindSafe(|| run::run(seed, &row)));
        for violation in outcome.unwrap_or_else(|panic| vec![Violation::of_panic(&*panic)]) {
            report.lock().unwrap().add(seed, &row, violation);
        }
    });
}

#[test]
fn simulated_combinations_have_all_properties() {
    let report = Mutex::new(Report::default());
    // Two threads, because this is by far the longest test of the crate.
    thread::scope(|scope| {
        scope.spawn(|| run_half(0, &report));
        run_half(1, &report);
    });
    let text = report.lock().unwrap().text();
    assert!(
        text.is_empty(),
        "\n{text}\nThe table has {} rows. To repeat a seed: \
         WEIR_SEED=N cargo test -p weir-proxy simulated_combinations",
        table::rows_count()
    );
}
