//! The Lease whose holder writes the statuses.
//!
//! A lease has expired when this node has seen no change of it for its duration, so the clocks of
//! the nodes need not agree. Two holders at once do no harm: each write of a status is conditional
//! on the version of its resource.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use weir_base::time::date::time_text;
use weir_config::KubernetesConfig;
use weir_runtime::clock::unix_time;

use super::watch::ClusterEvent;
use super::{ApiError, ApiServer};

/// The times of client-go.
const DURATION: Duration = Duration::from_secs(15);
const RENEW_WITHIN: Duration = Duration::from_secs(10);
const TRY_EVERY: Duration = Duration::from_secs(2);

pub(crate) struct LeaseCandidate {
    server: Arc<ApiServer>,
    /// The path of all leases of the namespace.
    collection: String,
    name: Arc<str>,
    identity: String,
    /// The version of the lease, and since when this node has seen it.
    seen: (Value, Instant),
}

impl LeaseCandidate {
    pub(crate) fn new(settings: &KubernetesConfig, server: &Arc<ApiServer>, pod: &str) -> Self {
        let namespace = &settings.namespace;
        LeaseCandidate {
            server: Arc::clone(server),
            collection: format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"),
            name: Arc::clone(&settings.lease),
            // A container that restarts has the same, and so holds the lease again at once.
            identity: format!("{pod}_{}", std::process::id()),
            seen: (Value::Null, Instant::now()),
        }
    }

    /// Reports to `events` whenever this node gains or loses the lease. On shutdown, the node
    /// releases the lease so that other nodes do not have to wait for it to expire.
    pub(crate) async fn run(mut self, events: mpsc::Sender<ClusterEvent>) {
        let signals = [SignalKind::terminate(), SignalKind::interrupt()].map(signal);
        let [Ok(mut terminate), Ok(mut interrupt)] = signals else {
            return self.compete(&events).await;
        };
        tokio::select! {
            () = self.compete(&events) => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        let _ = events.try_send(ClusterEvent::Leading(false));
        // If this fails, the lease expires.
        let _ = self.release().await;
    }

    async fn compete(&mut self, events: &mpsc::Sender<ClusterEvent>) {
        let mut renewed = None;
        let mut leads = false;
        let mut has_warned = false;
        while !events.is_closed() {
            match timeout(RENEW_WITHIN / 2, self.renew()).await {
                Ok(Ok(holds)) => (renewed, has_warned) = (holds.then(Instant::now), false),
                Ok(Err(error @ ApiError::Rejected(..)))
                    if !has_warned && !error.is(StatusCode::CONFLICT) =>
                {
                    has_warned = true;
                    let name = &self.name;
                    tracing::warn!("cannot take the Lease {name} to write statuses: {error}");
                }
                // The watches report an API server that cannot be reached.
                Ok(Err(_)) | Err(_) => {}
            }
            if leads != renewed.is_some_and(|at: Instant| at.elapsed() < RENEW_WITHIN) {
                leads = !leads;
                let _ = events.send(ClusterEvent::Leading(leads)).await;
            }
            sleep(TRY_EVERY).await;
        }
    }

    async fn release(&mut self) -> Result<(), ApiError> {
        let path = format!("{}/{}", self.collection, self.name);
        let current = self.server.call(Method::GET, &path, None).await?;
        if current["spec"]["holderIdentity"] == self.identity {
            let released = json!({
                "metadata": {"resourceVersion": current["metadata"]["resourceVersion"]},
                "spec": {"holderIdentity": ""},
            });
            self.server
                .call(Method::PATCH, &path, Some(&released))
                .await?;
        }
        Ok(())
    }

    /// Takes or renews the lease. Returns false if another node holds it.
    async fn renew(&mut self) -> Result<bool, ApiError> {
        let path = format!("{}/{}", self.collection, self.name);
        let now = unix_time();
        let fraction = format!(".{:06}Z", now.subsec_micros());
        let mut lease = json!({
            "metadata": {"name": &*self.name},
            "spec": {
                "holderIdentity": self.identity,
                "leaseDurationSeconds": DURATION.as_secs(),
                "renewTime": time_text(now).replace('Z', &fraction),
            },
        });
        let current = match self.server.call(Method::GET, &path, None).await {
            Err(error) if error.is(StatusCode::NOT_FOUND) => {
                let created = self
                    .server
                    .call(Method::POST, &self.collection, Some(&lease));
                return created.await.map(|_| true);
            }
            other => other?,
        };
        let version = &current["metadata"]["resourceVersion"];
        if self.seen.0 != *version {
            self.seen = (version.clone(), Instant::now());
        }
        let holder = current["spec"]["holderIdentity"].as_str().unwrap_or("");
        if !holder.is_empty() && holder != self.identity && self.seen.1.elapsed() < DURATION {
            return Ok(false);
        }
        lease["metadata"]["resourceVersion"] = version.clone();
        let written = self.server.call(Method::PATCH, &path, Some(&lease));
        written.await.map(|_| true)
    }
}
