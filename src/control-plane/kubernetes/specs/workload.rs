//! The resources of Kubernetes itself: Services, EndpointSlices, Secrets, ConfigMaps, Ingresses.

use std::cell::OnceCell;

use super::{ObjectReference, specs};
use crate::objects::NeededObject;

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
        #[serde(rename = "tls.crt")]
        certificate: String,
        #[serde(rename = "tls.key")]
        private_key: String,
        /// The result of parsing both, once something has referred to the Secret.
        #[serde(skip)]
        parsed: OnceCell<Result<NeededObject, String>>,
    }

    struct ConfigMapSpec {
        #[serde(rename = "ca.crt")]
        authorities: String,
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

    struct IngressBackend {
        service: IngressService,
    }

    struct IngressService {
        name: String,
        port: IngressPort,
    }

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
