//! Finds the clients and rate limits behind the keys that workers count.

use std::cmp::Reverse;

use weir_balance::admission::access::ClientRate;
use weir_balance::table::Table;
use weir_telemetry::top::{LimitedClient, SketchSummary, client_name, client_of_key};

/// Returns the rate limits of all listeners. Those of a site appear for each of its listeners.
pub(crate) fn limits(table: &Table) -> impl Iterator<Item = &ClientRate> {
    let listeners = table.listeners.iter().flatten();
    let rules = listeners.flat_map(|listener| {
        let of_sites = listener.sites.iter().flat_map(|site| {
            let of_routes = site
                .routes
                .iter()
                .filter_map(|route| route.access.as_deref());
            site.access.as_deref().into_iter().chain(of_routes)
        });
        listener.clients.access.iter().chain(of_sites)
    });
    rules.flat_map(|rules| rules.rates())
}

/// Returns the clients that were rejected with the number of times, the highest first.
pub(crate) fn rejected_clients(limited: &SketchSummary) -> Vec<(LimitedClient, u64)> {
    let each = limited
        .keys()
        .filter_map(|(key, sums)| Some((LimitedClient::from_key(key)?, sums.requests)));
    let mut rejected: Vec<_> = each.collect();
    rejected.sort_by_key(|(_, count)| Reverse(*count));
    rejected
}

pub(crate) fn name_of_client(key: &[u8]) -> Option<String> {
    client_of_key(key).map(client_name)
}
