//! The ConfigMap in which the holder of the Lease records the owners of hosts for other replicas.
//!
//! The resources alone cannot show which namespace had a host first, because an old resource can
//! be edited to claim it.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use weir_config::KubernetesConfig;

use super::watch::ClusterEvent;
use super::{ApiConnection, ApiError, ApiServer, string_or_empty};
use crate::kinds::{ResourceId, ResourceKind};

const READ_EVERY: Duration = Duration::from_secs(15);
const RETRY_AFTER: Duration = Duration::from_secs(2);

pub(crate) struct HostRecord {
    connection: ApiConnection,
    id: ResourceId,
    /// The record as it was last read or written.
    seen: Option<String>,
}

impl HostRecord {
    pub(crate) fn new(settings: &KubernetesConfig, server: &Arc<ApiServer>) -> HostRecord {
        let name = format!("{}-hosts", settings.lease);
        HostRecord {
            connection: ApiConnection::new(server),
            id: ResourceKind::ConfigMap.id(&settings.namespace, &name),
            seen: None,
        }
    }

    /// Writes the record while `own` has one. Otherwise sends its changes to `events`.
    pub(crate) async fn run(
        mut self,
        mut own: watch::Receiver<Option<String>>,
        events: mpsc::Sender<ClusterEvent>,
    ) {
        let mut has_warned = false;
        while !events.is_closed() {
            let text = own.borrow_and_update().clone();
            let result = match text {
                Some(text) => self.write(text).await,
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
                             oldest resource: {error}",
                            self.id
                        );
                    }
                    if self.seen.is_none() {
                        self.report(String::new(), &events).await;
                    }
                }
            }
            let _ = timeout(READ_EVERY, own.changed()).await;
        }
    }

    async fn read(&mut self, events: &mpsc::Sender<ClusterEvent>) -> Result<(), ApiError> {
        let path = self.path();
        let current = match self.connection.call(Method::GET, &path, None).await {
            Err(error) if error.is(StatusCode::NOT_FOUND) => Value::Null,
            other => other?,
        };
        self.report(string_or_empty(&current["data"]["owners"]), events)
            .await;
        Ok(())
    }

    async fn report(&mut self, text: String, events: &mpsc::Sender<ClusterEvent>) {
        if self.seen.as_ref() != Some(&text) {
            self.seen = Some(text.clone());
            let _ = events.send(ClusterEvent::HostRecord(text)).await;
        }
    }

    async fn write(&mut self, text: String) -> Result<(), ApiError> {
        if self.seen.as_ref() == Some(&text) {
            return Ok(());
        }
        let body = json!({"metadata": {"name": &*self.id.name}, "data": {"owners": text}});
        let path = self.path();
        match self
            .connection
            .call(Method::PATCH, &path, Some(&body))
            .await
        {
            Err(error) if error.is(StatusCode::NOT_FOUND) => {
                let collection = self.id.kind.path_in(&self.id.namespace);
                self.connection
                    .call(Method::POST, &collection, Some(&body))
                    .await?
            }
            other => other?,
        };
        self.seen = Some(text);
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
