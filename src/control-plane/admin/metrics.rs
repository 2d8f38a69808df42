//! The metrics page. Where it shows the same as the admin API, it is made from the same state.

use std::collections::HashMap;
use std::time::SystemTime;

use strum::VariantArray;
use weir_balance::backends::breaker::Overflow;
use weir_balance::backends::judgement::estimate;
use weir_balance::backends::limit::Limited;
use weir_balance::table::{BackendState, Group, Table};
use weir_base::id::{BackendIndex, BackendSlot};
use weir_config::Priority;
use weir_control::cluster::ClusterHandle;
use weir_control::health::{HealthBrief, HealthHandle};
use weir_control::process;
use weir_control::tables::metadata::TableMetadata;
use weir_health::status::{BackendRole, HealthStatus};
use weir_telemetry::exposition::{
    self, BackendFacts, EstimateFacts, GroupFacts, ListenerFacts, MetricsSnapshot, PageParts,
    RouteFacts,
};
use weir_tls::TlsFiles;

use super::status::{backend_counters, group_state, listener_counters, token_keys};
use super::{ApiContext, VERSION, budget};

/// The memory for the metrics of a backend, a group and a route while a page is written.
const BACKEND_BYTES: usize = 1536;
const GROUP_BYTES: usize = 1024;
const ROUTE_BYTES: usize = 256;

/// Writes the page in parts. A node that cannot spare the memory for its backends, groups and
/// routes leaves them out, because its own metrics are needed most when it is full.
pub(super) fn render(sources: &ApiContext, parts: PageParts) {
    let current = sources.node.view.load_full();
    let view = current.as_deref();
    let bytes = view.map_or(0, object_bytes) * sources.pages.in_progress();
    let is_partial = !budget::can_spare(sources, bytes as u64);
    let objects = if is_partial { None } else { view };
    let threads = sources
        .node
        .workers
        .iter()
        .map(|worker| process::thread_times(worker.thread.read()));
    let snapshot = sources.node.handle.snapshot();
    let progress = sources.node.progress.borrow().clone();
    let facts = MetricsSnapshot {
        certificates: expiry_times(&snapshot.facts.resolved.tls.files),
        token_keys: view.map(token_keys).unwrap_or_default(),
        version: VERSION,
        epoch: progress.published,
        adopted: progress
            .workers
            .iter()
            .map(|worker| worker.adopted)
            .collect(),
        detail: sources.detail,
        is_partial,
        listeners: view.map(listeners).unwrap_or_default(),
        routes: objects.map(routes).unwrap_or_default(),
        incidents: sources.node.monitor.incidents(),
        groups: objects
            .map(|view| groups(&view.table, sources.node.handle.health()))
            .unwrap_or_default(),
        backends: objects.map(backends).unwrap_or_default(),
        workers: &sources.node.workers,
        threads: threads.collect(),
        control: &sources.node.control,
        store: sources.node.store.following.as_ref().map(|store| {
            let age = store.stats.age(SystemTime::now());
            let micros = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
            (&*store.stats, micros)
        }),
        cluster: sources.node.cluster.as_ref().map(ClusterHandle::facts),
        log: sources.node.logs.stats.as_deref(),
        process: process::facts(sources.started),
    };
    exposition::render(&facts, parts);
}

fn object_bytes(view: &TableMetadata) -> usize {
    BACKEND_BYTES * view.backends().len()
        + GROUP_BYTES * view.table.groups.len()
        + ROUTE_BYTES * view.routes().len()
}

/// Returns when the certificates and revocation lists expire, with the names of their files.
fn expiry_times(files: &TlsFiles) -> Vec<(&str, u64)> {
    let certificates = files.certificates.sources().iter();
    let revocations = files.revocations.iter();
    certificates
        .filter_map(|source| {
            Some((
                &*source.place,
                source.certificate.as_ref()?.not_after.as_secs(),
            ))
        })
        .chain(
            revocations
                .filter_map(|(path, list)| Some((path.to_str()?, list.validity?[1].as_secs()))),
        )
        .collect()
}

fn listeners(view: &TableMetadata) -> Vec<ListenerFacts<'_>> {
    let facts = view.listeners().iter().map(|entry| ListenerFacts {
        listener: listener_counters(entry),
        stats: &entry.stats,
    });
    facts.collect()
}

