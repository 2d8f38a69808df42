//! The objects of the configuration that the translation plans, and their names.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use sha2::{Digest as _, Sha256};
use weir_config::KUBERNETES_PREFIX;
use weir_document::{ObjectPath, Section};

use crate::kinds::ResourceId;

/// Maximum length of the readable part of a name. With the prefix and the hash it has 64 bytes.
const READABLE_BYTES_MAX: usize = 43;

pub(crate) type PlannedObjects = BTreeMap<ObjectPath, Arc<PlannedObject>>;

/// A listener, site, group, shard rule or certificate.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PlannedObject {
    /// Its keys, without routes and backends.
    pub(crate) settings: Section,
    /// For a site, its routes in order.
    pub(crate) routes: Vec<Arc<MatchEntry>>,
    /// For a group, the source of its backends. They change often, so they are not planned.
    pub(crate) endpoints: Option<EndpointSource>,
    /// The resource that is at fault if the node rejects the object.
    pub(crate) owner: Option<ResourceId>,
}

/// An object with its path, such as a group that a route refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NeededObject {
    pub(crate) path: ObjectPath,
    pub(crate) object: Arc<PlannedObject>,
}

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndpointSource {
    pub(crate) service: ResourceId,
    /// The name of the port, by which EndpointSlices know it.
    pub(crate) port: String,
    /// The limit of each backend.
    pub(crate) requests_max: Option<u32>,
}

/// One match of one rule of a route or Ingress. It becomes a route of each site for its hosts. If
/// connections are relayed, it becomes the destination of the site or listener.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MatchEntry {
    pub(crate) owner: ResourceId,
    /// The creation time of the owner.
    pub(crate) created: String,
    pub(crate) conditions: RequestConditions,
    /// All keys of the route, including its name and conditions.
    pub(crate) settings: Section,
    pub(crate) needs: Vec<NeededObject>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestConditions {
    pub(crate) path: PathCondition,
    pub(crate) method: Option<String>,
    /// As in the configuration, sorted by name.
    pub(crate) headers: Vec<Value>,
    pub(crate) query: Vec<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum PathCondition {
    Exact(String),
    /// A regular expression, which takes precedence over all prefixes.
    Regex(String),
    /// Whole segments, without the final slash; empty for all paths.
    Prefix(String),
    /// A prefix of bytes.
    Beginning(String),
    /// Paths of an Ingress, which rank by the rules of ingress-nginx.
    Location(LocationPaths),
    /// An expression for a gRPC method of any service, which follows all services.
    AnyService(String),
    /// All paths, after every other entry.
    #[default]
    Rest,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LocationPaths {
    pub(crate) rank: LocationRank,
    /// Its position among those of its host.
    pub(crate) position: usize,
    /// One of them must match.
    pub(crate) paths: Vec<PathCondition>,
    /// False if the route has further conditions.
    pub(crate) takes_all: bool,
}

/// The place of a location among the matches of routes with the same host; the greatest is first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum LocationRank {
    Last,
    /// That of a prefix with this length.
    Length(usize),
    First,
}

impl PlannedObject {
    pub(crate) fn new(settings: Value, owner: Option<&ResourceId>) -> PlannedObject {
        PlannedObject {
            settings: section(settings),
            owner: owner.cloned(),
            ..PlannedObject::default()
        }
    }

    /// Returns its keys with its routes, but without backends.
    pub(crate) fn keys(&self) -> Section {
        let mut keys = self.settings.clone();
        if !self.routes.is_empty() {
            let routes = self.routes.iter().map(|route| route.settings.clone());
            keys.insert(key!("site", "route").into(), routes.collect());
        }
        keys
    }

    /// Reports whether both give the same object of the configuration.
    pub(crate) fn is_like(&self, other: &PlannedObject) -> bool {
        std::ptr::eq(self, other)
            || self.settings == other.settings
                && self.endpoints == other.endpoints
                && self.routes == other.routes
    }

    pub(crate) fn at(self, path: ObjectPath) -> NeededObject {
        let object = Arc::new(self);
        NeededObject { path, object }
    }
}

impl NeededObject {
    /// Returns the group for references that cannot be resolved: requests get 500, and connections
    /// are reset.
    pub(crate) fn unresolved() -> NeededObject {
        let path = ObjectPath::Group(format!("{KUBERNETES_PREFIX}unresolved").into());
        PlannedObject::new(table!("group", {"empty_status": 500, "check": false}), None).at(path)
    }

    pub(crate) fn name(&self) -> &str {
        self.path.name().map_or("", |name| name)
    }

    /// Returns the key by which a route leads to this group or shard rule.
    pub(crate) fn as_destination(&self) -> Section {
        let is_shard = matches!(self.path, ObjectPath::Shard(_));
        let key = if is_shard { "shard" } else { "group" };
        Section::from_iter([(key.to_owned(), self.name().into())])
    }

    pub(crate) fn add_to(&self, objects: &mut PlannedObjects) {
        if !objects.contains_key(&self.path) {
            objects.insert(self.path.clone(), Arc::clone(&self.object));
        }
    }
}

/// Returns a name that is the same on all replicas: the beginning of `parts`, and a hash of them
/// and of `variant`. The hash is cryptographic, so that no tenant can aim at the name of another.
pub(crate) fn object_name(parts: &[&str], variant: &str) -> Arc<str> {
    let digest = Sha256::digest(format!("{}/{variant}", parts.join("/")));
    let readable: String = parts
        .join(".")
        .chars()
        .filter(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '.'))
        .take(READABLE_BYTES_MAX)
        .collect();
    let hash = digest
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes));
    format!("{KUBERNETES_PREFIX}{readable}.{hash:016x}").into()
}

/// Returns the keys of a JSON object, without those that are null or an empty list or object.
pub(crate) fn section(value: Value) -> Section {
    let Value::Object(mut keys) = value else {
        return Section::new();
    };
    keys.retain(|_, value| match value {
        Value::Null => false,
        Value::Array(list) => !list.is_empty(),
        Value::Object(inner) => !inner.is_empty(),
        _ => true,
    });
    keys
}
