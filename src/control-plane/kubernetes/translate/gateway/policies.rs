//! BackendTLSPolicies and TrafficPolicies: which one applies to a target, and their statuses.
//!
//! A policy for a port or rule takes precedence over one for the whole Service or route. If two
//! have the same target, the older one wins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};
use weir_config::KubernetesConfig;
use weir_document::{Section, split_json, validate};

use super::routes::RoutePlan;
use crate::kinds::{GATEWAY_GROUP, ResourceId, ResourceKind};
use crate::objects::{object_name, section};
use crate::resources::{ResourceMap, Resources};
use crate::specs::{
    AccessSpec, ApiResource, BackendTlsPolicySpec, ObjectReference, RouteSpec, RuleSpec,
    ShardingSpec, TrafficPolicySpec,
};
use crate::status::{Objection, Reason, WantedStatuses, condition};
use crate::translate::plan::access::{AccessLists, networks};

/// Maximum number of Gateways in the status of a policy.
const ANCESTORS_MAX: usize = 16;

/// Maximum number of networks in all copies that the matches and hosts of a route have of a list.
const COPIED_NETWORKS_MAX: usize = 65_536;

/// Settings by their target, and by the name of its port or rule.
type ByTarget<T> = BTreeMap<ResourceId, BTreeMap<Option<String>, Arc<T>>>;

#[derive(Default)]
pub(crate) struct Policies {
    /// The section `tls` of groups. A Service whose policy is invalid must get no plain text.
    tls: ByTarget<Result<BackendTlsRules, Objection>>,
    tuning: ByTarget<TrafficTuning>,
    /// Apart from `tuning`, so that no other policy hides a list. An invalid one closes its route.
    access: ByTarget<Result<AccessLists, Objection>>,
    verdicts: Vec<PolicyVerdict>,
}

/// A BackendTLSPolicy. Policies are not charged to any budget, so they share their CA certificates.
pub(crate) struct BackendTlsRules {
    keys: Section,
    ca_bundles: Vec<Arc<str>>,
}

/// A TrafficPolicy in the terms of the configuration.
pub(crate) struct TrafficTuning {
    /// Keys of a group.
    pub(crate) group: Section,
    pub(crate) requests_max_per_pod: Option<u32>,
    /// The key `rate_limit` of a route.
    pub(crate) rate_limits: Vec<Section>,
    /// The key `priority` of a route.
    pub(crate) priority: Option<String>,
    pub(crate) sharding: Option<ShardingSpec>,
}

/// The status of a policy, which is the same for each Gateway that uses one of its targets.
struct PolicyVerdict {
    policy: ResourceId,
    targets: Vec<ResourceId>,
    conditions: Vec<Value>,
}

impl Policies {
    pub(crate) fn from_resources(resources: &Resources) -> Policies {
        let mut all = Policies::default();
        for policy in oldest_first(&resources.tls_policies) {
            let references = &policy.spec.target_refs;
            let generation = policy.metadata.generation;
            let tls = backend_tls(resources, policy);
            let unresolved = tls.as_ref().err().cloned();
            let conflict = claim(&mut all.tls, &policy.id, references, tls);
            let invalid = unresolved
                .as_ref()
                .map(|objection| Reason::NoValidCACertificate.because(&*objection.message));
            let conditions = vec![
                condition("Accepted", conflict.or(invalid).as_ref(), generation),
                condition("ResolvedRefs", unresolved.as_ref(), generation),
            ];
            all.add_verdict(&policy.id, references, conditions);
        }
        for policy in oldest_first(&resources.traffic_policies) {
            let references = &policy.spec.target_refs;
            let tuning = TrafficTuning::from_policy(policy);
            let mut rejection = match policy.spec.checked.get_or_init(|| tuning.check()).clone() {
                Ok(()) if tuning.is_empty() => None,
                Ok(()) => claim(&mut all.tuning, &policy.id, references, tuning),
                Err(why) => Some(Reason::Invalid.because(why)),
            };
            if let Some(spec) = &policy.spec.access {
                let lists = access_lists(spec).map_err(|why| {
                    let message = format!("access of {}: {why}; its routes get 500", policy.id);
                    Reason::Invalid.because(message)
                });
                let invalid = lists.as_ref().err().cloned();
                let conflict = claim(&mut all.access, &policy.id, references, lists);
                rejection = invalid.or(conflict).or(rejection);
            }
            let accepted = condition("Accepted", rejection.as_ref(), policy.metadata.generation);
            all.add_verdict(&policy.id, references, vec![accepted]);
        }
        all
    }

    fn add_verdict(&mut self, id: &ResourceId, to: &[ObjectReference], conditions: Vec<Value>) {
        self.verdicts.push(PolicyVerdict {
            policy: id.clone(),
            targets: to
                .iter()
                .filter_map(|reference| policy_target(id, reference))
                .collect(),
            conditions,
        });
    }

    pub(crate) fn tls_for(
        &self,
        service: &ResourceId,
        port: &str,
    ) -> Option<&Result<BackendTlsRules, Objection>> {
        find(&self.tls, service, Some(port))
    }

