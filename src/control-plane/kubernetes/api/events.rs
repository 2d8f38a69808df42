//! Creates the Events that show the problems of a resource to its owner.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::json;
use tokio::sync::mpsc;
use weir_base::time::date::time_text;
use weir_runtime::clock::unix_time;

use super::ApiServer;
use crate::kinds::ResourceId;
use crate::objects::object_name;
use crate::status::Objection;

/// Interval at which the Events for lasting problems are created again. The API server keeps them
/// for an hour.
pub(crate) const REPEAT_EVERY: Duration = Duration::from_secs(45 * 60);

pub(crate) struct WarningEvent {
    pub(crate) about: ResourceId,
    /// Without it, `kubectl describe` does not show the Event.
    pub(crate) uid: String,
    pub(crate) problem: Objection,
}

/// Creates the Events one after the other, until the queue is closed.
pub(crate) async fn create_all(server: Arc<ApiServer>, mut queue: mpsc::Receiver<WarningEvent>) {
    let mut has_warned = false;
    while let Some(WarningEvent {
        about,
        uid,
        problem,
    }) = queue.recv().await
    {
        let now = unix_time();
        // The next holder of the Lease arrives at the same name, and so creates no duplicate.
        let period = now.as_secs() / REPEAT_EVERY.as_secs();
        let name = object_name(
            &["weir"],
            &format!("{about} {uid} {period} {}", problem.message),
        );
        let event = json!({
            "metadata": {"name": &*name},
            "involvedObject": {
                "apiVersion": about.kind.api_version(),
                "kind": about.kind.name(),
                "namespace": &*about.namespace,
                "name": &*about.name,
                "uid": uid,
            },
            "type": "Warning",
            "reason": problem.reason,
            "message": problem.message,
            "source": {"component": "weir"},
            "firstTimestamp": time_text(now),
            "lastTimestamp": time_text(now),
            "count": 1,
        });
        let path = format!("/api/v1/namespaces/{}/events", about.namespace);
        match server.call(Method::POST, &path, Some(&event)).await {
            Err(error) if !error.is(StatusCode::CONFLICT) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!("cannot create an Event for {about}: {error}");
                }
            }
            _ => has_warned = false,
        }
    }
}
