//! The resources of Kubernetes itself: Services, EndpointSlices, Secrets, ConfigMaps, Ingresses.

use std::cell::OnceCell;
use std::sync::Arc;

use super::{LabelMap, ObjectReference, specs};
use crate::objects::NeededObject;

pub(crate) type CertifiedHosts = Arc<[Box<str>]>;

specs! {
    struct ServiceSpec {
        r#type: String,
        #[serde(rename = "clusterIP")]
        cluster_ip: String,
        #[serde(rename = "externalIPs")]
        external_ips: Vec<String>,
        ports: Vec<PortSpec>,
        /// The addresses of the load balancer in the status.
        assigned: Vec<LoadBalancerAddress>,
    }

    /// A port of a Service or of an EndpointSlice.
    struct PortSpec {
        name: String,
        port: u16,
        protocol: Option<String>,
        app_protocol: Option<String>,
    }

    struct LoadBalancerAddress {
        ip: Option<String>,
        hostname: Option<String>,
    }

    struct SliceSpec {
        address_type: String,
        ports: Vec<PortSpec>,
        endpoints: Vec<EndpointSpec>,
    }

    struct EndpointSpec {
        addresses: Vec<String>,
        conditions: EndpointConditions,
        hints: EndpointHints,
        zone: Option<String>,
        target_ref: ObjectReference,
    }

    struct EndpointConditions {
        ready: Option<bool>,
        serving: Option<bool>,
        terminating: bool,
    }

    struct EndpointHints {
        for_zones: Vec<ObjectReference>,
    }

    struct SecretSpec {
        /// In base64.
        #[serde(flatten)]
        data: LabelMap,
        /// The certificate with its names, once something has referred to it.
        #[serde(skip)]
        parsed: OnceCell<Result<(NeededObject, CertifiedHosts), String>>,
    }

    struct ConfigMapSpec {
        #[serde(flatten)]
        data: LabelMap,
        /// The certificates in `ca.crt`, once something has referred to them.
        #[serde(skip)]
        ca_bundles: OnceCell<Result<Arc<str>, String>>,
    }

    struct IngressSpec {
        ingress_class_name: Option<String>,
        default_backend: Option<IngressBackend>,
        tls: Vec<IngressTls>,
        rules: Vec<IngressRule>,
    }

    struct IngressTls {
        hosts: Vec<String>,
        secret_name: String,
    }

    struct IngressRule {
        host: String,
        http: IngressPaths,
    }

    struct IngressPaths {
        paths: Vec<IngressPath>,
    }

    struct IngressPath {
        path: String,
        path_type: String,
        backend: IngressBackend,
    }

    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
    struct IngressBackend {
        service: IngressService,
    }

    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
    struct IngressService {
        name: String,
        port: IngressPort,
    }

    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
    struct IngressPort {
        name: String,
        number: u16,
    }
}

impl PortSpec {
    pub(crate) fn is_tcp(&self) -> bool {
        self.protocol
            .as_deref()
            .is_none_or(|protocol| protocol == "TCP")
    }
}
