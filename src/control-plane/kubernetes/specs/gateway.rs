//! Classes, Gateways, ListenerSets, ReferenceGrants and policies.

use std::cell::OnceCell;

use serde_json::Value;
use weir_config::KubernetesConfig;
use weir_document::Section;

use super::{LabelSelector, ObjectReference, specs};

specs! {
    /// A GatewayClass or an IngressClass.
    struct ClassSpec {
        #[serde(alias = "controller")]
        controller_name: String,
        parameters_ref: Option<Value>,
    }

    struct GatewaySpec {
        gateway_class_name: String,
        addresses: Vec<GatewayAddress>,
        listeners: Vec<ListenerSpec>,
        allowed_listeners: AllowedSources,
        infrastructure: GatewayInfrastructure,
        tls: GatewayTlsSpec,
        /// The addresses in the status.
        assigned: Vec<GatewayAddress>,
    }

    struct GatewayAddress {
        r#type: Option<String>,
        value: String,
    }

    struct GatewayInfrastructure {
        parameters_ref: Option<Value>,
    }

    struct GatewayTlsSpec {
        backend: GatewayBackendTls,
        frontend: GatewayFrontendTls,
    }

    struct GatewayBackendTls {
        client_certificate_ref: Option<ObjectReference>,
    }

    struct GatewayFrontendTls {
        default: FrontendTlsSpec,
        per_port: Vec<FrontendPortTls>,
    }

    struct FrontendPortTls {
        port: u16,
        tls: FrontendTlsSpec,
    }

    struct FrontendTlsSpec {
        validation: Option<FrontendValidation>,
    }

    struct FrontendValidation {
        ca_certificate_refs: Vec<ObjectReference>,
        mode: String,
    }

    struct ListenerSetSpec {
        parent_ref: ObjectReference,
        listeners: Vec<ListenerSpec>,
    }

    struct ListenerSpec {
        name: String,
        /// Empty for all hosts.
        hostname: String,
        port: u16,
        protocol: String,
        tls: ListenerTlsSpec,
        allowed_routes: AllowedSources,
    }

    struct ListenerTlsSpec {
        mode: String,
        certificate_refs: Vec<ObjectReference>,
    }

    /// The routes or ListenerSets that may attach.
    struct AllowedSources {
        namespaces: AllowedNamespaces,
        kinds: Vec<ObjectReference>,
    }

    struct AllowedNamespaces {
        from: Option<String>,
        selector: Option<LabelSelector>,
    }

    struct ReferenceGrantSpec {
        from: Vec<ObjectReference>,
        to: Vec<ObjectReference>,
    }

    struct BackendTlsPolicySpec {
        target_refs: Vec<ObjectReference>,
        validation: BackendValidation,
    }

    struct BackendValidation {
        ca_certificate_refs: Vec<ObjectReference>,
        #[serde(rename = "wellKnownCACertificates")]
        well_known: Option<String>,
        hostname: String,
        subject_alt_names: Vec<AlternativeName>,
    }

    struct AlternativeName {
        hostname: Option<String>,
        uri: Option<String>,
    }

    /// weir's own policy; config/deploy/helm/crds defines it.
    struct TrafficPolicySpec {
        target_refs: Vec<ObjectReference>,
        balancing: BalancingSpec,
        limits: ConcurrencySpec,
        rate_limits: Vec<Section>,
        access: Option<AccessSpec>,
        priority: Option<String>,
        sharding: Option<ShardingSpec>,
        /// The result of validating it, which does not depend on other resources.
        #[serde(skip)]
        checked: OnceCell<Result<(), String>>,
    }

    struct BalancingSpec {
        policy: Option<String>,
        hash_on: Option<Section>,
        bounded_load: Option<u32>,
        hedge: Option<String>,
        prefix: Option<Section>,
    }

    struct ConcurrencySpec {
        requests_max: Option<u32>,
        requests_max_per_pod: Option<u32>,
        queue_timeout: Option<String>,
        queue_length: Option<u32>,
        fair_by: Option<Section>,
    }

    struct AccessSpec {
        allow: Option<Vec<String>>,
        deny: Vec<String>,
    }

    #[derive(Clone)]
    struct ShardingSpec {
        key: Section,
        map: Vec<ShardingEntry>,
    }

    #[derive(Clone)]
    struct ShardingEntry {
        keys: Vec<String>,
        service: String,
    }
}

impl ClassSpec {
    /// Reports whether the class refers to this controller.
    pub(crate) fn is_own(&self, settings: &KubernetesConfig) -> bool {
        *self.controller_name == *settings.controller_name
    }
}
