//! `weir sim`: reads scenarios, runs the simulator on as many threads as there are CPUs, and prints
//! the results.
//!
//! Runs share nothing, so the order in which threads execute them does not affect any result.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use parking_lot::Mutex;

use crate::replay::{self, Replay};
use crate::scenario::{self, Conversations, KeyScenario, Scenario, Scoreboard};
use crate::scoreboard::{self, SiteComparison};
use crate::summary::{self, Row};
use crate::{Entrant, RunResult, RunSettings, conversations, plot, rebalancing};
use weir_cli::{Exit, Sim, output, stderr};
use weir_config::{Config, ConfigErrors};

/// Runs the simulations requested on the command line.
#[must_use]
pub fn run(sim: &Sim) -> Exit {
    match run_all(sim) {
        Ok(()) => Exit::Ok,
        Err((exit, problem)) => {
            stderr::print_line(problem);
            exit
        }
    }
}

type SimulationFailure = (Exit, String);

fn run_all(sim: &Sim) -> Result<(), SimulationFailure> {
    let mut csv = match &sim.csv {
        Some(path) => {
            let mut file = File::create(path)
                .map(BufWriter::new)
                .map_err(|error| cannot("write", path, &error))?;
            file.write_all(summary::CSV_HEAD.as_bytes())
                .map_err(|error| cannot("write", path, &error))?;
            Some(file)
        }
        None => None,
    };
    let mut compared = Vec::new();
    for path in &sim.scenario {
        if let Some(scenario) = key_scenario(path)? {
            rebalance(sim, scenario)?;
            continue;
        }
        let mut scenario = prepared(sim, path)?;
        if let Some(settings) = &scenario.conversations {
            report_conversations(sim, &scenario, settings)?;
            continue;
        }
        if let Some(settings) = &scenario.scoreboard {
            report_scoreboard(sim, &scenario, settings)?;
            continue;
        }
        let replay = replayed(sim, &mut scenario)?;
        let rows = compare(&scenario, replay.as_ref(), sim.jobs, csv.as_mut())?;
        if let Some(replay) = &replay {
            print(replay);
        }
        if sim.markdown {
            compared.push((scenario.name, rows));
        } else {
            report(sim, &scenario, &rows)?;
        }
    }
    if !compared.is_empty() {
        show(&summary::markdown(&compared))?;
    }
    if let (Some(csv), Some(path)) = (&mut csv, &sim.csv) {
        csv.flush().map_err(|error| cannot("write", path, &error))?;
    }
    Ok(())
}

/// Runs a scenario with `[conversations]`, and prints its results.
fn report_conversations(
    sim: &Sim,
    scenario: &Scenario,
    settings: &Conversations,
) -> Result<(), SimulationFailure> {
    if sim.csv.is_some() || sim.svg.is_some() || sim.replay.is_some() {
        let text = "--csv, --svg and --replay are not available with [conversations]";
        return Err((Exit::Usage, format!("{}: {text}", scenario.name)));
    }
    let rows = conversations::compare(scenario, settings)
        .map_err(|errors| (Exit::Config, errors.to_string()))?;
    if sim.jsonl {
        show(&conversations::json_lines(scenario, &rows))
    } else {
        show(&conversations::table(scenario, &rows))
    }
}

/// Runs a scenario with `[scoreboard]`, and prints its results.
fn report_scoreboard(
    sim: &Sim,
    scenario: &Scenario,
    settings: &Scoreboard,
) -> Result<(), SimulationFailure> {
    let has_output = sim.csv.is_some() || sim.svg.is_some() || sim.jsonl || sim.markdown;
    if has_output || sim.replay.is_some() || sim.duration.is_some() {
        let what = "a scenario with [scoreboard] takes only --seed, --seeds, --policy and --jobs";
        return Err((Exit::Usage, what.to_owned()));
    }
    if scenario.entrants.len() != 2 {
        let what = "a scoreboard needs two entrants: with the mechanism, and without it";
        return Err((Exit::Config, format!("{}: {what}", scenario.name)));
    }
    let seeds = (scenario.seed..=u64::MAX).take(scenario.seeds as usize);
    let sites: Vec<_> = settings
        .incidents
        .iter()
        .flat_map(|&incident| seeds.clone().map(move |seed| (incident, seed)))
        .collect();
    let invalid = |errors: ConfigErrors| (Exit::Config, errors.to_string());
    let runs = side_by_side(&sites, sim.jobs, |&(incident, seed)| {
        SiteComparison::run(scenario, incident, seed)
    });
    let runs = runs
        .into_iter()
        .collect::<Result<Vec<_>, _>>()
        .map_err(invalid)?;
    let worst: Vec<&SiteComparison> = runs
        .chunks(scenario.seeds as usize)
        .filter_map(|same| {
            same.iter()
                .min_by(|one, other| one.gain().total_cmp(&other.gain()))
        })
        .collect();
    let searched = side_by_side(&worst, sim.jobs, |run| run.search(scenario, settings));
    let searched = searched
        .into_iter()
        .collect::<Result<Vec<_>, _>>()
        .map_err(invalid)?;
    show(&scoreboard::table(scenario, &runs, &searched))
}

