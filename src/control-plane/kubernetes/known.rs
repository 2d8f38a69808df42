//! What a node knows of the cluster, and when it forgets a resource.
//!
//! A resource that a watch reports as deleted goes at once. One that is only missing in a list may
//! have been deleted meanwhile, or the API server may have lost its data. That is assumed if the
//! list is from another cluster (`kube-system` has another UID), if it is older than what was seen
//! before, or if the kind itself is gone. Such a resource is *lost*: it is served until it is
//! created again, or until `lost_timeout` has passed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::kinds::{ResourceId, ResourceKind, WatchScope};
use crate::slices::SERVICE_LABEL;

/// A resource as the API server has sent it.
#[derive(Default)]
pub(crate) struct ResourceRecord {
    /// All that the translation may read, as JSON with `metadata` and `spec`.
    pub(crate) text: Arc<str>,
    pub(crate) uid: String,
    pub(crate) status: Value,
    /// Its `resourceVersion`; empty if it is lost, or was read from the cache file.
    pub(crate) version: String,
    /// For an EndpointSlice with endpoints, the name of its Service.
    service: Option<String>,
    /// In seconds since 1970.
    lost_since: Option<u64>,
}

/// The state of the API server from which a list is.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct ListOrigin {
    /// The UID of the namespace `kube-system`.
    pub(crate) cluster: String,
    pub(crate) version: u64,
}

#[derive(Default)]
pub(crate) struct KnownResources {
    records: BTreeMap<ResourceId, ResourceRecord>,
    /// The newest state that was seen of each scope; `None` until it is listed.
    origins: BTreeMap<WatchScope, Option<ListOrigin>>,
    lost: BTreeSet<ResourceId>,
    is_from_cache: bool,
    /// The resources whose text differs since this was last taken.
    pub(crate) changed: BTreeSet<ResourceId>,
}

impl ResourceRecord {
    /// Keeps what weir needs of a resource.
    pub(crate) fn from_resource(
        kind: ResourceKind,
        mut whole: Value,
    ) -> Option<(ResourceId, ResourceRecord)> {
        let whole = whole.as_object_mut()?;
        let Value::Object(mut metadata) = whole.remove("metadata")? else {
            return None;
        };
        let id = kind.id(
            string_at(&metadata, "namespace"),
            string_at(&metadata, "name"),
        );
        let version = string_at(&metadata, "resourceVersion").to_owned();
        let uid = string_at(&metadata, "uid").to_owned();
        metadata.retain(|key, _| match &**key {
            "creationTimestamp" | "generation" | "name" | "namespace" | "uid" => true,
            "labels" => matches!(kind, ResourceKind::EndpointSlice | ResourceKind::Namespace),
            "annotations" => matches!(kind, ResourceKind::Ingress | ResourceKind::IngressClass),
            _ => false,
        });
        if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
            annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
        }
        let status = whole.remove("status").unwrap_or_default();
        let (mut spec, keys): (_, &[&str]) = match kind {
            ResourceKind::ConfigMap | ResourceKind::Secret => (object(whole.remove("data")), &[]),
            ResourceKind::EndpointSlice => (
                std::mem::take(whole),
                &["addressType", "endpoints", "ports"],
            ),
            _ => (object(whole.remove("spec")), &[]),
        };
        match kind {
            ResourceKind::Gateway => spec.insert("assigned".into(), status["addresses"].clone()),
            ResourceKind::Service => {
                spec.insert("assigned".into(), status["loadBalancer"]["ingress"].clone())
            }
            _ => None,
        };
        spec.retain(|key, value| !value.is_null() && (keys.is_empty() || keys.contains(&&**key)));
        let has_endpoints = spec
            .get("endpoints")
            .is_some_and(|endpoints| endpoints.get(0).is_some());
        let labels = if has_endpoints {
            metadata.get("labels")
        } else {
            None
        };
        let service = labels.and_then(|labels| labels[SERVICE_LABEL].as_str());
        let record = ResourceRecord {
            service: service.map(str::to_owned),
            text: format!(
                r#"{{"metadata":{},"spec":{}}}"#,
                Value::Object(metadata),
                Value::Object(spec)
            )
            .into(),
            uid,
            status,
            version,
            lost_since: None,
        };
        Some((id, record))
    }

    /// Forgets all but the name, and marks the resource as `dropped`.
    pub(crate) fn drop_content(&mut self, id: &ResourceId) {
        let metadata = json!({"dropped": true, "name": &*id.name, "namespace": &*id.namespace});
        self.text = json!({"metadata": metadata, "spec": {}}).to_string().into();
        self.status = Value::Null;
        self.service = None;
    }
}

