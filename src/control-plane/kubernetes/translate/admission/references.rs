//! Finds the Secrets and ConfigMaps that the translation may read.

use std::collections::{BTreeMap, BTreeSet};

use weir_config::{GROUPS_MAX, KubernetesConfig};

use super::RouteAdmission;
use crate::budget::one_namespace;
use crate::kinds::{ResourceId, ResourceKind};
use crate::resources::Resources;
use crate::specs::{ApiResource, IngressSpec, ListenerSpec, ObjectReference};
use crate::translate::gateway::gateways::is_served;
use crate::translate::ingress::ingresses::{
    default_certificate, ingress_class, is_own_class, references,
};

#[derive(Default)]
pub(crate) struct SecretReferences {
    /// Only those that refer to something.
    of_ingresses: BTreeMap<ResourceId, IngressReferences>,
    /// True if the result may differ from the last.
    pub(crate) is_outdated: bool,
}

#[derive(PartialEq, Eq)]
struct IngressReferences {
    class: Option<String>,
    targets: Vec<ResourceId>,
}

impl IngressReferences {
    fn from_ingress(ingress: &ApiResource<IngressSpec>) -> IngressReferences {
        IngressReferences {
            class: ingress_class(ingress).map(str::to_owned),
            targets: references(ingress),
        }
    }
}

impl SecretReferences {
    pub(crate) fn set_ingress(
        &mut self,
        id: &ResourceId,
        ingress: Option<&ApiResource<IngressSpec>>,
    ) {
        let now = ingress
            .map(IngressReferences::from_ingress)
            .filter(|now| !now.targets.is_empty());
        self.is_outdated |= self.of_ingresses.get(id) != now.as_ref();
        match now {
            Some(now) => self.of_ingresses.insert(id.clone(), now),
            None => self.of_ingresses.remove(id),
        };
    }

    /// Returns all that the resources of this controller refer to and may use.
    pub(crate) fn all(
        &self,
        settings: &KubernetesConfig,
        resources: &Resources,
        admission: &RouteAdmission,
    ) -> BTreeSet<ResourceId> {
        let mut all = BTreeSet::from_iter(default_certificate(settings));
        let mut counts: BTreeMap<_, usize> = BTreeMap::new();
        let count_max = one_namespace(settings, GROUPS_MAX);
        let mut add = |from: &ResourceId, to: ResourceId| {
            let count = counts.entry(from.namespace.clone()).or_default();
            // The API server would reject the request for any other name.
            if *count < count_max
                && is_name(&to.namespace)
                && is_name(&to.name)
                && resources.permits(from, &to)
            {
                *count += usize::from(all.insert(to));
            }
        };
        let mut follow = |from: &ResourceId, reference: &ObjectReference, kind| {
            if let Some(to) = reference.target(from, kind).filter(|to| to.kind == kind) {
                add(from, to);
            }
        };
        let gateways = resources.gateways.values();
        for gateway in gateways.filter(|gateway| is_served(settings, resources, gateway)) {
            let tls = &gateway.spec.tls;
            let secrets = certificate_references(&gateway.spec.listeners)
                .chain(&tls.backend.client_certificate_ref);
            secrets.for_each(|secret| follow(&gateway.id, secret, ResourceKind::Secret));
            let per_port = tls.frontend.per_port.iter().map(|port| &port.tls);
            let validations = per_port
                .chain([&tls.frontend.default])
                .flat_map(|tls| &tls.validation);
            for reference in validations.flat_map(|validation| &validation.ca_certificate_refs) {
                follow(&gateway.id, reference, ResourceKind::ConfigMap);
            }
        }
        for set in resources.listener_sets.values() {
            let parent = set.spec.parent_ref.target(&set.id, ResourceKind::Gateway);
            let gateway = parent.and_then(|parent| resources.gateways.get(&parent));
            if gateway.is_some_and(|gateway| is_served(settings, resources, gateway)) {
                let secrets = certificate_references(&set.spec.listeners);
                secrets.for_each(|secret| follow(&set.id, secret, ResourceKind::Secret));
            }
        }
        for policy in resources.tls_policies.values() {
            for reference in &policy.spec.validation.ca_certificate_refs {
                follow(&policy.id, reference, ResourceKind::ConfigMap);
            }
        }
        let previous: Vec<_> = admission
            .previous_versions()
            .filter(|(id, _)| id.kind == ResourceKind::Ingress)
            .filter_map(|(id, text)| {
                Some((
                    id,
                    IngressReferences::from_ingress(&ApiResource::read(id, text).ok()?),
                ))
            })
            .collect();
        let previous = previous.iter().map(|(id, references)| (*id, references));
        for (id, references) in previous.chain(&self.of_ingresses) {
            if is_own_class(settings, resources, references.class.as_deref()) {
                references.targets.iter().for_each(|to| add(id, to.clone()));
            }
        }
        all
    }
}

fn certificate_references(listeners: &[ListenerSpec]) -> impl Iterator<Item = &ObjectReference> {
    listeners
        .iter()
        .flat_map(|listener| &listener.tls.certificate_refs)
}

/// Reports whether a Secret, a ConfigMap or a namespace can have this name.
fn is_name(name: &str) -> bool {
    (1..=253).contains(&name.len())
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
}
