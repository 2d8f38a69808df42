//! Ranges of a shard rule: all of one type, not empty and not overlapping.
//!
//! The first bound decides the type of the rule. A range without a lower or an upper bound is open
//! on that side.

use std::sync::Arc;

use weir_base::limits::SHARD_KEY_BYTES_MAX;

use crate::reader::declare::{Field, Names, Shown, wrong_type};
use crate::reader::form::ValueForm;
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::{Data, Place, Value};
use crate::sections::listener::DestinationRef;

section! {
    pub struct KeyRange (inline) {
        /// The lower bound, which is included.
        from: Option<Bound>, like 0;
        /// The upper bound: an integer is included, a string is not.
        to: Option<Bound>, like 999;
        destination: DestinationRef;
    }
}

/// A bound of a range. Strings are compared byte by byte.
#[derive(Clone, Debug, PartialEq)]
pub enum Bound {
    Integer(i64),
    String(Arc<str>),
}

impl Bound {
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Bound::Integer(_) => None,
            Bound::String(text) => Some(text),
        }
    }
}

impl Field for Bound {
    type Rule = ();

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        match &value.data {
            Data::Integer(number) => Some(Bound::Integer(*number)),
            Data::String(text) if text.len() > SHARD_KEY_BYTES_MAX => {
                let fix = format!("write at most {SHARD_KEY_BYTES_MAX} bytes");
                reader.error(value.place, "is too long for a key", fix);
                None
            }
            Data::String(text) => Some(Bound::String(Arc::from(&**text))),
            _ => wrong_type(value, "a string or integer", "1", reader),
        }
    }

    fn show(&self, _: &Names<'_>) -> Option<Shown> {
        Some(match self {
            Bound::Integer(number) => Shown::Value((*number).into()),
            Bound::String(text) => Shown::text(text),
        })
    }

    fn placeholder() -> Self {
        Bound::Integer(0)
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        vec![ValueForm::Integer(i64::MIN, i64::MAX), ValueForm::String]
    }
}

/// The position of a key in the order of all keys. Integers differ in the first part, strings in
/// the second.
type Position<'r> = (i128, &'r str);

impl KeyRange {
    pub(super) fn has_string_bounds(&self) -> bool {
        matches!(
            (&self.from, &self.to),
            (Some(Bound::String(_)), _) | (_, Some(Bound::String(_)))
        )
    }

    /// Returns the first key, and the end, which is not included.
    fn span(&self) -> (Position<'_>, Position<'_>) {
        let from = match &self.from {
            Some(Bound::Integer(number)) => (i128::from(*number), ""),
            Some(Bound::String(text)) => (0, &**text),
            None if self.has_string_bounds() => (0, ""),
            None => (i128::MIN, ""),
        };
        let to = match &self.to {
            Some(Bound::Integer(number)) => (i128::from(*number) + 1, ""),
            Some(Bound::String(text)) => (0, &**text),
            None => (i128::MAX, ""),
        };
        (from, to)
    }

    pub(super) fn text(&self) -> String {
        let from = bound_literal(self.from.as_ref());
        let to = bound_literal(self.to.as_ref());
        let dots = if self.has_string_bounds() {
            ".."
        } else {
            "..="
        };
        format!("{from}{dots}{to}")
    }
}

/// Formats one end of a range; an open end is empty.
fn bound_literal(bound: Option<&Bound>) -> String {
    match bound {
        Some(Bound::Integer(number)) => number.to_string(),
        Some(Bound::String(text)) => format!("{text:?}"),
        None => String::new(),
    }
}

/// Reports each range that differs in type from the first, is empty, or overlaps another range.
pub(super) fn check(ranges: &[KeyRange], list: &Value<'_>, reader: &mut Reader<'_>) {
    let mut bounds = ranges.iter().flat_map(|range| [&range.from, &range.to]);
    let from_strings = matches!(bounds.find_map(Option::as_ref), Some(Bound::String(_)));
    let mut sound: Vec<(&KeyRange, Place)> = Vec::with_capacity(ranges.len());
    for (range, written) in ranges.iter().zip(list.items()) {
        let place = written.place;
        let mut bounds = [written.get("from"), written.get("to")]
            .into_iter()
            .flatten()
            .peekable();
        let (start, end) = range.span();
        if reader.noted(place) {
        } else if bounds.peek().is_none() {
            let fix = "write from, to or both; use default for all other keys";
            reader.error(place, "has no bounds", fix);
        } else if let Some(other) = bounds.find(|bound| bound.text().is_some() != from_strings) {
            let what = match other.text() {
                Some(text) => format!("{text:?} is a string among integers"),
                None => "is an integer among strings".to_owned(),
            };
            let fix = "write all bounds of a rule as integers, or all as strings";
            reader.error(other.place, what, fix);
        } else if start >= end {
            let fix = "write the lower bound as from; for strings, to is exclusive";
            reader.error(place, format!("the range {} is empty", range.text()), fix);
        } else {
            sound.push((range, place));
        }
    }
    // Equal ranges stay in the order of the file.
    sound.sort_by_key(|(range, _)| range.span().0);
    let mut furthest: Option<(&KeyRange, Place)> = None;
    for (range, place) in sound {
        let (start, end) = range.span();
        if let Some((other, first)) = furthest.filter(|(other, _)| start < other.span().1) {
            let what = format!(
                "the range {} overlaps with {} {}",
                range.text(),
                other.text(),
                reader.place(first)
            );
            reader.error(place, what, "move a bound so that each key has one group");
        }
        if furthest.is_none_or(|(other, _)| end > other.span().1) {
            furthest = Some((range, place));
        }
    }
}
