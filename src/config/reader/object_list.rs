//! The lists of sites, groups, shard rules and certificates, which may have tens of thousands of
//! entries and mostly stay as they are in a change.
//!
//! Rejected: `imbl::Vector`. Requests look up their site and group in these lists, and there that
//! takes a walk down a tree.

use std::fmt;
use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;

use super::declare::{Field, Names, Shape, Shown, Table};
use super::problem::Reader;
use super::value::{Place, Value};

/// Number of objects in a chunk. A change copies one chunk and the list of chunks, which are about
/// equally long with the largest number of sites.
const CHUNK: usize = 256;

/// A list of objects in chunks, which its clones share until one of them changes a chunk.
pub struct ObjectList<T> {
    /// All but the last are full, and none is empty.
    chunks: Vec<Arc<Vec<Arc<T>>>>,
}

/// An iterator over a part of an [`ObjectList`].
pub struct Objects<'l, T> {
    list: &'l ObjectList<T>,
    positions: Range<usize>,
}

impl<T> ObjectList<T> {
    #[must_use]
    pub const fn new() -> Self {
        ObjectList { chunks: Vec::new() }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        let last = self.chunks.last();
        last.map_or(0, |last| (self.chunks.len() - 1) * CHUNK + last.len())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    #[must_use]
    pub fn get(&self, position: usize) -> Option<&Arc<T>> {
        self.chunks.get(position / CHUNK)?.get(position % CHUNK)
    }

    #[must_use]
    pub fn iter(&self) -> Objects<'_, T> {
        self.range(0..self.len())
    }

    fn range(&self, positions: Range<usize>) -> Objects<'_, T> {
        Objects {
            list: self,
            positions,
        }
    }

    /// Iterates over the objects to change them. This copies all chunks that are shared.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Arc<T>> {
        self.chunks.iter_mut().flat_map(Arc::make_mut)
    }

    pub fn push(&mut self, object: Arc<T>) {
        match self.chunks.last_mut().filter(|last| last.len() < CHUNK) {
            Some(last) => Arc::make_mut(last).push(object),
            None => self.chunks.push(Arc::new(vec![object])),
        }
    }

    /// Replaces the object at a position, or appends it if that is the end of the list.
    pub fn put(&mut self, position: usize, object: Arc<T>) {
        if position == self.len() {
            self.push(object);
        } else {
            self[position] = object;
        }
    }

    fn pop(&mut self) -> Option<Arc<T>> {
        let object = Arc::make_mut(self.chunks.last_mut()?).pop();
        self.chunks.pop_if(|last| last.is_empty());
        object
    }

    /// Removes an object. This moves all that follow it, and so copies their chunks.
    pub fn remove(&mut self, position: usize) {
        let mut carried = self.pop().filter(|_| position < self.len());
        let chunks = self.chunks.iter_mut().enumerate().skip(position / CHUNK);
        for (number, chunk) in chunks.rev() {
            let Some(last) = carried else { return };
            let chunk = Arc::make_mut(chunk);
            carried = Some(chunk.remove(position.saturating_sub(number * CHUNK)));
            chunk.push(last);
        }
    }

    /// Removes an object; the last one takes its place.
    pub fn swap_remove(&mut self, position: usize) {
        if let Some(last) = self.pop().filter(|_| position < self.len()) {
            self[position] = last;
        }
    }

    /// Returns the positions at which the lists do not have the same `Arc`, in rising order.
    /// Shared chunks are not read.
    pub fn differences<'l>(
        &'l self,
        other: &'l Self,
    ) -> impl DoubleEndedIterator<Item = usize> + Clone {
        let end = self.len().max(other.len());
        (0..end.div_ceil(CHUNK))
            .filter(|chunk| !is_same(self.chunks.get(*chunk), other.chunks.get(*chunk)))
            .flat_map(move |chunk| chunk * CHUNK..end.min((chunk + 1) * CHUNK))
            .filter(|position| !is_same(self.get(*position), other.get(*position)))
    }

    /// Returns the number of objects at the end that both lists have, but at other positions.
    #[must_use]
    pub fn shifted_end(&self, other: &Self) -> usize {
        if self.len() == other.len() {
            return 0;
        }
        let pairs = self.iter().rev().zip(other.iter().rev());
        pairs.take_while(|(a, b)| Arc::ptr_eq(a, b)).count()
    }

    /// Returns the objects that are not at the same position in the other list, without the
    /// [`ObjectList::shifted_end`]. If one was added in the middle, that is the only one.
    pub fn objects_not_in<'l>(&'l self, other: &'l Self) -> impl Iterator<Item = &'l Arc<T>> {
        let end = self.len() - self.shifted_end(other);
        let positions = self.differences(other);
        positions
            .take_while(move |position| *position < end)
            .map(|position| &self[position])
    }
}

