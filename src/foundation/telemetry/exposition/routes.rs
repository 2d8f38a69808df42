//! The metric of responses by site, route, group, backend and status.
//!
//! A request counts for its last backend, even if the response is weir's own because that backend
//! failed. Requests that reached no backend have no group and no backend. Requests that matched no
//! route have no route; they went to the group of the site or were rejected. Requests for a host
//! that no site has are counted for their listener.

use std::collections::HashMap;

use weir_base::id::RouteSerial;

use crate::exposition::backends::BackendSeries;
use crate::exposition::page::{MetricKind, MetricsWriter, labels};
use crate::exposition::tally::RouteTotals;
use crate::exposition::{BackendDetail, MetricsSnapshot};

/// The label for the routes that a backend counts together.
const OTHERS: &str = "route=\"*\"";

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
        for worker in route.unplaced.iter() {
            tally.add(Some(route.serial), worker);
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
