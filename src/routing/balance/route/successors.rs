//! Finds the successor of a site from an earlier table, for connections that outlive a change.
//!
//! A site is recognized by its name or by one of its hosts, because either may have changed. Both
//! are looked up: a change may concern thousands of connections, so none may go through all sites.

use std::sync::Arc;

use imbl::OrdMap;
use weir_config::{is_trial_name, original_name};

use crate::route::site::{Route, RoutePosition, Site};
use crate::table::Listener;

/// The position of each site of a listener, without the versions on trial. Clones share it.
pub type SiteNames = OrdMap<Arc<str>, u32>;

/// The sites of one listener that may be a later version of a site.
#[derive(Clone, Copy)]
pub struct SiteSuccessors {
    /// The site that has its name.
    pub by_name: Option<RoutePosition>,
    /// The site that has the first of its hosts that is still served. For a site without hosts, the
    /// one that has none either.
    pub by_hosts: Option<RoutePosition>,
}

impl SiteSuccessors {
    /// Looks for the successors of a site on a listener.
    #[must_use]
    pub fn on(listener: &Listener, previous: &Site) -> SiteSuccessors {
        let by_hosts = match &previous.config.hosts[..] {
            [] => listener.index.hosts.find_owner(&[]),
            hosts => hosts
                .chunks(1)
                .find_map(|host| listener.index.hosts.find_owner(host)),
        };
        let position = |site: u32| RoutePosition {
            site,
            route: listener.sites[site as usize].rest,
        };
        SiteSuccessors {
            by_name: site_named(listener, previous.name()).map(position),
            by_hosts: by_hosts.map(position),
        }
    }

    /// Returns the route that has the counters of `previous`, a route of the earlier site.
    #[must_use]
    pub fn route(self, listener: &Listener, previous: &Route) -> Option<RoutePosition> {
        self.by_name
            .into_iter()
            .chain(self.by_hosts)
            .find_map(|at| {
                let mut routes = listener.site(at).routes.iter();
                let route =
                    routes.position(|route| route.account.serial == previous.account.serial)?;
                Some(RoutePosition {
                    site: at.site,
                    route: route as u32,
                })
            })
    }
}

fn site_named(listener: &Listener, name: &str) -> Option<u32> {
    let site = listener.index.names.get(original_name(name))?;
    if is_trial_name(name) {
        listener.trial.as_ref()?.positions.get(site).copied()
    } else {
        Some(*site)
    }
}
