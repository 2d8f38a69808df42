//! The metrics of releases still exist, with their types and labels.

use std::collections::BTreeSet;

use weir_fixtures::recorded::Recording;

use super::{page, world};

const FILE: &str = "metrics.txt";

/// Returns `NAME TYPE` for each metric, and `NAME{LABEL}` for each of its labels.
fn names_on(page: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for line in page.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            names.insert(family.to_owned());
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#'))
        {
            let pairs = labels
                .split("\",")
                .filter_map(|pair| pair.split_once("=\""));
            names.extend(pairs.map(|(label, _)| format!("{name}{{{label}}}")));
        }
    }
    names
}

#[test]
fn recorded_metrics_keep_their_types_and_labels() {
    let names = names_on(&page(&world()));
    if let Some(recording) = Recording::requested() {
        recording.write_lines(FILE, names.clone());
    }
    for recording in Recording::all() {
        recording.assert_lines_remain(FILE, &names);
    }
}
