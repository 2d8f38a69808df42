//! Objects of the configuration with what they were compiled to, so that the next table can use it
//! again.
//!
//! An object is unchanged if it is the same `Arc` as before, or equal to it after a reload. The
//! lists are persistent vectors: a plan that is discarded costs only what it has changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::Vector;
use weir_config::ObjectList;

/// The objects of one kind in the order of the configuration.
#[derive(Clone)]
pub(super) struct CompiledList<C, T> {
    /// `None` at vacant positions.
    entries: Vector<Option<ListEntry<C, T>>>,
    /// The same objects, to find quickly which of the next ones differ.
    source: ObjectList<C>,
}

#[derive(Clone)]
struct ListEntry<C, T> {
    config: Arc<C>,
    /// `None` if it must be compiled.
    compiled: Option<T>,
}

/// An object of the last table.
pub(super) struct PreviousObject<C, T> {
    pub(super) config: Arc<C>,
    pub(super) compiled: T,
}

/// The objects that must be compiled, and those that are gone.
pub(super) struct Outdated<C, T> {
    /// The changed objects by position, with the previous version of each.
    pub(super) changed: BTreeMap<usize, Option<PreviousObject<C, T>>>,
    pub(super) removed: Vec<PreviousObject<C, T>>,
    /// The positions that are vacant now, or have an unchanged object from another position.
    pub(super) rearranged: Vec<usize>,
    /// True if an object has another position, or a position has an object with another name.
    pub(super) has_moved: bool,
}

impl<C, T> Default for CompiledList<C, T> {
    fn default() -> Self {
        CompiledList {
            entries: Vector::new(),
            source: ObjectList::default(),
        }
    }
}

impl<C, T> Outdated<C, T> {
    /// Returns what the last table had in place of these objects.
    pub(super) fn previous(&self) -> impl Iterator<Item = &PreviousObject<C, T>> {
        self.changed.values().flatten().chain(&self.removed)
    }

    /// Returns the objects of the `next` configuration whose names are new.
    pub(super) fn added<'n>(&self, next: &'n ObjectList<C>) -> Vec<&'n Arc<C>> {
        let added = self
            .changed
            .iter()
            .filter(|(_, previous)| previous.is_none());
        added.map(|(position, _)| &next[*position]).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

impl<C: Clone + PartialEq, T: Clone> CompiledList<C, T> {
    /// Takes over the objects of the next configuration.
    pub(super) fn follow(
        &mut self,
        next: &ObjectList<C>,
        name: fn(&C) -> &Arc<str>,
    ) -> Outdated<C, T> {
        let source = std::mem::replace(&mut self.source, next.clone());
        let differences = source.differences(next);
        let mut outdated = Outdated {
            changed: BTreeMap::new(),
            removed: Vec::new(),
            rearranged: Vec::new(),
            has_moved: false,
        };
        let mut known: BTreeMap<&Arc<str>, ListEntry<C, T>> = differences
            .clone()
            .filter_map(|at| Some((name(source.get(at)?), self.entries[at].take()?)))
            .collect();
        if next.end() < self.entries.len() {
            self.entries.truncate(next.end());
        }
        while self.entries.len() < next.end() {
            self.entries.push_back(None);
        }
        for position in differences {
            let Some(config) = next.get(position) else {
                outdated.rearranged.push(position);
                continue;
            };
            let previous = known.remove(name(config));
            let has_moved = match source.get(position) {
                Some(other) => name(other) != name(config),
                None => previous.is_some(),
            };
            outdated.has_moved |= has_moved;
            let compiled = match previous {
                Some(entry) if Arc::ptr_eq(&entry.config, config) || entry.config == *config => {
                    outdated.rearranged.extend(has_moved.then_some(position));
                    entry.compiled
                }
                previous => {
                    let previous = previous.and_then(ListEntry::into_previous);
                    outdated.changed.insert(position, previous);
                    None
                }
            };
            let config = Arc::clone(config);
            self.entries[position] = Some(ListEntry { config, compiled });
        }
        let removed = known.into_values().filter_map(ListEntry::into_previous);
        outdated.removed.extend(removed);
        outdated
    }

    /// Adds the unchanged objects for which `is_outdated` returns true to those that must be
    /// compiled.
    pub(super) fn outdate(
        &mut self,
        outdated: &mut Outdated<C, T>,
        is_outdated: impl Fn(usize, &C, &T) -> bool,
    ) {
        let entries = self.entries.iter().enumerate();
        let found: Vec<usize> = entries
            .filter_map(|(at, entry)| {
                let entry = entry.as_ref()?;
                is_outdated(at, &entry.config, entry.compiled.as_ref()?).then_some(at)
            })
            .collect();
        for at in found {
            let previous = self.entries[at].as_mut().and_then(|entry| {
                Some(PreviousObject {
                    config: Arc::clone(&entry.config),
                    compiled: entry.compiled.take()?,
                })
            });
            outdated.changed.insert(at, previous);
        }
    }

    /// Stores what the object at this position was compiled to.
    pub(super) fn set(&mut self, position: usize, compiled: T) {
        if let Some(entry) = &mut self.entries[position] {
            entry.compiled = Some(compiled);
        }
    }

    /// Returns what the object at this position was compiled to, if there is one.
    pub(super) fn get(&self, position: usize) -> Option<&T> {
        self.entries.get(position)?.as_ref()?.compiled.as_ref()
    }

    /// Returns the objects that are compiled.
    pub(super) fn compiled(&self) -> impl Iterator<Item = &T> {
        let entries = self.entries.iter().flatten();
        entries.filter_map(|entry| entry.compiled.as_ref())
    }
}

impl<C, T> ListEntry<C, T> {
    fn into_previous(self) -> Option<PreviousObject<C, T>> {
        Some(PreviousObject {
            config: self.config,
            compiled: self.compiled?,
        })
    }
}
