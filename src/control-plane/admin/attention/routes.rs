//! Routes of a stored configuration that cannot be served safely.

use std::collections::BTreeSet;

use weir_balance::table::Table;
use weir_state::{AttentionKind, AttentionSubject, Severity};

use super::AttentionList;

pub(super) fn find(list: &mut AttentionList, table: &Table) {
    let mut seen = BTreeSet::new();
    let listeners = table.listeners.iter().flatten();
    let restricted = listeners.filter(|listener| listener.has_access_rules);
    for site in restricted.flat_map(|listener| listener.sites.iter()) {
        let name = site.name();
        for (route, header) in site.closed_routes() {
            if seen.insert((name, &route.name)) {
                let text = format!(
                    "route {} of site {name} responds with 503: it tests {header}, which is set \
                     only after the route has been chosen",
                    route.name
                );
                list.add(Severity::Critical, AttentionKind::RouteClosed, text)
                    .about(AttentionSubject::Site(name.to_string()));
            }
        }
    }
}
