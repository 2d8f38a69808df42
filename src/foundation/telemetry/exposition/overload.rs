//! Metrics of overload: how close the node is to its limits, and the load it sheds.

use std::sync::Arc;

use crate::exposition::page::{MetricKind, MetricsWriter, labels};
use crate::overload::OverloadAction;
use crate::stats::WorkerStats;
use crate::totals::overload_totals;

pub(super) fn overload(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    page.family(
        "weir_overload_pressure_ratio",
        MetricKind::Gauge,
        "Use of a resource relative to its limit (1: limit reached), the highest of all workers.",
    );
    let totals = overload_totals(workers);
    for (resource, pressure) in &totals.pressure {
        let labels = labels(&[("resource", resource)]);
        page.thousandths(&labels, (pressure * 1e3).round() as u64);
    }
    page.family(
        "weir_overload_action_workers",
        MetricKind::Gauge,
        "Workers on which an overload action is active.",
    );
    for action in OverloadAction::ALL {
        let on = sum(workers, |worker| {
            worker.overload.on[action as usize].read().into()
        });
        page.sample_by("", "action", action.name(), on);
    }
    page.family(
        "weir_overload_actions_total",
        MetricKind::Counter,
        "Times a worker started an overload action.",
    );
    for action in OverloadAction::ALL {
        let begun = sum(workers, |worker| {
            worker.overload.begun[action as usize].read()
        });
        page.sample_by("", "action", action.name(), begun);
    }
    page.family(
        "weir_overload_shed_total",
        MetricKind::Counter,
        "Connections shed because of overload, by method.",
    );
    for (shed, count) in &totals.shed {
        page.sample_by("", "how", shed, *count);
    }
}

fn sum(workers: &[Arc<WorkerStats>], of: impl Fn(&WorkerStats) -> u64) -> u64 {
    workers.iter().map(|worker| of(worker)).sum()
}
