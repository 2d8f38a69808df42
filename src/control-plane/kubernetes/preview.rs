//! What would change if weir served the Ingresses in some manifests instead of ingress-nginx.
//!
//! The manifests go through the same translation and validation as in a cluster. Services, Secrets
//! and ConfigMaps that they lack are assumed to be in order, so no Secret has to be exported.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize as _;
use serde_json::{Value, json};
use weir_document::{Document, Operation, split, validate};

use crate::kinds::{ResourceId, ResourceKind};
use crate::known::ResourceRecord;
use crate::specs::{ApiResource, IngressSpec};
use crate::status::{Objection, Problems, Reason};
use crate::translate::{ANNOTATION_PREFIX, Translator, ingress_references};

const SETTINGS: &str = "[kubernetes]\ndefault_certificate = \"default\"";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

/// Beginnings of keys in the ConfigMap of ingress-nginx that protect all Ingresses. Without those
/// for a proxy in front, access lists would judge the address of that proxy.
const GLOBAL_PROTECTION: &str = "allowlist-source-range block- denylist-source-range \
    enable-modsecurity enable-owasp enable-real-ip force-ssl-redirect global-auth- http-snippet \
    location-snippet proxy-set-headers server-snippet use-forwarded-headers use-proxy-protocol \
    whitelist-source-range";

/// The resources in some files.
#[derive(Default)]
pub struct Manifests {
    resources: BTreeMap<ResourceId, Value>,
}

/// A preview of how weir would handle each Ingress.
#[derive(Default)]
pub struct MovePreview {
    ingresses: BTreeMap<ResourceId, BTreeSet<(IngressOutcome, String)>>,
    /// The namespaces that use each host, the oldest first.
    namespaces: BTreeMap<String, Vec<String>>,
    /// Problems of the whole move.
    hazards: Vec<String>,
    assumed: BTreeSet<ResourceId>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum IngressOutcome {
    Closed,
    Different,
    Same,
}

impl Manifests {
    /// Adds the documents and lists in a YAML or JSON text.
    ///
    /// # Errors
    /// If it is neither.
    pub fn read(&mut self, text: &str) -> Result<(), String> {
        for document in yaml_serde::Deserializer::from_str(text) {
            let mut document = Value::deserialize(document).map_err(|error| error.to_string())?;
            match document.get_mut("items").map(Value::take) {
                Some(Value::Array(items)) => items.into_iter().for_each(|item| self.add(item)),
                _ => self.add(document),
            }
        }
        Ok(())
    }

    fn add(&mut self, mut resource: Value) {
        use ResourceKind::{ConfigMap, Ingress, IngressClass, ReferenceGrant, Secret, Service};
        let kind = resource["kind"].as_str().and_then(ResourceKind::named);
        let metadata = &resource["metadata"];
        let (
            Some(kind @ (ConfigMap | Ingress | IngressClass | ReferenceGrant | Secret | Service)),
            Some(name),
        ) = (kind, metadata["name"].as_str())
        else {
            return;
        };
        let namespace = metadata["namespace"].as_str().unwrap_or("default");
        let id = kind.id(if kind == IngressClass { "" } else { namespace }, name);
        drop_nulls(&mut resource);
        if resource["metadata"].get("creationTimestamp").is_none() {
            // Younger than all that exist, and in the order of the files.
            let created = format!("9999-{:09}", self.resources.len());
            resource["metadata"]["creationTimestamp"] = created.into();
        }
        resource["metadata"]["uid"] = "not-created-so-far".into();
        if let Value::Object(strings) = resource["stringData"].take()
            && (resource["data"].is_null() || resource["data"].is_object())
        {
            for (key, text) in strings {
                resource["data"][key] = STANDARD.encode(text.as_str().unwrap_or("")).into();
            }
        }
        self.resources.insert(id, resource);
    }

