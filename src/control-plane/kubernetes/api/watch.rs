//! Lists the resources of one kind, and watches them.
//!
//! A watch is continued only after it has run its full time. After anything else the kind is listed
//! again: an API server that has lost its data accepts a watch from a version that it has not
//! reached, and then sends nothing.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::StreamExt as _;
use weir_runtime::clock::unix_micros;

use super::{ApiConnection, ApiError, ApiServer};
use crate::kinds::{ResourceId, ResourceKind};
use crate::known::{ListOrigin, ResourceRecord};

/// Number of resources in a page of a list.
const PAGE_SIZE: usize = 250;

/// Time after which the API server is asked to end a watch.
const WATCH_FOR: Duration = Duration::from_secs(240);

/// Maximum size of an event; etcd stores at most 1.5 MiB for a resource.
const EVENT_BYTES_MAX: usize = 16 << 20;

/// The pauses after failures. Each is twice as long as the one before, plus up to a half.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);

pub(crate) enum ClusterEvent {
    /// All resources of a kind. Without an origin, the API server does not have the kind.
    Listed(
        ResourceKind,
        Option<ListOrigin>,
        BTreeMap<ResourceId, ResourceRecord>,
    ),
    Changed(ResourceId, ResourceRecord),
    Deleted(ResourceId),
    /// A kind cannot be watched at present.
    Interrupted(ResourceKind, ApiError),
    /// Whether this node holds the lease.
    Leading(bool),
}

struct KindWatch {
    kind: ResourceKind,
    connection: ApiConnection,
    events: mpsc::Sender<ClusterEvent>,
    /// The `resourceVersion` up to which all changes are known.
    version: String,
}

/// Sends the resources of a kind and their changes to `events`, as long as that is open.
pub(crate) async fn follow(
    kind: ResourceKind,
    server: Arc<ApiServer>,
    events: mpsc::Sender<ClusterEvent>,
) {
    let mut pause = PAUSE_MIN;
    while !events.is_closed() {
        let mut watch = KindWatch {
            kind,
            connection: ApiConnection::new(&server),
            events: events.clone(),
            version: String::new(),
        };
        let begun = Instant::now();
        let Err(error) = watch.run().await;
        if begun.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        if error.is(StatusCode::NOT_FOUND) {
            watch
                .send(ClusterEvent::Listed(kind, None, BTreeMap::new()))
                .await;
        } else if !error.is(StatusCode::GONE) {
            watch.send(ClusterEvent::Interrupted(kind, error)).await;
        }
        drop(watch);
        // The replicas must not all come back at the same moment.
        sleep(pause + pause / 2000 * (unix_micros() % 1000) as u32).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

impl KindWatch {
    async fn run(&mut self) -> Result<Infallible, ApiError> {
        self.list().await?;
        loop {
            let begun = Instant::now();
            self.watch().await?;
            if begun.elapsed() < WATCH_FOR - Duration::from_secs(1) {
                return Err(ApiError::of("the API server has ended the watch"));
            }
        }
    }

    async fn list(&mut self) -> Result<(), ApiError> {
        let cluster = self.cluster().await?;
        let mut listed = BTreeMap::new();
        let mut next = String::new();
        loop {
            let path = format!("{}limit={PAGE_SIZE}&continue={next}", self.kind.list_path());
            let mut page = self.connection.call(Method::GET, &path, None).await?;
            // A null must not be taken for an empty list: the response is no list at all.
            let Some(Value::Array(items)) = page.get_mut("items").map(Value::take) else {
                return Err(ApiError::of("the response is not a list"));
            };
            let items = items.into_iter();
            listed.extend(items.filter_map(|item| ResourceRecord::of(self.kind, item)));
            self.version = text_of(&page["metadata"]["resourceVersion"]);
            next = encoded(&text_of(&page["metadata"]["continue"]));
            if next.is_empty() {
                break;
            }
        }
        if self.cluster().await? != cluster {
            return Err(ApiError::of("the cluster was replaced meanwhile"));
        }
        let version = self.version.parse().unwrap_or(0);
        let origin = Some(ListOrigin { cluster, version });
        self.send(ClusterEvent::Listed(self.kind, origin, listed))
            .await;
        Ok(())
    }

    /// Returns the identity of the cluster.
    async fn cluster(&mut self) -> Result<String, ApiError> {
        let path = "/api/v1/namespaces/kube-system";
        let namespace = self.connection.call(Method::GET, path, None).await;
        // Its 404 must not be taken for that of the kind.
        Ok(text_of(
            &namespace.map_err(ApiError::of)?["metadata"]["uid"],
        ))
    }

    async fn watch(&mut self) -> Result<(), ApiError> {
        let path = format!(
            "{}watch=1&allowWatchBookmarks=true&timeoutSeconds={}&resourceVersion={}",
            self.kind.list_path(),
            WATCH_FOR.as_secs(),
            encoded(&self.version),
        );
        let body = self.connection.open(Method::GET, &path, None).await?;
        let mut chunks = Body::new(body).into_data_stream();
        let mut pending = Vec::new();
        let deadline = Instant::now() + WATCH_FOR + PAUSE_MAX;
        while let Some(chunk) = timeout_at(deadline, chunks.next())
            .await
            .map_err(ApiError::of)?
        {
            for part in chunk
                .map_err(ApiError::of)?
                .split_inclusive(|byte| *byte == b'\n')
            {
                pending.extend_from_slice(part);
                if part.ends_with(b"\n") {
                    let line = std::mem::take(&mut pending);
                    self.handle(serde_json::from_slice(&line).map_err(ApiError::of)?)
                        .await?;
                } else if pending.len() > EVENT_BYTES_MAX {
                    return Err(ApiError::of("an event is too long"));
                }
            }
        }
        Ok(())
    }

    async fn handle(&mut self, mut event: Value) -> Result<(), ApiError> {
        let resource = event.get_mut("object").map(Value::take).unwrap_or_default();
        if event["type"] == "ERROR" {
            let message = text_of(&resource["message"]);
            return Err(match resource["code"].as_u64() {
                Some(410) => ApiError::Refused(StatusCode::GONE, message),
                _ => ApiError::Failed(message),
            });
        }
        let Some((id, record)) = ResourceRecord::of(self.kind, resource) else {
            return Err(ApiError::of("an event has no resource"));
        };
        self.version.clone_from(&record.version);
        match event["type"].as_str() {
            Some("ADDED" | "MODIFIED") => self.send(ClusterEvent::Changed(id, record)).await,
            Some("DELETED") => self.send(ClusterEvent::Deleted(id)).await,
            _ => {}
        }
        Ok(())
    }

    async fn send(&self, event: ClusterEvent) {
        // If the receiver is gone, the process ends.
        let _ = self.events.send(event).await;
    }
}

fn text_of(value: &Value) -> String {
    value.as_str().unwrap_or("").to_owned()
}

/// Returns a text as the value of a parameter.
fn encoded(text: &str) -> String {
    let bytes = text.bytes().map(|byte| {
        if byte.is_ascii_alphanumeric() {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    });
    bytes.collect()
}
