//! Metrics of the node as a whole: its process, its control thread and its outputs.

use std::iter::once;

use crate::exposition::page::{MetricsWriter, labels, metrics};
use crate::exposition::series::LISTENER_BOUNDS;
use crate::exposition::{MetricsSnapshot, ProcessFacts};
use crate::stats::{HealthStats, KubernetesStats, LogStats, StoreStats, TRIAL_RESULTS};

pub(super) fn node(page: &mut MetricsWriter, facts: &MetricsSnapshot<'_>) {
    let control = facts.control;
    metrics! { page;
        /// Always 1; the version is a label.
        Gauge "weir_build_info" => page.sample(&labels(&[("version", facts.version)]), 1);
        /// 1 if the metrics of sites, routes, groups and backends are missing, because the node
        /// cannot spare the memory for them.
        Gauge "weir_metrics_partial" => page.value(u64::from(facts.is_partial));
        /// Newest epoch published to the workers.
        Gauge "weir_epoch" => page.value(facts.epoch.revision());
        /// Changes of discovered backends since the newest revision of the configuration.
        Gauge "weir_discovery_updates" => page.value(facts.epoch.found());
        /// Epochs published to the workers.
        Counter "weir_epochs_published_total" => page.value(control.published.read());
        /// Revisions of the store that this node rejected or could not serve.
        Counter "weir_store_rejected_revisions_total" => page.value(control.unserved.read());
        /// Failed upgrades, after which this process continued.
        Counter "weir_upgrade_failures_total" => page.value(control.upgrade_failures.read());
        /// Unix time at which the newest epoch was published.
        Gauge "weir_epoch_published_timestamp_seconds" =>
            page.seconds("", control.published_unix_micros.read());
        /// Failed name lookups.
        Counter "weir_resolve_failures_total" => page.value(control.resolve_failures.read());
        /// Times a backends file could not be used.
        Counter "weir_backends_file_failures_total" => page.value(control.file_failures.read());
        /// Backends left out because of their addresses: those of weir's own interfaces, and unix
        /// sockets that a shared store or a backends file lists.
        Counter "weir_backends_rejected_total" => page.value(control.rejected_backends.read());
    }
    health(page, &control.health);
    metrics! { page;
        /// Time from publishing a routing table until every worker uses it.
        Histogram "weir_epoch_adoption_seconds" =>
            page.histogram("", &LISTENER_BOUNDS, once(&control.adoption));
        /// Time from the request for a change until it is validated, stored and published.
        Histogram "weir_change_seconds" =>
            page.histogram("", &LISTENER_BOUNDS, once(&control.changes));
    }
    if !facts.certificates.is_empty() {
        metrics! { page;
            /// Unix time at which a certificate or a revocation list expires.
            Gauge "weir_certificate_expiry_timestamp_seconds" =>
                for (file, expiry) in &facts.certificates {
                    page.sample(&labels(&[("file", file)]), *expiry);
                };
        }
    }
    if !facts.token_keys.is_empty() {
        metrics! { page;
            /// Usable keys of an issuer of JSON web tokens.
            Gauge "weir_jwt_keys" =>
                for keys in &facts.token_keys {
                    page.sample(&labels(&[("url", &keys.url)]), keys.count);
                };
            /// Time since the keys of an issuer were fetched, which happens every five minutes.
            Gauge "weir_jwt_keys_age_seconds" =>
                for keys in &facts.token_keys {
                    page.sample(&labels(&[("url", &keys.url)]), keys.age_seconds);
                };
        }
    }
    let trials = control.trials.iter().map(|count| count.read());
    metrics! { page;
        /// Configuration reloads, by result.
        Counter "weir_reloads_total" => page.by("result", [
            ("ok", control.reloads.read()),
            ("rejected", control.reload_failures.read()),
        ]);
        /// 1 if the configuration file has settings that are not in effect, because the store does
        /// not contain them.
        Gauge "weir_config_file_ignored" => page.value(control.file_ignored.read());
        /// Keys of stateful shard rules that are held.
        Gauge "weir_shard_holds" => page.value(control.holds.read());
        /// 1 while this node gives some clients a change on trial.
        Gauge "weir_trial_running" => page.value(control.trial_running.read());
        /// Trials of changes that have ended, by result.
        Counter "weir_trials_total" => page.by("result", TRIAL_RESULTS.iter().zip(trials));
    }
    if control.kubernetes.watches.read() > 0 {
        kubernetes(page, &control.kubernetes);
    }
}

