//! Waits until a drained backend is idle.
//!
//! First all nodes must serve the drain. Only what they report after that counts, because a backend
//! that was idle a moment earlier may have got another request.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use weir_config::{BackendState, original_name};
use weir_control::changes::request::ChangeError;
use weir_document::{Family, ObjectPath};
use weir_state::IdleBackend;

use super::extract::{ObjectPathParam, QueryParams, WAIT_DEFAULT, checked_timeout};
use super::{pages, waiting};
use crate::ApiContext;
use crate::connection_limit::WAIT_SECONDS_MAX;
use crate::problem::{bad_request, problem, rejected};

const LOOK_EVERY: Duration = Duration::from_millis(100);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct IdleParams {
    /// Maximum time to wait, in seconds; default 30.
    #[schemars(range(min = 1, max = WAIT_SECONDS_MAX))]
    timeout: Option<u64>,
}

pub(super) async fn wait(
    State(sources): State<Arc<ApiContext>>,
    ObjectPathParam(path): ObjectPathParam,
    QueryParams(params): QueryParams<IdleParams>,
) -> Result<Response, Response> {
    let timeout = checked_timeout(params.timeout).map_err(|detail| bad_request(&detail))?;
    let within = timeout.unwrap_or(WAIT_DEFAULT);
    let deadline = Instant::now() + within;
    let node = &sources.node;
    let is_shared = node.store.following.is_some();
    waiting::adopted(&sources, &node.handle.snapshot(), is_shared, within).await?;
    let since = node.monitor.now();
    loop {
        check_withdrawn(&sources, &path).map_err(|rejection| rejected(&rejection, &[]))?;
        let cluster = node
            .cluster
            .as_ref()
            .map(|cluster| Arc::clone(&cluster.roll.borrow()));
        let others: Vec<_> = cluster
            .iter()
            .flat_map(|view| view.awaited_names())
            .collect();
        let members = members(&sources, &path);
        let counts = node.monitor.in_flight_by_node(
            |group, id| {
                members
                    .iter()
                    .any(|member| *member.0 == *original_name(group) && *member.1 == *id)
            },
            &others,
            since,
        );
        let busy: Vec<String> = counts
            .iter()
            .filter_map(|(name, count)| match count {
                Some(0) => None,
                Some(count) => Some(format!("{count} in flight on {name}")),
                None => Some(format!("no report from {name} or its old process")),
            })
            .collect();
        if busy.is_empty() {
            let given_up = cluster.iter().flat_map(|view| view.given_up());
            return Ok(pages::json(&IdleBackend {
                path: path.to_string(),
                not_waited_for: given_up.map(|peer| peer.member.name.to_string()).collect(),
            }));
        }
        if Instant::now() >= deadline {
            let detail = format!("{path} is not idle: {}", busy.join(", "));
            return Err(problem(StatusCode::GATEWAY_TIMEOUT, &detail));
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Checks that the backend gets no new clients, and that this process can see all its requests.
fn check_withdrawn(sources: &ApiContext, path: &ObjectPath) -> Result<(), ChangeError> {
    let node = &sources.node;
    let snapshot = node.handle.snapshot();
    let backend = snapshot
        .document
        .value(path)
        .ok_or_else(|| ChangeError::Absent(path.clone()))?;
    let why = if backend.get("state").is_none_or(|state| state == "ready") {
        format!("{path} is ready, so it may get a request at any time; drain it first")
    } else if node.store.following.is_some() && node.cluster.is_none() {
        "this node has no [cluster], so it cannot see the requests of other nodes".to_owned()
    } else if node.handle.health().is_handed_over() {
        return Err(ChangeError::HandingOver);
    } else {
        return Ok(());
    };
    Err(ChangeError::Conflict(why))
}

/// Returns the group and id of a backend, and those of its targets if it has SRV records.
fn members(sources: &ApiContext, path: &ObjectPath) -> Vec<(Arc<str>, Arc<str>)> {
    let ObjectPath::Backend { group, id } = path else {
        return Vec::new();
    };
    let mut ids = vec![Arc::clone(id)];
    let document = &sources.node.handle.snapshot().document;
    if document
        .value(path)
        .is_some_and(|backend| backend.contains_key("srv"))
        && let Some(compiled) = sources.table().group_named(group)
    {
        let configured = Family::Backends(Arc::clone(group));
        let targets = compiled.backends().iter().filter(|backend| {
            backend.withdrawal.state != BackendState::Ready
                && !document.contains(&configured.member(&backend.id))
        });
        ids.extend(targets.map(|target| Arc::clone(&target.id)));
    }
    ids.into_iter().map(|id| (Arc::clone(group), id)).collect()
}