fn routes(view: &TableMetadata) -> Vec<RouteFacts<'_>> {
    let facts = view.routes().iter().map(|entry| RouteFacts {
        site: &entry.site,
        route: &entry.name,
        serial: entry.account.serial,
        stats: &entry.account.stats,
    });
    facts.collect()
}

fn backends(view: &TableMetadata) -> Vec<BackendFacts<'_>> {
    let mut estimates = estimates(&view.table);
    // Previous backends without traffic are left out: a DNS name may have had many addresses.
    let entries = view.backends().iter();
    let shown = entries.filter(|entry| entry.live || entry.had_traffic());
    let facts = shown.map(|entry| {
        let word = entry.standing.word();
        let estimate = estimates.remove(&entry.slot).unwrap_or_default();
        BackendFacts {
            backend: backend_counters(entry),
            up: entry
                .live
                .then(|| word.is_up() && word.state() == BackendState::Ready),
            breaker: entry
                .load
                .reputation()
                .ejection()
                .map_or(0, |ejection| ejection.breaker() as u8),
            estimate,
            stats: &entry.stats,
        }
    });
    facts.collect()
}

fn groups(table: &Table, health: &HealthHandle) -> Vec<GroupFacts> {
    let statuses = health.statuses();
    let facts = table.whole_groups().map(|group| {
        let state = group_state(group, health);
        let breaker = group.breaker();
        let mut in_use = vec![("pending", u64::from(state.waiting))];
        let retries_max = breaker
            .limits
            .as_ref()
            .and_then(|limits| limits.retries_max);
        for (name, max, what) in [
            (
                "connections",
                breaker.connections_max(),
                Limited::Connections,
            ),
            ("requests", breaker.requests_max(), Limited::Requests),
            ("retries", retries_max, Limited::Retries),
        ] {
            if max.is_some() {
                in_use.push((name, u64::from(breaker.gate.taken(what))));
            }
        }
        let overflows = Overflow::VARIANTS
            .iter()
            .map(|&what| (what.name(), breaker.overflows.read(what)));
        let mut backends: Vec<_> = HealthStatus::VARIANTS
            .iter()
            .map(|status| (status.name(), 0))
            .collect();
        for backend in group.backends() {
            if let Some(status) = statuses.get(&backend.slot) {
                backends[*status as usize].1 += 1;
            }
        }
        let adaptive = state.auto_limit.as_ref().and_then(|found| found.limit);
        let limit = group.requests_limit().into_iter().chain(adaptive).min();
        let queue = &group.queue().waiting;
        let rejected = Priority::ALL
            .iter()
            .map(|priority| (priority.name(), queue.rejected(*priority)))
            .filter(|(_, count)| limit.is_some() || *count > 0);
        GroupFacts {
            roles: if group.config().check.selects_primary {
                count_roles(group, &health.briefs([group]))
            } else {
                Vec::new()
            },
            limit,
            rejected: rejected.collect(),
            prefixes: group
                .placement()
                .prefixes
                .as_ref()
                .map(|prefixes| prefixes.stats().clone()),
            backends,
            ejections: group.standing().ejections().by_cause.iter().collect(),
            session_moves: group.sessions().moves(),
            breaker: group.standing().breaker() as u8,
            overflows: overflows.collect(),
            in_use,
            group: state,
        }
    });
    facts.collect()
}

fn count_roles(
    group: &Group,
    briefs: &HashMap<BackendSlot, HealthBrief>,
) -> Vec<(&'static str, u64)> {
    let mut counts: Vec<_> = BackendRole::VARIANTS
        .iter()
        .map(|role| (role.into(), 0))
        .collect();
    for backend in group.backends() {
        if let Some(role) = briefs.get(&backend.slot).and_then(|brief| brief.role) {
            counts[role as usize].1 += 1;
        }
    }
    counts
}

/// Returns the adaptive policies' estimates of backends.
fn estimates(table: &Table) -> HashMap<BackendSlot, Option<EstimateFacts>> {
    let groups = table
        .whole_groups()
        .filter(|group| group.adaptive().is_some());
    let estimates = groups.flat_map(|group| {
        (0_u32..).zip(group.backends()).map(move |(at, backend)| {
            let estimate = estimate(group, BackendIndex(at));
            let facts = estimate.map(|estimate| EstimateFacts {
                latency_micros: estimate.latency_micros as u64,
                pace_permille: (estimate.pace * 1000.0) as u64,
            });
            (backend.slot, facts)
        })
    });
    estimates.collect()
}
