//! The report of an import: the outcome for each directive.
//!
//! The parsers register every directive here, and one that no translator has marked counts as
//! missing. So nothing can be dropped silently.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::rc::Rc;

use crate::directive::OldDirective;

/// The position of a directive in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Hash)]
pub(crate) struct DirectiveId(usize);

/// The outcome for a directive. If its parts fare differently, the last of these counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fidelity {
    NotNeeded,
    Carried,
    Different,
    Missing,
}

/// Directives that need no translation, as names with spaces between them, with their entry in the
/// report. A `*` at the beginning or end of a name matches anything.
pub(crate) type FixedEntry = (&'static str, Fidelity, &'static str);

#[derive(Default)]
pub(crate) struct ImportReport {
    directives: RefCell<Vec<ReportedDirective>>,
}

struct ReportedDirective {
    file: Rc<str>,
    line: usize,
    text: String,
    /// `None` until a translator has looked at it.
    fidelity: Option<Fidelity>,
    notes: Vec<String>,
}

/// Maximum number of characters of a directive that are shown.
const SHOWN_MAX: usize = 100;
const NOTES_MAX: usize = 8;

impl ImportReport {
    /// Registers a directive with its words as they are written.
    pub(crate) fn add(&self, file: &Rc<str>, line: usize, words: &[String]) -> DirectiveId {
        let mut directives = self.directives.borrow_mut();
        directives.push(ReportedDirective {
            file: Rc::clone(file),
            line,
            text: without_secrets(words),
            fidelity: None,
            notes: Vec::new(),
        });
        DirectiveId(directives.len() - 1)
    }

    pub(crate) fn carried(&self, id: DirectiveId) {
        self.note(id, Fidelity::Carried, "");
    }

    pub(crate) fn not_needed(&self, id: DirectiveId, why: impl AsRef<str>) {
        self.note(id, Fidelity::NotNeeded, why.as_ref());
    }

    pub(crate) fn different(&self, id: DirectiveId, how: impl AsRef<str>) {
        self.note(id, Fidelity::Different, how.as_ref());
    }

    pub(crate) fn missing(&self, id: DirectiveId, instead: impl AsRef<str>) {
        self.note(id, Fidelity::Missing, instead.as_ref());
    }

    /// Marks a directive as carried over if its arguments gave a value, and otherwise as missing.
    pub(crate) fn read<T>(&self, id: DirectiveId, value: Option<T>) -> Option<T> {
        match value {
            Some(_) => self.carried(id),
            None => self.missing(id, "weir has nothing for these arguments"),
        }
        value
    }

    pub(crate) fn note(&self, id: DirectiveId, fidelity: Fidelity, text: &str) {
        let directive = &mut self.directives.borrow_mut()[id.0];
        if Some(fidelity) > directive.fidelity {
            directive.fidelity = Some(fidelity);
            directive.notes.clear();
        }
        let text = printable(text);
        if Some(fidelity) == directive.fidelity
            && !text.is_empty()
            && directive.notes.len() < NOTES_MAX
            && !directive.notes.contains(&text)
        {
            directive.notes.push(text);
        }
    }

    /// Gives a directive the first entry of `table` that has `name`; false if there is none.
    pub(crate) fn look_up(
        &self,
        directive: &OldDirective,
        name: &str,
        table: &[FixedEntry],
    ) -> bool {
        let entry = table.iter().find(|(names, ..)| is_among(name, names));
        if let Some((_, fidelity, text)) = entry {
            self.note(directive.id, *fidelity, text);
        }
        entry.is_some()
    }

    pub(crate) fn is_marked(&self, id: DirectiveId) -> bool {
        self.directives.borrow()[id.0].fidelity.is_some()
    }

    pub(crate) fn is_missing(&self, id: DirectiveId) -> bool {
        self.directives.borrow()[id.0].fidelity == Some(Fidelity::Missing)
    }

    /// Returns the file and line of a directive.
    pub(crate) fn place(&self, id: DirectiveId) -> String {
        let directive = &self.directives.borrow()[id.0];
        printable(&format!("{}:{}", directive.file, directive.line))
    }

    /// Returns the file, line and text of a directive.
    pub(crate) fn quote(&self, id: DirectiveId) -> String {
        let text = &self.directives.borrow()[id.0].text;
        format!("{}: {text}", self.place(id))
    }

