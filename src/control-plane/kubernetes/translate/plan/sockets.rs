//! Ports: which listeners of Gateways share one, and the `[[listener]]` that serves them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::{Value, json};
use weir_config::{KUBERNETES_PREFIX, KubernetesConfig, LISTENERS_MAX};
use weir_document::ObjectPath;

use super::listeners::{CertificateWithNames, GatewayListener, ListenerMode};
use super::sites::{CopyBudget, HostScope, HostScopes, SiteCache, wider_hosts};
use crate::budget::{all_namespaces, one_namespace};
use crate::kinds::ResourceId;
use crate::objects::{MatchEntry, NeededObject, PlannedObject, PlannedObjects};
use crate::status::{Objection, Reason};
use crate::translate::TranslationInputs;

/// Maximum number of hosts in one item of `tls.certificates`.
const HOSTS_MAX: usize = 4096;

/// All ports, by the names of their `[[listener]]`.
pub(crate) struct PlannedSockets<'t> {
    inputs: TranslationInputs<'t>,
    all: BTreeMap<Arc<str>, PlannedSocket<'t>>,
    /// The number of ports that the listeners of each namespace have opened.
    opened: BTreeMap<&'t str, usize>,
}

pub(crate) struct PlannedSocket<'t> {
    addresses: Vec<SocketAddr>,
    /// The certificates of each host; "*" stands for all others.
    certificates: BTreeMap<&'t str, Vec<&'t NeededObject>>,
    /// The same for the names below a listener that has several. `certificates` take precedence.
    by_name: BTreeMap<&'t str, Vec<&'t NeededObject>>,
    pub(crate) scopes: HostScopes<'t>,
}

impl<'t> PlannedSockets<'t> {
    pub(crate) fn new(inputs: TranslationInputs<'t>) -> PlannedSockets<'t> {
        PlannedSockets {
            inputs,
            all: BTreeMap::new(),
            opened: BTreeMap::new(),
        }
    }

    /// Gives a listener its host name on its port. Returns the name of the `[[listener]]`.
    ///
    /// # Errors
    /// If an earlier listener is in the way, or the port cannot be opened.
    pub(crate) fn claim(
        &mut self,
        addresses: &[IpAddr],
        listener: &GatewayListener<'t>,
        mode: ListenerMode,
        owner: &'t ResourceId,
    ) -> Result<Arc<str>, Objection> {
        if !self
            .all
            .contains_key(&socket_name(addresses, listener.spec.port))
        {
            let opened = self.opened.entry(&owner.namespace).or_default();
            if *opened >= one_namespace(self.inputs.settings, LISTENERS_MAX) {
                let message = "the namespace has exceeded its budget of ports (namespace_share)";
                return Err(Reason::PortUnavailable.because(message));
            }
            if self.all.len() >= all_namespaces(LISTENERS_MAX) {
                return Err(Reason::PortUnavailable.because("weir has no room for further ports"));
            }
            *opened += 1;
        }
        let (name, socket) = self.open(addresses, listener.spec.port, mode)?;
        let hostname = &*listener.spec.hostname;
        if socket.scopes.has(hostname) {
            let message = "an earlier listener has the same port and host name";
            return Err(Reason::HostnameConflict.because(message));
        }
        if mode.terminates_tls() {
            socket.offer_all(hostname, &listener.certificates);
        }
        let allowed = &listener.spec.allowed_routes.namespaces;
        let scope = HostScope::new(mode, Some(owner), Some(allowed));
        let scope = scope.with_client_auth(listener.client_auth.as_ref());
        socket.scopes.insert(hostname, scope);
        Ok(name)
    }

    /// Returns a port that can serve this mode, with its name.
    ///
    /// # Errors
    /// If it serves another protocol, or cannot be opened.
    pub(crate) fn open(
        &mut self,
        addresses: &[IpAddr],
        port: u16,
        mode: ListenerMode,
    ) -> Result<(Arc<str>, &mut PlannedSocket<'t>), Objection> {
        let name = socket_name(addresses, port);
        if let Some(why) = self.inputs.rejections.listeners.get(&name) {
            return Err(Reason::PortUnavailable.because(&**why));
        }
        let socket = self
            .all
            .entry(Arc::clone(&name))
            .or_insert_with(|| PlannedSocket {
                addresses: addresses
                    .iter()
                    .map(|ip| SocketAddr::new(*ip, port))
                    .collect(),
                certificates: BTreeMap::new(),
                by_name: BTreeMap::new(),
                scopes: HostScopes::default(),
            });
        if !socket
            .scopes
            .modes()
            .all(|other| other.shares_port_with(mode))
        {
            let message = "an earlier listener has the same port and another protocol";
            return Err(Reason::ProtocolConflict.because(message));
        }
        Ok((name, socket))
    }

    pub(crate) fn named(&self, name: &str) -> Option<&PlannedSocket<'t>> {
        self.all.get(name)
    }

    pub(crate) fn named_mut(&mut self, name: &str) -> Option<&mut PlannedSocket<'t>> {
        self.all.get_mut(name)
    }

    /// Adds entries for a host to the listener with this `hostname`.
    pub(crate) fn attach(
        &mut self,
        socket: &str,
        hostname: &str,
        host: &'t str,
        entries: &'t [Arc<MatchEntry>],
    ) {
        if let Some(socket) = self.all.get_mut(socket) {
            socket.scopes.attach(hostname, host, entries);
        }
    }

    pub(crate) fn into_objects(
        self,
        sites: &mut BTreeMap<Arc<str>, SiteCache>,
        copies: &mut CopyBudget<'_>,
    ) -> PlannedObjects {
        let mut objects = PlannedObjects::new();
        sites.retain(|name, _| self.all.contains_key(name));
        for (name, socket) in self.all {
            let cache = sites.entry(Arc::clone(&name)).or_default();
            socket.add_to(&mut objects, &name, self.inputs.settings, cache, copies);
        }
        objects
    }
}

