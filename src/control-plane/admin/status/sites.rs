//! Sites and their requests.
//!
//! A node may have tens of thousands of sites, so only the busiest of those that a client searches
//! for are returned, and none without a search.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use weir_balance::route::site::{Route, Site};
use weir_base::id::RouteSerial;
use weir_config::{SiteAccessLog, SiteConfig};
use weir_control::tables::metadata::TableMetadata;
use weir_state as state;
use weir_telemetry::stats::StatusCounts;

use super::listeners::leads_to;
use crate::recent::ResponseCounts;

/// Maximum number of sites that a response contains.
const SITES_MAX: usize = 100;

/// Maximum number of hosts named for one site of many.
const HOSTS_MAX: usize = 16;

/// Selects sites.
#[derive(Debug)]
pub(crate) enum SiteFilter {
    /// Those with this text in their name or in one of their hosts.
    Containing(String),
    /// The one with this name.
    Named(String),
}

impl SiteFilter {
    fn matches(&self, site: &Site) -> bool {
        match self {
            SiteFilter::Containing(text) => {
                let mut hosts = site.config.hosts.iter();
                text.is_empty()
                    || site.name().contains(text)
                    || hosts.any(|host| host.to_string().contains(text))
            }
            SiteFilter::Named(name) => **site.name() == **name,
        }
    }

    fn hosts_max(&self) -> usize {
        match self {
            SiteFilter::Containing(_) => HOSTS_MAX,
            SiteFilter::Named(_) => usize::MAX,
        }
    }
}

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
    let shown = found
        .into_iter()
        .map(|found| found.state(view, filter.hosts_max(), directory))
        .collect();
    (shown, count)
}

/// Returns the name of each site, with the number of its responses and of its 5xx responses.
pub(crate) fn site_counts(view: &TableMetadata) -> Vec<(Arc<str>, ResponseCounts)> {
    let all = select(view, &SiteFilter::Containing(String::new()));
    let counts = all.iter().map(|site| {
        let counts = ResponseCounts {
            all: site.requests,
            failed: site.failures,
        };
        (Arc::clone(&site.config.name), counts)
    });
    counts.collect()
}

fn select<'t>(view: &'t TableMetadata, filter: &SiteFilter) -> Vec<SelectedSite<'t>> {
    let mut found: Vec<SelectedSite<'_>> = Vec::new();
    let mut positions = HashMap::new();
    for listener in view.table.listeners.iter().flatten() {
        for site in listener.sites.iter() {
            let position = match positions.get(&**site.name()) {
                Some(position) => *position,
                None if filter.matches(site) => {
                    positions.insert(&**site.name(), found.len());
                    found.push(SelectedSite::new(&site.config));
                    found.len() - 1
                }
                None => continue,
            };
            found[position].add_listener(&listener.config.name, site);
        }
    }
    count_requests(view, &mut found);
    found
}

struct SelectedSite<'t> {
    config: &'t SiteConfig,
    /// The site as its listeners serve it: those without TLS may redirect instead.
    compiled: Vec<&'t Arc<Site>>,
    listeners: Vec<String>,
    requests: u64,
    failures: u64,
}

impl<'t> SelectedSite<'t> {
    fn new(config: &'t SiteConfig) -> SelectedSite<'t> {
        SelectedSite {
            config,
            compiled: Vec::new(),
            listeners: Vec::new(),
            requests: 0,
            failures: 0,
        }
    }

    fn add_listener(&mut self, name: &str, site: &'t Arc<Site>) {
        if !self.compiled.iter().any(|known| Arc::ptr_eq(known, site)) {
            self.compiled.push(site);
        }
        // A listener has an entry in the table for each of its addresses.
        if self.listeners.last().is_none_or(|last| last != name) {
            self.listeners.push(name.to_owned());
        }
    }

    fn routes(&self) -> impl Iterator<Item = &'t Route> + use<'t> {
        let compiled = self.compiled.clone().into_iter();
        compiled.flat_map(|site| &site.routes)
    }

    fn add(&mut self, counts: &StatusCounts) {
        self.requests += counts.total();
        self.failures += counts.failed();
    }

    fn state(self, view: &TableMetadata, hosts_max: usize, directory: &Path) -> state::Site {
        let config = self.config;
        let hosts = config.hosts.iter().take(hosts_max);
        state::Site {
            name: config.name.to_string(),
            hosts: hosts.map(ToString::to_string).collect(),
            leads_to: leads_to(self.routes(), None, &view.table),
            listeners: self.listeners,
            requests: self.requests,
            failures: self.failures,
            access_log: match &config.access_log {
                Some(SiteAccessLog::File(file)) => Some(state::SiteLog {
                    file: directory.join(&*file.path).display().to_string(),
                    format: file.format.name().into(),
                }),
                _ => None,
            },
        }
    }
}

/// Adds the requests that backends have counted by route, and those that reached no backend.
fn count_requests(view: &TableMetadata, found: &mut [SelectedSite<'_>]) {
    let mut owners: HashMap<RouteSerial, usize> = HashMap::new();
    for (position, found) in found.iter_mut().enumerate() {
        for route in found.routes() {
            // Several routes may share their counters.
            if owners.insert(route.account.serial, position).is_none() {
                for counts in route.account.unplaced.iter() {
                    found.add(counts);
                }
            }
        }
    }
    for backend in view.backends() {
        for worker in backend.stats.iter() {
            worker.answered.visit(|route, counts| {
                if let Some(position) = route.and_then(|route| owners.get(&route)) {
                    found[*position].add(counts);
                }
            });
        }
    }
}
