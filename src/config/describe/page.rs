//! The page of the manual that lists all keys: `docs/reference/keys.md`.
//!
//! Many sections occur in several places, such as the header rules of sites, routes and groups.
//! Their keys are listed once, at the place with the shortest path, and the others link to it.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;

use super::{DescribedKey, DescribedTable, is_table_for, markdown};
use crate::Config;
use crate::reader::declare::{Field as _, Key, Shape, Table, Words};
use crate::reader::form::ValueForm;
use crate::sections::site::defaults::SiteDefaults;

const INTRODUCTION: &str = r#"# Keys

This page lists every key of `weir.toml`. The API and `weir ctl` use the same keys.
`weir config reference` prints them as a commented configuration file.

A *duration* is a string with units, such as `"500ms"`, `"10s"`, `"1h30m"` or `"30d"`.
A *size* is a number of bytes, or a string with a unit, such as `"16KiB"` (16,384 bytes) or
`"10MB"`. Where a key takes a list, a single value may be written without brackets. An unknown key
is an error.

Each key has an anchor with its full name, such as [`#group.retry.on`](#group.retry.on).

## Completion in an editor

Editors that use Taplo, such as VS Code with Even Better TOML, complete and check the file with a
JSON Schema. Write the schema next to the configuration:

```sh
weir config schema > weir.schema.json
```

Then make `#:schema ./weir.schema.json` the first line of `weir.toml`. Write the schema again after
each upgrade.

The schema knows the names and types of keys, and the ranges of numbers. Run `weir check` for
everything else, such as addresses, references to groups, and rules that involve several keys.

## Sections

| section | content |
|---|---|
"#;

/// The sections that most configurations have, which come first.
const FIRST: [&str; 7] = [
    "site",
    "site_defaults",
    "listener",
    "shard",
    "group",
    "certificate",
    "network",
];

/// Returns the reference of all keys, in Markdown.
#[must_use]
pub fn reference_page() -> String {
    let mut root = Config::TABLE
        .map(DescribedTable::from_table)
        .unwrap_or_default();
    root.keys.sort_by_key(|entry| {
        let position = FIRST.iter().position(|name| *name == entry.key.name);
        position.unwrap_or(FIRST.len())
    });
    let mut page = KeysPage {
        text: INTRODUCTION.to_owned(),
        homes: homes(&root),
        explained: Vec::new(),
    };
    for entry in root.keys.iter().filter(|entry| is_section(entry.key)) {
        let name = entry.key.name;
        let about = entry.about();
        let summary = about.split_once(". ").map_or(&*about, |(first, _)| first);
        let _ = writeln!(
            page.text,
            "| [`{}`](#{name}) | {}. |",
            title(entry.key, name),
            summary.trim_end_matches('.')
        );
    }
    page.text.push_str("\n## Top-level keys\n");
    page.write_keys(&root, "");
    page.text
}

/// Returns the path at which each section is listed, by the name of its type.
fn homes(root: &DescribedTable) -> BTreeMap<&'static str, String> {
    let mut homes = BTreeMap::new();
    let mut open: VecDeque<(String, &Key)> = root
        .keys
        .iter()
        .map(|entry| (entry.key.name.to_owned(), entry.key))
        .collect();
    while let Some((path, key)) = open.pop_front() {
        let Some(table) = nested_table(key).filter(|table| !homes.contains_key(table.name)) else {
            continue;
        };
        for entry in DescribedTable::from_table(table).keys {
            open.push_back((format!("{path}.{}", entry.key.name), entry.key));
        }
        homes.insert(table.name, path);
    }
    homes
}

struct KeysPage {
    text: String,
    homes: BTreeMap<&'static str, String>,
    /// The words that were explained, with the path of that key.
    explained: Vec<(Words, String)>,
}

impl KeysPage {
    /// Writes the keys of a section in the order that a file needs: values before sections.
    fn write_keys(&mut self, table: &DescribedTable, prefix: &str) {
        let values = table.keys.iter().filter(|entry| !is_section(entry.key));
        let sections = table.keys.iter().filter(|entry| is_section(entry.key));
        for entry in values.chain(sections) {
            self.write_key(entry, &format!("{prefix}{}", entry.key.name));
        }
    }

    fn write_key(&mut self, entry: &DescribedKey, path: &str) {
        let key = entry.key;
        // The heading of a top-level key already has its name as anchor.
        if path.contains('.') {
            let _ = write!(self.text, "\n<a id=\"{path}\"></a>\n");
        }
        let level = if is_section(key) { "##" } else { "###" };
        let _ = write!(self.text, "\n{level} `{}`\n", title(key, path));
        let _ = write!(self.text, "\n{}\n", entry.about());
        self.write_words(key.words, path);
        let facts = facts(entry);
        if !facts.is_empty() {
            let _ = write!(self.text, "\n{}\n", facts.join(" &middot; "));
        }
        if let Some(table) = nested_table(key) {
            self.write_table(table, path);
        }
    }

