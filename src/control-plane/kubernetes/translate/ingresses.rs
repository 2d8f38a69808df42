//! Ingresses. They become the same entries as routes, on two ports that they share with Gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::slice;
use std::sync::Arc;

use serde_json::{Value, json};
use weir_document::Section;

use super::addresses::AddressBook;
use super::annotations::IngressAnnotations;
use super::backends::{ServicePort, TrafficSource};
use super::gateways::is_own;
use super::listeners::ListenerMode;
use super::sites::{HostScope, wider_hosts};
use super::sockets::{PlannedSocket, PlannedSockets};
use super::{TranslationInputs, filters};
use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::{
    MatchEntry, NeededObject, PathCondition, RequestConditions, object_name, section,
};
use crate::specs::{ApiResource, IngressBackend, IngressPath, IngressSpec, ObjectReference};
use crate::status::WantedStatuses;

/// The translation of an Ingress. It has no paths if weir does not serve it.
#[derive(Default)]
pub(super) struct IngressPlan {
    paths: Vec<PlannedPath>,
    /// True if requests without TLS are redirected once their host has a certificate.
    redirects_to_https: bool,
    /// The Services that it refers to, whether they exist or not.
    pub(super) services: Vec<ResourceId>,
}

struct PlannedPath {
    /// Empty for all hosts.
    host: String,
    entry: Arc<MatchEntry>,
    /// The entry that redirects the same requests to https.
    redirect: Arc<MatchEntry>,
}

/// Translates the paths of one Ingress.
struct PathTranslator<'t> {
    inputs: TranslationInputs<'t>,
    ingress: &'t ApiResource<IngressSpec>,
    annotations: IngressAnnotations,
    /// True if its requests get 500.
    is_closed: bool,
    plan: IngressPlan,
    warnings: Vec<String>,
}

impl IngressPlan {
    pub(super) fn of(
        inputs: TranslationInputs<'_>,
        ingress: &ApiResource<IngressSpec>,
        warnings: &mut Vec<String>,
    ) -> IngressPlan {
        let id = &ingress.id;
        let rejection = inputs.rejections.resources.get(id);
        if !has_own_class(inputs, ingress)
            || rejection.is_some_and(|rejection| rejection.is_repeated)
        {
            return IngressPlan::default();
        }
        let mut annotations = IngressAnnotations::of(ingress);
        let is_closed = rejection.is_some() || annotations.lack_protection();
        if rejection.is_some() {
            // Its paths respond with 500, so that a wider Ingress does not serve them unprotected.
            annotations = IngressAnnotations {
                has_regex: annotations.has_regex,
                ..IngressAnnotations::default()
            };
        }
        if annotations.are_of_canary() {
            warnings.push(format!(
                "{id} is a canary and is ignored; use weights in an HTTPRoute"
            ));
            return IngressPlan::default();
        }
        let mut paths = PathTranslator {
            inputs,
            ingress,
            annotations,
            is_closed,
            plan: IngressPlan::default(),
            warnings: Vec::new(),
        };
        for rule in &ingress.spec.rules {
            for path in &rule.http.paths {
                paths.add(&rule.host, paths.condition(path), &path.backend);
            }
        }
        if let Some(backend) = &ingress.spec.default_backend {
            // Beside rules it holds for their hosts only, as in ingress-nginx.
            let hosts = ingress.spec.rules.iter().map(|rule| &*rule.host);
            for host in hosts.chain(ingress.spec.rules.is_empty().then_some("")) {
                paths.add(host, PathCondition::Rest, backend);
            }
        }
        let unknown = paths.annotations.unknown.join(", ");
        if paths.annotations.lack_protection() {
            warnings.push(format!(
                "{id} responds with 500: weir lacks its annotations {unknown}"
            ));
        } else if !unknown.is_empty() {
            warnings.push(format!("{id}: weir ignores its annotations {unknown}"));
        }
        warnings.append(&mut paths.warnings);
        paths.plan.redirects_to_https = paths.annotations.redirects_to_https;
        paths.plan
    }
}

