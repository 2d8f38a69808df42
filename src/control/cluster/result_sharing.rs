//! Shares the results of external health checks among nodes without a common store.
//!
//! A node applies a result of another node as if it had been reported here: as a change of its own
//! configuration. It checks that again whenever it repeats the result, so a change that was refused
//! is made later. Results for backends that this node does not have are ignored, which also bounds
//! their number.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use weir_cluster::{ExternalResults, GroupAndBackend, Membership, Moment};
use weir_document::{HEALTH_KEY, ObjectPath};
use weir_runtime::clock::unix_micros;

use crate::change::Snapshot;
use crate::handle::Handle;
use crate::servers::health_patch;

/// The latest results; clones share them. Empty and without effect until [`ResultSharing::start`].
#[derive(Clone, Default)]
pub(crate) struct ResultSharing(Arc<Mutex<Option<ExternalResults>>>);

impl ResultSharing {
    /// Begins to share results.
    pub(super) fn start(&self) {
        *self.lock() = Some(ExternalResults::default());
    }

    /// Records a result that was reported to this node.
    pub(crate) fn report(&self, path: &ObjectPath, passed: bool) {
        if let (Some(results), ObjectPath::Backend { group, id }) = (&mut *self.lock(), path) {
            results.report((Arc::clone(group), Arc::clone(id)), !passed, unix_micros());
        }
    }

    /// Applies the results that other nodes have sent.
    pub(super) fn receive(&self, from: &mut Membership, handle: &Handle) {
        while let Some(page) = from.poll_external_results() {
            let (mut results, snapshot) = (self.lock(), handle.snapshot());
            let Some(results) = &mut *results else {
                continue;
            };
            for (backend, result) in page {
                if has_failed(&snapshot, &backend).is_some() && results.merge(&backend, result) {
                    apply(handle, &backend, result.has_failed);
                }
            }
        }
    }

    /// Sends the results that are due.
    pub(super) fn send(&self, to: &mut Membership, handle: &Handle, now: Moment) {
        let (mut results, snapshot) = (self.lock(), handle.snapshot());
        let Some(results) = &mut *results else { return };
        for page in results.step(now) {
            for (backend, result) in &page {
                match has_failed(&snapshot, backend) {
                    None => results.remove(backend),
                    Some(has_failed) if has_failed == result.has_failed => {}
                    Some(_) => apply(handle, backend, result.has_failed),
                }
            }
            to.say_external_results(&page);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<ExternalResults>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether a backend is marked as failed on this node; `None` if there is no such backend.
fn has_failed(snapshot: &Snapshot, backend: &GroupAndBackend) -> Option<bool> {
    let value = snapshot.document.value(&path_of(backend))?;
    Some(value.contains_key(HEALTH_KEY))
}

fn apply(handle: &Handle, backend: &GroupAndBackend, has_failed: bool) {
    let patch = health_patch(&path_of(backend), !has_failed);
    drop(handle.verdicts.queue_up(patch));
}

fn path_of(backend: &GroupAndBackend) -> ObjectPath {
    let (group, id) = backend.clone();
    ObjectPath::Backend { group, id }
}