    fn write_words(&mut self, words: Words, path: &str) {
        if words.iter().all(|(_, about)| about.is_empty()) {
            return;
        }
        if let Some((_, home)) = self.explained.iter().find(|(known, _)| *known == words) {
            let _ = write!(self.text, "\n[`{home}`](#{home}) explains the values.\n");
            return;
        }
        self.text.push('\n');
        for (word, about) in words {
            let _ = writeln!(self.text, "- `{word:?}`: {}", markdown(about));
        }
        self.explained.push((words, path.to_owned()));
    }

    fn write_table(&mut self, table: &'static Table, path: &str) {
        // Its documentation refers to the keys of a site.
        if is_table_for::<SiteDefaults>(table) {
            return;
        }
        if let Some(home) = self.homes.get(table.name).filter(|home| *home != path) {
            let _ = write!(
                self.text,
                "\nIt has the same keys as [`{home}`](#{home}).\n"
            );
            return;
        }
        let described = DescribedTable::from_table(table);
        for choice in &described.exclusive {
            let links: Vec<String> = choice
                .names
                .iter()
                .map(|name| format!("[`{name}`](#{path}.{name})"))
                .collect();
            let number = if choice.is_required {
                "exactly"
            } else {
                "at most"
            };
            let _ = write!(self.text, "\nWrite {number} one of {}.\n", links.join(", "));
        }
        self.write_keys(&described, &format!("{path}."));
    }
}

/// Reports whether a key is usually written as a section, not as `key = value`.
fn is_section(key: &Key) -> bool {
    key.table.is_some_and(|table| !table.inline)
}

fn nested_table(key: &Key) -> Option<&'static Table> {
    fn first_table(forms: &[ValueForm]) -> Option<&'static Table> {
        forms.iter().find_map(|form| match form {
            ValueForm::List(elements) => first_table(elements),
            ValueForm::Table(table) => Some(*table),
            _ => None,
        })
    }
    first_table(&(key.forms)())
}

fn title(key: &Key, path: &str) -> String {
    match (is_section(key), key.shape) {
        (false, _) => path.to_owned(),
        (true, Shape::List) => format!("[[{path}]]"),
        (true, _) => format!("[{path}]"),
    }
}

/// Returns the type, the default and the example of a key, as far as they apply.
fn facts(entry: &DescribedKey) -> Vec<String> {
    let key = entry.key;
    let forms = (key.forms)();
    let mut facts = Vec::new();
    if entry.is_required {
        facts.push("**Required**".to_owned());
    }
    if !is_section(key) || forms.len() > 1 {
        facts.push(format!("**Type:** {}", type_name(key, &forms)));
    }
    let default = entry.default.as_ref().map(toml::Value::to_string);
    if let Some(default) = &default {
        facts.push(format!("**Default:** `{default}`"));
    }
    if let Some(example) = key.like.filter(|like| Some(*like) != default.as_deref()) {
        facts.push(format!("**Example:** `{example}`"));
    }
    if key.needs_restart {
        facts.push("A change needs a restart or an upgrade".to_owned());
    }
    facts
}

/// Returns the forms of a key in words, such as "integer from 1 to 64, or `"none"`".
fn type_name(key: &Key, forms: &[ValueForm]) -> String {
    let allowed = (key.allowed)();
    let range = match allowed.split(',').next().unwrap_or_default() {
        "" => String::new(),
        range if range.contains(" to ") => format!(" from {range}"),
        range => format!(" of {range}"),
    };
    let mut names = Vec::new();
    for form in forms {
        match form {
            ValueForm::Aliases(_) => {}
            ValueForm::Boolean(None) => names.push("boolean".to_owned()),
            ValueForm::Boolean(Some(only)) => names.push(format!("`{only}`")),
            ValueForm::Duration => names.push(format!("duration{range}")),
            ValueForm::Integer(i64::MIN, i64::MAX) => names.push("integer".to_owned()),
            ValueForm::Integer(min, i64::MAX) => names.push(format!("integer of at least {min}")),
            ValueForm::Integer(min, max) => names.push(format!("integer from {min} to {max}")),
            ValueForm::List(elements) => {
                names.push(format!("list (each: {})", type_name(key, elements)));
                // The forms of a single element follow, which the introduction covers.
                break;
            }
            ValueForm::Number(min, max) => names.push(format!("number from {min} to {max}")),
            ValueForm::Size => names.push(format!("size{range}")),
            ValueForm::String => names.push("string".to_owned()),
            ValueForm::Map | ValueForm::Table(_) => names.push("table".to_owned()),
            ValueForm::Words(words) => {
                names.extend(words.iter().map(|(word, _)| format!("`{word:?}`")))
            }
        }
    }
    let last = names.pop().unwrap_or_default();
    let name = if names.is_empty() {
        last
    } else {
        format!("{} or {last}", names.join(", "))
    };
    name.replace("(each: string)", "of strings")
        .replace("(each: table)", "of tables")
}
