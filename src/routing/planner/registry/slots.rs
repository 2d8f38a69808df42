//! A map from identities to numbered slots.
//!
//! A copy shares all unchanged entries with its original. So a plan can be made on a copy of ten
//! thousand slots and then discarded, and only the changed entries take time and memory.

use std::sync::Arc;

use imbl::{OrdMap, Vector};
use weir_base::epoch::Epoch;

#[derive(Clone)]
pub(super) struct SlotMap<K, T> {
    entries: Vector<Option<Arc<SlotEntry<K, T>>>>,
    /// A persistent hash map would take several times as much memory.
    by_identity: OrdMap<K, u32>,
    /// The slots that the newest table does not contain, with the last epoch whose table did.
    previous: OrdMap<u32, Epoch>,
    /// Free slots; the last one in the list is used next.
    free: Vec<u32>,
}

#[derive(Clone)]
pub(super) struct SlotEntry<K, T> {
    pub(super) identity: K,
    pub(super) state: T,
    /// The first epoch whose table contains the slot.
    first: Epoch,
}

impl<K: Clone + Ord, T: Clone> Default for SlotMap<K, T> {
    fn default() -> Self {
        SlotMap {
            entries: Vector::new(),
            by_identity: OrdMap::new(),
            previous: OrdMap::new(),
            free: Vec::new(),
        }
    }
}

impl<K: Clone + Ord, T: Clone> SlotMap<K, T> {
    /// Returns the slot of `identity`, a new one if it has none, for tables from `epoch` on.
    pub(super) fn claim(
        &mut self,
        identity: K,
        epoch: Epoch,
        make: impl FnOnce(u32) -> T,
    ) -> (u32, &T) {
        let slot = match self.by_identity.get(&identity) {
            Some(slot) => *slot,
            None => self.place(identity, epoch, make),
        };
        if self.previous.contains_key(&slot) {
            self.previous.remove(&slot);
        }
        let entry = self.entries[slot as usize].as_ref();
        (slot, &entry.expect("identities name entries").state)
    }

