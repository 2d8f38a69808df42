//! The table of the scoreboard.

use std::fmt::Write as _;

use super::SiteComparison;
use crate::scenario::Scenario;

/// Runs that lose more than this many points are counted and listed.
const LOSS_MIN: f64 = 5.0;

/// The same for the time after the incident.
const LOSS_AFTER_MIN: f64 = 2.0;

const LISTED_MAX: usize = 10;

/// Returns a row for each incident, and the worst losses, including those that were `searched`.
/// The `runs` of an incident are adjacent.
pub(crate) fn table(
    scenario: &Scenario,
    runs: &[SiteComparison],
    searched: &[SiteComparison],
) -> String {
    let mut text = format!(
        "{}: {}\n{} sites from seed {}; percent of the honest requests that were served with {:?} \
         and {:?}\n\n{:<14} {:>6} {:>8} {:>6} {:>8} {:>7} {:>6} {:>13} {:>6}\n",
        scenario.name,
        scenario.about,
        scenario.seeds,
        scenario.seed,
        scenario.entrants[0].name,
        scenario.entrants[1].name,
        "incident",
        "with",
        "without",
        "gain",
        "limited",
        "lose>5",
        "worst",
        "behind after",
        "stuck",
    );
    for same in runs.chunk_by(|one, next| one.site.incident == next.site.incident) {
        text += &row(same[0].site.incident.into(), same);
    }
    text += &row("all", runs);
    let mut losses: Vec<&SiteComparison> = runs
        .iter()
        .chain(searched.iter().filter(|run| run.is_varied))
        .filter(|run| run.gain() < -LOSS_MIN)
        .collect();
    losses.sort_by(|one, other| one.gain().total_cmp(&other.gain()));
    if !losses.is_empty() {
        text += "\nworst losses:\n";
    }
    for run in losses.iter().take(LISTED_MAX) {
        let origin = if run.is_varied { ", varied" } else { "" };
        let _ = writeln!(
            text,
            "{:6.1}  seed {}{origin}: {}",
            run.gain(),
            run.seed,
            run.site
        );
    }
    text
}

fn row(name: &str, runs: &[SiteComparison]) -> String {
    let mean =
        |value: fn(&SiteComparison) -> f64| runs.iter().map(value).sum::<f64>() / runs.len() as f64;
    let count =
        |applies: fn(&SiteComparison) -> bool| runs.iter().filter(|run| applies(run)).count();
    format!(
        "{name:<14} {:>6.1} {:>8.1} {:>+6.1} {:>8} {:>7} {:>6.1} {:>13} {:>6}\n",
        mean(|run| run.with.served),
        mean(|run| run.without.served),
        mean(SiteComparison::gain),
        count(|run| run.with.limited_until.is_some()),
        count(|run| run.gain() < -LOSS_MIN),
        runs.iter().map(SiteComparison::gain).fold(0.0, f64::min),
        count(|run| run.gain_after() < -LOSS_AFTER_MIN),
        count(SiteComparison::is_stuck),
    )
}