fn cannot(what: &str, path: &Path, error: &io::Error) -> SimulationFailure {
    let text = format!("cannot {what} {}: {error}", path.display());
    (Exit::Start, text)
}

/// Loads a scenario with hot shard keys; `None` for any other file.
fn key_scenario(path: &Path) -> Result<Option<KeyScenario>, SimulationFailure> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let loaded = KeyScenario::load(&text, &path.display().to_string());
    loaded.map_err(|errors| (Exit::Config, errors.to_string()))
}

/// Runs a scenario with hot shard keys, and prints the results.
fn rebalance(sim: &Sim, mut scenario: KeyScenario) -> Result<(), SimulationFailure> {
    let is_for_policies = !sim.policy.is_empty() || sim.csv.is_some() || sim.replay.is_some();
    if is_for_policies || sim.jsonl || sim.markdown {
        let what = "a scenario with [rebalancing] takes only --seed, --seeds, --duration and --svg";
        return Err((Exit::Usage, what.to_owned()));
    }
    scenario.duration = sim.duration.unwrap_or(scenario.duration);
    let first = sim.seed.unwrap_or(scenario.seed);
    let seeds = (first..=u64::MAX).take(sim.seeds.unwrap_or(scenario.seeds).max(1) as usize);
    let runs: Vec<_> = seeds
        .map(|seed| rebalancing::run(&scenario, seed))
        .collect();
    show(&rebalancing::table(&scenario, &runs))?;
    if let Some(path) = &sim.svg {
        let text =
            rebalancing::chart(&scenario.name, &runs[0]).map_err(|what| (Exit::Start, what))?;
        fs::write(path, text).map_err(|error| cannot("write", path, &error))?;
    }
    Ok(())
}

/// Loads the scenario of a file and applies the command line options.
fn prepared(sim: &Sim, path: &Path) -> Result<Scenario, SimulationFailure> {
    let text = fs::read_to_string(path).map_err(|error| {
        let text = format!("cannot read {}: {error}", path.display());
        (Exit::Config, text)
    })?;
    let loaded = scenario::load(&text, &path.display().to_string());
    let mut scenario = loaded.map_err(|errors| (Exit::Config, errors.to_string()))?;
    if scenario.name.is_empty() {
        let stem = path.file_stem().unwrap_or_default();
        scenario.name = stem.to_string_lossy().into_owned();
    }
    scenario.seed = sim.seed.unwrap_or(scenario.seed);
    scenario.seeds = sim.seeds.unwrap_or(scenario.seeds).max(1);
    scenario.duration = sim.duration.unwrap_or(scenario.duration);
    if !sim.policy.is_empty() {
        let chosen = sim.policy.iter().map(|name| entrant(&scenario, name));
        scenario.entrants = chosen.collect::<Result<_, _>>()?;
    }
    if scenario.entrants.is_empty() {
        let fix = "add an [[entrant]], or name policies with --policy";
        return Err((
            Exit::Config,
            format!("{}: no policies to compare: {fix}", path.display()),
        ));
    }
    Ok(scenario)
}

/// Returns the entrant of the scenario with this name, or else the policy or model with this name.
fn entrant(scenario: &Scenario, name: &str) -> Result<Entrant, SimulationFailure> {
    let nodes = scenario.nodes;
    let known = scenario.entrants.iter().find(|one| one.name == name);
    let found = known
        .cloned()
        .or_else(|| Entrant::rival(name, nodes))
        .unwrap_or_else(|| Entrant::weir(name, name, nodes));
    match scenario.config_for(&found) {
        Ok(_) => Ok(found),
        Err(errors) => {
            let models: Vec<&str> = Entrant::rivals().collect();
            let models = models.join(", ");
            Err((Exit::Config, format!("{errors}\nmodels: {models}")))
        }
    }
}

/// Reads the log to replay, if there is one, and inserts its backends into the scenario.
fn replayed(sim: &Sim, scenario: &mut Scenario) -> Result<Option<Replay>, SimulationFailure> {
    let Some(path) = &sim.replay else {
        return Ok(None);
    };
    let bytes = fs::read(path).map_err(|error| cannot("read", path, &error))?;
    let replay = replay::read(&bytes, sim.group.as_deref())
        .map_err(|what| (Exit::Config, format!("{}: {what}", path.display())))?;
    scenario.backends.clone_from(&replay.backends);
    scenario.failures.clear();
    scenario.warmup = 0.0;
    // The run ends just after the last replayed request has arrived.
    scenario.duration = replay.replayed.last().map_or(1.0, |last| last.at + 0.001);
    Ok(Some(replay))
}

