//! Describes the declared keys as a file may have them: as a JSON Schema, and as a page of the
//! manual.

pub(crate) mod page;
pub(crate) mod schema;

use std::sync::LazyLock;

use regex::Regex;

use crate::reader::declare::{Field, Key, Shape, Shown, Table, flattened};
use crate::sections::site::SiteConfig;
use crate::sections::site::defaults::{KEYS_OF_ONE_SITE, SiteDefaults};
use crate::sections::site::shorthand::ShortSite;

/// A key of a section.
struct DescribedKey {
    key: &'static Key,
    default: Option<toml::Value>,
    is_required: bool,
}

/// Keys of a section that exclude each other.
struct ExclusiveKeys {
    names: Vec<&'static str>,
    /// Whether one of them must be written.
    is_required: bool,
}

/// The keys of a section, in the order of their declaration.
#[derive(Default)]
struct DescribedTable {
    keys: Vec<DescribedKey>,
    exclusive: Vec<ExclusiveKeys>,
}

impl DescribedTable {
    /// Describes a section, including the short forms that files have.
    fn from_table(table: &'static Table) -> DescribedTable {
        let mut described = DescribedTable::default();
        if is_table_for::<SiteDefaults>(table) {
            described.add(SiteConfig::TABLE);
            described.remove(&KEYS_OF_ONE_SITE);
            return described;
        }
        described.add(Some(table));
        if is_table_for::<SiteConfig>(table) {
            described.add_short_site();
        }
        described
    }

    fn add(&mut self, table: Option<&'static Table>) {
        let Some(table) = table else { return };
        let defaults = flattened((table.defaults)());
        for key in table.keys {
            if key.shape != Shape::Flat {
                let shown = defaults.iter().find(|(name, _)| name == key.name);
                self.keys.push(DescribedKey {
                    key,
                    default: shown.and_then(|(_, shown)| fixed_default(key, shown)),
                    is_required: !table.is_exclusive && key.is_required(),
                });
                continue;
            }
            self.add(key.table);
            if let Some(choice) = key.table.filter(|inner| inner.is_exclusive) {
                self.exclusive.push(ExclusiveKeys {
                    names: choice.keys.iter().map(|key| key.name).collect(),
                    is_required: !key.is_optional,
                });
            }
        }
    }

    fn remove(&mut self, names: &[&str]) {
        self.keys.retain(|entry| !names.contains(&entry.key.name));
        self.exclusive
            .retain(|choice| !choice.names.iter().any(|name| names.contains(name)));
    }

    /// Makes the name of a site optional, and permits `backends` in the place of `group`.
    fn add_short_site(&mut self) {
        let declared = self.keys.len();
        self.add(ShortSite::TABLE);
        let added = self.keys.split_off(declared);
        for choice in &mut self.exclusive {
            if choice.names.contains(&"group") {
                choice
                    .names
                    .extend(added.iter().map(|entry| entry.key.name));
            }
        }
        let group = self.keys.iter().position(|entry| entry.key.name == "group");
        let position = group.unwrap_or(declared);
        self.keys.splice(position..position, added);
        for entry in &mut self.keys {
            entry.is_required &= entry.key.name != "name";
        }
    }
}

impl DescribedKey {
    /// Returns the documentation as Markdown. A section without its own has that of its type.
    fn about(&self) -> String {
        match (self.key.about, self.key.table) {
            ([], Some(table)) => markdown(table.about),
            (about, _) => markdown(about),
        }
    }
}

fn is_table_for<T: Field>(table: &Table) -> bool {
    T::TABLE.is_some_and(|other| other.name == table.name)
}

/// Returns the default of a key, unless its documentation describes one that is not this value.
/// Such a default depends on other keys, and `shown` was computed without them.
fn fixed_default(key: &Key, shown: &Shown) -> Option<toml::Value> {
    let Shown::Value(value) = shown else {
        return None;
    };
    let about = key.about.concat();
    let is_fixed = about
        .split_once("Default: ")
        .is_none_or(|(_, described)| described.starts_with(&value.to_string()));
    (key.has_default && is_fixed).then(|| value.clone())
}

/// Converts documentation to Markdown, with one line for each paragraph. Values, sections,
/// variables, paths and the names of keys become code.
fn markdown(lines: &[&str]) -> String {
    static CODE: LazyLock<Regex> = LazyLock::new(|| {
        let patterns = [
            r"`[^`]*`",
            r#"(?:[a-z_.]+ = )?(?:"[^"]*"|\[[{"][^\]]*\]|\{ [^}]* \})"#,
            r"[a-z_.]+ = (?:true|false|\[\])",
            r"\[\[?[a-z0-9_.]+\]\]?",
            r"\$?\{[\w:/]+\}",
            r"'\\\S*'",
            r"\B/[\w%$][\w%$/.-]*[\w/]",
            r"[$\w][\w.]*_[\w*]+(?:[./]\w+)*",
        ];
        Regex::new(&patterns.join("|")).expect("the patterns are valid")
    });
    let paragraphs: Vec<String> = lines
        .split(|line| line.is_empty())
        .map(|lines| {
            let words: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
            let text = words.join(" ");
            let mut converted = String::new();
            let mut end = 0;
            for code in CODE.find_iter(&text) {
                converted.push_str(&escaped(&text[end..code.start()]));
                converted.push_str(&format!("`{}`", code.as_str().trim_matches('`')));
                end = code.end();
            }
            converted + &escaped(&text[end..])
        })
        .collect();
    paragraphs.join("\n\n")
}

fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if "\\*_<[".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documentation_becomes_markdown_with_code() {
        let lines = [
            " See [group.retry] and hash_on, or write path = \"/a\";",
            " {host} is in /etc/hosts, and/or `a_b`.",
            "",
            " A * is <any>.",
        ];
        assert_eq!(
            markdown(&lines),
            "See `[group.retry]` and `hash_on`, or write `path = \"/a\"`; `{host}` is in \
             `/etc/hosts`, and/or `a_b`.\n\nA \\* is \\<any>."
        );
    }
}
