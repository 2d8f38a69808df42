//! The responses of a backend and their times, summed over all workers.

use weir_telemetry::stats::{BackendStats, PerWorker};

/// Totals of a backend since the start.
#[derive(Clone, Copy, Default)]
pub struct BackendTotals {
    responses: u64,
    micros: u64,
}

impl BackendTotals {
    /// Sums the counters of all workers.
    #[must_use]
    pub fn from_stats(stats: &PerWorker<BackendStats>) -> BackendTotals {
        let mut totals = BackendTotals::default();
        for worker in stats.iter() {
            totals.responses += worker.requests.total();
            totals.micros += worker.latency.sum_micros();
        }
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
}
