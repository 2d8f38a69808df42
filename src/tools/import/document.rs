//! The new configuration as sections and keys, each with the directive that it comes from, and its
//! text.

use std::fmt::{self, Display, Write as _};
use std::hash::{Hash, Hasher};
use std::time::Duration;

use weir_config::{duration_text, size_text};

use crate::key::{Key, MessageSide};
use crate::report::{DirectiveId, ImportReport};

/// A key with its value, or with one item of its list.
#[derive(Clone, Debug)]
pub(crate) struct TomlKey {
    pub(crate) name: Key,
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

impl Eq for TomlKey {}

impl Hash for TomlKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.name, &self.value).hash(state);
    }
}

impl TomlKey {
    /// Returns the message and the lower-case name of the header that the key changes.
    pub(crate) fn changed_header(&self) -> Option<(MessageSide, &str)> {
        let name = self.item.as_deref()?.split(':').next()?;
        Some((self.name.header_side()?, name))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TomlKeys(pub(crate) Vec<TomlKey>);

impl TomlKeys {
    pub(crate) fn one(name: Key, value: impl Display, from: DirectiveId) -> TomlKeys {
        let mut keys = TomlKeys::default();
        keys.set(name, value, from);
        keys
    }

    /// Sets a key to a value in TOML.
    pub(crate) fn set(&mut self, name: Key, value: impl Display, from: DirectiveId) {
        self.insert(TomlKey {
            name,
            value: value.to_string(),
            item: None,
            from,
        });
    }

    /// Sets a key to a string.
    pub(crate) fn set_text(&mut self, name: Key, text: &str, from: DirectiveId) {
        self.set(name, quoted(text), from);
    }

    /// Adds a value in TOML to a list, instead of an earlier one for the same `item`.
    pub(crate) fn put(&mut self, name: Key, item: &str, value: impl Display, from: DirectiveId) {
        self.insert(TomlKey {
            name,
            value: value.to_string(),
            item: Some(item.to_owned()),
            from,
        });
    }

    /// Adds a string to a list, unless it is there.
    pub(crate) fn push_text(&mut self, name: Key, text: &str, from: DirectiveId) {
        self.put(name, text, quoted(text), from);
    }

    pub(crate) fn insert(&mut self, key: TomlKey) {
        let mut keys = self.0.iter_mut();
        match keys.find(|own| own.name == key.name && own.item == key.item) {
            Some(earlier) => *earlier = key,
            None => self.0.push(key),
        }
    }

    pub(crate) fn remove(&mut self, name: Key) {
        self.0.retain(|key| key.name != name);
    }

    pub(crate) fn extend(&mut self, others: &TomlKeys) {
        for key in &others.0 {
            self.insert(key.clone());
        }
    }

    pub(crate) fn find(&self, name: Key) -> Option<&TomlKey> {
        self.0.iter().find(|key| key.name == name)
    }

    pub(crate) fn has(&self, name: Key) -> bool {
        self.find(name).is_some()
    }

    /// Returns the key, or the items of the list, with a name.
    pub(crate) fn named(&self, name: Key) -> Vec<&TomlKey> {
        self.0.iter().filter(|key| key.name == name).collect()
    }

    /// Returns the keys that change a request header, given its name in lower case.
    pub(crate) fn request_header_changes(&self, name: &str) -> impl Iterator<Item = &TomlKey> {
        let keys = self.0.iter();
        keys.filter(move |key| key.changed_header() == Some((MessageSide::Request, name)))
    }
}

/// An inline table of TOML, whose keys keep their order.
#[derive(Clone, Default)]
pub(crate) struct InlineTable(Vec<String>);

impl InlineTable {
    /// Creates a table with one key, whose value is in TOML.
    pub(crate) fn new(key: impl Display, value: impl Display) -> InlineTable {
        InlineTable::default().with(key, value)
    }

    /// Adds a key whose value is in TOML.
    pub(crate) fn with(mut self, key: impl Display, value: impl Display) -> InlineTable {
        self.0.push(format!("{key} = {value}"));
        self
    }

    /// Adds a key, if it has a value.
    pub(crate) fn with_some(self, key: &str, value: Option<impl Display>) -> InlineTable {
        match value {
            Some(value) => self.with(key, value),
            None => self,
        }
    }
}

impl Display for InlineTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{ {} }}", self.0.join(", "))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SectionKind {
    /// The keys before the first section.
    Top,
    Admin,
    Overload,
    AccessLog,
    SiteDefaults,
    Certificate,
    Listener,
    Site,
    Route,
    /// A route that rejects requests in place of a rule that could not be translated.
    Placeholder,
    Group,
    Backend,
}

impl SectionKind {
    /// Whether the section belongs to the site or group above it.
    pub(crate) fn is_inner(self) -> bool {
        matches!(
            self,
            SectionKind::Route | SectionKind::Placeholder | SectionKind::Backend
        )
    }

