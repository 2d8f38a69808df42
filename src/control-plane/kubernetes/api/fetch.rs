//! Reads Secrets and ConfigMaps by name.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::Method;
use serde_json::Value;
use tokio::task::JoinSet;

use super::quota::MemoryQuota;
use super::{ApiConnection, ApiError, ApiServer, encoded};
use crate::kinds::ResourceId;
use crate::known::ResourceRecord;

/// Maximum number of requests in flight.
const FETCHES_MAX: usize = 8;

pub(super) struct Fetcher<'q> {
    idle: Vec<ApiConnection>,
    quota: &'q MemoryQuota,
}

impl<'q> Fetcher<'q> {
    pub(super) fn new(server: &Arc<ApiServer>, quota: &'q MemoryQuota) -> Fetcher<'q> {
        let idle = (0..FETCHES_MAX).map(|_| ApiConnection::new(server));
        Fetcher {
            idle: idle.collect(),
            quota,
        }
    }

    /// Returns those of the resources that exist.
    pub(super) async fn fetch(
        mut self,
        ids: &[ResourceId],
    ) -> Result<BTreeMap<ResourceId, ResourceRecord>, ApiError> {
        let mut found = BTreeMap::new();
        let mut waiting = ids.iter();
        let mut running = JoinSet::new();
        loop {
            while !self.idle.is_empty()
                && let Some(id) = waiting.next()
            {
                if self.quota.is_exceeded(&id.namespace) {
                    let mut record = ResourceRecord::default();
                    self.quota.turn_away(id, &mut record);
                    found.insert(id.clone(), record);
                } else if let Some(mut connection) = self.idle.pop() {
                    let id = id.clone();
                    running
                        .spawn(async move { (fetch_one(&mut connection, id).await, connection) });
                }
            }
            let Some(joined) = running.join_next().await else {
                return Ok(found);
            };
            let (result, connection) = joined.map_err(ApiError::from_display)?;
            self.idle.push(connection);
            if let Some((id, mut record)) = result? {
                self.quota.admit(&id, &mut record);
                found.insert(id, record);
            }
        }
    }
}

/// Lists a resource by its name, which needs no further right.
async fn fetch_one(
    connection: &mut ApiConnection,
    id: ResourceId,
) -> Result<Option<(ResourceId, ResourceRecord)>, ApiError> {
    let selector = encoded(&format!("metadata.name={}", id.name));
    let path = format!(
        "{}?fieldSelector={selector}",
        id.kind.path_in(&id.namespace)
    );
    // A 404 must not be taken for that of the kind.
    let listed = connection.call(Method::GET, &path, None).await;
    let Some(Value::Array(items)) = listed
        .map_err(ApiError::from_display)?
        .get_mut("items")
        .map(Value::take)
    else {
        return Err(ApiError::from_display("the response is not a list"));
    };
    let mut records = items
        .into_iter()
        .filter_map(|item| ResourceRecord::from_resource(id.kind, item));
    Ok(records.find(|(other, _)| *other == id))
}
