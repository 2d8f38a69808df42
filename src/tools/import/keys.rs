//! Keys that directives of both proxies lead to: answers, redirects, headers, timeouts, TLS.
//!
//! Texts with variables arrive here as weir writes them, and may also have {server_port},
//! {request_uri} (path and query), {path} and {query} (with its question mark).

use std::path::Path;

use crate::directive::OldDirective;
use crate::document::{TomlKeys, duration, quoted, quoted_with_variables};
use crate::files;
use crate::report::{DirectiveId, ImportReport, is_among};

/// The status for requests whose destination could not be translated.
pub(crate) const CLOSED: u16 = 503;
/// The status for requests whose access rules could not be translated.
pub(crate) const FORBIDDEN: u16 = 403;

pub(crate) const PAGE_BYTES_MAX: usize = 64 << 10;

/// The variables that headers and pages may have.
pub(crate) const HEADER_VARIABLES: &str = "scheme host http_* server_port client_address \
                                           client_port client_subject request_id backend group \
                                           status";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeaderChange {
    SetInRequest,
    AddToRequest,
    SetInResponse,
    AddToResponse,
}

pub(crate) fn answer(status: u16, from: DirectiveId) -> TomlKeys {
    TomlKeys::one("return", format_args!("{{ status = {status} }}"), from)
}

pub(crate) fn page(status: u16, body: &str, kind: Option<&str>, from: DirectiveId) -> TomlKeys {
    let kind = kind.map_or(String::new(), |it| {
        format!(", content_type = {}", quoted(it))
    });
    let table = format!("{{ status = {status}, body = {body}{kind} }}");
    TomlKeys::one("return", table, from)
}

/// Adds the keys of a later rule to those of a route. weir removes, then sets, then adds headers,
/// so a later change of a header replaces earlier ones.
///
/// # Errors
/// The name of a key that would be needed twice.
pub(crate) fn apply(route: &mut TomlKeys, later: &TomlKeys) -> Result<(), &'static str> {
    for key in &later.0 {
        let rivals = match key.name {
            "basic_auth" | "forward_auth" => "basic_auth forward_auth",
            "request.replace_path" => key.name,
            _ => "",
        };
        let is_repeatable = key.name != "request.replace_path";
        if route
            .0
            .iter()
            .any(|it| is_among(it.name, rivals) && !(is_repeatable && it == key))
        {
            return Err(key.name);
        }
        if let Some((side, "set_header" | "remove_header")) = key.name.split_once('.') {
            let header = key.item.as_deref();
            route.0.retain(|it| {
                let name = it.item.as_deref().and_then(|item| item.split(':').next());
                !(it.name.starts_with(side) && it.name.ends_with("_header") && name == header)
            });
        }
        route.insert(key.clone());
    }
    Ok(())
}

/// Returns the keys that set or add a header. `value` is `None` if it could not be translated.
pub(crate) fn header(
    change: HeaderChange,
    name: &str,
    value: Option<&str>,
    directive: &OldDirective,
    report: &ImportReport,
) -> TomlKeys {
    let (from, lower) = (directive.id, name.to_ascii_lowercase());
    let mut keys = TomlKeys::default();
    let is_request = matches!(
        change,
        HeaderChange::SetInRequest | HeaderChange::AddToRequest
    );
    if let Some(why) = why_needless(&lower, value, is_request) {
        report.not_needed(from, why);
        return keys;
    }
    let value = value.filter(|it| has_only(it, HEADER_VARIABLES) && !has_group(it));
    if lower == "host" && is_request {
        match value {
            Some(host) if !host.contains('{') => {
                report.carried(from);
                keys.set_text("request.host", host, from);
            }
            _ => report.different(from, "the backend gets the Host that the client sent"),
        }
        return keys;
    }
    let line = match value.map(|value| header_line(name, value, directive)) {
        _ if value == Some("") => {
            report.carried(from);
            None
        }
        Some(Some(line)) => Some(line),
        Some(None) => {
            let text =
                format!("secrets are not copied; write \"{name}: ${{file:PATH}}\" in set_header");
            report.missing(from, text);
            None
        }
        None => {
            report.missing(
                from,
                "weir has no variable for this value; the header is not sent",
            );
            None
        }
    };
    let Some(line) = line else {
        // Otherwise the backend would get the header of the client.
        if change == HeaderChange::SetInRequest {
            keys.push_text("request.remove_header", &lower, from);
        }
        return keys;
    };
    report.carried(from);
    let (key, item) = match change {
        HeaderChange::SetInRequest => ("request.set_header", lower),
        HeaderChange::SetInResponse => ("response.set_header", lower),
        HeaderChange::AddToRequest => ("request.add_header", format!("{lower}:{line}")),
        HeaderChange::AddToResponse => ("response.add_header", format!("{lower}:{line}")),
    };
    keys.put(key, &item, line, from);
    keys
}

