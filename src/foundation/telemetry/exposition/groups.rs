//! Metrics of groups: healthy backends and circuit breakers.

use crate::exposition::GroupFacts;
use crate::exposition::page::{MetricKind, MetricsWriter, labels};

pub(super) fn groups(page: &mut MetricsWriter, groups: &[GroupFacts]) {
    page.family(
        "weir_group_backends",
        MetricKind::Gauge,
        "Backends of the group, by status at this node.",
    );
    counts(page, groups, "status", |facts| &facts.backends);
    page.family(
        "weir_backend_ejections_total",
        MetricKind::Counter,
        "Ejections of backends because of their traffic, by cause.",
    );
    counts(page, groups, "cause", |facts| &facts.ejections);
    page.family(
        "weir_group_panics",
        MetricKind::Gauge,
        "1 in panic mode: too few backends are healthy, so ejected ones are used as well.",
    );
    for facts in groups {
        page.sample(&labels_of(facts), u64::from(facts.group.panics));
    }
    page.family(
        "weir_breaker_group_state",
        MetricKind::Gauge,
        "State of the group's circuit breaker: 0 closed, 1 half-open, 2 open.",
    );
    for facts in groups {
        page.sample(&labels_of(facts), u64::from(facts.breaker));
    }
    page.family(
        "weir_breaker_overflows_total",
        MetricKind::Counter,
        "Rejections by a limit of the group or by its open circuit breaker.",
    );
    counts(page, groups, "limit", |facts| &facts.overflows);
    page.family(
        "weir_breaker_in_use",
        MetricKind::Gauge,
        "Current use of each limit of the group.",
    );
    counts(page, groups, "limit", |facts| &facts.in_use);
}

fn counts(
    page: &mut MetricsWriter,
    groups: &[GroupFacts],
    label: &str,
    counts: fn(&GroupFacts) -> &[(&'static str, u64)],
) {
    for facts in groups {
        for (value, count) in counts(facts) {
            page.sample_by(&labels_of(facts), label, value, *count);
        }
    }
}

fn labels_of(facts: &GroupFacts) -> String {
    labels(&[("group", &facts.group.name)])
}
