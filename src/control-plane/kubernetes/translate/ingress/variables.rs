//! Strings with the variables of nginx, as headers, redirects and paths of weir.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use weir_document::Section;
use weir_nginx::pcre::count_groups;
use weir_nginx::{RequestVariable, WordPiece, pieces};

use crate::kinds::ResourceId;

/// Stand for the backend of a path until [`name_service`] replaces them.
const SERVICE_NAME: &str = "{service_name}";
const SERVICE_PORT: &str = "{service_port}";

/// The statuses to which `add_header` applies unless it has `always`.
const SUCCESSES: [u16; 10] = [200, 201, 204, 206, 301, 302, 303, 304, 307, 308];

/// Changes to the headers of requests or responses.
#[derive(Clone, Default)]
pub(crate) struct HeaderEdits {
    /// By their names in lower case.
    set: BTreeMap<String, String>,
    removed: BTreeSet<String>,
    added: BTreeSet<String>,
    added_on_success: BTreeSet<String>,
    /// The `Cache-Control` of `expires`.
    pub(crate) expiry: Option<String>,
}

impl HeaderEdits {
    /// Sets a header. As in nginx, an empty value removes it.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        let key = name.to_ascii_lowercase();
        if value.is_empty() {
            self.set.remove(&key);
            self.removed.insert(key);
        } else {
            self.set.insert(key, format!("{name}: {value}"));
        }
    }

    pub(crate) fn add(&mut self, name: &str, value: &str) {
        self.added.insert(format!("{name}: {value}"));
    }

    pub(crate) fn add_on_success(&mut self, name: &str, value: &str) {
        self.added_on_success.insert(format!("{name}: {value}"));
    }

    pub(crate) fn adds_headers(&self) -> bool {
        !self.added.is_empty() || !self.added_on_success.is_empty()
    }

    /// Returns the headers that are set, and those that are removed with an empty value.
    pub(crate) fn lines(&self) -> Value {
        let removed = self.removed.iter().map(|name| format!("{name}:"));
        removed.chain(self.set.values().cloned()).collect()
    }

    /// Returns the keys of a section `request` or `response`.
    pub(crate) fn keys(&self) -> Section {
        let expiry = self
            .expiry
            .as_ref()
            .map(|value| [format!("Cache-Control: {value}")]);
        let rule = (expiry.is_some() || !self.added_on_success.is_empty()).then(|| {
            [draft!("site.response.rule", {
                "when": {"status": SUCCESSES},
                "set_header": expiry,
                "add_header": self.added_on_success,
            })]
        });
        draft!("site.route.response", {
            "remove_header": self.removed,
            "set_header": self.set.values().collect::<Vec<_>>(),
            "add_header": self.added,
            "rule": rule,
        })
    }
}

/// Translates the variables in a string of an Ingress.
///
/// # Errors
/// If weir lacks one of them.
pub(crate) fn template(text: &str, ingress: &ResourceId) -> Result<String, String> {
    let text = text.replace("$uri$is_args$args", "$request_uri");
    let parts = pieces(&text).into_iter().map(|piece| match piece {
        WordPiece::Text(text) => Ok(text.replace('{', "{{")),
        WordPiece::Variable(name, _) => variable(&name.to_ascii_lowercase(), ingress)
            .ok_or_else(|| format!("weir lacks the variable ${name}")),
    });
    parts.collect()
}

/// Translates a variable of ingress-nginx, or else of nginx.
fn variable(name: &str, ingress: &ResourceId) -> Option<String> {
    let translated = match name {
        "best_http_host" => "{http_host}",
        "escaped_request_uri" => "{target}",
        "ingress_name" => &ingress.name,
        "namespace" => &ingress.namespace,
        "pass_access_scheme" => "{scheme}",
        "pass_port" | "server_port" => "{public_port}",
        "the_real_ip" => "{client_address}",
        "req_id" => "{request_id}",
        "service_name" => SERVICE_NAME,
        "service_port" => SERVICE_PORT,
        // Its template lacks the earlier entries.
        "proxy_add_x_forwarded_for" => return None,
        _ => return RequestVariable::named(name).template(),
    };
    Some(translated.to_owned())
}

/// Translates the `Host` for backends; `None` if it is that of the request.
///
/// # Errors
/// If it depends on the request in another way.
pub(crate) fn backend_host(text: &str, ingress: &ResourceId) -> Result<Option<String>, String> {
    let host = template(text, ingress)?;
    if matches!(&*host, "" | "{host}" | "{http_host}") {
        return Ok(None);
    }
    let fixed = host.replace(SERVICE_NAME, "").replace(SERVICE_PORT, "");
    if fixed.contains('{') {
        return Err(format!("weir cannot make a Host from {text}"));
    }
    Ok(Some(host))
}

