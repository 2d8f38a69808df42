//! `/v1/reload`: reads the configuration file again, as SIGHUP does, and responds with the result.

use std::path::Path;
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use weir_config::ConfigErrors;
use weir_control::certificates::{CertificateReader, directory_warnings};
use weir_control::startup::named_files;
use weir_host::config_file;
use weir_runtime::fs::files::{READ_WITHIN, within};
use weir_state::{FieldError, Reload};

use super::extract::WAIT_DEFAULT;
use super::pages;
use super::trial::NoTrial;
use crate::ApiContext;
use crate::access::ApiUser;
use crate::problem::{problem, problem_with};

pub(super) async fn run(
    State(sources): State<Arc<ApiContext>>,
    Extension(user): Extension<ApiUser>,
    _: NoTrial,
) -> Response {
    // The file is validated here first, because the response must contain its errors and the
    // control loop only logs them.
    let path = sources.node.config_path.clone();
    let certificates = sources.node.certificates.clone();
    let mut warnings = match spawn_blocking(move || file_warnings(&path, certificates)).await {
        Ok(Ok(warnings)) => warnings,
        Ok(Err(errors)) => return config_problems(&errors),
        Err(_) => Vec::new(),
    };
    match timeout(WAIT_DEFAULT, sources.node.reloads.request(user.name)).await {
        Ok(Ok(more)) => {
            warnings.extend(more);
            pages::json(&Reload {
                epoch: sources.node.handle.snapshot().epoch.revision(),
                path: sources.node.config_path.display().to_string(),
                ignored: sources.node.control.file_ignored.read() > 0,
                warnings,
            })
        }
        Ok(Err(why)) => problem(StatusCode::CONFLICT, &format!("not reloaded: {why}")),
        Err(_) => problem(StatusCode::GATEWAY_TIMEOUT, "the reload has not finished"),
    }
}

fn config_problems(errors: &ConfigErrors) -> Response {
    let each: Vec<FieldError> = errors
        .errors
        .iter()
        .map(|problem| {
            let file = &problem.file;
            let line = problem.line;
            let column = problem.column;
            FieldError {
                object: None,
                field: format!("{file}:{line}:{column}: {}", problem.key),
                problem: problem.what.clone(),
                fix: problem.fix.clone(),
            }
        })
        .collect();
    let detail = match &errors.errors[..] {
        [only] => only.to_string(),
        all => {
            let count = all.len() + errors.more;
            format!("{count} errors; nothing was changed")
        }
    };
    problem_with(
        StatusCode::UNPROCESSABLE_ENTITY,
        &detail,
        &[("errors", json!(each))],
    )
}

/// Returns everything that is wrong with the files that the configuration names.
fn file_warnings(
    path: &Path,
    certificates: CertificateReader,
) -> Result<Vec<String>, ConfigErrors> {
    let (_, config) = config_file::read(path)?;
    let mut warnings: Vec<String> = config.warnings.iter().map(ToString::to_string).collect();
    // A file that was damaged after weir read it does not prevent a reload, but would prevent the
    // next start.
    let mut config_problems = certificates.current_errors(&config);
    let others = within(READ_WITHIN, move || {
        let mut warnings = certificates.current_errors_in_directory(&config);
        warnings.extend(directory_warnings(&config));
        (named_files::errors_in_other_objects(&config), warnings)
    });
    let (others, in_directory) =
        others.unwrap_or_else(|error| (vec![error.to_string()], Vec::new()));
    config_problems.extend(others);
    let config_problems = config_problems.iter();
    warnings
        .extend(config_problems.map(|problem| format!("{problem}; weir could not start with it")));
    warnings.extend(in_directory);
    Ok(warnings)
}
