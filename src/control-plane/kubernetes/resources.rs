//! All resources that the translation reads, and the rules for references between them.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use weir_base::text::without_byte_order_marks;
use weir_document::ObjectPath;
use weir_tls::{CaBundle, Certificate};

use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::{NeededObject, PlannedObject, object_name};
use crate::slices::EndpointSlices;
use crate::specs::{
    AllowedNamespaces, ApiResource, BackendTlsPolicySpec, CertifiedHosts, ClassSpec, ConfigMapSpec,
    GatewaySpec, ListenerSetSpec, ObjectReference, ReferenceGrantSpec, SecretSpec, ServiceSpec,
    TrafficPolicySpec,
};
use crate::status::{Objection, Reason};

/// Maximum total size of the CA certificates of a policy or listener. The public CAs take 220 KB.
const CA_BUNDLE_BYTES_MAX: usize = 512 << 10;

/// Maximum number of names in a certificate. Public CAs allow at most a few hundred.
const NAMES_MAX: usize = 1024;

pub(crate) type ResourceMap<T> = BTreeMap<ResourceId, ApiResource<T>>;

#[derive(Default)]
pub(crate) struct Resources {
    pub(crate) classes: ResourceMap<ClassSpec>,
    pub(crate) gateways: ResourceMap<GatewaySpec>,
    pub(crate) listener_sets: ResourceMap<ListenerSetSpec>,
    pub(crate) tls_policies: ResourceMap<BackendTlsPolicySpec>,
    pub(crate) traffic_policies: ResourceMap<TrafficPolicySpec>,
    pub(crate) services: ResourceMap<ServiceSpec>,
    secrets: ResourceMap<SecretSpec>,
    config_maps: ResourceMap<ConfigMapSpec>,
    /// The size of each Secret and ConfigMap.
    sizes: BTreeMap<ResourceId, usize>,
    grants: ResourceMap<ReferenceGrantSpec>,
    namespaces: ResourceMap<serde::de::IgnoredAny>,
    pub(crate) slices: EndpointSlices,
}

impl Resources {
    /// Replaces a resource, or removes it if there is no `text`.
    ///
    /// # Errors
    /// If the text does not have the shape of the kind. The resource then counts as removed.
    pub(crate) fn set(&mut self, id: &ResourceId, text: Option<&str>) -> serde_json::Result<()> {
        if let Some(text) = text
            && id.kind.is_read_on_demand()
        {
            self.sizes.insert(id.clone(), text.len());
        } else {
            self.sizes.remove(id);
        }
        match id.kind {
            ResourceKind::BackendTlsPolicy => set(&mut self.tls_policies, id, text),
            ResourceKind::ConfigMap => set(&mut self.config_maps, id, text),
            ResourceKind::EndpointSlice => self.slices.set(id, text),
            ResourceKind::Gateway => set(&mut self.gateways, id, text),
            ResourceKind::GatewayClass | ResourceKind::IngressClass => {
                set(&mut self.classes, id, text)
            }
            // The translation keeps them, since it may serve an older version.
            ResourceKind::GrpcRoute
            | ResourceKind::HttpRoute
            | ResourceKind::Ingress
            | ResourceKind::TcpRoute
            | ResourceKind::TlsRoute => Ok(()),
            ResourceKind::ListenerSet => set(&mut self.listener_sets, id, text),
            ResourceKind::Namespace => set(&mut self.namespaces, id, text),
            ResourceKind::ReferenceGrant => set(&mut self.grants, id, text),
            ResourceKind::Secret => set(&mut self.secrets, id, text),
            ResourceKind::Service => set(&mut self.services, id, text),
            ResourceKind::TrafficPolicy => set(&mut self.traffic_policies, id, text),
        }
    }

    /// Returns the size of a Secret or ConfigMap; zero if it does not exist.
    pub(crate) fn resource_size(&self, id: &ResourceId) -> usize {
        self.sizes.get(id).copied().unwrap_or(0)
    }

    /// Reports whether a BackendTLSPolicy refers to a ConfigMap.
    pub(crate) fn is_backend_ca(&self, config_map: &ResourceId) -> bool {
        let first = ResourceKind::BackendTlsPolicy.id(&config_map.namespace, "");
        self.tls_policies
            .range(first..)
            .take_while(|(id, _)| id.namespace == config_map.namespace)
            .flat_map(|(_, policy)| &policy.spec.validation.ca_certificate_refs)
            .any(|reference| *reference.name == *config_map.name)
    }

