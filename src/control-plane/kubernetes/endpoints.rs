//! Turns planned objects into operations on the configuration, and fills groups with their pods.
//!
//! This needs nothing from the translation but its last result, so pods change while that runs.
//!
//! Pods come and go without a change of any route, so no route is rejected for their number. If a
//! namespace needs more backends than its budget, its largest groups use only some of their pods.
//! If all namespaces together need too many, the budget of the largest is lowered.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use serde_json::Value;
use weir_config::{ALL_BACKENDS_MAX, BACKENDS_MAX, KubernetesConfig};
use weir_document::{Document, ObjectError, ObjectPath, Operation, Section};

use crate::budget::{all_namespaces, one_namespace};
use crate::kinds::ResourceId;
use crate::objects::{EndpointSource, PlannedObject, PlannedObjects};
use crate::slices::{EndpointSlices, UsablePod};
use crate::status::{Problems, Reason};
use crate::translate::own_service;

pub(crate) struct EndpointWriter {
    /// The name of this pod, and the Service in whose endpoints its zone is found.
    pod: String,
    own_service: Option<ResourceId>,
    zone: Option<String>,
    /// Maximum number of backends of a namespace.
    budget: usize,
    slices: EndpointSlices,
    /// The addresses that the node does not accept as backends.
    rejected: BTreeSet<SocketAddr>,
    /// The Services whose endpoints differ from those that the node has.
    moved: BTreeSet<ResourceId>,
    /// The number of pods of each group, by the namespace of its Service.
    demands: BTreeMap<Arc<str>, BTreeMap<ObjectPath, usize>>,
    /// The caps that the node has, and those of the last operations.
    caps: GroupCaps,
    next_caps: GroupCaps,
}

/// The maximum number of backends of each group, for the namespaces that exceed their budgets.
type GroupCaps = BTreeMap<Arc<str>, usize>;

/// The pods of ports of Services. Many groups may have the same.
type KnownPods<'o> = BTreeMap<(&'o ResourceId, &'o str), Vec<UsablePod>>;

impl EndpointWriter {
    pub(crate) fn new(
        settings: &KubernetesConfig,
        pod: String,
        zone: Option<&str>,
    ) -> EndpointWriter {
        EndpointWriter {
            pod,
            own_service: own_service(settings),
            zone: zone.map(str::to_owned),
            budget: one_namespace(settings, ALL_BACKENDS_MAX),
            slices: EndpointSlices::default(),
            rejected: BTreeSet::new(),
            moved: BTreeSet::new(),
            demands: BTreeMap::new(),
            caps: GroupCaps::new(),
            next_caps: GroupCaps::new(),
        }
    }

    /// Replaces an EndpointSlice, or removes it if there is no `text`.
    ///
    /// # Errors
    /// As for [`EndpointSlices::set`].
    pub(crate) fn set(&mut self, id: &ResourceId, text: Option<&str>) -> serde_json::Result<()> {
        self.moved.extend(self.slices.owning_service(id));
        self.slices.set(id, text)?;
        let service = self.slices.owning_service(id);
        if let Some(own) = &self.own_service
            && self.zone.is_none()
            && service.as_ref() == Some(own)
        {
            self.zone = self.slices.pod_zone(own, &self.pod);
            if self.zone.is_some() {
                self.moved.extend(self.slices.services().cloned());
            }
        }
        self.moved.extend(service);
        Ok(())
    }

    /// Returns the zone of this node, once it is known.
    pub(crate) fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    pub(crate) fn have_moved(&self) -> bool {
        !self.moved.is_empty()
    }

    /// Returns the operations that turn the objects that were `applied` to `document` into the
    /// `wanted` ones. [`EndpointWriter::confirm`] or [`EndpointWriter::revert`] must follow.
    pub(crate) fn operations(
        &mut self,
        document: &Document,
        applied: &PlannedObjects,
        wanted: &PlannedObjects,
    ) -> Vec<Operation> {
        let mut operations = Vec::new();
        let mut changed = self.moved_groups(wanted);
        // Both are sorted, and nearly the same.
        let mut before = applied.iter().peekable();
        let mut gone = Vec::new();
        for (path, object) in wanted {
            while let Some(entry) = before.next_if(|(other, _)| *other < path) {
                gone.push(entry);
            }
            let previous = before.next_if(|(other, _)| *other == path);
            if !previous.is_some_and(|(_, previous)| previous.is_like(object))
                || !document.contains(path)
            {
                changed.insert(path);
            }
        }
        for (path, object) in gone.into_iter().chain(before) {
            self.forget(path, object);
            if document.contains(path) {
                operations.push(Operation::Delete { path: path.clone() });
            }
        }
        operations.extend(self.put_all(changed, wanted));
        operations
    }

