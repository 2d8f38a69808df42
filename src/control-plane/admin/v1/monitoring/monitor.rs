//! `/v1/monitor`: statistics of all nodes and backends for the last hour, available at every node.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use weir_control::monitor::MonitorQuery;

use crate::ApiContext;
use crate::problem::problem;
use crate::v1::pages;

/// The parameters of the query.
pub(crate) struct Wanted(MonitorQuery);

impl FromRequestParts<Arc<ApiContext>> for Wanted {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        _: &Arc<ApiContext>,
    ) -> Result<Wanted, Response> {
        let Query(asked) = Query::<MonitorQuery>::try_from_uri(&parts.uri)
            .map_err(|rejection| problem(StatusCode::BAD_REQUEST, &rejection.body_text()))?;
        Ok(Wanted(asked))
    }
}

pub(crate) async fn show(
    State(sources): State<Arc<ApiContext>>,
    Wanted(asked): Wanted,
) -> Response {
    let page = sources.node.monitor.page(&asked, sources.system());
    pages::json(&page)
}