    /// Reports whether resources of `namespace` may attach to `parent`. `default` is the value of
    /// `from` if that is missing.
    pub(crate) fn admits(
        &self,
        parent: &ResourceId,
        allowed: &AllowedNamespaces,
        default: &str,
        namespace: &str,
    ) -> bool {
        match (
            allowed.from.as_deref().unwrap_or(default),
            &allowed.selector,
        ) {
            ("All", _) => true,
            ("Same", _) => *parent.namespace == *namespace,
            ("Selector", Some(selector)) => self
                .namespaces
                .get(&ResourceKind::Namespace.id("", namespace))
                .is_some_and(|namespace| selector.matches(&namespace.metadata.labels)),
            _ => false,
        }
    }

    /// Returns the resource of this `kind` that `from` refers to. It need not exist.
    ///
    /// # Errors
    /// With the reason `wrong_kind`, or if a ReferenceGrant is missing.
    pub(crate) fn follow(
        &self,
        from: &ResourceId,
        reference: &ObjectReference,
        kind: ResourceKind,
        wrong_kind: Reason,
    ) -> Result<ResourceId, Objection> {
        let Some(to) = reference.target(from, kind).filter(|to| to.kind == kind) else {
            let message = format!("{} is not a {}", reference.name, kind.name());
            return Err(wrong_kind.because(message));
        };
        if self.permits(from, &to) {
            return Ok(to);
        }
        let message = format!("no ReferenceGrant permits the reference to {to}");
        Err(Reason::RefNotPermitted.because(message))
    }

    /// Reports whether one resource may refer to another.
    pub(crate) fn permits(&self, from: &ResourceId, to: &ResourceId) -> bool {
        to.namespace == from.namespace || self.is_granted(from, to)
    }

    fn is_granted(&self, from: &ResourceId, to: &ResourceId) -> bool {
        let first = ResourceKind::ReferenceGrant.id(&to.namespace, "");
        let mut grants = self
            .grants
            .range(first..)
            .map(|(_, grant)| grant)
            .take_while(|grant| grant.id.namespace == to.namespace);
        grants.any(|grant| {
            grant.spec.from.iter().any(|source| {
                has_kind(source, from.kind) && source.namespace.as_deref() == Some(&*from.namespace)
            }) && grant.spec.to.iter().any(|target| {
                has_kind(target, to.kind) && (target.name.is_empty() || *target.name == *to.name)
            })
        })
    }

    /// Returns the `[[certificate]]` for the Secret that `from` refers to.
    ///
    /// # Errors
    /// With the reason `invalid`, or if a ReferenceGrant is missing.
    pub(crate) fn certificate(
        &self,
        from: &ResourceId,
        reference: &ObjectReference,
        invalid: Reason,
    ) -> Result<&NeededObject, Objection> {
        let id = self.follow(from, reference, ResourceKind::Secret, invalid)?;
        let secret = self.secret(&id).map_err(|why| invalid.because(why))?;
        match secret.parsed.get_or_init(|| parse_tls_secret(&id, secret)) {
            Ok((certificate, _)) => Ok(certificate),
            Err(why) => Err(invalid.because(format!("{id}: {why}"))),
        }
    }

    /// Returns the names in a certificate that [`Resources::certificate`] has returned.
    pub(crate) fn certificate_names(&self, id: &ResourceId) -> Option<&CertifiedHosts> {
        let (_, names) = self.secrets.get(id)?.spec.parsed.get()?.as_ref().ok()?;
        Some(names)
    }

    /// Returns a Secret.
    ///
    /// # Errors
    /// If it does not exist.
    pub(crate) fn secret(&self, id: &ResourceId) -> Result<&SecretSpec, String> {
        find_spec(&self.secrets, id)
    }

    /// Returns a ConfigMap.
    ///
    /// # Errors
    /// If it does not exist.
    pub(crate) fn config_map(&self, id: &ResourceId) -> Result<&ConfigMapSpec, String> {
        find_spec(&self.config_maps, id)
    }

