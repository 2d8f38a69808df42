//! Merges a configuration file into a document, so that a file can be the source of a store.
//!
//! An object of the file replaces that of the document, because a key that was removed from the
//! file should get its default again. What operators and health checks have changed in a running
//! system is not part of a file, so it stays: drains, maintenance, handovers, moved keys, and
//! without pruning the values that commands have added. If `listen` in the file gives a listener
//! another address on this node, the document keeps the address that is meant for all nodes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weir_config::BackendAddress;

use super::acme_records::{ORDER_KEYS, differ_in_order_state, keep_account};
use super::difference::changed_keys;
use super::renames::{PREVIOUS_NAMES_KEY, Renames};
use super::{DRAIN_KEYS, Document, Entry, Family, HEALTH_KEY, ObjectPath, Section, Split, unnamed};
use crate::shards::kept_entries;

/// The states of backends, by path. A state consists of the keys in [`STATE_KEYS`]. That of a shard
/// rule has the keys that commands and rebalancing have moved.
pub type BackendStates = BTreeMap<String, Section>;

/// The keys of a backend that are changed in a running system, and stay when the file is read
/// again.
pub(super) const STATE_KEYS: [&str; 5] = [
    "state",
    DRAIN_KEYS[0],
    DRAIN_KEYS[1],
    DRAIN_KEYS[2],
    HEALTH_KEY,
];

/// The key for the state that the file gives a backend, if an operator has changed it. Without
/// `state` beside it, the operator has set the backend ready.
const INSTEAD_OF: &str = "instead_of";

/// The position number of a new member until its actual position is known.
const NEW: u32 = u32::MAX;

pub(super) fn merge(document: &mut Document, file: &Split, prune: bool) {
    let own: Vec<&str> = own_addresses(&file.process).collect();
    let has_kubernetes = file.process.contains_key("kubernetes");
    let file = if prune {
        Cow::Borrowed(&file.document)
    } else {
        unnamed::matched(&file.document, document)
    };
    let before = document.clone();
    let mut families = BTreeSet::new();
    for (path, old, entry) in file.differences_from(&before) {
        let Some(entry) = entry else {
            let stays = old.is_some_and(|old| old.is_automatic())
                || has_kubernetes && path.is_from_kubernetes();
            if prune && !stays {
                document.entries.remove(path);
            }
            continue;
        };
        families.insert(path.family());
        let mut value = merged(path, &entry.value, old.map(|old| &old.value), prune);
        if let (ObjectPath::Listener(name), Some(old)) = (path, old)
            && own.contains(&&**name)
        {
            let address = old.value.get("address").cloned();
            value.extend(address.map(|address| ("address".to_owned(), address)));
        }
        let order = old.map_or(NEW, |old| old.order);
        let mut merged = match (path, old) {
            (ObjectPath::Shard(_), Some(old)) => kept_entries::merged(entry, old, prune),
            _ => Entry {
                secrets: entry.secrets.clone(),
                ..Entry::at(path, order, value, &entry.maps)
            },
        };
        if let Some(old) = old
            && !prune
        {
            merged.keep_marked(old);
        }
        if old.is_none_or(|old| **old != merged) {
            document.entries.insert(path.clone(), Arc::new(merged));
        }
    }
    for family in families {
        arrange(document, &family, &file);
    }
}

pub(super) fn without_states(document: &Document) -> Document {
    let mut next = document.clone();
    for (path, entry) in &document.entries {
        if matches!(path, ObjectPath::Backend { .. })
            && entry
                .value
                .keys()
                .any(|key| STATE_KEYS.contains(&key.as_str()))
            && let Some(entry) = next.entries.get_mut(path)
        {
            let value = &mut Arc::make_mut(entry).value;
            value.retain(|key, _| !STATE_KEYS.contains(&key.as_str()));
        }
    }
    next
}

pub(super) fn missing_in(document: &Document, file: &Document) -> Vec<ObjectPath> {
    let file = unnamed::matched(file, document);
    let missing = document
        .entries
        .iter()
        .filter(|(_, entry)| !entry.is_automatic())
        .map(|(path, _)| path)
        .filter(|path| {
            !file.contains(path) && path.parent().is_none_or(|parent| file.contains(&parent))
        });
    missing.cloned().collect()
}

