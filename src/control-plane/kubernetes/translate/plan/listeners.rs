//! One listener of a Gateway or ListenerSet: its protocol, certificates and status.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::kinds::{GATEWAY_GROUP, ResourceId, ResourceKind};
use crate::objects::NeededObject;
use crate::resources::has_kind;
use crate::specs::{ApiResource, FrontendValidation, GatewaySpec, ListenerSpec};
use crate::status::{Objection, Reason, condition};
use crate::translate::TranslationInputs;

/// The mode of `validation` that admits clients without a valid certificate.
pub(crate) const INSECURE_FALLBACK: &str = "AllowInsecureFallback";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ListenerMode {
    Http,
    Https,
    Tcp,
    TlsPassthrough,
    TlsTerminate,
}

pub(crate) struct GatewayListener<'t> {
    pub(crate) spec: &'t ListenerSpec,
    /// `None` if weir does not have the protocol.
    pub(crate) mode: Option<ListenerMode>,
    /// The kinds of routes that may attach.
    pub(crate) kinds: Vec<ResourceKind>,
    pub(crate) certificates: Vec<CertificateWithNames<'t>>,
    pub(crate) client_auth: Option<Value>,
    /// The reason why it is not accepted.
    pub(crate) rejection: Option<Objection>,
    /// Its first reference that cannot be resolved.
    unresolved: Option<Objection>,
    /// The name of the `[[listener]]` that serves it, if one does.
    pub(crate) socket: Option<Arc<str>>,
    /// The number of its routes.
    pub(crate) attached: usize,
}

impl ListenerMode {
    fn from_spec(spec: &ListenerSpec) -> Option<ListenerMode> {
        Some(match (&*spec.protocol, &*spec.tls.mode) {
            ("HTTP", _) => ListenerMode::Http,
            ("HTTPS", _) => ListenerMode::Https,
            ("TCP", _) => ListenerMode::Tcp,
            ("TLS", "Passthrough") => ListenerMode::TlsPassthrough,
            ("TLS", _) => ListenerMode::TlsTerminate,
            _ => return None,
        })
    }

    pub(crate) fn is_http(self) -> bool {
        matches!(self, ListenerMode::Http | ListenerMode::Https)
    }

    pub(crate) fn terminates_tls(self) -> bool {
        matches!(self, ListenerMode::Https | ListenerMode::TlsTerminate)
    }

    /// Reports whether one port can serve both modes.
    pub(crate) fn shares_port_with(self, other: ListenerMode) -> bool {
        self == other
            || self == ListenerMode::TlsPassthrough && other.terminates_tls()
            || other == ListenerMode::TlsPassthrough && self.terminates_tls()
    }

    fn route_kinds(self) -> &'static [ResourceKind] {
        match self {
            ListenerMode::Http | ListenerMode::Https => {
                &[ResourceKind::HttpRoute, ResourceKind::GrpcRoute]
            }
            ListenerMode::Tcp => &[ResourceKind::TcpRoute],
            ListenerMode::TlsPassthrough | ListenerMode::TlsTerminate => &[ResourceKind::TlsRoute],
        }
    }
}

pub(crate) type CertificateWithNames<'t> = (&'t NeededObject, &'t [Box<str>]);

