//! Compiles listeners, and finds the sockets that must be opened or closed.
//!
//! A listener is compiled again only if one of its sites has changed, or an input that all
//! listeners share. If the configuration of any listener has changed, all start from nothing.

use std::collections::HashSet;
use std::sync::Arc;

use weir_balance::route::handshake::WithheldHosts;
use weir_balance::rules::redirect::HttpsRedirects;
use weir_balance::table::{
    Listener, ListenerClients, ListenerFallback, ListenerFeatures, OwnPaths, SiteIndex,
};
use weir_base::address::Address;
use weir_base::id::ListenerSlot;
use weir_config::{Config, ListenerConfig, Protocol, SiteConfig};
use weir_tls::{ServerTls, SharedTls};
use weir_trial::LiveTrial;

use super::served_sites::{ServedSites, changes_by_listener};
use super::sites::{CompiledSites, SiteChange};
use super::subsets::GroupSubsets;
use super::{OpenListener, PlanContext, PlanWarning, access, routes, tls};
use crate::registry::{ListenerState, Registry, RouteName};
use crate::renames;

/// The listeners of the last table, and the inputs that they share.
#[derive(Clone, Default)]
pub(super) struct CompiledListeners {
    /// In the order of the configuration.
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
    /// Its sites, without those on trial.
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

/// The sockets of the last table, and those that the next one adds.
struct SocketPlan {
    existing: Vec<ListenerSlot>,
    open: Vec<OpenListener>,
}

/// The inputs that are the same for all addresses of a listener.
struct ListenerInputs<'a> {
    config: &'a Arc<ListenerConfig>,
    served: &'a ServedSites,
    protected: &'a [Arc<SiteConfig>],
    subsets: &'a GroupSubsets,
}

impl CompiledListeners {
    /// Compiles the listeners for which something has changed.
    pub(super) fn compile(
        &mut self,
        changes: &[SiteChange],
        sites: &CompiledSites,
        trial: Option<&Arc<LiveTrial>>,
        subsets: &GroupSubsets,
        context: &mut PlanContext<'_>,
    ) -> ListenerChanges {
        let config = context.config;
        let mut sockets = SocketPlan {
            existing: context.registry.live_listeners(),
            open: Vec::new(),
        };
        let configs = self.list.iter().map(|compiled| &compiled.config);
        let changes = if configs.eq(&config.listeners) {
            changes
        } else {
            &self.reset(sites, context)
        };
        let has_new_protected = self.update_protected(changes, config);
        let has_new_inputs = self.update_inputs(trial.is_some(), context) || has_new_protected;

        for (position, changes) in changes_by_listener(config, changes).iter().enumerate() {
            if position == self.list.len() {
                self.list
                    .push(CompiledListener::new(&config.listeners[position]));
            } else if changes.is_empty() && !has_new_inputs {
                continue;
            }
            let compiled = &mut self.list[position];
            compiled.served.apply(changes);
            let mut served = compiled.served.clone();
            if let Some(trial) = trial {
                served.add_trial(trial, &sites.on_trial(position, config));
            }
            let inputs = ListenerInputs {
                config: &config.listeners[position],
                served: &served,
                protected: &self.protected,
                subsets,
            };
            compiled.compile(&inputs, &mut sockets, context);
        }

        let SocketPlan {
            existing: mut closed,
            open,
        } = sockets;
        closed.retain(|slot| self.listeners().all(|listener| listener.slot != *slot));
        for slot in &closed {
            context.registry.retire_listener(*slot);
        }
        ListenerChanges { open, closed }
    }

    /// Forgets all listeners, and returns the changes that add every site again.
    fn reset(&mut self, sites: &CompiledSites, context: &mut PlanContext<'_>) -> Vec<SiteChange> {
        let previous: Vec<_> = self
            .list
            .drain(..)
            .map(|compiled| compiled.config)
            .collect();
        for listener in &previous {
            context.registry.retire_listener_name(&listener.name);
        }
        follow_renames(&previous, context.config, context.registry);
        self.protected = Arc::default();
        let added = sites.compiled().map(|site| SiteChange {
            previous: None,
            now: Some(site.clone()),
        });
        added.collect()
    }

    /// Updates the list of protected sites; returns whether it may have changed.
    fn update_protected(&mut self, changes: &[SiteChange], config: &Config) -> bool {
        let mut changed = changes.iter().flat_map(SiteChange::versions);
        if !changed.any(|site| site.config.needs_tls()) {
            return false;
        }
        let outdated: HashSet<_> = changes
            .iter()
            .filter_map(|change| Some(change.previous.as_ref()?.site.name()))
            .collect();
        let kept = self
            .protected
            .iter()
            .filter(|site| !outdated.contains(&site.name));
        let added = changes
            .iter()
            .filter_map(|change| Some(&change.now.as_ref()?.site.config))
            .filter(|site| is_protected(site, config));
        self.protected = kept.chain(added).cloned().collect();
        true
    }

