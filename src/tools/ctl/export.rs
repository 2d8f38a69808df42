//! Requests the configuration of a running node as a file, for `weir export`.

use std::{env, io};

use axum::http::StatusCode;
use weir_cli::{Export, NodeOptions};

use crate::client::{ApiRequest, send};

/// Returns the configuration that a node serves. For each option that is not given, the environment
/// variable of `weir ctl` applies.
///
/// # Errors
/// If the node cannot be reached or rejects the request.
pub fn export(export: &Export) -> io::Result<String> {
    let admin = export.source.admin.clone();
    let admin = admin.or_else(|| env::var("WEIR_ADMIN").ok());
    let node = NodeOptions {
        admin: admin.and_then(|admin| admin.parse().ok()),
        token: env::var("WEIR_TOKEN").ok(),
        token_file: export.token_file.clone(),
        ca_file: export.ca_file.clone(),
        json: false,
    };
    let query = if export.with_secrets {
        "?secrets=true"
    } else {
        ""
    };
    let request = ApiRequest::get(format!("/v1/export{query}"));
    let (status, body) = send(&node, &request)?;
    let why = match status {
        StatusCode::OK => return String::from_utf8(body).map_err(io::Error::other),
        StatusCode::UNAUTHORIZED => "token missing or wrong, use --token-file FILE",
        StatusCode::FORBIDDEN if export.with_secrets => "secrets need the role admin",
        _ => &format!("the node returned status {status}"),
    };
    Err(io::Error::other(why))
}
