//! The import report: the outcome for each directive.
//!
//! The parsers register every directive, and one that no translator marks counts as missing, so
//! nothing is dropped silently. A translator can only say that it understood a directive. Whether a
//! rule reaches the result is settled once the routes have been built.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::rc::Rc;

use crate::directive::OldDirective;

/// The position of a directive in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DirectiveId(usize);

/// The outcome for a directive. If its parts have different outcomes, the greatest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fidelity {
    NotNeeded,
    /// The nginx behind weir applies it.
    Delegated,
    Carried,
    /// A difference that most imports have, and that ordinary requests do not meet.
    Routine,
    Different,
    Missing,
}

/// A row of a table of directives that are not translated: their names, separated by spaces, and
/// their report entry. A `*` at either end of a name is a wildcard.
pub(crate) type FixedEntry = (&'static str, Fidelity, &'static str);

#[derive(Default)]
pub(crate) struct ImportReport {
    directives: RefCell<Vec<ReportedDirective>>,
    /// Differences that no directive causes.
    general: RefCell<Vec<(Fidelity, &'static str)>>,
}

#[derive(Default)]
struct ReportedDirective {
    file: Rc<str>,
    line: usize,
    text: String,
    /// `None` until a translator has looked at it.
    fidelity: Option<Fidelity>,
    notes: Vec<String>,
    /// The directives through which alone this one has an effect.
    users: HashSet<DirectiveId>,
}

/// Maximum number of characters shown of a directive.
const SHOWN_MAX: usize = 100;
const NOTES_MAX: usize = 8;

impl ImportReport {
    /// Registers a directive with its words as written.
    pub(crate) fn add(&self, file: &Rc<str>, line: usize, words: &[String]) -> DirectiveId {
        let mut directives = self.directives.borrow_mut();
        directives.push(ReportedDirective {
            file: Rc::clone(file),
            line,
            text: without_secrets(words),
            ..ReportedDirective::default()
        });
        DirectiveId(directives.len() - 1)
    }

    pub(crate) fn carried(&self, id: DirectiveId) {
        self.note(id, Fidelity::Carried, "");
    }

    pub(crate) fn not_needed(&self, id: DirectiveId, why: impl AsRef<str>) {
        self.note(id, Fidelity::NotNeeded, why.as_ref());
    }

    /// Records that the nginx behind weir applies a directive. Only those with a reason are listed.
    pub(crate) fn delegated(&self, id: DirectiveId, why: &str) {
        self.note(id, Fidelity::Delegated, why);
    }

    pub(crate) fn different(&self, id: DirectiveId, how: impl AsRef<str>) {
        self.note(id, Fidelity::Different, how.as_ref());
    }

    pub(crate) fn missing(&self, id: DirectiveId, instead: impl AsRef<str>) {
        self.note(id, Fidelity::Missing, instead.as_ref());
    }

    pub(crate) fn routine(&self, id: DirectiveId, how: impl AsRef<str>) {
        self.note(id, Fidelity::Routine, how.as_ref());
    }

    /// Records a routine difference between the two proxies that no directive causes.
    pub(crate) fn different_everywhere(&self, how: &'static str) {
        self.note_everywhere(Fidelity::Routine, how);
    }

    pub(crate) fn note_everywhere(&self, fidelity: Fidelity, how: &'static str) {
        let mut general = self.general.borrow_mut();
        if !general.contains(&(fidelity, how)) {
            general.push((fidelity, how));
        }
    }

    /// Records that `part`, such as an ACL, takes effect through `user`. It counts as carried over
    /// only if one of its users does.
    pub(crate) fn used_by(&self, part: DirectiveId, user: DirectiveId) {
        if part != user {
            self.directives.borrow_mut()[part.0].users.insert(user);
        }
    }

    /// Marks a directive as carried over if its arguments gave a value, and otherwise as missing.
    pub(crate) fn read<T>(&self, id: DirectiveId, value: Option<T>) -> Option<T> {
        match value {
            Some(_) => self.carried(id),
            None => self.missing(id, "weir has no equivalent for these arguments"),
        }
        value
    }

