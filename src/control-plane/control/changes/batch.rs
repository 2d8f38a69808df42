//! Requests that wait together are made together: one document, one table, one commit, one epoch.
//!
//! Each request is evaluated against the configuration after those before it, and has a result of
//! its own. All results are sent after the commit, because a rejection may be due to a request
//! before it. If a lookup, a listener or the store prevents a batch, its requests are repeated in
//! halves, until the one that is the reason is alone. So it delays the others only by a few tables.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weir_document::footprint::{MemoryAllowance, Unaffordable};
use weir_document::{
    Damage, Document, Operation, check_moves, require_effect, require_fitting_entries,
    require_open_routes, validate_change,
};
use weir_planner::dry_run::rebuilt_bytes;
use weir_runtime::clock::unix_time;
use weir_runtime::cpu::yield_cpu::yield_to_workers;
use weir_store::Revision;
use weir_telemetry::stats::ControlStats;

use super::{ValidConfig, new_warnings, stamp};
use crate::changes::request::{AppliedChange, Change, ChangeError, ChangeQueue, Snapshot};
use crate::health::HealthHandle;
use crate::process::CpuDeadline;

/// The CPU time for the operations of an operator's change, during which signals wait.
const RESTRICTED_CPU_MAX: Duration = Duration::from_secs(1);

/// Requests of the API that are made together.
pub(super) struct ChangeBatch {
    requests: Vec<Change>,
    /// Time after which further requests are left to the next batch.
    evaluation_max: Duration,
    /// For each request, the objects before it and its warnings, or why it is rejected.
    results: Vec<EvaluationResult>,
}

type EvaluationResult = Result<(Document, Vec<String>), ChangeError>;

