//! Metrics of groups: healthy backends, circuit breakers, queues and the policy `prefix`.

use crate::exposition::GroupFacts;
use crate::exposition::page::{MetricsWriter, labels, metrics};
use crate::exposition::series::LISTENER_BOUNDS;

pub(super) fn groups(page: &mut MetricsWriter, groups: &[GroupFacts]) {
    metrics! { page;
        /// Backends of the group, by status at this node.
        Gauge "weir_group_backends" => counts(page, groups, "status", |facts| &facts.backends);
        /// With check.selects_primary: the backends that pass the check (primary), and those that
        /// are down only because they respond to it in another way (replica).
        Gauge "weir_group_roles" => counts(page, groups, "role", |facts| &facts.roles);
        /// When the writer of a failover group was chosen, in seconds since 1970. The labels
        /// identify the writer.
        Gauge "weir_group_writer_since_seconds" => for facts in groups {
            if let Some(writer) = &facts.group.writer {
                let names = labels(&[("group", &writer.group), ("writer", &writer.backend)]);
                page.sample_by(&names, "address", &writer.address, writer.since_ms / 1000);
            }
        };
        /// Ejections of backends for all requests, by cause.
        Counter "weir_backend_ejections_total" =>
            counts(page, groups, "cause", |facts| &facts.ejections);
        /// Requests whose cookie or session id names a backend that they had to leave, by reason.
        Counter "weir_group_session_moves_total" =>
            counts(page, groups, "reason", |facts| &facts.session_moves);
        /// 1 in panic mode: no backend works, so ejected ones are used as well.
        Gauge "weir_group_panics" => values(page, groups, |facts| Some(facts.group.panics.into()));
        /// State of the group's circuit breaker: 0 closed, 1 half-open, 2 open.
        Gauge "weir_breaker_group_state" =>
            values(page, groups, |facts| Some(facts.breaker.into()));
        /// Rejections by a limit of the group or by its open circuit breaker.
        Counter "weir_breaker_overflows_total" =>
            counts(page, groups, "limit", |facts| &facts.overflows);
        /// Current use of each limit of the group.
        Gauge "weir_breaker_in_use" => counts(page, groups, "limit", |facts| &facts.in_use);
        /// Most requests in flight that the limits of the group and its backends permit this node.
        Gauge "weir_group_requests_limit" =>
            values(page, groups, |facts| facts.limit.map(u64::from));
        /// 1 while the group is overloaded and its queue serves the newest requests first.
        Gauge "weir_group_queue_newest_first" => values(page, groups, |facts| {
            let overload = facts.group.overload.as_ref();
            let is_newest_first = overload.is_some_and(|overload| overload.order == "newest");
            facts.limit.map(|_| is_newest_first.into())
        });
        /// Requests and connections that found no room in the queue or waited too long, by
        /// priority.
        Counter "weir_group_queue_rejected_total" =>
            counts(page, groups, "priority", |facts| &facts.rejected);
        /// 1 while the backends of the group fall behind, by what the adaptive limit does about it:
        /// behind (nothing), draining or limiting. Absent while they keep up.
        Gauge "weir_group_backlog" => for facts in groups {
            if let Some(backlog) = &facts.group.backlog {
                page.sample_by(&group_labels(facts), "phase", backlog.phase.into(), 1);
            }
        };
        /// The sum of the caps of the adaptive limit for which requests wait, on all nodes. While
        /// there is none, it is 0 with requests_max = "auto", and absent otherwise.
        Gauge "weir_group_auto_limit" => values(page, groups, |facts| {
            Some(facts.group.auto_limit.as_ref()?.limit.map_or(0, u64::from))
        });
        /// The typical response time of backends without a queue, as the adaptive limit knows it.
        Gauge "weir_group_auto_limit_base_seconds" => for facts in groups {
            let limit = facts.group.auto_limit.as_ref();
            if let Some(micros) = limit.and_then(|limit| limit.base_micros) {
                page.seconds(&group_labels(facts), micros);
            }
        };
        /// The clients and URL classes that are held back as floods, with requests_max = "auto".
        Gauge "weir_group_floods" => values(page, groups, |facts| {
            Some(u64::from(facts.group.auto_limit.as_ref()?.floods))
        });
        /// Text of requests that their backend was expected to have in its cache.
        Counter "weir_group_prefix_cached_bytes_total" => values(page, groups, |facts| {
            Some(facts.prefixes.as_ref()?.sum(|worker| worker.cached_bytes.read()))
        });
        /// Text of requests that was expected to be new to their backend.
        Counter "weir_group_prefix_new_bytes_total" => values(page, groups, |facts| {
            Some(facts.prefixes.as_ref()?.sum(|worker| worker.new_bytes.read()))
        });
        /// Time from sending a request with text to the first byte of the body of a good response.
        Histogram "weir_group_prefix_first_byte_seconds" => for facts in groups {
            if let Some(stats) = &facts.prefixes {
                let workers = stats.iter().map(|worker| &worker.first_byte);
                page.histogram(&group_labels(facts), &LISTENER_BOUNDS, workers);
            }
        };
    }
}

/// Writes a sample for each group that has a value.
fn values(page: &mut MetricsWriter, groups: &[GroupFacts], value: fn(&GroupFacts) -> Option<u64>) {
    for facts in groups {
        if let Some(value) = value(facts) {
            page.sample(&group_labels(facts), value);
        }
    }
}

/// Writes a sample for each group and each value of `label`.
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
