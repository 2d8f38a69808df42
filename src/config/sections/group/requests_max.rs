//! `requests_max` of a `[[group]]`: a limit that weir finds by itself.

use crate::reader::declare::{Field, Names, Shown};
use crate::reader::form::ValueForm;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

/// The limit on requests in flight in a whole group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestsMax {
    /// The limit follows the response times of the backends.
    Auto,
}

impl Field for RequestsMax {
    type Rule = ();

    const HAS_NONE: bool = true;

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        if value.text() == Some("auto") {
            return Some(RequestsMax::Auto);
        }
        let fix = "write a number in [[group.backend]], where further requests wait, or in \
                   [group.breaker], where they are rejected";
        reader.error(value.place, "can only be \"auto\" or \"none\"", fix);
        None
    }

    fn show(&self, _: &Names<'_>) -> Option<Shown> {
        Some(Shown::text("auto"))
    }

    fn placeholder() -> Self {
        RequestsMax::Auto
    }

    fn allowed(_: Option<&()>) -> String {
        "\"auto\"".to_owned()
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        vec![ValueForm::Words(&[("auto", &[])])]
    }
}
