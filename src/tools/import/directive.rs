//! A directive of nginx or a line of HAProxy, and the values that both write alike.

use weir_nginx::{WordPiece, pieces};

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

/// Returns true if a name is written like an environment variable, and not like one of nginx.
pub(crate) fn is_upper_case(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_uppercase()) && !name.contains(char::is_lowercase)
}
