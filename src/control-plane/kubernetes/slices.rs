//! From EndpointSlices to the pods that get requests, by the rules of kube-proxy.
//!
//! Pods that are ready get the requests. A pod that terminates gets none, unless it still serves
//! and no pod is ready. If all pods have hints for zones, their group prefers this node's zone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::kinds::{ResourceId, ResourceKind};
use crate::specs::{ApiResource, EndpointSpec, SliceSpec};

/// The label by which an EndpointSlice names its Service.
pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

#[derive(Default)]
pub(crate) struct EndpointSlices {
    all: BTreeMap<ResourceId, ApiResource<SliceSpec>>,
    /// The slices of each Service.
    ids: BTreeMap<ResourceId, BTreeSet<ResourceId>>,
}

#[derive(Clone)]
pub(crate) struct UsablePod {
    pub(crate) address: SocketAddr,
    /// The zone that it is meant to serve.
    pub(crate) zone: Option<String>,
}

impl EndpointSlices {
    /// Replaces a slice, or removes it if there is no `text`.
    ///
    /// # Errors
    /// If the text does not have the shape of a slice, which then counts as removed.
    pub(crate) fn set(&mut self, id: &ResourceId, text: Option<&str>) -> serde_json::Result<()> {
        if let Some(service) = self.owning_service(id)
            && let Some(ids) = self.ids.get_mut(&service)
            && ids.remove(id)
            && ids.is_empty()
        {
            self.ids.remove(&service);
        }
        self.all.remove(id);
        if let Some(text) = text {
            self.all.insert(id.clone(), ApiResource::read(id, text)?);
        }
        if let Some(service) = self.owning_service(id) {
            self.ids.entry(service).or_default().insert(id.clone());
        }
        Ok(())
    }

    pub(crate) fn owning_service(&self, slice: &ResourceId) -> Option<ResourceId> {
        let name = self.all.get(slice)?.metadata.labels.get(SERVICE_LABEL)?;
        Some(ResourceKind::Service.id(&slice.namespace, name))
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &ResourceId> {
        self.ids.keys()
    }

    /// Returns the slices of a Service that have IP addresses. In those of the type FQDN, the API
    /// server takes even 127.0.0.1 and 169.254.169.254 for names, which it rejects in the others.
    pub(crate) fn for_service(&self, service: &ResourceId) -> impl Iterator<Item = &SliceSpec> {
        let ids = self.ids.get(service).into_iter().flatten();
        ids.filter_map(|id| Some(&self.all.get(id)?.spec))
            .filter(|slice| slice.address_type != "FQDN")
    }

    /// Returns the zone of a pod of a Service, so that weir need not read Nodes.
    pub(crate) fn pod_zone(&self, service: &ResourceId, pod: &str) -> Option<String> {
        let mut endpoints = self.for_service(service).flat_map(|slice| &slice.endpoints);
        let own = endpoints.find(|endpoint| endpoint.target_ref.name == pod)?;
        own.zone.clone()
    }

    /// Returns the pods for a port of a Service, without the `rejected` addresses.
    pub(crate) fn usable(
        &self,
        service: &ResourceId,
        port_name: &str,
        zone: Option<&str>,
        rejected: &BTreeSet<SocketAddr>,
    ) -> Vec<UsablePod> {
        let mut ready = BTreeMap::new();
        let mut terminating = BTreeMap::new();
        for slice in self.for_service(service) {
            let mut ports = slice
                .ports
                .iter()
                .filter(|port| port.is_tcp() && port.port > 0);
            let Some(port) = ports.find(|port| port.name == port_name) else {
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
        usable.retain(|address, _| address.is_ipv4() == has_ipv4 && !rejected.contains(address));
        let has_hints = usable
            .values()
            .all(|endpoint| hinted_zone(endpoint, zone).is_some());
        let pods = usable.into_iter().map(|(address, endpoint)| UsablePod {
            address,
            zone: if has_hints {
                hinted_zone(endpoint, zone).map(str::to_owned)
            } else {
                None
            },
        });
        pods.collect()
    }
}

/// Returns a zone that an endpoint is meant to serve, if possible the `own` one. The API server
/// accepts only the values of labels as zones, which are valid in weir's labels too.
fn hinted_zone<'e>(endpoint: &'e EndpointSpec, own: Option<&str>) -> Option<&'e str> {
    let zones = endpoint.hints.for_zones.iter().map(|hint| &*hint.name);
    zones
        .filter(|zone| !zone.is_empty())
        .min_by_key(|zone| Some(*zone) != own)
}
