//! Metrics of the control thread about the node as a whole.

use crate::exposition::MetricsSnapshot;
use crate::exposition::entities::LISTENER_BOUNDS;
use crate::exposition::page::{MetricKind, MetricsWriter, labels};
use crate::stats::{ControlStats, HealthStats, KubernetesStats, TRIAL_RESULTS};

pub(super) fn node(page: &mut MetricsWriter, facts: &MetricsSnapshot<'_>) {
    page.family(
        "weir_build_info",
        MetricKind::Gauge,
        "Always 1; the version is a label.",
    );
    page.sample(&labels(&[("version", facts.version)]), 1);
    page.single(
        "weir_epoch",
        MetricKind::Gauge,
        "Newest epoch published to the workers.",
        facts.epoch.revision(),
    );
    page.single(
        "weir_discovery_updates",
        MetricKind::Gauge,
        "Changes of discovered backends since the newest revision of the configuration.",
        facts.epoch.found(),
    );
    let control = facts.control;
    page.single(
        "weir_epochs_published_total",
        MetricKind::Counter,
        "Epochs published to the workers.",
        control.published.read(),
    );
    page.single(
        "weir_store_rejected_revisions_total",
        MetricKind::Counter,
        "Revisions of the store that this node rejected or could not serve.",
        control.unserved.read(),
    );
    page.single(
        "weir_upgrade_failures_total",
        MetricKind::Counter,
        "Failed upgrades, after which this process continued.",
        control.upgrade_failures.read(),
    );
    page.family(
        "weir_epoch_published_timestamp_seconds",
        MetricKind::Gauge,
        "Unix time at which the newest epoch was published.",
    );
    page.seconds("", control.published_unix_micros.read());
    discovery(page, control);
    health(page, &control.health);
    latencies(page, control);
    if !facts.certificates.is_empty() {
        page.family(
            "weir_certificate_expiry_timestamp_seconds",
            MetricKind::Gauge,
            "Unix time at which a certificate or a revocation list expires.",
        );
        for (file, expiry) in &facts.certificates {
            page.sample(&labels(&[("file", file)]), *expiry);
        }
    }
    reloads(page, control);
    trials(page, control);
    if control.kubernetes.watches.read() > 0 {
        kubernetes(page, &control.kubernetes);
    }
}

fn kubernetes(page: &mut MetricsWriter, stats: &KubernetesStats) {
    page.single(
        "weir_kubernetes_watches_interrupted",
        MetricKind::Gauge,
        "Watches of the API server that are interrupted; the node serves what it knows.",
        stats.watches_interrupted.read(),
    );
    page.single(
        "weir_kubernetes_resources_rejected",
        MetricKind::Gauge,
        "Resources whose current version is not served, or not for all of its hosts.",
        stats.resources_rejected.read(),
    );
    page.single(
        "weir_kubernetes_lease_held",
        MetricKind::Gauge,
        "1 while this node holds the Lease, and so writes statuses and Events.",
        stats.holds_lease.read(),
    );
}

/// Writes the metrics of changes on trial.
fn trials(page: &mut MetricsWriter, control: &ControlStats) {
    page.single(
        "weir_trial_running",
        MetricKind::Gauge,
        "1 while this node gives some clients a change on trial.",
        control.trial_running.read(),
    );
    page.family(
        "weir_trials_total",
        MetricKind::Counter,
        "Trials of changes that have ended, by result.",
    );
    for (result, count) in TRIAL_RESULTS.iter().zip(&control.trials) {
        page.sample_by("", "result", result, count.read());
    }
}

/// Writes the metrics of the configuration file.
fn reloads(page: &mut MetricsWriter, control: &ControlStats) {
    page.family(
        "weir_reloads_total",
        MetricKind::Counter,
        "Configuration reloads, by result.",
    );
    page.sample_by("", "result", "ok", control.reloads.read());
    page.sample_by("", "result", "rejected", control.reload_failures.read());
    page.family(
        "weir_config_file_ignored",
        MetricKind::Gauge,
        "1 if the configuration file has settings that are not in effect, because the store does \
         not contain them.",
    );
    page.sample("", control.file_ignored.read());
}

/// Writes the metrics of backend discovery by name or from files.
fn discovery(page: &mut MetricsWriter, control: &ControlStats) {
    let counters = [
        (
            "weir_resolve_failures_total",
            "Failed name lookups.",
            &control.resolve_failures,
        ),
        (
            "weir_backends_file_failures_total",
            "Times a backends file could not be used.",
            &control.file_failures,
        ),
        (
            "weir_backends_rejected_total",
            "Backends left out because of their addresses: those of weir's own interfaces, and \
             unix sockets that a shared store or a backends file lists.",
            &control.refused_backends,
        ),
    ];
    for (name, help, counter) in counters {
        page.family(name, MetricKind::Counter, help);
        page.sample("", counter.read());
    }
}

/// Writes how long configuration changes take: to be made, and to reach every worker.
fn latencies(page: &mut MetricsWriter, control: &ControlStats) {
    page.family(
        "weir_epoch_adoption_seconds",
        MetricKind::Histogram,
        "Time from publishing a routing table until every worker uses it.",
    );
    page.histogram("", &LISTENER_BOUNDS, std::iter::once(&control.adoption));
    page.family(
        "weir_change_seconds",
        MetricKind::Histogram,
        "Time from the request for a change until it is validated, stored and published.",
    );
    let changes = std::iter::once(&control.changes);
    page.histogram("", &LISTENER_BOUNDS, changes);
}

fn health(page: &mut MetricsWriter, stats: &HealthStats) {
    let families = [
        (
            "weir_checks_total",
            "Active health checks, by result.",
            "result",
            stats.checks.iter().collect::<Vec<_>>(),
        ),
        (
            "weir_agent_checks_total",
            "Agent checks, by result.",
            "result",
            stats.agents.iter().collect(),
        ),
        (
            "weir_load_probes_total",
            "Load probes of backends, by result.",
            "result",
            stats.load_probes.iter().collect(),
        ),
        (
            "weir_scrapes_total",
            "Scrapes of backend metrics, by result.",
            "result",
            stats.scrapes.iter().collect(),
        ),
        (
            "weir_breaker_transitions_total",
            "State changes of group circuit breakers, by new state.",
            "to",
            stats.breakers.iter().collect(),
        ),
        (
            "weir_backend_transitions_total",
            "Backend status changes to up, down, draining or maintenance, by source.",
            "source",
            stats.transitions.iter().collect(),
        ),
        (
            "weir_heartbeats_total",
            "Heartbeats accepted, in full or without their load figures.",
            "result",
            stats.heartbeats.iter().collect(),
        ),
        (
            "weir_heartbeats_rejected_total",
            "Heartbeats rejected, by reason.",
            "reason",
            stats.rejected.iter().collect(),
        ),
    ];
    for (name, help, label, counts) in families {
        page.family(name, MetricKind::Counter, help);
        for (word, count) in counts {
            page.sample_by("", label, word, count);
        }
    }
}