    /// Translates the Ingresses of ingress-nginx, each class by itself.
    ///
    /// # Errors
    /// If there is none, or one cannot be read.
    pub fn preview(&self) -> Result<MovePreview, String> {
        let mut classes: BTreeMap<&str, Vec<ApiResource<IngressSpec>>> = BTreeMap::new();
        for (id, resource) in self.with_kind(ResourceKind::Ingress) {
            let older = resource["metadata"]["annotations"][CLASS_ANNOTATION].as_str();
            let class = resource["spec"]["ingressClassName"]
                .as_str()
                .or(older)
                .unwrap_or_else(|| self.default_class());
            let known = self
                .resources
                .get(&ResourceKind::IngressClass.id("", class));
            let controller = known.and_then(|known| known["spec"]["controller"].as_str());
            if controller.is_some_and(|name| !name.contains("nginx") && !name.contains("weir")) {
                continue;
            }
            if resource["apiVersion"]
                .as_str()
                .is_some_and(|api| api.ends_with("beta1"))
            {
                return Err(format!("{id}: weir reads only networking.k8s.io/v1"));
            }
            if !resource["spec"].is_object() {
                return Err(format!("{id}: spec is not a map"));
            }
            let ingress = ApiResource::read(id, &record_text(id, resource.clone()))
                .map_err(|error| format!("{id}: {error}"))?;
            classes.entry(class).or_default().push(ingress);
        }
        if classes.is_empty() {
            return Err("the manifests have no Ingress for ingress-nginx".to_owned());
        }
        let mut preview = MovePreview::default();
        if classes.len() > 1 {
            let names = Vec::from_iter(classes.keys().copied()).join(", ");
            preview.hazards.push(format!(
                "The Ingresses have the classes {names}. All classes of one installation of weir \
                 share its addresses, so a class that is internal needs its own."
            ));
        }
        preview.hazards.extend(self.global_protection());
        for ingresses in classes.values_mut() {
            ingresses.sort_by(|one, other| one.seniority().cmp(&other.seniority()));
            preview.add_class(self, ingresses)?;
        }
        Ok(preview)
    }

    fn with_kind(&self, kind: ResourceKind) -> impl Iterator<Item = (&ResourceId, &Value)> {
        let following = self.resources.range(kind.id("", "")..);
        following.take_while(move |(id, _)| id.kind == kind)
    }

    fn default_class(&self) -> &str {
        const DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
        let mut classes = self.with_kind(ResourceKind::IngressClass);
        let found = classes.find(|(_, class)| class["metadata"]["annotations"][DEFAULT] == "true");
        found.map_or("nginx", |(id, _)| &id.name)
    }

    /// Returns a line for each ConfigMap by which ingress-nginx protects all Ingresses.
    fn global_protection(&self) -> impl Iterator<Item = String> {
        self.with_kind(ResourceKind::ConfigMap)
            .filter_map(|(id, config_map)| {
                let data = config_map["data"].as_object()?.iter();
                let keys: Vec<&str> = data
                    .filter(|(_, value)| *value != "false" && *value != "")
                    .map(|(key, _)| &**key)
                    .filter(|key| {
                        GLOBAL_PROTECTION
                            .split(' ')
                            .any(|start| key.starts_with(start))
                    })
                    .collect();
                let keys = Some(keys.join(", ")).filter(|keys| !keys.is_empty())?;
                Some(format!(
                    "{id} has {keys}. weir does not read it: write that into weir.toml before \
                     the move."
                ))
            })
    }
}

impl MovePreview {
    /// Reports whether all Ingresses would behave as before.
    #[must_use]
    pub fn changes_nothing(&self) -> bool {
        self.hazards.is_empty()
            && self.ingresses.values().all(BTreeSet::is_empty)
            && self.namespaces.is_empty()
    }

