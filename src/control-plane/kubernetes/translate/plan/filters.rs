//! The filters of rules and of their backends: headers, rewrites, redirects and CORS.

use std::collections::BTreeSet;

use serde_json::Value;
use weir_document::Section;

use super::listeners::ListenerMode;
use crate::objects::{PathCondition, section};
use crate::specs::{
    AddressChange, ApiResource, CorsFilter, FilterSpec, HeaderModifier, HeaderValueSpec,
    PathModifier, RouteSpec,
};
use crate::status::{Objection, Reason};

/// The filters that a backend may have.
pub(crate) const OF_BACKENDS: [&str; 3] = [
    "RequestHeaderModifier",
    "ResponseHeaderModifier",
    "URLRewrite",
];

/// The filters that only a rule may have.
pub(crate) const OF_RULES: [&str; 4] = ["CORS", "ExternalAuth", "RequestMirror", "RequestRedirect"];

/// Checks that weir has all of these filters. One that is skipped might be an authentication.
pub(crate) fn check(filters: &[FilterSpec], further: &[&str]) -> Result<(), Objection> {
    let mut types = filters.iter().map(|filter| &*filter.r#type);
    match types.find(|kind| !OF_BACKENDS.contains(kind) && !further.contains(kind)) {
        Some(unknown) => {
            let message = format!("weir has no filter {unknown} here; its requests get 500");
            Err(Reason::InvalidKind.because(message))
        }
        None => Ok(()),
    }
}

/// Reports whether a new version of a route may keep out a request that the previous one serves.
/// Any edit of a route with authentication may, since it can move a path under that.
pub(crate) fn adds_protection(after: &ApiResource<RouteSpec>) -> bool {
    after.spec.rules.iter().any(|rule| {
        let of_backends = rule
            .backend_refs
            .iter()
            .flat_map(|backend| &backend.filters);
        let mut types = rule
            .filters
            .iter()
            .chain(of_backends)
            .map(|filter| &*filter.r#type);
        types.any(|kind| {
            kind == "ExternalAuth" || !OF_BACKENDS.contains(&kind) && !OF_RULES.contains(&kind)
        })
    })
}

/// Returns the sections `request` and `response` for requests that have matched `path`.
pub(crate) fn message_rules(filters: &[FilterSpec], path: &PathCondition) -> Section {
    let mut request = Section::new();
    let mut response = Section::new();
    for filter in filters {
        if let Some(modifier) = &filter.request_header_modifier {
            request.extend(header_rules(modifier));
            let host = modifier.set.iter().find(|header| is_host(header));
            request.extend(host.map(|header| ("host".to_owned(), header.value.clone().into())));
        }
        if let Some(modifier) = &filter.response_header_modifier {
            response.extend(header_rules(modifier));
        }
        if let Some(rewrite) = &filter.url_rewrite {
            let replaced = rewrite
                .path
                .as_ref()
                .map(|modifier| replace_path(modifier, path));
            let keys = table!("site.request", {"host": rewrite.hostname, "replace_path": replaced});
            request.extend(section(keys));
        }
    }
    if request.contains_key(key!("site.request", "host"))
        || request.contains_key(key!("site.request", "replace_path"))
    {
        response.extend(unchanged_addresses());
    }
    draft!("site.route", {"request": request, "response": response})
}

/// Returns the rules that keep weir from undoing a rewrite in `Location` and in cookies.
pub(crate) fn unchanged_addresses() -> Section {
    draft!("site.response", {
        "replace_location": false,
        "replace_cookie_path": false,
        "replace_cookie_domain": false,
    })
}

fn is_host(header: &HeaderValueSpec) -> bool {
    header.name.eq_ignore_ascii_case("host")
}

fn header_lines(headers: &[HeaderValueSpec]) -> Value {
    headers
        .iter()
        .filter(|header| !is_host(header))
        .map(|header| format!("{}: {}", header.name, header.value.replace('{', "{{")))
        .collect::<Value>()
}

fn header_rules(modifier: &HeaderModifier) -> Section {
    let set = header_lines(&modifier.set);
    let add = header_lines(&modifier.add);
    let remove = modifier.remove.iter().map(|name| name.to_ascii_lowercase());
    let remove: BTreeSet<String> = remove.collect();
    draft!("site.route.request", {"remove_header": remove, "set_header": set, "add_header": add})
}

fn replace_path(modifier: &PathModifier, matched: &PathCondition) -> Value {
    if let Some(path) = &modifier.replace_full_path {
        let slash = if path.starts_with('/') { "" } else { "/" };
        return table!("site.request.replace_path", {
            "regex": "^", "with": format!("{slash}{}", literal(path)),
        });
    }
    let with = literal(modifier.replace_prefix_match.as_deref().unwrap_or(""));
    match (matched, with.trim_end_matches('/')) {
        (PathCondition::Prefix(prefix), with) if !prefix.is_empty() => {
            table!("site.request.replace_path", {
                "prefix": prefix, "with": if with.is_empty() { "/" } else { with },
            })
        }
        (_, with) => table!("site.request.replace_path", {
            "prefix": "/", "with": format!("{with}/"),
        }),
    }
}

/// Returns a path in which no character is taken for a group or a variable.
fn literal(path: &str) -> String {
    path.replace('$', "%24").replace('{', "%7B")
}

/// Returns the key `redirect` for requests that have matched `path` on a listener.
pub(crate) fn redirect(
    spec: &AddressChange,
    path: &PathCondition,
    mode: ListenerMode,
    listener_port: u16,
) -> Value {
    let is_https = spec
        .scheme
        .as_deref()
        .map_or(mode == ListenerMode::Https, |scheme| scheme == "https");
    let usual_port = if is_https { 443 } else { 80 };
    let port = match (spec.port, &spec.scheme) {
        (Some(port), _) => port,
        (None, Some(_)) => usual_port,
        (None, None) => listener_port,
    };
    let mut host = spec.hostname.clone().unwrap_or("{host}".to_owned());
    if port != usual_port {
        host = format!("{host}:{port}");
    }
    Value::Object(draft!("site.redirect", {
        "status": spec.status_code,
        "scheme": spec.scheme,
        "host": host,
        "replace_path": spec.path.as_ref().map(|modifier| replace_path(modifier, path)),
        "always": true,
    }))
}

/// Returns the key `cors`; `None` if no origin is allowed.
pub(crate) fn cors(spec: &CorsFilter) -> Option<Value> {
    const MAX_AGE_MAX: u32 = 24 * 3600;

    let credentials = spec.allow_credentials;
    // With credentials, browsers take "*" for the name of a header.
    let exposed = spec
        .expose_headers
        .iter()
        .filter(|name| !credentials || *name != "*");
    let cors = table!("site.route.cors", {
        "origins": spec.allow_origins,
        "methods": list_or(&spec.allow_methods, &["GET", "HEAD", "POST"]),
        "headers": list_or(&spec.allow_headers, &["Accept"]),
        "expose_headers": exposed.cloned().collect::<Value>(),
        "credentials": credentials,
        "insecure_any_origin": credentials,
        "max_age": format!("{}s", spec.max_age.unwrap_or(5).min(MAX_AGE_MAX)),
    });
    (!spec.allow_origins.is_empty()).then(|| Value::Object(section(cors)))
}

fn list_or(list: &[String], default: &[&str]) -> Value {
    if list.is_empty() {
        default.into()
    } else {
        list.into()
    }
}
