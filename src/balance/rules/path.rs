//! Replacements in the path of a request.
//!
//! A path is compared as routes compare it: decoded, with empty, `.` and `..` segments resolved. So
//! a rule for `/api/` also applies to `/%61pi/` and `/x/../api/`, and no spelling evades it. What
//! follows a replaced prefix reaches the backend in the client's encoding, without empty, `.` and
//! `..` segments.
//!
//! If an expression matches anywhere in a path, the whole path is replaced, as `replace-path` of
//! HAProxy and `rewrite` of nginx do. The text of capture groups is percent-encoded again.
//!
//! A path stays as it is if the replacement would create a `.` or `..` segment: replacing the
//! prefix `/a` of `/a../b` by `/files/` would give `/files/../b`.

use std::borrow::Cow;

use regex::bytes::{Captures, Regex};
use weir_config::{PathPart, PathReplacement, compile_regex};

use crate::matcher::{Prepared, close_segment, decode_first, normalise, prepare};

/// A compiled replacement.
#[derive(Debug)]
pub struct PathChange {
    from: From,
    with: Box<str>,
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
    Regex(Option<Regex>),
}

impl PathChange {
    #[must_use]
    pub fn new(rule: &PathReplacement) -> PathChange {
        PathChange {
            from: match &rule.from {
                PathPart::Prefix(prefix) => From::Prefix(prefix.as_str().into()),
                PathPart::Regex(pattern) => From::Regex(compile_regex(pattern).ok()),
            },
            with: rule.with.as_str().into(),
        }
    }

    /// Returns the prefix and its replacement; `None` for an expression.
    pub(super) fn prefixes(&self) -> Option<(&str, &str)> {
        match &self.from {
            From::Prefix(prefix) => Some((prefix, &self.with)),
            From::Regex(_) => None,
        }
    }

    /// Returns the new target of a request, or `None` if it stays as it is.
    #[must_use]
    pub fn apply(&self, target: &[u8]) -> Option<Vec<u8>> {
        self.apply_with(&self.with, target)
    }

    /// Does the same as [`PathChange::apply`] with another replacement.
    pub(crate) fn apply_with(&self, with: &str, target: &[u8]) -> Option<Vec<u8>> {
        if !target.starts_with(b"/") {
            return None;
        }
        let end = memchr::memchr(b'?', target).unwrap_or(target.len());
        let (path, query) = target.split_at(end);
        let mut new = match &self.from {
            From::Prefix(prefix) => Self::replace_prefix(path, prefix.as_bytes(), with)?,
            From::Regex(regex) => Self::replace_whole(path, regex.as_ref()?, with)?,
        };
        if !is_resolved(&new) {
            return None;
        }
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
        let mut rest = match prepare(path) {
            Prepared::Plain(path) => Cow::Borrowed(path.strip_prefix(prefix)?),
            Prepared::Unusual(path) => Cow::Owned(rest_after(path, prefix)?),
        };
        // "/api" of "/api/x" replaced by "/" gives "/x".
        if with.ends_with('/')
            && let Some((b'/', after)) = decode_first(&rest)
        {
            rest = Cow::Owned(after.to_vec());
        }
        Some([with.as_bytes(), &rest].concat())
    }

    fn replace_whole(path: &[u8], regex: &Regex, with: &str) -> Option<Vec<u8>> {
        let mut view = vec![0; path.len()];
        let path = normalise(path, &mut view)?;
        let groups = regex.captures(path)?;
        let mut new = Vec::with_capacity(path.len() + with.len());
        let mut parts = with.split('$');
        new.extend_from_slice(parts.next().unwrap_or_default().as_bytes());
        for part in parts {
            let rest = match part.as_bytes() {
                [digit @ b'0'..=b'9', rest @ ..] => {
                    let group = usize::from(digit - b'0');
                    write_group(&mut new, &groups, group);
                    rest
                }
                rest => {
                    new.push(b'$');
                    rest
                }
            };
            new.extend_from_slice(rest);
        }
        // The replacement may begin with a group, and that without a slash.
        if !new.starts_with(b"/") {
            new.insert(0, b'/');
        }
        Some(new)
    }
}

/// Appends a capture group, percent-encoded for the path or for the query.
fn write_group(out: &mut Vec<u8>, groups: &Captures<'_>, group: usize) {
    let others: &[u8] = if out.contains(&b'?') {
        b"-._~"
    } else {
        b"-._~!$&'()*+,;=:@/"
    };
    let bytes = groups.get(group).map_or(&b""[..], |found| found.as_bytes());
    write_encoded(out, bytes, others);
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

/// Returns what follows `prefix` in a path whose normal form begins with it. The rest is in the
/// client's encoding, without empty, `.` and `..` segments.
fn rest_after(path: &[u8], prefix: &[u8]) -> Option<Vec<u8>> {
    let mut normal = Vec::with_capacity(path.len());
    // The bytes of `normal` in the client's encoding, and where each of them begins there.
    let mut received = Vec::with_capacity(path.len());
    let mut starts = Vec::with_capacity(path.len());
    let mut rest = path;
    while let Some((byte, after)) = decode_first(rest) {
        let token = &rest[..rest.len() - after.len()];
        rest = after;
        if byte == b'/' {
            close_both(&mut normal, &mut received, &mut starts);
            if normal.ends_with(b"/") {
                continue;
            }
        }
        starts.push(received.len());
        received.extend_from_slice(token);
        normal.push(byte);
    }
    close_both(&mut normal, &mut received, &mut starts);
    let end = starts.get(prefix.len()).copied().unwrap_or(received.len());
    normal.starts_with(prefix).then(|| received.split_off(end))
}

/// Closes the last segment of a path, in its normal form and in the client's encoding.
fn close_both(normal: &mut Vec<u8>, received: &mut Vec<u8>, starts: &mut Vec<usize>) {
    let length = close_segment(normal, normal.len());
    received.truncate(starts.get(length).copied().unwrap_or(received.len()));
    normal.truncate(length);
    starts.truncate(length);
}

/// Reports whether a path has no empty, `.` or `..` segment, however it is encoded.
fn is_resolved(path: &[u8]) -> bool {
    let Prepared::Unusual(path) = prepare(path) else {
        return true;
    };
    let mut view = vec![0; path.len()];
    let decoded = std::iter::successors(decode_first(path), |(_, rest)| decode_first(rest));
    normalise(path, &mut view)
        .is_some_and(|normal| decoded.map(|(byte, _)| byte).eq(normal.iter().copied()))
}
