//! Formats a change on trial.

use std::time::Duration;

use weir_base::time::date::time_text;
use weir_state::{Trial, TrialComparison, TrialState};

use super::table::{Table, in_one_line};
use crate::format::{micros, span};

/// Formats the state of a trial in one line.
pub(crate) fn headline(trial: &Trial) -> String {
    let until = time_text(Duration::from_millis(trial.until_ms));
    let took = span(trial.until_ms.saturating_sub(trial.since_ms) / 1000);
    match trial.state {
        TrialState::Running => format!(
            "on trial for {} % of the clients, until {until}\n",
            trial.share
        ),
        TrialState::Stopped => "trial stopped on this node; its end is not stored yet\n".to_owned(),
        TrialState::Accepted => format!("trial accepted at {until}, after {took}\n"),
        TrialState::UnsureKept => format!("trial kept without a result at {until}, after {took}\n"),
        _ => format!("trial reverted at {until}, after {took}\n"),
    }
}

/// Formats `/v1/trial`.
pub(super) fn whole(trial: &Trial) -> String {
    let mut out = headline(trial);
    let changes = trial.changes.iter().map(|change| ("change: ", change));
    let reason = trial.reason.iter().map(|reason| ("reason: ", reason));
    let example = trial.example.iter().map(|example| ("example:", example));
    let node = trial.ended_by.iter().map(|node| ("on node:", node));
    for (label, text) in changes.chain(reason).chain(example).chain(node) {
        out.push_str(&format!("  {label} {}\n", in_one_line(text)));
    }
    if !trial.comparisons.is_empty() {
        out.push('\n');
        out.push_str(&comparisons(&trial.comparisons));
    }
    out
}

fn comparisons(comparisons: &[TrialComparison]) -> String {
    let heads = [
        "ON THIS NODE",
        "",
        "CLIENTS",
        "REQUESTS",
        "ERRORS",
        "REJECTED",
        "UNANSWERED",
        "LATENCY",
        "",
    ];
    let mut table = Table::new(&heads);
    for comparison in comparisons {
        let subject = in_one_line(&comparison.subject);
        let note = if comparison.enough_traffic {
            ""
        } else {
            "too little traffic so far"
        };
        for (subject, side, figures, note) in [
            (&*subject, "on trial", &comparison.on_trial, note),
            ("", "others", &comparison.others, ""),
        ] {
            table.row([
                subject.to_owned(),
                side.to_owned(),
                figures.clients.to_string(),
                figures.requests.to_string(),
                format!("{:.1} %", 100.0 * figures.errors),
                format!("{:.1} %", 100.0 * figures.rejections),
                format!("{:.1} %", 100.0 * figures.unanswered),
                micros((figures.requests > 0).then_some(figures.latency_micros)),
                note.to_owned(),
            ]);
        }
    }
    table.render()
}
