//! Inputs of ejections: converts the settings of a group and the counters of the workers to the
//! types of `health`.

use crate::ejection::{EjectionTimes, Growth};
use crate::outlier::{BackendSample, MinimumData, OutlierRules};
use crate::probe::CheckInterval;
use serde::{Deserialize, Serialize};
use weir_balance::backends::availability::{ConsecutiveLimits, EjectionCause};
use weir_balance::backends::outlier::Outlier;
use weir_balance::table::Group;
use weir_base::fault::Fault;
use weir_config::{Check, CheckKind};
use weir_telemetry::stats::{BackendStats, PerWorker};

/// Why a backend was ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EjectionReason {
    /// Failed connection attempts.
    Connects,
    /// A high error percentage, which opened its circuit breaker.
    Errors,
    /// Consecutive failures, or a comparison with the other backends.
    Traffic,
}

impl EjectionReason {
    /// Converts the cause that a worker reported.
    #[must_use]
    pub fn by(cause: EjectionCause) -> EjectionReason {
        match cause {
            EjectionCause::ConnectFailures => EjectionReason::Connects,
            EjectionCause::BrokenResponses
            | EjectionCause::GatewayFailures
            | EjectionCause::NoResponses
            | EjectionCause::ServerFailures => EjectionReason::Traffic,
        }
    }

    /// Reports whether health checks that pass again end the ejection. After failed connection
    /// attempts, any check does. After other failures, only checks of a protocol do, and only if
    /// they have failed too (`has_failed`): a check that always passes does not find what makes
    /// requests fail. After a high error percentage no check does, because only traffic can show
    /// that the errors have ended.
    #[must_use]
    pub(crate) fn is_lifted_by(self, check: &Check, has_failed: bool) -> bool {
        match (self, check.kind) {
            (_, CheckKind::None) | (EjectionReason::Errors, _) => false,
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

/// Returns the ejection times for consecutive failures and outliers.
#[must_use]
pub(crate) fn ejection_times(outlier: &Outlier) -> EjectionTimes {
    EjectionTimes {
        base: outlier.base_ejection_time,
        max: outlier.max_ejection_time,
        interval: outlier.interval,
        growth: Growth::Linear,
    }
}

/// Returns the criteria by which the backends of a group are compared.
#[must_use]
pub(crate) fn outlier_rules(outlier: &Outlier) -> OutlierRules {
    let by_rate = MinimumData {
        hosts: outlier.success_rate_minimum_hosts,
        requests: outlier.success_rate_request_volume,
    };
    let by_failures = MinimumData {
        hosts: outlier.failure_percentage_minimum_hosts,
        requests: outlier.failure_percentage_request_volume,
    };
    let percentage = outlier.failure_percentage;
    OutlierRules {
        success_rate: factor(outlier.success_rate_stdev_factor).map(|factor| (factor, by_rate)),
        failure_percentage: (percentage > 0).then_some((percentage, by_failures)),
        latency: factor(outlier.latency_stdev_factor).map(|factor| (factor, by_rate)),
    }
}

fn factor(thousandths: u32) -> Option<f64> {
    (thousandths > 0).then(|| f64::from(thousandths) / 1000.0)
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
        let faults = [
            Fault::UpstreamAborted,
            Fault::UpstreamBadResponse,
            Fault::UpstreamTimeout,
        ];
        let mut discounted = 0_u64;
        for worker in stats.iter() {
            discounted = discounted.wrapping_add(worker.discounted.read());
            totals.responses += worker.requests.total();
            totals.failures += worker.requests.failed();
            let broken = faults
                .map(|fault| worker.faults[fault as usize].read())
                .iter()
                .sum::<u64>()
                + worker.connect_failures.read();
            totals.failures += broken;
            totals.requests += broken;
            totals.micros += worker.latency.sum_micros();
        }
        totals.requests = (totals.requests + totals.responses).saturating_sub(discounted);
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
        let responses = self.responses.saturating_sub(before.responses);
        let micros = self.micros.saturating_sub(before.micros);
        BackendSample {
            requests: self.requests.saturating_sub(before.requests),
            failures: self.failures.saturating_sub(before.failures),
            latency_micros: (responses > 0).then(|| micros as f64 / responses as f64),
        }
    }
}
