//! Metrics of groups: healthy backends, circuit breakers and queues.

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
        page.sample(&group_labels(facts), u64::from(facts.group.panics));
    }
    page.family(
        "weir_breaker_group_state",
        MetricKind::Gauge,
        "State of the group's circuit breaker: 0 closed, 1 half-open, 2 open.",
    );
    for facts in groups {
        page.sample(&group_labels(facts), u64::from(facts.breaker));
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
    queues(page, groups);
    auto_limits(page, groups);
}

fn auto_limits(page: &mut MetricsWriter, groups: &[GroupFacts]) {
    let automatic = groups
        .iter()
        .filter_map(|facts| Some((facts, facts.group.auto_limit.as_ref()?)));
    page.family(
        "weir_group_auto_limit",
        MetricKind::Gauge,
        "The automatic limit on requests in flight, for all nodes together; 0 while there is none.",
    );
    for (facts, found) in automatic.clone() {
        page.sample(&group_labels(facts), found.limit.map_or(0, u64::from));
    }
    page.family(
        "weir_group_auto_limit_base_seconds",
        MetricKind::Gauge,
        "The typical response time of backends without a queue, as the automatic limit knows it.",
    );
    for (facts, found) in automatic {
        if let Some(micros) = found.base_micros {
            page.seconds(&group_labels(facts), micros);
        }
    }
}

fn queues(page: &mut MetricsWriter, groups: &[GroupFacts]) {
    let limited = || {
        groups
            .iter()
            .filter_map(|facts| Some((facts, facts.limit?)))
    };
    page.family(
        "weir_group_requests_limit",
        MetricKind::Gauge,
        "Most requests in flight that the limits of the group and its backends permit this node.",
    );
    for (facts, limit) in limited() {
        page.sample(&group_labels(facts), u64::from(limit));
    }
    page.family(
        "weir_group_queue_newest_first",
        MetricKind::Gauge,
        "1 while the group is overloaded and its queue serves the newest requests first.",
    );
    for (facts, _) in limited() {
        let overload = facts.group.overload.as_ref();
        let is_newest_first = overload.is_some_and(|overload| overload.order == "newest");
        page.sample(&group_labels(facts), u64::from(is_newest_first));
    }
    page.family(
        "weir_group_queue_rejected_total",
        MetricKind::Counter,
        "Requests and connections that found no room in the queue or waited too long, by priority.",
    );
    counts(page, groups, "priority", |facts| &facts.refused);
}

fn counts(
    page: &mut MetricsWriter,
    groups: &[GroupFacts],
    label: &str,
    counts: fn(&GroupFacts) -> &[(&'static str, u64)],
) {
    for facts in groups {
        for (value, count) in counts(facts) {
            page.sample_by(&group_labels(facts), label, value, *count);
        }
    }
}

fn group_labels(facts: &GroupFacts) -> String {
    labels(&[("group", &facts.group.name)])
}
