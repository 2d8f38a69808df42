//! Ejects a backend at once after a run of failures, in the worker that sees the last of them.
//!
//! The terms are those of Envoy's outlier detection. A run never ejects more than a share of the
//! backends, nor the last usable one.
//!
//! A fault that all backends share (a bad release, a database that is down) is no reason to eject
//! one of them. So consecutive failures count only if the rest of the group did better meanwhile.
//! Neither are requests that fail for a few clients only, because clients choose what they ask for.

use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, WorkerId};
use weir_config::Outlier;

use super::BackendJudge;
use super::atomics::MilliStamp;
use super::backlog::is_only_behind;
use super::ejection::EjectionCause;
use crate::backends::attempt::HealthReport;
use crate::backends::availability::{
    ClientMark, ConsecutiveLimits, ExchangeResult, FailureRun, Results,
};
use crate::table::Backend;

/// A run of failed requests ejects a backend if the probability that it is chance is below this.
const CHANCE_MAX: f64 = 1e-8;

impl From<&Outlier> for ConsecutiveLimits {
    #[inline(always)]
    fn from(outlier: &Outlier) -> Self {
        ConsecutiveLimits {
            server: outlier.consecutive_5xx,
            connect: outlier.consecutive_connect_failures,
            broken: outlier.consecutive_broken_responses,
            few_clients: outlier.clients_min as usize - 1,
        }
    }
}

/// Returns how many of `backends` may be ejected for their responses at one time.
fn ejected_max(outlier: &Outlier, backends: usize) -> usize {
    let share = backends * outlier.max_ejection_percent as usize / 100;
    let least = usize::from(outlier.always_eject_one && backends > 1);
    share.max(least)
}