    /// Does the same as [`EndpointWriter::operations`] if only endpoints have changed.
    pub(crate) fn update_backends(&mut self, applied: &PlannedObjects) -> Vec<Operation> {
        self.put_all(self.moved_groups(applied), applied)
    }

    /// Notes that the node has made the last operations. Returns true if other groups are capped.
    pub(crate) fn confirm(&mut self) -> bool {
        self.moved.clear();
        let before = std::mem::replace(&mut self.caps, self.next_caps.clone());
        before != self.caps
    }

    /// Notes that the node has kept the `applied` objects.
    pub(crate) fn revert(&mut self, applied: &PlannedObjects) {
        self.demands.clear();
        self.count(applied.keys(), applied);
    }

    /// Leaves out the endpoints that the node has rejected, and returns a line for the log for
    /// each.
    pub(crate) fn reject(&mut self, errors: &[ObjectError]) -> Vec<String> {
        let lines = errors.iter().filter_map(|error| {
            let Some(ObjectPath::Backend { id, .. }) = &error.object else {
                return None;
            };
            let is_new = self.rejected.insert(id.parse().ok()?);
            is_new.then(|| format!("endpoint {id} is not served: {}", error.problem))
        });
        lines.collect()
    }

    /// Adds a problem for each Service of which only some pods are used.
    pub(crate) fn add_problems(&self, applied: &PlannedObjects, problems: &mut Problems) {
        for (namespace, cap) in &self.caps {
            let groups = self.demands.get(namespace).into_iter().flatten();
            let capped = groups.filter(|(_, pods)| *pods > cap);
            for source in capped.filter_map(|(path, _)| applied.get(path)?.endpoints.as_ref()) {
                let message = format!(
                    "only {cap} pods get the requests of a route, because the namespace has \
                     exceeded its budget of backends (namespace_share)"
                );
                let problem = Reason::TooManyBackends.because(message);
                problems.insert(source.service.clone(), vec![problem]);
            }
        }
    }