fn why_needless(name: &str, value: Option<&str>, is_request: bool) -> Option<&'static str> {
    match (name, value) {
        ("connection" | "upgrade" | "keep-alive" | "content-length" | "transfer-encoding", _) => {
            Some("weir frames messages, keeps connections alive and passes WebSockets on by itself")
        }
        _ if !is_request => None,
        ("proxy", _) => Some("weir always removes this header"),
        ("host", Some("{host}" | "{http_host}")) => Some("weir passes the Host header on"),
        ("x-forwarded-for", Some("{client_address}")) | ("x-forwarded-proto", Some("{scheme}")) => {
            Some(
                "weir sends this header; behind another proxy, set trusted_proxies in the listener",
            )
        }
        _ => None,
    }
}

/// Returns a header in TOML. A credential must come from the environment, where it stays.
fn header_line(name: &str, value: &str, directive: &OldDirective) -> Option<String> {
    let line = format!("{name}: {value}");
    if weir_config::credential(&line).is_none() || value.contains('{') {
        return Some(quoted(&line));
    }
    let mut variables = directive.variables.iter();
    let (variable, secret) = variables.find(|(_, it)| !it.is_empty() && value.contains(it))?;
    let value = value.replace(secret, &format!("${{{variable}}}"));
    Some(quoted_with_variables(&format!("{name}: {value}")))
}

/// Returns the keys for a redirect to `url`, which may have groups of the expression `pattern` for
/// the path; `None` if weir cannot make the address.
pub(crate) fn redirect(
    status: u16,
    url: &str,
    pattern: Option<&str>,
    from: DirectiveId,
    report: &ImportReport,
) -> Option<TomlKeys> {
    if !has_only(url, "scheme host http_* server_port request_uri path query") {
        return None;
    }
    let mut table = format!("{{ status = {status}");
    let mut target = url;
    if let Some((scheme, rest)) = url.split_once("://").filter(|_| !url.starts_with('/')) {
        let ends = ["/", "?", "$", "{request_uri}", "{path}", "{query}"];
        let end = ends.iter().filter_map(|it| rest.find(it)).min();
        let host;
        (host, target) = rest.split_at(end.unwrap_or(rest.len()));
        if host.is_empty() {
            return None;
        }
        table += &format!(", scheme = {}, host = {}", quoted(scheme), quoted(host));
    } else if url.starts_with("//") || !url.starts_with(['/', '{', '$']) {
        return None;
    }
    let keeps_query = target.ends_with("{query}") || target.ends_with("{request_uri}");
    let path = target
        .trim_end_matches("{query}")
        .replace("{request_uri}", "{path}");
    let replacement = match (path.split_once("{path}"), pattern) {
        (Some(("", "")), _) => None,
        (Some(_), _) if path.contains('$') => return None,
        (Some((before, "")), _) => Some(("prefix", "/", format!("{before}/"))),
        (Some((before, after)), _) => Some(("regex", "^.*$", format!("{before}$0{after}"))),
        (None, Some(pattern)) if path.contains('$') => Some(("regex", pattern, path.clone())),
        (None, None) if path.contains('$') => return None,
        (None, _) if path.starts_with('/') => Some(("regex", "^", path.clone())),
        (None, _) => Some(("regex", "^", format!("/{path}"))),
    };
    if let Some((kind, pattern, with)) = replacement {
        if !has_only(&with, "host http_* server_port") || kind == "prefix" && with.contains('?') {
            return None;
        }
        let (pattern, with) = (quoted(pattern), quoted(&with));
        table += &format!(", replace_path = {{ {kind} = {pattern}, with = {with} }}");
    }
    report.carried(from);
    if !keeps_query {
        report.different(
            from,
            "weir appends the query of the request to the new address",
        );
    }
    Some(TomlKeys::one("redirect", table + " }", from))
}