/// Returns the states by the paths that the backends have after these `renames`.
pub(super) fn states_since(
    document: &Document,
    file: &Document,
    renames: &Renames,
) -> BackendStates {
    let rules = document
        .family_entries(&Family::Shards)
        .filter_map(|(path, entry)| {
            let renamed = renames.renamed_path(path);
            let in_file = file.entries.get(path).or_else(|| file.entries.get(renamed));
            let state = kept_entries::state(entry, in_file.map(Arc::as_ref), renames)?;
            Some((renamed.to_string(), state))
        });
    let backends = document.differences_from(file).filter_map(|difference| {
        let (path @ ObjectPath::Backend { .. }, in_file, Some(entry)) = difference else {
            return None;
        };
        let keys = entry
            .value
            .iter()
            .filter(|(key, _)| STATE_KEYS.contains(&key.as_str()));
        let mut state: Section = keys.map(|(key, it)| (key.clone(), it.clone())).collect();
        let in_file = in_file.and_then(|in_file| in_file.value.get("state"));
        if state.get("state") == in_file {
            for key in ["state"].into_iter().chain(DRAIN_KEYS) {
                state.remove(key);
            }
        } else if let Some(in_file) = in_file {
            state.insert(INSTEAD_OF.to_owned(), in_file.clone());
        }
        (!state.is_empty()).then(|| (renames.renamed_path(path).to_string(), state))
    });
    rules.chain(backends).collect()
}

pub(super) fn with_states(document: &Document, states: &BackendStates) -> Document {
    let mut next = document.clone();
    for (path, state) in states {
        if let Ok(path) = path.parse::<ObjectPath>()
            && let Some(entry) = next.entries.get_mut(&path)
        {
            if let ObjectPath::Shard(_) = path {
                *entry = Arc::new(kept_entries::with_state(entry, state));
                continue;
            }
            let mut value = entry.value.clone();
            let replaced = state.get(INSTEAD_OF);
            if replaced.is_some() && replaced == value.get("state") {
                for key in ["state"].into_iter().chain(DRAIN_KEYS) {
                    value.remove(key);
                }
            }
            Arc::make_mut(entry).value = merged(&path, &value, Some(state), true);
        }
    }
    next
}

/// Returns `next` with the backends that commands have added since the file `before`, in groups
/// where they have also taken out all backends of `file`. Otherwise those would have none.
pub(super) fn with_replacements(
    mut next: Document,
    served: &Document,
    before: &Document,
    file: &Document,
) -> Document {
    let renames = Renames::between(served, &next);
    let on_trial = next.on_trial();
    // For each group that has no ready backend left, the addresses that the file lists.
    let mut emptied = BTreeMap::new();
    for (path, old, now) in served.differences_from(before) {
        let (ObjectPath::Backend { .. }, None, Some(added)) = (path, old, now) else {
            continue;
        };
        let path = renames.in_renamed_group(path);
        let group = path.family();
        let listed = emptied.entry(path.family()).or_insert_with(|| {
            let mut versions = std::iter::once(&next).chain(&on_trial);
            let is_emptied =
                has_ready(file, &group) && versions.any(|version| !has_ready(version, &group));
            let backends = file.family_entries(&group);
            is_emptied.then(|| Vec::from_iter(backends.map(|(_, it)| parsed_address(it))))
        });
        if let Some(listed) = listed
            && is_ready(added)
            && !next.contains(&path)
            && !listed.contains(&parsed_address(added))
        {
            next.insert(path, Arc::clone(added));
        }
    }
    next
}

/// Returns the address as validation compares it, however it is spelled.
fn parsed_address(backend: &Entry) -> Option<BackendAddress> {
    match backend.value.get("address") {
        Some(address) => BackendAddress::parse_host(address.as_str()?),
        None => BackendAddress::parse_service(backend.value.get("srv")?.as_str()?),
    }
}

fn has_ready(document: &Document, backends: &Family) -> bool {
    let mut entries = document.family_entries(backends);
    entries.any(|(_, backend)| is_ready(backend))
}

