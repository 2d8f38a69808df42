//! Routes and shard rules of a stored configuration that cannot be served safely.

use std::collections::BTreeSet;

use weir_balance::route::shard::key::KeySource;
use weir_balance::table::Table;
use weir_state::{AttentionKind, AttentionSubject, Severity};

use super::AttentionList;

pub(super) fn find(list: &mut AttentionList, table: &Table) {
    find_shards(list, table);
    let mut seen = BTreeSet::new();
    let listeners = table.listeners.iter().flatten();
    let restricted = listeners.filter(|listener| listener.features.has_access_rules);
    for site in restricted.flat_map(|listener| listener.sites.iter()) {
        let name = site.name();
        for (route, header) in site.closed_routes() {
            if seen.insert((name, &route.name)) {
                let reason = if site.identity_headers.contains(header) {
                    "is set only after the route has been chosen"
                } else {
                    "counts only from trusted_proxies"
                };
                let text = format!(
                    "route {} of site {name} responds with 503: it tests {header}, which {reason}",
                    route.name
                );
                list.add(Severity::Critical, AttentionKind::RouteClosed, text)
                    .about(AttentionSubject::Site(name.to_string()));
            }
        }
    }
}

fn find_shards(list: &mut AttentionList, table: &Table) {
    for rule in &table.shards {
        let sources = match &rule.source {
            KeySource::Joined(sources) => &sources[..],
            source => std::slice::from_ref(source),
        };
        let mut headers = sources.iter().filter_map(KeySource::header);
        if let Some(header) = headers.find(|name| is_never_seen(name, table)) {
            let name = &rule.name;
            let text = format!(
                "shard rule {name} finds no key: {header} counts only from trusted_proxies"
            );
            list.add(Severity::Critical, AttentionKind::RouteClosed, text)
                .about(AttentionSubject::Shard(name.to_string()));
        }
    }
}

/// Reports whether no listener accepts a header, and no login sets it.
fn is_never_seen(name: &str, table: &Table) -> bool {
    let mut listeners = table.listeners.iter().flatten().peekable();
    listeners.peek().is_some()
        && listeners.all(|listener| {
            listener.clients.trusted_proxies.is_empty()
                && listener.config.is_forwarding_header(name)
                && !listener
                    .sites
                    .iter()
                    .any(|site| site.identity_headers.contains(name))
        })
}
