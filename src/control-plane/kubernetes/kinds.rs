//! The kinds of resources that weir watches, and their places in the API.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use weir_config::KubernetesConfig;

/// The API group of the Gateway API.
pub(crate) const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResourceKind {
    BackendTlsPolicy,
    ConfigMap,
    EndpointSlice,
    Gateway,
    GatewayClass,
    GrpcRoute,
    HttpRoute,
    Ingress,
    IngressClass,
    ListenerSet,
    Namespace,
    ReferenceGrant,
    Secret,
    Service,
    TcpRoute,
    TlsRoute,
    TrafficPolicy,
}

/// Identifies a resource. Its namespace is empty if its kind has none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResourceId {
    pub(crate) kind: ResourceKind,
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
}

/// The resources of one list and watch: those of a kind in one namespace, or in all if that is
/// empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatchScope {
    pub(crate) kind: ResourceKind,
    pub(crate) namespace: Arc<str>,
}

const CORE: &str = "/api/v1";
const DISCOVERY: &str = "/apis/discovery.k8s.io/v1";
const GATEWAY: &str = "/apis/gateway.networking.k8s.io/v1";
const GATEWAY_BETA: &str = "/apis/gateway.networking.k8s.io/v1beta1";
const NETWORKING: &str = "/apis/networking.k8s.io/v1";
const WEIR: &str = "/apis/weir.internal/v1alpha1";

/// Each kind with its name, its API and its plural, in the order of the enum.
#[rustfmt::skip]
const KINDS: [(ResourceKind, &str, &str, &str); 17] = [
    (ResourceKind::BackendTlsPolicy, "BackendTLSPolicy", GATEWAY, "backendtlspolicies"),
    (ResourceKind::ConfigMap, "ConfigMap", CORE, "configmaps"),
    (ResourceKind::EndpointSlice, "EndpointSlice", DISCOVERY, "endpointslices"),
    (ResourceKind::Gateway, "Gateway", GATEWAY, "gateways"),
    (ResourceKind::GatewayClass, "GatewayClass", GATEWAY, "gatewayclasses"),
    (ResourceKind::GrpcRoute, "GRPCRoute", GATEWAY, "grpcroutes"),
    (ResourceKind::HttpRoute, "HTTPRoute", GATEWAY, "httproutes"),
    (ResourceKind::Ingress, "Ingress", NETWORKING, "ingresses"),
    (ResourceKind::IngressClass, "IngressClass", NETWORKING, "ingressclasses"),
    (ResourceKind::ListenerSet, "ListenerSet", GATEWAY, "listenersets"),
    (ResourceKind::Namespace, "Namespace", CORE, "namespaces"),
    (ResourceKind::ReferenceGrant, "ReferenceGrant", GATEWAY_BETA, "referencegrants"),
    (ResourceKind::Secret, "Secret", CORE, "secrets"),
    (ResourceKind::Service, "Service", CORE, "services"),
    (ResourceKind::TcpRoute, "TCPRoute", GATEWAY, "tcproutes"),
    (ResourceKind::TlsRoute, "TLSRoute", GATEWAY, "tlsroutes"),
    (ResourceKind::TrafficPolicy, "TrafficPolicy", WEIR, "trafficpolicies"),
];

impl ResourceKind {
    pub(crate) fn all() -> impl Iterator<Item = ResourceKind> {
        KINDS.iter().map(|row| row.0)
    }

    /// Returns the kind with this name, such as "HTTPRoute".
    pub(crate) fn named(name: &str) -> Option<ResourceKind> {
        ResourceKind::all().find(|kind| kind.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        KINDS[self as usize].1
    }

    /// Returns the API group, which is empty for the core.
    pub(crate) fn group(self) -> &'static str {
        let api = KINDS[self as usize].2.strip_prefix("/apis/");
        api.and_then(|api| api.split('/').next()).unwrap_or("")
    }

    /// Returns the group with its version, as in `apiVersion`.
    pub(crate) fn api_version(self) -> &'static str {
        KINDS[self as usize]
            .2
            .strip_prefix("/apis/")
            .unwrap_or("v1")
    }

    /// Reports whether resources of this kind are read only if something refers to them.
    pub(crate) fn is_read_on_demand(self) -> bool {
        matches!(self, ResourceKind::ConfigMap | ResourceKind::Secret)
    }

    /// Reports whether it is a kind of route, or Ingress.
    pub(crate) fn is_route(self) -> bool {
        use ResourceKind::{GrpcRoute, HttpRoute, Ingress, TcpRoute, TlsRoute};
        matches!(self, GrpcRoute | HttpRoute | Ingress | TcpRoute | TlsRoute)
    }

    fn has_namespace(self) -> bool {
        !matches!(
            self,
            ResourceKind::GatewayClass | ResourceKind::IngressClass | ResourceKind::Namespace
        )
    }

    /// Returns the path of the resources of a namespace, or of all if that is empty.
    pub(crate) fn path_in(self, namespace: &str) -> String {
        let (_, _, api, plural) = KINDS[self as usize];
        match namespace {
            "" => format!("{api}/{plural}"),
            _ => format!("{api}/namespaces/{namespace}/{plural}"),
        }
    }

    pub(crate) fn id(self, namespace: &str, name: &str) -> ResourceId {
        ResourceId {
            kind: self,
            namespace: namespace.into(),
            name: name.into(),
        }
    }
}

impl ResourceId {
    pub(crate) fn status_path(&self) -> String {
        format!(
            "{}/{}/status",
            self.kind.path_in(&self.namespace),
            self.name
        )
    }
}

impl WatchScope {
    /// Returns all scopes that a node with these settings watches.
    pub(crate) fn all(settings: &KubernetesConfig) -> Vec<WatchScope> {
        let mut scopes = Vec::new();
        for kind in ResourceKind::all() {
            let mut namespaces = settings.namespaces.clone();
            // For weir's own Service and the default certificate.
            let is_needed_at_home = matches!(
                kind,
                ResourceKind::EndpointSlice | ResourceKind::Secret | ResourceKind::Service
            );
            if namespaces.is_empty() || !kind.has_namespace() {
                namespaces = vec![Arc::default()];
            } else if is_needed_at_home && !namespaces.contains(&settings.namespace) {
                namespaces.push(Arc::clone(&settings.namespace));
            }
            let with_kind = namespaces.into_iter();
            scopes.extend(with_kind.map(|namespace| WatchScope { kind, namespace }));
        }
        scopes
    }

    pub(crate) fn contains(&self, id: &ResourceId) -> bool {
        id.kind == self.kind && (self.namespace.is_empty() || id.namespace == self.namespace)
    }

    /// Returns the entries of a map that are in this scope.
    pub(crate) fn within<'m, T>(
        &self,
        map: &'m BTreeMap<ResourceId, T>,
    ) -> impl Iterator<Item = (&'m ResourceId, &'m T)> {
        map.range(self.kind.id(&self.namespace, "")..)
            .take_while(|(id, _)| self.contains(id))
    }
}

impl fmt::Display for WatchScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name())?;
        match &*self.namespace {
            "" => Ok(()),
            namespace => write!(f, " in {namespace}"),
        }
    }
}

impl fmt::Display for ResourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.namespace.is_empty() { "" } else { "/" };
        let kind = self.kind.name();
        let namespace = &self.namespace;
        let name = &self.name;
        write!(f, "{kind} {namespace}{slash}{name}")
    }
}
