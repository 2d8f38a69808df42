//! Lets the state that a document keeps follow a rename: the states of a group's backends, the
//! entries of shard rules, and the addresses that nodes have given to a listener.
//!
//! [`weir_planner::renames`] defines a rename. Objects from Kubernetes are left out, because all of
//! their keys come from there.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use weir_config::PREVIOUS_NAMES_MAX;
use weir_planner::renames;

use super::apply::{OperationError, misshapen};
use super::merge::merged;
use super::{Document, Entry, Family, ObjectPath, Section, backend_address};

/// The key of a listener that lists the names it had, oldest first.
pub const PREVIOUS_NAMES_KEY: &str = "previous_names";

/// The objects that a change renames, each by its old path.
#[derive(Default)]
pub(super) struct Renames {
    /// The backends of renamed groups that keep their ids and addresses.
    backends: BTreeMap<ObjectPath, ObjectPath>,
    listeners: BTreeMap<ObjectPath, ObjectPath>,
    /// Groups and shard rules.
    destinations: BTreeMap<ObjectPath, ObjectPath>,
}

/// An object that exists in only one of two documents.
struct RenameCandidate<'d> {
    document: &'d Document,
    path: &'d ObjectPath,
    entry: &'d Entry,
}

impl Renames {
    /// Finds the renames by looking at the objects that differ.
    pub(super) fn between(before: &Document, after: &Document) -> Renames {
        let mut removed = Vec::new();
        let mut added = Vec::new();
        for (path, old, new) in after.differences_from(before) {
            let (list, document, entry) = match (old, new) {
                (Some(old), None) => (&mut removed, before, old),
                (None, Some(new)) => (&mut added, after, new),
                _ => continue,
            };
            let is_followed = matches!(
                path,
                ObjectPath::Group(_) | ObjectPath::Listener(_) | ObjectPath::Shard(_)
            );
            if is_followed && !path.is_from_kubernetes() {
                list.push(RenameCandidate {
                    document,
                    path,
                    entry,
                });
            }
        }
        removed.sort_by_key(|candidate| candidate.entry.order);
        added.sort_by_key(|candidate| candidate.entry.order);

        let mut found = Renames::default();
        for (old, new) in renames::find(&removed, &added, RenameCandidate::addresses) {
            match (removed[old].path, added[new].path) {
                (from @ ObjectPath::Group(old), to @ ObjectPath::Group(new)) => {
                    found.destinations.insert(from.clone(), to.clone());
                    found
                        .backends
                        .extend(same_backends(before, old, after, new));
                }
                (old, new) => {
                    found.listeners.insert(old.clone(), new.clone());
                }
            }
        }
        let new_rules = rules_by_source(&added);
        for (source, old) in rules_by_source(&removed) {
            if let (&[old], Some(&[new])) = (&old[..], new_rules.get(&source).map(Vec::as_slice)) {
                found.destinations.insert(old.clone(), new.clone());
            }
        }
        found
    }

    /// Returns the path that a backend or a shard rule has after the change.
    pub(super) fn renamed_path<'p>(&'p self, path: &'p ObjectPath) -> &'p ObjectPath {
        let renamed = match path {
            ObjectPath::Shard(_) => &self.destinations,
            _ => &self.backends,
        };
        renamed.get(path).unwrap_or(path)
    }

    /// Returns the path of a backend after the change, also if the change leaves it out.
    pub(super) fn in_renamed_group(&self, backend: &ObjectPath) -> ObjectPath {
        let renamed = backend.parent().and_then(|old| self.destinations.get(&old));
        match (renamed, backend.name()) {
            (Some(ObjectPath::Group(new)), Some(id)) => {
                Family::Backends(Arc::clone(new)).member(id)
            }
            _ => backend.clone(),
        }
    }

    /// Returns the name that a shard rule has after the change.
    pub(super) fn rule_name(&self, name: &Arc<str>) -> Arc<str> {
        let renamed = self.destinations.get(&ObjectPath::Shard(Arc::clone(name)));
        Arc::clone(renamed.and_then(ObjectPath::name).unwrap_or(name))
    }

    /// Gives the group or rule in the entry of a shard key its new name.
    pub(super) fn update_destination(&self, destination: &mut Section) {
        for (key, family) in [("group", Family::Groups), ("shard", Family::Shards)] {
            if let Some(Value::String(name)) = destination.get_mut(key)
                && let Some(renamed) = self.destinations.get(&family.member(name))
                && let Some(new_name) = renamed.name()
            {
                *name = new_name.to_string();
            }
        }
    }
}