impl<'t> PlannedSocket<'t> {
    /// Adds the certificates for a host name, unless it has some.
    pub(crate) fn offer(&mut self, hostname: &'t str, certificates: &[&'t NeededObject]) {
        let host = if hostname.is_empty() { "*" } else { hostname };
        let known = self.certificates.entry(host);
        known.or_insert_with(|| certificates.to_vec());
    }

    /// Adds the certificates of a listener. Their names count only within its host name.
    fn offer_all(&mut self, hostname: &'t str, all: &[CertificateWithNames<'t>]) {
        let mut own = Vec::from_iter(all.iter().map(|(certificate, _)| *certificate));
        if all.len() > 1 && !hostname.is_empty() {
            let parent = hostname.split_once('.').map(|(_, parent)| parent);
            own.clear();
            for &(certificate, names) in all {
                for name in names {
                    let is_above = parent.is_some() && name.strip_prefix("*.") == parent;
                    if **name == *hostname || is_above {
                        own.push(certificate);
                    } else if wider_hosts(name).any(|wider| wider == hostname) {
                        self.by_name.entry(name).or_default().push(certificate);
                    }
                }
            }
            own.extend(own.is_empty().then_some(all[0].0));
        }
        self.offer(hostname, &own);
    }

    /// Keeps the wildcard of an Ingress from replacing the certificate of the listener without a
    /// host name for the hosts that this one serves.
    fn pin_default(&mut self) {
        let Some(default) = self.certificates.get("*") else {
            return;
        };
        if !self.certificates.keys().any(|host| host.starts_with("*.")) {
            return;
        }
        for host in self.scopes.hosts_of_plain_listener() {
            let mut wider = wider_hosts(host).skip(1).take(1);
            if wider.any(|wider| self.certificates.contains_key(&*wider)) && default.len() == 1 {
                self.by_name.insert(host, default.clone());
            }
        }
    }

    fn add_to(
        mut self,
        objects: &mut PlannedObjects,
        name: &Arc<str>,
        all: &KubernetesConfig,
        cache: &mut SiteCache,
        copies: &mut CopyBudget<'_>,
    ) {
        if self.scopes.modes().next().is_none() {
            return;
        }

        self.pin_default();
        let mut settings = draft!("listener", {
            "address": strings(&self.addresses),
            "proxy_protocol_from": strings(&all.proxy_protocol_from),
            "tls": self.tls(objects),
        });
        let has_sites = self.scopes.add_sites(
            objects,
            name,
            settings.contains_key(key!("listener", "tls")),
            cache,
            copies,
        );
        if self.scopes.modes().any(ListenerMode::is_http) {
            settings.extend(draft!("listener", {"trusted_proxies": strings(&all.trusted_proxies)}));
            // gRPC needs it without TLS as well.
            settings.insert(key!("listener", "http2").into(), json!({}));
        } else {
            settings.insert(key!("listener", "protocol").into(), "tcp".into());
            if !has_sites {
                settings.extend(self.scopes.tcp_destination(objects));
            }
        }
        let listener = PlannedObject {
            settings,
            ..PlannedObject::default()
        };
        objects.insert(ObjectPath::Listener(Arc::clone(name)), Arc::new(listener));
    }

    /// Returns the section `tls`, which is empty if the port terminates none.
    fn tls(&self, objects: &mut PlannedObjects) -> Value {
        let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let mut found_by_name = BTreeSet::new();
        let by_name = self.by_name.iter();
        let by_name = by_name.filter(|(host, _)| !self.certificates.contains_key(*host));
        for (host, certificates) in self.certificates.iter().chain(by_name) {
            for certificate in certificates {
                certificate.add_to(objects);
                let hosts = hosts.entry(certificate.name()).or_default();
                // Of several certificates for all hosts, clients get the one that has their name.
                let is_by_name = *host == "*" && certificates.len() > 1;
                found_by_name.extend(is_by_name.then(|| certificate.name()));
                let is_chosen = !is_by_name || certificate.path == certificates[0].path;
                if is_chosen && hosts.last() != Some(host) {
                    hosts.push(host);
                }
            }
        }
        let certificates = hosts.iter().flat_map(|(name, hosts)| {
            let chunks = hosts
                .chunks(HOSTS_MAX)
                .chain(found_by_name.contains(name).then_some(&[][..]));
            chunks.map(move |hosts| {
                Value::Object(draft!("listener.tls.certificates", {
                    "name": name, "hosts": hosts,
                }))
            })
        });
        Value::Object(draft!("listener.tls", {
            "certificates": certificates.collect::<Value>(),
            "client_auth": self.scopes.client_auth_of_port(),
        }))
    }
}

fn socket_name(addresses: &[IpAddr], port: u16) -> Arc<str> {
    let first = addresses.first().map(IpAddr::to_string).unwrap_or_default();
    format!("{KUBERNETES_PREFIX}{}-{port}", first.replace(':', "_")).into()
}

fn strings(list: &[impl ToString]) -> Value {
    list.iter().map(ToString::to_string).collect()
}