    fn add_class(
        &mut self,
        manifests: &Manifests,
        ingresses: &[ApiResource<IngressSpec>],
    ) -> Result<(), String> {
        let config = weir_config::load(SETTINGS, "weir.toml").map_err(|why| why.to_string())?;
        let settings = config.kubernetes.ok_or("there are no settings")?;
        let mut resources = stand_ins(ingresses)?;
        resources.retain(|id, _| !manifests.resources.contains_key(id));
        let stood_in = resources
            .keys()
            .filter(|id| id.kind != ResourceKind::Service);
        self.assumed.extend(stood_in.cloned());
        let default = ResourceKind::Secret.id(&settings.namespace, "default");
        resources.insert(default, certificate_for(&["weir.invalid"])?);
        let class = json!({"spec": {"controller": &*settings.controller_name}});
        resources.insert(ResourceKind::IngressClass.id("", "weir"), class);
        for (id, resource) in &manifests.resources {
            if !matches!(id.kind, ResourceKind::Ingress | ResourceKind::IngressClass) {
                resources.insert(id.clone(), resource.clone());
            }
        }
        let mut namespaces: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for ingress in ingresses {
            let mut resource = manifests.resources[&ingress.id].clone();
            resource["spec"]["ingressClassName"] = "weir".into();
            resources.insert(ingress.id.clone(), resource);
            self.ingresses.insert(ingress.id.clone(), BTreeSet::new());
            for rule in &ingress.spec.rules {
                let users = namespaces.entry(&rule.host).or_default();
                if !users.iter().any(|user| **user == *ingress.id.namespace) {
                    users.push(ingress.id.namespace.to_string());
                }
            }
        }
        let shared = namespaces.into_iter().filter(|(_, users)| users.len() > 1);
        self.namespaces
            .extend(shared.map(|(host, users)| (host.to_owned(), users)));
        let mut translator = Translator::new(settings);
        for (id, resource) in resources {
            if let Err(error) = translator.set(&id, Some(&record_text(&id, resource))) {
                self.hazards.push(format!("{id} cannot be read: {error}"));
            }
        }
        self.translate(&mut translator)
    }

    /// Translates until the configuration is valid, and notes its problems.
    fn translate(&mut self, translator: &mut Translator) -> Result<(), String> {
        let process = split(SETTINGS).map_err(|why| why.to_string())?.process;
        let empty = Document::default();
        let mut problems = Problems::new();
        while translator.is_outdated() {
            let plan = translator.translate();
            let operations = plan.objects.iter().map(|(path, object)| Operation::Put {
                path: path.clone(),
                value: object.keys(),
                place: None,
            });
            let document = empty
                .apply(&Vec::from_iter(operations))
                .map_err(|why| why.to_string())?;
            let errors = validate(&process, &document).err().unwrap_or_default();
            if let Some(error) = errors.first()
                && !translator.reject(&errors, &plan.objects)
            {
                return Err(format!("the result is invalid: {error}"));
            }
            problems = plan.problems;
        }
        for (id, problems) in problems {
            problems
                .into_iter()
                .for_each(|problem| self.note(&id, problem));
        }
        Ok(())
    }

    fn note(&mut self, id: &ResourceId, problem: Objection) {
        let outcome = match problem.reason {
            Reason::BackendNotFound | Reason::Closed | Reason::HostConflict => {
                IngressOutcome::Closed
            }
            _ => IngressOutcome::Different,
        };
        match self.ingresses.get_mut(id) {
            Some(findings) => drop(findings.insert((outcome, problem.message))),
            None => self.hazards.push(format!("{id}: {}", problem.message)),
        }
    }
}

impl fmt::Display for MovePreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = [0; 3];
        for (id, findings) in &self.ingresses {
            let worst = findings.first().map(|(outcome, _)| *outcome);
            let outcome = worst.unwrap_or(IngressOutcome::Same);
            counts[outcome as usize] += 1;
            let word = match outcome {
                IngressOutcome::Closed => "closed",
                IngressOutcome::Different => "different",
                IngressOutcome::Same => continue,
            };
            writeln!(f, "{id}: {word}")?;
            for (_, message) in findings {
                writeln!(f, "  {message}")?;
            }
        }
        if !self.namespaces.is_empty() {
            writeln!(
                f,
                "Hosts that namespaces share; the first keeps each, unless it is in shared_hosts:"
            )?;
        }
        for (host, namespaces) in &self.namespaces {
            let host = if host.is_empty() { "(no host)" } else { host };
            writeln!(f, "  {host}: {}", namespaces.join(", "))?;
        }
        for hazard in &self.hazards {
            writeln!(f, "{hazard}")?;
        }
        if !self.assumed.is_empty() {
            let count = self.assumed.len();
            writeln!(
                f,
                "Assumed to be valid: {count} Secrets and ConfigMaps that are not here."
            )?;
        }
        let [closed, different, same] = counts;
        let all = self.ingresses.len();
        writeln!(
            f,
            "{all} Ingresses: {same} as before, {different} different, {closed} closed"
        )
    }
}