impl BackendJudge<'_> {
    /// Records the success of an exchange.
    #[inline(always)]
    pub fn succeeded(self, index: BackendIndex, outcome: ExchangeResult) {
        if let Some(backend) = self.group.backends().get(index.index()) {
            backend.standing.succeeded(outcome);
        }
    }

    /// Records the result of an attempt by `worker`, for the backend and for its group. If it
    /// failed, `client` returns the client that saw it. Returns a report if the backend is ejected
    /// for it.
    #[inline(always)]
    pub fn record_result(
        self,
        index: BackendIndex,
        worker: WorkerId,
        result: ExchangeResult,
        client: impl FnOnce() -> ClientMark,
        now_micros: u64,
    ) -> Option<HealthReport> {
        self.group.standing().count(worker, result);
        let backend = self.group.backends().get(index.index())?;
        let stats = backend.stats.for_worker(worker);
        // The attempt was counted when its response began.
        if !matches!(result, ExchangeResult::BrokeOff | ExchangeResult::Whole) {
            stats.judged_attempts.inc();
        }
        if unlikely(!result.is_success()) {
            stats.failed_attempts.inc();
            let is_ejected = self.observe_failure(index, result, client(), now_micros);
            return is_ejected.then_some(HealthReport::Ejected(backend.slot));
        }
        if result == ExchangeResult::Connected
            && let Some(ejection) = backend.load.reputation().ejection()
        {
            ejection.note_reachable(self.group.history(), now_micros);
        }
        backend.standing.succeeded(result);
        None
    }

    /// Ejects a backend totally, whatever the limits. Only the health tracker may end that.
    pub fn eject(self, backend: &Backend, cause: EjectionCause, now_micros: u64) {
        let now = self.group.history().advance(now_micros);
        let ejection = &backend.load.reputation().history_or_new().ejection;
        ejection.make_total(cause, self.group.outlier().max_ejection_time, now);
        self.group.history().set_filtering(true);
        backend.standing.set_ejected(true);
        self.group.history().request_review();
    }

    /// Records a failure that a client saw. Returns whether this call has ejected the backend.
    #[cold]
    fn observe_failure(
        self,
        index: BackendIndex,
        result: ExchangeResult,
        client: ClientMark,
        now_micros: u64,
    ) -> bool {
        let backend = &self.group.backends()[index.index()];
        let history = backend.load.reputation().history();
        let factor = history.map_or(1, |history| history.ejection.evidence_factor());
        let limits = ConsecutiveLimits::from(self.group.outlier()).divided_by(factor);
        let Some(run) = backend
            .standing
            .failed(result, client, &limits, self.group.standing())
        else {
            return false;
        };
        // After an overload, only the review can tell whether the others have caught up.
        let now = MilliStamp::from_micros(now_micros);
        let is_excused = run.cause == EjectionCause::NoResponses
            && (is_only_behind(backend) || self.group.history().overload().is_recent(now));
        let is_ejected = !is_excused
            && self.stands_out(index, &run, factor)
            && self.reserve_ejection(backend, run.cause);
        if is_ejected {
            self.eject(backend, run.cause, now_micros);
        }
        is_ejected
    }

    /// Takes a backend out of rotation if the limit allows one more and another backend is usable.
    /// That must not be one of a later tier, because clients that ask for a URL that always fails
    /// must not move all traffic to the backups. Failed connects need only any other backend.
    ///
    /// If concurrent calls exceed the limit together, possibly none succeeds, but never too many.
    fn reserve_ejection(self, backend: &Backend, cause: EjectionCause) -> bool {
        if !self.is_enabled() || backend.is_ejected_totally() || !backend.standing.set_ejected(true)
        {
            return false;
        }
        let is_unreachable = cause == EjectionCause::ConnectFailures;
        let ejected = self
            .group
            .backends()
            .iter()
            .filter(|other| other.standing.is_ejected());
        let is_allowed = (is_unreachable
            || ejected.count() <= ejected_max(self.group.outlier(), self.group.backends().len()))
            && self.group.backends().iter().any(|other| {
                other.is_in_rotation()
                    && !other.is_ejected_totally()
                    && (is_unreachable || other.tier <= backend.tier)
            });
        if !is_allowed {
            backend.standing.set_ejected(false);
        }
        is_allowed
    }

    /// Returns whether a backend with this run of failures does worse than others of the group.
    /// The run counts `factor` times.
    fn stands_out(self, index: BackendIndex, row: &FailureRun, factor: u32) -> bool {
        let all = self.group.standing().results().since(row.group_at_start);
        let others = Results {
            failed: all.failed.saturating_sub(row.length - 1),
            ..all
        };
        match row.cause {
            // A backend that cannot be reached is at fault, unless the others fail too and none
            // succeeds.
            EjectionCause::ConnectFailures => others.well > 0 || others.failed == 0,
            // The others may do better, because they had nothing to do.
            EjectionCause::BrokenResponses | EjectionCause::NoResponses
                if others.well + others.failed == 0 =>
            {
                true
            }
            _ => {
                let chance = chance(row.weight, others, self.share_alike(index, row));
                chance.powf(factor.into()) < CHANCE_MAX
            }
        }
    }

    /// Returns the share of the other backends that have a run of failures at least as long as this
    /// one.
    fn share_alike(self, index: BackendIndex, row: &FailureRun) -> f64 {
        let limits = &ConsecutiveLimits::from(self.group.outlier());
        let mut others = 0_u32;
        let mut alike = 0_u32;
        for (at, backend) in (0..).zip(self.group.backends()) {
            if at != index.0 && !backend.standing.is_ejected() {
                others += 1;
                // One failure less is enough, because the other backend's next request may come
                // after this one.
                alike += u32::from(backend.standing.failures_in_row(limits) + 1 >= row.weight);
            }
        }
        f64::from(alike) / f64::from(others.max(1))
    }
}

/// Returns the probability that a run of failures is chance. That depends on the error rate of the
/// other backends during the run: the higher the rate, the longer the run must be. `alike` is the
/// share of the other backends that fail all the time as well. It is subtracted from the error
/// rate, because two broken backends would otherwise protect each other. If the others had fewer
/// successes than the run has failures, only that many failures count.
fn chance(row: u32, others: Results, alike: f64) -> f64 {
    let well = f64::from(others.well);
    let failed = f64::from(others.failed);
    let failed = (failed - (well + failed) * alike).max(0.0);
    let share = (failed + 1.0) / (failed + well + 1.0);
    share.powf(f64::from(row).min(well))
}

#[cfg(test)]
mod tests;