fn is_ready(backend: &Entry) -> bool {
    let get = |key| backend.value.get(key);
    get("state").is_none_or(|state| state == "ready")
        && get("weight").is_none_or(|weight| weight != 0)
        && get(HEALTH_KEY).is_none_or(|health| health != "failed")
}

pub(super) fn undone_by(document: &Document, next: &Document, file: &Document) -> Vec<ObjectPath> {
    let renames = Renames::between(document, next);
    let changed = document.differences_from(file);
    let undone = changed.filter(|(path, old, now)| {
        let is_undone = match (old, now, next.entries.get(renames.renamed_path(path))) {
            (Some(old), Some(now), Some(next)) if matches!(path, ObjectPath::Shard(_)) => {
                kept_entries::is_undone(old, now, next)
            }
            (Some(old), Some(now), Some(next)) => {
                let mut keys = changed_keys(&old.value, &now.value);
                keys.any(|key| next.value.get(key) != now.value.get(key))
            }
            (_, now, next) => next != *now,
        };
        is_undone && !differ_in_order_state(*old, *now)
    });
    undone.map(|(path, ..)| path.clone()).collect()
}

pub(super) fn edited_since(document: &Document, file: &Document) -> Vec<ObjectPath> {
    let mut is_reordered = BTreeMap::new();
    let edited =
        document
            .differences_from(file)
            .filter(|(path, old, now)| match (path, old, now) {
                (ObjectPath::Backend { .. }, Some(old), Some(now)) => {
                    changed_keys(&old.value, &now.value).any(|key| !STATE_KEYS.contains(&key))
                }
                (ObjectPath::Shard(_), Some(old), Some(now)) => {
                    kept_entries::is_undone(old, now, old)
                }
                (ObjectPath::Route { .. }, Some(old), Some(now)) if old.value == now.value => {
                    *is_reordered
                        .entry(path.family())
                        .or_insert_with_key(|routes| {
                            document.members(routes) != file.members(routes)
                        })
                }
                (_, _, Some(now)) if now.is_automatic() => false,
                _ => !differ_in_order_state(*old, *now),
            });
    let paths = edited.map(|(path, ..)| path);
    paths
        .filter(|path| !path.is_from_kubernetes())
        .cloned()
        .collect()
}

/// Puts the members of a family into the order of the file. Members that are not in the file
/// stay behind the member that they follow now.
fn arrange(document: &mut Document, family: &Family, file: &Document) {
    let mut followers: BTreeMap<Option<ObjectPath>, Vec<ObjectPath>> = BTreeMap::new();
    let mut last = None;
    for member in document.members(family) {
        if file.entries.contains_key(&member) {
            last = Some(member);
        } else {
            followers.entry(last.clone()).or_default().push(member);
        }
    }
    let mut arranged = followers.remove(&None).unwrap_or_default();
    for member in file.members(family) {
        let behind = followers.remove(&Some(member.clone()));
        arranged.push(member);
        arranged.extend(behind.into_iter().flatten());
    }
    let mut next = 0;
    for member in arranged {
        let Some(entry) = document.entries.get(&member) else {
            continue;
        };
        let order = match entry.order {
            NEW => next,
            order => order.max(next),
        };
        // The order may come from another node, so it can be any number.
        next = order.saturating_add(1);
        if entry.order != order {
            document.insert(member, Arc::new(entry.moved_to(order)));
        }
    }
}

/// Returns the names of the listeners to which the file gives another address on this node.
fn own_addresses(process: &Section) -> impl Iterator<Item = &str> {
    let listed = process
        .get("listen")
        .and_then(|listed| listed.as_array())
        .into_iter()
        .flatten();
    listed.filter_map(|one| one.get("listener")?.as_str())
}

