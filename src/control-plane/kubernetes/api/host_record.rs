//! The ConfigMap in which the holder of the Lease records what other replicas cannot work out.
//!
//! The resources alone cannot show which namespace had a host first, because an old resource can
//! be edited to claim it. Nor do they have the version that preceded a rejected edit.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use weir_config::KubernetesConfig;

use super::watch::ClusterEvent;
use super::{ApiError, ApiServer, string_or_empty};
use crate::kinds::{ResourceId, ResourceKind};

const READ_EVERY: Duration = Duration::from_secs(15);
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// A ConfigMap holds 1 MiB.
pub(crate) const RECORD_BYTES_MAX: usize = 1_000_000;

#[derive(Clone, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) struct ReplicaRecord {
    pub(crate) owners: String,
    /// The last good versions of rejected routes and Ingresses.
    pub(crate) previous: String,
}

pub(crate) struct HostRecord {
    server: Arc<ApiServer>,
    id: ResourceId,
    /// The record as it was last read or written.
    seen: Option<ReplicaRecord>,
}

impl HostRecord {
    pub(crate) fn new(settings: &KubernetesConfig, server: &Arc<ApiServer>) -> HostRecord {
        let name = format!("{}-hosts", settings.lease);
        HostRecord {
            server: Arc::clone(server),
            id: ResourceKind::ConfigMap.id(&settings.namespace, &name),
            seen: None,
        }
    }

    /// Writes the record while `own` has one. Otherwise sends its changes to `events`.
    pub(crate) async fn run(
        mut self,
        mut own: watch::Receiver<Option<ReplicaRecord>>,
        events: mpsc::Sender<ClusterEvent>,
    ) {
        let mut has_warned = false;
        while !events.is_closed() {
            let record = own.borrow_and_update().clone();
            let result = match record {
                Some(record) => self.write(record).await,
                None => self.read(&events).await,
            };
            match result {
                Ok(()) => has_warned = false,
                // The watches report an API server that cannot be reached.
                Err(ApiError::Failed(_)) => {
                    sleep(RETRY_AFTER).await;
                    continue;
                }
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(
                            "cannot use the {}, so a new replica gives a contested host to the \
                             oldest resource, and closes rejected ones: {error}",
                            self.id
                        );
                    }
                    if self.seen.is_none() {
                        self.report(ReplicaRecord::default(), &events).await;
                    }
                }
            }
            let _ = timeout(READ_EVERY, own.changed()).await;
        }
    }

    async fn read(&mut self, events: &mpsc::Sender<ClusterEvent>) -> Result<(), ApiError> {
        let path = self.path();
        let current = match self.server.call(Method::GET, &path, None).await {
            Err(error) if error.is(StatusCode::NOT_FOUND) => Value::Null,
            other => other?,
        };
        let record = ReplicaRecord {
            owners: string_or_empty(&current["data"]["owners"]),
            previous: string_or_empty(&current["data"]["previous"]),
        };
        self.report(record, events).await;
        Ok(())
    }

    async fn report(&mut self, record: ReplicaRecord, events: &mpsc::Sender<ClusterEvent>) {
        if self.seen.as_ref() != Some(&record) {
            self.seen = Some(record.clone());
            let _ = events.send(ClusterEvent::HostRecord(record)).await;
        }
    }

    async fn write(&mut self, record: ReplicaRecord) -> Result<(), ApiError> {
        if self.seen.as_ref() == Some(&record) {
            return Ok(());
        }
        let body = json!({"metadata": {"name": &*self.id.name}, "data": record});
        let path = self.path();
        match self.server.call(Method::PATCH, &path, Some(&body)).await {
            Err(error) if error.is(StatusCode::NOT_FOUND) => {
                let collection = self.id.kind.path_in(&self.id.namespace);
                self.server
                    .call(Method::POST, &collection, Some(&body))
                    .await?
            }
            other => other?,
        };
        self.seen = Some(record);
        Ok(())
    }

    fn path(&self) -> String {
        format!(
            "{}/{}",
            self.id.kind.path_in(&self.id.namespace),
            self.id.name
        )
    }
}
