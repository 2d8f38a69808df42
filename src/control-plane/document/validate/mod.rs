//! Validates a document, and reports errors by object and field.

pub(super) mod damage;
pub mod footprint;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde_json::Value;
use weir_config::{
    BackendChanges, Config, ConfigErrors, KUBERNETES_PREFIX, MapChanges, Object, ObjectChanges,
    Problem, ProblemKind, SITE_DEFAULTS, ShardChanges, add_replacements, removed_keys,
};
use weir_planner::compile::RejectedBackend;

use self::damage::Damage;
use super::difference::Difference;
use super::path::{Family, ObjectPath};
use super::{
    DRAIN_KEYS, Document, Entry, HEALTH_KEY, LISTS, Operation, Section, backend_address,
    changed_keys,
};
use crate::shards::shared_map::SharedMap;

/// Maximum number of changed objects that are validated without the rest of the document. With
/// more, validating everything may be as fast.
const CHANGED_MAX: usize = 1000;

/// An error in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ObjectError {
    /// `None` if the error is not in an object.
    pub object: Option<ObjectPath>,
    pub field: String,
    pub problem: String,
    pub fix: String,
    /// The object that the field refers to, if the error is that it does not exist.
    pub missing: Option<Box<ObjectPath>>,
}

impl ObjectError {
    #[must_use]
    pub fn new(
        object: &ObjectPath,
        field: impl Into<String>,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> ObjectError {
        ObjectError {
            object: Some(object.clone()),
            ..ObjectError::in_field(field, problem, &fix.into())
        }
    }

    /// Returns an error in a field that belongs to no object, such as one of a request.
    #[must_use]
    pub fn in_field(
        field: impl Into<String>,
        problem: impl Into<String>,
        fix: &str,
    ) -> ObjectError {
        ObjectError {
            object: None,
            field: field.into(),
            problem: problem.into(),
            fix: fix.to_owned(),
            missing: None,
        }
    }
}

impl From<&RejectedBackend> for ObjectError {
    fn from(rejected: &RejectedBackend) -> ObjectError {
        let family = Family::Backends(Arc::clone(&rejected.group));
        ObjectError::new(
            &family.member(&rejected.backend),
            "address",
            format!("{} {}", rejected.address, rejected.rejection),
            rejected.rejection.fix(),
        )
    }
}

impl From<Problem> for ObjectError {
    fn from(problem: Problem) -> ObjectError {
        ObjectError {
            object: problem.file.parse().ok(),
            field: problem.key,
            problem: problem.what,
            fix: problem.fix,
            missing: missing_object(&problem.kind).map(Box::new),
        }
    }
}

fn missing_object(kind: &ProblemKind) -> Option<ObjectPath> {
    match kind {
        ProblemKind::UnknownName { list, name } => LISTS
            .iter()
            .find(|(key, _)| key == list)
            .map(|(_, family)| family.member(name)),
        ProblemKind::UnknownCertificate(name) => Some(Family::Certificates.member(name)),
        ProblemKind::UnknownKey
        | ProblemKind::UnreachableRoute
        | ProblemKind::ClosedRoute { .. }
        | ProblemKind::MistypedEntry
        | ProblemKind::UnusedGroup(_)
        | ProblemKind::UnusedShard(_)
        | ProblemKind::Other => None,
    }
}

impl fmt::Display for ObjectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(object) = &self.object {
            write!(f, "{object}: ")?;
        }
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        write!(f, "{}; fix: {}", self.problem, self.fix)
    }
}

/// Returns the configuration that a document describes.
///
/// # Errors
/// Returns every error in the configuration.
pub fn validate(process: &Section, document: &Document) -> Result<Config, Vec<ObjectError>> {
    let mut settings = Section::from_iter(crate::split::joined_settings(process, document));
    if Damage::closes_all_listeners(document) {
        settings.insert("listener".to_owned(), Value::Array(Vec::new()));
    }
    let root = Object {
        path: &ObjectPath::Settings,
        name: None,
        value: Cow::Owned(settings),
        secrets: None,
        parts: LISTS
            .iter()
            .map(|(key, family)| (*key, objects(document, family)))
            .collect(),
    };
    weir_config::load_objects(&root).map_err(object_errors)
}

