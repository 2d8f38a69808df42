//! Replacements in the path of a request.
//!
//! A path is compared in its normal form, as routes compare it. So a rule for `/api/` also applies
//! to `/%61pi/`, and no spelling evades it. The normal form is never sent: what follows a replaced
//! prefix, and the text of a capture group, are copied from the client's bytes.
//!
//! If an expression matches anywhere in a path, the whole path is replaced, as `replace-path` of
//! HAProxy and `rewrite` of nginx do.
//!
//! A new path never begins with `//` or `/\`, which URL parsers take for the start of a host name.
//! A request is rejected if its new path would have a `..` segment: replacing the prefix `/a` of
//! `/a../b` by `/files/` would give `/files/../b`. It is also rejected if its path is too long
//! for an expression. That depends only on the two, so a replacement that has passed this check is
//! not skipped later.

use std::ops::Range;

use regex::bytes::Captures;
use weir_config::{PathPart, PathReplacement, Sensitive, Template};

use crate::expression::{Expression, MatchBudget};
use crate::route::matcher::{Prepared, close_segment, decode_first, prepare};
use crate::route::path_guard::has_parent_segment;

/// A compiled replacement.
#[derive(Debug)]
pub struct PathChange {
    from: From,
    with: Sensitive<String>,
}

impl PartialEq for PathChange {
    fn eq(&self, other: &PathChange) -> bool {
        let same = match (&self.from, &other.from) {
            (From::Prefix(one), From::Prefix(other)) => one == other,
            (From::Regex(Some(one)), From::Regex(Some(other))) => one.as_str() == other.as_str(),
            _ => false,
        };
        same && self.with == other.with
    }
}

#[derive(Debug)]
enum From {
    Prefix(Box<str>),
    /// An expression that does not compile, which the configuration rejects, matches nothing.
    Regex(Option<Expression>),
}

impl PathChange {
    #[must_use]
    pub fn new(rule: &PathReplacement) -> PathChange {
        PathChange {
            from: match &rule.from {
                PathPart::Prefix(prefix) => From::Prefix(prefix.as_str().into()),
                PathPart::Regex(pattern) => From::Regex(Expression::new(pattern)),
            },
            with: rule.with.clone(),
        }
    }

    pub(super) fn without_secret(&self) -> PathChange {
        PathChange {
            from: match &self.from {
                From::Prefix(prefix) => From::Prefix(prefix.clone()),
                From::Regex(regex) => From::Regex(
                    regex
                        .as_ref()
                        .and_then(|regex| Expression::new(regex.as_str())),
                ),
            },
            with: self.with.without_secret(),
        }
    }

    /// Returns the replacement of a redirect, which may have variables.
    pub(super) fn template(&self) -> Template {
        Template::new(&self.with)
    }

    /// Returns the prefix and its replacement; `None` for an expression.
    pub(super) fn prefixes(&self) -> Option<(&str, &str)> {
        match &self.from {
            From::Prefix(prefix) => Some((prefix, &self.with)),
            From::Regex(_) => None,
        }
    }

    /// Returns the expression; `None` for a prefix.
    pub(super) fn expression(&self) -> Option<&Expression> {
        match &self.from {
            From::Prefix(_) => None,
            From::Regex(expression) => expression.as_ref(),
        }
    }

    /// Returns the new target of a request, or `None` if it stays as it is.
    #[must_use]
    pub fn apply(&self, target: &[u8]) -> Option<Vec<u8>> {
        self.apply_with(&self.with, target, &MatchBudget::new())
    }

    /// Does the same as [`PathChange::apply`] with another replacement.
    pub(crate) fn apply_with(
        &self,
        with: &str,
        target: &[u8],
        budget: &MatchBudget,
    ) -> Option<Vec<u8>> {
        let new = self.replace(with, target, budget)?;
        if leaves_directory(&new) {
            budget.give_up();
            return None;
        }
        Some(new)
    }

