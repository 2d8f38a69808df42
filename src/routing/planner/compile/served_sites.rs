//! The sites that one listener serves. They are updated site by site, so that the cost of a change
//! does not depend on the number of sites that stay as they are.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use weir_balance::route::hosts::HostMap;
use weir_balance::route::site::Site;
use weir_balance::route::successors::SiteNames;
use weir_balance::route::trial::ListenerTrial;
use weir_config::{Config, ObjectList, is_trial_name};
use weir_trial::LiveTrial;

use super::sites::SiteChange;

/// The sites of a listener, with the indexes that lead to their positions.
#[derive(Clone, Default)]
pub(super) struct ServedSites {
    pub(super) sites: ObjectList<Site>,
    pub(super) hosts: HostMap,
    pub(super) names: SiteNames,
    pub(super) counts: SiteCounts,
    /// The positions of the sites with TLS settings of their own.
    pub(super) with_tls: OrdSet<usize>,
    pub(super) trial: Option<ListenerTrial>,
}

/// The numbers of sites that need a feature of their listener.
#[derive(Clone, Default)]
pub(super) struct SiteCounts {
    pub(super) with_access_rules: usize,
    pub(super) with_rules: usize,
    pub(super) with_redirect: usize,
    /// For each identity header.
    pub(super) with_header: OrdMap<Arc<str>, usize>,
}

/// A site before and after a change, as one listener serves it.
#[derive(Clone, Copy, Default)]
pub(super) struct ServedChange<'s> {
    previous: Option<&'s Arc<Site>>,
    current: Option<&'s Arc<Site>>,
}

/// Returns the changes for each listener of `config`, without those of sites on trial.
pub(super) fn changes_by_listener<'s>(
    config: &Config,
    changes: &'s [SiteChange],
) -> Vec<Vec<ServedChange<'s>>> {
    let mut by_listener = vec![Vec::new(); config.listeners.len()];
    for change in changes {
        if change.versions().any(|site| is_trial_name(site.name())) {
            continue;
        }
        let mut served = BTreeMap::<usize, ServedChange<'_>>::new();
        if let Some(previous) = &change.previous {
            for (position, listener) in config.serving_listeners(&previous.site.config) {
                served.entry(position).or_default().previous = Some(previous.on(listener));
            }
        }
        if let Some(current) = &change.now {
            for (position, listener) in config.serving_listeners(&current.site.config) {
                served.entry(position).or_default().current = Some(current.on(listener));
            }
        }
        for (position, change) in served {
            by_listener[position].push(change);
        }
    }
    by_listener
}

impl ServedSites {
    /// Applies changes. Each site that stays keeps its position, except that the last one takes the
    /// place of a site that is removed.
    pub(super) fn apply(&mut self, changes: &[ServedChange<'_>]) {
        let before = self.sites.clone();
        let mut added = Vec::new();
        let mut replaced = Vec::new();
        for change in changes {
            match (change.previous, change.current) {
                (Some(previous), Some(current)) => replaced.push((previous, current)),
                (Some(previous), None) => self.remove(previous),
                (None, current) => added.extend(current),
            }
        }
        self.replace(&replaced);
        for site in added {
            let position = self.push(site);
            self.hosts.insert(&site.config.hosts, position);
            self.names.insert(Arc::clone(site.name()), position);
        }
        self.index_tls(&before);
    }

    /// Adds the versions on trial of some sites. No host or name leads to them.
    pub(super) fn add_trial(&mut self, trial: &Arc<LiveTrial>, on_trial: &[&Arc<Site>]) {
        if on_trial.is_empty() {
            return;
        }
        let before = self.sites.clone();
        let mut positions = BTreeMap::new();
        for site in on_trial {
            let position = self.push(site);
            if let Some(current) = self.position(site) {
                positions.insert(current, position);
            }
        }
        self.index_tls(&before);
        let state = Arc::clone(trial);
        self.trial = Some(ListenerTrial { state, positions });
    }

    fn position(&self, site: &Site) -> Option<u32> {
        self.hosts.find_owner(&site.config.hosts)
    }

    fn push(&mut self, site: &Arc<Site>) -> u32 {
        self.counts.add(site);
        self.sites.push(Arc::clone(site));
        self.sites.len() as u32 - 1
    }

    fn remove(&mut self, site: &Site) {
        let Some(position) = self.position(site) else {
            return;
        };
        self.counts.remove(site);
        self.hosts.remove(&site.config.hosts);
        self.names.remove(site.name());
        self.sites.swap_remove(position as usize);
        if let Some(moved) = self.sites.get(position as usize) {
            self.hosts.insert(&moved.config.hosts, position);
            self.names.insert(Arc::clone(moved.name()), position);
        }
    }

    /// Replaces the first site of each pair by the second.
    fn replace(&mut self, pairs: &[(&Arc<Site>, &Arc<Site>)]) {
        let mut new_hosts = Vec::new();
        for (previous, current) in pairs {
            let Some(position) = self.position(previous) else {
                continue;
            };
            self.counts.remove(previous);
            self.counts.add(current);
            self.sites[position as usize] = Arc::clone(current);
            if previous.config.hosts != current.config.hosts {
                self.hosts.remove(&previous.config.hosts);
                new_hosts.push((&current.config.hosts, position));
            }
        }
        // A host can move from one site to another, so all are removed before any is added.
        for (hosts, position) in new_hosts {
            self.hosts.insert(hosts, position);
        }
    }

    /// Updates `with_tls` for the positions at which the sites differ from those `before`.
    fn index_tls(&mut self, before: &ObjectList<Site>) {
        for position in self.sites.differences(before) {
            let site = self.sites.get(position);
            if site.is_some_and(|site| site.config.tls.is_some()) {
                self.with_tls.insert(position);
            } else {
                self.with_tls.remove(&position);
            }
        }
    }
}

impl SiteCounts {
    fn add(&mut self, site: &Site) {
        self.with_access_rules += usize::from(site.has_access_rules);
        self.with_rules += usize::from(site.has_rules);
        self.with_redirect += usize::from(site.to_https.is_some());
        for name in site.identity_headers.names() {
            *self.with_header.entry(Arc::clone(name)).or_default() += 1;
        }
    }

    fn remove(&mut self, site: &Site) {
        self.with_access_rules -= usize::from(site.has_access_rules);
        self.with_rules -= usize::from(site.has_rules);
        self.with_redirect -= usize::from(site.to_https.is_some());
        for name in site.identity_headers.names() {
            if let Some(count @ 2..) = self.with_header.remove(name) {
                self.with_header.insert(Arc::clone(name), count - 1);
            }
        }
    }
}
