//! `/v1/store/restore`: replaces the content of the shared store by the configuration that this
//! node serves.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Serialize;
use weir_store::StoreError;

use super::objects::tagged;
use super::trial::NoTrial;
use crate::ApiContext;
use crate::problem::problem;

#[derive(JsonSchema, Serialize)]
pub(super) struct RestoredStore {
    path: &'static str,
}

pub(super) async fn restore(State(sources): State<Arc<ApiContext>>, _: NoTrial) -> Response {
    let served = sources.node.handle.snapshot();
    let Some(restoring) = sources.node.store.restore(&served) else {
        return problem(StatusCode::CONFLICT, "this node has no store in etcd");
    };
    match restoring.await {
        Ok(revision) => tagged(
            StatusCode::OK,
            revision.epoch(),
            &RestoredStore { path: "store" },
        ),
        Err(StoreError::Conflict { now }) => {
            let detail = format!(
                "revision {now} is newer than what this node serves, and would be lost: run this \
                 at the node with the newest epoch (weir ctl node list)"
            );
            problem(StatusCode::CONFLICT, &detail)
        }
        Err(error @ StoreError::KnownElsewhere { .. }) => {
            problem(StatusCode::CONFLICT, &error.to_string())
        }
        Err(error) => problem(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}
