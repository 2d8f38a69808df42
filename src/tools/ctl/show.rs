//! Formats responses for people: tables, sections of a file, one line for a change.

use std::time::Duration;

use serde::Deserialize as _;
use serde_json::{Map, Value};
use weir_base::time::date::time_text;
use weir_state::{
    ApiProblem, Backend, Backends, Certificate, Certificates, Change, ConfirmedHold, Explanation,
    FieldError, Handover, IdleBackend, ListedHolds, ListedObjects, ObjectResponse, Plan,
    RebalanceProposal, RecentChanges, Reload, ShardTop, Status, Trial,
};

mod history;
pub(super) mod live;
mod nodes;
mod objects;
mod plan_explain;
mod shard_load;
mod status;
pub(super) mod table;
pub(super) mod trial;

use table::{Table, in_one_line, text};

/// Maximum number of changes in a plan that are listed one by one without `--verbose`.
const LISTED_CHANGES_MAX: usize = 20;

/// The format of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseFormat {
    AbortedHandover,
    /// A configuration file was applied.
    Applied,
    Backends,
    Call,
    Certificates,
    /// A change. The text says what happened to the object, such as "changed".
    Change(&'static str),
    Epoch,
    Explain,
    Groups,
    Handover,
    History,
    Hold,
    Holds,
    Idle,
    Listeners,
    Live(live::LiveFormat),
    Networks,
    Nodes,
    Object,
    Plan {
        /// Whether to list every change, even if there are many.
        verbose: bool,
    },
    Rebalance,
    Reloaded,
    Routes,
    ShardTop,
    Shards,
    Sites,
    Status,
    Trial,
    /// The new weight of a backend.
    Weight(u16),
}

/// Formats a successful response.
///
/// # Errors
/// Fails if the response has an unexpected format, meaning the node runs a different version.
pub(super) fn render(shape: ResponseFormat, body: &Value) -> Result<String, serde_json::Error> {
    Ok(match shape {
        ResponseFormat::Applied => format!("applied, epoch {}\n", Change::deserialize(body)?.epoch),
        ResponseFormat::Backends => backends(&Backends::deserialize(body)?.items),
        ResponseFormat::Call => call(body),
        ResponseFormat::Certificates => certificates(&Certificates::deserialize(body)?.items),
        ResponseFormat::AbortedHandover => {
            let moves = Option::<Vec<_>>::deserialize(&body["moves"])?.unwrap_or_default();
            change("has aborted its handover", &Change::deserialize(body)?)
                + &plan_explain::moves(&moves)
        }
        ResponseFormat::Change(what) => change(what, &Change::deserialize(body)?),
        ResponseFormat::Epoch => status::epoch(&Status::deserialize(body)?),
        ResponseFormat::Explain => plan_explain::explain(&Explanation::deserialize(body)?),
        ResponseFormat::Groups => objects::groups(&ListedObjects::deserialize(body)?),
        ResponseFormat::Handover => plan_explain::handover(&Handover::deserialize(body)?),
        ResponseFormat::History => history::list(&RecentChanges::deserialize(body)?),
        ResponseFormat::Hold => format!("{}\n", ConfirmedHold::deserialize(body)?.id),
        ResponseFormat::Holds => holds(&ListedHolds::deserialize(body)?),
        ResponseFormat::Idle => idle(&IdleBackend::deserialize(body)?),
        ResponseFormat::Listeners => objects::listeners(&ListedObjects::deserialize(body)?),
        ResponseFormat::Live(format) => live::render(format, body)?,
        ResponseFormat::Networks => objects::networks(&ListedObjects::deserialize(body)?),
        ResponseFormat::Nodes => nodes::member_table(&Status::deserialize(body)?.cluster),
        ResponseFormat::Object => objects::section(&ObjectResponse::deserialize(body)?),
        ResponseFormat::Plan { verbose } => {
            let plan = Plan::deserialize(body)?;
            if verbose || plan.changes.len() <= LISTED_CHANGES_MAX {
                plan_explain::plan(&plan)
            } else {
                plan_explain::summary(&plan)
            }
        }
        ResponseFormat::Rebalance => shard_load::proposal(&RebalanceProposal::deserialize(body)?),
        ResponseFormat::Reloaded => reloaded(&Reload::deserialize(body)?),
        ResponseFormat::Routes => objects::routes(&ListedObjects::deserialize(body)?),
        ResponseFormat::ShardTop => shard_load::top(&ShardTop::deserialize(body)?),
        ResponseFormat::Shards => objects::shards(&ListedObjects::deserialize(body)?),
        ResponseFormat::Sites => objects::sites(&ListedObjects::deserialize(body)?),
        ResponseFormat::Status => status::whole(&Status::deserialize(body)?),
        ResponseFormat::Trial => trial::whole(&Trial::deserialize(body)?),
        ResponseFormat::Weight(weight) => change(
            &format!("has the weight {weight}"),
            &Change::deserialize(body)?,
        ),
    })
}

