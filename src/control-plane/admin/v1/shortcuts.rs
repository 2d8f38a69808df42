//! Shortcuts for frequent changes: the weight or state of a backend, the policy of a group.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use weir_base::drain::DrainEnd;
use weir_control::changes::request::{ChangeError, Snapshot};
use weir_control::changes::servers::WEIGHT_DEFAULT;
use weir_document::{
    ChangeAuthor, NodeStateChange, ObjectError, ObjectPath, Operation, Section,
    closing_drain_value, drain_value,
};
use weir_health::status::{HealthSource, OperatorState};
use weir_runtime::clock::unix_time;

use super::extract::{ChangeParams, JsonObject, ObjectPathParam, OptionalJsonObject};
use super::objects::{patch, tagged};
use super::trial::{NoTrial, node_name};
use crate::ApiContext;
use crate::access::ApiUser;
use crate::problem::{invalid, problem, rejected};

/// Longest time for sticky clients to leave, as in the configuration file, and for connections to
/// be closed.
pub(super) const DRAIN_MAX: Duration = Duration::from_secs(24 * 3600);

pub(super) async fn weight(
    State(sources): State<Arc<ApiContext>>,
    ObjectPathParam(path): ObjectPathParam,
    params: ChangeParams,
    JsonObject(mut value): JsonObject,
) -> Response {
    if value.get("weight") == Some(&WEIGHT_DEFAULT.into()) && value.len() == 1 {
        // Like a file that does not mention it, so that the next reload finds no difference.
        value.insert("weight".to_owned(), Value::Null);
        return patch(&sources, &params, path, value).await;
    }
    one_key(&sources, &params, path, "weight", value).await
}

pub(super) async fn policy(
    State(sources): State<Arc<ApiContext>>,
    ObjectPathParam(path): ObjectPathParam,
    params: ChangeParams,
    JsonObject(value): JsonObject,
) -> Response {
    one_key(&sources, &params, path, "policy", value).await
}

pub(super) async fn drain(
    State(sources): State<Arc<ApiContext>>,
    ObjectPathParam(path): ObjectPathParam,
    params: ChangeParams,
    OptionalJsonObject(body): OptionalJsonObject,
) -> Response {
    match parse_drain(&body) {
        Ok(value) => patch(&sources, &params, path, value).await,
        Err((field, problem)) => {
            let fix = "write timeout as \"10m\" (at most 24h) or \"none\", or else close_within as \
                      \"10m\", and no other key";
            let error = ObjectError::new(&path, field, problem, fix);
            invalid(StatusCode::UNPROCESSABLE_ENTITY, &[error])
        }
    }
}

/// Returns the value that drains a backend. The body may set the time after which sticky clients
/// must leave, or the time within which long connections are closed. The error has the name of a
/// key and what is wrong with it.
fn parse_drain(body: &Section) -> Result<Section, (String, String)> {
    let closes = body.contains_key("close_within");
    let allowed = if closes { "close_within" } else { "timeout" };
    if let Some(other) = body.keys().find(|key| *key != allowed) {
        return Err((other.clone(), "is not allowed here".to_owned()));
    }
    let Some(written) = body.get(allowed) else {
        return Ok(drain_value(None));
    };
    if written == "none" && !closes {
        return Ok(drain_value(Some(DrainEnd::Never)));
    }
    let problem = match written.as_str().map(weir_config::duration) {
        Some(Ok(time)) if time <= DRAIN_MAX => {
            return Ok(if closes {
                closing_drain_value(unix_time(), time)
            } else {
                drain_value(Some(DrainEnd::At(unix_time() + time)))
            });
        }
        Some(Err(problem)) => problem,
        Some(Ok(_)) | None => format!("{written} is not a duration"),
    };
    Err((allowed.to_owned(), problem))
}

pub(super) async fn maint(
    State(sources): State<Arc<ApiContext>>,
    ObjectPathParam(path): ObjectPathParam,
    params: ChangeParams,
) -> Response {
    state(&sources, &params, path, "maint".into()).await
}

/// Removes the key `state`, because a backend without it is ready. Also ends an ejection.
pub(super) async fn ready(
    State(sources): State<Arc<ApiContext>>,
    ObjectPathParam(path): ObjectPathParam,
    params: ChangeParams,
) -> Response {
    let response = state(&sources, &params, path.clone(), Value::Null).await;
    // With 504 the change is made, although not all workers or nodes serve it yet.
    if response.status().is_success() || response.status() == StatusCode::GATEWAY_TIMEOUT {
        readmit(&sources, &path);
    }
    response
}

/// Ends the ejection of a backend on this node.
fn readmit(sources: &ApiContext, path: &ObjectPath) {
    if let ObjectPath::Backend { group, id } = path {
        let health = sources.node.handle.health();
        health.readmit(group, id, HealthSource::Operator);
    }
}

async fn state(
    sources: &Arc<ApiContext>,
    params: &ChangeParams,
    path: ObjectPath,
    value: Value,
) -> Response {
    let value = Section::from_iter([("state".to_owned(), value)]);
    patch(sources, params, path, value).await
}