    /// Reports whether one of these replacements, applied in turn, would make a `..` segment or
    /// take too much work.
    pub(crate) fn reject<'c>(changes: impl Iterator<Item = &'c PathChange>, target: &[u8]) -> bool {
        let budget = MatchBudget::new();
        let mut changed = None;
        for change in changes {
            match change.replace(&change.with, changed.as_deref().unwrap_or(target), &budget) {
                Some(new) if leaves_directory(&new) => return true,
                Some(new) => changed = Some(new),
                None => {}
            }
        }
        budget.is_spent()
    }

    fn replace(&self, with: &str, target: &[u8], budget: &MatchBudget) -> Option<Vec<u8>> {
        if !target.starts_with(b"/") {
            return None;
        }
        let end = memchr::memchr(b'?', target).unwrap_or(target.len());
        let (path, query) = target.split_at(end);
        let replaced = match &self.from {
            From::Prefix(prefix) => Self::replace_prefix(path, prefix.as_bytes(), with)?,
            From::Regex(regex) => Self::replace_whole(path, regex.as_ref()?, with, budget)?,
        };
        let mut new = with_single_root(&replaced);
        match query {
            [_, query @ ..] if new.contains(&b'?') => {
                new.push(b'&');
                new.extend_from_slice(query);
            }
            query => new.extend_from_slice(query),
        }
        Some(new)
    }

    fn replace_prefix(path: &[u8], prefix: &[u8], with: &str) -> Option<Vec<u8>> {
        let compared = ComparedPath::new(path);
        if !compared.normal().starts_with(prefix) {
            return None;
        }
        let mut rest = &path[compared.received_offset(prefix.len())..];
        // "/api" of "/api/x" replaced by "/v2/" gives "/v2/x".
        if with.ends_with('/')
            && !prefix.ends_with(b"/")
            && let Some((b'/', after)) = decode_first(rest)
        {
            rest = after;
        }
        Some([with.as_bytes(), rest].concat())
    }

    fn replace_whole(
        path: &[u8],
        regex: &Expression,
        with: &str,
        budget: &MatchBudget,
    ) -> Option<Vec<u8>> {
        let compared = ComparedPath::new(path);
        let groups = regex.captures(compared.normal(), budget)?;
        let mut parts = with.as_bytes().split(|byte| *byte == b'$');
        let mut new = Vec::with_capacity(path.len() + with.len());
        new.extend_from_slice(parts.next().unwrap_or_default());
        let used = parts.clone().filter_map(group_number);
        let last = used
            .filter(|number| compared.is_at_end(&groups, *number))
            .max();
        for part in parts {
            let Some(number) = group_number(part) else {
                new.push(b'$');
                new.extend_from_slice(part);
                continue;
            };
            if let Some(group) = groups.get(number) {
                // The normal form lacks the empty segments at the end of a path. Only one group
                // may bring them back.
                let end = if last == Some(number) {
                    path.len()
                } else {
                    compared.received_offset(group.end())
                };
                // Empty and `.` segments before a group keep their meaning only where a segment
                // begins. Elsewhere they would be text that the expression has not matched.
                let begins_segment = (new.ends_with(b"/") || group.as_bytes().starts_with(b"/"))
                    && !new.contains(&b'?');
                let start = if begins_segment {
                    compared.received_offset(group.start())
                } else {
                    compared.received_start(group.start())
                };
                write_group(&mut new, path.get(start..end).unwrap_or_default());
            }
            new.extend_from_slice(&part[1..]);
        }
        Some(new)
    }
}

/// The normal form of a path, with the way back to the bytes that the client sent.
enum ComparedPath<'p> {
    /// The client sent the normal form.
    Plain(&'p [u8]),
    Unusual {
        normal: Vec<u8>,
        /// For each byte of `normal`, its place in the received path.
        places: Vec<Range<usize>>,
    },
}