/// Returns the configuration that `after` describes. `config` must be the one that `before`
/// describes. It shares all objects that the change does not touch, and mostly they are not read.
///
/// # Errors
/// Returns every error in the configuration.
pub fn validate_change(
    process: &Section,
    before: &Document,
    config: &Config,
    after: &Document,
) -> Result<Config, Vec<ObjectError>> {
    let changed = changes(before, after).and_then(|changes| config.changed(&changes));
    match changed {
        Some(config) => Ok(config),
        None => Ok(validate(process, after)?.sharing(config)),
    }
}

/// Checks that a change closes no further route. Only a configuration that is already stored may
/// have closed routes, and so may the sites of Kubernetes, which combine resources of many authors.
///
/// # Errors
/// The routes that the change would close.
pub fn require_open_routes(before: &Config, after: &Config) -> Result<(), Vec<ObjectError>> {
    let is_new = |warning: &&Problem| match &warning.kind {
        ProblemKind::ClosedRoute { owner } => {
            !owner.starts_with(KUBERNETES_PREFIX) && !before.warnings.contains(warning)
        }
        _ => false,
    };
    let closed = after.warnings.iter().filter(is_new).cloned();
    let errors: Vec<_> = closed.map(ObjectError::from).collect();
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

/// Checks that commands add no entry to a shard rule that does not fit the type of its key. A file,
/// an undo and an abort may, because they can bring back what an earlier version has accepted.
///
/// # Errors
/// The first such entries of each rule.
pub fn require_fitting_entries(
    before: &Config,
    after: &Config,
    ops: &[Operation],
) -> Result<(), Vec<ObjectError>> {
    let mut errors = Vec::new();
    let written: BTreeSet<&ObjectPath> = ops
        .iter()
        .filter(|op| !matches!(op, Operation::AbortHandover { .. }))
        .map(Operation::path)
        .collect();
    let previous = before.shards.objects_not_in(&after.shards);
    let previous: BTreeMap<_, _> = previous.map(|rule| (&rule.name, &**rule)).collect();
    for rule in after.shards.objects_not_in(&before.shards) {
        let path = Family::Shards.member(&rule.name);
        if written.contains(&path) {
            for entry in rule.new_mistyped_entries(previous.get(&rule.name).copied()) {
                errors.push(ObjectError::new(&path, entry.list, entry.what, entry.fix));
            }
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors)
    }
}

/// The objects that differ between two documents, by the objects that `config` reads as a whole.
#[derive(Default)]
struct Differing<'d> {
    overload: Option<&'d Section>,
    backends: BTreeMap<&'d str, Vec<Difference<'d>>>,
    certificates: BTreeSet<ObjectPath>,
    groups: BTreeSet<ObjectPath>,
    shards: BTreeSet<ObjectPath>,
    sites: BTreeSet<ObjectPath>,
}

impl<'d> Differing<'d> {
    /// Returns `None` if there are many differences, or rare ones that may affect all objects.
    fn between(before: &'d Document, after: &'d Document) -> Option<Differing<'d>> {
        let mut differing = Differing::default();
        // The order of sites and groups decides nothing, and one that is added in the middle of a
        // file moves all later ones. So they keep their positions in the configuration.
        let differences = after
            .differences_from(before)
            .filter(|difference| match difference {
                (ObjectPath::Group(_) | ObjectPath::Site(_), Some(old), Some(new)) => {
                    old.value != new.value || old.secrets != new.secrets
                }
                _ => true,
            });
        for (number, difference) in differences.enumerate() {
            let (path, old, new) = difference;
            let stays = match (old, new) {
                (Some(old), Some(new)) => old.order == new.order,
                (None, Some(new)) => new.order >= before.next_order(&path.family()),
                (_, None) => true,
            };
            match path {
                ObjectPath::Backend { group, .. } => {
                    if !stays {
                        differing.groups.extend(path.parent());
                    }
                    let backends = differing.backends.entry(group).or_default();
                    backends.push(difference);
                }
                ObjectPath::Certificate(_) if stays && new.is_some() => {
                    differing.certificates.insert(path.clone());
                }
                ObjectPath::Group(_) => {
                    differing.groups.insert(path.clone());
                }
                ObjectPath::Route { site, .. } if **site != *SITE_DEFAULTS => {
                    differing.sites.extend(path.parent());
                }
                ObjectPath::Settings => {
                    let settings = &new?.value;
                    if changed_keys(&old?.value, settings).any(|key| key != "overload") {
                        return None;
                    }
                    differing.overload = Some(settings.get("overload")?.as_object()?);
                }
                ObjectPath::Shard(_) if stays && new.is_some() => {
                    differing.shards.insert(path.clone());
                }
                ObjectPath::Site(_) if !path.is_site_defaults() => {
                    differing.sites.insert(path.clone());
                }
                _ => return None,
            }
            if number == CHANGED_MAX {
                return None;
            }
        }
        Some(differing)
    }
}

