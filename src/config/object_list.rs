//! The lists of sites, groups, shard rules and certificates, which may have tens of thousands of
//! entries and mostly stay as they are in a change.

use std::ops::{Deref, DerefMut};
use std::slice;
use std::sync::Arc;

use super::declare::{Field, Names, Shape, Shown, Table};
use super::problem::Reader;
use super::value::{Place, Value};

/// A list of objects that its clones share until one of them changes it.
#[derive(Debug)]
pub struct ObjectList<T>(Arc<Vec<Arc<T>>>);

/// Returns the number of objects at the start, and then at the end, that are the same `Arc` in both
/// lists. Takes constant time for a list and its clone.
#[must_use]
pub fn shared_ends<T>(one: &[Arc<T>], other: &[Arc<T>]) -> (usize, usize) {
    if std::ptr::eq(one, other) {
        return (one.len(), 0);
    }
    let pairs = one.iter().zip(other);
    let start = pairs.take_while(|(a, b)| Arc::ptr_eq(a, b)).count();
    let pairs = one[start..].iter().rev().zip(other[start..].iter().rev());
    (start, pairs.take_while(|(a, b)| Arc::ptr_eq(a, b)).count())
}

impl<T> Default for ObjectList<T> {
    fn default() -> Self {
        ObjectList(Arc::default())
    }
}

impl<T> Clone for ObjectList<T> {
    fn clone(&self) -> Self {
        ObjectList(Arc::clone(&self.0))
    }
}

impl<T: PartialEq> PartialEq for ObjectList<T> {
    fn eq(&self, other: &Self) -> bool {
        let (start, _) = shared_ends(self, other);
        self[start..] == other[start..]
    }
}

impl<T> Deref for ObjectList<T> {
    type Target = Vec<Arc<T>>;

    fn deref(&self) -> &Vec<Arc<T>> {
        &self.0
    }
}

impl<T> DerefMut for ObjectList<T> {
    fn deref_mut(&mut self) -> &mut Vec<Arc<T>> {
        Arc::make_mut(&mut self.0)
    }
}

impl<T> From<Vec<Arc<T>>> for ObjectList<T> {
    fn from(objects: Vec<Arc<T>>) -> Self {
        ObjectList(Arc::new(objects))
    }
}

impl<'l, T> IntoIterator for &'l ObjectList<T> {
    type Item = &'l Arc<T>;
    type IntoIter = slice::Iter<'l, Arc<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T: Field + PartialEq> Field for ObjectList<T> {
    type Rule = T::Rule;

    const TABLE: Option<&'static Table> = T::TABLE;

    const SHAPE: Shape = Shape::List;

    fn read(value: &Value<'_>, rule: Option<&Self::Rule>, reader: &mut Reader<'_>) -> Option<Self> {
        Vec::read(value, rule, reader).map(ObjectList::from)
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        Vec::show(self, names)
    }

    fn placeholder() -> Self {
        Self::default()
    }

    fn omitted(_: Place, _: &mut Reader<'_>) -> Option<Self> {
        Some(Self::default())
    }

    fn allowed(rule: Option<&Self::Rule>) -> String {
        T::allowed(rule)
    }
}
