//! The keys and named values that this version knows, and those that an object uses. Nodes of
//! different versions compare them, so that none stores what another cannot read.
//!
//! A term is the path of a key (`group.check.kind`), or a path with one of the words that the key
//! declares (`group.check.kind = "tcp"`). Numbers and free-form strings are not terms.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::declare::{Key, Section as _};
use super::hints::{find_key, plain};
use crate::Config;

/// Returns all terms of this version.
#[must_use]
pub fn vocabulary() -> BTreeSet<String> {
    let mut terms = BTreeSet::new();
    visit_keys(Config::KEYS, "", &mut |path, key| {
        terms.insert(path.to_owned());
        terms.extend(key_words(key).map(|word| word_term(path, word)));
    });
    terms
}

/// Returns the paths of the deprecated keys.
#[must_use]
pub fn deprecated_keys() -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    visit_keys(Config::KEYS, "", &mut |path, key| {
        paths.extend(key.deprecated.map(|_| path.to_owned()));
    });
    paths
}

/// Returns the terms that `object` uses, with the keys of `section`: a path such as `site.route`,
/// or "" for the top level. Keys that are not declared are left out.
#[must_use]
pub fn used_terms(section: &str, object: &Map<String, Value>) -> BTreeSet<String> {
    let keys = section
        .split_terminator('.')
        .try_fold(Config::KEYS, |keys, name| {
            Some(find_key(keys, name)?.table?.keys)
        });
    let mut terms = BTreeSet::new();
    add_table(keys.unwrap_or_default(), section, object, &mut terms);
    terms
}

fn visit_keys(keys: &'static [Key], section: &str, visit: &mut dyn FnMut(&str, &Key)) {
    for key in plain(keys) {
        let path = key_path(section, key);
        visit(&path, key);
        if let Some(table) = key.table {
            visit_keys(table.keys, &path, visit);
        }
    }
}

fn add_table(
    keys: &'static [Key],
    section: &str,
    table: &Map<String, Value>,
    terms: &mut BTreeSet<String>,
) {
    for (name, value) in table {
        if let Some(key) = find_key(keys, name) {
            let path = key_path(section, key);
            add_value(key, &path, value, terms);
            terms.insert(path);
        }
    }
}

fn add_value(key: &Key, path: &str, value: &Value, terms: &mut BTreeSet<String>) {
    match (value, key.table) {
        (Value::Array(items), _) => {
            for item in items {
                add_value(key, path, item, terms);
            }
        }
        (Value::Object(inner), Some(table)) => add_table(table.keys, path, inner, terms),
        (Value::String(text), _) => {
            let word = key_words(key).find(|word| word == text);
            terms.extend(word.map(|word| word_term(path, word)));
        }
        _ => {}
    }
}

fn key_words(key: &Key) -> impl Iterator<Item = &'static str> + use<> {
    let words = key.words.iter().chain(key.element_words);
    words.map(|(word, _)| *word)
}

fn key_path(section: &str, key: &Key) -> String {
    match section {
        "" => key.name.to_owned(),
        _ => format!("{section}.{}", key.name),
    }
}

fn word_term(path: &str, word: &str) -> String {
    format!("{path} = {word:?}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::declare::Field as _;
    use crate::reader::macros::section;
    use crate::reader::source::Source;

    #[test]
    fn terms_are_declared_keys_and_words_at_any_depth() {
        let group = json!({
            "policy": "adaptive",
            "backends": ["10.0.0.1:80"],
            "hash_on": {"header": "adaptive"},
            "undeclared": 1,
        });
        let terms = used_terms("group", group.as_object().unwrap());
        assert_eq!(
            Vec::from_iter(&terms),
            [
                "group.backends",
                "group.hash_on",
                "group.hash_on.header",
                "group.policy",
                "group.policy = \"adaptive\"",
            ]
        );
        assert!(terms.is_subset(&vocabulary()));
        let site = json!({"compression": {"algorithms": ["gzip"]}});
        let terms = used_terms("site", site.as_object().unwrap());
        assert!(terms.contains("site.compression.algorithms = \"gzip\""));
        let backend = json!({"weight": 2});
        let terms = used_terms("group.backend", backend.as_object().unwrap());
        assert_eq!(Vec::from_iter(terms), ["group.backend.weight"]);
    }

    section! {
        struct Renamed {
            tries: Option<u32>, deprecated "write attempts";
            attempts: u32 = tries.unwrap_or(1);
        }
    }

    #[test]
    fn deprecated_key_takes_effect_with_a_warning() {
        let read = |text: &str| {
            let source = Source::new("weir.toml", text);
            let (root, mut reader) = source.parse().unwrap();
            let section = Renamed::read(&root, None, &mut reader).unwrap();
            let warnings = reader.finish(&root).unwrap();
            let warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
            (section.attempts, warnings)
        };
        assert_eq!(read("attempts = 2"), (2, Vec::new()));
        let warning = "weir.toml:1:9: tries: is deprecated and will be removed in the next \
                       release; fix: write attempts";
        assert_eq!(read("tries = 3"), (3, vec![warning.to_owned()]));
    }
}
