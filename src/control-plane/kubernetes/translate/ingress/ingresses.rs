//! Each Ingress by itself. `locations` orders the paths of all Ingresses with one host,
//! `host_routes` makes routes of them, and `servers` adds those to the ports.

use std::collections::{BTreeMap, BTreeSet};

use weir_config::KubernetesConfig;
use weir_nginx::pcre::literal;

use super::annotations::{
    self, HostSettings, HttpsRedirect, IngressAnnotations, PathSettings, REFERENCES, reference_in,
};
use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::NeededObject;
use crate::resources::Resources;
use crate::specs::{ApiResource, CertifiedHosts, IngressBackend, IngressPath, IngressSpec};
use crate::status::{Objection, Reason};
use crate::translate::TranslationInputs;
use crate::translate::plan::backends::ServicePort;

/// Maximum size of the copies that the sites and routes of one Ingress have of its long settings,
/// such as access lists.
pub(crate) const COPIED_BYTES_MAX: usize = 1 << 20;

/// Maximum number of paths for one host that a rejected Ingress closes one by one.
const CLOSED_PATHS_MAX: usize = 16;

/// Maximum number of Secrets in `tls` that a rejected Ingress uses.
const CLOSED_CERTIFICATES_MAX: usize = 16;

/// An Ingress that weir serves.
pub(crate) struct IngressPlan {
    pub(crate) id: ResourceId,
    pub(crate) created: String,
    pub(crate) annotations: IngressAnnotations,
    /// True if it is rejected. Its expressions may have been the reason.
    pub(crate) is_rejected: bool,
    /// The paths of each host, which is empty for all others.
    pub(crate) rules: BTreeMap<String, Vec<PlannedPath>>,
    /// True if it has `tls`, even without a usable Secret.
    pub(crate) has_tls: bool,
    pub(crate) certificates: Vec<NamedCertificate>,
    /// About the size of the settings that each route copies.
    pub(crate) route_bytes: usize,
    /// The resources that it refers to, whether they exist or not.
    pub(crate) references: BTreeSet<ResourceId>,
    /// The names with or without `www.` that redirect to its hosts.
    www_names: Vec<String>,
}

pub(crate) struct PlannedPath {
    pub(crate) text: String,
    pub(crate) kind: IngressPathKind,
    pub(crate) backend: IngressBackend,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IngressPathKind {
    Exact,
    Prefix,
    ImplementationSpecific,
    /// `defaultBackend`.
    Default,
    /// The beginning of many closed paths, of which the longest has this length.
    Summary(usize),
}

/// A certificate with the names in it.
#[derive(Clone)]
pub(crate) struct NamedCertificate {
    pub(crate) object: NeededObject,
    /// Sorted.
    pub(crate) names: CertifiedHosts,
    /// The hosts for which an Ingress lists it.
    listed_for: BTreeSet<String>,
}

impl IngressPlan {
    /// Plans an Ingress, and adds what weir cannot follow to `problems`. Returns `None` if weir
    /// does not serve it. With the reason for a `rejection`, the plan responds with 500.
    pub(crate) fn compile(
        inputs: TranslationInputs<'_>,
        ingress: &ApiResource<IngressSpec>,
        rejection: Option<&str>,
        problems: &mut Vec<Objection>,
    ) -> Option<IngressPlan> {
        let id = &ingress.id;
        if !is_own_class(inputs.settings, inputs.resources, ingress_class(ingress)) {
            return None;
        }
        let annotations = IngressAnnotations::parse(inputs.resources, ingress, rejection, problems);
        let certificates_max = rejection.map_or(usize::MAX, |_| CLOSED_CERTIFICATES_MAX);
        let mut plan = IngressPlan {
            id: id.clone(),
            created: ingress.metadata.creation_timestamp.clone(),
            route_bytes: annotations.paths.as_ref().map_or(0, PathSettings::bytes),
            annotations,
            is_rejected: rejection.is_some(),
            rules: paths_by_host(&ingress.spec),
            has_tls: !ingress.spec.tls.is_empty(),
            certificates: ingress_certificates(
                inputs.resources,
                ingress,
                certificates_max,
                problems,
            ),
            references: references(ingress).into_iter().collect(),
            www_names: Vec::new(),
        };
        if plan.host().is_some_and(|host| host.redirects_www) {
            plan.www_names = plan
                .rules
                .keys()
                .filter_map(|host| www_name(host))
                .collect();
        }
        let host_bytes = plan.host().map_or(0, |host| host.bytes);
        if host_bytes * plan.host_count() > COPIED_BYTES_MAX {
            let why = "its settings are too large for so many hosts; split it";
            plan.annotations.host = Err(why.to_owned());
        }
        if plan.is_rejected {
            plan.rules.values_mut().for_each(summarise);
            return Some(plan);
        }
        let closure = match (&plan.annotations.host, &plan.annotations.paths) {
            (Err(why), _) => Some(format!("its hosts respond with 500: {why}")),
            (_, Err(why)) if plan.is_canary() => Some(format!("it gets no requests: {why}")),
            (_, Err(why)) => Some(format!("it responds with 500: {why}")),
            (Ok(_), Ok(_)) => None,
        };
        problems.extend(closure.map(|message| Reason::Closed.because(message)));
        let backends = plan.rules.values().flatten().map(|path| &path.backend);
        for backend in backends.collect::<BTreeSet<_>>() {
            let service = ResourceKind::Service.id(&id.namespace, &backend.service.name);
            plan.references.insert(service);
            if plan.paths().is_some_and(PathSettings::reaches_backends) {
                problems.extend(plan.port(inputs, backend).err());
            }
        }
        Some(plan)
    }

