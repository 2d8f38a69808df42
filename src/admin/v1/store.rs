//! `/v1/store/restore`: replaces the content of the shared store by the configuration that this
//! node serves.

use std::sync::{Arc, Weak};

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;
use weir_control::cluster::random_bytes;
use weir_document::Document;
use weir_store::StoreError;

use super::objects::tagged;
use super::trial::NoTrial;
use crate::ApiContext;
use crate::problem::problem;

pub(super) async fn restore(State(sources): State<Arc<ApiContext>>, _: NoTrial) -> Response {
    let store = sources.node.store.shared.as_ref().and_then(Weak::upgrade);
    let (Some(store), Some(following)) = (store, &sources.node.store.following) else {
        let detail = "this node has no store in etcd";
        return problem(StatusCode::CONFLICT, detail);
    };
    let unserved = following.unserved.load().as_ref().map(|it| it.revision);
    let served = sources.node.handle.snapshot();
    let judged = served.revision.max(unserved.unwrap_or_default());
    // All secrets are encrypted anew, with the first key of the cluster.
    let nothing = Document::default();
    let document = &served.document;
    let records = document.sealed_records_since(&nothing, &sources.node.store.vault, random_bytes);
    match store.restore(judged, records).await {
        Ok(revision) => tagged(StatusCode::OK, revision.epoch(), &json!({"path": "store"})),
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
