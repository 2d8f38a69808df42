//! Pages that are read as a whole: the status of the node, the configuration as a file, and the
//! description of the API.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock, OnceLock};

use axum::extract::{Extension, State};
use axum::http::{StatusCode, header};
use axum::response::Response;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weir_base::epoch::Epoch;
use weir_config::AdminRole;
use weir_control::interfaces::export::from_document;
use weir_control::monitor::MonitorQuery;
use weir_document::footprint::export_bytes;
use weir_document::hide_past_values;
use weir_state::Status;

use super::backends::BackendParams;
use super::extract::QueryParams;
use super::objects::tag;
use crate::access::ApiUser;
use crate::budget::Budget;
use crate::problem::problem;
use crate::site_selection::SiteFilter;
use crate::{ApiContext, respond, status};

/// The memory for a group in the status, and for a site while the busiest ones are selected.
const GROUP_BYTES: u64 = 1024;
const SITE_BYTES: u64 = 256;

/// The memory for making the description of the API.
const DESCRIPTION_BYTES: u64 = 12 << 20;

pub(super) async fn status(
    State(sources): State<Arc<ApiContext>>,
    Extension(user): Extension<ApiUser>,
    Extension(budget): Extension<Budget>,
    params: BackendParams,
) -> Response {
    let backends = params.is_listed.then_some(&params.filter);
    let mut bytes = backends.map_or(0, |filter| filter.response_bytes(&sources.table()));
    if params.has_groups {
        bytes += GROUP_BYTES * sources.table().whole_groups().count() as u64;
    }
    if let Some(SiteFilter::Containing(_)) = params.sites {
        let table = sources.table();
        let listeners = table.listeners.iter().flatten();
        let sites: usize = listeners.map(|listener| listener.sites.len()).sum();
        bytes += SITE_BYTES * sites as u64;
    }
    if let Err(over) = budget.reserve_configured(bytes).await {
        return over.into();
    }
    let sites = params.sites.as_ref();
    let mut status = status::status(&sources, params.has_groups, backends, sites).await;
    if user.role != AdminRole::Admin {
        disguise_hashes(&mut status);
    }
    json(&status)
}

pub(super) async fn monitor(
    State(sources): State<Arc<ApiContext>>,
    Extension(budget): Extension<Budget>,
    QueryParams(query): QueryParams<MonitorQuery>,
) -> Response {
    let monitor = &sources.node.monitor;
    if let Err(over) = budget.reserve_configured(monitor.page_bytes(&query)).await {
        return over.into();
    }
    json(&monitor.page(&query, sources.system()))
}

/// Hashes the hashes of configurations again, with a key of this process. They cover the secrets,
/// so they would confirm a guess at one. Equal hashes stay equal.
fn disguise_hashes(status: &mut Status) {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    let members = status.cluster.iter_mut();
    let reported = members.filter_map(|member| Some(&mut member.reported.as_mut()?.hash));
    for hash in reported.chain([&mut status.epoch.hash]) {
        *hash = format!("{:016x}", KEY.hash_one(&*hash));
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ChangeListParams {
    /// The number of changes; default all.
    limit: Option<u16>,
    /// With false, changes that weir has made by itself are left out.
    automatic: Option<bool>,
}

pub(super) async fn changes(
    State(sources): State<Arc<ApiContext>>,
    Extension(user): Extension<ApiUser>,
    Extension(budget): Extension<Budget>,
    QueryParams(params): QueryParams<ChangeListParams>,
) -> Response {
    let snapshot = sources.node.handle.snapshot();
    let bytes = snapshot.document.history().list_bytes();
    let rendering = budget.render(bytes, move || {
        let mut changes = snapshot.document.history().list(snapshot.revision.0);
        if params.automatic == Some(false) {
            changes.items.retain(|change| {
                !change.automatic || change.trial.is_some() || change.unrecorded > 0
            });
        }
        changes
            .items
            .truncate(params.limit.map_or(usize::MAX, usize::from));
        if user.role != AdminRole::Admin {
            hide_past_values(&snapshot.document, &mut changes.items);
        }
        json(&changes)
    });
    rendering.await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Wanted {
    /// Include secrets in plain text. Needs the role admin.
    #[serde(default)]
    secrets: bool,
}

/// Returns the configuration as a file, with secrets if requested.
pub(super) async fn export(
    State(sources): State<Arc<ApiContext>>,
    Extension(user): Extension<ApiUser>,
    Extension(budget): Extension<Budget>,
    QueryParams(wanted): QueryParams<Wanted>,
) -> Response {
    if wanted.secrets
        && let Some(rejection) = user.rejection(AdminRole::Admin)
    {
        return rejection;
    }
    if wanted.secrets && user.is_session {
        return problem(
            StatusCode::FORBIDDEN,
            "a session cannot export secrets; use the token",
        );
    }
    // A long shard map takes seconds.
    budget.take_turn().await;
    let snapshot = sources.node.handle.snapshot();
    let rendering = budget.run(move |budget| {
        budget.charge(0, export_bytes(&snapshot.document))?;
        Ok(from_document(
            &snapshot.process,
            &user.readable(&snapshot.document),
            wanted.secrets,
        ))
    });
    match rendering.await.flatten() {
        Ok(text) => respond(StatusCode::OK, "application/toml", text),
        Err(over) => over.into(),
    }
}

pub(super) async fn openapi(Extension(budget): Extension<Budget>) -> Response {
    static TEXT: OnceLock<String> = OnceLock::new();
    if TEXT.get().is_none()
        && let Err(over) = budget.reserve_configured(DESCRIPTION_BYTES).await
    {
        return over.into();
    }
    let text = TEXT.get_or_init(|| super::description().to_string());
    respond(StatusCode::OK, "application/json", text.as_str())
}

/// Returns a response with a body that was made from the configuration of an epoch.
pub(super) fn json_with_etag(epoch: Epoch, body: &impl Serialize) -> Response {
    let mut response = json(body);
    response.headers_mut().insert(header::ETAG, tag(epoch));
    response
}

/// Returns a response with a body that is no object of the configuration.
pub(super) fn json(body: &impl Serialize) -> Response {
    let text = serde_json::to_string(body).unwrap_or_default();
    respond(StatusCode::OK, "application/json", text + "\n")
}
