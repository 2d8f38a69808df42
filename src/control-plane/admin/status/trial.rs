//! The change on trial, with what this node has counted.

use std::cmp::Reverse;

use weir_document::{Trial, TrialResult};
use weir_state::{self as state, TrialState};
use weir_trial::{ClientFigures, LiveTrial};

use crate::ApiContext;

/// Maximum number of sites and groups that are shown.
const COMPARISONS_MAX: usize = 20;

/// Returns the state of a trial that is running or has ended.
pub(crate) fn trial(sources: &ApiContext, trial: &Trial) -> state::Trial {
    let end = trial.end.as_ref();
    let terms = trial.terms;
    let in_table = sources.node.handle.live_trial(trial.id);
    let live = if end.is_none() {
        in_table.as_deref()
    } else {
        None
    };
    let stopped_because = live.and_then(LiveTrial::stopped_because);
    let state = match end.map(|end| end.result) {
        Some(TrialResult::Accepted) => TrialState::Accepted,
        Some(TrialResult::Reverted) => TrialState::Reverted,
        Some(TrialResult::UnsureKept) => TrialState::UnsureKept,
        Some(TrialResult::UnsureReverted) => TrialState::UnsureReverted,
        None if live.is_some() && stopped_because.is_none() => TrialState::Running,
        None => TrialState::Stopped,
    };
    let until = end.map_or(trial.until(), |end| end.at);
    state::Trial {
        state,
        since_ms: trial.id,
        until_ms: u64::try_from(until.as_millis()).unwrap_or(u64::MAX),
        share: terms.percent,
        if_unsure: if terms.keeps_if_unsure {
            "keep"
        } else {
            "revert"
        }
        .into(),
        changes: trial.changes.clone(),
        reason: end
            .map(|end| &*end.reason)
            .or(stopped_because)
            .map(str::to_owned),
        example: end.and_then(|end| end.example.clone()),
        ended_by: end.map(|end| end.node.clone()),
        comparisons: live.map(comparisons).unwrap_or_default(),
    }
}

fn comparisons(live: &LiveTrial) -> Vec<state::TrialComparison> {
    let each = live.comparisons().map(|(subject, tally)| {
        let sample = tally.sample();
        let [on_trial, others] = sample.figures().map(figures);
        state::TrialComparison {
            subject,
            enough_traffic: sample.has_enough_traffic(),
            on_trial,
            others,
        }
    });
    let mut all: Vec<_> = each.collect();
    all.sort_by_key(|comparison| {
        Reverse(comparison.on_trial.requests + comparison.others.requests)
    });
    all.truncate(COMPARISONS_MAX);
    all
}

fn figures(figures: ClientFigures) -> state::TrialFigures {
    state::TrialFigures {
        clients: figures.clients,
        requests: figures.requests,
        errors: figures.errors,
        rejections: figures.rejections,
        unanswered: figures.unanswered,
        latency_micros: figures.latency_micros,
    }
}