/// Prints the properties derived from a log.
fn print(replay: &Replay) {
    stderr::print_line(format_args!(
        "group {}: {} requests in the log, {} lines skipped; logged p50 {:.3} ms, p99 {:.3} \
         ms, p99.9 {:.3} ms",
        replay.group,
        replay.replayed.len(),
        replay.skipped,
        logged_millis(replay, 0.5),
        logged_millis(replay, 0.99),
        logged_millis(replay, 0.999)
    ));
    for (id, like) in replay.ids.iter().zip(&replay.backends) {
        let capacity = like.capacity / like.speed;
        let speed = like.speed;
        stderr::print_line(format_args!(
            "  {id}: speed {speed:.2}, {capacity:.1} concurrent requests"
        ));
    }
}

/// Returns a quantile of the durations in a log.
fn logged_millis(replay: &Replay, share: f64) -> f64 {
    let at = (replay.took.len() as f64 * share) as usize;
    replay.took[at.min(replay.took.len() - 1)] * 1000.0
}

/// Runs every entrant with every seed.
fn compare(
    scenario: &Scenario,
    replay: Option<&Replay>,
    jobs: Option<usize>,
    csv: Option<&mut BufWriter<File>>,
) -> Result<Vec<Row>, SimulationFailure> {
    let configs = scenario
        .entrants
        .iter()
        .map(|one| scenario.config_for(one))
        .collect::<Result<Vec<Config>, _>>()
        .map_err(|errors| (Exit::Config, errors.to_string()))?;
    let seeds: Vec<u64> = (0..scenario.seeds).map(|at| scenario.seed + at).collect();
    let mut runs = Vec::new();
    for (entrant, config) in scenario.entrants.iter().zip(&configs) {
        runs.extend(seeds.iter().map(|&seed| RunSettings {
            scenario,
            entrant,
            config,
            seed,
            replayed: replay.map(|replay| &replay.replayed[..]),
        }));
    }
    let mut outcomes = match csv {
        Some(csv) => one_by_one(&runs, csv)?.into_iter(),
        None => side_by_side(&runs, jobs, |run| run.run(None)).into_iter(),
    };
    Ok(scenario
        .entrants
        .iter()
        .map(|entrant| Row {
            name: entrant.name.clone(),
            outcomes: outcomes.by_ref().take(seeds.len()).collect(),
        })
        .collect())
}

/// Executes the runs one after the other, and writes each request to the CSV file.
fn one_by_one(
    runs: &[RunSettings<'_>],
    csv: &mut BufWriter<File>,
) -> Result<Vec<RunResult>, SimulationFailure> {
    let mut outcomes = Vec::with_capacity(runs.len());
    for run in runs {
        let mut written = Ok(());
        outcomes.push(run.run(Some(&mut |seen| {
            let line = summary::csv_line(&run.entrant.name, run.seed, seen);
            if written.is_ok() {
                written = csv.write_all(line.as_bytes());
            }
        })));
        written.map_err(|error| (Exit::Start, format!("cannot write requests: {error}")))?;
    }
    Ok(outcomes)
}

fn side_by_side<T: Sync, R: Send>(
    runs: &[T],
    jobs: Option<usize>,
    execute: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let threads = jobs
        .unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from))
        .clamp(1, runs.len().max(1));
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::with_capacity(runs.len()));
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(run) = runs.get(number) else {
                        return;
                    };
                    let outcome = execute(run);
                    let mut done = done.lock();
                    done.push((number, outcome));
                }
            });
        }
    });
    let mut done = done.into_inner();
    done.sort_by_key(|(number, _)| *number);
    done.into_iter().map(|(_, outcome)| outcome).collect()
}

fn show(text: &str) -> Result<(), SimulationFailure> {
    output::show(text).map_err(|error| (Exit::Start, format!("cannot write: {error}")))
}

fn report(sim: &Sim, scenario: &Scenario, rows: &[Row]) -> Result<(), SimulationFailure> {
    let text = if sim.jsonl {
        summary::json_lines(&scenario.name, rows)
    } else {
        let name = &scenario.name;
        let about = &scenario.about;
        let first = rows.first().and_then(|row| row.outcomes.first());
        let requests = first.map_or(0, |outcome| outcome.requests);
        let used = first.map_or(0.0, RunResult::utilisation_mean) * 100.0;
        format!(
            "{name}: {about}\n{} backends, {} nodes, {} seeds from {}, {requests} requests per \
             seed in {} s, {used:.1} % utilisation\n{}\n",
            scenario.backend_count(),
            scenario.nodes.count,
            scenario.seeds,
            scenario.seed,
            scenario.duration,
            summary::table(rows)
        )
    };
    show(&text)?;
    if let Some(path) = &sim.svg {
        let text = plot::svg(&scenario.name, rows).map_err(|what| (Exit::Start, what))?;
        fs::write(path, text).map_err(|error| cannot("write", path, &error))?;
    }
    Ok(())
}
