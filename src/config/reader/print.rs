//! Prints the effective configuration, with every default filled in, and objects of the API as
//! TOML. Keys are in the order of their declarations.

use std::fmt::Write as _;
use std::path::Path;

use super::declare::{Key, Section as _, Shown, ShownKey, flattened};
use super::hints::find_key;
use super::secrets::SecretSet;
use super::source::SECRET_VARIABLE;
use crate::Config;

/// Returns these keys and sections as a file, in which the `secrets` are marked as such.
#[must_use]
pub fn sections_to_toml(keys: Vec<ShownKey>, secrets: &SecretSet) -> String {
    let mut text = String::new();
    write_keys(keys, "", secrets, &mut text);
    text
}

/// Appends further sections to a file.
pub fn append_sections(keys: Vec<ShownKey>, secrets: &SecretSet, text: &mut String) {
    write_keys(keys, "", secrets, text);
}

/// Makes the relative paths among the keys of a file start at `directory`.
pub fn complete_paths(keys: &mut [ShownKey], directory: &Path) {
    complete_key_paths(keys, Config::KEYS, directory);
}

fn complete_key_paths(keys: &mut [ShownKey], declared: &'static [Key], directory: &Path) {
    for (name, shown) in keys {
        let Some(key) = find_key(declared, name) else {
            continue;
        };
        match (shown, key.table) {
            (Shown::Table(keys), Some(table)) => complete_key_paths(keys, table.keys, directory),
            (Shown::Tables(list), Some(table)) => {
                for keys in list {
                    complete_key_paths(keys, table.keys, directory);
                }
            }
            // "-" is the standard output.
            (Shown::Value(toml::Value::String(path)), _) if key.is_path && path != "-" => {
                *path = directory.join(&*path).to_string_lossy().into_owned();
            }
            _ => {}
        }
    }
}

impl Shown {
    /// Returns a JSON value to be printed. TOML has no null, which becomes an empty text.
    #[must_use]
    pub fn from_json(value: &serde_json::Value) -> Shown {
        match value {
            serde_json::Value::Array(items) => {
                let items = items.iter().map(|item| Shown::from_json(item).into_value());
                Shown::Value(items.collect::<Vec<_>>().into())
            }
            serde_json::Value::Bool(value) => Shown::Value((*value).into()),
            serde_json::Value::Null => Shown::text(""),
            serde_json::Value::Number(number) => Shown::Value(match number.as_i64() {
                Some(number) => number.into(),
                None => number.as_f64().unwrap_or(f64::NAN).into(),
            }),
            serde_json::Value::Object(map) => Shown::Table(
                map.iter()
                    .map(|(key, value)| (key.clone().into(), Shown::from_json(value)))
                    .collect(),
            ),
            serde_json::Value::String(text) => Shown::text(text),
        }
    }

    /// Prints a list item by item, because a long one would take a kilobyte for each.
    pub fn from_json_items(
        items: impl Iterator<Item = serde_json::Value>,
        secrets: &SecretSet,
    ) -> Shown {
        let mut text = "[".to_owned();
        for (position, item) in items.enumerate() {
            let separator = if position == 0 { "" } else { ", " };
            let value = literal(Shown::from_json(&item).into_value(), secrets);
            let _ = write!(text, "{separator}{value}");
        }
        Shown::Printed(text + "]")
    }

    /// Reports whether nothing would be printed.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Shown::Flat(keys) => keys.is_empty(),
            Shown::Printed(_) | Shown::Table(_) => false,
            Shown::Tables(list) => list.is_empty(),
            Shown::Value(value) => value.as_array().is_some_and(Vec::is_empty),
        }
    }
}

/// Writes the keys of a section. Subsections come last, because all keys after a `[header]` belong
/// to that section.
fn write_keys(keys: Vec<ShownKey>, section: &str, secrets: &SecretSet, text: &mut String) {
    let mut sections = Vec::new();
    for (key, shown) in flattened(keys) {
        match shown {
            Shown::Value(value) => {
                // Writing into a String cannot fail.
                let _ = writeln!(text, "{} = {}", quoted(&key), literal(value, secrets));
            }
            Shown::Printed(value) => {
                let _ = writeln!(text, "{} = {value}", quoted(&key));
            }
            shown => sections.push((key, shown)),
        }
    }
    for (key, shown) in sections {
        let dot = if section.is_empty() { "" } else { "." };
        let name = format!("{section}{dot}{}", quoted(&key));
        let blank = if text.is_empty() { "" } else { "\n" };
        match shown {
            Shown::Flat(_) | Shown::Printed(_) | Shown::Value(_) => {}
            Shown::Table(keys) => {
                let _ = writeln!(text, "{blank}[{name}]");
                write_keys(keys, &name, secrets, text);
            }
            Shown::Tables(list) => {
                for keys in list {
                    let blank = if text.is_empty() { "" } else { "\n" };
                    let _ = writeln!(text, "{blank}[[{name}]]");
                    write_keys(keys, &name, secrets, text);
                }
            }
        }
    }
}

/// Returns the value as a configuration file must have it: there, `${` begins a variable.
fn literal(value: toml::Value, secrets: &SecretSet) -> toml::Value {
    match value {
        toml::Value::Array(items) => {
            let items = items.into_iter().map(|item| literal(item, secrets));
            toml::Value::Array(items.collect())
        }
        toml::Value::String(text) => {
            let mut escaped = text.replace("${", "$${");
            if secrets.contains(&text) {
                // After a dollar sign, the variable would be escaped.
                let end = escaped.trim_end_matches('$').len();
                escaped.insert_str(end, &format!("${{{SECRET_VARIABLE}}}"));
            }
            escaped.into()
        }
        toml::Value::Table(table) => {
            let entries = table
                .into_iter()
                .map(|(key, value)| (key, literal(value, secrets)));
            toml::Value::Table(entries.collect())
        }
        value => value,
    }
}

fn quoted(key: &str) -> String {
    if !key.is_empty()
        && key
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    {
        return key.to_owned();
    }
    let letters = key.chars().map(|letter| match letter {
        '"' | '\\' => format!("\\{letter}"),
        letter if letter.is_control() => format!("\\u{:04X}", u32::from(letter)),
        letter => letter.to_string(),
    });
    format!("\"{}\"", letters.collect::<String>())
}
