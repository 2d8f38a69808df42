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
    entries: Vector<ListEntry<C, T>>,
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
pub(super) struct Former<C, T> {
    pub(super) config: Arc<C>,
    pub(super) compiled: T,
}

/// The objects that must be compiled, and those that are gone.
pub(super) struct Outdated<C, T> {
    /// By position, with the former version of each.
    pub(super) changed: BTreeMap<usize, Option<Former<C, T>>>,
    pub(super) removed: Vec<Former<C, T>>,
    /// True if a position that the last table had now belongs to an object with another name, or
    /// to none.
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
    pub(super) fn former(&self) -> impl Iterator<Item = &Former<C, T>> {
        self.changed.values().flatten().chain(&self.removed)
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
        let shifted = source.shifted_end(next);
        let former_end = source.len() - shifted;
        let end = next.len() - shifted;
        let differences = source.differences(next);
        let mut outdated = Outdated {
            changed: BTreeMap::new(),
            removed: Vec::new(),
            has_moved: source.len() > next.len() || shifted > 0,
        };
        let mut known: BTreeMap<&Arc<str>, ListEntry<C, T>> = differences
            .clone()
            .take_while(|position| *position < former_end)
            .map(|position| (name(&source[position]), self.entries[position].clone()))
            .collect();
        let rest = (shifted > 0).then(|| self.entries.split_off(former_end));
        if end < former_end {
            self.entries.truncate(end);
        }
        for position in differences.take_while(|position| *position < end) {
            let config = &next[position];
            outdated.has_moved |= source
                .get(position)
                .is_some_and(|former| name(former) != name(config));
            let (kept, former) = match known.remove(name(config)) {
                Some(entry) if Arc::ptr_eq(&entry.config, config) || entry.config == *config => {
                    (entry.compiled, None)
                }
                entry => (None, entry),
            };
            if kept.is_none() {
                let former = former.and_then(ListEntry::into_former);
                outdated.changed.insert(position, former);
            }
            let entry = ListEntry {
                config: Arc::clone(config),
                compiled: kept,
            };
            match self.entries.get_mut(position) {
                Some(known) => *known = entry,
                None => self.entries.push_back(entry),
            }
        }
        let removed = known.into_values().filter_map(ListEntry::into_former);
        outdated.removed.extend(removed);
        self.entries.append(rest.unwrap_or_default());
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
            .filter(|(at, entry)| {
                let compiled = entry.compiled.as_ref();
                compiled.is_some_and(|compiled| is_outdated(*at, &entry.config, compiled))
            })
            .map(|(at, _)| at)
            .collect();
        for at in found {
            let entry = &mut self.entries[at];
            let former = entry.compiled.take().map(|compiled| Former {
                config: Arc::clone(&entry.config),
                compiled,
            });
            outdated.changed.insert(at, former);
        }
    }

    /// Stores what the object at this position was compiled to.
    pub(super) fn set(&mut self, position: usize, compiled: T) {
        self.entries[position].compiled = Some(compiled);
    }

    /// Returns the objects that are compiled.
    pub(super) fn compiled(&self) -> impl Iterator<Item = &T> {
        self.entries
            .iter()
            .filter_map(|entry| entry.compiled.as_ref())
    }

    /// Returns all objects.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&C, Option<&T>)> {
        let entries = self.entries.iter();
        entries.map(|entry| (&*entry.config, entry.compiled.as_ref()))
    }
}

impl<C, T> ListEntry<C, T> {
    fn into_former(self) -> Option<Former<C, T>> {
        Some(Former {
            config: self.config,
            compiled: self.compiled?,
        })
    }
}
