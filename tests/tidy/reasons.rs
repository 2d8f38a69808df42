//! Code decides by the type of an error, never by its message, which may be reworded at any time.

use super::{report, sources};

/// The files that read the message of a sender that has no code for it, with that sender.
const READERS: [(&str, &str); 7] = [
    ("src/config/reader/source.rs", "the TOML parser"),
    ("src/control-plane/admin/v1/rpc.rs", "serde"),
    (
        "src/control-plane/cluster/shared_checks/reason.rs",
        "other nodes",
    ),
    (
        "src/control-plane/control/discovery/resolver/asker.rs",
        "getaddrinfo",
    ),
    ("src/control-plane/store/etcd/client.rs", "etcd"),
    (
        "src/node/demo/story.rs",
        "the commands whose output it shows",
    ),
    ("src/tools/ctl/client.rs", "weir 0.10"),
];

const SEARCHES: [&str; 3] = [".contains(", ".starts_with(", ".ends_with("];

/// The names of values that are messages.
const MESSAGES: [&str; 6] = ["error", "message", "reason", "reason.text", "what", "why"];

/// Reports whether a line searches a message, or compares anything with several words.
/// Assertions may do so.
fn reads_message(line: &str) -> bool {
    let searches_message = SEARCHES.iter().any(|search| {
        let receiver = line.split_once(search).map_or("", |(before, _)| before);
        let receiver = receiver.trim_end_matches(".to_string()");
        MESSAGES.iter().any(|name| receiver.ends_with(name))
    });
    let compares_phrase = SEARCHES.iter().chain(&["== ", "!= "]).any(|test| {
        let mut strings = line
            .split(test)
            .skip(1)
            .filter_map(|operand| operand.strip_prefix('"')?.split('"').next());
        strings.any(|string| string.trim().contains(' ') && string.contains(char::is_lowercase))
    });
    (searches_message || compares_phrase) && !line.contains("assert")
}

#[test]
fn no_decision_reads_a_message() {
    let mut breaches = Vec::new();
    for source in sources() {
        let is_test = source.is_tests() || source.path.ends_with("/fuzz.rs");
        if !source.path.starts_with("src/") || is_test {
            continue;
        }
        let lines: Vec<&str> = source.text.lines().collect();
        let found = source
            .body()
            .find(|(index, _)| reads_message(lines[*index]));
        let path = &source.path;
        match (found, READERS.iter().any(|(reader, _)| reader == path)) {
            (Some((index, _)), false) => breaches.push(format!("{path}:{}", index + 1)),
            (None, true) => breaches.push(format!("{path}: remove it from READERS")),
            _ => {}
        }
    }
    report(&breaches, "give the error a type, and decide by that");
}

#[test]
fn reading_a_message_is_found_in_every_form() {
    for line in [
        "if reason.starts_with(TIMED_OUT) {",
        "error.to_string().contains(word)",
        r#"text.ends_with("not known")"#,
        r#"found == "connection refused""#,
    ] {
        assert!(reads_message(line), "{line}");
    }
    for line in ["errors.contains(error)", r#"key == "name" && has("a b")"#] {
        assert!(!reads_message(line), "{line}");
    }
}
