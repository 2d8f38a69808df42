//! Lists the resources of one scope, and watches them.
//!
//! A watch is continued only after it has run its full time, or if this node has ended it. After
//! anything else the scope is listed again: an API server that has lost its data accepts a watch
//! from a version that it has not reached, and then sends nothing.
//!
//! Secrets and ConfigMaps are not listed, and only their metadata is watched. Those that are needed
//! are fetched by name. The watch pauses meanwhile, so a fetch cannot overtake a later change.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::StreamExt as _;
use weir_runtime::clock::unix_micros;

use super::fetch::fetch;
use super::host_record::ReplicaRecord;
use super::quota::MemoryQuota;
use super::{
    ApiError, ApiServer, METADATA, METADATA_LIST, RESPONSE_BYTES_MAX, WHOLE, encoded, json,
    read_body, string_or_empty,
};
use crate::kinds::{ResourceId, WatchScope};
use crate::known::{ListOrigin, ResourceRecord};

/// Number of resources in a page of a list, unless the page is then too long.
const PAGE_SIZE_MAX: usize = 250;

/// Maximum size of a page with one resource, from a server that ignores the limit.
const WHOLE_LIST_BYTES_MAX: usize = 512 << 20;

/// Maximum memory for a parsed page with several resources.
const PARSED_PAGE_BYTES_MAX: usize = 128 << 20;

/// Time after which the API server is asked to end a watch.
const WATCH_FOR: Duration = Duration::from_secs(240);

/// The pauses after failures. Each is twice as long as the one before, plus up to a half.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(8);

pub(crate) enum ClusterEvent {
    /// All resources of a scope. Without an origin, the API server does not have the kind.
    Listed(
        WatchScope,
        Option<ListOrigin>,
        BTreeMap<ResourceId, ResourceRecord>,
    ),
    Changed(ResourceId, ResourceRecord),
    Deleted(ResourceId),
    /// These Secrets or ConfigMaps were sent, if they exist.
    Fetched(Vec<ResourceId>),
    /// A scope cannot be watched at the moment.
    Interrupted(WatchScope, ApiError),
    /// Whether this node holds the lease.
    Leading(bool),
    /// The record of the holder of the lease.
    HostRecord(ReplicaRecord),
}

/// The Secrets and ConfigMaps that are needed. One that is needed again after a pause has a new
/// number, because it was forgotten meanwhile.
pub(crate) type NeededResources = BTreeMap<ResourceId, u64>;

/// The state shared by all watches.
#[derive(Clone)]
pub(crate) struct WatchContext {
    pub(crate) server: Arc<ApiServer>,
    pub(crate) events: mpsc::Sender<ClusterEvent>,
    /// `None` until all other kinds are known.
    pub(crate) needed: watch::Receiver<Option<NeededResources>>,
    pub(crate) quota: MemoryQuota,
}

struct ScopeWatch {
    scope: WatchScope,
    context: WatchContext,
    /// The `resourceVersion` up to which all changes are known.
    version: String,
    /// The Secrets or ConfigMaps that have not changed since they were fetched.
    fetched: NeededResources,
}

