//! Metrics of mirrors.

use std::sync::Arc;

use crate::exposition::page::{MetricKind, MetricsWriter};
use crate::stats::WorkerStats;

pub(super) fn mirror(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    page.family(
        "weir_mirror_requests_total",
        MetricKind::Counter,
        "Requests chosen for a mirror: those whose copy was sent, and the others by reason.",
    );
    let mut sums = [0; 5];
    for stats in workers.iter().map(|worker| &worker.mirror) {
        let counters = [
            &stats.no_backend,
            &stats.outdated,
            &stats.overload,
            &stats.sent,
            &stats.too_large,
        ];
        for (sum, counter) in sums.iter_mut().zip(counters) {
            *sum += counter.read();
        }
    }
    for (result, sum) in ["no_backend", "outdated", "overload", "sent", "too_large"]
        .iter()
        .zip(sums)
    {
        page.sample_by("", "result", result, sum);
    }
}
