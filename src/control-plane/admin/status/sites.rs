//! Sites and their requests.
//!
//! A node may have tens of thousands of sites, so only the busiest of those that a client searches
//! for are returned, and none without a search.

use std::path::Path;

use weir_config::SiteAccessLog;
use weir_control::tables::metadata::TableMetadata;
use weir_state as state;

use super::listeners::leads_to;
use crate::site_selection::{SelectedSite, SiteFilter, select};

/// Maximum number of sites that a response contains.
const SITES_MAX: usize = 100;

/// Maximum number of hosts named for one site of many.
const HOSTS_MAX: usize = 16;

/// Returns the selected sites with the most requests, and the number of all selected ones.
/// `directory` has the access logs of sites.
pub(super) fn sites(
    view: &TableMetadata,
    filter: &SiteFilter,
    directory: &Path,
) -> (Vec<state::Site>, usize) {
    let mut found = select(view, filter);
    found.sort_by(|a, b| {
        let order = b.requests.cmp(&a.requests);
        order.then_with(|| a.config.name.cmp(&b.config.name))
    });
    let count = found.len();
    found.truncate(SITES_MAX);
    let hosts_max = match filter {
        SiteFilter::Containing(_) => HOSTS_MAX,
        SiteFilter::Named(_) => usize::MAX,
    };
    let shown = found
        .into_iter()
        .map(|found| site_state(found, view, hosts_max, directory))
        .collect();
    (shown, count)
}

fn site_state(
    site: SelectedSite<'_>,
    view: &TableMetadata,
    hosts_max: usize,
    directory: &Path,
) -> state::Site {
    let config = site.config;
    let hosts = config.hosts.iter().take(hosts_max);
    state::Site {
        name: config.name.to_string(),
        hosts: hosts.map(ToString::to_string).collect(),
        leads_to: leads_to(site.routes(), None, &view.table),
        listeners: site.listeners,
        requests: site.requests,
        failures: site.failures,
        access_log: match &config.access_log {
            Some(SiteAccessLog::File(file)) => Some(state::SiteLog {
                file: directory.join(&*file.path).display().to_string(),
                format: file.format.name().into(),
            }),
            _ => None,
        },
    }
}