#[derive(JsonSchema, Serialize)]
#[schemars(rename = "NodeState")]
pub(super) struct NodeStateBody {
    path: String,
    state: &'static str,
}

/// Sets the state of a backend on this node only; only its record is written to the store.
pub(super) async fn node_state(
    State(sources): State<Arc<ApiContext>>,
    Extension(user): Extension<ApiUser>,
    _: NoTrial,
    ObjectPathParam(path): ObjectPathParam,
    JsonObject(value): JsonObject,
) -> Response {
    let named = value.get("state").and_then(Value::as_str);
    let state = named.and_then(|name| name.parse::<OperatorState>().ok());
    let (Some(state), 1) = (state, value.len()) else {
        let problem = "is missing, unknown, or not the only key";
        let fix = "write \"drain\", \"maint\" or \"ready\", and no other key";
        let error = ObjectError::new(&path, "state", problem, fix);
        return invalid(StatusCode::UNPROCESSABLE_ENTITY, &[error]);
    };
    if sources.node.handle.health().is_handed_over() {
        return rejected(&ChangeError::HandingOver, &[]);
    }
    let ObjectPath::Backend { group, id } = &path else {
        return rejected(&ChangeError::Absent(path), &[]);
    };
    let handle = &sources.node.handle;
    let Some(before) = handle.health().find_node_state(group, id) else {
        return rejected(&ChangeError::Absent(path), &[]);
    };
    if handle.shares_writer(group) && state != OperatorState::Ready {
        return two_writers(group, &handle.snapshot());
    }
    // Every node has retired a discovered writer by itself, and all must take it back together.
    let is_for_all = handle.shares_writer(group) && handle.snapshot().has_shared_store();
    let author = ChangeAuthor::user(&*user.name);
    let change = NodeStateChange {
        node: (!is_for_all).then(|| node_name(&sources)),
        group: group.to_string(),
        backend: id.to_string(),
        before: before.name().to_owned(),
        after: state.name().to_owned(),
    };
    let configured = if is_for_all {
        if let Err(rejection) = handle
            .change(vec![Operation::NodeState(change)], author.into())
            .await
        {
            return rejected(&rejection, &[]);
        }
        handle.health().set_node_state(group, id, state)
    } else {
        let configured = handle.health().set_node_state(group, id, state);
        tracing::info!(
            "set by {} for this node: {path} ({})",
            user.name,
            state.name()
        );
        handle.record_node_state(change, author).await;
        configured
    };
    match configured {
        None => rejected(&ChangeError::Absent(path), &[]),
        Some(other) if state == OperatorState::Ready && other != OperatorState::Ready => {
            let detail = format!(
                "what was set for this node only is removed, but the configuration still has \
                 {path} in {}",
                other.name()
            );
            problem(StatusCode::CONFLICT, &detail)
        }
        Some(_) => {
            if state == OperatorState::Ready {
                readmit(&sources, &path);
            }
            let body = NodeStateBody {
                path: path.to_string(),
                state: state.name(),
            };
            tagged(StatusCode::OK, sources.node.handle.snapshot().epoch, &body)
        }
    }
}

/// Returns the rejection of operations that would take a shared writer out of service on this node
/// only, because the nodes have no common store.
pub(super) fn reject_two_writers(sources: &ApiContext, ops: &[Operation]) -> Option<Response> {
    let handle = &sources.node.handle;
    let snapshot = handle.snapshot();
    if snapshot.has_shared_store() {
        return None;
    }
    ops.iter().find_map(|op| {
        let (Operation::Patch { path, value } | Operation::Put { path, value, .. }) = op else {
            return None;
        };
        let ObjectPath::Backend { group, .. } = path else {
            return None;
        };
        let state = value.get("state")?;
        let takes_out = (state == "maint" || state == "drain")
            && snapshot.document.value(path)?.get("state") != Some(state);
        (takes_out && handle.shares_writer(group)).then(|| two_writers(group, &snapshot))
    })
}

/// Rejects a state that would reach only one of the nodes that share a writer.
fn two_writers(group: &str, snapshot: &Snapshot) -> Response {
    let command = if snapshot.has_shared_store() {
        "`weir ctl backend maint` without --this-node"
    } else {
        "`weir ctl rpc health_check_failed`"
    };
    let detail = format!(
        "this would apply to one node only, and give the failover group {group} two writers; \
         make the server fail its check, or if the configuration lists it, use {command}"
    );
    problem(StatusCode::CONFLICT, &detail)
}

/// Sets one key from a body that must have this key and no other.
async fn one_key(
    sources: &Arc<ApiContext>,
    params: &ChangeParams,
    path: ObjectPath,
    key: &str,
    value: Section,
) -> Response {
    let set = value.get(key).is_some_and(|value| !value.is_null());
    if !set || value.len() > 1 {
        let other = value.keys().find(|found| *found != key);
        let field = other.map_or(key, |other| other);
        let problem = if set {
            "is not allowed here"
        } else {
            "is missing"
        };
        let error = ObjectError::new(
            &path,
            field,
            problem,
            format!("write {key} and no other key"),
        );
        return invalid(StatusCode::UNPROCESSABLE_ENTITY, &[error]);
    }
    patch(sources, params, path, value).await
}