    /// Stores the other inputs that all listeners share; returns whether they may have changed.
    fn update_inputs(&mut self, has_trial: bool, context: &PlanContext<'_>) -> bool {
        let tls = &context.resolved.tls;
        let site_defaults = &context.config.site_defaults;
        let have_changed = !Arc::ptr_eq(&self.tls.files, &tls.files)
            || !Arc::ptr_eq(&self.tls.self_signed, &tls.self_signed)
            || self.tls.tickets != tls.tickets
            || self.site_defaults != **site_defaults
            || context.networks.have_changed
            || self.has_trial
            || has_trial;
        self.tls = tls.clone();
        self.site_defaults = Arc::clone(site_defaults);
        self.has_trial = has_trial;
        have_changed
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

impl CompiledListener {
    fn new(config: &Arc<ListenerConfig>) -> CompiledListener {
        CompiledListener {
            config: Arc::clone(config),
            served: ServedSites::default(),
            listeners: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Replaces the listener at each of its addresses.
    fn compile(
        &mut self,
        inputs: &ListenerInputs<'_>,
        sockets: &mut SocketPlan,
        context: &mut PlanContext<'_>,
    ) {
        let config = inputs.config;
        self.config = Arc::clone(config);
        self.listeners.clear();
        self.warnings.clear();
        for address in &config.addresses {
            let (slot, state) = context.registry.claim_listener(config, address.clone());
            if sockets.existing.contains(&slot) {
                self.warn_of_kept_settings(address, &state);
            } else {
                context.registry.opened(slot, config);
                sockets.open.push(OpenListener {
                    slot,
                    address: address.clone(),
                    file: config.unix_socket.clone(),
                    backlog: config.backlog,
                    share_port: config.share_port,
                });
            }
            let listener = inputs.listener_at(address, slot, state, context);
            self.listeners.push(Arc::new(listener));
        }
    }

    /// Warns of the settings that cannot be applied to a socket that stays open.
    fn warn_of_kept_settings(&mut self, address: &Address, state: &ListenerState) {
        if state.backlog != self.config.backlog {
            self.warnings.push(PlanWarning::BacklogKept {
                listener: Arc::clone(&self.config.name),
                backlog: state.backlog,
            });
        }
        if matches!(address, Address::Unix(_)) && state.file != self.config.unix_socket {
            let listener = Arc::clone(&self.config.name);
            self.warnings.push(PlanWarning::SocketFileKept { listener });
        }
    }
}

impl ListenerInputs<'_> {
    fn listener_at(
        &self,
        address: &Address,
        slot: ListenerSlot,
        state: ListenerState,
        context: &mut PlanContext<'_>,
    ) -> Listener {
        let ListenerInputs { config, served, .. } = *self;
        let shared = &context.resolved.tls;
        let networks = context.networks;
        let registry = &mut *context.registry;
        let name = RouteName::configured(Arc::clone(&config.name));
        let account = registry.claim_route(&Arc::default(), &name);
        let serial = account.serial;
        let access = access::for_listener(config, serial, networks, registry);
        let has_access_rules = access.is_some() || served.counts.with_access_rules > 0;
        let redirects_to_https = config.tls.is_none() && served.counts.with_redirect > 0;
        Listener {
            slot,
            address: address.clone(),
            config: Arc::clone(config),
            sites: served.sites.clone(),
            index: SiteIndex {
                hosts: served.hosts.clone(),
                names: served.names.clone(),
                withheld_hosts: self.withheld_hosts(),
            },
            trial: served.trial.clone(),
            fallback: ListenerFallback {
                settings: Arc::clone(&context.config.site_defaults),
                relay_to: config
                    .destination
                    .map(|to| routes::compile_destination(to, &[], self.subsets)),
                identity_headers: served.counts.with_header.keys().cloned().collect(),
                account,
            },
            clients: ListenerClients {
                access,
                connections: access::connections(config, serial, &registry.client_limits),
                countries: networks.countries.clone(),
                gate: registry.claim_listener_gate(&config.name),
                proxy_protocol_from: networks.set(&config.proxy_protocol_from),
                sessions: Arc::clone(registry.client_limits.sessions()),
                trusted_proxies: networks.set(&config.trusted_proxies),
            },
            features: ListenerFeatures {
                has_access_rules,
                looks_at_clients: has_access_rules || served.trial.is_some(),
                has_rules: served.counts.with_rules > 0,
            },
            tls: config.tls.as_ref().map(|tls| ServerTls::new(tls, shared)),
            tls_by_site: tls::by_site(config, &served.sites, &served.with_tls, shared),
            https_redirects: redirects_to_https.then(|| HttpsRedirects::new(&shared.files)),
            own_paths: OwnPaths::for_listener(config, &shared.files.challenges),
            alt_svc: config
                .http3
                .and_then(|http3| http3.alt_svc_value(config.public_port_for(address)?)),
            stats: state.stats,
        }
    }

    /// Returns the hosts of protected sites that this listener must not give to other sites.
    fn withheld_hosts(&self) -> Option<WithheldHosts> {
        if self.config.protocol != Protocol::Http {
            return None;
        }
        let protected = self.protected.iter().flat_map(|site| &site.hosts);
        WithheldHosts::new(&self.served.hosts, protected)
    }
}

fn is_protected(site: &SiteConfig, config: &Config) -> bool {
    let mut listeners = config.serving_listeners(site);
    site.needs_tls() && listeners.any(|(_, listener)| listener.protocol == Protocol::Http)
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
