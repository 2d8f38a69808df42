//! The configurations of releases still load, and mean the same.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Map, Value};
use weir_fixtures::recorded::{Recording, changed_values};

const TERMS: &str = "vocabulary.txt";
const EFFECTIVE: &str = "effective.json";

/// Returns the names and the contents of the configuration files.
fn files(recording: &Recording) -> Vec<(String, String)> {
    let entries = fs::read_dir(recording.path("config"))
        .expect("copy the folder config of the previous release");
    let files = entries.map(|entry| {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let text = recording.read(&format!("config/{name}"));
        (name, text)
    });
    files.collect()
}

/// Returns what each file means: its values and all defaults.
fn effective(recording: &Recording) -> Value {
    let all = files(recording).into_iter().map(|(name, text)| {
        let config = weir_config::load(&text, &name).unwrap_or_else(|errors| panic!("{errors}"));
        let values: Value = toml::from_str(&config.to_toml()).unwrap();
        (name, values)
    });
    Value::Object(all.collect::<Map<_, _>>())
}

fn record(recording: &Recording) {
    let mut used = BTreeSet::new();
    for (_, text) in files(recording) {
        used.extend(weir_config::used_terms("", &toml::from_str(&text).unwrap()));
    }
    // The next release may remove deprecated keys.
    let deprecated = weir_config::deprecated_keys();
    let stale = Vec::from_iter(used.intersection(&deprecated));
    assert!(stale.is_empty(), "remove from config/: {stale:#?}");
    let mut terms = weir_config::vocabulary();
    terms.retain(|term| {
        let mut rests = deprecated.iter().filter_map(|key| term.strip_prefix(key));
        !rests.any(|rest| rest.is_empty() || rest.starts_with(['.', ' ']))
    });
    // A table that several keys share, such as `rate_limit`, need not be complete at each of them.
    let last_two = |term: &str| {
        let parts = term.rsplit('.').take(2);
        Vec::from_iter(parts.map(|part| match part {
            "hash_on" | "fair_by" => "key".to_owned(),
            _ => part.to_owned(),
        }))
    };
    let covered: BTreeSet<Vec<String>> = used.iter().map(|term| last_two(term)).collect();
    let keys = terms.iter().filter(|term| !term.contains(' '));
    let missing = Vec::from_iter(keys.filter(|key| !covered.contains(&last_two(key))));
    assert!(missing.is_empty(), "add to config/: {missing:#?}");
    recording.write_lines(TERMS, terms);
    recording.write_json(EFFECTIVE, &effective(recording));
}

#[test]
fn list_of_sticky_secrets_is_unknown_to_release_0_10() {
    let known = include_str!("../../fixtures/recorded/0.10.0/vocabulary.txt");
    for (keys, is_known) in [
        ("sticky.secret = 'a'", true),
        ("sticky.secret = ['a']", false),
    ] {
        let terms = weir_config::used_terms("group", &toml::from_str(keys).unwrap());
        assert!(terms.is_subset(&weir_config::vocabulary()), "{keys}");
        let found = terms
            .iter()
            .all(|term| known.lines().any(|line| line == term));
        assert_eq!(found, is_known, "{keys}");
    }
}

#[test]
fn recorded_configurations_keep_their_keys_and_meaning() {
    if let Some(recording) = Recording::requested() {
        record(&recording);
    }
    for recording in Recording::all() {
        recording.assert_lines_remain(TERMS, &weir_config::vocabulary());
        let recorded = recording.read_json(EFFECTIVE);
        let changed = changed_values("", &recorded, &effective(&recording));
        recording.assert_none(EFFECTIVE, changed);
    }
}