/// Formats an error response.
pub(super) fn rejection(status: u16, body: &Value) -> String {
    let problem = ApiProblem::deserialize(body).unwrap_or_default();
    let title = problem.detail.as_deref().or(problem.title.as_deref());
    let mut out = format!("{status}: {}\n", title.unwrap_or("rejected"));
    // A single error is the detail.
    if problem.errors.len() > 1 {
        out.extend(problem.errors.iter().map(field_error));
    }
    if !problem.stragglers.is_empty() {
        let workers: Vec<String> = problem.stragglers.iter().map(usize::to_string).collect();
        out.push_str(&format!("  workers behind: {}\n", workers.join(", ")));
    }
    out.extend(problem.missing.iter().map(nodes::missing));
    out
}

fn holds(holds: &ListedHolds) -> String {
    let mut table = Table::new(&["KEY", "AGE", "LIMIT"]);
    for hold in &holds.items {
        table.row([
            in_one_line(&hold.key),
            format!("{} s", hold.age_ms / 1000),
            format!("{} s", hold.limit_ms / 1000),
        ]);
    }
    table.render()
}

fn field_error(error: &FieldError) -> String {
    let mut place = vec![error.object.as_deref().unwrap_or_default(), &error.field];
    place.retain(|part| !part.is_empty());
    let problem = in_one_line(&error.problem);
    let fix = in_one_line(&error.fix);
    format!("  {}: {problem}; fix: {fix}\n", place.join(": "))
}

fn backends(backends: &[Backend]) -> String {
    let heads = [
        "GROUP",
        "ID",
        "ADDRESS",
        "WEIGHT",
        "IN FLIGHT",
        "STATE",
        "STATUS",
    ];
    let mut table = Table::new(&heads);
    for backend in backends {
        table.row([
            in_one_line(&backend.group),
            in_one_line(&backend.id),
            in_one_line(&backend.address),
            backend.weight.to_string(),
            backend.in_flight.to_string(),
            in_one_line(&backend.state),
            backend_status(backend),
        ]);
    }
    table.render()
}

/// Returns the status of a backend, with the reason if it differs from the administrative state.
fn backend_status(backend: &Backend) -> String {
    let status = in_one_line(&backend.status);
    let reason = in_one_line(&backend.reason);
    let until = backend.ejected_until_ms.map_or_else(String::new, |due| {
        format!(", next probe {}", time_text(Duration::from_millis(due)))
    });
    let panic = if backend.used_in_panic {
        "; used anyway (panic mode)"
    } else {
        ""
    };
    let text = match (&*status, backend.source.as_deref()) {
        ("down", Some("node")) => format!("down, this node only: {reason}"),
        ("down", _) if backend.role.as_deref() == Some("replica") => format!("replica: {reason}"),
        ("up", _) if backend.role.is_some() => "up, primary".to_owned(),
        ("down", Some("ejection")) => format!("down, {reason}{until}{panic}"),
        ("down", Some(source)) => format!("down, {}: {reason}", in_one_line(source)),
        (_, Some("node")) => format!("{status}, until this node restarts"),
        ("unknown", None) if backend.slot.is_none() && !reason.is_empty() => reason,
        _ => status,
    };
    match &backend.avoided {
        Some(why) => format!("{text}, {}", in_one_line(why)),
        None => text + if backend.backup { ", backup" } else { "" },
    }
}

