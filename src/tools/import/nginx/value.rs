//! The value of a word with variables, as far as it is known before a request arrives.

use std::rc::Rc;

use weir_config::literal_beginning;
use weir_nginx::RequestVariable;

use crate::keys::without_variables;
use crate::pattern::Pattern;
use crate::predicate::Predicate;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ValuePart {
    Text(String),
    Variable(RequestVariable),
    /// A capture group of a regex that matched the client's path.
    Group {
        regex: Rc<str>,
        number: usize,
    },
}

/// A sequence of parts, in which no text is empty or follows another text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WordValue(Vec<ValuePart>);

/// A string with references such as `$1`, and the regex for the path that they refer to.
pub(super) struct GroupTemplate {
    pub(super) text: String,
    pub(super) regex: Option<Rc<str>>,
}

impl From<&str> for WordValue {
    fn from(text: &str) -> WordValue {
        WordValue::from_iter([ValuePart::Text(text.to_owned())])
    }
}

impl From<RequestVariable> for WordValue {
    fn from(variable: RequestVariable) -> WordValue {
        WordValue(vec![ValuePart::Variable(variable)])
    }
}

impl FromIterator<ValuePart> for WordValue {
    fn from_iter<I: IntoIterator<Item = ValuePart>>(parts: I) -> WordValue {
        let mut joined = Vec::new();
        for part in parts {
            match (joined.last_mut(), &part) {
                (Some(ValuePart::Text(last)), ValuePart::Text(text)) => last.push_str(text),
                (_, ValuePart::Text(text)) if text.is_empty() => {}
                _ => joined.push(part),
            }
        }
        WordValue(joined)
    }
}

