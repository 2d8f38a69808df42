//! The fields of resources that weir reads. The API server has validated them and filled in their
//! defaults; all others are ignored.

mod gateway;
mod route;
mod workload;

use std::collections::BTreeMap;

use serde::Deserialize;

pub(crate) use gateway::*;
pub(crate) use route::*;
pub(crate) use workload::*;

use crate::kinds::{ResourceId, ResourceKind};

/// Declares structs whose fields are written in camel case, and may all be missing.
macro_rules! specs {
    ($(
        $(#[$about:meta])*
        struct $name:ident { $($(#[$note:meta])* $field:ident: $type:ty,)* }
    )*) => {$(
        $(#[$about])*
        #[derive(Default, serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name { $($(#[$note])* pub(crate) $field: $type,)* }
    )*};
}
pub(crate) use specs;

pub(crate) type LabelMap = BTreeMap<String, String>;

/// A resource with the fields of its kind.
pub(crate) struct ApiResource<T> {
    pub(crate) id: ResourceId,
    pub(crate) metadata: ResourceMetadata,
    pub(crate) spec: T,
}

specs! {
    struct ResourceMetadata {
        uid: String,
        generation: u64,
        creation_timestamp: String,
        labels: LabelMap,
        annotations: LabelMap,
    }

    /// A reference to another resource, or to a part of it.
    #[derive(Clone, serde::Serialize)]
    struct ObjectReference {
        #[serde(skip_serializing_if = "Option::is_none")]
        group: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        kind: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<String>,
        name: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        section_name: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        port: Option<u16>,
    }

    struct LabelSelector {
        match_labels: LabelMap,
        match_expressions: Vec<LabelRequirement>,
    }

    struct LabelRequirement {
        key: String,
        operator: String,
        values: Vec<String>,
    }
}

impl<T: for<'de> Deserialize<'de>> ApiResource<T> {
    /// Reads a resource from the text that [`crate::known`] keeps of it.
    pub(crate) fn read(id: &ResourceId, text: &str) -> serde_json::Result<ApiResource<T>> {
        #[derive(Deserialize)]
        struct WrittenResource<T> {
            metadata: ResourceMetadata,
            spec: T,
        }
        let WrittenResource { metadata, spec } = serde_json::from_str(text)?;
        let id = id.clone();
        Ok(ApiResource { id, metadata, spec })
    }
}

impl<T> ApiResource<T> {
    /// Returns a key that sorts the winner of a conflict first: the oldest, then by name.
    pub(crate) fn seniority(&self) -> (&str, &str, &str) {
        let created = &self.metadata.creation_timestamp;
        (created, &self.id.namespace, &self.id.name)
    }
}

impl ObjectReference {
    /// Returns the resource that `from` refers to; `None` if weir does not know its kind.
    pub(crate) fn target(&self, from: &ResourceId, default: ResourceKind) -> Option<ResourceId> {
        let kind = self
            .kind
            .as_deref()
            .map_or(Some(default), ResourceKind::named)?;
        let namespace = self.namespace.as_deref().unwrap_or(&from.namespace);
        let group = self.group.as_deref().unwrap_or(default.group());
        (group == kind.group()).then(|| kind.id(namespace, &self.name))
    }
}

impl LabelSelector {
    pub(crate) fn matches(&self, labels: &LabelMap) -> bool {
        self.match_labels
            .iter()
            .all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(|requirement| {
                let value = labels.get(&requirement.key);
                let is_listed = value.is_some_and(|value| requirement.values.contains(value));
                match &*requirement.operator {
                    "In" => is_listed,
                    "NotIn" => !is_listed,
                    "Exists" => value.is_some(),
                    "DoesNotExist" => value.is_none(),
                    _ => false,
                }
            })
    }
}
