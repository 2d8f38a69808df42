//! Matches the routes and certificates that have no name in a file with those of a document.
//!
//! They are named by their positions, which differ between two files. So a file that is merged
//! without pruning would replace objects that it does not mention. Instead, a route replaces the
//! one with the same conditions, a certificate the one from the same source, and all others are
//! added under free names. A file that may have edited the conditions of a route is rejected.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use serde_json::Value;
use weir_config::is_default_route_name;

use super::apply::{OperationError, default_route_name, misshapen};
use super::{Document, Entry, Family, ObjectPath, Section};

const CERTIFICATE_PREFIX: &str = "certificate-";

const CERTIFICATE_SOURCES: [&str; 2] = ["cert_file", "certificate"];

const ROUTE_CONDITIONS: [&str; 12] = [
    "client_address",
    "client_certificate",
    "header",
    "host",
    "method",
    "not",
    "path",
    "path_prefix",
    "path_regex",
    "query",
    "sni",
    "target",
];

/// Returns the paths of what has no name in the section of a file at `path`.
pub(super) fn find(path: &ObjectPath, section: &Section) -> Vec<ObjectPath> {
    let has_name = section.contains_key("name") || section.contains_key("names");
    match (path, section.get("route")) {
        (ObjectPath::Certificate(_), _) if !has_name => vec![path.clone()],
        (ObjectPath::Site(site), Some(Value::Array(routes))) => {
            let family = Family::Routes(Arc::clone(site));
            routes
                .iter()
                .enumerate()
                .filter(|(_, route)| route.get("name").is_none())
                .map(|(index, _)| family.member(&default_route_name(site, index)))
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Returns `file` with its unnamed objects at the paths that they have, or get, in `document`.
pub(super) fn matched<'f>(file: &'f Document, document: &Document) -> Cow<'f, Document> {
    let mut unnamed: BTreeSet<&ObjectPath> = file.unnamed.iter().collect();
    if unnamed.is_empty() {
        return Cow::Borrowed(file);
    }
    for name in certificate_references(file) {
        unnamed.remove(&Family::Certificates.member(name));
    }
    let families: BTreeSet<Family> = unnamed.iter().map(|path| path.family()).collect();
    let moves: Vec<_> = families
        .iter()
        .flat_map(|family| moves_in(family, file, &unnamed, document))
        .collect();

    let mut matched = file.clone();
    for (from, _) in &moves {
        matched.entries.remove(*from);
    }
    for (from, to) in moves {
        matched.insert(to, Arc::clone(&file.entries[from]));
    }
    Cow::Owned(matched)
}

/// Rejects a file that adds one unnamed route to a site and omits another. If the new route is an
/// edit, the old one would stay in front of it and bypass its rules. If it is not, replacing the
/// old one would remove a route that the file does not mention.
pub(super) fn check_routes(file: &Document, document: &Document) -> Result<(), OperationError> {
    let families: BTreeSet<Family> = file.unnamed.iter().map(ObjectPath::family).collect();
    let file = matched(file, document);
    for family in &families {
        if let Family::Routes(_) = family
            && unnamed_only_in(&file, document, family).is_some()
            && let Some(omitted) = unnamed_only_in(document, &file, family)
        {
            let problem = "may be an old version of a route without a name that the file adds";
            let fix = "use --prune or remove it first; to keep both, name the new route";
            return misshapen(omitted, "", problem, fix);
        }
    }
    Ok(())
}

/// Returns a member of a family that has a default name and that the `other` document lacks.
fn unnamed_only_in<'d>(
    document: &'d Document,
    other: &Document,
    family: &'d Family,
) -> Option<&'d ObjectPath> {
    let mut paths = document.family_entries(family).map(|(path, _)| path);
    paths.find(|path| has_default_name(path) && !other.contains(path))
}

/// Returns the unnamed members of a family that need another path, each with that path.
fn moves_in<'f>(
    family: &Family,
    file: &'f Document,
    unnamed: &BTreeSet<&ObjectPath>,
    document: &Document,
) -> Vec<(&'f ObjectPath, ObjectPath)> {
    let mut known: HashMap<String, VecDeque<&ObjectPath>> = HashMap::new();
    for (path, entry) in document.sorted(family) {
        if has_default_name(path) && (unnamed.contains(path) || !file.contains(path)) {
            let paths = known.entry(identity(family, entry)).or_default();
            paths.push_back(path);
        }
    }
    let mut last_number = 0;
    let mut moves = Vec::new();
    for (path, entry) in file.sorted(family) {
        if !unnamed.contains(path) {
            continue;
        }
        let Some(name) = path.name() else {
            continue;
        };
        let same = known.get_mut(&identity(family, entry));
        let target = match same.and_then(VecDeque::pop_front) {
            Some(same) => same.clone(),
            None if !document.contains(path) => continue,
            None => loop {
                last_number += 1;
                let prefix = name.trim_end_matches(|last: char| last.is_ascii_digit());
                let free = family.member(&format!("{prefix}{last_number}"));
                if !document.contains(&free) && !file.contains(&free) {
                    break free;
                }
            },
        };
        if target != *path {
            moves.push((path, target));
        }
    }
    moves
}

fn has_default_name(path: &ObjectPath) -> bool {
    match path {
        ObjectPath::Certificate(name) => name
            .strip_prefix(CERTIFICATE_PREFIX)
            .is_some_and(|number| number.parse::<u32>().is_ok()),
        ObjectPath::Route { name, .. } => is_default_route_name(name),
        _ => false,
    }
}

/// Returns the conditions of a route or the source of a certificate, whatever their order.
fn identity(family: &Family, entry: &Entry) -> String {
    let keys = match family {
        Family::Certificates => &CERTIFICATE_SOURCES[..],
        _ => &ROUTE_CONDITIONS,
    };
    let mut lines = Vec::new();
    for key in keys {
        match entry.value.get(*key) {
            Some(Value::Array(items)) => {
                lines.extend(items.iter().map(|item| format!("{key} {item}")));
            }
            Some(item) => lines.push(format!("{key} {item}")),
            None => {}
        }
    }
    lines.sort_unstable();
    lines.join("\n")
}

/// Returns the default names by which sites and listeners refer to certificates. These
/// certificates must keep their names.
fn certificate_references(file: &Document) -> Vec<&str> {
    let sites = file.family_entries(&Family::Sites);
    let listeners = file.family_entries(&Family::Listeners);
    let mut values: Vec<&Value> = sites
        .filter_map(|(_, site)| site.value.get("certificate"))
        .chain(listeners.filter_map(|(_, listener)| listener.value.get("tls")))
        .collect();
    let mut names = Vec::new();
    while let Some(value) = values.pop() {
        match value {
            Value::Array(items) => values.extend(items),
            Value::Object(keys) => values.extend(keys.values()),
            Value::String(name) if name.starts_with(CERTIFICATE_PREFIX) => names.push(&**name),
            _ => {}
        }
    }
    names
}
