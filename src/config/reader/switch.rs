//! Sections that are turned on with `true` or with their keys, and off with `false`.

use std::sync::Arc;

use super::declare::{Field, Names, Section, Shown, Table, wrong_type};
use super::form::ValueForm;
use super::problem::Reader;
use super::value::{Data, Value};

/// A section that a site or a route can turn off, although the level above has it.
#[derive(Clone, Debug, PartialEq)]
pub enum Switch<T> {
    Off,
    On(Arc<T>),
}

impl<T> Switch<T> {
    /// Returns the settings that apply to a route: its own, or else those of its site.
    #[must_use]
    pub fn in_effect<'s>(route: Option<&'s Self>, site: Option<&'s Self>) -> Option<&'s Arc<T>> {
        match route.or(site)? {
            Switch::Off => None,
            Switch::On(settings) => Some(settings),
        }
    }
}

impl<T: Section> Field for Switch<T> {
    type Rule = ();

    const TABLE: Option<&'static Table> = <T as Field>::TABLE;

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        let settings = match value.data {
            Data::Boolean(false) => return Some(Switch::Off),
            Data::Boolean(true) => T::omitted(value.place, reader),
            Data::Table(_) => T::read(value, None, reader),
            _ => wrong_type(value, "true, false or a table", "true", reader),
        };
        settings.map(|settings| Switch::On(Arc::new(settings)))
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match self {
            Switch::Off => Some(Shown::Value(false.into())),
            Switch::On(settings) => T::show(settings, names),
        }
    }

    fn placeholder() -> Self {
        Switch::Off
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        [vec![ValueForm::Boolean(None)], T::forms(None)].concat()
    }
}
