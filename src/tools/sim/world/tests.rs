//! The status on the sites of the scoreboard: it agrees with the clients, and is quiet without an
//! incident. After tuning a rule, run `WEIR_SEEDS` seeds from a fresh `WEIR_SEED`.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

use strum::VariantArray;
use weir_base::id::WorkerId;
use weir_base::limits::HANGING_AFTER;
use weir_telemetry::outcome::OutcomeKind;
use weir_telemetry::quantiles::quantiles;
use weir_telemetry::stats::{ListenerStats, PerWorker};
use weir_telemetry::traffic::{ClientBucket, Incident, Reading, ReadingHistory};

use super::*;
use crate::outcome::Failed;
use crate::scenario::{self, SiteIncident};
use crate::scoreboard::site::{END, GeneratedSite, LENGTH, ONSET, SiteDraws};

/// The counters of a listener, and their history.
struct StatusWatch {
    stats: PerWorker<ListenerStats>,
    history: ReadingHistory,
    /// The first warning after the warm-up.
    warning: Option<String>,
}

#[test]
#[ignore = "takes a while"]
fn reported_availability_is_within_five_points_in_95_percent_of_the_incidents() {
    let mut misses = Vec::new();
    let incidents = &SiteIncident::VARIANTS[1..];
    for (seed, &incident) in seeds(60).zip(incidents.iter().cycle()) {
        let site = GeneratedSite::new(&SiteDraws::new(seed), incident);
        let (mut requests, _) = run(&site, seed, ONSET + LENGTH);
        requests.retain(|request| request.arrived >= ONSET);
        let errors = requests.iter().filter_map(|request| {
            let is_reported_served = !outcome(request).is_unserved();
            Some(f64::from(is_reported_served) - f64::from(site.is_served(request)?))
        });
        let points = 100.0 * errors.clone().sum::<f64>() / errors.count() as f64;
        if points.abs() > 5.0 {
            misses.push(format!("{points:+.1} points, seed {seed}: {site}"));
        }
    }
    let runs = seeds(60).count();
    println!("{}\n{} of {runs} runs", misses.join("\n"), misses.len());
    assert!(20 * misses.len() <= runs);
}

#[test]
#[ignore = "takes a while"]
fn at_most_one_site_in_200_gets_a_warning_without_an_incident() {
    let mut warnings = Vec::new();
    for seed in seeds(200) {
        let site = GeneratedSite::new(&SiteDraws::new(seed), SiteIncident::None);
        if let (_, Some(warning)) = run(&site, seed, END) {
            warnings.push(format!("{warning}, seed {seed}: {site}"));
        }
    }
    let sites = seeds(200).count();
    println!(
        "{}\n{} of {sites} sites",
        warnings.join("\n"),
        warnings.len()
    );
    assert!(200 * warnings.len() <= sites);
}

fn seeds(count: u64) -> Range<u64> {
    let number =
        |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("WEIR_SEED", 1);
    first..first + number("WEIR_SEEDS", count)
}

/// Runs a site with the defaults. Returns the requests that arrive until `end`, and any warning.
fn run(site: &GeneratedSite, seed: u64, end: f64) -> (Vec<FinishedRequest>, Option<String>) {
    let text = include_str!("../../../../benches/scenarios/scoreboard/defaults.toml");
    let scenario = Scenario {
        warmup: 0.0,
        duration: end,
        ..site.scenario(&scenario::load(text, "defaults.toml").unwrap())
    };
    let entrant = &scenario.entrants[0];
    let settings = RunSettings {
        scenario: &scenario,
        entrant,
        config: &scenario.config_for(entrant).unwrap(),
        seed,
        replayed: None,
    };
    let stats = PerWorker::<ListenerStats>::new(1);
    let mut status = StatusWatch {
        stats: stats.clone(),
        history: ReadingHistory::new(Reading::default()),
        warning: None,
    };
    let requests = RefCell::new(Vec::new());
    let mut count = |request: &FinishedRequest| {
        let counts = &stats.for_worker(WorkerId(0)).outcomes;
        counts.inc(outcome(request), ClientBucket::default());
        requests.borrow_mut().push(*request);
    };
    let mut world = World::new(&settings, Some(&mut count));
    world.begin();
    let mut next_look = 1.0;
    while world.step() {
        if world.now >= next_look && world.now < end {
            status.look(&world);
            next_look += 1.0;
        }
    }
    (requests.take(), status.warning)
}

fn outcome(request: &FinishedRequest) -> OutcomeKind {
    match request.failed {
        None => OutcomeKind::Served,
        Some(Failed::ClientLeft) if request.is_abandoned => OutcomeKind::Abandoned,
        Some(Failed::ClientLeft) => OutcomeKind::Cancelled,
        Some(_) => OutcomeKind::Failed,
    }
}

impl StatusWatch {
    /// Counts the hanging requests as a worker does, and asks each source of warnings.
    fn look(&mut self, world: &World<'_>) {
        let balancer = &world.balancers[0];
        let group = balancer.group();
        let mut warnings = Vec::new();
        let mut hanging = 0;
        for (id, request) in (0..).zip(&world.requests) {
            if request.open
                && !request.has_head
                && let Some(wait) = world.client_wait(id)
                && Duration::from_micros(wait.micros) >= HANGING_AFTER
                && wait.is_unserved(group, world.micros())
            {
                hanging += 1;
                let Some(index) = request.backend else {
                    continue;
                };
                let workers = group.backends()[index.index()].stats.iter();
                let p99 = quantiles(workers.map(|worker| &worker.latency)).p99;
                if wait.is_backend_overdue && wait.micros > p99 * 11 / 10 {
                    warnings.push("a backend hangs");
                }
            }
        }
        let counts = &self.stats.for_worker(WorkerId(0)).outcomes;
        counts.hanging(ClientBucket::default()).set(hanging);
        let reading = Reading::from_listener(&self.stats, world.moment());
        if Incident::find(|window| self.history.rates(&reading, window)).is_some() {
            warnings.push("requests are not served");
        }
        self.history.push(reading);
        if balancer.tracker.table.impaired.iter().next().is_some() {
            warnings.push("a backend is impaired");
        }
        if group.auto_limit().status(world.micros()).is_some() {
            warnings.push("the group is falling behind");
        }
        if let Some(warning) = warnings.last()
            && world.now >= ONSET
        {
            let text = format!("{warning} at {:.0} s", world.now);
            self.warning.get_or_insert(text);
        }
    }
}
