//! Reads Secrets and ConfigMaps by name.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::Method;
use serde_json::Value;
use tokio::task::JoinSet;

use super::quota::MemoryQuota;
use super::{ApiError, ApiServer, encoded};
use crate::kinds::ResourceId;
use crate::known::ResourceRecord;

/// Maximum number of requests in flight.
const FETCHES_MAX: usize = 8;

/// Returns those of the resources that exist.
pub(super) async fn fetch(
    server: &Arc<ApiServer>,
    quota: &MemoryQuota,
    ids: &[ResourceId],
) -> Result<BTreeMap<ResourceId, ResourceRecord>, ApiError> {
    let mut found = BTreeMap::new();
    let mut waiting = ids.iter();
    let mut running = JoinSet::new();
    loop {
        while running.len() < FETCHES_MAX
            && let Some(id) = waiting.next()
        {
            if quota.is_exceeded(&id.namespace) {
                let mut record = ResourceRecord::default();
                quota.turn_away(id, &mut record);
                found.insert(id.clone(), record);
            } else {
                running.spawn(fetch_one(Arc::clone(server), id.clone()));
            }
        }
        let Some(joined) = running.join_next().await else {
            return Ok(found);
        };
        let result = joined.map_err(ApiError::from_display)?;
        if let Some((id, mut record)) = result? {
            quota.admit(&id, &mut record);
            found.insert(id, record);
        }
    }
}

/// Lists a resource by its name, which needs no further right.
async fn fetch_one(
    server: Arc<ApiServer>,
    id: ResourceId,
) -> Result<Option<(ResourceId, ResourceRecord)>, ApiError> {
    let selector = encoded(&format!("metadata.name={}", id.name));
    let path = format!(
        "{}?fieldSelector={selector}",
        id.kind.path_in(&id.namespace)
    );
    // A 404 must not be taken for that of the kind.
    let listed = server.call(Method::GET, &path, None).await;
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