    /// Returns the hosts of its rules, and all other names by which it is reached.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &str> {
        let aliases = self.host().into_iter().flat_map(|host| &host.aliases);
        let all = self.rules.keys().chain(aliases).chain(&self.www_names);
        all.map(String::as_str)
    }

    /// Returns a key that sorts the winner of a conflict first.
    pub(crate) fn seniority(&self) -> (&str, &ResourceId) {
        (&self.created, &self.id)
    }

    /// Returns the settings for its hosts, unless it closes them.
    pub(crate) fn host(&self) -> Option<&HostSettings> {
        self.annotations.host.as_ref().ok()
    }

    /// Returns the settings for its paths, unless they are closed.
    pub(crate) fn paths(&self) -> Option<&PathSettings> {
        self.annotations.paths.as_ref().ok()
    }

    pub(crate) fn is_canary(&self) -> bool {
        self.annotations.canary.is_some()
    }

    /// Reports whether one of its paths makes expressions of all paths of the host.
    pub(crate) fn needs_regex(&self, path: &PlannedPath) -> bool {
        self.annotations.uses_regex || self.rewrite_target(path).is_some()
    }

    /// Returns the new path for the requests of a path.
    pub(crate) fn rewrite_target(&self, path: &PlannedPath) -> Option<&str> {
        let target = self.annotations.rewrite_target.as_deref();
        target.filter(|target| *target != path.text && path.kind != IngressPathKind::Default)
    }

    /// Reports whether its hosts must be served over TLS.
    pub(crate) fn needs_tls(&self) -> bool {
        self.has_tls
            || self.annotations.https == HttpsRedirect::Always
            || self
                .host()
                .is_some_and(|host| host.verification.is_some() || host.is_passed_through)
    }

    /// Returns the number of sites that it has on a port.
    pub(crate) fn host_count(&self) -> usize {
        let aliases = self.host().map_or(0, |host| host.aliases.len());
        self.rules.len() + aliases
    }

    /// Returns its certificate for a host. One without the name of the host would only keep its
    /// clients from connecting.
    pub(crate) fn certificate_for(&self, host: &str) -> Option<&NamedCertificate> {
        let all = self.certificates.iter();
        all.filter(|certificate| host.is_empty() || certificate.covers(host))
            .min_by_key(|certificate| !certificate.listed_for.contains(host))
    }

    /// Returns the port of a backend.
    ///
    /// # Errors
    /// If there is none.
    pub(crate) fn port<'t>(
        &self,
        inputs: TranslationInputs<'t>,
        backend: &IngressBackend,
    ) -> Result<ServicePort<'t>, Objection> {
        let service = ResourceKind::Service.id(&self.id.namespace, &backend.service.name);
        let wanted = &backend.service.port;
        ServicePort::find(inputs, &service, |port| match wanted.number {
            0 => port.name == wanted.name,
            number => port.port == number,
        })
    }
}

