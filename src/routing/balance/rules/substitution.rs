//! Replacements in a header value or a part of it, by a prefix or a regular expression.

use std::sync::Arc;

use weir_config::{Sensitive, Template, TemplatePart, TextPart};

use super::Variables;
use super::path::with_single_root;
use crate::expression::{Expression, MatchBudget};

/// A compiled replacement.
#[derive(Clone, Debug)]
pub(super) struct Substitution {
    from: TextPart,
    with: Sensitive<Template>,
    /// `None` for a prefix, and for an expression that does not compile, which the configuration
    /// rejects.
    regex: Option<Arc<Expression>>,
}

impl PartialEq for Substitution {
    fn eq(&self, other: &Substitution) -> bool {
        self.from == other.from && self.with == other.with
    }
}

impl Substitution {
    pub(super) fn new(from: &TextPart, with: &Sensitive<Template>) -> Substitution {
        Substitution {
            regex: match from {
                TextPart::Prefix(_) => None,
                TextPart::Regex(pattern) => Expression::new(pattern).map(Arc::new),
            },
            from: from.clone(),
            with: with.clone(),
        }
    }

    pub(super) fn without_secrets(&self) -> Substitution {
        let from = match &self.from {
            TextPart::Prefix(prefix) => TextPart::Prefix(prefix.without_secret()),
            TextPart::Regex(pattern) => TextPart::Regex(pattern.without_secret()),
        };
        Substitution::new(&from, &self.with.without_secret())
    }

    pub(super) fn variables(&self) -> impl Iterator<Item = &TemplatePart> {
        self.with.expose().variables()
    }

    /// Returns what is replaced and the replacement, without their secrets.
    pub(super) fn strings(&self) -> (String, String) {
        let from = match &self.from {
            TextPart::Prefix(prefix) => prefix.shown(),
            TextPart::Regex(pattern) => pattern.shown(),
        };
        (from.into_owned(), self.with.shown().into_owned())
    }

    /// Replaces a URL. The result begins with `//` only if the configured replacement does;
    /// otherwise a path such as `//evil.test/` would become a host name.
    pub(super) fn apply_to_url(
        &self,
        url: &[u8],
        variables: &Variables<'_>,
        budget: &MatchBudget,
    ) -> Option<Vec<u8>> {
        let new = self.replace(url, true, variables, budget)?;
        if matches!(new[..], [b'/' | b'\\', ..]) && !self.with.starts_with("//") {
            return Some(with_single_root(&new));
        }
        Some(new)
    }

    /// Returns the new text; `None` if the replacement does not match, or the budget is spent.
    pub(super) fn apply(
        &self,
        text: &[u8],
        variables: &Variables<'_>,
        budget: &MatchBudget,
    ) -> Option<Vec<u8>> {
        let is_url = matches!(&self.from, TextPart::Prefix(prefix) if prefix.contains('/'));
        self.replace(text, is_url, variables, budget)
    }

    fn replace(
        &self,
        text: &[u8],
        is_url: bool,
        variables: &Variables<'_>,
        budget: &MatchBudget,
    ) -> Option<Vec<u8>> {
        let with = self.with.expose();
        if let TextPart::Prefix(prefix) = &self.from {
            let rest = text.strip_prefix(prefix.as_bytes())?;
            let mut out = expand(with, variables, |text, out| out.extend(text.bytes()));
            // The rest of a path must not become a part of the host: "/app@evil.test".
            let continues_path = is_url && has_path(prefix.as_bytes()) && !has_path(&out);
            if continues_path && !matches!(rest, [] | [b'/' | b'?' | b'#', ..]) {
                out.push(b'/');
            }
            out.extend_from_slice(rest);
            return Some(out);
        }
        let groups = self.regex.as_ref()?.captures(text, budget)?;
        Some(expand(with, variables, |text, out| {
            let mut pieces = text.split('$').map(str::as_bytes);
            out.extend_from_slice(pieces.next().unwrap_or_default());
            for piece in pieces {
                let (group, rest) = match piece {
                    [digit @ b'0'..=b'9', rest @ ..] => {
                        let group = groups.get(usize::from(digit - b'0'));
                        (group.map_or(&b""[..], |found| found.as_bytes()), rest)
                    }
                    rest => (&b"$"[..], rest),
                };
                out.extend([group, rest].concat());
            }
        }))
    }
}

/// Reports whether the beginning of a URL reaches into the path.
fn has_path(start: &[u8]) -> bool {
    match memchr::memmem::find(start, b"//") {
        Some(slashes) => start[slashes + 2..].contains(&b'/'),
        None => true,
    }
}

/// Returns a template with the values of its variables; `write_text` writes what is between them.
fn expand(
    template: &Template,
    variables: &Variables<'_>,
    write_text: impl Fn(&str, &mut Vec<u8>),
) -> Vec<u8> {
    let mut out = Vec::new();
    let Some(parts) = template.parts() else {
        write_text(template, &mut out);
        return out;
    };
    for part in parts {
        match part {
            TemplatePart::Text(text) => write_text(text, &mut out),
            variable => variables.write(variable, &mut out),
        }
    }
    out
}
