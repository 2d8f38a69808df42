//! Kubernetes: the API server whose resources a node serves, and the addresses of Gateways.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::reader::address::Network;
use crate::reader::declare::Section as _;
use crate::reader::fields::{DAY, HOUR};
use crate::reader::macros::{section, strings};
use crate::reader::problem::Reader;
use crate::reader::text::{checked, host, reject};
use crate::reader::units::Complaint;
use crate::reader::value::Value;

/// The beginning of the names of the objects that are made from the resources of Kubernetes.
pub const KUBERNETES_PREFIX: &str = "k8s.";

section! {
    /// Serve the Gateways, routes and Ingresses of Kubernetes; see docs/tasks/kubernetes.md.
    /// They become listeners, sites, groups, shard rules and certificates whose names begin with
    /// "k8s.", beside those of this file. Every replica watches the API server, and one of them
    /// writes the statuses. Such a node has no [store], and is replaced instead of upgraded.
    pub struct KubernetesConfig {
        /// A kubeconfig file; its current context is used. It may run a program to get a token.
        /// Default: the service account of the pod.
        kubeconfig: Option<PathBuf>, like "/etc/weir/kubeconfig";
        /// weir serves the GatewayClasses and IngressClasses that specify this controller. Each
        /// installation in a cluster needs its own.
        controller_name: Arc<str> = "weir.internal/gateway".into(), as controller_name;
        /// The namespace of lease and service.
        namespace: Arc<str> = "weir".into(), as host;
        /// The Lease whose holder writes the statuses.
        lease: Arc<str> = "weir".into(), as host;
        /// The Service in front of the replicas. Its addresses are written to the statuses: those
        /// of its load balancer, or, if it is headless, those of its pods.
        service: Option<Arc<str>>, as host, like "weir";
        /// The only namespaces whose resources are read and served, so that weir needs no rights in
        /// the others. Default: all.
        namespaces: Vec<Arc<str>>, as host, distinct 64, like ["shop", "blog"];
        /// The only namespaces whose Gateways are served. Their listeners get a host even if
        /// another namespace had it first. Default: Gateways of all namespaces are served, without
        /// that privilege.
        gateway_namespaces: Vec<Arc<str>>, as host, distinct 64, like ["infra"];
        /// The hosts that all namespaces may use together; any other belongs to the namespace that
        /// had it first. "*.example.org" includes all hosts below it, and "*" stands for all hosts.
        shared_hosts: Vec<Arc<str>>, as shared_host, distinct 4096, like ["api.example.org"];
        /// The percentage of the node's limits that one namespace may take: routes, groups, pods,
        /// ports and regular expressions. With a single tenant, write 100.
        namespace_share: u8 = 33, in 1..=100;
        /// The addresses that are written to the statuses, instead of those of service.
        addresses: Vec<IpAddr>, distinct 16, like ["203.0.113.10"];
        /// The local addresses on which all Gateways and Ingresses listen. They share the ports; if
        /// two Gateways have the same port and host name, the older one gets them.
        bind: Vec<IpAddr> = vec![Ipv4Addr::UNSPECIFIED.into()], distinct 16, like ["0.0.0.0", "::"];
        /// Instead of bind: a network of which each Gateway gets an address of its own, and all
        /// Ingresses together one. Every replica must be able to listen on all of them.
        address_pool: Option<Network>, like "203.0.113.0/24";
        /// As for a listener, on all ports for HTTP.
        trusted_proxies: Vec<Network>, distinct 4096, like ["10.0.0.0/8"];
        /// As for a listener, on all ports.
        proxy_protocol_from: Vec<Network>, distinct 4096, like ["10.0.0.0/8"];
        /// The port of Ingresses without TLS.
        ingress_http_port: u16 = 80, in 1..=65_535;
        /// The port of Ingresses with TLS.
        ingress_https_port: u16 = 443, in 1..=65_535;
        /// The Secret with the certificate for Ingresses that have none: "NAMESPACE/NAME", or a
        /// name in namespace. With this key, all Ingresses are also served over TLS. Without it,
        /// those that need TLS and have no certificate get a self-signed one.
        default_certificate: Option<Arc<str>>, as secret_name, like "weir/wildcard";
        /// A file with the last known resources, and the private keys that are in use. With it, a
        /// node that restarts serves at once, even if the API server is down.
        cache_file: Option<PathBuf>, like "/var/lib/weir/kubernetes.json";
        /// The time for which resources are still served after the API server has lost them,
        /// because its etcd was emptied or restored from a backup. Resources that are deleted go at
        /// once.
        lost_timeout: Duration = 24 * HOUR, in Duration::ZERO..=365 * DAY;
    }
    then check
}

strings! {
    IpAddr: ip_address, IpAddr::to_string, IpAddr::from([0; 4]);
}

fn ip_address(text: &str) -> Result<IpAddr, Complaint> {
    let fix = "write it without a port, such as \"203.0.113.10\"";
    text.parse()
        .or_else(|_| reject("is not an IP address", fix))
}

fn shared_host(text: &str) -> Result<Arc<str>, Complaint> {
    match text.strip_prefix("*.") {
        Some(domain) => Ok(format!("*.{}", host(domain)?).into()),
        None if text == "*" => Ok(text.into()),
        None => host(text),
    }
}

fn controller_name(text: &str) -> Result<Arc<str>, Complaint> {
    let parts = text.split_once('/');
    let is_sound = parts.is_some_and(|(domain, path)| host(domain).is_ok() && !path.is_empty());
    let fix = "write a domain and a path, such as \"example.org/weir\"";
    checked(text, is_sound, "is not the name of a controller", fix)
}

fn secret_name(text: &str) -> Result<Arc<str>, Complaint> {
    let is_sound = text.splitn(2, '/').all(|part| host(part).is_ok());
    let fix = "write \"NAME\" or \"NAMESPACE/NAME\"";
    checked(text, is_sound, "is not the name of a Secret", fix)
}

fn check(settings: &mut KubernetesConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let Some(list) = keys.get("bind").filter(|list| list.is_empty_list()) {
        reader.error(list.place, "the list is empty", "write \"0.0.0.0\"");
    }
    if settings.address_pool.is_some() {
        let what = "has no effect with address_pool";
        settings.reject("bind addresses", keys, what, "remove it", reader);
    }
    if settings.ingress_http_port == settings.ingress_https_port {
        let what = "has the same port for Ingresses with and without TLS";
        let fix = "change ingress_http_port or ingress_https_port";
        reader.error(keys.place, what, fix);
    }
}

/// Reports the sections that a node in Kubernetes cannot have.
pub(crate) fn check_others(root: &Value<'_>, reader: &mut Reader<'_>) {
    if root.get("kubernetes").is_none() {
        return;
    }
    if let Some(store) = root.get("store") {
        let fix = "remove it: the API server is the store, and kubernetes.cache_file its copy";
        reader.error(store.place, "cannot be combined with [kubernetes]", fix);
    }
    if let Some(socket) = root
        .get("upgrade")
        .and_then(|upgrade| upgrade.get("socket"))
    {
        let fix = "remove it, and replace the replicas one after the other";
        reader.error(socket.place, "cannot be combined with [kubernetes]", fix);
    }
}