    fn moved_groups<'o>(&self, objects: &'o PlannedObjects) -> BTreeSet<&'o ObjectPath> {
        objects
            .range(ObjectPath::Group("".into())..)
            .take_while(|(path, _)| self.have_moved() && matches!(path, ObjectPath::Group(_)))
            .filter(|(_, group)| {
                let source = group.endpoints.as_ref();
                source.is_some_and(|source| self.moved.contains(&source.service))
            })
            .map(|(path, _)| path)
            .collect()
    }

    fn put_all<'o>(
        &mut self,
        mut changed: BTreeSet<&'o ObjectPath>,
        objects: &'o PlannedObjects,
    ) -> Vec<Operation> {
        let mut pods = self.count(changed.iter().copied(), objects);
        self.next_caps = self.allot();
        for (namespace, groups) in &self.demands {
            if self.caps.get(namespace) != self.next_caps.get(namespace) {
                let known = groups.keys().filter_map(|path| objects.get_key_value(path));
                changed.extend(known.map(|(path, _)| path));
            }
        }
        let operations = changed.into_iter().map(|path| {
            let object = &objects[path];
            let mut value = object.keys();
            if let Some(source) = &object.endpoints {
                self.fill(
                    &mut value,
                    path,
                    source,
                    self.usable_pods(source, &mut pods),
                );
            }
            Operation::Put {
                path: path.clone(),
                value,
                place: None,
            }
        });
        operations.collect()
    }

    /// Notes the demands of the groups at these paths.
    fn count<'o>(
        &mut self,
        paths: impl Iterator<Item = &'o ObjectPath>,
        objects: &'o PlannedObjects,
    ) -> KnownPods<'o> {
        let mut pods = KnownPods::new();
        for path in paths {
            if let Some(source) = &objects[path].endpoints {
                let demand = self.usable_pods(source, &mut pods).len().min(BACKENDS_MAX);
                let groups = self.demands.entry(Arc::clone(&source.service.namespace));
                groups.or_default().insert(path.clone(), demand);
            }
        }
        pods
    }

    fn forget(&mut self, path: &ObjectPath, object: &PlannedObject) {
        if let Some(source) = &object.endpoints
            && let Some(groups) = self.demands.get_mut(&source.service.namespace)
            && groups.remove(path).is_some()
            && groups.is_empty()
        {
            self.demands.remove(&source.service.namespace);
        }
    }

    fn allot(&self) -> GroupCaps {
        let sums: Vec<usize> = self
            .demands
            .values()
            .map(|groups| groups.values().sum())
            .collect();
        let granted = sums.iter().map(|sum| self.budget.min(*sum));
        let budget = fair_cap(granted, all_namespaces(ALL_BACKENDS_MAX)).min(self.budget);
        let exceeding = self
            .demands
            .iter()
            .zip(&sums)
            .filter(|(_, sum)| **sum > budget);
        let caps = exceeding.map(|((namespace, groups), _)| {
            let cap = fair_cap(groups.values().copied(), budget).max(1);
            (Arc::clone(namespace), cap)
        });
        caps.collect()
    }

    fn usable_pods<'k, 'o>(
        &self,
        source: &'o EndpointSource,
        known: &'k mut KnownPods<'o>,
    ) -> &'k [UsablePod] {
        let zone = self.zone.as_deref();
        let entry = known.entry((&source.service, &source.port));
        entry.or_insert_with(|| {
            self.slices
                .usable(&source.service, &source.port, zone, &self.rejected)
        })
    }

    /// Adds the backends to the `keys` of a group. Policies that place requests by their content
    /// cannot use `locality`, so there the pods of other zones are backups.
    fn fill(
        &self,
        keys: &mut Section,
        group: &ObjectPath,
        source: &EndpointSource,
        pods: &[UsablePod],
    ) {
        let is_near = |pod: &UsablePod| pod.zone.is_some() && pod.zone == self.zone;
        let policy = keys.get(key!("group", "policy")).and_then(Value::as_str);
        let is_placing = matches!(
            policy,
            Some("failover" | "maglev" | "prefix" | "rendezvous" | "ring_hash")
        );
        let has_backups = is_placing && pods.iter().any(is_near);
        if !is_placing && pods.iter().any(|pod| pod.zone.is_some()) {
            keys.insert(key!("group", "locality").into(), "zone".into());
        }
        let cap = self.next_caps.get(&source.service.namespace);
        let cap = cap.copied().unwrap_or(BACKENDS_MAX);
        let mut chosen = pods.to_vec();
        if chosen.len() > cap {
            // The groups of a Service should not all use the same pods.
            let name = group.name().map_or("", |name| name).bytes();
            let hash = name.fold(0_usize, |hash, byte| {
                hash.wrapping_mul(31).wrapping_add(byte.into())
            });
            chosen.rotate_left(hash % pods.len());
            chosen.sort_by_key(|pod| !is_near(pod));
            chosen.truncate(cap);
        }
        let backends = chosen.into_iter().map(|pod| {
            Value::Object(draft!("group.backend", {
                "address": pod.address.to_string(),
                "backup": (has_backups && !is_near(&pod)).then_some(true),
                "labels": pod.zone.as_ref().map(|zone| [format!("zone={zone}")]),
                "requests_max": source.requests_max,
            }))
        });
        keys.insert(key!("group", "backend").into(), backends.collect());
    }
}

/// Returns the highest cap with which some demands fit into a budget; `usize::MAX` if they fit as
/// they are.
fn fair_cap(demands: impl Iterator<Item = usize>, mut budget: usize) -> usize {
    let mut demands: Vec<usize> = demands.collect();
    demands.sort_unstable();
    for (position, demand) in demands.iter().enumerate() {
        let share = budget / (demands.len() - position);
        if *demand > share {
            return share;
        }
        budget -= demand;
    }
    usize::MAX
}
