//! Shares the results of external health checks among nodes without a common store.
//!
//! A node applies a result of another node as if it had been reported here: as a change of its own
//! configuration. It reviews all results again and again, so a change that was rejected is made
//! later. Results for backends that this node does not have are not applied.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use weir_cluster::facts::{FactMessage, Topic};
use weir_cluster::{
    ExternalResult, ExternalResults, GroupAndBackend, Membership, Moment, NodeIdentity,
};
use weir_document::{ChangeAuthor, HEALTH_KEY, ObjectPath};
use weir_runtime::clock::unix_micros;

use crate::changes::request::{AppliedChange, Snapshot};
use crate::changes::servers::health_patch;
use crate::handle::Handle;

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

    /// Records the results that a change has replaced, which would otherwise be applied again.
    pub(crate) fn report_changes(&self, change: &AppliedChange) {
        for (path, value) in change.after.document.changed_objects(&change.before) {
            if let Some(before) = change.before.value(path)
                && before.get(HEALTH_KEY) != value.get(HEALTH_KEY)
            {
                self.report(path, !value.contains_key(HEALTH_KEY));
            }
        }
    }

    /// Applies the results that another node has sent.
    pub(super) fn receive(
        &self,
        from: &NodeIdentity,
        message: FactMessage<ExternalResult>,
        handle: &Handle,
        now: Moment,
    ) {
        if let Some(results) = &mut *self.lock() {
            let snapshot = handle.snapshot();
            apply(
                handle,
                results.handle(
                    from,
                    message,
                    &|backend| has_failed(&snapshot, backend),
                    now,
                ),
            );
        }
    }

    /// Reviews some results, and sends those that are due.
    pub(super) fn step(&self, membership: &mut Membership, handle: &Handle, now: Moment) {
        if let Some(results) = &mut *self.lock() {
            let snapshot = handle.snapshot();
            results
                .table
                .look_around(&membership.active(Topic::ExternalResults));
            apply(
                handle,
                results.step(&|backend| has_failed(&snapshot, backend), now),
            );
            membership.say_facts(&mut results.table);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<ExternalResults>> {
        self.0.lock()
    }
}

/// Returns whether a backend is marked as failed on this node; `None` if there is no such backend.
fn has_failed(snapshot: &Snapshot, backend: &GroupAndBackend) -> Option<bool> {
    let value = snapshot.document.value(&backend_path(backend))?;
    Some(value.contains_key(HEALTH_KEY))
}

fn apply(handle: &Handle, results: Vec<ExternalResult>) {
    for result in results {
        let patch = health_patch(&backend_path(&result.backend), !result.has_failed);
        drop(
            handle
                .verdicts
                .queue_up(patch, ChangeAuthor::automatic("another node")),
        );
    }
}

fn backend_path(backend: &GroupAndBackend) -> ObjectPath {
    let (group, id) = backend.clone();
    ObjectPath::Backend { group, id }
}
