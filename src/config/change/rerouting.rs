//! Finds the requests that a change routes into or out of a stateful shard rule.
//!
//! Each host of a listener has a *course*: the conditions and destinations of its routes, in their
//! order. A course leaves out what cannot matter to the data: all other settings, the routes to
//! which weir itself responds, and the differences between destinations that reach no stateful
//! rule. Conditions are compared, not interpreted, so a harmless change may be reported too.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::sync::Arc;

use crate::validate::index::SitesByHost;
use crate::{
    Config, DestinationRef, HostPattern, ListenerConfig, NetworkEntry, RouteAction, RouteConfig,
    SiteConfig,
};

/// Requests whose course differs between two configurations.
pub struct ReroutedRequests {
    listener: Arc<str>,
    host: Option<HostPattern>,
    /// False if none of them has reached a backend before.
    pub were_forwarded: bool,
}

/// Returns the identity of a rule in both configurations; `None` if it is of no interest.
pub type RuleIdentity<'c> = &'c dyn Fn(&Arc<str>) -> Option<Arc<str>>;

/// The courses of one configuration.
pub struct HostCourses<'c> {
    config: &'c Config,
    sites: SitesByHost,
    identity: RuleIdentity<'c>,
}

struct CourseStep<'c> {
    /// `None` for all remaining requests.
    route: Option<&'c RouteConfig>,
    rule: Option<Arc<str>>,
}

impl Config {
    /// Returns a network that has other keys than `before`, and decides which requests reach one
    /// of these `rules`.
    #[must_use]
    pub fn changed_network(
        &self,
        before: &Config,
        rules: &BTreeSet<Arc<str>>,
    ) -> Option<&Arc<str>> {
        if self.networks == before.networks {
            return None;
        }
        let guarded = self.shards.iter().filter(|rule| rules.contains(&rule.name));
        let mut deciding: HashSet<_> = guarded.flat_map(|rule| rule.named_networks()).collect();
        for site in &self.sites {
            let actions = site.routes.iter().flat_map(|route| &route.action);
            let is_guarded = actions.chain(&site.action).any(|action| match action {
                RouteAction::Shard(rule) => rules.contains(&self.shard(*rule).name),
                _ => false,
            });
            if !is_guarded {
                continue;
            }
            for route in &site.routes {
                if site
                    .route_action(route)
                    .and_then(RouteAction::destination)
                    .is_some()
                {
                    let excluded = route.not.iter().flat_map(|not| &not.client_address);
                    let clients = route.client_address.iter().chain(excluded);
                    deciding.extend(clients.filter_map(NetworkEntry::name));
                }
            }
        }
        let mut networks = self.networks.iter();
        let changed = networks.find(|network| {
            deciding.contains(&network.name) && !before.networks.contains(network)
        })?;
        Some(&changed.name)
    }

    /// Reports whether a stateful rule may get requests that it did not get `before`.
    #[must_use]
    pub fn reroutes_since(&self, before: &Config) -> bool {
        let rules = self.rules_before(&self.stateful_rules());
        if rules.is_empty() {
            return false;
        }
        let identity = |name: &Arc<str>| rules.get(name).cloned();
        let previous = HostCourses::new(before, &identity);
        let changed = self.shards.unequal_positions(&before.shards);
        changed
            .filter_map(|at| self.shards.get(at))
            .any(|rule| !rule.stateful && rules.contains(&rule.name))
            || self.changed_network(before, &rules).is_some()
            || !HostCourses::new(self, &identity)
                .changed_since(&previous)
                .is_empty()
    }
}

