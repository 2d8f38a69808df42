//! From EndpointSlices to the backends of a group, by the rules of kube-proxy.
//!
//! Pods that are ready get the requests. A pod that terminates gets none, unless it still serves
//! and no pod is ready. If all pods have hints and some are for the zone of this node, the others
//! are backups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use weir_config::BACKENDS_MAX;

use crate::objects::{EndpointSource, section};
use crate::resources::Resources;
use crate::specs::EndpointSpec;

/// Returns the backends of a group, without those whose addresses the node has `refused`.
pub(super) fn backends(
    resources: &Resources,
    source: &EndpointSource,
    zone: Option<&str>,
    refused: &BTreeSet<Arc<str>>,
) -> Vec<Value> {
    let mut ready = BTreeMap::new();
    let mut terminating = BTreeMap::new();
    for slice in resources.slices_of(&source.service) {
        let mut ports = slice
            .ports
            .iter()
            .filter(|port| port.is_tcp() && port.port > 0);
        let Some(port) = ports.find(|port| port.name == source.port) else {
            continue;
        };
        for endpoint in &slice.endpoints {
            // Further addresses are those of the same pod.
            let Some(ip) = endpoint
                .addresses
                .first()
                .and_then(|address| address.parse().ok())
            else {
                continue;
            };
            let address = SocketAddr::new(ip, port.port);
            let conditions = &endpoint.conditions;
            if !conditions.terminating && conditions.ready != Some(false) {
                ready.insert(address, endpoint);
            } else if conditions.terminating && conditions.serving != Some(false) {
                terminating.insert(address, endpoint);
            }
        }
    }
    let mut usable = if ready.is_empty() { terminating } else { ready };
    // With two families, each pod is listed twice.
    let has_ipv4 = usable.keys().any(SocketAddr::is_ipv4);
    usable.retain(|address, _| {
        address.is_ipv4() == has_ipv4 && !refused.contains(&*address.to_string())
    });
    let has_hints = usable
        .values()
        .all(|endpoint| !endpoint.hints.for_zones.is_empty())
        && usable.values().any(|endpoint| is_for(endpoint, zone));
    let backends = usable.into_iter().map(|(address, endpoint)| {
        Value::Object(section(json!({
            "address": address.to_string(),
            "backup": (has_hints && !is_for(endpoint, zone)).then_some(true),
            "requests_max": source.requests_max,
        })))
    });
    // The node would refuse the first address too many, and so for the groups of all namespaces.
    backends.take(BACKENDS_MAX).collect()
}

fn is_for(endpoint: &EndpointSpec, zone: Option<&str>) -> bool {
    endpoint
        .hints
        .for_zones
        .iter()
        .any(|hint| Some(&*hint.name) == zone)
}
