//! Regular expressions. The compiled size of each is limited, and that of all together: an
//! expression of a few bytes can take a millisecond and hundreds of KiB, and a configuration may
//! have millions of expressions.

use std::ops::Deref;

use regex::bytes::{Regex, RegexBuilder};
use weir_base::limits::REGEX_BYTES_MAX;

use super::declare::{Field, Names, Shown};
use super::fields::parse;
use super::problem::Reader;
use super::text::reject;
use super::units::Complaint;
use super::value::Value;

/// Maximum size of all expressions of a configuration together, once they are compiled.
pub const ALL_REGEX_BYTES_MAX: usize = 32 << 20;

/// The text of a regular expression that compiles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RegexText(String);

impl Deref for RegexText {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl From<&str> for RegexText {
    fn from(text: &str) -> RegexText {
        RegexText(text.to_owned())
    }
}

impl Field for RegexText {
    type Rule = ();

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        if reader.regex_bytes > ALL_REGEX_BYTES_MAX {
            return None;
        }
        let bytes = parse(value, compiled_regex_bytes, reader);
        // An expression that does not compile counts as the largest, because it may take as long.
        reader.regex_bytes += bytes.unwrap_or(REGEX_BYTES_MAX);
        if reader.regex_bytes > ALL_REGEX_BYTES_MAX {
            let mib = ALL_REGEX_BYTES_MAX >> 20;
            let what = format!("the regular expressions together take more than {mib} MiB");
            let fix = "write shorter ones, with fewer repetitions, or use path_prefix";
            reader.error(value.place, what, fix);
        }
        bytes.and(value.text()).map(RegexText::from)
    }

    fn show(&self, _: &Names<'_>) -> Option<Shown> {
        Some(Shown::text(&self.0))
    }

    fn placeholder() -> Self {
        RegexText::default()
    }
}

/// Returns the size of a compiled expression, rounded up.
///
/// # Errors
/// If it is invalid or too large.
pub fn compiled_regex_bytes(text: &str) -> Result<usize, Complaint> {
    let sizes = [64, 16, 4].map(|part| REGEX_BYTES_MAX / part);
    let fitting = sizes
        .into_iter()
        .find(|bytes| byte_regex(text).size_limit(*bytes).build().is_ok());
    let compiled = fitting.map_or_else(|| compile_regex(text).map(|_| REGEX_BYTES_MAX), Ok);
    compiled.or_else(|error| match error {
        regex::Error::CompiledTooBig(_) => reject(
            "is too large when compiled",
            "write a shorter one, or fewer repetitions",
        ),
        error => {
            let message = error.to_string();
            let reason = message.lines().last().unwrap_or_default();
            let what = format!("is not a regular expression: {reason}");
            reject(what, "use the syntax of Rust's regex crate")
        }
    })
}

/// Compiles an expression for paths, headers and other parts of requests. As in HAProxy and nginx
/// it matches anywhere in a string, unless it is anchored by `^` and `$`. `.` and `[^/]` match
/// every byte: otherwise `%0A` or `%FF` in a path would evade `^/admin/.*$`.
///
/// # Errors
/// If it is invalid or too large.
pub fn compile_regex(text: &str) -> Result<Regex, regex::Error> {
    byte_regex(text).build()
}

/// Returns the builder that [`compile_regex`] uses.
#[must_use]
pub fn byte_regex(text: &str) -> RegexBuilder {
    let mut builder = RegexBuilder::new(text);
    builder.unicode(false).dot_matches_new_line(true);
    builder.size_limit(REGEX_BYTES_MAX);
    builder
}

/// Splits an expression into the literal with which each matching value begins, and the rest.
#[must_use]
pub fn literal_beginning(expression: &str) -> (String, &str) {
    let mut rest = match expression.strip_prefix('^') {
        Some(rest) if !has_outer_alternative(expression) => rest,
        _ => return (String::new(), expression),
    };
    let mut literal = String::new();
    loop {
        let mut letters = rest.chars();
        let letter = match letters.next() {
            Some('\\') => letters.next().filter(char::is_ascii_punctuation),
            letter => letter.filter(|c| !".^$*+?()[]{}|".contains(*c)),
        };
        match letter {
            Some(letter) if !letters.as_str().starts_with(['*', '+', '?', '{']) => {
                literal.push(letter);
                rest = letters.as_str();
            }
            _ => return (literal, rest),
        }
    }
}

/// Returns true if an expression has a `|` outside of all brackets.
#[must_use]
pub fn has_outer_alternative(expression: &str) -> bool {
    let mut depth = 0;
    let mut is_in_class = false;
    let mut letters = expression.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => drop(letters.next()),
            '[' => is_in_class = true,
            ']' => is_in_class = false,
            '(' if !is_in_class => depth += 1,
            ')' if !is_in_class => depth -= 1,
            '|' if !is_in_class && depth <= 0 => return true,
            _ => {}
        }
    }
    false
}
