//! The keys and named values that a change begins to use. A node of an older version may not know
//! them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Document, Entry, ObjectPath};

pub(super) fn find(after: &Document, before: &Document) -> BTreeMap<String, ObjectPath> {
    let differences = after.differences_from(before);
    let changed = differences.filter_map(|(path, _, now)| Some((path, &**now?)));
    let mut new = BTreeMap::new();
    for (path, entry) in changed.chain(after.trial.written_since(&before.trial)) {
        let known = before.entries.get(path).map(|entry| terms(path, entry));
        for term in terms(path, entry) {
            if !known.as_ref().is_some_and(|known| known.contains(&term)) {
                new.entry(term).or_insert_with(|| path.clone());
            }
        }
    }
    new
}

fn terms(path: &ObjectPath, entry: &Entry) -> BTreeSet<String> {
    weir_config::used_terms(path.section(), &entry.value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_terms(before: &[(&str, &str)], writes: &[(&str, &str)]) -> Vec<String> {
        let written = |document: &Document, objects: &[(&str, &str)]| {
            objects.iter().fold(document.clone(), |all, (key, value)| {
                let record = format!("{{\"order\":0,\"value\":{value}}}");
                all.with_records([(*key, Some(record.as_bytes()))]).unwrap()
            })
        };
        let before = written(&Document::default(), before);
        let new = written(&before, writes).new_terms_since(&before);
        let lines = new.iter().map(|(term, path)| format!("{path}: {term}"));
        lines.collect()
    }

    #[test]
    fn only_terms_that_an_object_did_not_have_are_new_also_in_a_trial() {
        let before = [("groups/app", r#"{"retries":1,"policy":"adaptive"}"#)];
        let same = r#"{"retries":2,"policy":"adaptive"}"#;
        assert_eq!(new_terms(&before, &[("groups/app", same)]), [""; 0]);
        for key in ["groups/app", "trial/groups/app"] {
            assert_eq!(
                new_terms(&before, &[(key, r#"{"hedge":"1s","policy":"random"}"#)]),
                [
                    "groups/app: group.hedge",
                    "groups/app: group.policy = \"random\""
                ]
            );
        }
        assert_eq!(
            new_terms(&before, &[("groups/app/backends/b", r#"{"weight":2}"#)]),
            ["groups/app/backends/b: group.backend.weight"]
        );
    }
}