impl ChangeBatch {
    pub(super) fn new(requests: Vec<Change>, evaluation_max: Duration) -> ChangeBatch {
        ChangeBatch {
            requests,
            evaluation_max,
            results: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Returns the requests, to evaluate them again.
    pub(super) fn into_requests(self) -> Vec<Change> {
        self.requests
    }

    /// Returns the configuration after all requests that are not rejected; `None` if nothing would
    /// differ. Requests that must wait for the next batch return to the `queue`.
    pub(super) fn evaluate(
        &mut self,
        current: &ValidConfig,
        revision: Revision,
        snapshot: &Snapshot,
        health: &HealthHandle,
        queue: &mut ChangeQueue,
    ) -> Option<ValidConfig> {
        let begun = Instant::now();
        let mut next = None;
        self.results.clear();
        for request in &self.requests {
            // The epoch of the requests before it is known only when they are stored.
            let needs_epoch = next.is_some() && request.conditions.epochs.is_some();
            if needs_epoch || !self.results.is_empty() && begun.elapsed() >= self.evaluation_max {
                break;
            }
            let before: &ValidConfig = next.as_ref().unwrap_or(current);
            let document = before.document.clone();
            let result = evaluate(request, before, revision, snapshot).and_then(|after| {
                let warnings = match &after {
                    Some(after) => check_effects(request, before, after, snapshot, health)?,
                    None => Vec::new(),
                };
                Ok((after, warnings))
            });
            self.results.push(result.map(|(after, warnings)| {
                next = after.or(next.take());
                (document, warnings)
            }));
        }
        queue.repeat(self.requests.split_off(self.results.len()));
        next
    }

    /// Makes `rejection` the result of every request.
    pub(super) fn reject_all(&mut self, rejection: &ChangeError) {
        self.results = vec![Err(rejection.clone()); self.len()];
    }

    /// Sends the results of a batch that is stored and published.
    pub(super) fn reply(self, after: &Arc<Snapshot>, stats: &ControlStats) {
        for (request, result) in self.requests.into_iter().zip(self.results) {
            let micros = u64::try_from(request.asked.elapsed().as_micros());
            stats.changes.record_micros(micros.unwrap_or(u64::MAX));
            reply(request, result, after);
        }
    }

    /// Sends the results of a batch that has changed nothing. Returns the requests whose result
    /// depends on the configuration, unless that `is_current` for them.
    pub(super) fn reply_unchanged(
        self,
        current: &Arc<Snapshot>,
        is_current: impl Fn(&Change) -> bool,
    ) -> Vec<Change> {
        let mut unsure = Vec::new();
        for (request, result) in self.requests.into_iter().zip(self.results) {
            let is_final = matches!(&result, Err(rejection) if !rejection.depends_on_content());
            if is_final || is_current(&request) {
                reply(request, result, current);
            } else {
                unsure.push(request);
            }
        }
        unsure
    }
}

/// Returns the configuration after a request; `None` if nothing would differ.
fn evaluate(
    request: &Change,
    before: &ValidConfig,
    revision: Revision,
    snapshot: &Snapshot,
) -> Result<Option<ValidConfig>, ChangeError> {
    request.conditions.check(snapshot, &before.document)?;
    request
        .conditions
        .check_secrets(&before.document, &request.ops)?;
    let deadline = CpuDeadline::after(RESTRICTED_CPU_MAX);
    let has_time = || !request.conditions.is_restricted() || !deadline.has_passed();
    let mut changed = before
        .document
        .changed_while(&request.ops, unix_time(), &has_time)?;
    request.conditions.check_role(&before.document, &changed)?;
    let allowance = MemoryAllowance::new(request.conditions.spare_bytes);
    let table_bytes = allowance.charge_change(&before.document, &before.config, &changed)?;
    if let Some(terms) = request.conditions.trial {
        // Other errors are reported below, as those of the trial.
        if let Ok(accepted) =
            validate_change(&before.process, &before.document, &before.config, &changed)
        {
            require_open_routes(&before.config, &accepted).map_err(ChangeError::Invalid)?;
        }
        changed = before.document.with_trial(&changed, terms, unix_time())?;
    }
    yield_to_workers();
    let is_for_history = matches!(
        request.ops[..],
        [Operation::Undo { .. } | Operation::NodeState(_)]
    );
    if request.conditions.restores {
        changed.damage = Damage::default();
    }
    let needs_record = is_for_history && request.conditions.trial.is_none()
        || changed.damage.count() < before.document.damage.count();
    if !needs_record && changed.records_since(&before.document).is_empty() {
        return Ok(None);
    }
    let author = request.conditions.author();
    let stamp = stamp(author, &before.config, Revision(revision.0 + 1));
    let recorded = changed.recorded(&before.document, &request.ops, stamp);
    let after = before.followed_by(before.process.clone(), recorded);
    yield_to_workers();
    let after = after.map_err(ChangeError::Invalid)?;
    require_open_routes(&before.config, &after.config).map_err(ChangeError::Invalid)?;
    require_fitting_entries(&before.config, &after.config, &request.ops)
        .map_err(ChangeError::Invalid)?;
    if after.document.changed_states(&before.document).is_none() {
        request
            .conditions
            .check_tables(before.served(), after.served(), &snapshot.facts)?;
        allowance
            .charge(|| {
                table_bytes + rebuilt_bytes(before.served(), after.served(), &snapshot.facts)
            })
            .map_err(Unaffordable::from)?;
    }
    let force = request.conditions.force;
    check_moves(before.checked(), after.checked(), &request.ops, force)?;
    if request.conditions.trial.is_some() {
        require_effect(after.with_trial.as_ref()).map_err(ChangeError::Invalid)?;
    }
    Ok(Some(after))
}

/// Returns the warnings for the author of a request, or rejects it if it would lose clients.
fn check_effects(
    request: &Change,
    before: &ValidConfig,
    after: &ValidConfig,
    snapshot: &Snapshot,
    health: &HealthHandle,
) -> Result<Vec<String>, ChangeError> {
    if request.conditions.role.is_none() {
        return Ok(Vec::new());
    }
    let on_trial = request.conditions.trial.and_then(|_| {
        let document = after.document.on_trial()?;
        validate_change(&after.process, &after.document, &after.config, &document).ok()
    });
    let config = on_trial.as_ref().unwrap_or(&after.config);
    let effects = health.effects(&before.config, config, &snapshot.facts);
    // At its release, the data of a key has moved already.
    let is_release = |op: &Operation| matches!(op, Operation::Release { .. });
    if let Some(lost) = effects.unserved.iter().find(|group| group.new)
        && request.conditions.is_strict
        && !request.ops.iter().any(is_release)
    {
        return Err(ChangeError::Unserved {
            why: lost.to_string(),
            awaits_checks: effects.awaits_checks,
        });
    }
    let mut warnings = effects.into_warnings();
    warnings.extend(new_warnings(&before.config, config));
    Ok(warnings)
}

fn reply(request: Change, result: EvaluationResult, after: &Arc<Snapshot>) {
    request.reply(result.map(|(before, warnings)| AppliedChange {
        before,
        after: Arc::clone(after),
        warnings,
    }));
}

#[cfg(test)]
mod tests;
