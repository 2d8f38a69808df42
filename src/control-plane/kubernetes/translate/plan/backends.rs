//! From references to Services to groups, and from several groups to a shard rule.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::{Value, json};
use weir_document::{ObjectPath, Section};

use super::listeners::ListenerMode;
use crate::kinds::ResourceId;
use crate::objects::{EndpointSource, NeededObject, PlannedObject, object_name};
use crate::specs::{ApiResource, PortSpec, ServiceSpec, ShardingSpec};
use crate::status::{Objection, Reason};
use crate::translate::TranslationInputs;

/// Maximum weight of a group in a shard rule.
const WEIGHT_MAX: u64 = 65_535;

/// A port of a Service that exists.
#[derive(Clone, Copy)]
pub(crate) struct ServicePort<'t> {
    service: &'t ApiResource<ServiceSpec>,
    port: &'t PortSpec,
}

/// The way by which the traffic of a route comes to its backends.
#[derive(Clone, Copy)]
pub(crate) struct TrafficSource<'t> {
    pub(crate) route: &'t ResourceId,
    pub(crate) mode: ListenerMode,
    /// The certificate that the Gateway shows to backends, if it names one.
    pub(crate) identity: Option<&'t Result<&'t NeededObject, Objection>>,
}

/// A backend of a rule.
pub(crate) struct WeightedGroup<'t> {
    /// The name of its Service.
    pub(crate) service: &'t str,
    pub(crate) group: NeededObject,
    pub(crate) weight: u64,
}

impl<'t> ServicePort<'t> {
    /// Returns the TCP port of a Service that `is_meant`.
    ///
    /// # Errors
    /// If there is none.
    pub(crate) fn find(
        inputs: TranslationInputs<'t>,
        id: &ResourceId,
        is_meant: impl Fn(&PortSpec) -> bool,
    ) -> Result<ServicePort<'t>, Objection> {
        let service = inputs
            .resources
            .services
            .get(id)
            .ok_or_else(|| not_found(id, "does not exist"))?;
        if service.spec.r#type == "ExternalName" {
            // Its name could lead to any namespace, or to weir itself (CVE-2021-25740).
            return Err(not_found(
                id,
                "is an ExternalName; give it an EndpointSlice instead",
            ));
        }
        let port = service
            .spec
            .ports
            .iter()
            .find(|port| port.is_tcp() && is_meant(port))
            .ok_or_else(|| not_found(id, "has no such TCP port"))?;
        Ok(ServicePort { service, port })
    }

    /// Returns the host and port at which weir itself can send it a request; `None` if its pods
    /// expect TLS.
    pub(crate) fn plain_authority(self, inputs: TranslationInputs<'_>) -> Option<String> {
        let id = &self.service.id;
        let port = self.port.port;
        let authority = match self.service.spec.cluster_ip.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{}.{}.svc:{port}", id.name, id.namespace),
        };
        let tls = inputs.policies.tls_for(id, &self.port.name);
        tls.is_none().then_some(authority)
    }

    /// Returns the group for this port. Routes share it if their `own` settings for it are equal.
    /// Policies are not part of its name, so that a changed policy moves no keys of a shard rule.
    pub(crate) fn group(
        self,
        inputs: TranslationInputs<'_>,
        source: TrafficSource<'_>,
        mut own: Section,
    ) -> NeededObject {
        let id = &self.service.id;
        let port = self.port;
        if source.mode.is_http() && port.app_protocol.as_deref() == Some("kubernetes.io/h2c") {
            own.insert(key!("group", "protocol").into(), "h2".into());
        }
        if let Some(sticky) = own.get_mut(key!("group", "sticky")) {
            // All replicas know the UID, and clients do not.
            sticky[key!("group.sticky", "secret")] = json!(self.service.metadata.uid);
        }
        let mut variant = Value::Object(own.clone()).to_string();
        let sees_plain_text = source.mode.is_http() || source.mode.terminates_tls();
        if !sees_plain_text {
            variant += "relayed";
        } else if let Some(tls) = inputs.policies.tls_for(id, &port.name) {
            let (Ok(tls), Ok(identity)) = (tls, source.identity.map(Result::as_ref).transpose())
            else {
                return NeededObject::unresolved();
            };
            let mut tls = tls.keys();
            if let Some(identity) = identity {
                tls.extend(identity.object.settings.clone());
                variant += identity.name();
            }
            own.insert(key!("group", "tls").into(), tls.into());
        }
        let tuning = inputs.policies.tuning_for(id, Some(&port.name));
        if tuning.is_some_and(|tuning| tuning.group.contains_key(key!("group", "policy"))) {
            own.remove(key!("group", "hash_on"));
        }
        own.extend(tuning.iter().flat_map(|tuning| tuning.group.clone()));
        // The kubelet checks the pods.
        own.extend(draft!("group", {"check": false, "empty_status": 503}));
        let group = PlannedObject {
            settings: own,
            routes: Vec::new(),
            endpoints: Some(EndpointSource {
                service: id.clone(),
                port: port.name.clone(),
                requests_max: tuning.and_then(|tuning| tuning.requests_max_per_pod),
            }),
            owner: Some(source.route.clone()),
        };
        let name = object_name(&[&id.namespace, &id.name, &port.port.to_string()], &variant);
        group.at(ObjectPath::Group(name))
    }
}

