//! Compiles listeners, and finds the sockets that must be opened or closed.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use imbl::OrdSet;
use weir_balance::admission::network_set::NetworkSet;
use weir_balance::route::handshake::WithheldHosts;
use weir_balance::route::hosts::HostMap;
use weir_balance::route::site::Site;
use weir_balance::route::successors::SiteNames;
use weir_balance::route::trial::ListenerTrial;
use weir_balance::rules::redirect::HttpsRedirects;
use weir_balance::table::{Listener, OwnPaths};
use weir_base::address::Address;
use weir_base::id::ListenerSlot;
use weir_config::{Config, ListenerConfig, ObjectList, Protocol, SiteConfig, is_trial_name};
use weir_tls::{ServerTls, SharedTls};
use weir_trial::LiveTrial;

use super::sites::{CompiledSites, SiteChange};
use super::subsets::GroupSubsets;
use super::{OpenListener, PlanContext, PlanWarning, access, routes, tls};
use crate::registry::{ListenerState, Registry, RouteName};
use crate::renames;

/// The listeners of the last table.
#[derive(Clone, Default)]
pub(super) struct CompiledListeners {
    pub(super) list: Vec<CompiledListener>,
    site_defaults: Arc<SiteConfig>,
    tls: SharedTls,
    has_trial: bool,
    /// The sites of http listeners that ask for client certificates, or are passed through.
    protected: Arc<[Arc<SiteConfig>]>,
}

#[derive(Clone)]
pub(super) struct CompiledListener {
    pub(super) config: Arc<ListenerConfig>,
    served: ServedSites,
    /// One for each address.
    listeners: Vec<Arc<Listener>>,
    warnings: Vec<PlanWarning>,
}

/// The sockets that differ from those of the last table.
pub(super) struct ListenerChanges {
    pub(super) open: Vec<OpenListener>,
    pub(super) closed: Vec<ListenerSlot>,
}

/// The sites of a listener.
#[derive(Clone, Default)]
struct ServedSites {
    sites: ObjectList<Site>,
    hosts: HostMap,
    names: SiteNames,
    count: SiteCounts,
    /// The positions of the sites with TLS settings of their own.
    with_tls: OrdSet<usize>,
    trial: Option<ListenerTrial>,
    /// The protected sites of all listeners.
    protected: Arc<[Arc<SiteConfig>]>,
}

/// Numbers of sites that need something of their listener.
#[derive(Clone, Copy, Default)]
struct SiteCounts {
    with_access_rules: usize,
    with_rules: usize,
    with_redirect: usize,
}

impl SiteCounts {
    /// Returns the counters in which a site counts.
    fn counters_for(&mut self, site: &Site) -> impl Iterator<Item = &mut usize> {
        [
            (site.has_access_rules, &mut self.with_access_rules),
            (site.has_rules, &mut self.with_rules),
            (site.to_https.is_some(), &mut self.with_redirect),
        ]
        .into_iter()
        .filter_map(|(counts, counter)| counts.then_some(counter))
    }
}

/// A site before and after a change, as one listener serves it.
type ServedChange<'s> = (Option<&'s Arc<Site>>, Option<&'s Arc<Site>>);