impl PathTranslator<'_> {
    fn condition(&self, spec: &IngressPath) -> PathCondition {
        let is_root = matches!(&*spec.path, "" | "/");
        if spec.path_type == "Exact" {
            PathCondition::exact(&spec.path)
        } else if self.annotations.has_regex && !is_root {
            PathCondition::Regex(format!("(?i)^(?:{})", spec.path))
        } else {
            PathCondition::prefix(&spec.path)
        }
    }

    fn add(&mut self, host: &str, path: PathCondition, backend: &IngressBackend) {
        let group = self.group(backend);
        let mut keys = self.annotations.route.clone();
        keys.extend(self.message_rules(&path));
        keys.extend(group.as_destination());
        let conditions = RequestConditions {
            path,
            ..RequestConditions::default()
        };
        let target = match self.inputs.settings.ingress_https_port {
            443 => "{host}".to_owned(),
            port => format!("{{host}}:{port}"),
        };
        let redirect = json!({"status": 308, "scheme": "https", "host": target, "always": true});
        let planned = PlannedPath {
            host: host.to_owned(),
            entry: self.entry(&conditions, keys, vec![group]),
            redirect: self.entry(
                &conditions,
                section(json!({"redirect": redirect})),
                Vec::new(),
            ),
        };
        self.plan.paths.push(planned);
    }

    /// Returns an entry for the path that is added next, whose position is part of the name.
    fn entry(
        &self,
        conditions: &RequestConditions,
        mut settings: Section,
        needs: Vec<NeededObject>,
    ) -> Arc<MatchEntry> {
        let id = &self.ingress.id;
        let variant = format!("Ingress {}", self.plan.paths.len());
        let name = object_name(&[&id.namespace, &id.name], &variant);
        settings.insert("name".into(), (*name).into());
        settings.extend(conditions.keys());
        Arc::new(MatchEntry {
            owner: id.clone(),
            created: self.ingress.metadata.creation_timestamp.clone(),
            conditions: conditions.clone(),
            settings,
            needs,
        })
    }

    fn message_rules(&self, path: &PathCondition) -> Section {
        let regex = match path {
            PathCondition::Regex(pattern) => pattern,
            _ => "^",
        };
        // ingress-nginx rewrites nothing if the target is the path itself.
        let target = self
            .annotations
            .rewrite_target
            .as_ref()
            .filter(|target| *path != PathCondition::prefix(target));
        let request = section(json!({
            "host": self.annotations.host,
            "replace_path": target.map(|with| json!({"regex": regex, "with": with})),
        }));
        let response = (!request.is_empty()).then(filters::unchanged_addresses);
        section(json!({"request": request, "response": response}))
    }

    fn group(&mut self, backend: &IngressBackend) -> NeededObject {
        let id = &self.ingress.id;
        let wanted = &backend.service.port;
        let service = ResourceKind::Service.id(&id.namespace, &backend.service.name);
        let port = ServicePort::find(self.inputs, &service, |port| match wanted.number {
            0 => port.name == wanted.name,
            number => port.port == number,
        });
        self.plan.services.push(service);
        match port {
            Ok(port) if !self.is_closed => {
                let mut own = self.annotations.group.clone();
                if let Some(mut sticky) = self.annotations.sticky.clone() {
                    // All replicas know the UID, and clients do not.
                    let secret = &port.service.metadata.uid;
                    sticky.insert("secret".into(), json!(secret));
                    own.insert("sticky".into(), sticky.into());
                }
                let source = TrafficSource {
                    route: id,
                    mode: ListenerMode::Http,
                    identity: None,
                };
                return port.group(self.inputs, source, own);
            }
            Ok(_) => {}
            Err(objection) => self.warnings.push(format!("{id}: {}", objection.message)),
        }
        NeededObject::unresolved()
    }
}

fn has_own_class(inputs: TranslationInputs<'_>, ingress: &ApiResource<IngressSpec>) -> bool {
    const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
    let older = ingress
        .metadata
        .annotations
        .get("kubernetes.io/ingress.class");
    let name = ingress.spec.ingress_class_name.as_ref().or(older);
    inputs
        .resources
        .classes
        .values()
        .filter(|class| class.id.kind == ResourceKind::IngressClass && is_own(inputs, class))
        .any(|class| match name {
            Some(name) => **name == *class.id.name,
            None => class
                .metadata
                .annotations
                .get(DEFAULT)
                .is_some_and(|is_default| is_default == "true"),
        })
}

