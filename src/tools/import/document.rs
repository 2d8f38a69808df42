//! The new configuration as sections and keys, each with the directive that it comes from, and its
//! text.

use std::fmt::{Display, Write as _};

use crate::report::{DirectiveId, ImportReport};

/// A key with its value, or with one item of its list.
#[derive(Clone, Debug)]
pub(crate) struct TomlKey {
    /// The name, with dots for the keys of a table.
    pub(crate) name: &'static str,
    /// The value in TOML.
    pub(crate) value: String,
    /// For an item of a list, what identifies it there, such as the name of a header.
    pub(crate) item: Option<String>,
    pub(crate) from: DirectiveId,
}

impl PartialEq for TomlKey {
    fn eq(&self, other: &TomlKey) -> bool {
        self.name == other.name && self.value == other.value
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TomlKeys(pub(crate) Vec<TomlKey>);

impl TomlKeys {
    pub(crate) fn one(name: &'static str, value: impl Display, from: DirectiveId) -> TomlKeys {
        let mut keys = TomlKeys::default();
        keys.set(name, value, from);
        keys
    }

    /// Sets a key to a value in TOML.
    pub(crate) fn set(&mut self, name: &'static str, value: impl Display, from: DirectiveId) {
        self.insert(TomlKey {
            name,
            value: value.to_string(),
            item: None,
            from,
        });
    }

    /// Sets a key to a string.
    pub(crate) fn set_text(&mut self, name: &'static str, text: &str, from: DirectiveId) {
        self.set(name, quoted(text), from);
    }

    /// Adds a value in TOML to a list, instead of an earlier one for the same `item`.
    pub(crate) fn put(&mut self, name: &'static str, item: &str, value: String, from: DirectiveId) {
        let item = Some(item.to_owned());
        self.insert(TomlKey {
            name,
            value,
            item,
            from,
        });
    }

    /// Adds a string to a list, unless it is there.
    pub(crate) fn push_text(&mut self, name: &'static str, text: &str, from: DirectiveId) {
        self.put(name, text, quoted(text), from);
    }

    pub(crate) fn insert(&mut self, key: TomlKey) {
        let mut keys = self.0.iter_mut();
        match keys.find(|it| it.name == key.name && it.item == key.item) {
            Some(earlier) => *earlier = key,
            None => self.0.push(key),
        }
    }

    pub(crate) fn extend(&mut self, others: &TomlKeys) {
        for key in &others.0 {
            self.insert(key.clone());
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<&TomlKey> {
        self.0.iter().find(|key| key.name == name)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    /// Returns the key, or the items of the list, with a name.
    pub(crate) fn named(&self, name: &str) -> Vec<&TomlKey> {
        self.0.iter().filter(|key| key.name == name).collect()
    }

    /// Returns a text that is the same for equal keys.
    pub(crate) fn fingerprint(&self) -> String {
        let parts = self.0.iter().flat_map(|it| [it.name, "=", &it.value, "\n"]);
        parts.collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SectionKind {
    /// The keys before the first section.
    Top,
    /// A section that exists once, with its name.
    Single(&'static str),
    Certificate,
    Listener,
    Site,
    Route,
    Group,
    Backend,
}

impl SectionKind {
    /// Whether the section belongs to the site or group above it.
    pub(crate) fn is_inner(self) -> bool {
        matches!(self, SectionKind::Route | SectionKind::Backend)
    }

    fn header(self) -> Option<String> {
        let name = match self {
            SectionKind::Top => return None,
            SectionKind::Single(name) => return Some(format!("[{name}]")),
            SectionKind::Certificate => "certificate",
            SectionKind::Listener => "listener",
            SectionKind::Site => "site",
            SectionKind::Route => "site.route",
            SectionKind::Group => "group",
            SectionKind::Backend => "group.backend",
        };
        Some(format!("[[{name}]]"))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct TomlSection {
    pub(crate) kind: SectionKind,
    pub(crate) keys: TomlKeys,
    pub(crate) from: DirectiveId,
    /// Comments that follow the one with `from`.
    pub(crate) comments: Vec<String>,
}

impl TomlSection {
    pub(crate) fn new(kind: SectionKind, keys: TomlKeys, from: DirectiveId) -> TomlSection {
        TomlSection {
            kind,
            keys,
            from,
            comments: Vec::new(),
        }
    }

    /// Returns the directive of the section, what is missing of those in its keys, and its
    /// comments.
    fn all_comments(&self, report: &ImportReport) -> Vec<String> {
        let mut comments = vec![report.quote(self.from)];
        let mut ids: Vec<_> = self.keys.0.iter().map(|key| key.from).collect();
        ids.dedup();
        for id in ids.into_iter().filter(|id| report.is_missing(*id)) {
            let comment = format!("Incomplete: see the report for {}", report.place(id));
            if !comments.contains(&comment) {
                comments.push(comment);
            }
        }
        comments.extend(self.comments.iter().cloned());
        comments
    }
}

/// The text of sections.
#[derive(Default)]
pub(crate) struct PrintedSections {
    pub(crate) text: String,
    /// For each line the position of its section, and of the key in it.
    pub(crate) lines: Vec<(usize, Option<usize>)>,
}

impl PrintedSections {
    /// Prints sections with comments from the report. Without one, every value has a line of its
    /// own, so that a mistake leads back to its directive.
    pub(crate) fn new(sections: &[TomlSection], report: Option<&ImportReport>) -> Self {
        let mut printed = PrintedSections::default();
        for (at, section) in sections.iter().enumerate() {
            printed.line(at, None, "");
            for comment in report
                .map(|it| section.all_comments(it))
                .unwrap_or_default()
            {
                printed.line(at, None, format_args!("# {comment}"));
            }
            if let Some(header) = section.kind.header() {
                printed.line(at, None, header);
            }
            let mut done = Vec::new();
            for key in &section.keys.0 {
                if !done.contains(&key.name) {
                    done.push(key.name);
                    printed.key(at, &section.keys, key.name, report.is_some());
                }
            }
        }
        printed
    }

    fn key(&mut self, section: usize, keys: &TomlKeys, name: &str, joins_items: bool) {
        let all = keys.0.iter().enumerate();
        let items: Vec<_> = all.filter(|(_, key)| key.name == name).collect();
        let (first, key) = items[0];
        let values: Vec<&str> = items.iter().map(|(_, it)| &*it.value).collect();
        let line = format!("{name} = [{}]", values.join(", "));
        if key.item.is_none() {
            self.line(section, Some(first), format_args!("{name} = {}", key.value));
        } else if items.len() == 1 || joins_items && line.len() <= 100 {
            self.line(section, Some(first), line);
        } else {
            self.line(section, Some(first), format_args!("{name} = ["));
            for (at, item) in items {
                self.line(section, Some(at), format_args!("    {},", item.value));
            }
            self.line(section, Some(first), "]");
        }
    }

    fn line(&mut self, section: usize, key: Option<usize>, text: impl Display) {
        let _ = writeln!(self.text, "{text}");
        self.lines.push((section, key));
    }
}

/// Returns a text as a string of TOML in one line, in which weir replaces no `${NAME}`.
pub(crate) fn quoted(text: &str) -> String {
    quoted_with_variables(&text.replace("${", "$${"))
}

pub(crate) fn quoted_with_variables(text: &str) -> String {
    if text.contains(['\\', '"']) && !text.contains(|it: char| it == '\'' || it.is_control()) {
        return format!("'{text}'");
    }
    // The strings of JSON are strings of TOML, except that they may contain DEL.
    serde_json::Value::from(text)
        .to_string()
        .replace('\u{7f}', "\\u007f")
}

/// Returns a string of TOML that stands for the content of a file.
pub(crate) fn file_content(path: &std::path::Path) -> String {
    quoted_with_variables(&format!("${{file:{}}}", path.display()))
}

/// Returns a duration in TOML.
pub(crate) fn duration(milliseconds: u64) -> String {
    let units = [("h", 3_600_000), ("m", 60_000), ("s", 1000)];
    let mut whole = units
        .iter()
        .filter(|(_, it)| milliseconds.is_multiple_of(*it));
    let (unit, factor) = whole.next().unwrap_or(&("ms", 1));
    format!("\"{}{unit}\"", milliseconds / factor)
}

/// Returns a size in TOML.
pub(crate) fn size(bytes: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let mut whole = units.iter().filter(|(_, it)| bytes.trailing_zeros() >= *it);
    let (unit, shift) = whole.next().unwrap_or(&("B", 0));
    format!("\"{}{unit}\"", bytes >> shift)
}