    /// Returns the settings for a port of a Service, or for a rule of a route.
    pub(crate) fn tuning_for(&self, id: &ResourceId, part: Option<&str>) -> Option<&TrafficTuning> {
        find(&self.tuning, id, part)
    }

    /// Returns the keys `allow` and `deny` for a rule.
    ///
    /// # Errors
    /// If the lists are invalid, or too long for the route.
    pub(crate) fn access_for(
        &self,
        route: &ApiResource<RouteSpec>,
        rule: &RuleSpec,
    ) -> Result<Section, Objection> {
        let Some(found) = find(&self.access, &route.id, rule.name.as_deref()) else {
            return Ok(Section::new());
        };
        let lists = found.as_ref().map_err(Clone::clone)?;
        let rules = route.spec.rules.iter();
        let matches: usize = rules.map(|rule| rule.matches.len().max(1)).sum();
        let copies = matches * route.spec.hostnames.len().max(1);
        if copies * (lists.allow.len() + lists.deny.len()) > COPIED_NETWORKS_MAX {
            let message =
                "the access lists of its policy are too long for so many matches and hosts";
            return Err(Reason::Invalid.because(message));
        }
        Ok(lists.keys())
    }

    /// Reports whether a policy keeps some clients from a route.
    pub(crate) fn protects(&self, route: &ResourceId) -> bool {
        self.access.contains_key(route)
    }

    pub(crate) fn add_statuses(
        &self,
        settings: &KubernetesConfig,
        routes: &[(&ResourceId, &RoutePlan)],
        statuses: &mut WantedStatuses,
    ) {
        if self.verdicts.is_empty() {
            return;
        }
        let targets = self.verdicts.iter().flat_map(|verdict| &verdict.targets);
        let mut users: BTreeMap<_, BTreeSet<&ResourceId>> =
            targets.map(|target| (target, BTreeSet::new())).collect();
        for &(id, plan) in routes {
            for target in plan.services.iter().chain([id]) {
                if let Some(gateways) = users.get_mut(target) {
                    gateways.extend(&plan.gateways);
                }
            }
        }
        for verdict in &self.verdicts {
            let gateways: BTreeSet<_> = verdict
                .targets
                .iter()
                .flat_map(|target| &users[target])
                .collect();
            let ancestors = gateways.into_iter().take(ANCESTORS_MAX).map(|gateway| {
                json!({
                    "ancestorRef": {
                        "group": GATEWAY_GROUP,
                        "kind": gateway.kind.name(),
                        "namespace": &*gateway.namespace,
                        "name": &*gateway.name,
                    },
                    "controllerName": &*settings.controller_name,
                    "conditions": verdict.conditions,
                })
            });
            let status = json!({"ancestors": ancestors.collect::<Value>()});
            statuses.insert(verdict.policy.clone(), Arc::new(status));
        }
    }
}

impl BackendTlsRules {
    /// Returns the section `tls` of a group.
    pub(crate) fn keys(&self) -> Section {
        let mut keys = self.keys.clone();
        if !self.ca_bundles.is_empty() {
            let ca = self.ca_bundles.concat();
            keys.insert(key!("group.tls", "ca").into(), ca.into());
        }
        keys
    }
}

impl TrafficTuning {
    fn from_policy(policy: &ApiResource<TrafficPolicySpec>) -> TrafficTuning {
        let id = &policy.id;
        let spec = &policy.spec;
        let balancing = &spec.balancing;
        let limits = &spec.limits;
        let rate_limits = spec.rate_limits.iter().enumerate().map(|(number, limit)| {
            let mut limit = snake_keys(limit);
            // All routes and hosts of the policy count together.
            let zone = object_name(&[&id.namespace, &id.name], &number.to_string());
            limit.insert(key!("site.rate_limit", "zone").into(), (*zone).into());
            limit
        });
        let queue = draft!("group.queue", {
            "timeout": limits.queue_timeout,
            "length_max": limits.queue_length,
            "fair_by": limits.fair_by.as_ref().map(snake_keys),
        });
        TrafficTuning {
            group: draft!("group", {
                "policy": balancing.policy.as_deref().map(snake_case),
                "hash_on": balancing.hash_on.as_ref().map(snake_keys),
                "bounded_load": balancing.bounded_load,
                "hedge": balancing.hedge,
                "requests_max": limits.requests_max,
                "prefix": balancing.prefix.as_ref().map(snake_keys),
                "queue": queue,
            }),
            requests_max_per_pod: limits.requests_max_per_pod,
            rate_limits: rate_limits.collect(),
            priority: spec.priority.as_deref().map(snake_case),
            sharding: spec.sharding.as_ref().map(|sharding| ShardingSpec {
                key: snake_keys(&sharding.key),
                map: sharding.map.clone(),
            }),
        }
    }

    fn is_empty(&self) -> bool {
        self.group.is_empty()
            && self.requests_max_per_pod.is_none()
            && self.rate_limits.is_empty()
            && self.priority.is_none()
            && self.sharding.is_none()
    }

