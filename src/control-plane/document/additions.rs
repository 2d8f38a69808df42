//! What commands have done to an object that a file does not undo when it is merged without
//! pruning: the values that they have added, and the entries that they have taken out of `allow`.
//!
//! An entry has marks for both, which an undo restores with its values. Anything else follows the
//! file: a value that a file has listed since, and one whose origin is unknown. Rejected: joining
//! the lists of file and store, with which a file could never take an address out of `allow`.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::apply::{OperationError, misshapen};
use super::difference::value_at;
use super::merge::STATE_KEYS;
use super::secrets::hiding::shown_value;
use super::shards::moved_keys::as_list;
use super::{Document, Entry, ObjectPath, Section, unnamed};

const ALLOW: &str = "allow";

/// Maximum number of entries that stay out of one `allow`, which is the length of such a list.
const REVOKED_MAX: usize = 4096;

/// Maximum number of additions to an object that are listed one by one.
const LISTED_MAX: usize = 20;

/// The parts of an object that differ from its file because of commands.
#[derive(Clone, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub(super) struct CommandMarks {
    /// JSON pointers to the values that were added.
    added: BTreeSet<String>,
    /// The entries that were taken out of `allow`.
    revoked: BTreeSet<String>,
    /// Those of them that a command had added. They are additions again if they return.
    withdrawn: BTreeSet<String>,
}

/// A value that is not a table, or one item of a list.
struct SectionItem<'s> {
    /// The sections that lead to its key, and the key.
    key: Vec<&'s str>,
    /// The position in the list, if it is in one.
    position: Option<usize>,
    value: &'s Value,
}

/// The key and the value by which an item is recognised in another version of its object.
type ItemIdentity<'s> = (Vec<&'s str>, Cow<'s, Value>);

impl CommandMarks {
    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.revoked.is_empty()
    }

    /// Reports whether a command has added an entry to `allow`.
    pub(super) fn admits_clients(&self) -> bool {
        self.added.iter().any(|pointer| top_key(pointer) == ALLOW)
    }

    pub(super) fn extend(&mut self, other: &CommandMarks) {
        self.added.extend(other.added.iter().cloned());
        self.revoked.extend(other.revoked.iter().cloned());
        self.withdrawn.extend(other.withdrawn.iter().cloned());
    }

    /// Returns the keys whose marks differ.
    pub(super) fn differing_keys(&self, other: &CommandMarks) -> Vec<String> {
        let pointers = self.added.symmetric_difference(&other.added);
        let mut keys: BTreeSet<_> = pointers.map(|pointer| top_key(pointer)).collect();
        if self.revoked != other.revoked || self.withdrawn != other.withdrawn {
            keys.insert(ALLOW);
        }
        keys.into_iter().map(str::to_owned).collect()
    }
}

impl<'s> SectionItem<'s> {
    /// Returns its key, and those of the tables around it.
    fn places(&self) -> impl Iterator<Item = &[&'s str]> {
        (1..=self.key.len()).map(|length| &self.key[..length])
    }

    fn pointer(&self) -> String {
        let position = self.position.map(|position| format!("/{position}"));
        format!("/{}{}", self.key.join("/"), position.unwrap_or_default())
    }

    fn is_added_to(&self, entry: &Entry) -> bool {
        entry.marks.added.contains(&self.pointer())
    }

    fn is_revoked_in(&self, entry: &Entry) -> bool {
        self.key == [ALLOW] && entry.marks.revoked.contains(&spelling(self.value))
    }

    fn returns_to_file(&self, entry: &Entry) -> bool {
        self.is_revoked_in(entry) && !entry.marks.withdrawn.contains(&spelling(self.value))
    }

    /// Reports whether it is a client in `allow`, `deny` or a network, which stands for itself.
    fn is_client(&self) -> bool {
        matches!(self.key[..], [ALLOW | "deny" | "addresses" | "countries"])
    }
}

impl Entry {
    /// Returns the entry with those marks of an `old` version that still apply.
    pub(super) fn inherit_marks(mut self, old: Option<&Entry>) -> Entry {
        if let Some(old) = old.filter(|old| !old.marks.is_empty()) {
            let known = identities(items(&old.value).filter(|item| item.is_added_to(old)));
            let kept = items(&self.value).filter(|item| known.contains(&identity(item)));
            let admitted = allowed(&self.value).iter().map(spelling).collect();
            self.marks = CommandMarks {
                added: kept.map(|item| item.pointer()).collect(),
                revoked: &old.marks.revoked - &admitted,
                withdrawn: &old.marks.withdrawn - &admitted,
            };
        }
        self
    }