/// Reports whether the text is that of a resource without its content.
pub(crate) fn is_dropped(text: &str) -> bool {
    text.starts_with(r#"{"metadata":{"dropped":true"#)
}

/// Returns the string at a key, or an empty string if there is none.
fn string_at<'o>(object: &'o serde_json::Map<String, Value>, key: &str) -> &'o str {
    object.get(key).and_then(Value::as_str).unwrap_or("")
}

fn object(value: Option<Value>) -> serde_json::Map<String, Value> {
    match value {
        Some(Value::Object(keys)) => keys,
        _ => serde_json::Map::new(),
    }
}

impl KnownResources {
    pub(crate) fn new(scopes: &[WatchScope]) -> KnownResources {
        KnownResources {
            origins: scopes.iter().map(|scope| (scope.clone(), None)).collect(),
            ..KnownResources::default()
        }
    }

    pub(crate) fn record(&self, id: &ResourceId) -> Option<&ResourceRecord> {
        self.records.get(id)
    }

    /// Returns the scopes that were not listed, by this process or before the cache file was
    /// written.
    pub(crate) fn unlisted(&self) -> impl Iterator<Item = &WatchScope> {
        let unlisted = self.origins.iter().filter(|(_, origin)| origin.is_none());
        unlisted.map(|(scope, _)| scope)
    }

    pub(crate) fn is_from_cache(&self) -> bool {
        self.is_from_cache
    }

    /// Reports whether a resource would be in one of the lists.
    pub(crate) fn is_watched(&self, id: &ResourceId) -> bool {
        self.origins.keys().any(|scope| scope.contains(id))
    }

    /// Removes the Secrets and ConfigMaps that are not needed.
    pub(crate) fn retain_on_demand(&mut self, is_needed: impl Fn(&ResourceId) -> bool) {
        let unneeded: Vec<ResourceId> = self
            .origins
            .keys()
            .filter(|scope| scope.kind.is_read_on_demand())
            .flat_map(|scope| scope.within(&self.records))
            .filter(|(id, _)| !is_needed(id))
            .map(|(id, _)| id.clone())
            .collect();
        unneeded.iter().for_each(|id| self.remove(id));
    }

    /// Adds or replaces a resource.
    pub(crate) fn put(&mut self, id: ResourceId, record: ResourceRecord) {
        self.note_version(&id, &record.version);
        self.lost.remove(&id);
        if record.service.is_some() {
            // Slices have generated names, so the lost ones of this Service will not come back.
            let first = id.kind.id(&id.namespace, "");
            let replaced: Vec<ResourceId> = self
                .lost
                .range(first..)
                .take_while(|lost| (lost.kind, &lost.namespace) == (id.kind, &id.namespace))
                .filter(|lost| self.records[*lost].service == record.service)
                .cloned()
                .collect();
            replaced.iter().for_each(|lost| self.remove(lost));
        }
        if self
            .records
            .get(&id)
            .is_none_or(|known| known.text != record.text)
        {
            self.changed.insert(id.clone());
        }
        self.records.insert(id, record);
    }

    pub(crate) fn remove(&mut self, id: &ResourceId) {
        self.lost.remove(id);
        if self.records.remove(id).is_some() {
            self.changed.insert(id.clone());
        }
    }

