//! The most recent configuration changes, from any source.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;
use weir_control::changes::request::Snapshot;
use weir_document::{Document, ObjectPath, changed_keys};
use weir_state::{ObjectChange, RecentChange, RecentChanges};

use crate::ApiContext;
use crate::traffic::unix_millis;

/// Changes within this time are listed together.
const LOOK_EVERY: Duration = Duration::from_secs(1);

const CHANGES_MAX: usize = 50;

/// Maximum number of objects that are listed for one change.
const OBJECTS_MAX: usize = 8;

/// The newest change first.
#[derive(Default)]
pub(crate) struct ChangeLog(Mutex<VecDeque<RecentChange>>);

impl ChangeLog {
    pub(crate) fn recent(&self) -> RecentChanges {
        RecentChanges {
            items: self.changes().iter().cloned().collect(),
        }
    }

    fn record(&self, before: &Snapshot, now: &Snapshot) {
        let mut paths = now.document.changed_paths(&before.document);
        let listed = paths.by_ref().take(OBJECTS_MAX);
        let objects = listed.map(|path| object_change(path, &before.document, &now.document));
        let change = RecentChange {
            at_ms: unix_millis(),
            epoch: now.epoch.revision(),
            objects: objects.collect(),
            left_out: paths.count(),
            trial: trial_event(&before.document, &now.document).map(Into::into),
        };
        if !change.objects.is_empty() || change.trial.is_some() {
            let mut changes = self.changes();
            changes.push_front(change);
            changes.truncate(CHANGES_MAX);
        }
    }

    fn changes(&self) -> MutexGuard<'_, VecDeque<RecentChange>> {
        self.0.lock()
    }
}

/// Records changes until the task is aborted.
pub(crate) async fn follow(sources: Arc<ApiContext>) {
    let mut before = sources.node.handle.snapshot();
    loop {
        sleep(LOOK_EVERY).await;
        let now = sources.node.handle.snapshot();
        if now.epoch.revision() != before.epoch.revision() {
            sources.changes.record(&before, &now);
        }
        before = now;
    }
}

fn trial_event(before: &Document, now: &Document) -> Option<&'static str> {
    let state = |document: &Document| {
        let trial = document.last_trial()?;
        Some((trial.id, trial.end.is_some()))
    };
    let (_, has_ended) = state(now).filter(|now| Some(*now) != state(before))?;
    Some(if has_ended { "ended" } else { "started" })
}

/// Describes how the object at `path` differs between two documents.
pub(crate) fn object_change(
    path: &ObjectPath,
    before: &Document,
    after: &Document,
) -> ObjectChange {
    let (change, keys) = match (before.value(path), after.value(path)) {
        (_, None) => ("removed", Vec::new()),
        (None, _) => ("added", Vec::new()),
        (Some(old), Some(new)) => match changed_keys(old, new).collect::<Vec<_>>() {
            keys if keys.is_empty() => ("moved", keys),
            keys => ("changed", keys),
        },
    };
    ObjectChange {
        path: path.to_string(),
        change: change.into(),
        keys: keys.into_iter().map(ToString::to_string).collect(),
    }
}