/// Returns valid resources in the place of all that these Ingresses refer to.
fn stand_ins(
    ingresses: &[ApiResource<IngressSpec>],
) -> Result<BTreeMap<ResourceId, Value>, String> {
    const HASH: &str = "$5$stand-in";
    let mut resources = BTreeMap::new();
    let mut hosts: BTreeMap<ResourceId, BTreeSet<&str>> = BTreeMap::new();
    let mut ports: BTreeMap<ResourceId, Vec<Value>> = BTreeMap::new();
    for ingress in ingresses {
        let annotation = |name: &str| {
            let value = ingress
                .metadata
                .annotations
                .get(&format!("{ANNOTATION_PREFIX}{name}"));
            value.map_or("", |value| value.trim())
        };
        for id in ingress_references(ingress) {
            if id.kind == ResourceKind::ConfigMap {
                resources.insert(id, json!({}));
            } else if annotation("auth-secret").rsplit('/').next() == Some(&*id.name) {
                let is_map = annotation("auth-secret-type") == "auth-map";
                let users = if is_map {
                    HASH.to_owned()
                } else {
                    format!("user:{HASH}")
                };
                resources.insert(id, json!({"data": {"auth": STANDARD.encode(users)}}));
            } else {
                let own = ingress
                    .spec
                    .rules
                    .iter()
                    .map(|rule| &*rule.host)
                    .filter(|host| !host.is_empty() && host.is_ascii());
                hosts.entry(id).or_default().extend(own);
            }
        }
        let paths = ingress.spec.rules.iter().flat_map(|rule| &rule.http.paths);
        let backends = paths.map(|path| &path.backend);
        for backend in backends.chain(&ingress.spec.default_backend) {
            let service = &backend.service;
            let port = json!({"name": service.port.name, "port": service.port.number});
            let id = ResourceKind::Service.id(&ingress.id.namespace, &service.name);
            ports.entry(id).or_default().push(port);
        }
    }
    for (id, names) in hosts {
        resources.insert(id, certificate_for(&Vec::from_iter(names))?);
    }
    for (id, ports) in ports.into_iter().filter(|(id, _)| !id.name.is_empty()) {
        let metadata = json!({"uid": "not-created-so-far"});
        resources.insert(id, json!({"metadata": metadata, "spec": {"ports": ports}}));
    }
    Ok(resources)
}

fn certificate_for(names: &[&str]) -> Result<Value, String> {
    let (certificate, key) = weir_tls::self_signed(names)?;
    let certificate = STANDARD.encode(certificate);
    let key = STANDARD.encode(key);
    Ok(json!({"data": {"ca.crt": certificate, "tls.crt": certificate, "tls.key": key}}))
}

/// Returns what the translation reads of a resource.
fn record_text(id: &ResourceId, mut resource: Value) -> Arc<str> {
    resource["metadata"]["name"] = (*id.name).into();
    let record = ResourceRecord::from_resource(id.kind, resource);
    record.map(|(_, record)| record.text).unwrap_or_default()
}

/// Removes the keys without a value, as the API server does.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(keys) => {
            keys.retain(|_, value| !value.is_null());
            keys.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}