/// Returns the objects that must be read to turn the configuration of `before` into that of
/// `after`; `None` if these are all.
pub(super) fn changes<'d>(before: &'d Document, after: &'d Document) -> Option<ObjectChanges<'d>> {
    let differing = Differing::between(before, after)?;
    let backends = differing.backends.into_values().filter_map(|differences| {
        let path = differences[0].0.parent()?;
        let (path, _) = after.entries.get_key_value(&path)?;
        let is_whole = differing.groups.contains(path);
        (!is_whole).then(|| backend_changes(path, differences))
    });
    let shards = entries_at(after, &differing.shards).into_iter();
    Some(ObjectChanges {
        overload: differing.overload.map(|section| Object {
            path: &"overload",
            name: None,
            value: Cow::Borrowed(section),
            secrets: None,
            parts: Vec::new(),
        }),
        backends: backends.collect(),
        certificates: objects_at(after, &differing.certificates),
        groups: objects_at(after, &differing.groups),
        shards: shards
            .map(|(path, entry)| shard_changes(path, before.entries.get(path), entry))
            .collect(),
        sites: objects_at(after, &differing.sites),
        removed_groups: removed(before, after, &differing.groups),
        removed_sites: removed(before, after, &differing.sites),
        path_of_group: |name| Family::Groups.member(name).to_string(),
        path_of_shard: |name| Family::Shards.member(name).to_string(),
    })
}

/// Returns the objects at those of these paths that only `before` has, without their parts.
fn removed<'d>(
    before: &'d Document,
    after: &Document,
    paths: &BTreeSet<ObjectPath>,
) -> Vec<Object<'d>> {
    paths
        .iter()
        .filter(|path| !after.contains(path))
        .filter_map(|path| before.entries.get_key_value(path))
        .map(|(path, entry)| object(path, entry, Vec::new()))
        .collect()
}

/// Returns a shard rule with only those entries of its maps that must be read.
fn shard_changes<'d>(
    path: &'d ObjectPath,
    before: Option<&Arc<Entry>>,
    entry: &'d Entry,
) -> ShardChanges<'d> {
    let Some((map, previous)) = entry.map().zip(before.and_then(|before| before.map())) else {
        return ShardChanges {
            rule: object(path, entry, Vec::new()),
            map: None,
            handover_map: None,
        };
    };
    let (changes, entries) = map_changes(map, previous);
    let (handover_map, of_handover) = entry
        .handover_map()
        .map(|handover_map| map_changes(handover_map, map))
        .unzip();
    ShardChanges {
        rule: Object {
            path,
            name: path.name().map(|name| (path.name_key(), &**name)),
            value: Cow::Owned(entry.with_lists(Some(entries), of_handover)),
            secrets: None,
            parts: Vec::new(),
        },
        map: Some(changes),
        handover_map,
    }
}

/// Returns the places where `map` differs from `other`, and a list of its entries at those places.
fn map_changes(map: &SharedMap, other: &SharedMap) -> (MapChanges, Value) {
    let length = map.len();
    let differences = map.differences(other);
    let mut positions: Vec<usize> = differences.take_while(|at| *at < length).collect();
    // An empty list is an error.
    if positions.is_empty() && length > 0 {
        positions.push(0);
    }
    let entries = positions.iter().map(|at| map.entry(*at)).collect();
    (MapChanges { positions, length }, entries)
}

fn backend_changes<'d>(
    group: &'d ObjectPath,
    differences: Vec<Difference<'d>>,
) -> BackendChanges<'d> {
    let gone = differences.iter().filter(|(_, _, new)| new.is_none());
    let removed = gone
        .filter_map(|(path, ..)| path.name().map(|id| &**id))
        .collect();
    let mut written: Vec<(&ObjectPath, &Entry)> = differences
        .into_iter()
        .filter_map(|(path, _, new)| Some((path, &**new?)))
        .collect();
    written.sort_unstable_by_key(|(path, entry)| (entry.order, *path));
    let backends = written
        .into_iter()
        .map(|(path, entry)| object(path, entry, Vec::new()));
    BackendChanges {
        group: Object {
            path: group,
            name: group.name().map(|name| (group.name_key(), &**name)),
            value: Cow::Owned(Section::new()),
            secrets: None,
            parts: vec![("backend", backends.collect())],
        },
        removed,
    }
}