    pub(crate) fn note(&self, id: DirectiveId, fidelity: Fidelity, text: &str) {
        let directive = &mut self.directives.borrow_mut()[id.0];
        if Some(fidelity) > directive.fidelity {
            // A directive that is partly missing still differs in the parts that are not.
            if directive.fidelity < Some(Fidelity::Routine) {
                directive.notes.clear();
            }
            directive.fidelity = Some(fidelity);
        }
        let text = printable(text);
        if (Some(fidelity) == directive.fidelity || fidelity >= Fidelity::Routine)
            && !text.is_empty()
            && directive.notes.len() < NOTES_MAX
            && !directive.notes.contains(&text)
        {
            directive.notes.push(text);
        }
    }

    /// Takes back "carried over" from a directive that was understood but has no effect.
    pub(crate) fn without_effect(&self, id: DirectiveId, why: &str) {
        let directive = &mut self.directives.borrow_mut()[id.0];
        if directive.fidelity == Some(Fidelity::Carried) {
            directive.fidelity = Some(Fidelity::NotNeeded);
            directive.notes = vec![why.to_owned()];
        }
    }

    /// Corrects the outcome of each directive none of whose users is in the result.
    pub(crate) fn settle_parts(&self) {
        let mut unused = Vec::new();
        let directives = self.directives.borrow();
        for (index, part) in directives.iter().enumerate() {
            let outcomes: Vec<Fidelity> = part
                .users
                .iter()
                .map(|user| directives[user.0].fidelity())
                .collect();
            let is_used = outcomes
                .iter()
                .any(|outcome| !matches!(outcome, Fidelity::NotNeeded | Fidelity::Missing));
            if !outcomes.is_empty() && !is_used && part.fidelity() != Fidelity::Missing {
                unused.push((DirectiveId(index), outcomes.contains(&Fidelity::Missing)));
            }
        }
        drop(directives);
        for (id, has_missing_user) in unused {
            if has_missing_user {
                self.missing(id, "only rules that are missing or incomplete use it");
            } else {
                self.without_effect(id, "only rules without effect use it");
            }
        }
    }

    /// Gives a directive the first entry of `table` that has `name`. Returns false if there is
    /// none.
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
        self.directives.borrow()[id.0].place()
    }

    /// Returns the file, line and text of a directive.
    pub(crate) fn quote(&self, id: DirectiveId) -> String {
        let directive = &self.directives.borrow()[id.0];
        format!("{}: {}", directive.place(), directive.text)
    }

    pub(crate) fn count(&self, fidelity: Fidelity) -> usize {
        listed(&self.directives.borrow(), fidelity).len()
    }

    /// Returns the counts of the report in one line.
    pub(crate) fn summary(&self) -> String {
        let carried = self.count(Fidelity::Carried);
        let different = self.count(Fidelity::Different) + self.count(Fidelity::Routine);
        let not_needed = self.count(Fidelity::NotNeeded);
        let missing = self.count(Fidelity::Missing);
        let delegated = self.count(Fidelity::Delegated);
        let total = carried + delegated + different + not_needed + missing;
        let nginx = match delegated {
            0 => String::new(),
            count => format!("{count} left to nginx, "),
        };
        format!(
            "{total} directives: {carried} carried over, {nginx}{different} different, \
             {not_needed} not needed, {missing} missing"
        )
    }