/// Writes the backend of a path into the strings of a section.
pub(crate) fn name_service(value: &mut Value, name: &str, port: &str) {
    match value {
        Value::String(text) => *text = text.replace(SERVICE_NAME, name).replace(SERVICE_PORT, port),
        Value::Array(items) => {
            for item in items {
                name_service(item, name, port);
            }
        }
        Value::Object(keys) => {
            for item in keys.values_mut() {
                name_service(item, name, port);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// A redirect of `return`, or of `rewrite`, which keeps the query.
pub(crate) struct NginxRedirect {
    pub(crate) status: u16,
    pub(crate) url: String,
    pub(crate) keeps_query: bool,
}

impl NginxRedirect {
    /// Returns the keys of a route. `$1` in the URL refers to a group of `regex`.
    ///
    /// # Errors
    /// If weir lacks a variable of the URL.
    pub(crate) fn keys(&self, regex: &str, ingress: &ResourceId) -> Result<Section, String> {
        let url = self.url.trim_end_matches('?');
        let keeps_query = self.keeps_query && url == self.url;
        let has_groups = url.split('$').skip(1).any(names_group);
        let (scheme, host, path) = split_url(url);
        if !has_groups && (!keeps_query || path.contains('$')) {
            let location = format!("Location: {}", template(url, ingress)?);
            return Ok(draft!("site.route", {
                "return": {"status": self.status}, "response": {"set_header": [location]},
            }));
        }
        let host = Some(template(host, ingress)?);
        let redirect = draft!("site.redirect", {
            "status": self.status,
            "scheme": scheme.filter(|scheme| !scheme.starts_with('$')),
            "host": host.filter(|host| !matches!(&**host, "" | "{http_host}")),
            "replace_path": path_replacement(regex, path)?,
            "always": true,
        });
        Ok(draft!("site.route", {"redirect": redirect}))
    }
}

pub(crate) fn is_url(text: &str) -> bool {
    split_url(text).0.is_some()
}

/// Splits a URL or a path into the scheme, the authority and the rest.
pub(crate) fn split_url(url: &str) -> (Option<&str>, &str, &str) {
    let parts = url.split_once("://");
    let Some((scheme @ ("http" | "https" | "$scheme"), rest)) = parts else {
        return (None, "", url);
    };
    let path = rest.match_indices(['/', '?', '$']).find(|(at, sign)| {
        let after = &rest[at + 1..];
        *sign != "$"
            || names_group(after)
            || after.starts_with("request_uri")
            || after.starts_with("uri")
    });
    let (authority, path) = rest.split_at(path.map_or(rest.len(), |(at, _)| at));
    (Some(scheme), authority, path)
}

/// Returns the key `replace_path` for `rewrite regex with`.
///
/// # Errors
/// If the replacement has other variables than the groups of the expression.
pub(crate) fn path_replacement(regex: &str, with: &str) -> Result<Value, String> {
    // The query is kept anyway.
    let with = with.trim_end_matches("$is_args$args").trim_end_matches('?');
    if let Some(before) = with
        .strip_suffix("$uri")
        .or(with.strip_suffix("$request_uri"))
        && !before.contains('$')
    {
        let whole = format!("^.*?(?:{regex}).*");
        return Ok(table!("site.request.replace_path", {
            "regex": whole, "with": format!("{before}$0"),
        }));
    }
    let groups = count_groups(regex);
    let mut parts = with.split('$');
    let mut path = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.chars().next().and_then(|digit| digit.to_digit(10)) {
            Some(number) if number <= groups => path += &format!("${part}"),
            // In nginx, a group that does not exist is empty.
            Some(_) => path += &part[1..],
            None => return Err(format!("weir cannot make a path from {with}")),
        }
    }
    if !path.starts_with(['/', '$']) {
        path.insert(0, '/');
    }
    Ok(table!("site.request.replace_path", {"regex": regex, "with": path}))
}

fn names_group(after_dollar: &str) -> bool {
    after_dollar.starts_with(|first: char| first.is_ascii_digit())
}

/// Adds keys to a section. Sections in both are merged, and lists are joined.
pub(crate) fn merge(keys: &mut Section, more: Section) {
    for (key, value) in more {
        match (keys.get_mut(&key), value) {
            (Some(Value::Object(inner)), Value::Object(more)) => merge(inner, more),
            (Some(Value::Array(list)), Value::Array(more)) => list.extend(more),
            (_, value) => drop(keys.insert(key, value)),
        }
    }
}