    fn note_version(&mut self, id: &ResourceId, version: &str) {
        let scope = self
            .origins
            .iter_mut()
            .find(|(scope, _)| scope.contains(id));
        if let (Some((_, Some(origin))), Ok(version)) = (scope, version.parse()) {
            origin.version = origin.version.max(version);
        }
    }

    /// Takes over all resources of a scope. `origin` is `None` if the API server does not have the
    /// kind. Returns the number of resources that are newly lost.
    pub(crate) fn put_list(
        &mut self,
        scope: &WatchScope,
        origin: Option<ListOrigin>,
        listed: BTreeMap<ResourceId, ResourceRecord>,
        now: Duration,
    ) -> usize {
        let before = self
            .origins
            .entry(scope.clone())
            .or_default()
            .get_or_insert_default();
        let is_continued = origin.as_ref().is_some_and(|origin| {
            origin.cluster == before.cluster && origin.version >= before.version
        });
        *before = origin.unwrap_or_default();
        let missing: Vec<ResourceId> = scope
            .within(&self.records)
            .map(|(id, _)| id)
            .filter(|id| !listed.contains_key(id) && !self.lost.contains(id))
            .cloned()
            .collect();
        for id in &missing {
            if is_continued {
                self.remove(id);
            } else if let Some(record) = self.records.get_mut(id) {
                (record.lost_since, record.version) = (Some(now.as_secs()), String::new());
                self.lost.insert(id.clone());
            }
        }
        for (id, record) in listed {
            self.put(id, record);
        }
        missing.iter().filter(|id| self.lost.contains(id)).count()
    }

    /// Removes the resources that were lost at `before` or earlier; returns their number.
    pub(crate) fn forget_lost(&mut self, before: Duration) -> usize {
        let expired: Vec<ResourceId> = self
            .lost
            .iter()
            .filter(|id| self.records[*id].lost_since <= Some(before.as_secs()))
            .cloned()
            .collect();
        expired.iter().for_each(|id| self.remove(id));
        expired.len()
    }

    /// Returns the content of the cache file: a line of JSON with the origins, and one for each
    /// resource.
    pub(crate) fn to_cache(&self) -> String {
        let origins = self
            .origins
            .iter()
            .map(|(scope, origin)| (scope.to_string(), origin));
        let mut text = json!(origins.collect::<BTreeMap<_, _>>()).to_string();
        for (id, record) in &self.records {
            let kind = id.kind.name();
            let lost = json!(record.lost_since);
            let service = json!(record.service);
            let _ = write!(text, "\n[\"{kind}\",{lost},{service},{}]", record.text);
        }
        text
    }

    /// Reads what a cache file has of these scopes; `None` if it is damaged.
    pub(crate) fn from_cache(text: &str, scopes: &[WatchScope]) -> Option<KnownResources> {
        let mut known = KnownResources::new(scopes);
        known.is_from_cache = true;
        let mut lines = text.lines();
        let mut origins: BTreeMap<String, Option<ListOrigin>> =
            serde_json::from_str(lines.next()?).ok()?;
        for (scope, origin) in &mut known.origins {
            *origin = origins.remove(&scope.to_string()).flatten();
        }
        for line in lines {
            let (kind, lost_since, service, resource): (String, Option<u64>, _, Value) =
                serde_json::from_str(line).ok()?;
            let namespace = resource["metadata"]["namespace"].as_str().unwrap_or("");
            let name = resource["metadata"]["name"].as_str().unwrap_or("");
            let id = ResourceKind::named(&kind)?.id(namespace, name);
            if !known.is_watched(&id) {
                continue;
            }
            known.lost.extend(lost_since.map(|_| id.clone()));
            known.changed.insert(id.clone());
            let record = ResourceRecord {
                text: resource.to_string().into(),
                service,
                lost_since,
                ..ResourceRecord::default()
            };
            known.records.insert(id, record);
        }
        Some(known)
    }
}
