//! The forms in which a value can be written, for the JSON Schema and the reference.

use super::declare::{Table, Words};

/// One way to write the value of a key. A key can have several, such as `true` or a table.
#[derive(Clone)]
pub(crate) enum ValueForm {
    /// Further spellings of words, which are accepted but not suggested.
    Aliases(&'static [&'static str]),
    /// `true` or `false`; with a value, only that one.
    Boolean(Option<bool>),
    Duration,
    /// An integer between two bounds, which are included.
    Integer(i64, i64),
    /// A list, each element of which has one of these forms.
    List(Vec<ValueForm>),
    /// A table with any keys, whose values are strings, integers or booleans.
    Map,
    /// A number between two bounds, which may have a fraction.
    Number(f64, f64),
    Size,
    String,
    Table(&'static Table),
    Words(Words),
}

impl ValueForm {
    /// Returns the form of the integers between two bounds. TOML has none above `i64::MAX`.
    pub(crate) fn integers<T: TryInto<i64>>(min: T, max: T) -> ValueForm {
        let bound = |number: T| number.try_into().unwrap_or(i64::MAX);
        ValueForm::Integer(bound(min), bound(max))
    }
}