    /// Marks what a patch has done to the `old` version. A value that replaces one of a file is no
    /// addition, and neither is a key that replaces another, as `return` may replace `group`.
    pub(super) fn mark_changes(&mut self, path: &ObjectPath, old: &Entry) {
        // These have rules of their own for what a file leaves alone.
        if let ObjectPath::Certificate(_) | ObjectPath::Settings | ObjectPath::Shard(_) = path {
            return;
        }
        let current = identities(items(&self.value));
        let replaces = items(&old.value)
            .any(|item| !item.is_added_to(old) && !current.contains(&identity(&item)));
        let before = identities(items(&old.value));
        let added = items(&self.value)
            .filter(|item| !STATE_KEYS.contains(&item.key[0]) && !item.returns_to_file(old))
            .filter(|item| !replaces || item.is_client())
            .filter(|item| !before.contains(&identity(item)));
        self.marks.added.extend(added.map(|item| item.pointer()));
        self.mark_revoked(old);
    }

    /// Marks the entries of `allow` that only the `old` version has. A file that weir has not seen
    /// yet may also list one that a command had added.
    pub(super) fn mark_revoked(&mut self, old: &Entry) {
        let admitted: HashSet<_> = allowed(&self.value).iter().map(spelling).collect();
        for item in items(&old.value).filter(|item| item.key == [ALLOW]) {
            let client = spelling(item.value);
            if !admitted.contains(&client) && self.marks.revoked.len() < REVOKED_MAX {
                if item.is_added_to(old) {
                    self.marks.withdrawn.insert(client.clone());
                }
                self.marks.revoked.insert(client);
            }
        }
    }

    /// Returns the marks that return with an undo of the change that has led to `after`.
    pub(super) fn marks_lost_in(&self, after: Option<&Entry>) -> CommandMarks {
        let after = match after {
            Some(after) if !self.marks.is_empty() => after,
            _ => return self.marks.clone(),
        };
        let remaining = identities(items(&after.value));
        let removed = items(&self.value)
            .filter(|item| item.is_added_to(self) && !remaining.contains(&identity(item)));
        CommandMarks {
            added: removed.map(|item| item.pointer()).collect(),
            revoked: &self.marks.revoked - &after.marks.revoked,
            withdrawn: &self.marks.withdrawn - &after.marks.withdrawn,
        }
    }

    /// Does to the entry of a file what commands have done to the `old` one.
    pub(super) fn keep_marked(&mut self, old: &Entry) {
        if old.marks.is_empty() {
            return;
        }
        let file = self.value.clone();
        let (revoked, admitted): (Vec<_>, Vec<_>) = allowed(&file)
            .iter()
            .partition(|client| old.marks.revoked.contains(&spelling(client)));
        // If a command has removed all of `allow`, the file admits nobody who was kept out.
        if !revoked.is_empty() && !allowed(&old.value).is_empty() {
            self.marks.revoked = revoked.into_iter().map(spelling).collect();
            let admitted = admitted.into_iter().cloned().collect();
            self.value.insert(ALLOW.to_owned(), admitted);
        }
        let mentioned = identities(items(&file));
        let (added, others): (Vec<_>, Vec<_>) =
            items(&old.value).partition(|item| item.is_added_to(old));
        let from_file: HashSet<_> = others.iter().flat_map(SectionItem::places).collect();
        let mut kept = HashSet::new();
        for item in added {
            // The rest of a list or table that the file has dropped would be a new rule.
            let is_dropped = |place| from_file.contains(place) && value_at(&file, place).is_none();
            if (item.key == ["deny"] || !item.places().any(is_dropped))
                && !mentioned.contains(&identity(&item))
                && insert(&mut self.value, &item).is_some()
            {
                kept.insert(identity(&item));
            }
        }
        let kept = items(&self.value).filter(|item| kept.contains(&identity(item)));
        self.marks.added = kept.map(|item| item.pointer()).collect();
    }

