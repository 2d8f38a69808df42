//! Writes the tests of a route as configuration keys.

use std::collections::{BTreeMap, HashSet};

use super::FlatRoute;
use crate::document::{InlineTable, TomlKey, TomlKeys, array, quoted};
use crate::key::Key;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Criterion, RawPart};

impl FlatRoute {
    pub(crate) fn conditions(&self) -> TomlKeys {
        let mut keys = TomlKeys::default();
        for test in &self.tests {
            let items = list_items(&test.criterion);
            if test.passes {
                keys.0
                    .extend(items.into_iter().map(|(name, value)| TomlKey {
                        name,
                        item: Some(value.clone()),
                        value,
                        from: self.from,
                    }));
                continue;
            }
            let mut lists: BTreeMap<Key, Vec<String>> = BTreeMap::new();
            for (name, value) in items {
                lists.entry(name).or_default().push(value);
            }
            let mut table = InlineTable::default();
            for (name, values) in lists {
                table = table.with(name, array(values));
            }
            keys.put(Key::Not, &table.to_string(), table, self.from);
        }
        keys
    }
}

/// Returns the keys for a test, each with one item of its list.
fn list_items(criterion: &Criterion) -> Vec<(Key, String)> {
    let (key, subject) = match &criterion.attribute {
        Attribute::Header(name) => (Key::Header, InlineTable::new("name", quoted(name))),
        Attribute::Query(name) => (Key::Query, InlineTable::new("name", quoted(name))),
        Attribute::Raw(RawPart::Target) => (Key::Target, InlineTable::default()),
        Attribute::Raw(RawPart::Path) => (Key::Target, InlineTable::new("part", quoted("path"))),
        Attribute::Raw(RawPart::Query) => (Key::Target, InlineTable::new("part", quoted("query"))),
        attribute => {
            let mut seen = HashSet::new();
            let patterns = criterion.patterns.iter();
            return patterns
                .map(|pattern| plain_item(attribute, pattern))
                .filter(|item| seen.insert(item.clone()))
                .collect();
        }
    };
    let (test, value) = value_test(&criterion.patterns);
    vec![(key, subject.with(test, value).to_string())]
}

fn plain_item(attribute: &Attribute, pattern: &Pattern) -> (Key, String) {
    match (attribute, pattern) {
        (Attribute::Path, Pattern::Exact(path)) => (Key::Path, quoted(path)),
        (Attribute::Path, Pattern::Prefix(path)) => (Key::PathPrefix, quoted(path)),
        (Attribute::Path, _) => (Key::PathRegex, quoted(&pattern.expression())),
        (Attribute::Method, _) => (Key::Method, quoted(&pattern.text())),
        (Attribute::Client, _) => (Key::ClientAddress, quoted(&pattern.text())),
        _ => (Key::Sni, quoted(&pattern.text())),
    }
}

/// Returns the entry of a table that tests a value against any of `patterns`.
fn value_test(patterns: &[Pattern]) -> (&'static str, String) {
    match patterns {
        [Pattern::Prefix(prefix)] if prefix.is_empty() => ("present", "true".to_owned()),
        [Pattern::Prefix(prefix)] => ("prefix", quoted(prefix)),
        [Pattern::Exact(value)] if !value.is_empty() => ("value", quoted(value)),
        [only] => ("regex", quoted(&only.expression())),
        _ => {
            let groups: Vec<String> = patterns
                .iter()
                .map(|pattern| {
                    let expression = pattern.expression();
                    match expression.strip_prefix("(?i)") {
                        Some(rest) => format!("(?i:{rest})"),
                        None => format!("(?:{expression})"),
                    }
                })
                .collect();
            ("regex", quoted(&groups.join("|")))
        }
    }
}