impl ServedSites {
    /// Returns the sites after these changes. Each site that stays keeps its position, except that
    /// the last one takes the place of a site that is removed.
    fn after(&self, changes: &[ServedChange<'_>]) -> ServedSites {
        let mut hosts = self.hosts.clone();
        let mut names = self.names.clone();
        let mut count = self.count;
        let mut sites = self.sites.clone();
        for (former, now) in changes {
            if let Some(former) = former {
                count.counters_for(former).for_each(|counter| *counter -= 1);
            }
            if let Some(now) = now {
                count.counters_for(now).for_each(|counter| *counter += 1);
            }
        }
        // A host can move from one site to another, so all are removed before any is added.
        for (former, now) in changes {
            if let (Some(former), None) = (former, now)
                && let Some(place) = hosts.find_owner(&former.config.hosts)
            {
                hosts.remove(&former.config.hosts);
                names.remove(former.name());
                sites.swap_remove(place as usize);
                if let Some(moved) = sites.get(place as usize) {
                    hosts.insert(&moved.config.hosts, place);
                    names.insert(Arc::clone(moved.name()), place);
                }
            }
        }
        let places: Vec<Option<u32>> = changes
            .iter()
            .map(|(former, _)| hosts.find_owner(&(*former)?.config.hosts))
            .collect();
        for (former, now) in changes {
            if let (Some(former), Some(now)) = (former, now)
                && former.config.hosts != now.config.hosts
            {
                hosts.remove(&former.config.hosts);
            }
        }
        for ((former, now), place) in changes.iter().zip(places) {
            let Some(now) = now else { continue };
            let place = place.unwrap_or_else(|| {
                names.insert(Arc::clone(now.name()), sites.len() as u32);
                sites.push(Arc::clone(now));
                sites.len() as u32 - 1
            });
            if former.is_none_or(|former| former.config.hosts != now.config.hosts) {
                hosts.insert(&now.config.hosts, place);
            }
            sites[place as usize] = Arc::clone(now);
        }
        let mut with_tls = self.with_tls.clone();
        for position in sites.differences(&self.sites) {
            if sites
                .get(position)
                .is_some_and(|site| site.config.tls.is_some())
            {
                with_tls.insert(position);
            } else {
                with_tls.remove(&position);
            }
        }
        ServedSites {
            sites,
            hosts,
            names,
            count,
            with_tls,
            ..ServedSites::default()
        }
    }

    /// Adds the versions on trial of these sites.
    fn with_trial(mut self, live: &Arc<LiveTrial>, on_trial: &[&Arc<Site>]) -> ServedSites {
        if on_trial.is_empty() {
            return self;
        }
        let mut sites = self.sites.clone();
        let mut positions = BTreeMap::new();
        for site in on_trial {
            let present = self.hosts.find_owner(&site.config.hosts);
            positions.extend(present.map(|present| (present, sites.len() as u32)));
            self.count
                .counters_for(site)
                .for_each(|counter| *counter += 1);
            self.with_tls
                .extend(site.config.tls.as_ref().map(|_| sites.len()));
            sites.push(Arc::clone(site));
        }
        let live = Arc::clone(live);
        ServedSites {
            sites,
            trial: Some(ListenerTrial { live, positions }),
            ..self
        }
    }
}

impl CompiledListeners {
    /// Compiles the listeners for which something has changed. If the configuration of one has, all
    /// are compiled.
    pub(super) fn compile(
        &mut self,
        changes: &[SiteChange],
        sites: &CompiledSites,
        trial: Option<&Arc<LiveTrial>>,
        subsets: &GroupSubsets,
        context: &mut PlanContext<'_>,
    ) -> ListenerChanges {
        let config = context.config;
        let shared = &context.resolved.tls;
        let before = context.registry.live_listeners();
        let mut open = Vec::new();
        let are_same = self
            .list
            .iter()
            .map(|compiled| &compiled.config)
            .eq(&config.listeners);
        let have_new_inputs = self.find_protected(changes, are_same, config)
            || !Arc::ptr_eq(&self.tls.files, &shared.files)
            || !Arc::ptr_eq(&self.tls.self_signed, &shared.self_signed)
            || self.tls.tickets != shared.tickets
            || self.site_defaults != *config.site_defaults
            || self.has_trial
            || trial.is_some();
        self.has_trial = trial.is_some();
        self.tls = shared.clone();
        self.site_defaults = Arc::clone(&config.site_defaults);
        let mut all = Vec::new();
        if !are_same {
            let previous: Vec<_> = self.list.drain(..).map(|former| former.config).collect();
            for listener in &previous {
                context.registry.retire_listener_name(&listener.name);
            }
            follow_renames(&previous, config, context.registry);
            all.extend(sites.compiled().map(|site| SiteChange {
                former: None,
                now: Some(site.clone()),
            }));
        }
        let changes = by_listener(config, if are_same { changes } else { &all });
        for ((at, listener), changes) in config.listeners.iter().enumerate().zip(changes) {
            let known = self.list.get(at);
            if known.is_some() && changes.is_empty() && !have_new_inputs {
                continue;
            }
            let mut served =
                known.map_or_else(ServedSites::default, |compiled| compiled.served.clone());
            if !changes.is_empty() {
                served = served.after(&changes);
            }
            served.protected = Arc::clone(&self.protected);
            let all = match trial {
                Some(live) => served.clone().with_trial(live, &sites.on_trial(at, config)),
                None => served.clone(),
            };
            let compiled = CompiledListener {
                served,
                ..plan_listener(listener, all, subsets, &before, &mut open, context)
            };
            if are_same {
                self.list[at] = compiled;
            } else {
                self.list.push(compiled);
            }
        }
        let mut closed = before;
        closed.retain(|slot| self.listeners().all(|listener| listener.slot != *slot));
        for slot in &closed {
            context.registry.retire_listener(*slot);
        }
        ListenerChanges { open, closed }
    }