impl WordValue {
    pub(super) fn parts(&self) -> &[ValuePart] {
        &self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the approximate size in bytes.
    pub(super) fn size(&self) -> usize {
        let sizes = self.0.iter().map(|part| match part {
            ValuePart::Text(text) => text.len(),
            _ => size_of::<ValuePart>(),
        });
        sizes.sum()
    }

    /// Returns the value if it is the same for all requests.
    pub(super) fn constant(&self) -> Option<&str> {
        match &self.0[..] {
            [] => Some(""),
            [ValuePart::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// Returns the variable if the value consists of nothing else.
    pub(super) fn variable(&self) -> Option<&RequestVariable> {
        match &self.0[..] {
            [ValuePart::Variable(variable)] => Some(variable),
            _ => None,
        }
    }

    pub(super) fn has(&self, variable: &RequestVariable) -> bool {
        let mut parts = self.0.iter();
        parts.any(|part| matches!(part, ValuePart::Variable(own) if own == variable))
    }

    pub(super) fn begins_with(&self, variable: &RequestVariable) -> bool {
        matches!(self.0.first(), Some(ValuePart::Variable(first)) if first == variable)
    }

    /// Returns true if the value contains a part of the decoded path.
    pub(super) fn has_decoded_path(&self) -> bool {
        let mut parts = self.0.iter();
        self.has(&RequestVariable::Path)
            || parts.any(|part| matches!(part, ValuePart::Group { .. }))
    }

    /// Returns the text before the first variable.
    pub(super) fn beginning(&self) -> &str {
        match self.0.first() {
            Some(ValuePart::Text(text)) => text,
            _ => "",
        }
    }

    pub(super) fn join(&self, other: &WordValue) -> WordValue {
        self.0.iter().chain(&other.0).cloned().collect()
    }

    pub(super) fn strip_prefix(&self, prefix: &str) -> Option<WordValue> {
        let beginning = self.beginning();
        let first = ValuePart::Text(beginning.strip_prefix(prefix)?.to_owned());
        let others = self.0.iter().skip(usize::from(!beginning.is_empty()));
        Some([first].into_iter().chain(others.cloned()).collect())
    }

    pub(super) fn strip_suffix(&self, variable: &RequestVariable) -> Option<WordValue> {
        match self.0.split_last()? {
            (ValuePart::Variable(last), others) if last == variable => {
                Some(WordValue(others.to_vec()))
            }
            _ => None,
        }
    }

    /// Splits the value at the first question mark that is written in it.
    pub(super) fn split_query(&self) -> (WordValue, Option<WordValue>) {
        for (index, part) in self.0.iter().enumerate() {
            if let ValuePart::Text(text) = part
                && let Some((before, after)) = text.split_once('?')
            {
                let path = WordValue(self.0[..index].to_vec()).join(&before.into());
                let rest = WordValue(self.0[index + 1..].to_vec());
                return (path, Some(WordValue::from(after).join(&rest)));
            }
        }
        (self.clone(), None)
    }

    /// Returns the value without the variables that [`WordValue::template`] cannot write.
    pub(super) fn without_unknown(&self) -> WordValue {
        let known = self.0.iter().filter(|part| match part {
            ValuePart::Text(_) => true,
            ValuePart::Variable(variable) => variable.template().is_some(),
            ValuePart::Group { .. } => false,
        });
        known.cloned().collect()
    }

    /// Returns the value as a header or page of weir.
    pub(super) fn template(&self) -> Option<String> {
        let parts = self.0.iter().map(|part| match part {
            ValuePart::Text(text) => Some(without_variables(text)),
            ValuePart::Variable(variable) => variable.template(),
            ValuePart::Group { .. } => None,
        });
        parts.collect()
    }

    /// Returns the value as the URL that `keys::redirect` takes.
    pub(super) fn url(&self) -> Option<GroupTemplate> {
        self.with_groups(|variable| match variable {
            RequestVariable::Path => Some("{path}".to_owned()),
            RequestVariable::Target => Some("{request_uri}".to_owned()),
            RequestVariable::Query => Some("{query}".to_owned()),
            other => other.template(),
        })
    }

    /// Returns the value as the replacement in `request.replace_path`.
    pub(super) fn replacement(&self) -> Option<GroupTemplate> {
        let parts = self.0.iter().map(|part| match part {
            ValuePart::Variable(RequestVariable::Path) => ValuePart::Group {
                regex: "^(.*)$".into(),
                number: 1,
            },
            other => other.clone(),
        });
        WordValue::from_iter(parts).with_groups(|_| None)
    }

    fn with_groups(&self, write: fn(&RequestVariable) -> Option<String>) -> Option<GroupTemplate> {
        let mut text = String::new();
        let mut source = None;
        for part in &self.0 {
            match part {
                ValuePart::Text(plain) => text += &without_variables(plain),
                ValuePart::Variable(variable) => text += &write(variable)?,
                ValuePart::Group { regex, number } => {
                    if source.get_or_insert_with(|| Rc::clone(regex)) != regex {
                        return None;
                    }
                    text += &format!("${number}");
                }
            }
        }
        Some(GroupTemplate {
            text,
            regex: source,
        })
    }

    /// Returns the condition under which the value matches a pattern, judging by its text and by
    /// what it copies from the path.
    pub(super) fn matching(&self, pattern: &Pattern) -> Predicate {
        if let Some(text) = self.constant() {
            return Predicate::constant(pattern.matches(text));
        }
        let known = Pattern::Prefix(self.beginning().to_owned());
        if pattern.covers(&known) {
            Predicate::constant(true)
        } else if pattern.excludes(&known) {
            Predicate::constant(false)
        } else {
            self.matching_before(pattern).unwrap_or(Predicate::Unknown)
        }
    }

    /// For a value that replaces a prefix of the path, returns the test of the original path.
    fn matching_before(&self, pattern: &Pattern) -> Option<Predicate> {
        let new = self.beginning();
        let old = match self.strip_prefix(new)?.parts() {
            [ValuePart::Variable(RequestVariable::Path)] => String::new(),
            [ValuePart::Group { regex, number: 1 }] => match literal_beginning(regex) {
                (old, "(.*)" | "(.*)$") => old,
                _ => return None,
            },
            _ => return None,
        };
        let (Pattern::Exact(path) | Pattern::Prefix(path)) = pattern else {
            return None;
        };
        let original = old + path.strip_prefix(new)?;
        Some(if original.contains("//") {
            Predicate::constant(false)
        } else if matches!(pattern, Pattern::Exact(_)) {
            Predicate::path(Pattern::Exact(original))
        } else {
            Predicate::path(Pattern::Prefix(original))
        })
    }
}