    /// Describes the marked values in which the entry of a `file` differs, without their secrets.
    pub(super) fn describe_marks(&self, path: &ObjectPath, file: &Section) -> Vec<String> {
        let mentioned = identities(items(file));
        let lacking = items(&self.value).filter(|item| !mentioned.contains(&identity(item)));
        let lacking = lacking.filter(|item| item.is_added_to(self));
        let pointers: HashSet<_> = lacking.map(|item| item.pointer()).collect();
        let mut lines: Vec<_> = items(&shown_value(self))
            .filter(|item| pointers.contains(&item.pointer()))
            .map(|item| format!("{path} {} {}", item.key.join("."), item.value))
            .collect();
        let revoked = items(file).filter(|item| item.is_revoked_in(self));
        lines
            .extend(revoked.map(|item| format!("the removal of {} from {path} allow", item.value)));
        if lines.len() > LISTED_MAX {
            return vec![format!("{path} ({} values)", lines.len())];
        }
        lines
    }
}

/// Rejects a merged file if no entry of an `allow` is left, which would admit all clients.
pub(super) fn check_allow(merged: &Document, before: &Document) -> Result<(), OperationError> {
    for (path, _, entry) in merged.differences_from(before) {
        if let Some(entry) = entry
            && !entry.marks.revoked.is_empty()
            && entry.value.contains_key(ALLOW)
            && allowed(&entry.value).is_empty()
        {
            let problem = "has only entries that commands have removed";
            let fix = "write another entry, or add --prune to admit those clients again";
            return misshapen(path, ALLOW, problem, fix);
        }
    }
    Ok(())
}

/// Leaves the additions to `allow` to the next file: those that this `file` lists, or else all.
/// A list that only commands have written keeps them, because without it all clients are admitted.
pub(super) fn unmark_allowed(document: &mut Document, file: Option<&Document>) {
    let file = file.map(|file| unnamed::matched(file, document));
    let mut unmarked = Vec::new();
    for (path, old) in &document.entries {
        let is_from_file = |item: SectionItem<'_>| item.key == [ALLOW] && !item.is_added_to(old);
        if !old.marks.admits_clients() || file.is_none() && !items(&old.value).any(is_from_file) {
            continue;
        }
        let listing = file
            .as_ref()
            .map_or(Some(&old.value), |file| file.value(path));
        let listed = identities(listing.into_iter().flat_map(items));
        let mut entry = Entry::clone(old);
        for item in items(&old.value) {
            if item.key == [ALLOW] && listed.contains(&identity(&item)) {
                entry.marks.added.remove(&item.pointer());
            }
        }
        unmarked.push((path.clone(), Arc::new(entry)));
    }
    document.insert_entries(unmarked);
}

fn allowed(section: &Section) -> &[Value] {
    section.get(ALLOW).map_or(&[], as_list)
}

fn top_key(pointer: &str) -> &str {
    pointer.split('/').nth(1).unwrap_or_default()
}

/// Adds an item to a section, unless that has a value in its place.
fn insert(mut section: &mut Section, item: &SectionItem<'_>) -> Option<()> {
    let (name, parents) = item.key.split_last()?;
    for parent in parents {
        let inner = section.entry(*parent).or_insert(Section::new().into());
        section = inner.as_object_mut()?;
    }
    let value = item.value.clone();
    match section.get_mut(*name) {
        None if item.position.is_none() => drop(section.insert((*name).to_owned(), value)),
        None => drop(section.insert((*name).to_owned(), vec![value].into())),
        Some(_) if item.position.is_none() && !item.is_client() => return None,
        Some(Value::Bool(_)) => return None,
        Some(Value::Array(list)) => list.push(value),
        Some(single) => *single = [as_list(single), &[value]].concat().into(),
    }
    Some(())
}

fn identity<'s>(item: &SectionItem<'s>) -> ItemIdentity<'s> {
    let value = match item.key[..] {
        [ALLOW | "deny" | "addresses" | "hosts"] => Cow::Owned(spelling(item.value).into()),
        _ => Cow::Borrowed(item.value),
    };
    (item.key.clone(), value)
}

/// Returns the same string for a client or a host, however a file or a command spells it.
fn spelling(value: &Value) -> String {
    let text = value.as_str().unwrap_or_default();
    if let Ok(network) = weir_config::network(text) {
        return network.to_string();
    }
    if text.starts_with('@') {
        return text.to_owned();
    }
    text.to_ascii_lowercase()
}

fn identities<'s>(items: impl Iterator<Item = SectionItem<'s>>) -> HashSet<ItemIdentity<'s>> {
    items.map(|item| identity(&item)).collect()
}

