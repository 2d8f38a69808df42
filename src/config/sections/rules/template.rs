//! Strings with variables such as `{host}`, used for pages and parts of addresses.
//!
//! In a header, a name in braces that is not a variable is an error. Pages contain braces in their
//! styles and scripts, so in a page only variable names are special and all other text is left
//! unchanged.

use std::ops::Deref;
use std::sync::Arc;

use super::{TemplatePart, Variable, known_variable, template};
use crate::reader::macros::strings;
use crate::reader::problem::{Reader, nearest};
use crate::reader::text::reject;
use crate::reader::units::Complaint;
use crate::reader::value::Value;

/// A string that may contain variables. It dereferences to the text as it is written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Template {
    text: Arc<str>,
    /// Empty if the text stands for itself.
    parts: Arc<[TemplatePart]>,
}

strings! {
    Template: Template::strict, |template| template.text.to_string(), Template::default();
}

impl Deref for Template {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl From<&str> for Template {
    fn from(text: &str) -> Template {
        Template::new(text)
    }
}

impl Template {
    /// Reads a string in which only the names of variables are special: `{host}` is a variable,
    /// `{{host}` stands for `{host}`, and `{other}` for itself.
    #[must_use]
    pub fn new(text: &str) -> Template {
        let mut parts = Vec::new();
        let mut done = 0;
        for (open, name) in names_in_braces(text) {
            let Some(variable) = known_variable(name) else {
                continue;
            };
            parts.push(TemplatePart::Text(text[done..open].into()));
            if text[done..open].ends_with('{') {
                done = open + 1;
            } else {
                parts.push(variable);
                done = open + name.len() + 2;
            }
        }
        if done > 0 {
            parts.push(TemplatePart::Text(text[done..].into()));
        }
        Template {
            text: text.into(),
            parts: parts.into(),
        }
    }

    /// Reads a string in which every name in braces must be a variable.
    pub(crate) fn strict(text: &str) -> Result<Template, Complaint> {
        template(text)?;
        Ok(Template::new(text))
    }

    /// Returns the parts of the text; `None` if it stands for itself.
    #[must_use]
    pub fn parts(&self) -> Option<&[TemplatePart]> {
        (!self.parts.is_empty()).then_some(&self.parts)
    }

    /// Returns its variables.
    pub fn variables(&self) -> impl Iterator<Item = &TemplatePart> {
        let parts = self.parts.iter();
        parts.filter(|part| !matches!(part, TemplatePart::Text(_)))
    }

    /// Returns the text with `value` in place of each variable.
    pub(crate) fn with_sample(&self, value: &str) -> String {
        let Some(parts) = self.parts() else {
            return self.text.to_string();
        };
        let strings = parts.iter().map(|part| match part {
            TemplatePart::Text(text) => text,
            TemplatePart::Bytes(_) | TemplatePart::Variable(_) | TemplatePart::Header(_) => value,
        });
        strings.collect()
    }
}

/// Returns the words that stand alone in braces, each with the position of its opening brace.
pub(super) fn names_in_braces(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.match_indices('{').filter_map(|(open, _)| {
        let rest = &text[open + 1..];
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-')?;
        rest[end..].starts_with('}').then(|| (open, &rest[..end]))
    })
}

/// Warns of a word in the body of a page that was probably meant to be a variable.
pub(crate) fn check_page(body: &Template, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let Some(written) = keys.get("body") else {
        return;
    };
    // Short names resemble too many words in scripts.
    let long_names = Variable::ALL
        .iter()
        .map(|variable| variable.name())
        .filter(|name| name.contains('_'));
    let mut unknown = names_in_braces(body)
        .filter(|(_, name)| known_variable(name).is_none())
        .take(16);
    if let Some((name, known)) =
        unknown.find_map(|(_, name)| Some((name, nearest(name, long_names.clone())?)))
    {
        let what = format!("{{{name}}} is not a variable, and is sent as it is");
        reader.warning(written.place, what, format!("write {{{known}}}"));
    }
}

/// Rejects a string with a variable in the syntax of nginx or HAProxy, which would be sent as it
/// is.
pub(super) fn reject_foreign_variables(text: &str) -> Result<(), Complaint> {
    const FOREIGN: [(&str, &str); 12] = [
        ("$host", "host"),
        ("$remote_addr", "client_address"),
        ("$remote_port", "client_port"),
        ("$request_id", "request_id"),
        ("$request_method", "method"),
        ("$request_uri", "target"),
        ("$scheme", "scheme"),
        ("$server_port", "public_port"),
        ("$status", "status"),
        ("%[dst_port]", "public_port"),
        ("%[hdr(host)]", "host"),
        ("%[src]", "client_address"),
    ];
    for (at, sign) in text.match_indices(['$', '%']) {
        let rest = &text[at + 1..];
        let length = if sign == "$" {
            rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        } else {
            rest.bytes()
                .take(16)
                .position(|byte| byte == b']')
                .map(|end| end + 1)
        };
        let word = &text[at..at + 1 + length.unwrap_or(rest.len())];
        let ours = match FOREIGN.iter().find(|(foreign, _)| *foreign == word) {
            Some((_, ours)) => ours,
            None if word.starts_with("$http_") => &word[1..],
            None => continue,
        };
        let what = format!("has {word}, which is not a variable in weir");
        return reject(what, format!("write {{{ours}}}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_variables_are_special_in_a_page() {
        for (text, expected) in [
            ("id {request_id}, {http_x_a}.", "id *, *."),
            ("a{color:red} {{x}} {x} {", "a{color:red} {{x}} {x} {"),
            ("const {{host} = location", "const {host} = location"),
            ("{host}{host}\u{e9}{", "**\u{e9}{"),
            ("{\"id\":\"{request_id}\"}", "{\"id\":\"*\"}"),
            ("{http_} {Host}", "{http_} {Host}"),
        ] {
            assert_eq!(Template::new(text).with_sample("*"), expected);
        }
        assert_eq!(Template::new("a{b}").parts(), None);
    }

    #[test]
    fn dollar_and_percent_alone_are_no_foreign_variables() {
        for text in [
            "$",
            "%",
            "5$\u{e9}",
            "%\u{e9}",
            "100% $hostile",
            "$2y$10$abc",
            "%[\u{e9}",
        ] {
            assert_eq!(reject_foreign_variables(text), Ok(()), "{text}");
        }
    }
}