fn certificates(certificates: &[Certificate]) -> String {
    let mut table = Table::new(&["FILE", "NAMES", "KEY", "EXPIRES", "DAYS", "PROBLEM"]);
    for certificate in certificates {
        table.row([
            in_one_line(&certificate.file),
            joined(&certificate.names),
            or_dash(certificate.key.as_deref()),
            or_dash(certificate.not_after.as_deref()),
            or_dash(certificate.days_left),
            match (certificate.days_left, &certificate.error) {
                (Some(..0), _) => "expired".to_owned(),
                (_, error) => error.as_deref().map(in_one_line).unwrap_or_default(),
            },
        ]);
    }
    table.render()
}

fn idle(backend: &IdleBackend) -> String {
    let mut out = format!("{} is idle\n", in_one_line(&backend.path));
    if !backend.not_waited_for.is_empty() {
        let nodes = joined(&backend.not_waited_for);
        out.push_str(&format!(
            "  not counted (stopped or unreachable): {nodes}\n"
        ));
    }
    out
}

fn reloaded(reload: &Reload) -> String {
    let out = if reload.ignored {
        status::ignored(&reload.path)
    } else {
        let path = in_one_line(&reload.path);
        format!("{path} reloaded, epoch {}\n", reload.epoch)
    };
    out + &warnings(&reload.warnings)
}

fn change(what: &str, change: &Change) -> String {
    let mut out = String::new();
    for path in change.paths.iter().chain(&change.path) {
        let path = in_one_line(path);
        out.push_str(&format!("{path} {what}, epoch {}\n", change.epoch));
    }
    out.push_str(&warnings(&change.warnings));
    if !change.not_waited_for.is_empty() {
        let nodes: Vec<String> = change
            .not_waited_for
            .iter()
            .map(|node| in_one_line(node))
            .collect();
        out.push_str(&format!(
            "  not applied by (stopped or unreachable): {}\n",
            nodes.join(", ")
        ));
    }
    out
}

fn warnings(warnings: &[String]) -> String {
    let lines = warnings
        .iter()
        .map(|warning| format!("  warning: {}\n", in_one_line(warning)));
    lines.collect()
}

/// Formats the response to a call, one line per key.
fn call(body: &Value) -> String {
    let empty = Map::new();
    let keys = body.as_object().unwrap_or(&empty).iter();
    let lines = keys.map(|(key, value)| match value {
        Value::Array(_) | Value::Object(_) => format!("{key}={value}\n"),
        value => format!("{key}={}\n", text(value)),
    });
    lines.collect()
}

/// Returns the address of a backend whose id is a name with a port, because all replicas share that
/// name. Any other backend is shown by its id.
pub(crate) fn id_or_address<'b>(id: &'b str, address: &'b str) -> &'b str {
    if id.contains(':') && !address.is_empty() {
        address
    } else {
        id
    }
}

/// Formats a value, or `-` if there is none.
fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| in_one_line(&value.to_string()))
}

/// Formats strings with spaces between them, or `-` if there are none.
fn joined(strings: &[String]) -> String {
    if strings.is_empty() {
        return "-".to_owned();
    }
    let strings: Vec<String> = strings.iter().map(|text| in_one_line(text)).collect();
    strings.join(" ")
}

#[cfg(test)]
mod tests;