/// Returns the key that replaces a path in which `pattern` matches.
pub(crate) fn replace_path(pattern: &str, with: &str, from: DirectiveId) -> TomlKeys {
    let table = format!("{{ regex = {}, with = {} }}", quoted(pattern), quoted(with));
    TomlKeys::one("request.replace_path", table, from)
}

/// Sets a timeout in milliseconds, where 0 means none.
pub(crate) fn timeout(
    keys: &mut TomlKeys,
    name: &'static str,
    milliseconds: Option<u64>,
    from: DirectiveId,
    report: &ImportReport,
) {
    const DAY: u64 = 86_400_000;
    match report.read(from, milliseconds) {
        Some(time @ 1..=DAY) => keys.set(name, duration(time), from),
        Some(_) => {
            report.different(from, "the longest timeout of weir is 24h");
            keys.set(name, duration(DAY), from);
        }
        None => {}
    }
}

/// Adds the keys that verify the certificates of clients. Returns false if a file cannot be used.
pub(crate) fn client_auth(
    keys: &mut TomlKeys,
    mode: &str,
    authorities: &Path,
    revocations: Option<&Path>,
    from: DirectiveId,
    report: &ImportReport,
) -> bool {
    let checked = files::check_authorities(authorities)
        .and_then(|()| revocations.map_or(Ok(()), files::check_revocations));
    if let Err(error) = checked {
        let text = format!("clients cannot be verified, so none is served: {error}");
        report.missing(from, text);
        return false;
    }
    keys.set_text("tls.client_auth.mode", mode, from);
    keys.set_text(
        "tls.client_auth.ca_file",
        &authorities.to_string_lossy(),
        from,
    );
    if let Some(path) = revocations {
        keys.set_text("tls.client_auth.crl_file", &path.to_string_lossy(), from);
    }
    true
}

/// Adds the authorities of a group's backends, and the certificate that weir shows them. Without a
/// usable file of authorities, those of the system apply.
pub(crate) fn backend_tls_files(
    keys: &mut TomlKeys,
    authorities: Option<&Path>,
    certificate: Option<(&Path, &Path)>,
    from: DirectiveId,
    report: &ImportReport,
) {
    if let Some(path) = authorities {
        match files::check_authorities(path) {
            Ok(()) => keys.set_text("tls.ca_file", &path.to_string_lossy(), from),
            Err(error) => report.missing(from, format!("{error}; add tls.ca_file to the group")),
        }
    }
    if let Some((chain, key)) = certificate {
        match files::check_certificate(chain, key) {
            Ok(_) => {
                keys.set_text("tls.cert_file", &chain.to_string_lossy(), from);
                keys.set_text("tls.key_file", &key.to_string_lossy(), from);
            }
            Err(error) => report.missing(from, format!("{error}; add tls.cert_file to the group")),
        }
    }
}

/// Adds the keys that make a listener expect the PROXY protocol from all clients.
pub(crate) fn expect_proxy_protocol(keys: &mut TomlKeys, from: DirectiveId) {
    keys.push_text("proxy_protocol_from", "0.0.0.0/0", from);
    keys.push_text("proxy_protocol_from", "::/0", from);
}

/// Returns a text as a header or page of weir has it, where a brace could begin a variable.
pub(crate) fn without_variables(text: &str) -> String {
    let mut parts = text.split('{');
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let name = part.split_once('}').map_or("", |(name, _)| name);
        result += if is_variable_name(name) { "{{" } else { "{" };
        result += part;
    }
    result
}

/// Reports whether all variables in a text are among `names`.
pub(crate) fn has_only(text: &str, names: &str) -> bool {
    let plain = text.replace("{{", "");
    let mut found = plain.split('{').skip(1).filter_map(|it| it.split_once('}'));
    found.all(|(name, _)| !is_variable_name(name) || is_among(name, names))
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|it: char| it.is_ascii_lowercase())
        && name
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || it == b'_')
}

/// Reports whether a text has a group of an expression, such as `$1`.
pub(crate) fn has_group(text: &str) -> bool {
    let mut parts = text.split('$').skip(1);
    parts.any(|it| it.starts_with(|first: char| first.is_ascii_digit()))
}