fn is_same<T>(one: Option<&Arc<T>>, other: Option<&Arc<T>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

impl<T> Default for ObjectList<T> {
    fn default() -> Self {
        ObjectList::new()
    }
}

impl<T> Clone for ObjectList<T> {
    fn clone(&self) -> Self {
        ObjectList {
            chunks: self.chunks.clone(),
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for ObjectList<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

impl<T: PartialEq> PartialEq for ObjectList<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.differences(other).all(|at| self[at] == other[at])
    }
}

impl<T> Index<usize> for ObjectList<T> {
    type Output = Arc<T>;

    fn index(&self, position: usize) -> &Arc<T> {
        &self.chunks[position / CHUNK][position % CHUNK]
    }
}

impl<T> IndexMut<usize> for ObjectList<T> {
    fn index_mut(&mut self, position: usize) -> &mut Arc<T> {
        &mut Arc::make_mut(&mut self.chunks[position / CHUNK])[position % CHUNK]
    }
}

impl<T> Extend<Arc<T>> for ObjectList<T> {
    fn extend<I: IntoIterator<Item = Arc<T>>>(&mut self, objects: I) {
        objects.into_iter().for_each(|object| self.push(object));
    }
}

impl<T> FromIterator<Arc<T>> for ObjectList<T> {
    fn from_iter<I: IntoIterator<Item = Arc<T>>>(objects: I) -> Self {
        let mut list = ObjectList::new();
        list.extend(objects);
        list
    }
}

impl<'l, T> IntoIterator for &'l ObjectList<T> {
    type Item = &'l Arc<T>;
    type IntoIter = Objects<'l, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T> Clone for Objects<'_, T> {
    fn clone(&self) -> Self {
        self.list.range(self.positions.clone())
    }
}

impl<'l, T> Iterator for Objects<'l, T> {
    type Item = &'l Arc<T>;

    fn next(&mut self) -> Option<Self::Item> {
        self.list.get(self.positions.next()?)
    }

    fn nth(&mut self, skipped: usize) -> Option<Self::Item> {
        self.list.get(self.positions.nth(skipped)?)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.positions.size_hint()
    }
}

impl<T> DoubleEndedIterator for Objects<'_, T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.list.get(self.positions.next_back()?)
    }
}

impl<T> ExactSizeIterator for Objects<'_, T> {}

impl<T: Field + PartialEq> Field for ObjectList<T> {
    type Rule = T::Rule;

    const TABLE: Option<&'static Table> = T::TABLE;

    const SHAPE: Shape = Shape::List;

    fn read(value: &Value<'_>, rule: Option<&Self::Rule>, reader: &mut Reader<'_>) -> Option<Self> {
        Vec::read(value, rule, reader).map(ObjectList::from_iter)
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        Vec::from_iter(self.iter().cloned()).show(names)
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

#[cfg(test)]
mod tests {
    use weir_fixtures::simulated::{SeededRng, for_seeds};

    use super::*;

    #[test]
    fn list_changes_like_a_vector_and_leaves_its_clones_alone() {
        for_seeds("object_list", 8, |seed| {
            let mut rng = SeededRng::new(seed);
            let mut model = Vec::from_iter((0..seed as usize % 4 * CHUNK + 2).map(Arc::new));
            let mut list: ObjectList<usize> = model.iter().cloned().collect();
            for new in (10_000..10_200).map(Arc::new) {
                let (former, former_model) = (list.clone(), model.clone());
                let at = rng.below(model.len().max(1) as u64) as usize;
                match rng.below(5) {
                    0 if !model.is_empty() => drop((model.remove(at), list.remove(at))),
                    1 if !model.is_empty() => drop((model.swap_remove(at), list.swap_remove(at))),
                    2 if !model.is_empty() => (model[at], list[at]) = (Arc::clone(&new), new),
                    _ => {
                        list.put(model.len(), Arc::clone(&new));
                        model.push(new);
                    }
                }
                assert!(list.iter().eq(&model) && former.iter().eq(&former_model));
                assert_eq!(list.is_empty(), model.is_empty());
                let positions = 0..model.len().max(former_model.len());
                let differences = positions.filter(|at| model.get(*at) != former_model.get(*at));
                assert!(list.differences(&former).eq(differences));
            }
        });
    }

    #[test]
    fn only_added_and_removed_objects_are_not_in_the_other_list() {
        let [a, b, c, new] = ["a", "b", "c", "new"].map(Arc::new);
        let list = |all: &[&Arc<&'static str>]| ObjectList::from_iter(all.iter().copied().cloned());
        let before = list(&[&a, &b, &c]);
        for (after, removed, added) in [
            (list(&[&a, &b, &c]), vec![], vec![]),
            (list(&[&a, &new, &b, &c]), vec![], vec!["new"]),
            (list(&[&a, &c]), vec!["b"], vec![]),
            (list(&[&new, &b, &c]), vec!["a"], vec!["new"]),
            (list(&[]), vec!["a", "b", "c"], vec![]),
        ] {
            let names = |one: &ObjectList<&'static str>, other| -> Vec<_> {
                one.objects_not_in(other).map(|object| **object).collect()
            };
            assert_eq!(names(&before, &after), removed);
            assert_eq!(names(&after, &before), added);
        }
    }

    #[test]
    fn change_copies_only_its_chunk() {
        let before: ObjectList<usize> = (0..4 * CHUNK).map(Arc::new).collect();
        let mut after = before.clone();
        after[CHUNK] = Arc::new(0);
        let copied = before.iter().filter(|object| Arc::strong_count(object) > 1);
        assert_eq!(copied.count(), CHUNK - 1);
    }
}
