//! The value of a key that the next release will remove.

use super::declare::{Field, Names, Shape, Shown, Words};
use super::form::ValueForm;
use super::problem::Reader;
use super::value::{Place, Value};

/// The value of a deprecated key. It accepts exactly what `T` accepts, has no default, and is
/// printed only if it is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deprecated<T>(Option<T>);

impl<T> Deprecated<T> {
    /// Returns the value, if the key is set.
    #[inline]
    pub fn get(self) -> Option<T> {
        self.0
    }

    /// Removes the value, so that a printed configuration has only the key that replaces it.
    pub(crate) fn remove(&mut self) -> Option<T> {
        self.0.take()
    }
}

impl<T> From<T> for Deprecated<T> {
    fn from(value: T) -> Self {
        Deprecated(Some(value))
    }
}

impl<T: Field> Field for Deprecated<T> {
    type Rule = T::Rule;

    const SHAPE: Shape = Shape::Optional;

    const WORDS: Words = T::WORDS;

    fn read(value: &Value<'_>, rule: Option<&T::Rule>, reader: &mut Reader<'_>) -> Option<Self> {
        T::read(value, rule, reader).map(Deprecated::from)
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        self.0.as_ref()?.show(names)
    }

    fn placeholder() -> Self {
        Deprecated(None)
    }

    fn omitted(_: Place, _: &mut Reader<'_>) -> Option<Self> {
        Some(Deprecated(None))
    }

    fn allowed(rule: Option<&T::Rule>) -> String {
        T::allowed(rule)
    }

    fn forms(rule: Option<&T::Rule>) -> Vec<ValueForm> {
        T::forms(rule)
    }
}
