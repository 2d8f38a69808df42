//! Outlier detection: when traffic shows that a backend failed, and how many may be ejected.
//!
//! Terms and defaults are Envoy's, except the largest ejected share and the panic threshold. The
//! workers judge consecutive failures, which need no history. The control thread judges what needs
//! a history (success rate, time in ejection). Both respect the largest ejected share, and never
//! eject the last usable backend.
//!
//! A fault that all backends share (a bad release, a database that is down) is no reason to eject
//! one of them. So consecutive failures count only if the rest of the group did better meanwhile.
//! Neither are requests that fail for a few clients only, because clients choose what they ask for.

use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, WorkerId};
pub use weir_config::Outlier;

use crate::backends::availability::{
    ClientMark, ConsecutiveLimits, EjectionCause, ExchangeResult, FailureRun, Results,
};
use crate::table::{Backend, Group};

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
#[must_use]
pub(crate) fn ejected_max(outlier: &Outlier, backends: usize) -> usize {
    let share = backends * outlier.max_ejection_percent as usize / 100;
    let least = usize::from(outlier.always_eject_one && backends > 1);
    share.max(least)
}

/// The result of ejecting a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EjectionResult {
    /// The backend was already ejected.
    Already,
    /// This call has ejected it.
    Done,
    /// The limit on ejected backends is reached, or no other backend is usable.
    Denied,
}

impl Group {
    /// Returns the number of ejected backends.
    #[must_use]
    pub fn ejected(&self) -> usize {
        self.backends
            .iter()
            .filter(|backend| backend.standing.is_ejected())
            .count()
    }

    /// Ejects a backend if the limit allows one more and another backend is usable. That must not
    /// be one of a later tier, because clients that ask for a URL that always fails must
    /// not move all traffic to the backups. If concurrent calls exceed the limit together, possibly
    /// none succeeds, but never too many.
    pub fn eject(&self, index: BackendIndex) -> EjectionResult {
        let tier = self.backends.get(index.index()).map(|backend| backend.tier);
        let most = ejected_max(&self.outlier, self.backends.len());
        self.eject_if_other(index, most, |other| Some(other.tier) <= tier)
    }

    /// Ejects a backend that does not accept connections, even if only backups are left, and
    /// however many are ejected, unless the configuration permits none at all.
    pub fn eject_unreachable(&self, index: BackendIndex) -> EjectionResult {
        let is_off = self.outlier.max_ejection_percent == 0;
        let most = if is_off { 0 } else { self.backends.len() };
        self.eject_if_other(index, most, |_| true)
    }

    fn eject_if_other(
        &self,
        index: BackendIndex,
        most: usize,
        suffices: impl Fn(&Backend) -> bool,
    ) -> EjectionResult {
        let Some(backend) = self.backends.get(index.index()) else {
            return EjectionResult::Denied;
        };
        if !backend.standing.eject() {
            return EjectionResult::Already;
        }
        let mut others = self.backends.iter().filter(|backend| suffices(backend));
        if self.ejected() > most || !others.any(Backend::is_in_rotation) {
            backend.standing.undo_eject();
            return EjectionResult::Denied;
        }
        EjectionResult::Done
    }

    /// Records the success of an exchange.
    #[inline(always)]
    pub fn succeeded(&self, index: BackendIndex, outcome: ExchangeResult) {
        if let Some(backend) = self.backends.get(index.index()) {
            backend.standing.succeeded(outcome);
        }
    }

    /// Records a failure that a client saw, and ejects the backend if it has failed too often.
    /// Returns the cause if this call ejected it; the caller then reports it to the control thread.
    #[cold]
    fn observe_failure(
        &self,
        index: BackendIndex,
        worker: WorkerId,
        result: ExchangeResult,
        client: ClientMark,
    ) -> Option<EjectionCause> {
        let backend = self.backends.get(index.index())?;
        let limits = &ConsecutiveLimits::from(&*self.outlier);
        if result != ExchangeResult::ConnectFailed {
            let more = backend.standing.discount(client, limits);
            let stats = backend.stats.for_worker(worker);
            stats.discounted.add(i64::from(more).cast_unsigned());
        }
        let row = backend
            .standing
            .failed(result, client, limits, &self.standing)?;
        if !self.stands_out(index, &row) {
            return None;
        }
        let ejection = match row.cause {
            EjectionCause::ConnectFailures => self.eject_unreachable(index),
            _ => self.eject(index),
        };
        (ejection == EjectionResult::Done).then_some(row.cause)
    }

    /// Returns whether a backend with this run of failures does worse than others of the group.
    fn stands_out(&self, index: BackendIndex, row: &FailureRun) -> bool {
        let all = self.standing.results().since(row.group_at_start);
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
            _ => others.well > 0 && is_no_chance(row.weight, others, self.share_alike(index, row)),
        }
    }

    /// Returns the share of the other backends that have a run of failures at least as long as this
    /// one.
    fn share_alike(&self, index: BackendIndex, row: &FailureRun) -> f64 {
        let limits = &ConsecutiveLimits::from(&*self.outlier);
        let mut others = 0_u32;
        let mut alike = 0_u32;
        for (at, backend) in (0..).zip(&self.backends) {
            if at != index.0 && !backend.standing.is_ejected() {
                others += 1;
                // One failure less is enough, because the other backend's next request may come
                // after this one.
                alike += u32::from(backend.standing.failures_in_row(limits) + 1 >= row.weight);
            }
        }
        f64::from(alike) / f64::from(others.max(1))
    }

    /// Records the result of an exchange of `worker`, for the backend and for its group. If it
    /// failed, `client` returns the client that saw it. Returns the cause if the backend is ejected
    /// for it.
    #[inline(always)]
    pub fn conclude(
        &self,
        index: BackendIndex,
        worker: WorkerId,
        outcome: ExchangeResult,
        client: impl FnOnce() -> ClientMark,
    ) -> Option<EjectionCause> {
        self.standing.count(worker, outcome);
        let backend = self.backends.get(index.index())?;
        let stats = backend.stats.for_worker(worker);
        // The attempt was counted when its response began.
        if !matches!(outcome, ExchangeResult::BrokeOff | ExchangeResult::Whole) {
            stats.judged_attempts.inc();
        }
        if unlikely(!outcome.is_success()) {
            stats.failed_attempts.inc();
            return self.observe_failure(index, worker, outcome, client());
        }
        backend.standing.succeeded(outcome);
        None
    }
}

/// A run of failed requests ejects a backend if the probability that it is chance is below this.
const CHANCE_MAX: f64 = 1e-8;

/// Returns whether a run of failures is too long to be chance. That depends on the error rate
/// of the other backends during the run: the higher the rate, the longer the run must be. `alike`
/// is the share of the other backends that fail all the time as well. It is subtracted from the
/// error rate, because two broken backends would otherwise protect each other. If the others had
/// fewer successes than the run has failures, only that many failures count.
fn is_no_chance(row: u32, others: Results, alike: f64) -> bool {
    let well = f64::from(others.well);
    let failed = f64::from(others.failed);
    let failed = (failed - (well + failed) * alike).max(0.0);
    let share = (failed + 1.0) / (failed + well + 1.0);
    share.powf(f64::from(row).min(well)) < CHANCE_MAX
}

#[cfg(test)]
mod tests;