    pub(crate) fn count(&self, fidelity: Fidelity) -> usize {
        let directives = self.directives.borrow();
        let all = directives.iter().map(ReportedDirective::fidelity);
        all.filter(|it| *it == fidelity).count()
    }

    /// Writes one list. Directives with the same notes stand together.
    fn write_list(&self, out: &mut String, title: &str, fidelity: Fidelity) {
        let directives = self.directives.borrow();
        let mut entries: Vec<(&[String], Vec<DirectiveId>)> = Vec::new();
        let mut positions = HashMap::new();
        for (at, directive) in directives.iter().enumerate() {
            if directive.fidelity() == fidelity {
                let position = *positions.entry(&directive.notes).or_insert(entries.len());
                if position == entries.len() {
                    entries.push((&directive.notes, Vec::new()));
                }
                entries[position].1.push(DirectiveId(at));
            }
        }
        let _ = writeln!(out, "{title} ({})", self.count(fidelity));
        for (notes, ids) in entries {
            for id in ids {
                let _ = writeln!(out, "  {}", self.quote(id));
            }
            if notes.is_empty() {
                out.push_str("      weir has no counterpart; see docs/coming-from.md\n");
            }
            for note in notes {
                let _ = writeln!(out, "      {note}");
            }
        }
        out.push('\n');
    }

    /// Returns the numbers of the report in one line.
    pub(crate) fn summary(&self) -> String {
        let all = self.directives.borrow().len();
        let missing = self.count(Fidelity::Missing);
        format!(
            "{all} directives: {} carried over, {} different, {} not needed, {missing} missing",
            self.count(Fidelity::Carried),
            self.count(Fidelity::Different),
            self.count(Fidelity::NotNeeded),
        )
    }
}

impl fmt::Display for ImportReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = String::new();
        self.write_list(&mut out, "Not needed", Fidelity::NotNeeded);
        self.write_list(&mut out, "Different", Fidelity::Different);
        self.write_list(&mut out, "Missing", Fidelity::Missing);
        writeln!(f, "{out}{}", self.summary())
    }
}

impl ReportedDirective {
    fn fidelity(&self) -> Fidelity {
        self.fidelity.unwrap_or(Fidelity::Missing)
    }
}

/// Reports whether a name is in a list as [`FixedEntry`] has it.
pub(crate) fn is_among(name: &str, names: &str) -> bool {
    names.split_ascii_whitespace().any(|pattern| {
        match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
            (Some(rest), Some(_)) => name.contains(rest.trim_end_matches('*')),
            (Some(end), None) => name.ends_with(end),
            (None, Some(beginning)) => name.starts_with(beginning),
            (None, None) => name == pattern,
        }
    })
}

/// Replaces control characters, which could end a comment or instruct a terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Joins the words of a directive, up to the first that a secret may follow.
fn without_secrets(words: &[String]) -> String {
    const BEFORE_SECRETS: &str = "*password* *secret* *token *authorization* *cookie *-key *_key \
                                  auth setenv presetenv send send-binary secure_link*";
    let mut text = String::new();
    for (at, word) in words.iter().enumerate() {
        let lower = word.to_ascii_lowercase();
        let name = lower.split([' ', ':']).next().unwrap_or_default();
        let is_harmless = name.contains('/')
            || is_among(name, "cookie ssl_* proxy_*")
            || name == "auth" && words[0] != "stats";
        text += if at == 0 { "" } else { " " };
        if !is_harmless && is_among(name.trim_end_matches(')'), BEFORE_SECRETS) {
            text += &word[..name.len()];
            let has_more = at + 1 < words.len() || name.len() < word.len();
            text += if has_more { " ..." } else { "" };
            break;
        }
        // A URL may have a password before its host.
        match (word.find("://"), word.rfind('@')) {
            (Some(scheme), Some(host)) if scheme < host => {
                text += &format!("{}://...{}", &word[..scheme], &word[host..]);
            }
            _ if word.is_empty() || word.contains(' ') => text += &format!("\"{word}\""),
            _ => text += word,
        }
    }
    if let Some((end, _)) = text.char_indices().nth(SHOWN_MAX) {
        text.replace_range(end.., " ...");
    }
    printable(&text)
}