impl<'t> GatewayListener<'t> {
    /// Reads a listener of `parent`, which is `gateway` or one of its ListenerSets.
    pub(crate) fn from_spec(
        inputs: TranslationInputs<'t>,
        gateway: &ApiResource<GatewaySpec>,
        parent: &ResourceId,
        spec: &'t ListenerSpec,
    ) -> GatewayListener<'t> {
        let mode = ListenerMode::from_spec(spec);
        let mut listener = GatewayListener {
            spec,
            mode,
            kinds: Vec::new(),
            certificates: Vec::new(),
            client_auth: None,
            rejection: None,
            unresolved: None,
            socket: None,
            attached: 0,
        };
        let Some(mode) = mode else {
            let message = "weir serves HTTP, HTTPS, TLS and TCP";
            listener.rejection = Some(Reason::UnsupportedProtocol.because(message));
            return listener;
        };
        if mode.terminates_tls() {
            listener.read_certificates(inputs, parent);
        }
        if let Some(validation) = validation_at(&gateway.spec, spec.port)
            && mode == ListenerMode::Https
        {
            listener.read_validation(inputs, &gateway.id, validation);
        }
        listener.read_kinds(mode);
        // Among the listeners of the Gateway itself, the Gateway API allows no winner.
        let siblings = if *parent == gateway.id {
            gateway.spec.listeners.as_slice()
        } else {
            &[]
        };
        let same_port = siblings.iter().filter(|other| other.port == spec.port);
        if same_port
            .filter_map(ListenerMode::from_spec)
            .any(|other| !mode.shares_port_with(other))
        {
            let message = "another listener has the same port and another protocol";
            listener.rejection = Some(Reason::ProtocolConflict.because(message));
        }
        listener
    }

    fn read_certificates(&mut self, inputs: TranslationInputs<'t>, parent: &ResourceId) {
        const INVALID: Reason = Reason::InvalidCertificateRef;
        for reference in &self.spec.tls.certificate_refs {
            match inputs.resources.certificate(parent, reference, INVALID) {
                Ok(certificate) => {
                    let secret = reference.target(parent, ResourceKind::Secret);
                    let names = secret.and_then(|id| inputs.resources.certificate_names(&id));
                    let names = names.map_or(&[][..], |names| &names[..]);
                    self.certificates.push((certificate, names));
                }
                Err(objection) => self.note_unresolved(objection),
            }
        }
        if self.certificates.is_empty() {
            self.note_unresolved(INVALID.because("tls.certificateRefs is missing"));
        }
    }

    fn read_validation(
        &mut self,
        inputs: TranslationInputs<'t>,
        gateway: &ResourceId,
        validation: &FrontendValidation,
    ) {
        let references = &validation.ca_certificate_refs;
        let wrong_kind = Reason::InvalidCACertificateKind;
        match inputs
            .resources
            .ca_bundles(gateway, references, wrong_kind)
            .map(|parts| parts.concat())
        {
            Ok(ca) if validation.mode == INSECURE_FALLBACK => {
                self.client_auth = Some(table!("listener.tls.client_auth", {
                    "mode": "requested", "ca": ca,
                }));
            }
            Ok(ca) => self.client_auth = Some(table!("listener.tls.client_auth", {"ca": ca})),
            Err(objection) => {
                self.rejection = Some(Reason::NoValidCACertificate.because(&*objection.message));
                self.note_unresolved(objection);
            }
        }
    }

    fn read_kinds(&mut self, mode: ListenerMode) {
        let wanted = &self.spec.allowed_routes.kinds;
        let possible = mode.route_kinds();
        self.kinds = possible.to_vec();
        self.kinds.retain(|kind| {
            wanted.is_empty() || wanted.iter().any(|allowed| has_kind(allowed, *kind))
        });
        if wanted
            .iter()
            .any(|allowed| !possible.iter().any(|kind| has_kind(allowed, *kind)))
        {
            let message = "allowedRoutes has a kind that this protocol cannot serve";
            self.note_unresolved(Reason::InvalidRouteKinds.because(message));
        }
    }

    fn note_unresolved(&mut self, objection: Objection) {
        self.unresolved.get_or_insert(objection);
    }

    /// Reports whether it is accepted, and has all that it needs to serve.
    pub(crate) fn is_valid(&self) -> bool {
        let needs_certificate = self.mode.is_some_and(ListenerMode::terminates_tls);
        self.rejection.is_none() && !(needs_certificate && self.certificates.is_empty())
    }

    pub(crate) fn status(&self, generation: u64) -> Value {
        let conflict = self.rejection.as_ref().filter(|rejection| {
            matches!(
                rejection.reason,
                Reason::HostnameConflict | Reason::ProtocolConflict
            )
        });
        let idle = self.socket.is_none().then(|| {
            let cause = self.rejection.as_ref().or(self.unresolved.as_ref());
            let message = cause.map_or("the Gateway is not programmed", |cause| &cause.message);
            conflict
                .map_or(Reason::Invalid, |conflict| conflict.reason)
                .because(message)
        });
        let conflicted = match conflict {
            Some(conflict) => conflict.as_condition("Conflicted", true, generation),
            None => Reason::NoConflicts
                .because("")
                .as_condition("Conflicted", false, generation),
        };
        let kinds = self
            .kinds
            .iter()
            .map(|kind| json!({"group": GATEWAY_GROUP, "kind": kind.name()}));
        json!({
            "name": self.spec.name,
            "attachedRoutes": self.attached,
            "supportedKinds": kinds.collect::<Value>(),
            "conditions": [
                condition("Accepted", self.rejection.as_ref(), generation),
                condition("Programmed", idle.as_ref(), generation),
                condition("ResolvedRefs", self.unresolved.as_ref(), generation),
                conflicted,
            ],
        })
    }
}

/// Returns how a Gateway verifies the certificates of its clients on a port.
pub(crate) fn validation_at(gateway: &GatewaySpec, port: u16) -> Option<&FrontendValidation> {
    let frontend = &gateway.tls.frontend;
    let own = frontend.per_port.iter().find(|entry| entry.port == port);
    let tls = own.map_or(&frontend.default, |entry| &entry.tls);
    tls.validation.as_ref()
}
