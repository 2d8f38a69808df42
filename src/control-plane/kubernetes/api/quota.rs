//! Limits the memory that the resources of one namespace take, before they are collected in lists.
//!
//! A resource that does not fit is passed on without its content. It is read again when it changes,
//! or within a few minutes once its namespace has room for all of its resources.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::json::{VALUE_BYTES, count_values};
use crate::kinds::{ResourceId, ResourceKind, WatchScope};
use crate::known::ResourceRecord;

/// The sizes of all resources; clones share them.
#[derive(Clone)]
pub(crate) struct MemoryQuota(Arc<Mutex<ResourceSizes>>);

struct ResourceSizes {
    namespace_bytes_max: usize,
    kept: BTreeMap<ResourceId, usize>,
    dropped: BTreeMap<ResourceId, usize>,
    namespaces: BTreeMap<Arc<str>, NamespaceBytes>,
}

#[derive(Clone, Copy, Default)]
struct NamespaceBytes {
    kept: usize,
    dropped: usize,
}

impl MemoryQuota {
    pub(crate) fn new(namespace_bytes_max: usize) -> MemoryQuota {
        MemoryQuota(Arc::new(Mutex::new(ResourceSizes {
            namespace_bytes_max,
            kept: BTreeMap::new(),
            dropped: BTreeMap::new(),
            namespaces: BTreeMap::new(),
        })))
    }

    /// Counts a new version of a resource, and drops its content if that does not fit.
    pub(super) fn admit(&self, id: &ResourceId, record: &mut ResourceRecord) {
        if id.namespace.is_empty() {
            return;
        }
        let mut guard = self.lock();
        let sizes = &mut *guard;
        sizes.forget(id);
        let bytes = record.text.len() + memory_overhead(id.kind, &record.text);
        let used = sizes
            .namespaces
            .entry(Arc::clone(&id.namespace))
            .or_default();
        if used.kept + bytes <= sizes.namespace_bytes_max {
            used.kept += bytes;
            sizes.kept.insert(id.clone(), bytes);
        } else {
            used.dropped += bytes;
            sizes.dropped.insert(id.clone(), bytes);
            record.drop_content(id);
        }
    }

    /// Counts a resource as dropped that was not even read.
    pub(super) fn turn_away(&self, id: &ResourceId, record: &mut ResourceRecord) {
        let mut sizes = self.lock();
        sizes.forget(id);
        sizes.dropped.insert(id.clone(), 0);
        record.drop_content(id);
    }

    pub(super) fn forget(&self, id: &ResourceId) {
        self.lock().forget(id);
    }

    pub(super) fn forget_all(&self, scope: &WatchScope) {
        let mut sizes = self.lock();
        let all = scope
            .within(&sizes.kept)
            .chain(scope.within(&sizes.dropped));
        let ids: Vec<ResourceId> = all.map(|(id, _)| id.clone()).collect();
        ids.iter().for_each(|id| sizes.forget(id));
    }

    /// Reports whether a namespace is too far over its quota for further reading to be useful.
    pub(super) fn is_exceeded(&self, namespace: &str) -> bool {
        let sizes = self.lock();
        sizes.usage(namespace).dropped > sizes.namespace_bytes_max
    }

    /// Reports whether a resource of this scope was dropped that would fit now.
    pub(super) fn has_room_again(&self, scope: &WatchScope) -> bool {
        let sizes = self.lock();
        scope.within(&sizes.dropped).any(|(id, _)| {
            let used = sizes.usage(&id.namespace);
            used.kept + used.dropped <= sizes.namespace_bytes_max
        })
    }

    fn lock(&self) -> MutexGuard<'_, ResourceSizes> {
        self.0.lock()
    }
}

impl ResourceSizes {
    fn usage(&self, namespace: &str) -> NamespaceBytes {
        self.namespaces.get(namespace).copied().unwrap_or_default()
    }

    fn forget(&mut self, id: &ResourceId) {
        let kept = self.kept.remove(id).unwrap_or(0);
        let dropped = self.dropped.remove(id).unwrap_or(0);
        if let Some(used) = self.namespaces.get_mut(&id.namespace) {
            used.kept -= kept;
            used.dropped -= dropped;
            if used.kept + used.dropped == 0 {
                self.namespaces.remove(&id.namespace);
            }
        }
    }
}

/// Returns the bytes that a resource counts beyond its text. Short values take much more memory
/// than text. Translations visit all Gateways and policies, so there must be fewer of those.
fn memory_overhead(kind: ResourceKind, text: &str) -> usize {
    let (least, measure) = match kind {
        ResourceKind::BackendTlsPolicy | ResourceKind::TrafficPolicy => (16 << 10, 4 * VALUE_BYTES),
        ResourceKind::Gateway | ResourceKind::ListenerSet => (32 << 10, VALUE_BYTES),
        _ => (1 << 10, VALUE_BYTES),
    };
    (count_values(text.as_bytes()) * measure).max(least)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_values_count_with_the_memory_that_they_take() {
        let mut record = ResourceRecord::default();
        record.text = "{},".repeat(100).into();
        MemoryQuota::new(2000).admit(&ResourceKind::Ingress.id("a", "one"), &mut record);
        assert!(crate::known::is_dropped(&record.text));
    }

    #[test]
    fn resource_beyond_the_quota_of_its_namespace_loses_its_content_until_there_is_room() {
        let kind = ResourceKind::Ingress;
        let quota = MemoryQuota::new(2000);
        let is_kept = |namespace, name| {
            let mut record = ResourceRecord::default();
            record.text = "x".repeat(600).into();
            quota.admit(&kind.id(namespace, name), &mut record);
            record.text.len() == 600
        };
        assert!(is_kept("a", "one") && is_kept("a", "one") && is_kept("b", "one"));
        assert!(!is_kept("a", "two"));
        let namespace = Arc::default();
        let scope = WatchScope { kind, namespace };
        assert!(!quota.has_room_again(&scope));
        quota.forget(&kind.id("a", "one"));
        assert!(quota.has_room_again(&scope));
    }
}