impl PlannedPath {
    /// Reports whether it is served without TLS and authentication, as in ingress-nginx.
    pub(crate) fn is_challenge(&self) -> bool {
        self.text.starts_with("/.well-known/acme-challenge")
    }

    fn from_spec(spec: &IngressPath) -> PlannedPath {
        let text = if spec.path.is_empty() {
            "/"
        } else {
            &spec.path
        };
        PlannedPath {
            text: text.to_owned(),
            kind: match &*spec.path_type {
                "Exact" => IngressPathKind::Exact,
                "Prefix" => IngressPathKind::Prefix,
                _ => IngressPathKind::ImplementationSpecific,
            },
            backend: spec.backend.clone(),
        }
    }
}

impl NamedCertificate {
    /// Reads the certificate in a Secret.
    ///
    /// # Errors
    /// If it does not exist, or cannot be used.
    pub(crate) fn from_secret(
        resources: &Resources,
        secret: &ResourceId,
    ) -> Result<Self, Objection> {
        let reference = reference_in(&secret.name);
        let object = resources.certificate(secret, &reference, Reason::NoCertificate)?;
        Ok(NamedCertificate {
            object: object.clone(),
            names: resources
                .certificate_names(secret)
                .cloned()
                .unwrap_or_default(),
            listed_for: BTreeSet::new(),
        })
    }

    /// Reports whether it is valid for a host. Its wildcards stand for one label.
    pub(crate) fn covers(&self, host: &str) -> bool {
        let has = |start: &str, rest: &str| {
            let wanted = || start.bytes().chain(rest.bytes());
            let names = &self.names;
            names
                .binary_search_by(|name| name.bytes().cmp(wanted()))
                .is_ok()
        };
        let parent = host.split_once('.').map(|(_, parent)| parent);
        has("", host) || parent.is_some_and(|parent| has("*.", parent))
    }
}

/// Returns the Secrets and ConfigMaps that an Ingress refers to, whether they exist or not.
pub(crate) fn references(ingress: &ApiResource<IngressSpec>) -> Vec<ResourceId> {
    let secrets = ingress
        .spec
        .tls
        .iter()
        .map(|tls| &tls.secret_name)
        .filter(|name| !name.is_empty())
        .map(|name| ResourceKind::Secret.id(&ingress.id.namespace, name));
    secrets.chain(annotated_references(ingress)).collect()
}

/// Returns those of its references that are in annotations. A plan has copies of their content.
pub(crate) fn annotated_references(
    ingress: &ApiResource<IngressSpec>,
) -> impl Iterator<Item = ResourceId> {
    let annotations = annotations::nginx_annotations(ingress);
    REFERENCES.iter().filter_map(move |(name, kind)| {
        let text = annotations.get(name).filter(|text| !text.is_empty())?;
        reference_in(text).target(&ingress.id, *kind)
    })
}

/// Returns the Secret of `default_certificate`.
pub(crate) fn default_certificate(settings: &KubernetesConfig) -> Option<ResourceId> {
    let text = settings.default_certificate.as_deref()?;
    let (namespace, name) = text.split_once('/').unwrap_or((&settings.namespace, text));
    Some(ResourceKind::Secret.id(namespace, name))
}

/// Reports whether an edit may keep out a request that the previous version serves.
pub(crate) fn adds_protection(
    before: &ApiResource<IngressSpec>,
    after: &ApiResource<IngressSpec>,
) -> bool {
    let current = protected_scope(after);
    let adds_tls = redirects_to_tls(after) && !redirects_to_tls(before);
    adds_tls || current.is_some() && protected_scope(before) != current
}

/// Returns the annotations of an Ingress that may protect it, with all that decides to which
/// requests they apply.
fn protected_scope(ingress: &ApiResource<IngressSpec>) -> Option<impl PartialEq> {
    let mut protection = annotations::nginx_annotations(ingress);
    let matching = ["canary", "rewrite-target", "use-regex"].map(|name| protection.remove(name));
    protection.retain(|name, value| annotations::may_protect(name, value));
    let paths = ingress.spec.rules.iter().flat_map(|rule| {
        let paths = rule.http.paths.iter();
        paths.map(|path| (&rule.host, &path.path, &path.path_type))
    });
    let hosts = BTreeSet::from_iter(ingress.spec.rules.iter().map(|rule| &rule.host));
    let scope = (
        hosts,
        BTreeSet::from_iter(paths),
        ingress.spec.default_backend.is_some(),
    );
    (!protection.is_empty()).then_some((protection, matching, scope))
}