impl<'c> HostCourses<'c> {
    #[must_use]
    pub fn new(config: &'c Config, identity: RuleIdentity<'c>) -> HostCourses<'c> {
        HostCourses {
            config,
            sites: config.sites_by_host(),
            identity,
        }
    }

    /// Compares the courses of the hosts that a change can affect.
    #[must_use]
    pub fn changed_since(&self, before: &HostCourses<'c>) -> Vec<ReroutedRequests> {
        let hosts = affected_hosts(before.config, self.config);
        let mut found = Vec::new();
        for (position, listener) in before.config.listeners.iter().enumerate() {
            for successor in successors(listener, self.config) {
                for host in &hosts {
                    let old = before.course(position, *host);
                    let new = successor
                        .map(|at| self.course(at, *host))
                        .unwrap_or_default();
                    let were_forwarded = !old.is_empty();
                    if shortened(old) != shortened(new) {
                        found.push(ReroutedRequests {
                            listener: Arc::clone(&listener.name),
                            host: host.cloned(),
                            were_forwarded,
                        });
                    }
                }
            }
        }
        found
    }

    fn course(&self, listener: usize, host: Option<&HostPattern>) -> Vec<CourseStep<'c>> {
        let step = |route, destination| CourseStep {
            route,
            rule: match destination {
                DestinationRef::Group(_) => None,
                DestinationRef::Shard(rule) => (self.identity)(&self.config.shard(rule).name),
            },
        };
        let Some(site) = self.find_site(listener, host) else {
            let destination = self.config.listeners[listener].destination;
            return Vec::from_iter(destination.map(|destination| step(None, destination)));
        };
        let routes = site
            .routes
            .iter()
            .map(|route| (Some(route), site.route_action(route)));
        routes
            .chain([(None, site.action.as_ref())])
            .filter_map(|(route, action)| Some(step(route, action?.destination()?)))
            .collect()
    }

    /// Returns the most specific site for the requests that match `host` and nothing narrower.
    fn find_site(&self, listener: usize, host: Option<&HostPattern>) -> Option<&'c SiteConfig> {
        let wider = |host: &HostPattern| {
            let (HostPattern::Exact(name) | HostPattern::Wildcard(name)) = host;
            Some(HostPattern::Wildcard(name.split_once('.')?.1.to_owned()))
        };
        let config = self.config;
        std::iter::successors(host.cloned(), wider)
            .map(Some)
            .chain([None])
            .filter_map(|host| self.sites.get(&host))
            .flatten()
            .map(|position| &*config.sites[*position])
            .find(|site| config.serving_listeners(site).any(|(at, _)| at == listener))
    }
}

fn affected_hosts<'c>(before: &'c Config, after: &'c Config) -> HashSet<Option<&'c HostPattern>> {
    // Sites refer to rules by position, so an equal site may have another rule.
    let mut rules = before.shards.iter().zip(&after.shards);
    let sites: Vec<&SiteConfig> = if rules.all(|(old, new)| old.name == new.name) {
        before
            .sites_not_in(after)
            .chain(after.sites_not_in(before))
            .collect()
    } else {
        before
            .sites
            .iter()
            .chain(&after.sites)
            .map(Arc::as_ref)
            .collect()
    };
    sites
        .into_iter()
        .flat_map(SiteConfig::host_keys)
        .chain([None])
        .collect()
}

/// Returns the positions of the listeners that get the clients of this one, or a single `None`.
fn successors(listener: &ListenerConfig, after: &Config) -> Vec<Option<usize>> {
    let mut found = Vec::new();
    for (position, other) in after.listeners.iter().enumerate() {
        let has_address = other.addresses.iter().any(|address| {
            listener.addresses.contains(address)
                && address.socket_addr().is_none_or(|socket| socket.port() > 0)
        });
        if has_address || other.name == listener.name {
            found.push(Some(position));
        }
    }
    if found.is_empty() {
        found.push(None);
    }
    found
}

/// Removes the last routes if their requests would have the same rule without them.
fn shortened(mut steps: Vec<CourseStep<'_>>) -> Vec<CourseStep<'_>> {
    let rule = steps
        .pop_if(|step| step.route.is_none())
        .and_then(|step| step.rule);
    while steps.pop_if(|step| step.rule == rule).is_some() {}
    steps.push(CourseStep { route: None, rule });
    steps
}

impl PartialEq for CourseStep<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.rule == other.rule && self.route.map(conditions) == other.route.map(conditions)
    }
}

fn conditions(route: &RouteConfig) -> impl PartialEq {
    (
        (&route.path, &route.path_prefix, &route.path_regex),
        (&route.query, &route.target, &route.methods),
        (&route.hosts, &route.sni, &route.headers),
        (&route.client_address, &route.client_certificate),
        &route.not,
    )
}

impl fmt::Display for ReroutedRequests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Some(host) => write!(f, "requests for {host} on listener {}", self.listener),
            None => write!(f, "requests on listener {}", self.listener),
        }
    }
}