/// Groups the shard rules by their `key`, which identifies a rule if no other one has it.
fn rules_by_source<'d>(
    candidates: &[RenameCandidate<'d>],
) -> BTreeMap<String, Vec<&'d ObjectPath>> {
    let mut rules = BTreeMap::<_, Vec<_>>::new();
    for RenameCandidate { path, entry, .. } in candidates {
        if let (ObjectPath::Shard(_), Some(source)) = (path, entry.value.get("key")) {
            rules.entry(source.to_string()).or_default().push(*path);
        }
    }
    rules
}

impl<'d> RenameCandidate<'d> {
    /// Returns the addresses of a listener or of a group's backends, each with the kind of object.
    fn addresses(&self) -> Vec<(Family, &'d str)> {
        let addresses: Vec<&Value> = match (self.path, self.entry.value.get("address")) {
            (ObjectPath::Group(name), _) => {
                let backends = self.document.sorted(&Family::Backends(Arc::clone(name)));
                let entries = backends.into_iter().map(|(_, entry)| entry);
                entries
                    .filter_map(|entry| backend_address(&entry.value))
                    .collect()
            }
            (_, Some(Value::Array(addresses))) => addresses.iter().collect(),
            (_, address) => address.into_iter().collect(),
        };
        let strings = addresses.into_iter().filter_map(Value::as_str);
        strings.map(|text| (self.path.family(), text)).collect()
    }
}

/// Returns `document` with the state that its renamed objects had in `before`.
pub(super) fn inherit_state(mut document: Document, before: &Document) -> Document {
    let renames = Renames::between(before, &document);
    for (old, new) in &renames.backends {
        if let Some(entry) = document.entries.get_mut(new) {
            let value = merged(new, &entry.value, before.value(old), true);
            Arc::make_mut(entry).value = value;
        }
    }
    for (old, new) in &renames.listeners {
        if let Some(entry) = document.entries.get_mut(new) {
            let names = previous_names(before, old, new);
            let value = &mut Arc::make_mut(entry).value;
            value.insert(PREVIOUS_NAMES_KEY.to_owned(), names.into());
        }
    }
    document
}

/// Rejects a new listener that reuses a previous name of another listener. On every node whose
/// `listen` still has that name, it would take over the other listener's address and its clients.
pub(super) fn check_new_names(after: &Document, before: &Document) -> Result<(), OperationError> {
    for (path, entry) in after.family_entries(&Family::Listeners) {
        for name in listed_names(&entry.value) {
            let taker = Family::Listeners.member(name);
            if taker != *path && after.contains(&taker) && !before.contains(&taker) {
                let problem = format!("has {name:?}, which is the name of a new listener");
                let fix = "choose another name, or set previous_names = [] once no node has that \
                           name in `listen`";
                return misshapen(path, PREVIOUS_NAMES_KEY, &problem, fix);
            }
        }
    }
    Ok(())
}

fn listed_names(listener: &Section) -> impl Iterator<Item = &str> {
    let listed = match listener.get(PREVIOUS_NAMES_KEY) {
        Some(Value::Array(names)) => &names[..],
        Some(name) => std::slice::from_ref(name),
        None => &[],
    };
    listed.iter().filter_map(Value::as_str)
}

/// Returns the previous names of the listener that had the path `old`.
fn previous_names(before: &Document, old: &ObjectPath, new: &ObjectPath) -> Vec<String> {
    let mut names: Vec<String> = before
        .value(old)
        .into_iter()
        .flat_map(listed_names)
        .filter(|name| {
            [old, new]
                .iter()
                .all(|path| path.family().member(name) != **path)
        })
        .chain(old.name().map(|name| &**name))
        .map(str::to_owned)
        .collect();
    if names.len() > PREVIOUS_NAMES_MAX {
        // A file that was never updated has the first name.
        names.remove(1);
    }
    names
}

/// Returns the old and the new path of each backend that two groups have in common.
fn same_backends(
    before: &Document,
    old_group: &Arc<str>,
    after: &Document,
    new_group: &Arc<str>,
) -> Vec<(ObjectPath, ObjectPath)> {
    let old_family = Family::Backends(Arc::clone(old_group));
    let new_family = Family::Backends(Arc::clone(new_group));
    before
        .family_entries(&old_family)
        .filter_map(|(old, entry)| {
            let new = new_family.member(old.name()?);
            let is_same = backend_address(after.value(&new)?) == backend_address(&entry.value);
            is_same.then(|| (old.clone(), new))
        })
        .collect()
}