fn redirects_to_tls(ingress: &ApiResource<IngressSpec>) -> bool {
    let redirect = annotations::nginx_annotations(ingress).remove("ssl-redirect");
    let is_redirected = redirect.and_then(annotations::boolean) != Some(false);
    is_redirected && !ingress.spec.tls.is_empty()
}

/// Returns the name that `from-to-www-redirect` redirects to a host.
pub(crate) fn www_name(host: &str) -> Option<String> {
    match host.strip_prefix("www.") {
        Some(bare) => Some(bare.to_owned()),
        None if host.is_empty() || host.starts_with('*') || host.len() > 249 => None,
        None => Some(format!("www.{host}")),
    }
}

fn paths_by_host(spec: &IngressSpec) -> BTreeMap<String, Vec<PlannedPath>> {
    let mut rules: BTreeMap<String, Vec<PlannedPath>> = BTreeMap::new();
    for rule in &spec.rules {
        let paths = rules.entry(rule.host.clone()).or_default();
        paths.extend(rule.http.paths.iter().map(PlannedPath::from_spec));
    }
    if let Some(backend) = &spec.default_backend {
        // Beside rules it applies to their hosts only, as in ingress-nginx.
        if rules.is_empty() {
            rules.insert(String::new(), Vec::new());
        }
        for paths in rules.values_mut() {
            paths.push(PlannedPath {
                text: "/".to_owned(),
                kind: IngressPathKind::Default,
                backend: backend.clone(),
            });
        }
    }
    rules
}

/// Replaces many paths by their shared beginning, since their number may be why they are closed.
fn summarise(paths: &mut Vec<PlannedPath>) {
    if paths.len() <= CLOSED_PATHS_MAX {
        return;
    }
    let longest = paths.iter().map(|path| path.text.len()).max();
    let beginnings = paths.iter().map(|path| literal(&path.text).0);
    let shared = beginnings.reduce(|shared, next| {
        let pairs = shared.chars().zip(next.chars());
        let equal = pairs.take_while(|(one, other)| one == other);
        equal.map(|(letter, _)| letter).collect()
    });
    *paths = vec![PlannedPath {
        text: shared.unwrap_or_default(),
        kind: IngressPathKind::Summary(longest.unwrap_or(0)),
        backend: IngressBackend::default(),
    }];
}

fn ingress_certificates(
    resources: &Resources,
    ingress: &ApiResource<IngressSpec>,
    count_max: usize,
    problems: &mut Vec<Objection>,
) -> Vec<NamedCertificate> {
    let mut hosts: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for tls in &ingress.spec.tls {
        let listed = hosts.entry(&tls.secret_name).or_default();
        listed.extend(tls.hosts.iter().cloned());
    }
    hosts.remove("");
    let mut certificates = Vec::new();
    for (name, listed_for) in hosts.into_iter().take(count_max) {
        let secret = ResourceKind::Secret.id(&ingress.id.namespace, name);
        match NamedCertificate::from_secret(resources, &secret) {
            Ok(certificate) => certificates.push(NamedCertificate {
                listed_for,
                ..certificate
            }),
            Err(objection) => problems.push(objection),
        }
    }
    certificates
}

pub(crate) fn ingress_class(ingress: &ApiResource<IngressSpec>) -> Option<&str> {
    let older = ingress
        .metadata
        .annotations
        .get("kubernetes.io/ingress.class");
    ingress
        .spec
        .ingress_class_name
        .as_ref()
        .or(older)
        .map(String::as_str)
}

/// Reports whether this controller serves a class, or the Ingresses without one.
pub(crate) fn is_own_class(
    settings: &KubernetesConfig,
    resources: &Resources,
    name: Option<&str>,
) -> bool {
    const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
    resources
        .classes
        .values()
        .filter(|class| class.id.kind == ResourceKind::IngressClass && class.spec.is_own(settings))
        .any(|class| match name {
            Some(name) => *name == *class.id.name,
            None => class
                .metadata
                .annotations
                .get(DEFAULT)
                .is_some_and(|is_default| is_default == "true"),
        })
}
