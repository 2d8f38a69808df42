//! `/v1/log_level`: the level of this node's own log.

use axum::http::StatusCode;
use axum::response::Response;
use weir_config::LogLevel;
use weir_control::process::log_level;
use weir_state::CurrentLogLevel;

use super::extract::JsonObject;
use super::pages::json;
use super::rpc::read;
use super::trial::NoTrial;
use crate::problem::problem;

pub(super) async fn show() -> Response {
    match log_level::current() {
        Some(level) => json(&CurrentLogLevel { level }),
        None => problem(
            StatusCode::CONFLICT,
            "the application that embeds weir has its own log",
        ),
    }
}

pub(super) async fn set(_: NoTrial, JsonObject(body): JsonObject) -> Result<Response, Response> {
    let wanted: CurrentLogLevel = read(body).map_err(|response| *response)?;
    let Some(level) = LogLevel::ALL
        .iter()
        .find(|level| level.name() == wanted.level)
    else {
        let detail = "level: write error, warn, info, debug or trace";
        return Err(problem(StatusCode::UNPROCESSABLE_ENTITY, detail));
    };
    log_level::set(*level);
    Ok(show().await)
}