/// Returns the value of an object in the file, with state from `old` that is never in a file, such
/// as reported health.
pub(super) fn merged(
    path: &ObjectPath,
    file: &Section,
    old: Option<&Section>,
    prune: bool,
) -> Section {
    let Some(old) = old else {
        return file.clone();
    };
    let mut value = file.clone();
    match path {
        ObjectPath::Backend { .. } => {
            keep(&mut value, old, [HEALTH_KEY]);
            if !file.contains_key("state") {
                keep(&mut value, old, ["state"]);
                keep(&mut value, old, DRAIN_KEYS);
            }
        }
        ObjectPath::Listener(_) => keep(&mut value, old, [PREVIOUS_NAMES_KEY]),
        ObjectPath::Settings => {
            if !prune {
                keep(&mut value, old, old.keys().map(String::as_str));
            }
            keep_account(&mut value, old);
        }
        ObjectPath::Certificate(_) if file.contains_key("names") => {
            keep(&mut value, old, ORDER_KEYS);
        }
        ObjectPath::Certificate(_)
        | ObjectPath::Group(_)
        | ObjectPath::Network(_)
        | ObjectPath::Route { .. }
        | ObjectPath::Shard(_)
        | ObjectPath::Site(_) => {}
    }
    value
}

/// Copies these keys from `old`, unless `value` already has them.
fn keep<'k>(value: &mut Section, old: &Section, keys: impl IntoIterator<Item = &'k str>) {
    for key in keys {
        if let Some(kept) = old.get(key) {
            value.entry(key).or_insert_with(|| kept.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{Operation, split, validate};
    use super::*;

    const FILE: &str = "\
        [[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n\
        [[site.route]]\nname = \"a\"\nhost = \"a.example\"\ngroup = \"app\"\n\
        [[site.route]]\nname = \"c\"\nhost = \"c.example\"\ngroup = \"app\"\n\
        [[group]]\nname = \"app\"\nretries = 5\nbackends = [\"127.0.0.1:8\", \"127.0.0.1:9\"]\n";

    fn file(text: &str) -> Document {
        split(text).unwrap().document
    }

    fn lacks(document: &Document, text: &str) -> bool {
        document.lacks(&split(text).unwrap())
    }

    fn change(document: &Document, op: Operation) -> Document {
        document.changed(&[op], Duration::ZERO).unwrap()
    }

    fn put(document: &Document, path: &str, value: &str) -> Document {
        let (path, value) = (path.parse().unwrap(), serde_json::from_str(value).unwrap());
        let place = None;
        change(document, Operation::Put { path, value, place })
    }

    fn merge(document: &Document, text: &str, prune: bool) -> Document {
        let file = split(text).unwrap();
        change(document, Operation::Merge { file, prune })
    }

    fn names(document: &Document, family: &Family) -> Vec<String> {
        let members = document.members(family);
        let names = members.iter().filter_map(|path| path.name());
        names.map(|name| name.to_string()).collect()
    }

    #[test]
    fn merged_file_leaves_the_place_for_ordered_certificates_as_it_is() {
        let with = |keys: &str| format!("{FILE}[acme]\n{keys}");
        let (old, new) = (
            "storage = \"/a/acme.json\"\n",
            "storage = \"/b/acme.json\"\n",
        );
        let email = "email = \"a@example.org\"\n";
        for storage in [old, ""] {
            let start = file(&with(storage));
            for prune in [false, true] {
                let merged = merge(&start, &with(&format!("{new}{email}")), prune);
                let expected = file(&with(&format!("{storage}{email}")));
                let settings = ObjectPath::Settings;
                assert_eq!(merged.value(&settings), expected.value(&settings));
            }
            assert!(!lacks(&start, &with(new)));
        }
    }

    #[test]
    fn file_adds_and_changes_its_objects_and_prune_removes_the_others() {
        let start = file(FILE).or_hash_seed(7.into());
        let start = put(
            &start,
            "groups/app/backends/b3",
            r#"{"address": "127.0.0.1:7"}"#,
        );
        let start = put(&start, "groups/other", r#"{"backends": ["127.0.0.1:6"]}"#);
        let edited = FILE
            .replace("retries = 5\n", "")
            .replace("127.0.0.1:9", "127.0.0.1:10");
        let backends = Family::Backends("app".into());

        let merged = merge(&start, &edited, false);
        let app = "groups/app".parse().unwrap();
        assert_eq!(
            merged.value(&app),
            Some(&Section::new()),
            "the default applies again"
        );
        assert_eq!(
            names(&merged, &backends),
            ["127.0.0.1:8", "127.0.0.1:9", "b3", "127.0.0.1:10"].map(str::to_owned)
        );
        assert!(merged.contains(&"groups/other".parse().unwrap()));

        let pruned = merge(&start, &edited, true);
        assert_eq!(names(&pruned, &backends), ["127.0.0.1:8", "127.0.0.1:10"]);
        assert_eq!(names(&pruned, &Family::Groups), ["app"]);
        assert_eq!(pruned.hash_seed(), start.hash_seed());
        assert!(lacks(&start, &edited));
        assert!(!lacks(&pruned, &edited));
        assert!(validate(&Section::new(), &pruned).is_ok());
        assert_eq!(merge(&pruned, &edited, true), pruned);
    }

    #[test]
    fn routes_have_the_order_of_the_file() {
        let start = put(
            &file(FILE),
            "sites/default/routes/own",
            r#"{"host": "own.example", "group": "app"}"#,
        );
        let route = |name: &str| {
            format!("[[site.route]]\nname = {name:?}\nhost = \"{name}.example\"\ngroup = \"app\"\n")
        };
        let edited = FILE.replace(&route("c"), &(route("b") + &route("c")));
        let merged = merge(&start, &edited, false);
        let routes = Family::Routes("default".into());
        assert_eq!(names(&merged, &routes), ["a", "b", "c", "own"]);
        let turned = FILE.replace(&(route("a") + &route("c")), &(route("c") + &route("a")));
        let merged = merge(&merged, &turned, true);
        assert_eq!(names(&merged, &routes), ["c", "a"]);
    }

    #[test]
    fn file_lacks_nothing_if_only_the_store_has_changed_since_it_was_applied() {
        let changed = |document: &Document| {
            let value = Section::from_iter([("retries".to_owned(), 7.into())]);
            let path = "groups/app".parse().unwrap();
            change(document, Operation::Patch { path, value })
        };
        let edited = format!("{FILE}[dns]\nservers = []\n");
        let applied = changed(&merge(&file(FILE), FILE, false));
        assert!(!lacks(&applied, FILE) && lacks(&applied, &edited));
        let records = applied.records_since(&Document::default());
        let records = records
            .iter()
            .filter_map(|(key, record)| Some((&**key, record.as_deref()?)));
        let stored = Document::from_records(records).unwrap();
        assert_eq!(stored.applied, applied.applied);
        let again = changed(&merge(&stored, &edited, false));
        assert!(!lacks(&again, &edited) && !lacks(&again, FILE));
    }

    #[test]
    fn address_of_one_node_is_not_that_of_all() {
        let own = "listen = [{ listener = \"web\", address = \"127.0.0.1:2\" }]\n";
        let text = own.to_owned() + &FILE.replace("127.0.0.1:1\"", "127.0.0.1:2\"");
        let start = file(FILE);
        assert!(!lacks(&start, &text));
        assert_eq!(merge(&start, &text, true), start);
    }

    #[test]
    fn drain_stays_unless_the_file_has_a_state() {
        let start = file(FILE);
        let path: ObjectPath = "groups/app/backends/127.0.0.1:9".parse().unwrap();
        let value = Section::from_iter([("state".to_owned(), "drain".into())]);
        let drained = change(
            &start,
            Operation::Patch {
                path: path.clone(),
                value,
            },
        );
        assert!(!lacks(&drained, FILE));
        assert_eq!(merge(&drained, FILE, true), drained);
        let long = FILE.replace(
            ", \"127.0.0.1:9\"]",
            "]\n[[group.backend]]\naddress = \"127.0.0.1:9\"\nstate = \"ready\"",
        );
        let merged = merge(&drained, &long, true);
        assert_eq!(merged.value(&path).unwrap()["state"], "ready");
        assert_eq!(merged.value(&path).unwrap().len(), 2);
    }

    #[test]
    fn added_backend_stays_while_it_replaces_all_those_of_the_file() {
        let first = file(FILE);
        let new = "groups/app/backends/new";
        let mut served = put(&first, new, r#"{"address": "127.0.0.1:10"}"#);
        for (drained, stays) in [("127.0.0.1:8", false), ("127.0.0.1:9", true)] {
            let path = format!("groups/app/backends/{drained}").parse().unwrap();
            let value = Section::from_iter([("state".to_owned(), "drain".into())]);
            served = change(&served, Operation::Patch { path, value });
            let reloaded = served.reloaded(&first, &split(FILE).unwrap());
            for next in [reloaded, served.upgraded(&first, &first)] {
                assert!(validate(&Section::new(), &next).is_ok());
                assert_eq!(next.contains(&new.parse().unwrap()), stays);
            }
        }
        let edited = split(&FILE.replace("127.0.0.1:9", "127.0.0.1:11")).unwrap();
        assert!(
            !served
                .reloaded(&first, &edited)
                .contains(&new.parse().unwrap())
        );
    }

    #[test]
    fn replacement_follows_a_rename_and_gives_way_to_its_address_in_the_file() {
        let with = |name: &str, more: &str| {
            format!(
                "[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:80\"\n\
                 [[site]]\nname = \"s\"\ngroup = \"{name}\"\n[[group]]\nname = \"{name}\"\n\
                 [[group.backend]]\nid = \"old\"\naddress = \"127.0.0.1:8\"\n{more}"
            )
        };
        let first = file(&with("app", ""));
        let added = r#"{"address": "LocalHost:10"}"#;
        let served = put(&first, "groups/app/backends/new", added);
        let path = "groups/app/backends/old".parse().unwrap();
        let value = Section::from_iter([("state".to_owned(), "drain".into())]);
        let served = change(&served, Operation::Patch { path, value });
        let unused = "[[group.backend]]\naddress = \"127.0.0.1:9\"\nweight = 0";
        let listed = "[[group.backend]]\naddress = \"localhost:10\"\nstate = \"maint\"";
        for (name, more, stays) in [
            ("shop", "", true),
            ("app", unused, true),
            ("app", listed, false),
        ] {
            let edited = split(&with(name, more)).unwrap();
            let new = format!("groups/{name}/backends/new").parse().unwrap();
            for next in [
                served.reloaded(&first, &edited),
                served.upgraded(&first, &edited.document),
            ] {
                assert!(validate(&Section::new(), &next).is_ok(), "{more}");
                assert_eq!(next.contains(&new), stays, "{name}: {more}");
            }
        }
    }

    #[test]
    fn state_that_an_operator_has_set_stays_until_the_file_has_a_new_one() {
        let with = |keys: &str| {
            let backend = format!("]\n[[group.backend]]\naddress = \"127.0.0.1:9\"\n{keys}");
            FILE.replace(", \"127.0.0.1:9\"]", &backend)
        };
        let path: ObjectPath = "groups/app/backends/127.0.0.1:9".parse().unwrap();
        let (maint, drain) = ("state = \"maint\"", "state = \"drain\"");
        let never = "state = \"drain\"\ndrain_until = \"never\"";
        for (before, own, after, expected) in [
            (maint, None, maint, None),
            (maint, Some("drain"), maint, Some("drain")),
            (maint, None, drain, Some("drain")),
            (maint, None, "", None),
            (never, None, never, None),
            ("", Some("maint"), "weight = 5", Some("maint")),
            (maint, Some("maint"), "", None),
        ] {
            let first = file(&with(before));
            let value = Section::from_iter([("state".to_owned(), own.into())]);
            let path = path.clone();
            let op = Operation::Patch {
                path: path.clone(),
                value,
            };
            let changed = change(&first, op);
            let next = changed.reloaded(&first, &split(&with(after)).unwrap());
            assert!(validate(&Section::new(), &next).is_ok());
            let state = next.value(&path).unwrap().get("state");
            let state = state.and_then(|state| state.as_str());
            assert_eq!(state, expected, "{before}, {own:?}, {after}");
            let undone = changed.undone_by(&next, &first);
            let is_kept = state == own || changed == first;
            assert_eq!(undone.is_empty(), is_kept, "{undone:?}");
        }
    }
}
