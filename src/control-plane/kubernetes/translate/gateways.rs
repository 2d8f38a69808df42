//! GatewayClasses, Gateways and ListenerSets, with their statuses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::{Value, json};

use super::TranslationInputs;
use super::addresses::{AddressBook, GatewayAddresses, lack_of_address};
use super::listeners::{GatewayListener, INSECURE_FALLBACK, validation_at};
use super::sockets::PlannedSockets;
use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::NeededObject;
use crate::specs::{ApiResource, ClassSpec, GatewaySpec, ListenerSetSpec, ListenerSpec};
use crate::status::{Objection, WantedStatuses, condition};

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
pub(super) struct ListenerParents<'t> {
    pub(super) all: BTreeMap<&'t ResourceId, ListenerParent<'t>>,
}

/// A Gateway or a ListenerSet.
pub(super) struct ListenerParent<'t> {
    pub(super) id: &'t ResourceId,
    generation: u64,
    pub(super) gateway: &'t ApiResource<GatewaySpec>,
    /// The reason why the whole resource is not accepted.
    refusal: Option<Objection>,
    addresses: Result<GatewayAddresses, Objection>,
    pub(super) listeners: Vec<GatewayListener<'t>>,
}

impl<'t> ListenerParents<'t> {
    /// Reads all Gateways of this controller, and gives their listeners their ports.
    pub(super) fn of(
        inputs: TranslationInputs<'t>,
        book: &mut AddressBook,
        sockets: &mut PlannedSockets<'t>,
    ) -> ListenerParents<'t> {
        let gateways = inputs.resources.gateways.values();
        let mut gateways: Vec<_> = gateways
            .filter_map(|gateway| Some((gateway, class_of(inputs, gateway)?)))
            .collect();
        gateways.sort_by_key(|(gateway, _)| gateway.seniority());
        let mut sets: Vec<_> = inputs.resources.listener_sets.values().collect();
        sets.sort_by_key(|set| set.seniority());
        for (gateway, _) in &gateways {
            book.reserve(gateway);
        }
        let mut parents = ListenerParents::default();
        for (gateway, class) in gateways {
            let refusal = refusal_of(inputs, gateway, class);
            let addresses = match &refusal {
                Some(refusal) => Err(Objection::new("Invalid", &*refusal.message)),
                None => book.assign(&gateway.id, &gateway.spec.addresses),
            };
            let mut parent = ListenerParent {
                id: &gateway.id,
                generation: gateway.metadata.generation,
                gateway,
                refusal,
                addresses,
                listeners: Vec::new(),
            };
            parent.open(inputs, &gateway.spec.listeners, sockets);
            for set in &sets {
                let target = set.spec.parent_ref.target(&set.id, ResourceKind::Gateway);
                if target.as_ref() == Some(&gateway.id) {
                    let child = parent.child(inputs, set, sockets);
                    parents.all.insert(&set.id, child);
                }
            }
            parents.all.insert(&gateway.id, parent);
        }
        parents
    }

    pub(super) fn add_statuses(&self, inputs: TranslationInputs<'_>, all: &mut WantedStatuses) {
        for class in inputs.resources.classes.values() {
            if class.id.kind == ResourceKind::GatewayClass && is_own(inputs, class) {
                let refusal = parameters_refusal(class.spec.parameters_ref.as_ref());
                let features = FEATURES.split(' ').map(|name| json!({"name": name}));
                let accepted = condition("Accepted", refusal.as_ref(), class.metadata.generation);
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
        sockets: &mut PlannedSockets<'t>,
    ) -> ListenerParent<'t> {
        let allowed = &self.gateway.spec.allowed_listeners.namespaces;
        let is_allowed = inputs
            .resources
            .admits(self.id, allowed, "None", &set.id.namespace);
        let refusal = if !is_allowed {
            let message = "allowedListeners of the Gateway does not admit this namespace";
            Some(Objection::new("NotAllowed", message))
        } else if let Some(refusal) = &self.refusal {
            Some(Objection::new("ParentNotAccepted", &*refusal.message))
        } else {
            rejection_of(inputs, &set.id)
        };
        let mut child = ListenerParent {
            id: &set.id,
            generation: set.metadata.generation,
            gateway: self.gateway,
            addresses: refusal.clone().map_or_else(|| self.addresses.clone(), Err),
            refusal,
            listeners: Vec::new(),
        };
        if is_allowed {
            child.open(inputs, &set.spec.listeners, sockets);
        }
        child
    }

    fn open(
        &mut self,
        inputs: TranslationInputs<'t>,
        specs: &'t [ListenerSpec],
        sockets: &mut PlannedSockets<'t>,
    ) {
        for spec in specs {
            let mut listener = GatewayListener::of(inputs, self.gateway, self.id, spec);
            if let (Ok(addresses), Some(mode)) = (&self.addresses, listener.mode)
                && listener.is_valid()
            {
                match sockets.claim(&addresses.bound, &listener, mode, self.id) {
                    Ok(socket) => listener.socket = Some(socket),
                    Err(refusal) => listener.refusal = Some(refusal),
                }
            }
            self.listeners.push(listener);
        }
    }

    /// Returns the certificate that the Gateway shows to backends, if it names one.
    pub(super) fn identity(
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
        let invalid = "InvalidClientCertificateRef";
        Some(
            inputs
                .resources
                .certificate(&self.gateway.id, reference, invalid),
        )
    }

    /// Returns the reason why the resource is not accepted.
    fn objection(&self) -> Option<Objection> {
        let has_listener = self.listeners.iter().any(|listener| match self.id.kind {
            ResourceKind::Gateway => listener.refusal.is_none(),
            _ => listener.is_valid(),
        });
        let lack =
            (!has_listener).then(|| Objection::new("ListenersNotValid", "no listener is valid"));
        self.refusal.clone().or(lack)
    }

    fn status(&self) -> Value {
        let objection = self.objection();
        let generation = self.generation;
        let accepted =
            if objection.is_none() && !self.listeners.iter().all(|listener| listener.is_valid()) {
                let partly = Objection::new("ListenersNotValid", "some listeners are not valid");
                partly.as_condition("Accepted", true, generation)
            } else {
                condition("Accepted", objection.as_ref(), generation)
            };
        let idle = match (self.id.kind, objection) {
            (ResourceKind::Gateway, Some(it)) => Some(Objection::new("Invalid", it.message)),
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
                self.generation,
            ));
        }
        let ports = self.listeners.iter().map(|listener| listener.spec.port);
        let mut validations = ports.filter_map(|port| validation_at(&self.gateway.spec, port));
        if validations.any(|validation| validation.mode == INSECURE_FALLBACK) {
            let message = "clients without a valid certificate are admitted";
            let note = Objection::new("ConfigurationChanged", message);
            let kind = "InsecureFrontendValidationMode";
            conditions.push(note.as_condition(kind, true, self.generation));
        }
    }
}

