//! The check that only the release of a hold moves a key of a stateful rule.
//!
//! A request must keep its course to such a rule ([`HostCourses`]), its way through the earlier
//! rules, and its group in that rule. Only the two configurations are compared, so it does not
//! matter which objects a change writes, or where it comes from.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use weir_config::{CONVERSION_KEY, Config, HostCourses};

use super::holds::{holds, is_being_converted, is_stateful};
use super::map_entries::KeyMapping;
use super::moved_keys::{is_hash, may_be_secret};
use crate::renames::Renames;
use crate::{
    Document, Entry, Family, HANDOVER_KEY, ObjectPath, Operation, OperationError, Section,
    validate_change,
};

/// The destinations of requests without a usable key. They can still belong to a tenant.
pub const OUTCOME_KEYS: [&str; 4] = ["compressed", "malformed", "missing", "oversized"];

const MOVE_ADVICE: &str =
    "use `weir ctl shard move`, or `weir ctl --force` if there is no data to lose";
const HASH_ADVICE: &str = "only a map can get other groups, so use `weir ctl shard convert` first, \
                           or `weir ctl --force` if there is no data to lose";
/// It does not offer `--force`: a new key has no data yet, but would get some in two groups.
const CONVERSION_ADVICE: &str = "a node may still have the rule's hash, so wait until every node \
                                 has the map, or run `weir ctl node forget` for lost ones";

/// A document with the configuration that it describes.
#[derive(Clone, Copy)]
pub struct CheckedDocument<'d> {
    pub process: &'d Section,
    pub document: &'d Document,
    pub config: &'d Config,
}

struct UnheldMove {
    description: String,
    /// True if it may apply to a key that is held for another move.
    crosses_hold: bool,
    /// The safe way to make the change.
    advice: &'static str,
}

struct MoveSearch<'d> {
    before: CheckedDocument<'d>,
    after: CheckedDocument<'d>,
    renames: Renames,
    /// The new names of the rules that were stateful, and of all that route or have routed to them.
    guarded: BTreeSet<Arc<str>>,
}

/// Rejects a change that moves keys of a stateful rule other than by a release among `ops`. With
/// `force` it may, unless they are held, or it is an undo or a trial.
///
/// # Errors
/// The first such move.
pub fn check_moves(
    before: CheckedDocument<'_>,
    after: CheckedDocument<'_>,
    ops: &[Operation],
    force: bool,
) -> Result<(), OperationError> {
    for found in find_moves(before, after, ops) {
        let advice = if found.crosses_hold {
            "release the held keys first"
        } else if matches!(ops, [Operation::Undo { .. }]) {
            "use `weir ctl shard move`, or make the change itself with --force"
        } else if force {
            continue;
        } else {
            found.advice
        };
        return Err(found.into_error(advice));
    }
    // Any change can make a running trial unsafe, such as one that makes a rule stateful.
    if after.document.has_stateful_rules()
        && let Some(document) = &after.document.on_trial()
        && let Ok(config) = &validate_change(after.process, after.document, after.config, document)
        && let Some(found) = find_moves(
            after,
            CheckedDocument {
                document,
                config,
                ..after
            },
            &[],
        )
        .pop()
    {
        return Err(found.into_error("a trial of that would give one key to two groups"));
    }
    Ok(())
}

fn find_moves<'d>(
    before: CheckedDocument<'d>,
    after: CheckedDocument<'d>,
    ops: &[Operation],
) -> Vec<UnheldMove> {
    if !before.document.has_stateful_rules() {
        return Vec::new();
    }
    let search = MoveSearch::new(before, after);
    let rules = before.document.family_entries(&Family::Shards);
    rules
        .filter_map(|(path, rule)| search.in_rule(path, rule, ops))
        .chain(search.in_courses())
        .chain(search.in_networks())
        .collect()
}

impl UnheldMove {
    fn into_error(self, advice: &str) -> OperationError {
        OperationError::Hold(format!("{} without the data; {advice}", self.description))
    }
}