    fn header(self) -> Option<&'static str> {
        Some(match self {
            SectionKind::Top => return None,
            SectionKind::Admin => "[admin]",
            SectionKind::Overload => "[overload]",
            SectionKind::AccessLog => "[access_log]",
            SectionKind::SiteDefaults => "[site_defaults]",
            SectionKind::Certificate => "[[certificate]]",
            SectionKind::Listener => "[[listener]]",
            SectionKind::Site => "[[site]]",
            SectionKind::Route | SectionKind::Placeholder => "[[site.route]]",
            SectionKind::Group => "[[group]]",
            SectionKind::Backend => "[[group.backend]]",
        })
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

    /// Returns the directive of the section, references to what its keys lack, and its comments.
    fn all_comments(&self, report: &ImportReport) -> Vec<String> {
        let mut comments = vec![report.quote(self.from)];
        if self.kind == SectionKind::Placeholder {
            comments.push(PLACEHOLDER_COMMENT.to_owned());
            return comments;
        }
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

const PLACEHOLDER_COMMENT: &str =
    "Placeholder for this line. Narrow it or delete it; a group here would skip the rules below.";

/// The text of sections.
#[derive(Default)]
pub(crate) struct PrintedSections {
    pub(crate) text: String,
    /// For each line, the position of its section and of the key in that section.
    line_origins: Vec<(usize, Option<usize>)>,
    placeholders: usize,
}

impl PrintedSections {
    /// Prints sections for people, with comments from the report.
    pub(crate) fn with_comments(sections: &[TomlSection], report: &ImportReport) -> Self {
        let mut printed = PrintedSections::default();
        for (index, section) in sections.iter().enumerate() {
            printed.line(index, None, "");
            for comment in section.all_comments(report) {
                printed.line(index, None, format_args!("# {comment}"));
            }
            printed.section(index, section, true);
        }
        printed
    }

    /// Prints the sections of some kinds with one value per line, so that an error can be traced
    /// to its directive.
    pub(crate) fn for_check(sections: &[TomlSection], is_wanted: fn(SectionKind) -> bool) -> Self {
        let mut printed = PrintedSections::default();
        for (index, section) in sections.iter().enumerate() {
            if is_wanted(section.kind) {
                printed.section(index, section, false);
            }
        }
        printed
    }

    /// Returns the positions of the section and key on a line, counted from 1.
    pub(crate) fn origin(&self, line: usize) -> Option<(usize, Option<usize>)> {
        self.line_origins.get(line.checked_sub(1)?).copied()
    }

    fn section(&mut self, index: usize, section: &TomlSection, joins_items: bool) {
        if let Some(header) = section.kind.header() {
            self.line(index, None, header);
        }
        if section.kind == SectionKind::Placeholder {
            // The name shows up in the access log and in `weir explain`.
            self.placeholders += 1;
            let name = format!("name = \"placeholder-{}\"", self.placeholders);
            self.line(index, None, name);
        }
        let mut done = Vec::new();
        for key in &section.keys.0 {
            if !done.contains(&key.name) {
                done.push(key.name);
                self.key(index, &section.keys, key.name, joins_items);
            }
        }
    }

    fn key(&mut self, section: usize, keys: &TomlKeys, name: Key, joins_items: bool) {
        let all = keys.0.iter().enumerate();
        let items: Vec<_> = all.filter(|(_, key)| key.name == name).collect();
        let (first, key) = items[0];
        let values: Vec<&str> = items.iter().map(|(_, item)| &*item.value).collect();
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
        self.line_origins.push((section, key));
    }
}

/// Returns `text` as a TOML string in one line, in which weir replaces no `${NAME}`.
pub(crate) fn quoted(text: &str) -> String {
    quoted_with_variables(&text.replace("${", "$${"))
}

pub(crate) fn quoted_with_variables(text: &str) -> String {
    if text.contains(['\\', '"']) && !text.contains(|c: char| c == '\'' || c.is_control()) {
        return format!("'{text}'");
    }
    // The strings of JSON are strings of TOML, except that they may contain DEL.
    serde_json::Value::from(text)
        .to_string()
        .replace('\u{7f}', "\\u007f")
}

/// Returns a list of values in TOML.
pub(crate) fn array(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(", "))
}

/// Returns a string of TOML that stands for the content of a file.
pub(crate) fn file_content(path: &std::path::Path) -> String {
    quoted_with_variables(&format!("${{file:{}}}", path.display()))
}

/// Returns a duration in TOML.
pub(crate) fn duration(milliseconds: u64) -> String {
    format!("{:?}", duration_text(&Duration::from_millis(milliseconds)))
}

/// Returns a size in TOML.
pub(crate) fn size(bytes: u64) -> String {
    format!("{:?}", size_text(&bytes))
}
