//! The type of values that may be secrets.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::reader::declare::{Field, Names, Shown};
use crate::reader::fields::HIDDEN;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

/// A value that knows whether it has a secret. It dereferences to the text that is sent or
/// compared; messages use [`Sensitive::shown`].
#[derive(Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Sensitive<T = Arc<str>> {
    value: T,
    /// The offset at which the secret begins.
    secret_start: Option<u16>,
}

impl<T> Sensitive<T> {
    pub(crate) fn new(value: T, secret_start: Option<u16>) -> Sensitive<T> {
        Sensitive {
            value,
            secret_start,
        }
    }

    #[must_use]
    pub fn is_secret(&self) -> bool {
        self.secret_start.is_some()
    }

    /// Returns the value with its secret.
    #[must_use]
    pub fn expose(&self) -> &T {
        &self.value
    }
}

impl<T: Deref<Target = str>> Sensitive<T> {
    /// Returns the text with its secret hidden.
    #[must_use]
    pub fn shown(&self) -> Cow<'_, str> {
        hide(&self.value, self.secret_start)
    }

    /// Returns a value that has the text of [`Sensitive::shown`].
    #[must_use]
    pub fn without_secret(&self) -> Sensitive<T>
    where
        T: for<'t> From<&'t str>,
    {
        Sensitive::from(&*self.shown())
    }
}

impl<T: Deref<Target = str>> Deref for Sensitive<T> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.value
    }
}

/// Creates a value without a secret.
impl<'t, T: From<&'t str>> From<&'t str> for Sensitive<T> {
    fn from(text: &'t str) -> Sensitive<T> {
        Sensitive::new(text.into(), None)
    }
}

impl<T: fmt::Debug> fmt::Debug for Sensitive<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_secret() {
            f.write_str(HIDDEN)
        } else {
            self.value.fmt(f)
        }
    }
}

impl<T: Field> Field for Sensitive<T> {
    type Rule = T::Rule;

    fn read(value: &Value<'_>, rule: Option<&Self::Rule>, reader: &mut Reader<'_>) -> Option<Self> {
        let read = T::read(value, rule, reader)?;
        Some(Sensitive::new(read, value.secret_start))
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match self.value.show(names)? {
            Shown::Value(toml::Value::String(text)) if names.hides_secrets => {
                Some(Shown::text(hide(&text, self.secret_start)))
            }
            shown => Some(shown),
        }
    }

    fn placeholder() -> Self {
        Sensitive::new(T::placeholder(), None)
    }
}

/// Returns a string with [`HIDDEN`] in place of all that follows an offset.
pub(crate) fn hide(text: &str, secret_start: Option<u16>) -> Cow<'_, str> {
    match secret_start {
        Some(start) => {
            let public = &text[..text.floor_char_boundary(start.into())];
            format!("{public}{HIDDEN}").into()
        }
        None => text.into(),
    }
}
