//! The reference of all keys, generated from their declarations: `weir config reference`, which is
//! also `config/weir.toml`, and the manual page weir.toml(5).

use std::fmt::Write as _;

use super::declare::{Field as _, Key, Shape, Shown, ShownKey, Table, flattened};
use super::hints::plain;
use crate::Config;

const HEAD: &str = "\
# weir: every configuration key, explained. `weir config reference` prints this file.
#
# \"#key = value\" shows a key with its default, or with an example if it has no default; remove the
# \"#\" to set it. `weir -t` checks a file and reports all of its errors at once; `weir -T` prints
# the effective configuration with all defaults.
#
# Durations are strings with units: \"500ms\", \"10s\", \"5m\", \"1h\", \"1h30m\", \"30d\".
# Sizes are strings with units: \"512B\", \"16KiB\" (16384 bytes), \"10MB\" (10000000 bytes), or a
# plain number of bytes. An unknown key is an error.

";

/// Keys that every configuration needs. All others are commented out in the reference, so that it
/// can be loaded.
const WRITTEN: [&str; 8] = [
    "listener",
    "listener.name",
    "listener.address",
    "site",
    "site.group",
    "group",
    "group.name",
    "group.backends",
];

/// Returns the reference of all keys, as a configuration file.
#[must_use]
pub fn reference() -> String {
    let mut text = HEAD.to_owned();
    if let Some(table) = Config::TABLE {
        write_table(table, "", &mut text);
    }
    text
}

/// Returns the manual page of the file.
#[must_use]
pub fn manual() -> String {
    // To roff, a line that begins with a dot or a quote is a request, so it is escaped.
    let text = reference()
        .replace('\\', "\\e")
        .replace('-', "\\-")
        .replace("\n.", "\n\\&.")
        .replace("\n'", "\n\\&'");
    format!(
        ".TH weir.toml 5\n.SH NAME\nweir.toml \\- configuration of weir(1)\n.SH DESCRIPTION\n.nf\n\
         {text}.fi\n"
    )
}

fn write_table(table: &'static Table, path: &str, text: &mut String) {
    let defaults = flattened((table.defaults)());
    let (values, sections): (Vec<&Key>, Vec<&Key>) = plain(table.keys)
        .into_iter()
        .filter(|key| key.deprecated.is_none())
        .partition(|key| key.table.is_none_or(|table| table.inline));
    for key in values {
        write_key(key, &defaults, path, text);
    }
    for key in sections {
        let Some(table) = key.table else { continue };
        let path = format!("{path}{}", key.name);
        text.push('\n');
        let about = if key.about.is_empty() {
            table.about
        } else {
            key.about
        };
        write_lines(about, "#", text);
        let (open, close) = match key.shape {
            Shape::List => ("[[", "]]"),
            _ => ("[", "]"),
        };
        let _ = writeln!(text, "{}{open}{path}{close}", mark(&path));
        write_table(table, &format!("{path}."), text);
    }
}

/// Returns the comment sign for a key or a section, or nothing if every configuration needs it.
fn mark(path: &str) -> &'static str {
    if WRITTEN.contains(&path) { "" } else { "#" }
}

fn write_lines(lines: &[&str], begin: &str, text: &mut String) {
    for line in lines {
        let _ = writeln!(text, "{begin}{line}");
    }
}

fn write_key(key: &Key, defaults: &[ShownKey], path: &str, text: &mut String) {
    write_lines(key.about, "#", text);
    let words = key
        .words
        .iter()
        .map(|(word, about)| (format!("{word:?}"), *about));
    let inner = key
        .table
        .map_or_else(Vec::new, |table| plain(table.keys))
        .into_iter()
        .map(|inner| match inner.like {
            Some(like) => (format!("{} = {like}", inner.name), inner.about),
            None => (inner.name.to_owned(), inner.about),
        });
    let mut details = String::new();
    for (name, about) in words.chain(inner) {
        let _ = writeln!(details, "#  {name}");
        let known = about
            .first()
            .is_some_and(|line| text.contains(&format!("#{line}\n")));
        write_lines(if known { &[] } else { about }, "#     ", &mut details);
    }
    // An explanation that several keys share is written only once.
    text.push_str(if text.contains(&details) {
        ""
    } else {
        &details
    });
    let default = defaults
        .iter()
        .find(|(name, _)| name == key.name)
        .and_then(|(_, shown)| match shown {
            Shown::Value(value) => Some(value.to_string()),
            _ => None,
        });
    let value = key.like.map(str::to_owned).or(default).unwrap_or_default();
    let mark = mark(&format!("{path}{}", key.name));
    let _ = write!(text, "{mark}{} = {value}", key.name);
    let allowed = (key.allowed)();
    if !allowed.is_empty() && key.words.is_empty() {
        let _ = write!(text, "  # {allowed}");
    }
    text.push('\n');
}