/// Sends the resources of a scope and their changes, as long as the events are received.
pub(crate) async fn follow(scope: WatchScope, context: WatchContext) {
    let mut pause = PAUSE_MIN;
    while !context.events.is_closed() {
        let mut watch = ScopeWatch {
            scope: scope.clone(),
            context: context.clone(),
            version: String::new(),
            fetched: NeededResources::new(),
        };
        let begun = Instant::now();
        let Err(error) = watch.run().await;
        if begun.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        if error.is(StatusCode::NOT_FOUND) {
            let event = ClusterEvent::Listed(scope.clone(), None, BTreeMap::new());
            watch.send(event).await;
        } else if !error.is(StatusCode::GONE) {
            let event = ClusterEvent::Interrupted(scope.clone(), error);
            watch.send(event).await;
        }
        drop(watch);
        // The replicas must not all come back at the same moment.
        sleep(pause + pause / 2000 * (unix_micros() % 1000) as u32).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

impl ScopeWatch {
    async fn run(&mut self) -> Result<Infallible, ApiError> {
        loop {
            self.list().await?;
            let listed_at = Instant::now();
            while listed_at.elapsed() < WATCH_FOR || !self.context.quota.has_room_again(&self.scope)
            {
                self.watch().await?;
                self.send_due().await?;
            }
        }
    }

    async fn list(&mut self) -> Result<(), ApiError> {
        let is_on_demand = self.scope.kind.is_read_on_demand();
        if is_on_demand {
            let known = self.context.needed.wait_for(Option::is_some).await;
            known.map(drop).map_err(ApiError::from_display)?;
        }
        let cluster = self.cluster().await?;
        self.context.quota.forget_all(&self.scope);
        let (listed, asked) = if is_on_demand {
            self.fetched.clear();
            self.page(1, "", METADATA_LIST).await?;
            self.fetch_due().await?
        } else {
            (self.all_pages().await?, Vec::new())
        };
        if self.cluster().await? != cluster {
            return Err(ApiError::from_display("the cluster was replaced meanwhile"));
        }
        let version = self.version.parse().unwrap_or(0);
        let origin = Some(ListOrigin { cluster, version });
        self.send(ClusterEvent::Listed(self.scope.clone(), origin, listed))
            .await;
        self.send(ClusterEvent::Fetched(asked)).await;
        Ok(())
    }

    async fn all_pages(&mut self) -> Result<BTreeMap<ResourceId, ResourceRecord>, ApiError> {
        let mut listed = BTreeMap::new();
        let mut size = PAGE_SIZE_MAX;
        let mut next = String::new();
        loop {
            let (items, after) = match self.page(size, &next, WHOLE).await {
                Err(ApiError::TooLong) if size > 1 => {
                    size = (size / 8).max(1);
                    continue;
                }
                page => page?,
            };
            for item in items {
                if let Some((id, mut record)) = ResourceRecord::from_resource(self.scope.kind, item)
                {
                    self.context.quota.admit(&id, &mut record);
                    listed.insert(id, record);
                }
            }
            if after.is_empty() {
                return Ok(listed);
            }
            next = after;
            size = (size * 2).min(PAGE_SIZE_MAX);
        }
    }

    /// Returns the items of a page and the token for the next, and notes the version of the list.
    async fn page(
        &mut self,
        size: usize,
        token: &str,
        accept: &str,
    ) -> Result<(Vec<Value>, String), ApiError> {
        let collection = self.scope.kind.path_in(&self.scope.namespace);
        let path = format!("{collection}?limit={size}&continue={}", encoded(token));
        let bytes_max = match size {
            1 => WHOLE_LIST_BYTES_MAX,
            _ => RESPONSE_BYTES_MAX,
        };
        let server = &self.context.server;
        let body = server.open(Method::GET, &path, None, accept).await?;
        let bytes = read_body(body, bytes_max).await?;
        if size > 1 && json::parsed_bytes(&bytes) > PARSED_PAGE_BYTES_MAX {
            return Err(ApiError::TooLong);
        }
        let mut page = json::parse(&bytes).map_err(ApiError::from_display)?;
        let items = match page.get_mut("items").map(Value::take) {
            Some(Value::Array(items)) => items,
            Some(Value::Null) if accept == METADATA_LIST => Vec::new(),
            // A null must not be taken for an empty list: the response is no list at all.
            _ => return Err(ApiError::from_display("the response is not a list")),
        };
        self.version = string_or_empty(&page["metadata"]["resourceVersion"]);
        Ok((items, string_or_empty(&page["metadata"]["continue"])))
    }

    /// Fetches the resources that are needed and may have changed. Returns those that exist, and
    /// the names of all.
    async fn fetch_due(
        &mut self,
    ) -> Result<(BTreeMap<ResourceId, ResourceRecord>, Vec<ResourceId>), ApiError> {
        let needed: NeededResources = {
            let all = self.context.needed.borrow_and_update();
            let own = all.iter().flat_map(|all| self.scope.within(all));
            own.map(|(id, number)| (id.clone(), *number)).collect()
        };
        let quota = &self.context.quota;
        for id in self.fetched.keys().filter(|id| !needed.contains_key(id)) {
            quota.forget(id);
        }
        let due: Vec<ResourceId> = needed
            .iter()
            .filter(|(id, number)| self.fetched.get(id) != Some(number))
            .map(|(id, _)| id.clone())
            .collect();
        let found = fetch(&self.context.server, quota, &due).await?;
        self.fetched = needed;
        Ok((found, due))
    }

    async fn send_due(&mut self) -> Result<(), ApiError> {
        if !self.scope.kind.is_read_on_demand() {
            return Ok(());
        }
        let (found, asked) = self.fetch_due().await?;
        for (id, record) in found {
            self.send(ClusterEvent::Changed(id, record)).await;
        }
        self.send(ClusterEvent::Fetched(asked)).await;
        Ok(())
    }

    /// Returns the identity of the cluster.
    async fn cluster(&mut self) -> Result<String, ApiError> {
        let path = "/api/v1/namespaces/kube-system";
        let namespace = self.context.server.call(Method::GET, path, None).await;
        // Its 404 must not be taken for that of the kind.
        Ok(string_or_empty(
            &namespace.map_err(ApiError::from_display)?["metadata"]["uid"],
        ))
    }

    /// Returns when the watch has run its full time, or something must be fetched.
    async fn watch(&mut self) -> Result<(), ApiError> {
        let path = format!(
            "{}?watch=1&allowWatchBookmarks=true&timeoutSeconds={}&resourceVersion={}",
            self.scope.kind.path_in(&self.scope.namespace),
            WATCH_FOR.as_secs(),
            encoded(&self.version),
        );
        let is_on_demand = self.scope.kind.is_read_on_demand();
        let accept = if is_on_demand { METADATA } else { WHOLE };
        let begun = Instant::now();
        let server = &self.context.server;
        let body = server.open(Method::GET, &path, None, accept).await?;
        let mut chunks = body.into_data_stream();
        let mut pending = Vec::new();
        let mut is_current = true;
        while is_current {
            let chunk = tokio::select! {
                chunk = timeout_at(begun + WATCH_FOR + PAUSE_MAX, chunks.next()) => chunk,
                Ok(()) = self.context.needed.changed(), if is_on_demand => {
                    is_current = self.has_all_needed();
                    continue;
                }
            };
            let Some(chunk) = chunk.map_err(ApiError::from_display)? else {
                if begun.elapsed() < WATCH_FOR - Duration::from_secs(1) {
                    return Err(ApiError::from_display("the API server has ended the watch"));
                }
                return Ok(());
            };
            let count = self.fetched.len();
            for part in chunk
                .map_err(ApiError::from_display)?
                .split_inclusive(|byte| *byte == b'\n')
            {
                pending.extend_from_slice(part);
                if part.ends_with(b"\n") {
                    let line = std::mem::take(&mut pending);
                    self.handle(json::parse(&line).map_err(ApiError::from_display)?)
                        .await?;
                } else if pending.len() > RESPONSE_BYTES_MAX {
                    return Err(ApiError::from_display("an event is too long"));
                }
            }
            is_current = self.fetched.len() == count;
        }
        Ok(())
    }

    fn has_all_needed(&self) -> bool {
        let all = self.context.needed.borrow();
        let own = all.iter().flat_map(|all| self.scope.within(all));
        own.eq(&self.fetched)
    }

    async fn handle(&mut self, mut event: Value) -> Result<(), ApiError> {
        let resource = event.get_mut("object").map(Value::take).unwrap_or_default();
        if event["type"] == "ERROR" {
            let message = string_or_empty(&resource["message"]);
            return Err(match resource["code"].as_u64() {
                Some(410) => ApiError::Rejected(StatusCode::GONE, message),
                _ => ApiError::Failed(message),
            });
        }
        let Some((id, mut record)) = ResourceRecord::from_resource(self.scope.kind, resource)
        else {
            return Err(ApiError::from_display("an event has no resource"));
        };
        self.version.clone_from(&record.version);
        if self.scope.kind.is_read_on_demand() {
            if self.fetched.remove(&id).is_some() {
                self.context.quota.forget(&id);
                if event["type"] == "DELETED" {
                    self.send(ClusterEvent::Deleted(id)).await;
                }
            }
        } else if event["type"] == "DELETED" {
            self.context.quota.forget(&id);
            self.send(ClusterEvent::Deleted(id)).await;
        } else if event["type"] == "ADDED" || event["type"] == "MODIFIED" {
            self.context.quota.admit(&id, &mut record);
            self.send(ClusterEvent::Changed(id, record)).await;
        }
        Ok(())
    }

    async fn send(&self, event: ClusterEvent) {
        // If the receiver is gone, the process ends.
        let _ = self.context.events.send(event).await;
    }
}