    /// Returns the CA certificates in the ConfigMaps that `from` refers to, as PEM.
    ///
    /// # Errors
    /// Fails if one of them cannot be used. The reason is `wrong_kind` if it is not a ConfigMap.
    pub(crate) fn ca_bundles(
        &self,
        from: &ResourceId,
        references: &[ObjectReference],
        wrong_kind: Reason,
    ) -> Result<Vec<Arc<str>>, Objection> {
        const INVALID: Reason = Reason::InvalidCACertificateRef;
        let mut all = Vec::new();
        for reference in references {
            let id = self.follow(from, reference, ResourceKind::ConfigMap, wrong_kind)?;
            let config_map = self.config_maps.get(&id).ok_or("does not exist".to_owned());
            let pem = config_map.and_then(|ApiResource { spec, .. }| {
                let text = spec.data.get("ca.crt").map_or("", |text| text);
                let read = || ca_bundle_in(text).map(Arc::from);
                spec.ca_bundles.get_or_init(read).clone()
            });
            all.push(pem.map_err(|why| INVALID.because(format!("{id}: {why}")))?);
        }
        if all.iter().map(|pem| pem.len()).sum::<usize>() > CA_BUNDLE_BYTES_MAX {
            let kib = CA_BUNDLE_BYTES_MAX >> 10;
            let message = format!("the CA certificates take more than {kib} KiB");
            return Err(INVALID.because(message));
        }
        Ok(all)
    }
}

impl SecretSpec {
    /// Returns the value of a key, which is empty if it is missing or not text.
    pub(crate) fn text(&self, key: &str) -> String {
        let bytes = self
            .data
            .get(key)
            .and_then(|text| STANDARD.decode(text).ok());
        let text = String::from_utf8(bytes.unwrap_or_default());
        without_byte_order_marks(text.unwrap_or_default())
    }

    /// Returns the CA certificates in `ca.crt`, as PEM.
    ///
    /// # Errors
    /// Fails if there are none or they cannot be used.
    pub(crate) fn ca_bundles(&self) -> Result<String, String> {
        ca_bundle_in(&self.text("ca.crt"))
    }
}

fn find_spec<'m, T>(map: &'m ResourceMap<T>, id: &ResourceId) -> Result<&'m T, String> {
    let found = map.get(id).map(|resource| &resource.spec);
    found.ok_or_else(|| format!("{id} does not exist"))
}

fn ca_bundle_in(text: &str) -> Result<String, String> {
    let pem = certificates_in(text);
    CaBundle::from_pem(pem.as_bytes()).map_err(|why| format!("ca.crt: {why}"))?;
    Ok(pem)
}

fn set<T: DeserializeOwned>(
    map: &mut ResourceMap<T>,
    id: &ResourceId,
    text: Option<&str>,
) -> serde_json::Result<()> {
    map.remove(id);
    if let Some(text) = text {
        map.insert(id.clone(), ApiResource::read(id, text)?);
    }
    Ok(())
}

/// Reports whether a reference is to this kind. Without a group it has that of the kind.
pub(crate) fn has_kind(reference: &ObjectReference, kind: ResourceKind) -> bool {
    reference.kind.as_deref() == Some(kind.name())
        && reference
            .group
            .as_deref()
            .is_none_or(|group| group == kind.group())
}

/// Returns the `[[certificate]]` for a Secret, and the names in it, sorted.
fn parse_tls_secret(
    id: &ResourceId,
    secret: &SecretSpec,
) -> Result<(NeededObject, CertifiedHosts), String> {
    let chain = certificates_in(&secret.text("tls.crt"));
    let key = secret.text("tls.key");
    let mut names = Certificate::from_pem(chain.as_bytes(), key.as_bytes())?.names;
    if names.len() > NAMES_MAX {
        return Err(format!("the certificate has more than {NAMES_MAX} names"));
    }
    names.sort_unstable();
    let path = ObjectPath::Certificate(object_name(&[&id.namespace, &id.name], ""));
    let settings = table!("certificate", {"certificate": chain, "private_key": key});
    Ok((PlannedObject::new(settings, None).at(path), names.into()))
}

/// Returns only the certificates of a PEM text, which may have a private key as well.
fn certificates_in(text: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = text
        .split_inclusive(END)
        .filter(|block| block.ends_with(END))
        .filter_map(|block| Some(&block[block.rfind("-----BEGIN CERTIFICATE-----")?..]));
    // The node rejects a key inside of a block, and would blame no resource for it.
    blocks
        .filter(|block| !block.contains("PRIVATE KEY-----"))
        .flat_map(|block| [block, "\n"])
        .collect()
}
