//! Reads a scenario file and reports every error with its line, key and fix, as for a
//! configuration.

use weir_config::problem::Reader;
use weir_config::{ConfigErrors, Source};

use super::kinds::FleetSize;
use super::section::Section;
use super::values::{count, number, time, time_if, word};
use super::{LoadView, Nodes, Scenario, Settings, conversations, fleet, policies, traffic};
use crate::rng::Work;

/// Reads a scenario. `file_name` is only used in error messages.
///
/// # Errors
/// Returns all errors in the file.
pub fn load(text: &str, file_name: &str) -> Result<Scenario, ConfigErrors> {
    let source = Source::new(file_name, text);
    let (root, mut problems) = source.parse()?;
    let plain: toml::Table = text.parse().unwrap_or_default();
    let scenario = read(Section::new(&root), &plain, &mut problems);
    problems.finish(&root)?;
    for entrant in &scenario.entrants {
        scenario.config_for(entrant)?;
    }
    Ok(scenario)
}

fn read(mut section: Section<'_>, plain: &toml::Table, problems: &mut Reader<'_>) -> Scenario {
    let work = match section.section("work", problems) {
        Some(section) => read_work(section, problems),
        None => Work::Exponential { mean: 0.01 },
    };
    let backends: Vec<_> = section
        .sections("backends", problems)
        .into_iter()
        .map(|section| fleet::read_backends(section, problems))
        .collect();
    if backends.is_empty() {
        let fix = "add a [[backends]] section";
        problems.error(section.at, "no backends are defined", fix);
    }
    let default_nodes = Nodes {
        count: 1,
        workers: 1,
        view: LoadView::Node,
        mesh: None,
        gossip: None,
        delay: 0.0,
        reconnect: 0.0,
    };
    let nodes = match section.section("nodes", problems) {
        Some(mut section) => {
            let nodes = read_nodes(&mut section, default_nodes, problems);
            section.finish(problems);
            nodes
        }
        None => default_nodes,
    };
    let mut scenario = Scenario {
        name: text(&mut section, "name", problems),
        about: text(&mut section, "about", problems),
        seed: count(&mut section, "seed", 1, 0..=i64::MAX, problems) as u64,
        seeds: count(&mut section, "seeds", 3, 1..=1000, problems) as u64,
        warmup: time(&mut section, "warmup", 15.0, problems),
        duration: time(&mut section, "duration", 30.0, problems),
        nodes,
        traffic: traffic::Traffic::default(),
        conversations: conversations::read(&mut section, problems),
        backends,
        failures: Vec::new(),
        settings: Settings::default(),
        entrants: Vec::new(),
    };
    complete(&mut section, &mut scenario, work, plain, problems);
    section.finish(problems);
    scenario
}

fn text(section: &mut Section<'_>, key: &'static str, problems: &mut Reader<'_>) -> String {
    let written = section.text(key, "\"contended\"", problems);
    written.map_or_else(String::new, |written| written.value)
}

/// Reads the parts that depend on the fleet: traffic, failures, and the compared policies.
fn complete(
    section: &mut Section<'_>,
    scenario: &mut Scenario,
    work: Work,
    plain: &toml::Table,
    problems: &mut Reader<'_>,
) {
    let size = FleetSize {
        backends: scenario.backend_count(),
        cores: scenario.capacity(),
    };
    match section.section("traffic", problems) {
        Some(section) => scenario.traffic = traffic::read(section, work, size, problems),
        None if scenario.conversations.is_some() => {}
        None => problems.error(section.at, "no traffic", "write a section [traffic]"),
    }
    let failures = section.sections("failure", problems).into_iter();
    scenario.failures = failures
        .map(|section| fleet::read_failure(section, size.backends, problems))
        .collect();
    let _ = section.value("group");
    let group = plain.get("group").and_then(toml::Value::as_table);
    scenario.settings = Settings(group.cloned().unwrap_or_default());
    let tables = plain.get("entrant").and_then(toml::Value::as_array);
    let entrants = section.sections("entrant", problems).into_iter();
    let nodes = scenario.nodes;
    scenario.entrants = entrants
        .enumerate()
        .filter_map(|(at, section)| {
            let table = tables.and_then(|tables| tables.get(at)?.as_table());
            policies::read_entrant(section, table, nodes, problems)
        })
        .collect();
}

/// Reads the keys of `[nodes]`; missing ones are taken from `nodes`.
pub(super) fn read_nodes(
    section: &mut Section<'_>,
    nodes: Nodes,
    problems: &mut Reader<'_>,
) -> Nodes {
    #[derive(Clone, Copy)]
    enum Word {
        Cluster,
        Worker,
        Node,
        Snapshot,
    }
    let words = [
        ("node", Word::Node),
        ("worker", Word::Worker),
        ("cluster", Word::Cluster),
        ("snapshot", Word::Snapshot),
    ];
    let period = time_if(section, "period", problems).filter(|period| *period > 0.0);
    let view = match word(section, "view", &words, problems) {
        Some(Word::Cluster) => LoadView::Cluster,
        Some(Word::Worker) => LoadView::Worker,
        Some(Word::Node) => LoadView::Node,
        Some(Word::Snapshot) => LoadView::Snapshot {
            period: period.unwrap_or(0.1),
        },
        None => nodes.view,
    };
    Nodes {
        count: count(section, "count", nodes.count, 1..=256, problems),
        workers: count(section, "workers", nodes.workers, 1..=256, problems),
        view,
        mesh: time_if(section, "mesh", problems)
            .or(nodes.mesh)
            .filter(|period| *period > 0.0),
        gossip: time_if(section, "gossip", problems)
            .or(nodes.gossip)
            .filter(|period| *period > 0.0),
        delay: time(section, "delay", nodes.delay, problems),
        reconnect: time(section, "reconnect", nodes.reconnect, problems),
    }
}

pub(super) fn read_work(mut section: Section<'_>, problems: &mut Reader<'_>) -> Work {
    #[derive(Clone, Copy)]
    enum Word {
        Constant,
        Exponential,
        LogNormal,
        Normal,
        Pareto,
    }
    let words = [
        ("constant", Word::Constant),
        ("exponential", Word::Exponential),
        ("lognormal", Word::LogNormal),
        ("normal", Word::Normal),
        ("pareto", Word::Pareto),
    ];
    let kind = word(&mut section, "distribution", &words, problems).unwrap_or(Word::Exponential);
    let mean = time(&mut section, "mean", 0.01, problems).max(1e-6);
    let work = match kind {
        Word::Constant => Work::Constant { mean },
        Word::Exponential => Work::Exponential { mean },
        Word::LogNormal => Work::LogNormal {
            mean,
            sigma: number(&mut section, "sigma", 1.0, 0.0..=5.0, problems),
        },
        Word::Normal => Work::Normal {
            mean,
            sd: time(&mut section, "sd", mean, problems),
            min: time(&mut section, "min", 0.0005, problems),
        },
        Word::Pareto => Work::Pareto {
            mean,
            shape: number(&mut section, "shape", 1.5, 1.001..=100.0, problems),
        },
    };
    section.finish(problems);
    work
}