impl<'p> ComparedPath<'p> {
    fn new(path: &'p [u8]) -> ComparedPath<'p> {
        if let Prepared::Plain(path) = prepare(path) {
            return ComparedPath::Plain(path);
        }
        let mut normal = Vec::with_capacity(path.len());
        let mut places = Vec::with_capacity(path.len());
        let mut rest = path;
        while let Some((byte, after)) = decode_first(rest) {
            let start = path.len() - rest.len();
            rest = after;
            if byte == b'/' {
                normal.truncate(close_segment(&normal, normal.len()));
                places.truncate(normal.len());
                if normal.ends_with(b"/") {
                    continue;
                }
            }
            normal.push(byte);
            places.push(start..path.len() - rest.len());
        }
        normal.truncate(close_segment(&normal, normal.len()));
        places.truncate(normal.len());
        ComparedPath::Unusual { normal, places }
    }

    fn normal(&self) -> &[u8] {
        match self {
            ComparedPath::Plain(path) => path,
            ComparedPath::Unusual { normal, .. } => normal,
        }
    }

    /// Converts an offset in the normal form to one in the received path. Segments that the normal
    /// form lacks at this point come after the returned offset.
    fn received_offset(&self, offset: usize) -> usize {
        match self {
            ComparedPath::Unusual { places, .. } if offset > 0 => places[offset - 1].end,
            _ => offset,
        }
    }

    /// Does the same, but these segments come before the returned offset.
    fn received_start(&self, offset: usize) -> usize {
        match self {
            ComparedPath::Plain(_) => offset,
            ComparedPath::Unusual { places, .. } => {
                places.get(offset).map_or(usize::MAX, |place| place.start)
            }
        }
    }

    /// Reports whether a capture group ends where the path ends.
    fn is_at_end(&self, groups: &Captures<'_>, number: usize) -> bool {
        let group = groups.get(number);
        group.is_some_and(|group| group.end() == self.normal().len())
    }
}

fn leaves_directory(target: &[u8]) -> bool {
    let end = memchr::memchr(b'?', target).unwrap_or(target.len());
    has_parent_segment(&target[..end])
}

/// Returns the number of the capture group that the text after a `$` refers to.
fn group_number(text: &[u8]) -> Option<usize> {
    let digit = text.first().filter(|byte| byte.is_ascii_digit())?;
    Some(usize::from(digit - b'0'))
}

/// Appends the text of a capture group. In a query, the characters that have a meaning only there
/// are percent-encoded, so that a client cannot add parameters.
fn write_group(out: &mut Vec<u8>, text: &[u8]) {
    if !out.contains(&b'?') {
        out.extend_from_slice(text);
        return;
    }
    for byte in text {
        if b"&+;=".contains(byte) {
            write_encoded(out, &[*byte], b"");
        } else {
            out.push(*byte);
        }
    }
}

/// Returns a path that begins with exactly one slash, so that no URL parser finds a host name in
/// it. Browsers read a backslash as a slash and skip tabs, so these are encoded after that slash.
pub(super) fn with_single_root(path: &[u8]) -> Vec<u8> {
    let slashes = path.iter().take_while(|byte| **byte == b'/').count();
    let mut out = Vec::with_capacity(path.len() + 1);
    out.push(b'/');
    match &path[slashes..] {
        [first @ (b'\\' | b'\t'), rest @ ..] => {
            write_encoded(&mut out, &[*first], b"");
            out.extend_from_slice(rest);
        }
        rest => out.extend_from_slice(rest),
    }
    out
}

/// Appends bytes percent-encoded, apart from letters, digits and `others`.
pub(crate) fn write_encoded(out: &mut Vec<u8>, bytes: &[u8], others: &[u8]) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    for byte in bytes {
        if byte.is_ascii_alphanumeric() || others.contains(byte) {
            out.push(*byte)
        } else {
            out.extend([
                b'%',
                DIGITS[usize::from(byte >> 4)],
                DIGITS[usize::from(byte & 15)],
            ])
        }
    }
}
