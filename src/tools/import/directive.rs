//! A directive of nginx or a line of HAProxy, and the values that both write alike.

use crate::report::{DirectiveId, ImportReport};

/// Returns the value of an environment variable.
pub(crate) type EnvironmentLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Clone, Debug)]
pub(crate) struct OldDirective {
    pub(crate) id: DirectiveId,
    /// The name and the arguments, without quotes; never empty.
    pub(crate) words: Vec<String>,
    /// The directives between its braces, or in its section.
    pub(crate) block: Vec<OldDirective>,
    /// The environment variables in the words, each with the value that replaced it.
    pub(crate) variables: Vec<(String, String)>,
}

impl OldDirective {
    pub(crate) fn name(&self) -> &str {
        &self.words[0]
    }

    /// Returns a word, counted from 0 for the name; "" if there are fewer.
    pub(crate) fn word(&self, at: usize) -> &str {
        self.words.get(at).map_or("", String::as_str)
    }

    /// Returns the words from a position on.
    pub(crate) fn rest(&self, at: usize) -> &[String] {
        self.words.get(at..).unwrap_or_default()
    }

    pub(crate) fn has(&self, argument: &str) -> bool {
        self.rest(1).iter().any(|word| word == argument)
    }

    /// Returns the word after an argument, as in HAProxy's `realm NAME`.
    pub(crate) fn after(&self, argument: &str) -> Option<&str> {
        let at = self.rest(1).iter().position(|word| word == argument)?;
        self.words.get(at + 2).map(String::as_str)
    }

    /// Returns the value of an argument, as in nginx's `burst=5`.
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        let mut arguments = self.rest(1).iter();
        arguments.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns the directives of the block that have a name.
    pub(crate) fn children<'d>(&'d self, name: &str) -> impl Iterator<Item = &'d OldDirective> {
        self.block.iter().filter(move |child| child.name() == name)
    }

    /// Replaces the environment variables in a word: `$NAME`, `${NAME}` and `${NAME-default}`, if
    /// `is_variable` accepts the name. One that is not set stays as `${NAME}` and is reported.
    pub(crate) fn expand(
        &mut self,
        at: usize,
        is_variable: fn(&str) -> bool,
        environment: EnvironmentLookup<'_>,
        report: &ImportReport,
    ) {
        let word = std::mem::take(&mut self.words[at]);
        let mut result = String::new();
        for piece in pieces(&word) {
            let (name, default) = match piece {
                WordPiece::Text(text) => {
                    result += text;
                    continue;
                }
                WordPiece::Variable(name, written) => match name.split_once('-') {
                    Some((name, default)) => (name, Some(default)),
                    None if is_variable(name) => (name, None),
                    None => {
                        result += written;
                        continue;
                    }
                },
            };
            let name = name.trim_end_matches(':');
            match (environment(name), default) {
                (Some(value), _) => {
                    result += &value;
                    self.variables.push((name.to_owned(), value));
                }
                (None, Some(default)) => result += default,
                (None, None) => {
                    let text =
                        format!("{name} is not set; import again with it in the environment");
                    report.missing(self.id, text);
                    result += &format!("${{{name}}}");
                }
            }
        }
        self.words[at] = result;
    }
}

/// A part of a word with variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WordPiece<'w> {
    Text(&'w str),
    /// The name, and the variable as it is written.
    Variable(&'w str, &'w str),
}

/// Splits a word at `$name`, `${name}` and `$1`.
pub(crate) fn pieces(word: &str) -> Vec<WordPiece<'_>> {
    let mut pieces = Vec::new();
    let mut rest = word;
    while let Some(at) = rest.find('$') {
        let after = &rest[at + 1..];
        let (name, length) = match after.strip_prefix('{') {
            Some(inner) => match inner.split_once('}') {
                Some((name, _)) => (name, name.len() + 3),
                None => break,
            },
            None if after.starts_with(|c: char| c.is_ascii_digit()) => (&after[..1], 2),
            None => {
                let end = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                let name = &after[..end.unwrap_or(after.len())];
                (name, name.len() + 1)
            }
        };
        if name.is_empty() {
            pieces.push(WordPiece::Text(&rest[..at + length]));
        } else {
            pieces.push(WordPiece::Text(&rest[..at]));
            pieces.push(WordPiece::Variable(name, &rest[at..at + length]));
        }
        rest = &rest[at + length..];
    }
    pieces.push(WordPiece::Text(rest));
    pieces.retain(|piece| *piece != WordPiece::Text(""));
    pieces
}

/// Returns true if a name is written like an environment variable, and not like one of nginx.
pub(crate) fn is_upper_case(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_uppercase()) && !name.contains(char::is_lowercase)
}

/// Returns an error if a word belongs to a template language.
pub(crate) fn reject_template(file: &str, line: usize, word: &str) -> Result<(), String> {
    if ["{{", "{%", "<%"]
        .iter()
        .any(|opener| word.starts_with(opener))
    {
        let fix = "render it first, and import the result";
        return Err(format!("{file}:{line}: this is a template; fix: {fix}"));
    }
    Ok(())
}

/// Parses a time such as "90s" or "1h30m" to milliseconds. A plain number has the unit `plain`.
pub(crate) fn milliseconds(text: &str, plain: u64) -> Option<u64> {
    const DAY: u64 = 86_400_000;
    let mut sum = 0_u64;
    let mut rest = text;
    loop {
        let digits = rest.find(|c: char| !c.is_ascii_digit());
        let (number, after) = rest.split_at(digits.unwrap_or(rest.len()));
        let letters = after.find(|c: char| c.is_ascii_digit());
        let (unit, after) = after.split_at(letters.unwrap_or(after.len()));
        let number: u64 = number.parse().ok()?;
        let part = match unit.trim() {
            "" => number.checked_mul(plain),
            "us" => Some(number.div_ceil(1000)),
            "ms" => Some(number),
            "s" => number.checked_mul(1000),
            "m" | "min" => number.checked_mul(60_000),
            "h" => number.checked_mul(3_600_000),
            "d" => number.checked_mul(DAY),
            "w" => number.checked_mul(7 * DAY),
            "M" => number.checked_mul(30 * DAY),
            "y" => number.checked_mul(365 * DAY),
            _ => None,
        };
        sum = sum.checked_add(part?)?;
        rest = after;
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Parses a size such as "10m" to bytes.
pub(crate) fn bytes(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let shift = match &*text[number.len()..].to_ascii_lowercase() {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}
