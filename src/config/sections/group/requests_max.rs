//! `requests_max` of a `[[group]]`: a number, or the adaptive concurrency limit.

use std::ops::RangeInclusive;

use super::GroupConfig;
use crate::reader::declare::{Field, Names, Shown};
use crate::reader::form::ValueForm;
use crate::reader::problem::Reader;
use crate::reader::value::{Data, Value};

const RANGE: RangeInclusive<u32> = 1..=100_000_000;

/// The limit on requests in flight in a whole group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestsMax {
    /// The adaptive limit, which starts when the backends fall behind.
    Auto,
    /// No limit, as without the key. A node of 0.10 needs this to turn its adaptive limit off.
    Off,
    Fixed(u32),
}

impl GroupConfig {
    /// Returns `requests_max` if it is a number.
    #[must_use]
    pub fn fixed_requests_max(&self) -> Option<u32> {
        match self.requests_max? {
            RequestsMax::Auto | RequestsMax::Off => None,
            RequestsMax::Fixed(max) => Some(max),
        }
    }
}

impl Field for RequestsMax {
    type Rule = ();

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        match value.text() {
            Some("auto") => return Some(RequestsMax::Auto),
            Some("none" | "never") => return Some(RequestsMax::Off),
            _ => {}
        }
        if let Data::Integer(_) = value.data {
            return u32::read(value, Some(&RANGE), reader).map(RequestsMax::Fixed);
        }
        let fix = "write a number without quotes, \"auto\" or \"none\"";
        reader.error(value.place, "is not a limit", fix);
        None
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match self {
            RequestsMax::Auto => Some(Shown::text("auto")),
            RequestsMax::Off => Some(Shown::text("none")),
            RequestsMax::Fixed(max) => max.show(names),
        }
    }

    fn placeholder() -> Self {
        RequestsMax::Auto
    }

    fn allowed(_: Option<&()>) -> String {
        format!("{}, \"auto\", or \"none\"", u32::allowed(Some(&RANGE)))
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        vec![
            ValueForm::Words(&[("auto", &[])]),
            ValueForm::integers(*RANGE.start(), *RANGE.end()),
            ValueForm::Words(&[("none", &[])]),
            ValueForm::Aliases(&["never"]),
        ]
    }
}