fn object_errors(errors: ConfigErrors) -> Vec<ObjectError> {
    let ConfigErrors { errors, more } = errors;
    let mut problems: Vec<ObjectError> = errors.into_iter().map(ObjectError::from).collect();
    if more > 0 {
        problems.push(ObjectError {
            object: None,
            field: String::new(),
            problem: format!("there are {more} more errors"),
            fix: "correct these first".to_owned(),
            missing: None,
        });
    }
    problems
}

/// Returns the members of a family in order, with their parts.
fn objects<'d>(document: &'d Document, family: &Family) -> Vec<Object<'d>> {
    let members = document.sorted(family).into_iter();
    members
        .map(|(path, entry)| with_parts(document, path, entry))
        .collect()
}

/// Returns the objects at those of these paths that exist, in order, with their parts.
fn objects_at<'d>(document: &'d Document, paths: &BTreeSet<ObjectPath>) -> Vec<Object<'d>> {
    entries_at(document, paths)
        .into_iter()
        .map(|(path, entry)| with_parts(document, path, entry))
        .collect()
}

fn entries_at<'d>(
    document: &'d Document,
    paths: &BTreeSet<ObjectPath>,
) -> Vec<(&'d ObjectPath, &'d Arc<Entry>)> {
    let mut known: Vec<_> = paths
        .iter()
        .filter_map(|path| document.entries.get_key_value(path))
        .collect();
    known.sort_unstable_by_key(|(path, entry)| (entry.order, *path));
    known
}

fn with_parts<'d>(document: &'d Document, path: &'d ObjectPath, entry: &'d Entry) -> Object<'d> {
    let parts = super::child_list(path)
        .into_iter()
        .map(|(key, family)| (key, objects(document, &family)));
    object(path, entry, parts.collect())
}

fn object<'d>(
    path: &'d ObjectPath,
    entry: &'d Entry,
    parts: Vec<(&'static str, Vec<Object<'d>>)>,
) -> Object<'d> {
    let value = &entry.value;
    // A backend without an `id` is identified by its address.
    let address = backend_address(value);
    let name = path.name().map(|name| (path.name_key(), &**name));
    let mut settings = health_settings(path, entry.whole_value());
    if matches!(path, ObjectPath::Group(_)) && removed_keys(value).next().is_some() {
        add_replacements(settings.to_mut());
    }
    Object {
        path,
        name: name.filter(|(key, name)| {
            *key != "id" || address.and_then(|address| address.as_str()) != Some(name)
        }),
        secrets: Some(&entry.secrets),
        value: settings,
        parts,
    }
}

/// Returns the settings of a backend as the planner sees them: a failed one is in maintenance. An
/// invalid state stays, so that it is reported, because it is the one that would be stored.
fn health_settings<'s>(path: &ObjectPath, mut settings: Cow<'s, Section>) -> Cow<'s, Section> {
    let has_failed = settings
        .get(HEALTH_KEY)
        .is_some_and(|health| health == "failed");
    if has_failed && matches!(path, ObjectPath::Backend { .. }) {
        let value = settings.to_mut();
        value.remove(HEALTH_KEY);
        if has_valid_state(path, value) {
            value.insert("state".into(), "maint".into());
            for key in DRAIN_KEYS {
                value.remove(key);
            }
        }
    }
    settings
}

/// Reports whether the state of a backend and the keys of its drain are valid.
fn has_valid_state(path: &ObjectPath, backend: &Section) -> bool {
    let mut state: Section = backend
        .iter()
        .filter(|(key, _)| *key == "state" || DRAIN_KEYS.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    if state.is_empty() {
        return true;
    }
    state.insert("address".into(), "192.0.2.1:80".into());
    let object = Object {
        secrets: None,
        path,
        name: None,
        value: Cow::Owned(state),
        parts: Vec::new(),
    };
    weir_config::load_backend(&object).is_ok()
}
