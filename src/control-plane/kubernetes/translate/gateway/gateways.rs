//! GatewayClasses, Gateways and ListenerSets, with their statuses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use weir_config::KubernetesConfig;

use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::NeededObject;
use crate::resources::Resources;
use crate::specs::{
    ApiResource, ClassSpec, GatewaySpec, ListenerSetSpec, ListenerSpec, ResourceMetadata,
};
use crate::status::{Objection, Reason, WantedStatuses, condition};
use crate::translate::TranslationInputs;
use crate::translate::plan::addresses::{AddressBook, GatewayAddresses, lack_of_address};
use crate::translate::plan::listeners::{GatewayListener, INSECURE_FALLBACK, validation_at};
use crate::translate::plan::sockets::PlannedSockets;
use crate::translate::tenancy::owners::{Claimed, HostClaim, SharingListener};
use crate::translate::tenancy::rights::HostRights;

/// The features of the Gateway API that weir has, sorted as the status of a class must have them.
const FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute \
    GRPCRouteNamedRouteRule Gateway GatewayAddressEmpty GatewayBackendClientCertificate \
    GatewayFrontendClientCertificateValidation \
    GatewayFrontendClientCertificateValidationInsecureFallback GatewayHTTPListenerIsolation \
    GatewayPort8080 GatewayStaticAddresses HTTPRoute HTTPRoute303RedirectStatusCode \
    HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C \
    HTTPRouteBackendProtocolWebSocket HTTPRouteBackendRequestHeaderModification \
    HTTPRouteBackendTimeout HTTPRouteCORS HTTPRouteDestinationPortMatching HTTPRouteHostRewrite \
    HTTPRouteMethodMatching HTTPRouteNamedRouteRule HTTPRouteParentRefPort HTTPRoutePathRedirect \
    HTTPRoutePathRewrite HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror \
    HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout \
    HTTPRouteResponseHeaderModification HTTPRouteRetry HTTPRouteRetryBackendTimeout \
    HTTPRouteRetryConnectionError HTTPRouteSchemeRedirect ListenerSet ReferenceGrant TCPRoute \
    TLSRoute TLSRouteModeMixed TLSRouteModeTerminate";

/// The Gateways of this controller, and their ListenerSets.
#[derive(Default)]
pub(crate) struct ListenerParents<'t> {
    pub(crate) all: BTreeMap<&'t ResourceId, ListenerParent<'t>>,
    /// The order in which they get their ports: each Gateway before its sets, the oldest first.
    order: Vec<&'t ResourceId>,
}

/// A Gateway or a ListenerSet.
pub(crate) struct ListenerParent<'t> {
    pub(crate) id: &'t ResourceId,
    metadata: &'t ResourceMetadata,
    pub(crate) gateway: &'t ApiResource<GatewaySpec>,
    /// The reason why the whole resource is not accepted.
    rejection: Option<Objection>,
    addresses: Result<GatewayAddresses, Objection>,
    pub(crate) listeners: Vec<GatewayListener<'t>>,
}