/// Adds all Ingresses to their ports, and their statuses to `statuses`. Returns those that a
/// Gateway keeps from one of their hosts.
pub(super) fn attach<'t>(
    inputs: TranslationInputs<'t>,
    plans: &'t BTreeMap<ResourceId, IngressPlan>,
    book: &mut AddressBook,
    sockets: &mut PlannedSockets<'t>,
    statuses: &mut WantedStatuses,
) -> BTreeSet<ResourceId> {
    let mut excluded = BTreeSet::new();
    let mut served: Vec<_> = plans
        .iter()
        .filter(|(_, plan)| !plan.paths.is_empty())
        .filter_map(|(id, plan)| Some((inputs.resources.ingresses.get(id)?, plan)))
        .collect();
    if served.is_empty() {
        return excluded;
    }
    served.sort_by_key(|(ingress, _)| ingress.seniority());
    let Ok(addresses) = book.assign(&ResourceKind::Ingress.id("", ""), &[]) else {
        return excluded;
    };
    let shown = addresses
        .shown
        .iter()
        .map(|address| match address.parse::<IpAddr>() {
            Ok(_) => json!({"ip": address}),
            Err(_) => json!({"hostname": address}),
        });
    let balancer = section(json!({"ingress": shown.collect::<Value>()}));
    let status = Arc::new(json!({"loadBalancer": balancer}));
    let certificates = certificates_of(inputs, served.iter().map(|(ingress, _)| *ingress));
    let bound = &addresses.bound;
    let settings = inputs.settings;
    for (ingress, plan) in served {
        statuses.insert(ingress.id.clone(), Arc::clone(&status));
        for path in &plan.paths {
            // The wildcard of a certificate stands for one label.
            let certificate = wider_hosts(&path.host)
                .take(2)
                .filter(|name| name.is_empty() == path.host.is_empty())
                .find_map(|name| certificates.get(&*name));
            let mut plain = &path.entry;
            if let Some(certificate) = certificate
                && let Ok((_, socket)) =
                    sockets.open(bound, settings.ingress_https_port, ListenerMode::Https)
            {
                if join(inputs, socket, ListenerMode::Https, &path.host, &path.entry) {
                    socket.offer(&path.host, &[certificate]);
                    if plan.redirects_to_https {
                        plain = &path.redirect;
                    }
                } else {
                    excluded.insert(ingress.id.clone());
                }
            }
            let port = settings.ingress_http_port;
            if let Ok((_, socket)) = sockets.open(bound, port, ListenerMode::Http)
                && !join(inputs, socket, ListenerMode::Http, &path.host, plain)
            {
                excluded.insert(ingress.id.clone());
            }
        }
    }
    excluded
}

/// Adds an entry to the listener that gets the requests for its host, or to one for all hosts.
/// Returns false if a Gateway uses the port or the host for something else, or if its listener
/// does not admit the namespace.
fn join<'t>(
    inputs: TranslationInputs<'_>,
    socket: &mut PlannedSocket<'t>,
    mode: ListenerMode,
    host: &'t str,
    entry: &'t Arc<MatchEntry>,
) -> bool {
    if socket.verifies_clients() {
        return false;
    }
    let hostname = match socket.scopes.listener_for(host) {
        Some((hostname, other)) if other == mode => hostname,
        Some(_) => return false,
        None => {
            socket.scopes.insert("", HostScope::new(mode, None, None));
            ""
        }
    };
    if !socket
        .scopes
        .admits(inputs.resources, hostname, &entry.owner.namespace)
    {
        return false;
    }
    socket.scopes.attach(hostname, host, slice::from_ref(entry));
    true
}

/// Returns the certificate of each host. It holds for the paths of all Ingresses with that host.
fn certificates_of<'t>(
    inputs: TranslationInputs<'t>,
    oldest_first: impl Iterator<Item = &'t ApiResource<IngressSpec>>,
) -> BTreeMap<&'t str, &'t NeededObject> {
    let mut certificates = BTreeMap::new();
    for ingress in oldest_first {
        for tls in &ingress.spec.tls {
            let reference = ObjectReference {
                name: tls.secret_name.clone(),
                ..ObjectReference::default()
            };
            let Ok(found) = inputs.resources.certificate(&ingress.id, &reference, "") else {
                continue;
            };
            let of_rules = ingress.spec.rules.iter().filter(|_| tls.hosts.is_empty());
            for host in tls.hosts.iter().chain(of_rules.map(|rule| &rule.host)) {
                certificates.entry(&**host).or_insert(found);
            }
        }
    }
    certificates
}