    /// Updates the list of protected sites; returns whether it may have changed.
    fn find_protected(
        &mut self,
        changes: &[SiteChange],
        has_same_listeners: bool,
        config: &Config,
    ) -> bool {
        let mut changed = changes
            .iter()
            .flat_map(|change| change.former.iter().chain(&change.now));
        if has_same_listeners && !changed.any(|compiled| compiled.site.config.needs_tls()) {
            return false;
        }
        let candidates: Vec<&Arc<SiteConfig>> = if has_same_listeners {
            let former = changes.iter().flat_map(|change| &change.former);
            let former: BTreeSet<_> = former.map(|former| former.site.name()).collect();
            let now = changes.iter().flat_map(|change| &change.now);
            let kept = self.protected.iter();
            kept.filter(|site| !former.contains(&site.name))
                .chain(now.map(|now| &now.site.config))
                .collect()
        } else {
            config.sites.iter().collect()
        };
        let protected = candidates.into_iter().filter(|site| {
            let mut listeners = config.serving_listeners(site);
            site.needs_tls() && listeners.any(|(_, listener)| listener.protocol == Protocol::Http)
        });
        self.protected = protected.cloned().collect();
        true
    }

    fn listeners(&self) -> impl Iterator<Item = &Arc<Listener>> {
        self.list.iter().flat_map(|compiled| &compiled.listeners)
    }

    /// Returns the listeners of a table with this number of slots.
    pub(super) fn table(&self, slots: u32) -> Vec<Option<Arc<Listener>>> {
        let mut table = vec![None; slots as usize];
        for listener in self.listeners() {
            table[listener.slot.index()] = Some(Arc::clone(listener));
        }
        table
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = &PlanWarning> {
        self.list.iter().flat_map(|compiled| &compiled.warnings)
    }
}

/// Gives the connection limit and the counters of each renamed listener to its new name.
fn follow_renames(previous: &[Arc<ListenerConfig>], config: &Config, registry: &mut Registry) {
    let names_before: HashSet<_> = previous.iter().map(|listener| &listener.name).collect();
    let current = config.listeners.iter();
    let names: HashSet<_> = current.clone().map(|listener| &listener.name).collect();
    let removed: Vec<_> = previous
        .iter()
        .filter(|listener| !names.contains(&listener.name))
        .collect();
    let added: Vec<_> = current
        .filter(|listener| !names_before.contains(&listener.name))
        .collect();
    let pairs = renames::find(&removed, &added, |listener| listener.addresses.clone());
    for (old, new) in pairs {
        registry.rename_listener(&removed[old].name, &added[new].name);
    }
}

/// Returns the changes of the sites that each listener serves, without those on trial.
fn by_listener<'c>(config: &Config, changes: &'c [SiteChange]) -> Vec<Vec<ServedChange<'c>>> {
    let mut by_listener = vec![Vec::new(); config.listeners.len()];
    for change in changes {
        let mut versions = change.former.iter().chain(&change.now);
        if versions.any(|compiled| is_trial_name(compiled.site.name())) {
            continue;
        }
        let mut served: BTreeMap<usize, ServedChange<'_>> = BTreeMap::new();
        if let Some(former) = &change.former {
            for (at, listener) in config.serving_listeners(&former.site.config) {
                served.entry(at).or_default().0 = Some(former.on(listener));
            }
        }
        if let Some(now) = &change.now {
            for (at, listener) in config.serving_listeners(&now.site.config) {
                served.entry(at).or_default().1 = Some(now.on(listener));
            }
        }
        for (at, change) in served {
            by_listener[at].push(change);
        }
    }
    by_listener
}

