//! Messages and the manual use the words that people search for.
//!
//! Help texts and the descriptions of keys, metrics and the API are checked through
//! `docs/reference`, which is generated from them. Only phrases that are wrong in every context are
//! listed: "refused" is right for a connection, and "authority" for a part of a URI.

use std::fs;

use super::{files_below, relative, report, sources};

/// Phrases to avoid, each with the usual one.
const UNUSUAL: [(&str, &str); 15] = [
    ("acme authority", "CA"),
    ("anew", "again"),
    ("fare worse", "see more errors or higher latency"),
    ("former configuration", "previous configuration"),
    ("former group", "previous group"),
    ("former owner", "previous owner"),
    ("hold for", "apply to"),
    ("holds for", "applies to"),
    ("metrics page", "metrics endpoint"),
    ("mistake", "error"),
    ("mistakes", "errors"),
    ("sign of life", "heartbeat"),
    ("the authorities", "the CAs"),
    ("the present", "the current"),
    ("weir answers", "weir responds"),
];

/// Returns a complaint for each unusual phrase in a text, whatever its case and line breaks.
fn complaints(place: &str, text: &str) -> Vec<String> {
    let words: Vec<&str> = text
        .split(|c: char| !c.is_alphanumeric() && !"_`{}".contains(c))
        .filter(|word| !word.is_empty())
        .collect();
    let plain = format!(" {} ", words.join(" ").to_lowercase());
    UNUSUAL
        .iter()
        .filter(|(phrase, _)| plain.contains(&format!(" {phrase} ")))
        .map(|(phrase, usual)| format!("{place}: write \"{usual}\" for \"{phrase}\""))
        .collect()
}

#[test]
fn messages_use_the_usual_words() {
    let mut breaches = Vec::new();
    for source in sources() {
        if !source.path.starts_with("src/") || source.is_tests() {
            continue;
        }
        for (line, string) in source.strings() {
            breaches.extend(complaints(&format!("{}:{line}", source.path), string));
        }
    }
    report(&breaches, "messages must use the usual words");
}

#[test]
fn manual_uses_the_usual_words() {
    let mut breaches = Vec::new();
    let mut pages = files_below("docs", "md");
    // It has to quote the words that were replaced.
    pages.retain(|path| !path.ends_with("changelog.md"));
    for path in pages {
        let text = fs::read_to_string(&path).expect("a page is UTF-8");
        breaches.extend(complaints(&relative(&path), &text));
    }
    report(&breaches, "the manual must use the usual words");
}

#[test]
fn phrases_are_found_across_lines_but_not_inside_names() {
    assert_eq!(complaints("a", "The limit Holds \\\n   for all.").len(), 1);
    let names = "peer_mistake, {mistake}, the `present` key, thresholds for all";
    assert!(complaints("a", names).is_empty());
}
