//! Decides which strings of a configuration are secrets, and has the type that carries them.
#![doc = include_str!("README.md")]

pub(crate) mod keys;
pub(crate) mod names;
pub(crate) mod sensitive;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde_json::{Map, Value};

use self::keys::{SensitiveKey, Sensitivity};
use crate::reader::fields::HIDDEN;

/// No declared key is longer, and none is nested deeper. Others are rejected later.
const KEY_BYTES_MAX: usize = 24;
const DEPTH_MAX: usize = 8;

/// Strings that are secrets because of their origin, such as `${file:...}`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretSet(BTreeSet<Arc<str>>);

/// A string of an object that is a secret, or would be one if a variable had inserted it.
pub struct SensitiveString<'s> {
    /// The JSON pointer of the string in its object.
    pub pointer: String,
    pub key: SensitiveKey,
    /// The name of the header or parameter that has this value, or "".
    pub name: &'s str,
    pub text: &'s str,
    sensitivity: Sensitivity,
}

impl SecretSet {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn contains(&self, text: &str) -> bool {
        self.0.contains(text)
    }

    /// Returns the secrets in plain text.
    pub fn expose(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|text| &**text)
    }
}

impl<T: Into<Arc<str>>> Extend<T> for SecretSet {
    fn extend<I: IntoIterator<Item = T>>(&mut self, strings: I) {
        self.0.extend(strings.into_iter().map(Into::into));
    }
}

impl<T: Into<Arc<str>>> FromIterator<T> for SecretSet {
    fn from_iter<I: IntoIterator<Item = T>>(strings: I) -> SecretSet {
        SecretSet(strings.into_iter().map(Into::into).collect())
    }
}

impl fmt::Debug for SecretSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretSet({} strings)", self.0.len())
    }
}

impl<'s> SensitiveString<'s> {
    /// Returns the part that may be shown and the secret after it, if there is a secret.
    #[must_use]
    pub fn split(&self, secrets: &SecretSet) -> Option<(&'s str, &'s str)> {
        let start = self.sensitivity.secret_start(self.text, secrets)?;
        Some(self.text.split_at(start))
    }

    /// Returns the string with its secret hidden; `None` if it has none.
    #[must_use]
    pub fn hidden(&self, secrets: &SecretSet) -> Option<String> {
        let (public, _) = self.split(secrets)?;
        Some(format!("{public}{HIDDEN}"))
    }

    /// Reports whether its key or its name shows that it has a secret.
    #[must_use]
    pub fn is_known_secret(&self) -> bool {
        self.sensitivity.known.is_some()
    }

    /// Reports whether more of it is hidden if a [`SecretSet`] contains it.
    #[must_use]
    pub fn depends_on_origin(&self) -> bool {
        self.sensitivity.known != Some(self.sensitivity.start)
    }

    /// Reports whether it has [`HIDDEN`] in place of a secret.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.key.is_placeholder(self.text)
    }

    /// Returns its keys and its name, which stay the same if it moves within a list.
    #[must_use]
    pub fn place(&self) -> (Vec<&str>, &'s str) {
        let keys = self
            .pointer
            .split('/')
            .filter(|key| key.parse::<usize>().is_err());
        (keys.collect(), self.name)
    }
}

/// Returns the strings that can be secrets in an object, a patch or the settings of the process.
#[must_use]
pub fn sensitive_strings(section: &Map<String, Value>) -> Vec<SensitiveString<'_>> {
    let mut found = Vec::new();
    collect(section, "", "", 0, &mut found);
    found
}

fn collect<'s>(
    section: &'s Map<String, Value>,
    pointer: &str,
    parent: &str,
    depth: usize,
    found: &mut Vec<SensitiveString<'s>>,
) {
    let name = section.get("name").and_then(Value::as_str).unwrap_or("");
    for (written, value) in section {
        if depth == DEPTH_MAX || written.len() > KEY_BYTES_MAX || written.contains(['/', '~']) {
            continue;
        }
        let plain = written.trim_end_matches(['+', '-']);
        let key = SensitiveKey::new(parent, plain);
        let items = value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice);
        for (index, item) in items.iter().enumerate() {
            let pointer = || {
                if value.is_array() {
                    format!("{pointer}/{written}/{index}")
                } else {
                    format!("{pointer}/{written}")
                }
            };
            if let Value::Object(inner) = item {
                collect(inner, &pointer(), plain, depth + 1, found);
            } else if let (Some(key), Value::String(text)) = (key, item)
                && let Some(sensitivity) = key.sensitivity(name, text)
            {
                found.push(SensitiveString {
                    pointer: pointer(),
                    key,
                    name: key.name(name, text),
                    text,
                    sensitivity,
                });
            }
        }
    }
}
