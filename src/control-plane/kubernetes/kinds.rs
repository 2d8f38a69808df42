//! The kinds of resources that weir watches, and their places in the API.

use std::fmt;
use std::sync::Arc;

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

    /// Returns the path of the resources of all namespaces, with the beginning of a query.
    pub(crate) fn list_path(self) -> String {
        let (_, _, api, plural) = KINDS[self as usize];
        match self {
            // The passwords of all applications are none of weir's business.
            ResourceKind::Secret => {
                format!("{api}/{plural}?fieldSelector=type%3Dkubernetes.io%2Ftls&")
            }
            _ => format!("{api}/{plural}?"),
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
        let (_, _, api, plural) = KINDS[self.kind as usize];
        match (&*self.namespace, &self.name) {
            ("", name) => format!("{api}/{plural}/{name}/status"),
            (namespace, name) => format!("{api}/namespaces/{namespace}/{plural}/{name}/status"),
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
