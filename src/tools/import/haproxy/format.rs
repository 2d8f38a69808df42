//! Translates log-format strings, such as `%[src]`, into strings with weir's variables.

use super::acl::AclReader;
use super::fetch::{Fetch, Sample};
use crate::key::MessageSide;
use crate::keys::without_variables;
use crate::report::DirectiveId;

pub(super) const AS_SENT: &str =
    "weir uses the request as the client sent it, not as earlier rules left it";

/// The variable that stands for whatever weir has no variable for.
const UNKNOWN: &str = "unknown";

/// Returns a format with the variables that [`crate::keys`] describes.
pub(super) fn translate(acls: &AclReader<'_, '_>, format: &str, from: DirectiveId) -> String {
    let mut parts = format.split('%');
    let mut text = without_variables(parts.next().unwrap_or_default());
    while let Some(part) = parts.next() {
        if part.is_empty() {
            text.push('%');
            text += &without_variables(parts.next().unwrap_or_default());
            continue;
        }
        let bracketed = part
            .strip_prefix('[')
            .and_then(|inner| inner.split_once(']'));
        let (name, rest) = match bracketed {
            Some((expression, rest)) => {
                let sample = acls.sample(expression, from);
                if let Some(constant) = sample.constant() {
                    text += &without_variables(&(constant + rest));
                    continue;
                }
                (variable(acls, &sample, from), rest)
            }
            None => {
                let rest = part.trim_start_matches(char::is_alphabetic);
                (alias(&part[..part.len() - rest.len()]).to_owned(), rest)
            }
        };
        let is_stale = match &*name {
            "path" | "bare_query" | "request_uri" => acls.may_follow_rewrite(from),
            "host" | "http_host" => acls.may_follow_header_change("host", from),
            _ => false,
        };
        if is_stale {
            acls.file.report.different(from, AS_SENT);
        }
        text += &format!("{{{name}}}{}", without_variables(rest));
    }
    if text.contains("?{bare_query}") {
        let note = "weir omits the \"?\" if the request has no query";
        acls.file.report.different(from, note);
    }
    text.replace("?{bare_query}", "{query}")
}

fn alias(name: &str) -> &'static str {
    match name {
        "ci" => "client_address",
        "cp" => "client_port",
        "fp" => "server_port",
        "ID" => "request_id",
        "HM" => "method",
        "HU" => "request_uri",
        "HP" | "HPO" => "path",
        "ST" => "status",
        "s" => "backend",
        "b" => "group",
        _ => UNKNOWN,
    }
}

fn variable(acls: &AclReader<'_, '_>, sample: &Sample, from: DirectiveId) -> String {
    let is_available = acls.side == MessageSide::Request || sample.is_stored;
    let name = match (sample.fetch, &sample.converters[..]) {
        (Fetch::HeaderValue | Fetch::HeaderLine | Fetch::CapturedHeader, _) if is_available => {
            return header_variable(acls, sample, from).unwrap_or_else(|| UNKNOWN.to_owned());
        }
        (Fetch::IsTls, [choice]) if choice.name == "iif" && choice.argument == "https,http" => {
            "scheme"
        }
        (Fetch::ClientAddress, []) => "client_address",
        (Fetch::ClientPort, []) => "client_port",
        (Fetch::ListenerPort, []) => "server_port",
        (Fetch::Method, []) => "method",
        (Fetch::Path, []) if is_available => "path",
        (Fetch::Query, []) if is_available => "bare_query",
        (Fetch::Url, []) if is_available => "request_uri",
        (Fetch::RequestId, []) => "request_id",
        (Fetch::ClientSubject, []) if sample.call.argument.is_empty() => "client_subject",
        (Fetch::ServerName, []) => "backend",
        (Fetch::BackendName, []) => "group",
        _ => UNKNOWN,
    };
    name.to_owned()
}

fn header_variable(acls: &AclReader<'_, '_>, sample: &Sample, from: DirectiveId) -> Option<String> {
    let header = if sample.fetch == Fetch::CapturedHeader {
        *acls
            .proxy
            .captured_headers()
            .get(sample.call.argument.parse::<usize>().ok()?)?
    } else {
        &sample.call.argument
    };
    let name = header.to_ascii_lowercase();
    let report = acls.file.report;
    if name == "host" && !sample.converters.is_empty() {
        let mut converters = sample.converters.iter();
        report.different(
            from,
            "weir uses the host in lower case and without its port",
        );
        return converters
            .all(|converter| converter.drops_port() || converter.name == "lower")
            .then(|| "host".to_owned());
    }
    if !sample.converters.is_empty() || name.contains([',', '_']) {
        return None;
    }
    if name != "host" {
        let note = "weir copies all values of the header that the client sent, where HAProxy takes \
                    the last one after earlier rules";
        report.different(from, note);
    }
    Some(format!("http_{}", name.replace('-', "_")))
}