    /// Checks the settings in a configuration of their own, so that no route is blamed for them.
    fn check(&self) -> Result<(), String> {
        let mut group = self.group.clone();
        let backend = table!("group.backend", {
            "address": "192.0.2.1:80", "requests_max": self.requests_max_per_pod,
        });
        group.extend(draft!("group", {"name": "policy", "backend": [section(backend)]}));
        let shards = self.sharding.iter().map(|sharding| {
            let map = sharding
                .map
                .iter()
                .map(|entry| table!("shard.map", {"key": entry.keys, "group": "policy"}));
            let mut shard = table!("shard", {"name": "policy", "key": sharding.key});
            match &sharding.map[..] {
                [] => {
                    shard[key!("shard", "hash")] = table!("shard.hash", {
                        "groups": [{"group": "policy"}],
                    })
                }
                _ => shard[key!("shard", "map")] = map.collect(),
            }
            shard
        });
        let site = table!("site", {
            "name": "policy",
            "group": "policy",
            "priority": self.priority,
            "rate_limit": self.rate_limits,
        });
        let file = split_json(json!({
            "listener": [{"name": "policy", "address": "127.0.0.1:80"}],
            "site": [section(site)],
            "shard": shards.collect::<Value>(),
            "group": [group],
        }))
        .map_err(|error| error.to_string())?;
        let errors = validate(&file.process, &file.document).err();
        match errors.iter().flatten().next() {
            Some(error) => Err(format!("{}: {}", error.field, error.problem)),
            None => Ok(()),
        }
    }
}

fn access_lists(spec: &AccessSpec) -> Result<AccessLists, String> {
    if spec.allow.as_ref().is_some_and(Vec::is_empty) {
        return Err("allow is empty".to_owned());
    }
    Ok(AccessLists {
        allow: networks(spec.allow.as_deref().unwrap_or_default())?,
        deny: networks(&spec.deny)?,
    })
}

fn backend_tls(
    resources: &Resources,
    policy: &ApiResource<BackendTlsPolicySpec>,
) -> Result<BackendTlsRules, Objection> {
    let validation = &policy.spec.validation;
    let ca = resources.ca_bundles(
        &policy.id,
        &validation.ca_certificate_refs,
        Reason::InvalidKind,
    )?;
    if ca.is_empty() && validation.well_known.as_deref() != Some("System") {
        let message = "weir knows only the wellKnownCACertificates \"System\"";
        return Err(Reason::InvalidCACertificateRef.because(message));
    }
    let names = validation
        .subject_alt_names
        .iter()
        .filter_map(|name| name.hostname.as_ref().or(name.uri.as_ref()));
    let keys = draft!("group.tls", {
        "server_name": validation.hostname,
        "subject_alt_names": names.collect::<BTreeSet<_>>(),
    });
    Ok(BackendTlsRules {
        keys,
        ca_bundles: ca,
    })
}

fn oldest_first<T>(policies: &ResourceMap<T>) -> Vec<&ApiResource<T>> {
    let mut sorted: Vec<_> = policies.values().collect();
    sorted.sort_by_key(|policy| policy.seniority());
    sorted
}

/// Returns the target of a policy, which is always in its own namespace.
fn policy_target(policy: &ResourceId, reference: &ObjectReference) -> Option<ResourceId> {
    let target = reference.target(policy, ResourceKind::Service)?;
    (target.namespace == policy.namespace).then_some(target)
}

/// Gives the settings of a policy to those of its targets that have none. Returns an objection if
/// another policy has one of them.
fn claim<T>(
    all: &mut ByTarget<T>,
    policy: &ResourceId,
    references: &[ObjectReference],
    settings: T,
) -> Option<Objection> {
    let settings = Arc::new(settings);
    let mut conflict = None;
    for reference in references {
        let Some(target) = policy_target(policy, reference) else {
            continue;
        };
        let parts = all.entry(target.clone()).or_default();
        let part = parts.entry(reference.section_name.clone());
        if !Arc::ptr_eq(part.or_insert_with(|| Arc::clone(&settings)), &settings) {
            let message = format!("an older policy applies to {target}");
            conflict = Some(Reason::Conflicted.because(message));
        }
    }
    conflict
}

fn find<'p, T>(all: &'p ByTarget<T>, target: &ResourceId, part: Option<&str>) -> Option<&'p T> {
    let parts = all.get(target)?;
    let found = parts.get(&part.map(str::to_owned)).or(parts.get(&None));
    found.map(|settings| &**settings)
}

/// Returns an object whose keys are written as in the configuration: `path_segment` for
/// `pathSegment`.
fn snake_keys(keys: &Section) -> Section {
    let renamed = keys.iter().map(|(key, value)| match value {
        Value::Object(inner) => (snake_case(key), snake_keys(inner).into()),
        other => (snake_case(key), other.clone()),
    });
    renamed.collect()
}

fn snake_case(word: &str) -> String {
    let mut snake = String::new();
    for letter in word.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
