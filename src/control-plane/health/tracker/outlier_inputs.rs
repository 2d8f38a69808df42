//! Inputs of ejections: converts the settings of a group and the counters of the workers to the
//! types of `health`.

use crate::ejection::{EjectionTimes, Growth};
use crate::outlier::BackendSample;
use crate::probe::CheckInterval;
use serde::{Deserialize, Serialize};
use weir_balance::backends::availability::{ConsecutiveLimits, EjectionCause};
use weir_balance::backends::judgement::outlier::Outlier;
use weir_balance::table::Group;
use weir_config::{Check, CheckKind};
use weir_telemetry::stats::{BackendStats, PerWorker};

/// Why a backend was ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EjectionReason {
    /// Failed connection attempts.
    Connects,
    /// Failed requests.
    Traffic,
}

impl EjectionReason {
    /// Converts the cause that a worker reported.
    #[must_use]
    pub fn by(cause: EjectionCause) -> EjectionReason {
        match cause {
            EjectionCause::ConnectFailures => EjectionReason::Connects,
            EjectionCause::BrokenResponses
            | EjectionCause::NoResponses
            | EjectionCause::ServerFailures => EjectionReason::Traffic,
        }
    }

    /// Reports whether health checks that pass again end the ejection. After failed connection
    /// attempts, any check does. After other failures, only checks of a protocol do, and only if
    /// they have failed too (`has_failed`): a check that always passes does not find what makes
    /// requests fail.
    #[must_use]
    pub(crate) fn is_lifted_by(self, check: &Check, has_failed: bool) -> bool {
        match (self, check.kind) {
            (_, CheckKind::None) => false,
            (EjectionReason::Connects, _) => true,
            (EjectionReason::Traffic, CheckKind::Auto | CheckKind::Tcp) => false,
            (
                EjectionReason::Traffic,
                CheckKind::Http | CheckKind::Grpc | CheckKind::Mysql | CheckKind::Postgresql,
            ) => has_failed,
        }
    }
}

/// Returns the intervals and thresholds of health checks.
#[must_use]
pub(crate) fn check_interval(check: &Check) -> CheckInterval {
    CheckInterval {
        interval: check.interval,
        fast: check.interval_fast,
        stable: check.interval_stable,
        down_max: check.interval_down_max,
        jitter_percent: check.jitter_percent,
        rise: check.rise,
        fall: check.fall,
    }
}

/// Returns how long a backend is ejected, whatever the cause.
#[must_use]
pub(crate) fn ejection_times(outlier: &Outlier) -> EjectionTimes {
    EjectionTimes {
        base: outlier.base_ejection_time,
        max: outlier.max_ejection_time,
        interval: outlier.interval,
        growth: Growth::Linear,
    }
}

/// Reports whether a backend of the group is in rotation and has not reached these limits.
pub(crate) fn has_responsive_backend(group: &Group, limits: &ConsecutiveLimits) -> bool {
    let mut backends = group.backends.iter();
    backends.any(|backend| backend.is_in_rotation() && !backend.standing.is_unresponsive(limits))
}

/// Totals of a backend since the start.
#[derive(Clone, Copy, Default)]
pub struct BackendTotals {
    requests: u64,
    failures: u64,
    responses: u64,
    micros: u64,
}

impl BackendTotals {
    /// Sums the counters of all workers, without failures that show nothing about the backend.
    #[must_use]
    pub fn from_stats(stats: &PerWorker<BackendStats>) -> BackendTotals {
        let mut totals = BackendTotals::default();
        let mut discounted = 0_u64;
        for worker in stats.iter() {
            discounted = discounted.wrapping_add(worker.discounted.read());
            totals.responses += worker.requests.total();
            totals.requests += worker.judged_attempts.read();
            totals.failures += worker.failed_attempts.read();
            totals.micros += worker.latency.sum_micros();
        }
        totals.requests = totals.requests.saturating_sub(discounted);
        totals.failures = totals.failures.saturating_sub(discounted);
        totals
    }

    /// Reports whether responses have taken time since these totals were read. This reads one
    /// cache line for each worker, where [`BackendTotals::from_stats`] reads several.
    #[must_use]
    pub fn is_outdated(&self, stats: &PerWorker<BackendStats>) -> bool {
        let micros = stats.iter().map(|worker| worker.latency.sum_micros());
        micros.sum::<u64>() != self.micros
    }

    /// Returns the responses since `before`, and the sum of their latencies in microseconds.
    #[must_use]
    pub fn responses_since(self, before: BackendTotals) -> (u64, f64) {
        let micros = self.micros.saturating_sub(before.micros);
        (
            self.responses.saturating_sub(before.responses),
            micros as f64,
        )
    }

    /// Reads the counters again, and returns the traffic since they were last read.
    pub(crate) fn advance(&mut self, stats: &PerWorker<BackendStats>) -> BackendSample {
        let before = std::mem::replace(self, BackendTotals::from_stats(stats));
        self.since(before)
    }

    /// Returns the traffic between an earlier reading and this one.
    pub(crate) fn since(self, before: BackendTotals) -> BackendSample {
        let responses = self.responses.saturating_sub(before.responses);
        let micros = self.micros.saturating_sub(before.micros);
        let failures = self.failures.saturating_sub(before.failures);
        BackendSample {
            // A response that has broken off may have begun before the last reading.
            requests: self.requests.saturating_sub(before.requests).max(failures),
            failures,
            latency_micros: (responses > 0).then(|| micros as f64 / responses as f64),
        }
    }
}
