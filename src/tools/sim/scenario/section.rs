//! Reads one table of a scenario key by key, checks types and notes unknown keys.

use weir_config::problem::{Reader, nearest};
use weir_config::value::{Data, Place, Value};

/// A value with its place in the file.
pub(super) struct Written<T> {
    pub(super) value: T,
    pub(super) at: Place,
}

/// A table while it is being read.
pub(super) struct Section<'v> {
    table: &'v Value<'v>,
    pub(super) at: Place,
    known: Vec<&'static str>,
}

impl<'v> Section<'v> {
    pub(super) fn new(table: &'v Value<'v>) -> Self {
        let at = table.place;
        let known = Vec::new();
        Section { table, at, known }
    }

    pub(super) fn value(&mut self, key: &'static str) -> Option<&'v Value<'v>> {
        self.known.push(key);
        self.table.get(key)
    }

    fn typed<T>(
        &mut self,
        key: &'static str,
        wanted: &str,
        example: &str,
        reader: &mut Reader<'_>,
        read: impl Fn(&Data<'_>) -> Option<T>,
    ) -> Option<Written<T>> {
        let value = self.value(key)?;
        let found = read(&value.data).map(|found| Written {
            value: found,
            at: value.place,
        });
        if found.is_none() {
            let what = format!("expected {wanted}, found {}", value.kind());
            reader.error(value.place, what, format!("write {key} = {example}"));
        }
        found
    }

    pub(super) fn text(
        &mut self,
        key: &'static str,
        example: &str,
        reader: &mut Reader<'_>,
    ) -> Option<Written<String>> {
        self.typed(key, "a string", example, reader, |data| match data {
            Data::Text(text) => Some(text.to_string()),
            _ => None,
        })
    }

    pub(super) fn integer(
        &mut self,
        key: &'static str,
        example: &str,
        reader: &mut Reader<'_>,
    ) -> Option<Written<i64>> {
        self.typed(key, "an integer", example, reader, |data| match data {
            Data::Integer(number) => Some(*number),
            _ => None,
        })
    }

    pub(super) fn boolean(
        &mut self,
        key: &'static str,
        reader: &mut Reader<'_>,
    ) -> Option<Written<bool>> {
        self.typed(key, "a boolean", "false", reader, |data| match data {
            Data::Boolean(flag) => Some(*flag),
            _ => None,
        })
    }

    /// Reads a number with or without a fraction.
    pub(super) fn number(
        &mut self,
        key: &'static str,
        example: &str,
        reader: &mut Reader<'_>,
    ) -> Option<Written<f64>> {
        self.typed(key, "a number", example, reader, |data| match data {
            Data::Float(number) => Some(*number),
            Data::Integer(number) => Some(*number as f64),
            _ => None,
        })
    }

    /// Reads a table inside this one.
    pub(super) fn section(
        &mut self,
        key: &'static str,
        reader: &mut Reader<'_>,
    ) -> Option<Section<'v>> {
        let value = self.value(key)?;
        Section::from_value(value, key, reader)
    }

    /// Reads a list of tables inside this one.
    pub(super) fn sections(
        &mut self,
        key: &'static str,
        reader: &mut Reader<'_>,
    ) -> Vec<Section<'v>> {
        let items = self.value(key).map_or(&[][..], Value::items).iter();
        items
            .filter_map(|item| Section::from_value(item, key, reader))
            .collect()
    }

    fn from_value(value: &'v Value<'v>, key: &str, reader: &mut Reader<'_>) -> Option<Section<'v>> {
        if matches!(value.data, Data::Table(_)) {
            return Some(Section::new(value));
        }
        let what = format!("expected a table, found {}", value.kind());
        reader.error(value.place, what, format!("write it as a section [{key}]"));
        None
    }

    /// Notes every key that was not read as unknown.
    pub(super) fn finish(self, reader: &mut Reader<'_>) {
        for entry in self.table.entries() {
            if !self.known.contains(&&*entry.key) {
                let fix = match nearest(&entry.key, self.known.iter().copied()) {
                    Some(key) => format!("write {key}"),
                    None => format!("use one of the known keys: {}", self.known.join(", ")),
                };
                reader.wrong_key(entry, "unknown key", fix);
            }
        }
    }
}
