//! `/v1/status`: this node, its listeners and groups, and the other nodes.

mod backends;
mod listeners;
mod members;
mod node;
mod overload;
mod shards;
mod sites;
mod trial;

use std::sync::Arc;
use std::time::SystemTime;

pub(super) use backends::{BackendFilter, backend_counters, backend_name, backends};
pub(super) use listeners::listener_counters;
pub(super) use shards::Shares;
pub(super) use trial::trial;
use weir_balance::table::Group;
use weir_config::{AddressRejection, PolicyKind};
use weir_planner::compile::RejectedBackend;
use weir_runtime::clock::unix_micros;
use weir_runtime::clock::unix_millis;
use weir_state as state;
use weir_telemetry::quantiles::{Buckets, Quantiles};
use weir_telemetry::totals::overload_totals;

use super::{ApiContext, attention};
use crate::site_selection::SiteFilter;
use weir_access_log::{AccessLogOutput, LogTarget};
use weir_control::health::HealthHandle;
use weir_control::tables::metadata::TableMetadata;
use weir_control::tables::publisher::PublishProgress;
use weir_store::{Following, Reachability};

/// Maximum number of health transitions returned: the latest ones of all backends together.
const EVENTS_MAX: usize = 50;

/// Maximum number of writers in the status. Each group has its own too.
const WRITERS_MAX: usize = 100;

pub(super) fn token_keys(view: &TableMetadata) -> Vec<state::TokenKeys> {
    let reports = view.token_keys().into_iter();
    let shown = reports.map(|report| state::TokenKeys {
        url: report.url,
        count: report.count as u64,
        age_seconds: report.age.as_secs(),
        failure: report.failure,
    });
    shown.collect()
}

/// Returns the response of `/v1/status`, with the selected backends and sites. Without those and
/// the groups, it takes so little memory that even a full node can make it.
pub(super) async fn status(
    sources: &Arc<ApiContext>,
    has_groups: bool,
    filter: Option<&BackendFilter>,
    site_filter: Option<&SiteFilter>,
) -> state::Status {
    attention::scan_for_hanging(sources).await;
    let current = sources.node.view.load_full();
    let view = current.as_deref();
    let shards = match view {
        Some(view) => sources.shares.for_table(&view.table).await,
        None => Vec::new(),
    };
    let progress = sources.node.progress.borrow().clone();
    let snapshot = sources.node.handle.snapshot();
    let health = sources.node.handle.health();
    let (sites, sites_found) = match (view, site_filter) {
        (Some(view), Some(filter)) => sites::sites(view, filter, &sources.node.logs.site_directory),
        _ => (Vec::new(), 0),
    };
    let groups = view
        .into_iter()
        .flat_map(|view| view.table.whole_groups())
        .map(|group| group_state(group, health))
        .filter(|group| has_groups || attention::is_reported(group))
        .collect();
    let mut status = state::Status {
        at_ms: unix_millis(),
        node: node::this(sources, &progress),
        epoch: epoch(sources, &progress),
        workers: node::workers(sources, &progress, view),
        store: sources
            .node
            .store
            .following
            .as_ref()
            .map(|following| store(following, sources)),
        cluster: members::all(sources),
        system: sources.system(),
        attention: Vec::new(),
        profile: sources.node.monitor.last_minute().to_profile(),
        overload: overload_totals(&sources.node.workers),
        access_log: sources
            .node
            .logs
            .access_log
            .output()
            .map(|log| access_log(&log, sources)),
        listeners: view.map(listeners::all).unwrap_or_default(),
        shards,
        groups,
        backends: match (view, filter) {
            (Some(view), Some(filter)) => backends(view, &snapshot, health, filter),
            _ => Vec::new(),
        },
        sites,
        sites_found,
        events: health.events(EVENTS_MAX),
        backends_rejected: view
            .map(|view| view.rejected.iter().map(rejected_backend).collect())
            .unwrap_or_default(),
        trial: snapshot
            .document
            .last_trial()
            .map(|last| trial(sources, last)),
        token_keys: view.map(token_keys).unwrap_or_default(),
        writers: view
            .into_iter()
            .flat_map(|view| view.table.whole_groups())
            .filter_map(|group| group_writer(group, health))
            .take(WRITERS_MAX)
            .collect(),
        policies: PolicyKind::ALL
            .iter()
            .map(|policy| policy.name().into())
            .collect(),
    };
    status.attention = attention::list(sources, view, &status);
    if !has_groups {
        status.groups.clear();
    }
    status
}