impl<'d> MoveSearch<'d> {
    fn new(before: CheckedDocument<'d>, after: CheckedDocument<'d>) -> MoveSearch<'d> {
        let renames = Renames::between(before.document, after.document);
        let previous = before.config.rules_before(&before.config.stateful_rules());
        let renamed = previous
            .iter()
            .map(|name| renames.rule_name(name))
            .collect();
        let guarded = after.config.rules_before(&renamed);
        MoveSearch {
            before,
            after,
            renames,
            guarded,
        }
    }

    fn has_holds(&self) -> bool {
        self.before
            .config
            .shards
            .iter()
            .any(|rule| !rule.holds.is_empty())
    }

    fn in_courses(&self) -> Option<UnheldMove> {
        let current = |name: &Arc<str>| self.guarded.get(name).cloned();
        let previous = |name: &Arc<str>| current(&self.renames.rule_name(name));
        let rerouted = HostCourses::new(self.after.config, &current)
            .changed_since(&HostCourses::new(self.before.config, &previous));
        let requests = rerouted.iter().find(|requests| requests.were_forwarded)?;
        Some(UnheldMove {
            description: format!(
                "this change could route {requests} into or out of a stateful shard rule"
            ),
            crosses_hold: self.has_holds(),
            advice: MOVE_ADVICE,
        })
    }

    fn in_networks(&self) -> Option<UnheldMove> {
        let name = self
            .after
            .config
            .changed_network(self.before.config, &self.guarded)?;
        Some(UnheldMove {
            description: format!(
                "this change of networks/{name} could route requests into or out of a stateful \
                 shard rule"
            ),
            crosses_hold: self.has_holds(),
            advice: MOVE_ADVICE,
        })
    }

    fn in_rule(&self, path: &ObjectPath, old: &Entry, ops: &[Operation]) -> Option<UnheldMove> {
        let entries = &self.after.document.entries;
        let renamed = self.renames.renamed_path(path);
        if !is_stateful(old) {
            // Whatever has routed to a removed rule is changed too.
            let new = entries.get(renamed)?;
            let is_moved =
                self.guarded.contains(renamed.name()?) && !self.keeps_next_rules(old, new);
            return is_moved.then(|| UnheldMove {
                description: format!(
                    "this change could route keys of {path} into or out of a stateful shard rule"
                ),
                crosses_hold: self.has_holds(),
                advice: MOVE_ADVICE,
            });
        }
        let held = holds(entries.get(path).map_or(old, Arc::as_ref));
        // A rule with another name would not have the holds.
        let keys = entries
            .get(if held.is_empty() { renamed } else { path })
            .filter(|new| is_stateful(new))
            .and_then(|new| self.moved_keys(old, new));
        let changes_hash = keys.is_none()
            && is_hash(&old.value)
            && entries
                .get(renamed)
                .is_some_and(|new| new.value.get("hash") != old.value.get("hash"));
        let advice = if changes_hash {
            HASH_ADVICE
        } else if is_being_converted(old) {
            CONVERSION_ADVICE
        } else {
            MOVE_ADVICE
        };
        let (what, crosses_hold) = match keys {
            None => {
                let has_held_keys = held.iter().any(|hold| hold["key"] != CONVERSION_KEY);
                ("could move any of its keys".to_owned(), has_held_keys)
            }
            Some(mut keys) => {
                keys.retain(|key| !ops.iter().any(|op| moves(op, path, key)));
                let what = match &keys[..] {
                    [] => return None,
                    [key] if !may_be_secret(&old.value) => format!("moves the key {key:?}"),
                    keys => format!("moves {} of its keys", keys.len()),
                };
                let is_moved = |hold: &Value| keys.iter().any(|key| hold["key"] == **key);
                (what, held.iter().any(is_moved))
            }
        };
        Some(UnheldMove {
            description: format!("{path} is stateful, and this change {what}"),
            crosses_hold,
            advice,
        })
    }

    /// Reports whether an earlier rule passes the same requests on to the guarded ones.
    fn keeps_next_rules(&self, old: &Entry, new: &Entry) -> bool {
        let handover = KeyMapping::previous(new);
        let has_safe_handover = old.value.get(HANDOVER_KEY) == new.value.get(HANDOVER_KEY)
            || handover.is_none_or(|previous| {
                self.moved_keys(&previous.into_rule(new), new) == Some(Vec::new())
            });
        has_safe_handover && self.moved_keys(old, new) == Some(Vec::new())
    }

    /// Reports whether a rule reads the same keys, and does the same with requests that have none.
    fn has_same_outcomes(&self, old: &Entry, new: &Entry) -> bool {
        let outcome = |rule: &Entry, key| rule.value.get(key).cloned().unwrap_or("reject".into());
        old.value.get("key_bytes_max") == new.value.get("key_bytes_max")
            && OUTCOME_KEYS.into_iter().all(|key| {
                let mut previous = outcome(old, key);
                if let Value::Object(destination) = &mut previous {
                    self.renames.update_destination(destination);
                }
                previous == outcome(new, key)
            })
    }

    /// Returns the keys that had a destination and get another or none; `None` if that could be any
    /// key. For an earlier rule, only moves from or to a guarded rule count.
    fn moved_keys(&self, old: &Entry, new: &Entry) -> Option<Vec<String>> {
        let uses_seed = is_hash(&old.value) || old.value.contains_key("modulo");
        let is_seed_known = !self.before.document.damage.is_closed(&ObjectPath::Settings);
        if uses_seed && is_seed_known && self.before.config.hash_seed != self.after.config.hash_seed
        {
            return None;
        }
        if std::ptr::eq(old, new) {
            return Some(Vec::new());
        }
        let before = KeyMapping::current(old);
        let after = KeyMapping::current(new);
        let renamed = |mut destination: Section| {
            self.renames.update_destination(&mut destination);
            destination
        };
        let counts = |destination: &Section| {
            let rule = destination.get("shard").and_then(Value::as_str);
            is_stateful(old) || rule.is_some_and(|rule| self.guarded.contains(rule))
        };
        let is_move = |from: Option<&Section>, to: Option<&Section>| {
            from != to && from.into_iter().chain(to).any(counts)
        };
        let default = before.default_destination().map(renamed);
        let has_same_function = if old.map().is_some() {
            before.has_same_function(&after)
                && before.sources() == after.sources()
                && !is_move(default.as_ref(), after.default_destination().as_ref())
        } else {
            before.without_entries() == after.without_entries()
        };
        if !has_same_function || !self.has_same_outcomes(old, new) {
            return None;
        }
        let changes = after.changes_since(&before).into_iter();
        let moved = changes.filter(|(key, destination)| {
            let from = before.get(key).map(renamed).or_else(|| default.clone());
            match (from.as_ref(), destination.as_ref().or(default.as_ref())) {
                (None, _) | (_, None) if is_hash(&old.value) => true,
                (None, _) => is_being_converted(old),
                (from, to) => is_move(from, to),
            }
        });
        Some(moved.map(|(key, _)| key).collect())
    }
}

fn moves(op: &Operation, rule: &ObjectPath, moved: &str) -> bool {
    matches!(op, Operation::Release { path, key, to: Some(_), .. } if path == rule && key == moved)
}