    /// Writes one list, grouping the directives that have the same notes.
    fn write_list(
        &self,
        f: &mut fmt::Formatter<'_>,
        title: &str,
        fidelity: Fidelity,
    ) -> fmt::Result {
        let directives = self.directives.borrow();
        let mut listed = listed(&directives, fidelity);
        let count = listed.len();
        writeln!(f, "{title} ({count})")?;
        if fidelity == Fidelity::Delegated {
            listed.retain(|directive| !directive.notes.is_empty());
        }
        let omitted = count - listed.len();
        let mut groups: Vec<Vec<&ReportedDirective>> = Vec::new();
        let mut positions = HashMap::new();
        for directive in listed {
            let position = *positions.entry(&directive.notes).or_insert(groups.len());
            match groups.get_mut(position) {
                Some(group) => group.push(directive),
                None => groups.push(vec![directive]),
            }
        }
        for group in groups {
            for directive in &group {
                writeln!(f, "  {}: {}", directive.place(), directive.text)?;
            }
            if group[0].notes.is_empty() {
                writeln!(
                    f,
                    "      weir has no equivalent; see docs/migrate/README.md"
                )?;
            }
            for note in &group[0].notes {
                writeln!(f, "      {note}")?;
            }
        }
        if omitted > 0 {
            writeln!(f, "  {omitted} not listed here; see the file for nginx")?;
        }
        let mut general = self.general.borrow().clone();
        general.retain(|(own, _)| *own == fidelity);
        if !general.is_empty() {
            writeln!(f, "  whatever the configuration")?;
            for (_, note) in general {
                writeln!(f, "      {note}")?;
            }
        }
        writeln!(f)
    }
}

/// The alternate form, `{:#}`, includes the lists that need no action.
impl fmt::Display for ImportReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_list(f, "Missing", Fidelity::Missing)?;
        self.write_list(f, "Different", Fidelity::Different)?;
        if self.count(Fidelity::Delegated) > 0 {
            self.write_list(f, "Left to nginx", Fidelity::Delegated)?;
        }
        if f.alternate() {
            self.write_list(f, "Routine differences", Fidelity::Routine)?;
            self.write_list(f, "Not needed", Fidelity::NotNeeded)?;
        } else {
            writeln!(f, "--all adds routine differences, and what is not needed")?;
        }
        writeln!(f, "{}", self.summary())
    }
}

impl ReportedDirective {
    fn fidelity(&self) -> Fidelity {
        self.fidelity.unwrap_or(Fidelity::Missing)
    }

    fn place(&self) -> String {
        printable(&format!("{}:{}", self.file, self.line))
    }
}

/// Returns the directives with an outcome. A line of a file that is included several times appears
/// once, with its worst outcome.
fn listed(directives: &[ReportedDirective], fidelity: Fidelity) -> Vec<&ReportedDirective> {
    let mut distinct: Vec<&ReportedDirective> = Vec::new();
    let mut positions = HashMap::new();
    for directive in directives {
        let identity = (&directive.file, directive.line, &directive.text);
        let position = *positions.entry(identity).or_insert(distinct.len());
        match distinct.get_mut(position) {
            Some(known) if directive.fidelity() > known.fidelity() => *known = directive,
            Some(_) => {}
            None => distinct.push(directive),
        }
    }
    distinct.retain(|directive| directive.fidelity() == fidelity);
    distinct
}

/// Returns true if `name` matches one of the names of a table row; see [`FixedEntry`].
pub(crate) fn is_among(name: &str, names: &str) -> bool {
    names
        .split_ascii_whitespace()
        .any(|pattern| matches_wildcard(name, pattern))
}

/// Matches a name against a pattern that may have a `*` at either end.
pub(crate) fn matches_wildcard(name: &str, pattern: &str) -> bool {
    match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(rest), Some(_)) => name.contains(rest.trim_end_matches('*')),
        (Some(end), None) => name.ends_with(end),
        (None, Some(beginning)) => name.starts_with(beginning),
        (None, None) => name == pattern,
    }
}

/// Replaces control characters, which could end a comment or drive a terminal.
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
        if let Some((scheme, rest)) = word.split_once("://")
            && let Some((_, host)) = rest.rsplit_once('@')
        {
            text += &format!("{scheme}://...@{host}");
        } else if word.is_empty() || word.contains(' ') {
            text += &format!("\"{word}\"");
        } else {
            text += word;
        }
    }
    if let Some((end, _)) = text.char_indices().nth(SHOWN_MAX) {
        text.replace_range(end.., " ...");
    }
    printable(&text)
}