    fn place(&mut self, identity: K, first: Epoch, make: impl FnOnce(u32) -> T) -> u32 {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.entries.push_back(None);
            self.len() - 1
        });
        self.by_identity.insert(identity.clone(), slot);
        let state = make(slot);
        self.entries[slot as usize] = Some(Arc::new(SlotEntry {
            identity,
            state,
            first,
        }));
        slot
    }

    /// Gives the slot of `from`, if it has one, to the identity `to`, which must not be in the
    /// newest table. A slot that `to` had earlier stays reserved for old tables, but is hidden.
    pub(super) fn rename(&mut self, from: &K, to: K) {
        let Some(slot) = self.by_identity.remove(from) else {
            return;
        };
        self.by_identity.insert(to.clone(), slot);
        if let Some(entry) = &mut self.entries[slot as usize] {
            Arc::make_mut(entry).identity = to;
        }
    }

    /// Returns the state of an identity that has a slot.
    pub(super) fn find(&self, identity: &K) -> Option<&T> {
        Some(&self.get(*self.by_identity.get(identity)?)?.state)
    }

    /// Returns the entry in a slot, unless it is free or hidden.
    pub(super) fn get(&self, slot: u32) -> Option<&SlotEntry<K, T>> {
        let entry = self.entries.get(slot as usize)?.as_deref()?;
        (!self.is_hidden(slot, entry)).then_some(entry)
    }

    /// Reports whether a renamed slot has taken the identity of this one.
    fn is_hidden(&self, slot: u32, entry: &SlotEntry<K, T>) -> bool {
        self.previous.contains_key(&slot) && self.by_identity.get(&entry.identity) != Some(&slot)
    }

    /// Changes the state of a slot; copies of the map keep theirs.
    pub(super) fn change(&mut self, slot: u32, change: impl FnOnce(&mut T)) {
        if let Some(Some(entry)) = self.entries.get_mut(slot as usize) {
            change(&mut Arc::make_mut(entry).state);
        }
    }

    /// Removes a slot from the tables after `last`, unless it is claimed again.
    pub(super) fn retire(&mut self, slot: u32, last: Epoch) {
        self.previous.insert(slot, last);
    }

    /// Does the same for the slot of `identity`.
    pub(super) fn retire_named(&mut self, identity: &K, last: Epoch) {
        if let Some(slot) = self.by_identity.get(identity) {
            self.retire(*slot, last);
        }
    }

    /// Frees the slots that are in no table since `oldest` and in none of the `held` tables
    /// (sorted).
    pub(super) fn release(&mut self, oldest: Epoch, held: &[Epoch]) {
        let mut unused = Vec::new();
        for (&slot, &last) in &self.previous {
            let first = self.entries[slot as usize]
                .as_ref()
                .map(|entry| entry.first);
            let next = held.partition_point(|epoch| Some(*epoch) < first);
            if last < oldest && held.get(next).is_none_or(|epoch| *epoch > last) {
                unused.push(slot);
            }
        }
        for slot in &unused {
            self.previous.remove(slot);
            if let Some(entry) = self.entries[*slot as usize].take() {
                if self.by_identity.get(&entry.identity) == Some(slot) {
                    self.by_identity.remove(&entry.identity);
                }
                self.free.push(*slot);
            }
        }
        if !unused.is_empty() {
            self.free.sort_unstable_by(|left, right| right.cmp(left));
        }
    }

    /// Returns every used slot that is not hidden, and whether the newest table contains it.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &SlotEntry<K, T>, bool)> {
        let places = (0_u32..).zip(&self.entries);
        places.filter_map(|(slot, place)| {
            let is_live = !self.previous.contains_key(&slot);
            let entry = place.as_deref()?;
            (is_live || !self.is_hidden(slot, entry)).then_some((slot, entry, is_live))
        })
    }

    /// Returns the number of slots in the newest table, and of other used ones.
    pub(super) fn count(&self) -> (usize, usize) {
        let previous = self.previous.len();
        (self.entries.len() - self.free.len() - previous, previous)
    }

    /// Estimates the memory; the overhead of the trees is not included.
    pub(super) fn memory_bytes(&self) -> usize {
        let place = size_of::<Option<Arc<SlotEntry<K, T>>>>();
        self.entries.len() * (place + size_of::<SlotEntry<K, T>>())
            + self.by_identity.len() * size_of::<(K, u32)>()
    }

    /// Returns the number of slots, free ones included.
    pub(super) fn len(&self) -> u32 {
        u32::try_from(self.entries.len()).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(slots: &mut SlotMap<&'static str, u32>, name: &'static str, epoch: u64) -> u32 {
        slots
            .claim(name, Epoch::from_revision(epoch), |slot| slot * 10)
            .0
    }

    fn names(slots: &SlotMap<&'static str, u32>) -> Vec<(u32, &'static str, u32)> {
        let entries = slots.iter();
        entries
            .map(|(slot, entry, _)| (slot, entry.identity, entry.state))
            .collect()
    }

    #[test]
    fn cloned_slot_map_is_independent() {
        let mut first = SlotMap::default();
        assert_eq!(
            [claim(&mut first, "a", 1), claim(&mut first, "b", 1)],
            [0, 1]
        );
        let mut second = first.clone();
        second.change(0, |state| *state = 7);
        second.retire(0, Epoch::from_revision(1));
        assert_eq!(claim(&mut second, "c", 2), 2);
        second.release(Epoch::from_revision(2), &[]);
        assert_eq!(names(&first), [(0, "a", 0), (1, "b", 10)]);
        assert_eq!(names(&second), [(1, "b", 10), (2, "c", 20)]);
        assert_eq!((first.count(), second.count()), ((2, 0), (2, 0)));
    }

    #[test]
    fn renamed_slot_hides_an_earlier_one_with_its_new_name() {
        let mut slots = SlotMap::default();
        claim(&mut slots, "a", 1);
        claim(&mut slots, "b", 1);
        slots.retire_named(&"a", Epoch::from_revision(1));
        slots.rename(&"b", "a");
        assert_eq!(names(&slots), [(1, "a", 10)]);
        assert_eq!(claim(&mut slots, "b", 2), 2);
        assert_eq!(slots.count(), (2, 1));
        slots.release(Epoch::from_revision(2), &[]);
        assert_eq!(claim(&mut slots, "a", 3), 1);
        assert_eq!(slots.count(), (2, 0));
    }

    #[test]
    fn a_held_table_keeps_its_own_slots_and_no_later_ones() {
        let mut slots = SlotMap::default();
        for (name, first, last) in [("a", 1, 1), ("b", 1, 2), ("c", 3, 3), ("d", 4, 4)] {
            claim(&mut slots, name, first);
            slots.retire_named(&name, Epoch::from_revision(last));
        }
        claim(&mut slots, "e", 5);
        assert_eq!(slots.count(), (1, 4));
        slots.release(
            Epoch::from_revision(5),
            &[Epoch::from_revision(2), Epoch::from_revision(4)],
        );
        assert_eq!(names(&slots), [(1, "b", 10), (3, "d", 30), (4, "e", 40)]);
    }

    #[test]
    fn the_lowest_free_place_is_taken_first_and_made_again() {
        let mut slots = SlotMap::default();
        for name in ["a", "b", "c"] {
            claim(&mut slots, name, 1);
        }
        slots.change(0, |state| *state = 7);
        for name in ["a", "b", "c"] {
            slots.retire_named(&name, Epoch::from_revision(1));
        }
        assert_eq!(claim(&mut slots, "b", 2), 1);
        slots.release(Epoch::from_revision(2), &[]);
        assert_eq!(names(&slots), [(1, "b", 10)]);
        assert_eq!(claim(&mut slots, "d", 2), 0);
        assert_eq!(claim(&mut slots, "e", 2), 2);
        assert_eq!(claim(&mut slots, "a", 2), 3);
        assert_eq!(names(&slots)[0], (0, "d", 0));
        assert_eq!(slots.len(), 4);
    }
}
