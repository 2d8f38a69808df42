//! Reads one table of a scenario key by key, checks types and ranges, and reports unknown keys.
//!
//! The `section!` macro of the configuration does not fit here. It declares a fixed set of keys,
//! whereas the keys that a scenario may have, and their defaults and ranges, depend on its other
//! values: `sigma` is unknown unless the distribution is `lognormal`.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use strum::VariantNames;
use weir_config::problem::{Reader, nearest};
use weir_config::value::{Data, Value};

/// Times may be shorter than in a configuration, and may have a fraction: "0.5ms", "250us".
const UNITS: [(&str, f64); 5] = [
    ("us", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
];

/// A table while it is being read. Its methods return `None` for a key that is missing or invalid,
/// and report the latter.
pub(super) struct Section<'s, 'r> {
    table: &'s Value<'s>,
    reader: &'s mut Reader<'r>,
    known: Vec<&'static str>,
}

impl<'s, 'r> Section<'s, 'r> {
    /// Reads `table` with `read`, then reports the keys that `read` did not ask for.
    pub(super) fn read<T>(
        table: &'s Value<'s>,
        reader: &'s mut Reader<'r>,
        read: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let known = Vec::new();
        let mut section = Section {
            table,
            reader,
            known,
        };
        let value = read(&mut section);
        for entry in table.entries() {
            if !section.known.contains(&&*entry.key) {
                let fix = match nearest(&entry.key, section.known.iter().copied()) {
                    Some(key) => format!("write {key}"),
                    None => format!("use one of the known keys: {}", section.known.join(", ")),
                };
                section.reader.wrong_key(entry, "unknown key", fix);
            }
        }
        value
    }

    /// Reports an error in the table as a whole.
    pub(super) fn error(&mut self, what: &str, fix: &str) {
        self.reader.error(self.table.place, what, fix);
    }

    /// Reports an error in the value of `key`.
    pub(super) fn error_in(&mut self, key: &str, what: impl Into<String>, fix: impl Into<String>) {
        let value = self.table.get(key).unwrap_or(self.table);
        self.reader.error(value.place, what, fix);
    }

    pub(super) fn value(&mut self, key: &'static str) -> Option<&'s Value<'s>> {
        self.known.push(key);
        self.table.get(key)
    }

    pub(super) fn string(&mut self, key: &'static str, example: &str) -> Option<String> {
        match &self.value(key)?.data {
            Data::String(string) => Some(string.to_string()),
            _ => self.wrong_type(key, "a string", format!("{example:?}")),
        }
    }

    pub(super) fn boolean(&mut self, key: &'static str) -> Option<bool> {
        match self.value(key)?.data {
            Data::Boolean(flag) => Some(flag),
            _ => self.wrong_type(key, "a boolean", false),
        }
    }

    pub(super) fn integer(&mut self, key: &'static str, example: i64) -> Option<i64> {
        match self.value(key)?.data {
            Data::Integer(number) => Some(number),
            _ => self.wrong_type(key, "an integer", example),
        }
    }

    /// Reads an integer, and reports it if it is outside `bounds`. It is returned even then, so
    /// that the keys that depend on it cause no further errors.
    pub(super) fn count(
        &mut self,
        key: &'static str,
        bounds: RangeInclusive<i64>,
    ) -> Option<usize> {
        let count = self.integer(key, *bounds.start())?;
        self.within(key, count, &bounds);
        count.try_into().ok()
    }

    /// Reads a number within `bounds`, with or without a fraction.
    pub(super) fn number(&mut self, key: &'static str, bounds: RangeInclusive<f64>) -> Option<f64> {
        match self.value(key)?.data {
            Data::Float(number) => self.within(key, number, &bounds),
            Data::Integer(number) => self.within(key, number as f64, &bounds),
            _ => self.wrong_type(key, "a number", bounds.start()),
        }
    }

    /// Reads a duration in seconds.
    pub(super) fn time(&mut self, key: &'static str) -> Option<f64> {
        let written = self.string(key, "20ms")?;
        let seconds = parse_seconds(&written);
        if seconds.is_none() {
            let fix = "write a number and a unit: \"250us\", \"0.5ms\", \"20s\", \"5m\"";
            self.error_in(key, format!("{written:?} is not a duration"), fix);
        }
        seconds
    }

    /// Reads one of the names of the variants of `T`.
    pub(super) fn word<T: FromStr + VariantNames>(&mut self, key: &'static str) -> Option<T> {
        let written = self.string(key, T::VARIANTS[0])?;
        let word = written.parse().ok();
        if word.is_none() {
            let fix = format!("write one of {}", T::VARIANTS.join(", "));
            self.error_in(key, format!("{written:?} is unknown"), fix);
        }
        word
    }

    /// Reads a table inside this one.
    pub(super) fn section<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&mut Section<'_, '_>) -> T,
    ) -> Option<T> {
        let value = self.value(key)?;
        self.nested(key, value, read)
    }

    /// Reads a list of tables inside this one.
    pub(super) fn sections<T>(
        &mut self,
        key: &'static str,
        mut read: impl FnMut(&mut Section<'_, '_>) -> T,
    ) -> Vec<T> {
        let items = self.value(key).map_or(&[][..], Value::items);
        items
            .iter()
            .filter_map(|item| self.nested(key, item, &mut read))
            .collect()
    }

    fn nested<T>(
        &mut self,
        key: &str,
        value: &Value<'_>,
        read: impl FnOnce(&mut Section<'_, '_>) -> T,
    ) -> Option<T> {
        if matches!(value.data, Data::Table(_)) {
            return Some(Section::read(value, self.reader, |section| read(section)));
        }
        let what = format!("expected a table, found {}", value.kind());
        self.reader
            .error(value.place, what, format!("write it as a section [{key}]"));
        None
    }

    fn within<T>(&mut self, key: &str, value: T, bounds: &RangeInclusive<T>) -> Option<T>
    where
        T: Display + PartialOrd,
    {
        if bounds.contains(&value) {
            return Some(value);
        }
        let fix = format!("write {} to {}", bounds.start(), bounds.end());
        self.error_in(key, format!("{value} is out of bounds"), fix);
        None
    }

    fn wrong_type<T>(&mut self, key: &str, wanted: &str, example: impl Display) -> Option<T> {
        let what = format!("expected {wanted}, found {}", self.table.get(key)?.kind());
        self.error_in(key, what, format!("write {key} = {example}"));
        None
    }
}

/// Parses a number and a unit to seconds.
fn parse_seconds(text: &str) -> Option<f64> {
    let end = text.find(|letter: char| letter.is_ascii_alphabetic())?;
    let (number, unit) = text.split_at(end);
    let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let number: f64 = number.parse().ok()?;
    (number >= 0.0 && number.is_finite()).then_some(number * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_unit_and_may_have_a_fraction() {
        assert_eq!(parse_seconds("0.5ms"), Some(0.0005));
        assert_eq!(parse_seconds("20s"), Some(20.0));
        assert_eq!(parse_seconds("2m"), Some(120.0));
        for wrong in ["20", "s", "-1s", "1 day", "", "infs", "1h30m"] {
            assert_eq!(parse_seconds(wrong), None, "{wrong}");
        }
    }
}
