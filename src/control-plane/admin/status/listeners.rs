//! Requests, responses and latencies of listeners.

use weir_balance::route::matcher::Destination;
use weir_balance::route::site::Route;
use weir_balance::table::Table;
use weir_control::tables::metadata::TableMetadata;
use weir_planner::registry::ListenerEntry;
use weir_state as state;
use weir_telemetry::quantiles::Buckets;

use super::latency;

/// Maximum number of destinations named for one listener.
const LEADS_MAX: usize = 16;

pub(super) fn all(view: &TableMetadata) -> Vec<state::Listener> {
    let entries = view.listeners().iter();
    entries.map(|entry| listener(entry, &view.table)).collect()
}

/// Returns the groups and shard rules that receive the requests of some routes and those that match
/// none, each once.
pub(super) fn leads_to<'r>(
    routes: impl IntoIterator<Item = &'r Route>,
    others: Option<Destination>,
    table: &Table,
) -> Vec<String> {
    let of_routes = routes.into_iter().filter_map(|route| route.destination);
    // A listener may have thousands of sites, so names are written only for different destinations.
    let mut found = Vec::new();
    for destination in of_routes.chain(others) {
        if destination != Destination::Local && !found.contains(&destination) {
            found.push(destination);
        }
        if found.len() == LEADS_MAX {
            break;
        }
    }
    let mut names = Vec::new();
    for destination in found {
        let name = match destination {
            Destination::Group(group) => table.group(group).name().to_string(),
            Destination::Local => continue,
            Destination::Shard(rule) => format!("shard {}", table.shard(rule).name),
        };
        // The same group with other labels is another destination.
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

fn listener(entry: &ListenerEntry, table: &Table) -> state::Listener {
    let now = table.listener(entry.slot);
    let buckets = Buckets::from_histograms(entry.stats.iter().map(|worker| &worker.latency));
    let micros = entry.stats.sum(|worker| worker.latency.sum_micros());
    let heads = Buckets::from_histograms(entry.stats.iter().map(|worker| &worker.head_latency));
    let head_micros = entry.stats.sum(|worker| worker.head_latency.sum_micros());
    state::Listener {
        protocol: now.map(|now| now.config.protocol.name().into()),
        leads_to: now.map_or_else(Vec::new, |now| {
            let routes = now.sites.iter().flat_map(|site| &site.routes);
            leads_to(routes, now.fallback.relay_to, table)
        }),
        duration_ms: latency(&buckets, micros),
        buckets: buckets.flat(),
        response_ms: latency(&heads, head_micros),
        response_buckets: heads.flat(),
        ..listener_counters(entry)
    }
}

/// Returns a listener with its counters, but without configuration and latencies.
pub(crate) fn listener_counters(entry: &ListenerEntry) -> state::Listener {
    state::Listener {
        name: entry.name.to_string(),
        address: entry.address.to_string(),
        live: entry.live,
        ..entry.stats.totals()
    }
}