impl<'t> ListenerParents<'t> {
    /// Reads all Gateways of this controller.
    pub(crate) fn read(
        inputs: TranslationInputs<'t>,
        book: &mut AddressBook,
    ) -> ListenerParents<'t> {
        let gateways = inputs.resources.gateways.values();
        let mut gateways: Vec<_> = gateways
            .filter_map(|gateway| {
                Some((
                    gateway,
                    find_gateway_class(inputs.settings, inputs.resources, gateway)?,
                ))
            })
            .collect();
        gateways.sort_by_key(|(gateway, _)| gateway.seniority());
        let mut sets: Vec<_> = inputs.resources.listener_sets.values().collect();
        sets.sort_by_key(|set| set.seniority());
        for (gateway, _) in &gateways {
            book.reserve(gateway);
        }
        let mut parents = ListenerParents::default();
        for (gateway, class) in gateways {
            let rejection = check_gateway(inputs, gateway, class);
            let addresses = match &rejection {
                Some(rejection) => Err(Reason::Invalid.because(&*rejection.message)),
                None => book.assign(&gateway.id, &gateway.spec.addresses),
            };
            let mut parent = ListenerParent {
                id: &gateway.id,
                metadata: &gateway.metadata,
                gateway,
                rejection,
                addresses,
                listeners: Vec::new(),
            };
            parent.read(inputs, &gateway.spec.listeners);
            parents.order.push(&gateway.id);
            for set in &sets {
                let target = set.spec.parent_ref.target(&set.id, ResourceKind::Gateway);
                if target.as_ref() == Some(&gateway.id) {
                    let child = parent.child(inputs, set);
                    parents.order.push(&set.id);
                    parents.all.insert(&set.id, child);
                }
            }
            parents.all.insert(&gateway.id, parent);
        }
        parents
    }

    /// Adds what the listeners claim that could serve.
    pub(crate) fn add_claims(&self, claims: &mut Vec<HostClaim<'t>>) {
        for parent in self.all.values().filter(|parent| parent.has_addresses()) {
            for listener in parent
                .listeners
                .iter()
                .filter(|listener| listener.is_valid())
            {
                claims.extend(Claimed::for_listener(listener).map(|claimed| HostClaim {
                    claimed,
                    by: parent.id,
                    created: &parent.metadata.creation_timestamp,
                    listener: Some(parent.sharing(listener)),
                }));
            }
        }
    }

    /// Gives the listeners their ports.
    pub(crate) fn open(&mut self, rights: &HostRights<'_>, sockets: &mut PlannedSockets<'t>) {
        for id in &self.order {
            if let Some(parent) = self.all.get_mut(id) {
                parent.open(rights, sockets);
            }
        }
    }

    pub(crate) fn add_statuses(&self, inputs: TranslationInputs<'_>, all: &mut WantedStatuses) {
        for class in inputs.resources.classes.values() {
            if class.id.kind == ResourceKind::GatewayClass && class.spec.is_own(inputs.settings) {
                let rejection = parameters_rejection(class.spec.parameters_ref.as_ref());
                let features = FEATURES.split(' ').map(|name| json!({"name": name}));
                let accepted = condition("Accepted", rejection.as_ref(), class.metadata.generation);
                let status = json!({
                    "conditions": [accepted],
                    "supportedFeatures": features.collect::<Value>(),
                });
                all.insert(class.id.clone(), Arc::new(status));
            }
        }
        for parent in self.all.values() {
            let mut status = parent.status();
            if parent.id.kind == ResourceKind::Gateway {
                let sets = self.all.values().filter(|set| {
                    set.id != parent.id && set.gateway.id == *parent.id && set.objection().is_none()
                });
                status["attachedListenerSets"] = sets.count().into();
                parent.add_gateway_status(inputs, &mut status);
            }
            all.insert(parent.id.clone(), Arc::new(status));
        }
    }
}