/// Returns the group or shard rule for the backends of a rule, followed by all that it refers to.
/// `rule` is the position of the rule in its route.
pub(crate) fn destination(
    route: &ResourceId,
    rule: usize,
    backends: &[WeightedGroup<'_>],
    sharding: Option<&ShardingSpec>,
) -> Vec<NeededObject> {
    let mut weights: BTreeMap<&str, u64> = BTreeMap::new();
    let mut needs: Vec<NeededObject> = Vec::new();
    for backend in backends.iter().filter(|backend| backend.weight > 0) {
        let weight = weights.entry(backend.group.name()).or_default();
        if *weight == 0 {
            needs.push(backend.group.clone());
        }
        *weight += backend.weight;
    }
    let first = needs
        .first()
        .map_or_else(NeededObject::unresolved, Clone::clone);
    if needs.is_empty() {
        needs.push(first.clone());
    }
    let shards = ShardPlanner {
        route,
        rule,
        backends,
        sharding,
        fallback: first,
    };
    if weights.len() > 1 {
        let divisor = weights
            .values()
            .max()
            .map_or(1, |heaviest| heaviest.div_ceil(WEIGHT_MAX));
        let groups = weights.iter().map(|(group, weight)| {
            table!("shard.hash.groups", {
                "group": group, "weight": weight.div_ceil(divisor),
            })
        });
        let hash = table!("shard.hash", {"groups": groups.collect::<Value>()});
        let shard = table!("shard", {"key": {"random": true}, "hash": hash});
        needs.insert(0, shards.plan("hash", shard));
    }
    let mut map = Vec::new();
    for entry in sharding.iter().flat_map(|sharding| &sharding.map) {
        // Only backends of the rule: the policy must not reach what the route may not.
        if let Some(backend) = backends
            .iter()
            .find(|backend| backend.service == entry.service)
        {
            map.push(table!("shard.map", {"key": entry.keys, "group": backend.group.name()}));
            needs.push(backend.group.clone());
        }
    }
    if !map.is_empty() {
        let default = needs[0].as_destination();
        let shard = table!("shard", {"map": map, "default": default});
        needs.insert(0, shards.plan("map", shard));
    }
    needs
}

/// The settings that the shard rules for one rule of a route have in common.
struct ShardPlanner<'a> {
    route: &'a ResourceId,
    rule: usize,
    backends: &'a [WeightedGroup<'a>],
    sharding: Option<&'a ShardingSpec>,
    /// The group for requests without a usable key.
    fallback: NeededObject,
}

impl ShardPlanner<'_> {
    fn plan(&self, purpose: &str, mut settings: Value) -> NeededObject {
        if let Some(sharding) = self.sharding {
            settings[key!("shard", "key")] = sharding.key.clone().into();
            let is_in_body = sharding.key.contains_key(key!("shard.key", "json"))
                || sharding.key.contains_key(key!("shard.key", "form"));
            let outcomes = ["missing", "malformed", "oversized"].into_iter();
            for outcome in outcomes.chain(is_in_body.then_some("compressed")) {
                settings[outcome] = self.fallback.as_destination().into();
            }
        }
        // The groups of a rule may differ by its match and its Gateway.
        let groups: String = self
            .backends
            .iter()
            .map(|backend| backend.group.name())
            .collect();
        let route = self.route;
        let variant = format!("{} {} {purpose} {groups}", route.kind.name(), self.rule);
        let name = object_name(&[&route.namespace, &route.name], &variant);
        PlannedObject::new(settings, Some(route)).at(ObjectPath::Shard(name))
    }
}

fn not_found(service: &ResourceId, reason: &str) -> Objection {
    Reason::BackendNotFound.because(format!("{service} {reason}"))
}
