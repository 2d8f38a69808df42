//! Reads a scenario file and reports every error with its line, key and fix, as for a
//! configuration.

use strum::{EnumString, VariantNames};
use weir_config::{ConfigErrors, Source};

use super::kinds::FleetSize;
use super::section::Section;
use super::{LoadView, Nodes, Scenario, Settings};
use super::{conversations, fleet, policies, scoreboard, traffic};
use crate::rng::Work;

/// Reads a scenario. `file_name` is only used in error messages.
///
/// # Errors
/// Returns all errors in the file.
pub fn load(text: &str, file_name: &str) -> Result<Scenario, ConfigErrors> {
    let source = Source::new(file_name, text);
    let (root, mut problems) = source.parse()?;
    let plain: toml::Table = text.parse().unwrap_or_default();
    let scenario = Section::read(&root, &mut problems, |section| read(section, &plain));
    problems.finish(&root)?;
    for entrant in &scenario.entrants {
        scenario.config_for(entrant)?;
    }
    Ok(scenario)
}

fn read(section: &mut Section<'_, '_>, plain: &toml::Table) -> Scenario {
    let work = section
        .section("work", read_work)
        .unwrap_or(Work::Exponential { mean: 0.01 });
    let scoreboard = section.section("scoreboard", scoreboard::read);
    let backends = match scoreboard {
        // It stands in for the generated ones while the keys of the group are checked.
        Some(_) => vec![fleet::BackendBatch::default()],
        None => section.sections("backends", fleet::read_backends),
    };
    if backends.is_empty() {
        let fix = "add a [[backends]] section";
        section.error("no backends are defined", fix);
    }
    let default_nodes = Nodes {
        count: 1,
        workers: 1,
        view: LoadView::Node,
        mesh: None,
        gossip: None,
        delay: 0.0,
        reconnect: 0.0,
        zones: 1,
        skew: 0.0,
    };
    let nodes = section
        .section("nodes", |section| read_nodes(section, default_nodes))
        .unwrap_or(default_nodes);
    let mut scenario = Scenario {
        name: section.string("name", "contended").unwrap_or_default(),
        about: section.string("about", "contended").unwrap_or_default(),
        seed: section.count("seed", 0..=i64::MAX).unwrap_or(1) as u64,
        seeds: section.count("seeds", 1..=1000).unwrap_or(3) as u64,
        warmup: section.time("warmup").unwrap_or(15.0),
        duration: section.time("duration").unwrap_or(30.0),
        nodes,
        traffic: traffic::Traffic::default(),
        conversations: conversations::read(section),
        scoreboard,
        backends,
        failures: Vec::new(),
        settings: Settings::default(),
        entrants: Vec::new(),
    };
    complete(section, &mut scenario, work, plain);
    scenario
}

/// Reads the parts that depend on the fleet: traffic, failures, and the compared policies.
fn complete(
    section: &mut Section<'_, '_>,
    scenario: &mut Scenario,
    work: Work,
    plain: &toml::Table,
) {
    let size = FleetSize {
        backends: scenario.backend_count(),
        cores: scenario.capacity(),
    };
    match section.section("traffic", |section| traffic::read(section, work, size)) {
        Some(traffic) => scenario.traffic = traffic,
        None if scenario.conversations.is_some() || scenario.scoreboard.is_some() => {}
        None => section.error("no traffic", "write a section [traffic]"),
    }
    scenario.failures = section.sections("failure", |section| {
        fleet::read_failure(section, size.backends)
    });
    let _ = section.value("group");
    let group = plain.get("group").and_then(toml::Value::as_table);
    scenario.settings = Settings(group.cloned().unwrap_or_default());
    let written = plain.get("entrant").and_then(toml::Value::as_array);
    let mut tables = written
        .into_iter()
        .flatten()
        .filter_map(toml::Value::as_table);
    let entrants = section.sections("entrant", |section| {
        policies::read_entrant(section, tables.next(), scenario.nodes)
    });
    scenario.entrants = entrants.into_iter().flatten().collect();
}

/// Reads the keys of `[nodes]`; missing ones are taken from `nodes`.
pub(super) fn read_nodes(section: &mut Section<'_, '_>, nodes: Nodes) -> Nodes {
    #[derive(Clone, Copy, EnumString, VariantNames)]
    #[strum(serialize_all = "lowercase")]
    enum Word {
        Node,
        Worker,
        Cluster,
        Snapshot,
    }
    let period = section.time("period").filter(|period| *period > 0.0);
    let view = match section.word("view") {
        Some(Word::Cluster) => LoadView::Cluster,
        Some(Word::Worker) => LoadView::Worker,
        Some(Word::Node) => LoadView::Node,
        Some(Word::Snapshot) => LoadView::Snapshot {
            period: period.unwrap_or(0.1),
        },
        None => nodes.view,
    };
    Nodes {
        count: section.count("count", 1..=256).unwrap_or(nodes.count),
        workers: section.count("workers", 1..=256).unwrap_or(nodes.workers),
        view,
        mesh: section
            .time("mesh")
            .or(nodes.mesh)
            .filter(|period| *period > 0.0),
        gossip: section
            .time("gossip")
            .or(nodes.gossip)
            .filter(|period| *period > 0.0),
        delay: section.time("delay").unwrap_or(nodes.delay),
        reconnect: section.time("reconnect").unwrap_or(nodes.reconnect),
        zones: section.count("zones", 1..=16).unwrap_or(nodes.zones),
        skew: section.number("skew", 0.0..=1.0).unwrap_or(nodes.skew),
    }
}

pub(super) fn read_work(section: &mut Section<'_, '_>) -> Work {
    #[derive(Clone, Copy, EnumString, VariantNames)]
    #[strum(serialize_all = "lowercase")]
    enum Word {
        Constant,
        Exponential,
        LogNormal,
        Normal,
        Pareto,
    }
    let kind = section.word("distribution").unwrap_or(Word::Exponential);
    let mean = section.time("mean").unwrap_or(0.01).max(1e-6);
    match kind {
        Word::Constant => Work::Constant { mean },
        Word::Exponential => Work::Exponential { mean },
        Word::LogNormal => Work::LogNormal {
            mean,
            sigma: section.number("sigma", 0.0..=5.0).unwrap_or(1.0),
        },
        Word::Normal => Work::Normal {
            mean,
            sd: section.time("sd").unwrap_or(mean),
            min: section.time("min").unwrap_or(0.0005),
        },
        Word::Pareto => Work::Pareto {
            mean,
            shape: section.number("shape", 1.001..=100.0).unwrap_or(1.5),
        },
    }
}