fn plan_listener(
    config: &Arc<ListenerConfig>,
    served: ServedSites,
    subsets: &GroupSubsets,
    before: &[ListenerSlot],
    open: &mut Vec<OpenListener>,
    context: &mut PlanContext<'_>,
) -> CompiledListener {
    let mut listeners = Vec::new();
    let mut warnings = Vec::new();
    for address in &config.addresses {
        let registry = &mut *context.registry;
        let name = &config.name;
        let (slot, state) = registry.claim_listener(config, address.clone());
        if !before.contains(&slot) {
            registry.opened(slot, config);
            open.push(OpenListener {
                slot,
                address: address.clone(),
                file: config.unix_socket.clone(),
                backlog: config.backlog,
                share_port: config.share_port,
            });
        } else if state.backlog != config.backlog {
            warnings.push(PlanWarning::BacklogKept {
                listener: Arc::clone(name),
                backlog: state.backlog,
            });
        }
        let is_kept_file = matches!(address, Address::Unix(_)) && before.contains(&slot);
        if is_kept_file && state.file != config.unix_socket {
            let listener = Arc::clone(name);
            warnings.push(PlanWarning::SocketFileKept { listener });
        }
        let listener = listener_at(config, address, slot, state, &served, subsets, context);
        listeners.push(Arc::new(listener));
    }
    CompiledListener {
        config: Arc::clone(config),
        served,
        listeners,
        warnings,
    }
}

fn listener_at(
    listener: &Arc<ListenerConfig>,
    address: &Address,
    slot: ListenerSlot,
    state: ListenerState,
    served: &ServedSites,
    subsets: &GroupSubsets,
    context: &mut PlanContext<'_>,
) -> Listener {
    let shared = &context.resolved.tls;
    let limits = Arc::clone(&context.registry.client_limits);
    let name = RouteName::configured(Arc::clone(&listener.name));
    let rest_account = context.registry.claim_route(&Arc::default(), &name);
    let access = access::of_listener(listener, rest_account.serial, context.registry);
    let protected_hosts = served.protected.iter().flat_map(|site| &site.hosts);
    let has_access_rules = access.is_some() || served.count.with_access_rules > 0;
    Listener {
        slot,
        address: address.clone(),
        config: Arc::clone(listener),
        hosts: served.hosts.clone(),
        site_names: served.names.clone(),
        withheld_hosts: (listener.protocol == Protocol::Http)
            .then(|| WithheldHosts::new(&served.hosts, protected_hosts))
            .flatten(),
        sites: served.sites.clone(),
        site_defaults: Arc::clone(&context.config.site_defaults),
        relay_to: listener
            .destination
            .map(|to| routes::compile_destination(to, &[], subsets)),
        has_access_rules,
        trial: served.trial.clone(),
        looks_at_clients: has_access_rules || served.trial.is_some(),
        has_rules: served.count.with_rules > 0,
        access,
        client_connections: access::connections(listener, rest_account.serial, &limits),
        rest_account,
        gate: context.registry.claim_listener_gate(&listener.name),
        tls: listener.tls.as_ref().map(|tls| ServerTls::new(tls, shared)),
        tls_by_site: tls::by_site(listener, &served.sites, &served.with_tls, shared),
        https_redirects: (listener.tls.is_none() && served.count.with_redirect > 0)
            .then(|| HttpsRedirects::new(&shared.files)),
        own_paths: OwnPaths::for_listener(listener, &shared.files.challenges),
        alt_svc: listener
            .http3
            .and_then(|http3| http3.alt_svc_value(listener.public_port_for(address)?)),
        proxy_protocol_from: NetworkSet::new(&listener.proxy_protocol_from),
        trusted_proxies: NetworkSet::new(&listener.trusted_proxies),
        stats: state.stats,
    }
}