fn epoch(sources: &ApiContext, progress: &PublishProgress) -> state::Epoch {
    let snapshot = sources.node.handle.snapshot();
    let lagging = progress.lagging_workers(progress.published);
    let view = sources.node.view.load();
    state::Epoch {
        published: progress.published.revision(),
        found: progress.published.found(),
        stragglers: lagging.iter().map(|worker| worker.0).collect(),
        revision: snapshot.revision.0,
        hash: format!("{:016x}", snapshot.content_hash()),
        backends_hash: view
            .as_ref()
            .map(|view| format!("{:016x}", view.backends_hash)),
    }
}

/// Reports where the access log is, so that `weir ctl log` finds it.
fn access_log(log: &AccessLogOutput, sources: &ApiContext) -> state::AccessLog {
    let file = match &log.target {
        LogTarget::File(path) if path.as_os_str() != "-" => std::path::absolute(path).ok(),
        LogTarget::File(_) | LogTarget::Datagrams(..) => None,
    };
    let counts = sources.node.logs.stats.as_deref();
    state::AccessLog {
        to: log.target.to_string(),
        file: file.map(|path| path.display().to_string()),
        format: log.format.name().into(),
        lines: counts.map_or(0, |counts| counts.lines.read()),
        lost: counts.map_or(0, |counts| counts.lost.read()),
    }
}

fn rejected_backend(rejected: &RejectedBackend) -> state::RejectedBackend {
    state::RejectedBackend {
        group: rejected.group.to_string(),
        backend: rejected.backend.to_string(),
        address: rejected.address.to_string(),
        interface: match rejected.rejection {
            AddressRejection::Own(interface) => Some(interface.to_string()),
            AddressRejection::ForeignSocket => None,
        },
        problem: format!("{}; {}", rejected.rejection, rejected.rejection.fix()),
    }
}

/// Reports the state of a shared store.
fn store(following: &Following, sources: &ApiContext) -> state::Store {
    let feed = following.feed.borrow();
    let (sight, why) = match &feed.sight {
        Reachability::Away(why) => (state::StoreSight::Away, Some(why)),
        Reachability::Current => (state::StoreSight::Current, None),
        Reachability::Untrusted(why) => (state::StoreSight::Untrusted, Some(why)),
    };
    state::Store {
        sight,
        why: why.map(ToString::to_string),
        revision: feed.content.revision.0,
        served: sources.node.handle.snapshot().revision.0,
        age_seconds: following.stats.age(SystemTime::now()).as_secs_f64(),
        unserved: following.unserved.load().as_ref().map(ToString::to_string),
        full: following
            .faults
            .full
            .load()
            .as_ref()
            .map(ToString::to_string),
        copy_fault: following
            .faults
            .copy
            .load()
            .as_ref()
            .map(ToString::to_string),
    }
}

pub(super) fn group_state(group: &Group, health: &HealthHandle) -> state::Group {
    let limit = group.auto_limit().status(unix_micros());
    state::Group {
        name: group.name().to_string(),
        policy: Some(group.policy().kind().name().into()),
        panics: health.is_panicking(group.slot()),
        breaker: group.standing().breaker().name().into(),
        waiting: group.queue().waiting(),
        overload: overload::group_overload(group, limit),
        backlog: limit.map(|limit| overload::backlog(group, limit)),
        auto_limit: overload::auto_limit(group, limit),
        writer: group_writer(group, health),
    }
}

fn group_writer(group: &Group, health: &HealthHandle) -> Option<state::GroupWriter> {
    if !group.is_failover() {
        return None;
    }
    let writer = health.writer(group.slot())?;
    Some(state::GroupWriter {
        group: group.name().to_string(),
        backend: writer.id,
        address: writer.address,
        since_ms: writer.since_ms,
        reason: writer.reason,
    })
}

/// Returns the percentiles of a latency whose sum is `micros`.
fn latency(buckets: &Buckets, micros: u64) -> state::Latency {
    let Quantiles {
        count,
        p50,
        p90,
        p99,
        p999,
        max,
        ..
    } = buckets.quantiles();
    state::Latency {
        count,
        mean: micros as f64 / count.max(1) as f64 / 1e3,
        p50: millis(p50),
        p90: millis(p90),
        p99: millis(p99),
        p999: millis(p999),
        max: millis(max),
    }
}

fn millis(micros: u64) -> f64 {
    micros as f64 / 1e3
}
