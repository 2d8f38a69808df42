//! The conditions of routes: paths, methods, headers and parameters.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use weir_document::Section;
use weir_nginx::pcre::literal;

use crate::objects::{PathCondition, RequestConditions, section};
use crate::specs::{GrpcMethodMatch, MatchSpec, MethodMatch, ValueMatch};

const REGEX: &str = "RegularExpression";

impl RequestConditions {
    pub(crate) fn from_spec(spec: &MatchSpec) -> RequestConditions {
        let path = match (&spec.path, &spec.method) {
            (_, Some(MethodMatch::Grpc(method))) => grpc_path(method),
            (Some(path), _) if path.r#type == "Exact" => PathCondition::exact(&path.value),
            (Some(path), _) if path.r#type == REGEX => PathCondition::Regex(whole(&path.value)),
            (path, _) => PathCondition::prefix(path.as_ref().map_or("", |path| &path.value)),
        };
        RequestConditions {
            path,
            method: match &spec.method {
                Some(MethodMatch::Http(method)) => Some(method.clone()),
                _ => None,
            },
            headers: compile_tests(&spec.headers, str::to_ascii_lowercase),
            query: compile_tests(&spec.query_params, str::to_owned),
        }
    }

    /// Replaces its expressions, which may be invalid, by conditions that match at least as much.
    pub(crate) fn widen(&mut self) {
        if let PathCondition::Regex(pattern) = &mut self.path {
            let inner = pattern
                .strip_prefix("^(?:")
                .and_then(|rest| rest.strip_suffix(")$"));
            let mut start = literal(inner.unwrap_or("")).0;
            start.truncate(start.floor_char_boundary(64));
            *pattern = format!("^{}", regex::escape(&start));
        }
        for test in self.headers.iter_mut().chain(&mut self.query) {
            if test.get(key!("site.route.header", "regex")).is_some() {
                *test = table!("site.route.header", {"name": test["name"], "present": true});
            }
        }
    }

    /// Returns the keys of a route with these conditions.
    pub(crate) fn keys(&self) -> Section {
        let mut keys = self.path.keys();
        let others = table!("site.route", {
            "method": self.method, "header": self.headers, "query": self.query,
        });
        keys.extend(section(others));
        keys
    }
}

impl PathCondition {
    pub(crate) fn exact(path: &str) -> PathCondition {
        PathCondition::Exact(decoded(path))
    }

    pub(crate) fn prefix(path: &str) -> PathCondition {
        PathCondition::Prefix(decoded(path.trim_end_matches('/')))
    }

    pub(crate) fn matches_all(&self) -> bool {
        match self {
            PathCondition::Prefix(prefix) => prefix.is_empty(),
            PathCondition::Location(location) => location.paths.iter().any(Self::matches_all),
            other => *other == PathCondition::Rest,
        }
    }

    /// Returns the keys of a route for these paths.
    pub(crate) fn keys(&self) -> Section {
        if self.matches_all() {
            return Section::new();
        }
        section(match self {
            PathCondition::Exact(path) => table!("site.route", {"path": path}),
            PathCondition::Prefix(prefix) => {
                table!("site.route", {"path": prefix, "path_prefix": format!("{prefix}/")})
            }
            PathCondition::Beginning(prefix) => table!("site.route", {"path_prefix": prefix}),
            PathCondition::Regex(pattern) | PathCondition::AnyService(pattern) => {
                table!("site.route", {"path_regex": pattern})
            }
            PathCondition::Location(location) => match &location.paths[..] {
                [only] => return only.keys(),
                several => keys_of_any(several),
            },
            PathCondition::Rest => Value::Null,
        })
    }
}

fn keys_of_any(paths: &[PathCondition]) -> Value {
    let mut lists: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (key, value) in paths.iter().flat_map(PathCondition::keys) {
        let list = lists.entry(key).or_default();
        list.extend(value.as_str().map(str::to_owned));
    }
    json!(lists)
}

fn grpc_path(spec: &GrpcMethodMatch) -> PathCondition {
    const ANY: &str = "[^/]+";
    match (spec.service.as_deref(), spec.method.as_deref()) {
        (service, method) if spec.r#type == REGEX => {
            let service = service.unwrap_or(ANY);
            let method = method.unwrap_or(ANY);
            PathCondition::Regex(format!("^/(?:{service})/(?:{method})$"))
        }
        (Some(service), Some(method)) => PathCondition::Exact(format!("/{service}/{method}")),
        (Some(service), None) => PathCondition::Prefix(format!("/{service}")),
        // The name of a method has only letters, digits and underscores.
        (None, Some(method)) => PathCondition::AnyService(format!("^/{ANY}/{method}$")),
        (None, None) => PathCondition::Prefix(String::new()),
    }
}

/// Returns the tests of headers or parameters, sorted. Of several for one name, the first counts.
fn compile_tests(specs: &[ValueMatch], normalise: fn(&str) -> String) -> Vec<Value> {
    let by_name: BTreeMap<String, &ValueMatch> = specs
        .iter()
        .rev()
        .map(|spec| (normalise(&spec.name), spec))
        .collect();
    let tests = by_name.into_iter().map(|(name, spec)| match &*spec.r#type {
        REGEX => table!("site.route.header", {"name": name, "regex": whole(&spec.value)}),
        _ => table!("site.route.header", {"name": name, "value": spec.value}),
    });
    tests.collect()
}

/// Returns an expression that must match a whole text.
fn whole(pattern: &str) -> String {
    format!("^(?:{pattern})$")
}

/// Returns a path without percent-encoding, as routes compare it.
pub(crate) fn decoded(path: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8();
    decoded.unwrap_or(path.into()).into_owned()
}
