//! Selects sites of the routing table, and counts their requests on all listeners.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::route::site::{Route, Site};
use weir_config::SiteConfig;
use weir_control::tables::metadata::TableMetadata;
use weir_telemetry::traffic::Reading;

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
}

/// Returns the sites that match a filter, with their requests.
pub(crate) fn select<'t>(view: &'t TableMetadata, filter: &SiteFilter) -> Vec<SelectedSite<'t>> {
    let mut found: Vec<SelectedSite<'_>> = Vec::new();
    let mut positions = HashMap::new();
    for listener in view.table.listeners.iter().flatten() {
        for site in listener.sites.iter() {
            let position = match positions.get(&**site.name()) {
                Some(position) => *position,
                None if filter.matches(site) => {
                    positions.insert(&**site.name(), found.len());
                    found.push(SelectedSite::new(site));
                    found.len() - 1
                }
                None => continue,
            };
            found[position].add_listener(&listener.config.name, site);
        }
    }
    found
}

pub(crate) struct SelectedSite<'t> {
    pub(crate) config: &'t SiteConfig,
    /// The site as its listeners serve it: those without TLS may redirect instead.
    compiled: Vec<&'t Arc<Site>>,
    pub(crate) listeners: Vec<String>,
    pub(crate) requests: u64,
    pub(crate) failures: u64,
}

impl<'t> SelectedSite<'t> {
    fn new(site: &'t Site) -> SelectedSite<'t> {
        let reading = Reading::from_site(&site.account().stats, Duration::ZERO);
        let ended = reading.since(&Reading::default()).ended();
        SelectedSite {
            config: &site.config,
            compiled: Vec::new(),
            listeners: Vec::new(),
            requests: ended.requests as u64,
            failures: ended.failures as u64,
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

    pub(crate) fn routes(&self) -> impl Iterator<Item = &'t Route> + use<'t> {
        let compiled = self.compiled.clone().into_iter();
        compiled.flat_map(|site| &site.routes)
    }
}