fn health(page: &mut MetricsWriter, stats: &HealthStats) {
    metrics! { page;
        /// Active health checks, by result.
        Counter "weir_checks_total" => page.by("result", stats.checks.iter());
        /// Agent checks, by result.
        Counter "weir_agent_checks_total" => page.by("result", stats.agents.iter());
        /// Load probes of backends, by result.
        Counter "weir_load_probes_total" => page.by("result", stats.load_probes.iter());
        /// Scrapes of backend metrics, by result.
        Counter "weir_scrapes_total" => page.by("result", stats.scrapes.iter());
        /// State changes of group circuit breakers, by new state.
        Counter "weir_breaker_transitions_total" => page.by("to", stats.breakers.iter());
        /// Backend status changes to up, down, draining or maintenance, by source.
        Counter "weir_backend_transitions_total" => page.by("source", stats.transitions.iter());
        /// Heartbeats accepted, in full or without their load figures.
        Counter "weir_heartbeats_total" => page.by("result", stats.heartbeats.iter());
        /// Heartbeats rejected, by reason.
        Counter "weir_heartbeats_rejected_total" => page.by("reason", stats.rejected.iter());
    }
}

fn kubernetes(page: &mut MetricsWriter, stats: &KubernetesStats) {
    metrics! { page;
        /// Watches of the API server that are interrupted; the node serves what it knows.
        Gauge "weir_kubernetes_watches_interrupted" => page.value(stats.watches_interrupted.read());
        /// Resources whose current version is not served, or not for all of its hosts.
        Gauge "weir_kubernetes_resources_rejected" => page.value(stats.resources_rejected.read());
        /// 1 while this node holds the Lease, and so writes statuses and Events.
        Gauge "weir_kubernetes_lease_held" => page.value(stats.holds_lease.read());
    }
}

pub(super) fn shared_store(page: &mut MetricsWriter, stats: &StoreStats, age_micros: u64) {
    metrics! { page;
        /// Time since this node last verified that it has the newest revision of the store.
        Gauge "weir_store_age_seconds" => page.seconds("", age_micros);
        /// Size of the database of the etcd member in use.
        Gauge "weir_store_db_bytes" => page.value(stats.db_bytes.read());
        /// Database size at which etcd rejects all writes; its default of 2 GiB if unknown.
        Gauge "weir_store_db_quota_bytes" => page.value(stats.db_quota_bytes.read());
        /// Changes that the etcd member in use has not applied yet.
        Gauge "weir_store_member_lag" => page.value(stats.member_lag.read());
        /// Linearizable reads of changes in the store.
        Counter "weir_store_reads_total" => page.value(stats.reads.read());
        /// Reads to which no member responded, or whose result was not trusted.
        Counter "weir_store_read_failures_total" => page.value(stats.read_failures.read());
        /// Transactions sent to the store by this node.
        Counter "weir_store_writes_total" => page.value(stats.writes.read());
        /// Failed transactions.
        Counter "weir_store_write_failures_total" => page.value(stats.write_failures.read());
        /// Transactions that conflicted with another node's and were evaluated again.
        Counter "weir_store_conflicts_total" => page.value(stats.conflicts.read());
        /// Watches started, including restarts after a failure.
        Counter "weir_store_watches_total" => page.value(stats.watches.read());
        /// Times a watch reported a possible change.
        Counter "weir_store_watch_events_total" => page.value(stats.watch_events.read());
        /// Times this node registered its address in etcd under a new lease.
        Counter "weir_store_registrations_total" => page.value(stats.registrations.read());
        /// Failed writes of the node's local copy of the store.
        Counter "weir_store_copy_failures_total" => page.value(stats.copy_failures.read());
    }
}

pub(super) fn access_log(page: &mut MetricsWriter, log: &LogStats) {
    metrics! { page;
        /// Lines written to the access log.
        Counter "weir_access_log_lines_total" => page.value(log.lines.read());
        /// Bytes written to the access log.
        Counter "weir_access_log_bytes_total" => page.value(log.bytes.read());
        /// Access log lines that could not be written.
        Counter "weir_access_log_lost_total" => page.value(log.lost.read());
        /// Access log batches that could not be written completely.
        Counter "weir_access_log_write_errors_total" => page.value(log.write_errors.read());
        /// Spans accepted by the trace collector.
        Counter "weir_trace_spans_exported_total" => page.value(log.spans_exported.read());
        /// Spans dropped because the queue to the collector was full.
        Counter "weir_trace_spans_dropped_total" => page.value(log.spans_dropped.read());
        /// Spans not accepted by the trace collector.
        Counter "weir_trace_spans_rejected_total" => page.value(log.spans_rejected.read());
    }
}

pub(super) fn process(page: &mut MetricsWriter, process: &ProcessFacts) {
    metrics! { page;
        /// User and system CPU time used.
        Counter "process_cpu_seconds_total" => page.seconds("", process.cpu_micros);
        /// Unix time at which the process started.
        Gauge "process_start_time_seconds" => page.seconds("", process.started_unix_micros);
        /// Resident memory.
        Gauge "process_resident_memory_bytes" => page.value(process.resident_bytes);
        /// Virtual memory.
        Gauge "process_virtual_memory_bytes" => page.value(process.virtual_bytes);
        /// Threads.
        Gauge "process_threads" => page.value(process.threads);
        /// Open descriptors.
        Gauge "process_open_fds" => page.value(process.open_fds);
        /// Maximum number of open descriptors.
        Gauge "process_max_fds" => page.value(process.max_fds);
    }
}