fn items(section: &Section) -> impl Iterator<Item = SectionItem<'_>> {
    let mut found = Vec::new();
    let mut pending = vec![(Vec::new(), section)];
    while let Some((parents, section)) = pending.pop() {
        for (name, value) in section {
            let key = [&parents[..], &[name.as_str()]].concat();
            if let Value::Object(inner) = value {
                pending.push((key, inner));
                continue;
            }
            for (position, item) in as_list(value).iter().enumerate() {
                found.push(SectionItem {
                    key: key.clone(),
                    position: value.is_array().then_some(position),
                    value: item,
                });
            }
        }
    }
    found.into_iter()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::{Operation, Split, split};

    fn file(keys: &str) -> Split {
        split(&format!("[[site]]\nname = 's'\n{keys}")).unwrap()
    }

    fn site() -> ObjectPath {
        "sites/s".parse().unwrap()
    }

    /// Makes a change, and reads the result back from its records.
    fn changed(document: &Document, op: Operation) -> Document {
        let changed = document.changed(&[op], Duration::ZERO).unwrap();
        let records = changed.records_since(&Document::default());
        let records = records.iter().map(|(key, it)| (&**key, it.as_deref()));
        Document::default().with_records(records).unwrap()
    }

    fn patched(document: &Document, patch: Value) -> Document {
        let path = site();
        let value = serde_json::from_value(patch).unwrap();
        changed(document, Operation::Patch { path, value })
    }

    fn applied(document: &Document, keys: &str, prune: bool) -> Document {
        let file = file(keys);
        changed(document, Operation::Merge { file, prune })
    }

    #[test]
    fn file_keeps_only_what_commands_have_added() {
        for (first, patch, second, expected) in [
            ("", json!({"deny+": "x"}), "", json!({"deny": ["x"]})),
            (
                "",
                json!({"deny": "x"}),
                "deny = 'a'",
                json!({"deny": ["a", "x"]}),
            ),
            (
                "deny = 'a'",
                json!({"deny+": "x"}),
                "",
                json!({"deny": ["x"]}),
            ),
            ("", json!({"allow": ["x"]}), "", json!({"allow": ["x"]})),
            (
                "allow = ['a', 'b']",
                json!({"allow+": "x"}),
                "allow = 'b'",
                json!({"allow": ["b", "x"]}),
            ),
            ("allow = 'a'", json!({"allow+": "x"}), "", json!({})),
            (
                "allow = 'a'",
                json!({"allow": ["x"]}),
                "allow = 'a'",
                json!({"allow": ["x"]}),
            ),
            (
                "allow = ['::1', 'b']",
                json!({"allow-": "::1"}),
                "allow = ['0::1/128', 'b', 'c']",
                json!({"allow": ["b", "c"]}),
            ),
            (
                "allow = 'a'",
                json!({"allow": null}),
                "allow = 'a'",
                json!({"allow": "a"}),
            ),
            (
                "",
                json!({"cors": {"origins": "x"}}),
                "",
                json!({"cors": {"origins": "x"}}),
            ),
            (
                "",
                json!({"cors": {"origins": "x"}}),
                "cors = false",
                json!({"cors": false}),
            ),
            (
                "",
                json!({"priority": "low"}),
                "priority = 'high'",
                json!({"priority": "high"}),
            ),
            (
                "priority = 'high'",
                json!({"priority": "low"}),
                "",
                json!({}),
            ),
            (
                "group = 'a'",
                json!({"group": null, "shard": "x"}),
                "group = 'a'",
                json!({"group": "a"}),
            ),
        ] {
            let document = patched(&file(first).document, patch.clone());
            let once = applied(&document, second, false);
            assert_eq!(json!(once.value(&site())), expected, "{first}; {patch}");
            assert_eq!(applied(&once, second, false), once);
            assert_eq!(applied(&once, second, true), file(second).document);
        }
    }

    #[test]
    fn entry_that_a_file_has_listed_goes_when_the_file_drops_it() {
        let first = file("allow = 'a'").document;
        let added = patched(&first, json!({"allow+": ["x", "y"]}));
        let listed = applied(&added, "allow = ['a', 'x', 'y']", false);
        assert_eq!(listed.changes_since(&added).count(), 1, "ctl must send it");
        let dropped = applied(&listed, "allow = 'a'", false);
        assert_eq!(dropped, first);
    }

    #[test]
    fn revoked_entry_stays_out_until_the_file_has_dropped_it() {
        let both = "allow = ['a', 'b']";
        let revoked = patched(&file(both).document, json!({"allow-": "a"}));
        let kept = applied(&revoked, both, false).additions_to(&file(both).document);
        assert_eq!(kept, ["the removal of \"a\" from sites/s allow"]);
        let dropped = applied(&revoked, "allow = 'b'", false);
        assert_eq!(applied(&dropped, both, false), file(both).document);

        let returned = patched(&revoked, json!({"allow+": "a"}));
        assert_eq!(applied(&returned, "allow = 'b'", false), dropped);

        let only_revoked = Operation::Merge {
            file: file("allow = 'a'"),
            prune: false,
        };
        assert!(
            revoked.apply(&[only_revoked]).is_err(),
            "it would admit all"
        );
    }

    #[test]
    fn entry_stays_out_however_it_came_and_went() {
        let (first, both) = ("allow = 'a'", "allow = ['a', 'x']");
        let added = patched(&file(first).document, json!({"allow+": "x"}));
        let withdrawn = patched(&added, json!({"allow-": "x"}));
        let put = Operation::Put {
            path: site(),
            value: Section::from_iter([(ALLOW.to_owned(), "a".into())]),
            place: None,
        };
        let replaced = changed(&file(both).document, put);
        let returned = patched(&withdrawn, json!({"allow+": "x"}));
        for (document, keys, allow) in [
            (withdrawn, both, json!(["a"])),
            (replaced, both, json!(["a"])),
            (returned, first, json!(["a", "x"])),
        ] {
            let value = json!(applied(&document, keys, false).value(&site()));
            assert_eq!(value[ALLOW], allow);
        }
    }

    #[test]
    fn unmarked_entry_of_allow_follows_the_file() {
        let first = "allow = 'a'";
        let patch = json!({"allow+": ["x", "y"], "deny+": "z"});
        let added = patched(&file(first).document, patch);
        let listing = file("allow = ['a', 'x']\ndeny = 'z'").document;
        for (file, allow) in [(Some(listing), json!(["a", "y"])), (None, json!("a"))] {
            let unmarked = changed(&added, Operation::UnmarkAllowed { file });
            let value = json!(applied(&unmarked, first, false).value(&site()));
            assert_eq!(value, json!({"allow": allow, "deny": ["z"]}));
        }
        let closed = patched(&file("").document, json!({"allow": ["x"]}));
        let unmarked = changed(&closed, Operation::UnmarkAllowed { file: None });
        assert_eq!(applied(&unmarked, "", false), closed);
    }

    #[test]
    fn file_may_spell_an_entry_differently() {
        let added = patched(&file("allow = 'a'").document, json!({"allow+": "10.0.0.1"}));
        let keys = "allow = ['a', '10.0.0.1/32']";
        assert_eq!(added.additions_to(&file(keys).document), [""; 0]);
        assert_eq!(applied(&added, keys, false), file(keys).document);
    }

    #[test]
    fn addition_goes_with_the_table_that_a_file_drops() {
        let first = file("cors.origins = 'a'").document;
        let added = patched(&first, json!({"cors": {"credentials": true}}));
        assert_eq!(applied(&added, "cors.origins = 'a'", false), added);
        assert_eq!(applied(&added, "", false), file("").document);
    }

    #[test]
    fn weight_of_a_backend_stays_through_a_drain() {
        let keys = "backends = '10.0.0.1:80'";
        let path: ObjectPath = "groups/s/backends/10.0.0.1:80".parse().unwrap();
        let mut document = file(keys).document;
        for patch in [json!({"weight": 0}), json!({"state": "drain"})] {
            let value = serde_json::from_value(patch).unwrap();
            let path = path.clone();
            document = changed(&document, Operation::Patch { path, value });
        }
        assert_eq!(applied(&document, keys, false), document);
    }

    #[test]
    fn additions_follow_their_values_and_are_listed() {
        let added = patched(&file("deny = ['a', 'b']").document, json!({"deny+": "x"}));
        let shifted = patched(&added, json!({"deny-": "a"}));
        let kept = applied(&shifted, "", false).additions_to(&file("").document);
        assert_eq!(kept, ["sites/s deny \"x\""]);
    }
}
