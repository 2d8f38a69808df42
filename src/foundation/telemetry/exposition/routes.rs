//! The metrics of sites, and that of responses by site, route, group, backend and status.
//!
//! A request counts for its last backend, even if the response is weir's own because that backend
//! failed. Requests that reached no backend have no group and no backend. Requests that matched no
//! route have no route; they went to the group of the site or were rejected. Requests for a host
//! that no site has are counted for their listener.

use std::collections::HashMap;

use strum::VariantArray;
use weir_base::id::RouteSerial;
use weir_state::AttentionSubject;

use crate::exposition::backends::BackendSeries;
use crate::exposition::page::{MetricKind, MetricsWriter, labels, metrics};
use crate::exposition::tally::RouteTotals;
use crate::exposition::{BackendDetail, MetricsSnapshot};
use crate::outcome::OutcomeKind;

/// The label for the routes that a backend counts together.
const OTHERS: &str = "route=\"*\"";

pub(super) fn sites(page: &mut MetricsWriter, facts: &MetricsSnapshot<'_>) {
    let sites = facts.routes.iter().filter(|route| route.route.is_empty());
    let incidents = facts
        .incidents
        .iter()
        .filter(|(_, incident)| incident.is_widespread);
    metrics! { page;
        /// Requests of a site, by outcome. A series appears with its first request.
        Counter "weir_site_outcomes_total" => for site in sites {
            for &kind in OutcomeKind::VARIANTS {
                let count = site.stats.sum(|worker| worker.site.read(kind));
                if count > 0 {
                    page.sample_by(&labels(&[("site", site.site)]), "outcome", kind.name(), count);
                }
            }
        };
        /// Share of the recent requests that were not served or still hang. A listener or site has
        /// a series only while that needs attention, and is not confined to one client.
        Gauge "weir_requests_unserved_ratio" => for (subject, incident) in incidents {
            let labels = match subject {
                AttentionSubject::Listener(name) => labels(&[("listener", name)]),
                AttentionSubject::Site(name) => labels(&[("site", name)]),
                _ => continue,
            };
            let share = incident.rates.volume().failed_share();
            page.thousandths(&labels, (share * 1e3).round() as u64);
        };
    }
}

pub(super) fn requests(
    page: &mut MetricsWriter,
    facts: &MetricsSnapshot<'_>,
    backends: &BackendSeries<'_>,
) {
    page.family(
        "weir_requests_total",
        MetricKind::Counter,
        "Requests, by route, last backend and status returned to the client.",
    );
    let names: HashMap<RouteSerial, String> = facts
        .routes
        .iter()
        .map(|route| {
            let pairs = match (route.site, route.route) {
                ("", listener) => vec![("listener", listener)],
                (site, "") => vec![("site", site)],
                (site, route) => vec![("site", site), ("route", route)],
            };
            (route.serial, labels(&pairs))
        })
        .collect();
    let mut tally = RouteTotals::default();
    for (labels, backends) in backends {
        for worker in backends.iter().flat_map(|facts| facts.stats.iter()) {
            worker
                .responded
                .visit(|route, counts| tally.add(route, counts));
        }
        if facts.detail != BackendDetail::Listener {
            write_totals(page, &names, &mut tally, labels);
        }
    }
    for route in &facts.routes {
        for worker in route.stats.iter() {
            tally.add(Some(route.serial), &worker.unplaced);
        }
    }
    write_totals(page, &names, &mut tally, "");
}

/// Writes the counts in `tally` with the labels of a backend, and empties it.
fn write_totals(
    page: &mut MetricsWriter,
    names: &HashMap<RouteSerial, String>,
    tally: &mut RouteTotals,
    backend: &str,
) {
    tally.take(|route, code, count| {
        // Routes that were removed are not in `names`, and are left out.
        let name = route.map_or(Some(OTHERS), |route| names.get(&route).map(String::as_str));
        if let Some(name) = name {
            page.sample_with_code(&[name, backend], code, count);
        }
    });
}