impl<'t> ListenerParent<'t> {
    fn child(
        &self,
        inputs: TranslationInputs<'t>,
        set: &'t ApiResource<ListenerSetSpec>,
    ) -> ListenerParent<'t> {
        let allowed = &self.gateway.spec.allowed_listeners.namespaces;
        let is_allowed = inputs
            .resources
            .admits(self.id, allowed, "None", &set.id.namespace);
        let rejection = if !is_allowed {
            let message = "allowedListeners of the Gateway does not admit this namespace";
            Some(Reason::NotAllowed.because(message))
        } else if let Some(rejection) = &self.rejection {
            Some(Reason::ParentNotAccepted.because(&*rejection.message))
        } else {
            find_rejection(inputs, &set.id)
        };
        let mut child = ListenerParent {
            id: &set.id,
            metadata: &set.metadata,
            gateway: self.gateway,
            addresses: rejection
                .clone()
                .map_or_else(|| self.addresses.clone(), Err),
            rejection,
            listeners: Vec::new(),
        };
        if is_allowed {
            child.read(inputs, &set.spec.listeners);
        }
        child
    }

    fn read(&mut self, inputs: TranslationInputs<'t>, specs: &'t [ListenerSpec]) {
        let listeners = specs
            .iter()
            .map(|spec| GatewayListener::from_spec(inputs, self.gateway, self.id, spec));
        self.listeners = listeners.collect();
    }

    fn open(&mut self, rights: &HostRights<'_>, sockets: &mut PlannedSockets<'t>) {
        let Ok(addresses) = &self.addresses else {
            return;
        };
        for listener in self
            .listeners
            .iter_mut()
            .filter(|listener| listener.is_valid())
        {
            let denial = Claimed::for_listener(listener).find_map(|claimed| {
                let reason = if claimed.is_port() {
                    Reason::ProtocolConflict
                } else {
                    Reason::HostnameConflict
                };
                Some(reason.because(rights.denial(self.id, claimed)?))
            });
            if denial.is_some() {
                listener.rejection = denial;
            } else if let Some(mode) = listener.mode {
                match sockets.claim(&addresses.bound, listener, mode, self.id) {
                    Ok(socket) => listener.socket = Some(socket),
                    Err(rejection) => listener.rejection = Some(rejection),
                }
            }
        }
    }

    pub(crate) fn has_addresses(&self) -> bool {
        self.addresses.is_ok()
    }

    /// Returns the data that determines which resources may share hosts with one of its listeners.
    pub(crate) fn sharing(&self, listener: &GatewayListener<'t>) -> SharingListener<'t> {
        SharingListener {
            parent: self.id,
            gateway: &self.gateway.id,
            allowed: &listener.spec.allowed_routes.namespaces,
        }
    }

    /// Returns the certificate that the Gateway shows to backends, if it names one.
    pub(crate) fn identity(
        &self,
        inputs: TranslationInputs<'t>,
    ) -> Option<Result<&'t NeededObject, Objection>> {
        let reference = self
            .gateway
            .spec
            .tls
            .backend
            .client_certificate_ref
            .as_ref()?;
        let invalid = Reason::InvalidClientCertificateRef;
        Some(
            inputs
                .resources
                .certificate(&self.gateway.id, reference, invalid),
        )
    }

    /// Returns the reason why the resource is not accepted.
    fn objection(&self) -> Option<Objection> {
        let has_listener = self.listeners.iter().any(|listener| match self.id.kind {
            ResourceKind::Gateway => listener.rejection.is_none(),
            _ => listener.is_valid(),
        });
        let lack =
            (!has_listener).then(|| Reason::ListenersNotValid.because("no listener is valid"));
        self.rejection.clone().or(lack)
    }

    fn status(&self) -> Value {
        let objection = self.objection();
        let generation = self.metadata.generation;
        let accepted =
            if objection.is_none() && !self.listeners.iter().all(|listener| listener.is_valid()) {
                let partly = Reason::ListenersNotValid.because("some listeners are not valid");
                partly.as_condition("Accepted", true, generation)
            } else {
                condition("Accepted", objection.as_ref(), generation)
            };
        let idle = match (self.id.kind, objection) {
            (ResourceKind::Gateway, Some(it)) => Some(Reason::Invalid.because(it.message)),
            (_, Some(objection)) => Some(objection),
            (_, None) => match &self.addresses {
                Ok(addresses) if addresses.shown.is_empty() => {
                    let mut wanted = self.gateway.spec.addresses.iter();
                    Some(lack_of_address(
                        wanted.any(|address| !address.value.is_empty()),
                    ))
                }
                other => other.clone().err(),
            },
        };
        let listeners = self
            .listeners
            .iter()
            .map(|listener| listener.status(generation));
        json!({
            "conditions": [accepted, condition("Programmed", idle.as_ref(), generation)],
            "listeners": listeners.collect::<Value>(),
        })
    }

    /// Adds what the status of a Gateway has beyond that of a ListenerSet.
    fn add_gateway_status(&self, inputs: TranslationInputs<'t>, status: &mut Value) {
        let shown = self.addresses.iter().flat_map(|addresses| &addresses.shown);
        let addresses = shown.map(|value| match value.parse::<IpAddr>() {
            Ok(_) => json!({"type": "IPAddress", "value": value}),
            Err(_) => json!({"type": "Hostname", "value": value}),
        });
        status["addresses"] = addresses.collect();
        let Some(conditions) = status["conditions"].as_array_mut() else {
            return;
        };
        if let Some(identity) = self.identity(inputs) {
            let unresolved = identity.err();
            conditions.push(condition(
                "ResolvedRefs",
                unresolved.as_ref(),
                self.metadata.generation,
            ));
        }
        let ports = self.listeners.iter().map(|listener| listener.spec.port);
        let mut validations = ports.filter_map(|port| validation_at(&self.gateway.spec, port));
        if validations.any(|validation| validation.mode == INSECURE_FALLBACK) {
            let message = "clients without a valid certificate are admitted";
            let note = Reason::ConfigurationChanged.because(message);
            let kind = "InsecureFrontendValidationMode";
            conditions.push(note.as_condition(kind, true, self.metadata.generation));
        }
    }
}