pub(super) fn is_own(inputs: TranslationInputs<'_>, class: &ApiResource<ClassSpec>) -> bool {
    *class.spec.controller_name == *inputs.settings.controller_name
}

/// Returns the class of a Gateway, if it names this controller.
fn class_of<'t>(
    inputs: TranslationInputs<'t>,
    gateway: &ApiResource<GatewaySpec>,
) -> Option<&'t ClassSpec> {
    let id = ResourceKind::GatewayClass.id("", &gateway.spec.gateway_class_name);
    let class = inputs.resources.classes.get(&id)?;
    is_own(inputs, class).then_some(&class.spec)
}

fn refusal_of(
    inputs: TranslationInputs<'_>,
    gateway: &ApiResource<GatewaySpec>,
    class: &ClassSpec,
) -> Option<Objection> {
    let mut types = gateway
        .spec
        .addresses
        .iter()
        .filter_map(|address| address.r#type.as_deref());
    if let Some(unknown) = types.find(|kind| !matches!(*kind, "IPAddress" | "Hostname")) {
        let message = format!("weir has no addresses of the type {unknown}");
        return Some(Objection::new("UnsupportedAddress", message));
    }
    let parameters = gateway.spec.infrastructure.parameters_ref.as_ref();
    parameters_refusal(parameters.or(class.parameters_ref.as_ref()))
        .or_else(|| rejection_of(inputs, &gateway.id))
}

fn parameters_refusal(parameters: Option<&Value>) -> Option<Objection> {
    let message = "weir takes no parametersRef: use a TrafficPolicy, or weir.toml";
    parameters.map(|_| Objection::new("InvalidParameters", message))
}

fn rejection_of(inputs: TranslationInputs<'_>, id: &ResourceId) -> Option<Objection> {
    let rejection = inputs.rejections.resources.get(id)?;
    Some(Objection::new("Invalid", &*rejection.why))
}
