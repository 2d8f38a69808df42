//! Credentials in the conditions of routes, such as the value of `X-Api-Key`.
//!
//! They are hidden like other secrets, but not sealed in a store: weir 0.9 would compare requests
//! with the sealed text.

use std::collections::BTreeMap;

use serde_json::Value;
use weir_config::{HIDDEN, may_name_secret};

use crate::Section;

/// Credentials by their keys and the name that is tested.
type ConditionValues<'s> = BTreeMap<String, Vec<&'s mut String>>;

/// Reports whether a query, or a pattern for one, has a parameter that may be a credential.
/// A pattern also matches inside a name or a value, so the text before every `=` counts.
#[must_use]
pub fn has_secret_parameter(target: &str) -> bool {
    target
        .split(['?', '&'])
        .filter_map(|parameter| parameter.rsplit_once('='))
        .flat_map(|(names, _)| names.split(['=', '^', ')', ']']))
        .any(|name| {
            name.contains('%')
                || may_name_secret(name)
                || name.to_ascii_lowercase().ends_with("sid")
        })
}

/// Returns a route, a site with routes or a patch for either with its credentials hidden; `None`
/// if it shows none.
pub(crate) fn hidden(section: &Section) -> Option<Section> {
    let mut copy = section.clone();
    for value in credentials(&mut copy).into_values().flatten() {
        HIDDEN.clone_into(value);
    }
    (copy != *section).then_some(copy)
}

/// Returns a route with the credentials of `old` in place of hidden ones; `None` if nothing
/// changes. If only some of the tests of a name are left, nothing shows which, so they stay hidden.
pub(super) fn restored(route: &Section, old: &Section) -> Option<Section> {
    let mut copy = route.clone();
    let mut old = old.clone();
    let known = credentials(&mut old);
    for (place, mut values) in credentials(&mut copy) {
        values.retain(|value| *value == HIDDEN);
        if let Some(secrets) = known.get(&place)
            && secrets.len() == values.len()
        {
            for (value, secret) in values.into_iter().zip(secrets) {
                value.clone_from(secret);
            }
        }
    }
    (copy != *route).then_some(copy)
}

fn credentials(section: &mut Section) -> ConditionValues<'_> {
    let mut found = ConditionValues::new();
    collect(section, "", &mut found);
    found
}

fn collect<'s>(section: &'s mut Section, place: &str, found: &mut ConditionValues<'s>) {
    let name = section
        .get("name")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned();
    for (key, value) in section {
        match (key.trim_end_matches(['+', '-']), value) {
            ("value" | "prefix" | "regex", Value::String(text)) => {
                let is_secret =
                    may_name_secret(&name) || text == HIDDEN || has_secret_parameter(text);
                if is_secret {
                    found
                        .entry(format!("{place}/{key} {name}"))
                        .or_default()
                        .push(text);
                }
            }
            (list @ ("route" | "not" | "header" | "query" | "target"), value) => {
                let items = match value {
                    Value::Array(items) => items.as_mut_slice(),
                    single => std::slice::from_mut(single),
                };
                for inner in items.iter_mut().filter_map(Value::as_object_mut) {
                    collect(inner, &format!("{place}/{list}"), found);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::secrets::restore_secrets;
    use crate::{Document, Family, Section, Vault, split, to_toml, validate};

    fn document(condition: &str) -> Document {
        let site = "[[site]]\nname = 's'\nbackends = '10.0.0.1:80'\n[[site.route]]";
        split(&format!("{site}\n{condition}")).unwrap().document
    }

    #[test]
    fn credential_in_a_condition_is_hidden_everywhere_but_in_the_store() {
        for condition in [
            "header = { name = 'X-Api-Key', value = 'sesame' }",
            "not = [{ header = [{ name = 'authorization', prefix = 'Bearer sesame' }] }]",
            "not.query = { name = 'token', regex = '^sesame$' }",
            "target = { part = 'query', regex = '(^|&)sid=sesame' }",
        ] {
            let first = document(condition);
            let second = document(&condition.replace("sesame", "sesame2"));
            let export = first.without_secrets();
            for text in [
                to_toml(&Section::new(), &export),
                json!(first.whole(&Family::Sites.member("s"))).to_string(),
                second.changes_since(&first).next().unwrap().to_string(),
            ] {
                assert!(
                    text.contains("(hidden)") && !text.contains("sesame"),
                    "{text}"
                );
            }
            assert!(validate(&Section::new(), &export).is_err());
            assert_eq!(restore_secrets(export, &first), first);
            let sealed = second.sealed_records_since(&first, &Vault::new(&[[7; 32]]), || [1; 24]);
            assert_eq!(sealed, second.records_since(&first));
        }
        let harmless = document("header = { name = 'x-beta', value = 'yes' }");
        assert_eq!(harmless.without_secrets(), harmless);
    }

    #[test]
    fn revoked_key_does_not_take_the_place_of_a_hidden_one() {
        let test = |value| format!("{{ header = {{ name = 'x-api-key', value = '{value}' }} }}");
        let before = document(&format!("not = [{}, {}]", test("revoked"), test("kept")));
        let after = document(&format!("not = [{}, {}]", test("(hidden)"), test("new")));
        assert_eq!(restore_secrets(after.clone(), &before), after);
    }
}
