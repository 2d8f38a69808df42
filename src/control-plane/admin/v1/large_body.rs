//! Admits requests with large bodies, one at a time.
//!
//! A body that can contain a shard map may be as large as a configuration file, so that an export
//! can be restored. Parsed, it takes many times its size, so a request keeps its turn until it has
//! a response. Bodies without a declared length get the ordinary limit.

use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::{Mutex, OwnedMutexGuard};
use weir_base::limits::ADMIN_BODY_BYTES_MAX;

use crate::connection_limit::PeerWait;

/// Time limit for receiving a large body, so that a stalled client does not block the next one.
pub(super) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The permission to read a large body. The next request is admitted when all clones are dropped.
#[derive(Clone)]
pub(super) struct LargeBodyPermit {
    _turn: Arc<OwnedMutexGuard<()>>,
}

pub(crate) async fn admit(
    State(turns): State<Arc<Mutex<()>>>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_large = request.body().size_hint().lower() > ADMIN_BODY_BYTES_MAX as u64;
    let path = request.uri().path();
    let can_hold_map = matches!(
        path.rsplit_once('/'),
        Some(("/v1", "plan" | "transaction") | ("/v1/shards", _))
    ) || path.starts_with("/v1/shards/") && path.ends_with("/convert");
    if !is_large || !can_hold_map {
        return next.run(request).await;
    }
    // Requests in the queue must not keep other clients from connecting.
    if let Some(wait) = request.extensions().get::<PeerWait>() {
        wait.begin();
    }
    let permit = LargeBodyPermit {
        _turn: Arc::new(turns.lock_owned().await),
    };
    request.extensions_mut().insert(permit.clone());
    let response = next.run(request).await;
    drop(permit);
    response
}