/// Returns the class of a Gateway, if it names this controller.
fn find_gateway_class<'t>(
    settings: &KubernetesConfig,
    resources: &'t Resources,
    gateway: &ApiResource<GatewaySpec>,
) -> Option<&'t ClassSpec> {
    let id = ResourceKind::GatewayClass.id("", &gateway.spec.gateway_class_name);
    let class = resources.classes.get(&id)?;
    class.spec.is_own(settings).then_some(&class.spec)
}

/// Reports whether a Gateway is of this controller, in a namespace that may have Gateways.
pub(crate) fn is_served(
    settings: &KubernetesConfig,
    resources: &Resources,
    gateway: &ApiResource<GatewaySpec>,
) -> bool {
    find_gateway_class(settings, resources, gateway).is_some()
        && is_permitted(settings, &gateway.id)
}

fn is_permitted(settings: &KubernetesConfig, gateway: &ResourceId) -> bool {
    let namespaces = &settings.gateway_namespaces;
    namespaces.is_empty() || namespaces.contains(&gateway.namespace)
}

fn check_gateway(
    inputs: TranslationInputs<'_>,
    gateway: &ApiResource<GatewaySpec>,
    class: &ClassSpec,
) -> Option<Objection> {
    if !is_permitted(inputs.settings, &gateway.id) {
        let message = "this namespace may not have Gateways of the class (gateway_namespaces)";
        return Some(Reason::Invalid.because(message));
    }
    let mut types = gateway
        .spec
        .addresses
        .iter()
        .filter_map(|address| address.r#type.as_deref());
    if let Some(unknown) = types.find(|kind| !matches!(*kind, "IPAddress" | "Hostname")) {
        let message = format!("weir has no addresses of the type {unknown}");
        return Some(Reason::UnsupportedAddress.because(message));
    }
    let parameters = gateway.spec.infrastructure.parameters_ref.as_ref();
    parameters_rejection(parameters.or(class.parameters_ref.as_ref()))
        .or_else(|| find_rejection(inputs, &gateway.id))
}

fn parameters_rejection(parameters: Option<&Value>) -> Option<Objection> {
    let message = "weir takes no parametersRef: use a TrafficPolicy, or weir.toml";
    parameters.map(|_| Reason::InvalidParameters.because(message))
}

fn find_rejection(inputs: TranslationInputs<'_>, id: &ResourceId) -> Option<Objection> {
    Some(Reason::Invalid.because(inputs.rejections.parents.get(id)?))
}
