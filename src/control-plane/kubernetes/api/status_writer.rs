//! Writes the statuses that differ from the wanted ones, a few at a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::{Method, StatusCode};
use serde_json::json;
use tokio::task::JoinSet;
use weir_base::time::date::time_text;
use weir_runtime::clock::unix_time;

use super::{ApiError, ApiServer};
use crate::kinds::ResourceId;
use crate::known::KnownResources;
use crate::status::{WantedStatuses, patch};

/// Maximum number of writes in flight.
const WRITES_MAX: usize = 4;

#[derive(Default)]
pub(crate) struct StatusWriter {
    controller: Arc<str>,
    /// True while this node holds the lease.
    leads: bool,
    wanted: WantedStatuses,
    /// The resources whose status may differ from the wanted one.
    due: BTreeSet<ResourceId>,
    /// Where the search in `due` begins. Namespaces take turns, so none can starve the others.
    turn: Option<ResourceId>,
    /// The resources whose last write has failed.
    failed: BTreeSet<ResourceId>,
    /// True if writes pause until [`StatusWriter::retry`], because the API server is in trouble.
    is_paused: bool,
    writes: JoinSet<(ResourceId, Option<ApiError>)>,
}

impl StatusWriter {
    pub(crate) fn new(controller: &Arc<str>) -> StatusWriter {
        StatusWriter {
            controller: Arc::clone(controller),
            ..StatusWriter::default()
        }
    }

    pub(crate) fn set_leading(&mut self, leads: bool) {
        self.leads = leads;
        self.check_all();
    }

    pub(crate) fn set_wanted(&mut self, wanted: WantedStatuses) {
        if self.leads {
            let changed = wanted
                .iter()
                .filter(|(id, status)| self.wanted.get(id) != Some(status));
            self.due.extend(changed.map(|(id, _)| id.clone()));
        }
        self.wanted = wanted;
    }

    /// Notes that the API server has another version of a resource.
    pub(crate) fn check(&mut self, id: &ResourceId) {
        if self.leads && self.wanted.contains_key(id) {
            self.due.insert(id.clone());
        }
    }

    pub(crate) fn check_all(&mut self) {
        if self.leads {
            self.due = self.wanted.keys().cloned().collect();
        } else {
            self.due.clear();
        }
    }

    /// Ends a pause. Writes that have failed are tried again after all others, because a few that
    /// always fail would otherwise begin the next pause at once.
    pub(crate) fn retry(&mut self) {
        self.is_paused = false;
        if !self.due.is_empty() {
            return;
        }
        for id in std::mem::take(&mut self.failed) {
            self.check(&id);
        }
    }

    /// Begins the writes that are due, as far as there is room.
    pub(crate) fn write(&mut self, server: &Arc<ApiServer>, known: &KnownResources) {
        let now = time_text(unix_time());
        while !self.is_paused
            && self.writes.len() < WRITES_MAX
            && let Some(id) = self.take_due()
        {
            if let (Some(record), Some(wanted)) = (known.record(&id), self.wanted.get(&id))
                && !record.version.is_empty()
                && let Some(status) = patch(&record.status, wanted, &self.controller, &now)
            {
                let body =
                    json!({"metadata": {"resourceVersion": record.version}, "status": status});
                let server = Arc::clone(server);
                self.writes.spawn(async move {
                    let path = id.status_path();
                    let result = server.call(Method::PATCH, &path, Some(&body)).await;
                    (id, result.err())
                });
            }
        }
    }

    fn take_due(&mut self) -> Option<ResourceId> {
        let later = (self.turn.as_ref()).and_then(|turn| self.due.range(turn..).next());
        let id = later.or(self.due.first())?.clone();
        // This sorts after all resources of the same kind and namespace.
        self.turn = Some(id.kind.id(&format!("{}\0", id.namespace), ""));
        self.due.take(&id)
    }

    /// Waits until a write has ended; returns `None` at once if there is none.
    pub(crate) async fn finished(&mut self) -> Option<()> {
        let (id, error) = self.writes.join_next().await?.ok()?;
        // After these two, the watch brings the newer version or the deletion.
        if let Some(error) = error
            && !error.is(StatusCode::CONFLICT)
            && !error.is(StatusCode::NOT_FOUND)
        {
            if !self.is_paused {
                tracing::warn!("cannot write the status of {id}: {error}");
            }
            // A status that is invalid stays so, and must not delay the others.
            if !error.is(StatusCode::UNPROCESSABLE_ENTITY) {
                self.is_paused = true;
                self.failed.insert(id);
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::ResourceKind;

    fn paused_writer(due: &ResourceId, failed: &ResourceId) -> StatusWriter {
        StatusWriter {
            controller: "own".into(),
            leads: true,
            wanted: WantedStatuses::from([(failed.clone(), Arc::default())]),
            due: BTreeSet::from([due.clone()]),
            turn: None,
            failed: BTreeSet::from([failed.clone()]),
            is_paused: true,
            writes: JoinSet::new(),
        }
    }

    #[test]
    fn namespace_that_keeps_changing_does_not_starve_the_next() {
        let busy = ResourceKind::HttpRoute.id("a", "a");
        let quiet = ResourceKind::HttpRoute.id("a-b", "a-b");
        let mut writer = paused_writer(&quiet, &busy);
        for next in [&busy, &quiet, &busy] {
            writer.check(&busy);
            assert_eq!(writer.take_due().as_ref(), Some(next));
        }
    }

    #[test]
    fn failed_write_is_repeated_after_all_others() {
        let bad = ResourceKind::HttpRoute.id("a", "a");
        let good = ResourceKind::HttpRoute.id("b", "b");
        let mut writer = paused_writer(&good, &bad);
        for next in [good, bad] {
            writer.retry();
            assert!(!writer.is_paused);
            assert_eq!(std::mem::take(&mut writer.due), BTreeSet::from([next]));
        }
    }
}
