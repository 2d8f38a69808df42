//! What a change to a few objects must know of all others, so that it can be checked without them.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{HashMap, OrdSet};
use weir_base::address::Address;

use crate::Config;
use crate::reader::address::{BackendAddress, HostAddress};
use crate::reader::problem::Reader;
use crate::reader::references::{GroupRef, Positions};
use crate::sections::group::GroupConfig;
use crate::sections::listener::DestinationRef;
use crate::sections::site::SiteConfig;
use crate::sections::site::defaults::KnownDefaults;
use crate::sections::site::route::{HostPattern, RouteAction};
use crate::validate::rate_zones::RateZones;
use crate::validate::shard_chains::Chains;
use crate::validate::table_space::TableSpace;
use crate::validate::unreachable_routes::LOOKUPS_MAX;

/// An index of a configuration. Copies share what they have in common.
#[derive(Clone, Debug)]
pub struct ObjectIndex {
    pub(crate) positions: Positions,
    pub(crate) chains: Arc<Chains>,
    pub(crate) site_defaults: Option<KnownDefaults>,
    pub(crate) sites: HashMap<Arc<str>, Arc<SiteConfig>>,
    /// The names of the sites with each host, which may be on different listeners; `None` is every
    /// other host.
    pub(crate) hosts: HashMap<Option<HostPattern>, Vec<Arc<str>>>,
    /// Number of sites on each listener.
    pub(crate) served: Vec<usize>,
    /// Number of times that each group and shard rule is named.
    pub(super) uses: HashMap<DestinationRef, usize>,
    /// The groups of which a shard rule or a route requires labels.
    pub(super) labelled: Arc<BTreeSet<GroupRef>>,
    /// The positions of the groups that have a backends file, or backends with names or unix
    /// sockets. Each table needs a look at these.
    pub(crate) external: OrdSet<usize>,
    pub(crate) rate_zones: RateZones,
    pub(crate) room: TableSpace,
    /// As in [`Reader`], but including objects that were removed since everything was read.
    pub(crate) regex_bytes: usize,
    pub(crate) route_lookups: usize,
}

impl ObjectIndex {
    /// Returns the index of a configuration that was just read. Returns `None` if every change
    /// needs all objects: because there are too many routes to compare them all, or because of a
    /// warning that one of the default routes takes the requests of others.
    pub(crate) fn new(
        config: &Config,
        chains: Chains,
        room: TableSpace,
        reader: &Reader<'_>,
    ) -> Option<ObjectIndex> {
        let mut defaults = reader.site_defaults.iter().flat_map(KnownDefaults::routes);
        if reader.route_lookups > LOOKUPS_MAX
            || defaults.any(|(_, place)| reader.has_warning(place))
        {
            return None;
        }
        let labelled = config.required_labels().map(|(group, ..)| group);
        let mut index = ObjectIndex {
            positions: reader.references.positions(),
            chains: Arc::new(chains),
            site_defaults: reader
                .site_defaults
                .as_ref()
                .map(KnownDefaults::of_unchanged),
            sites: HashMap::new(),
            hosts: HashMap::new(),
            served: vec![0; config.listeners.len()],
            uses: HashMap::new(),
            labelled: Arc::new(labelled.collect()),
            external: OrdSet::new(),
            rate_zones: RateZones::beside_sites(config),
            room,
            regex_bytes: reader.regex_bytes,
            route_lookups: reader.route_lookups,
        };
        for (at, certificate) in config.certificates.iter().enumerate() {
            let name = certificate.name.clone().unwrap_or_default();
            index.positions.certificates.insert(name, at);
        }
        for (at, group) in config.groups.iter().enumerate() {
            index.set_group(at, group);
        }
        for site in &config.sites {
            index.add_site(site, config);
        }
        let of_listeners = config
            .listeners
            .iter()
            .filter_map(|listener| listener.destination);
        let of_shards = config
            .shards
            .iter()
            .flat_map(|shard| shard.named_destinations());
        let of_defaults = destinations_of(&config.site_defaults);
        for destination in of_listeners.chain(of_shards).chain(of_defaults) {
            index.add_use(destination);
        }
        Some(index)
    }

    pub(super) fn set_group(&mut self, position: usize, group: &GroupConfig) {
        let has_only_ip_addresses = group.backends.iter().all(|backend| {
            matches!(
                backend.address,
                BackendAddress::Host(HostAddress::Socket(Address::Ip(_)))
            )
        });
        if has_only_ip_addresses && group.backends_file.is_none() {
            self.external.remove(&position);
        } else {
            self.external.insert(position);
        }
    }

    pub(crate) fn add_site(&mut self, site: &Arc<SiteConfig>, config: &Config) {
        self.sites.insert(Arc::clone(&site.name), Arc::clone(site));
        for host in site.host_keys() {
            let sites = self.hosts.entry(host.cloned()).or_default();
            sites.push(Arc::clone(&site.name));
        }
        for (listener, _) in config.listeners_of(site) {
            self.served[listener] += 1;
        }
        self.rate_zones.add_site(site);
        destinations_of(site).for_each(|destination| self.add_use(destination));
    }

    pub(crate) fn remove_site(&mut self, site: &SiteConfig, config: &Config) {
        self.sites.remove(&site.name);
        for host in site.host_keys() {
            let host = host.cloned();
            if let Some(sites) = self.hosts.get_mut(&host) {
                sites.retain(|other| *other != site.name);
                if sites.is_empty() {
                    self.hosts.remove(&host);
                }
            }
        }
        for (listener, _) in config.listeners_of(site) {
            self.served[listener] -= 1;
        }
        self.rate_zones.remove_site(site);
        destinations_of(site).for_each(|destination| self.remove_use(destination));
    }

    pub(super) fn add_use(&mut self, destination: DestinationRef) {
        *self.uses.entry(destination).or_default() += 1;
    }

    pub(super) fn remove_use(&mut self, destination: DestinationRef) {
        if let Some(uses) = self.uses.get_mut(&destination) {
            *uses -= 1;
        }
    }

    pub(super) fn is_used(&self, destination: DestinationRef) -> bool {
        self.uses.get(&destination).is_some_and(|uses| *uses > 0)
    }
}

/// Returns every group and shard rule that a site names, once for each time.
pub(super) fn destinations_of(site: &SiteConfig) -> impl Iterator<Item = DestinationRef> {
    let of_routes = site.routes.iter().filter_map(|route| route.action.as_ref());
    let all = site.action.iter().chain(of_routes);
    let mirrors = site.mirror_groups().map(DestinationRef::Group);
    all.filter_map(RouteAction::destination).chain(mirrors)
}
