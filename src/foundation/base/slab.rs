//! A slab whose keys carry a generation, so that a key to a removed entry finds nothing.
//!
//! The standard `slab` crate reuses an index at once; a late completion for the old connection
//! would then reach the new one. Here each reuse of an index raises its generation, and a lookup
//! with an old generation finds nothing. Generations have 23 bits, because they share the 64 bits
//! of io_uring's `user_data` with a 32-bit index and an 8-bit operation. They wrap around, which is
//! safe because a slot is only freed after the last completion that refers to it.

use std::num::NonZeroU64;

use crate::cold::mostly;

/// Position and generation of one entry, packed into one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(NonZeroU64);

/// A bit that is set in every key. So no key is zero, and `Option<Key>` is as small as `Key`.
const MARK: NonZeroU64 = NonZeroU64::new(1 << 55).expect("it has a bit");
const GENERATION_MASK: u32 = (1 << 23) - 1;

impl Key {
    /// The bits that a key uses. The upper eight are free for the caller.
    pub const BITS: u64 = (1 << 56) - 1;

    /// Returns the key of position `index` after `generation` reuses (modulo 2^23).
    #[inline]
    #[must_use]
    pub fn new(index: u32, generation: u32) -> Key {
        Key(MARK | u64::from(generation & GENERATION_MASK) << 32 | u64::from(index))
    }

    /// Returns the key with these bits, or `None` if they are zero. Bits that were not made by
    /// [`Key::bits`] find nothing in a slab.
    #[inline]
    #[must_use]
    pub fn from_bits(bits: u64) -> Option<Key> {
        NonZeroU64::new(bits & Key::BITS).map(Key)
    }

    /// Returns the bits that [`Key::from_bits`] takes.
    #[inline]
    #[must_use]
    pub fn bits(self) -> u64 {
        self.0.get()
    }

    /// Returns the position in the slab.
    #[inline]
    #[must_use]
    pub fn index(self) -> u32 {
        self.0.get() as u32
    }

    /// Returns how often this position was reused, modulo 2^23.
    #[must_use]
    pub fn generation(self) -> u32 {
        (self.0.get() >> 32) as u32 & GENERATION_MASK
    }

    /// Returns the next key of the same position.
    #[must_use]
    pub fn next(self) -> Key {
        Key::new(self.index(), self.generation() + 1)
    }
}

struct Entry<T> {
    /// The key of the current entry. If the position is free, the key of the next entry to use it.
    key: Key,
    value: Option<T>,
}

/// A growable array of reusable entries.
pub struct Slab<T> {
    entries: Vec<Entry<T>>,
    free: Vec<u32>,
    /// The generation with which new positions begin.
    first: u32,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Slab {
            entries: Vec::new(),
            free: Vec::new(),
            first: 0,
        }
    }
}

impl<T> Slab<T> {
    /// Returns the number of entries in use.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Stores the value that `make` builds from the key of the new entry, and returns the key.
    pub fn insert_with(&mut self, make: impl FnOnce(Key) -> T) -> Key {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.entries.len()).expect("fewer than 2^32 connections");
            let key = Key::new(index, self.first);
            self.entries.push(Entry { key, value: None });
            index
        });
        let entry = &mut self.entries[index as usize];
        entry.value = Some(make(entry.key));
        entry.key
    }

    /// Removes the entry; its key is invalid from now on.
    pub fn remove(&mut self, key: Key) -> Option<T> {
        let entry = self.entries.get_mut(key.index() as usize)?;
        if entry.key != key {
            return None;
        }
        let value = entry.value.take()?;
        entry.key = key.next();
        self.free.push(key.index());
        Some(value)
    }

    /// Replaces the value of an entry by one that `make` builds from it. The key stays valid.
    pub fn replace_with(&mut self, key: Key, make: impl FnOnce(T) -> T) {
        let entry = self.entries.get_mut(key.index() as usize);
        if let Some(entry) = entry.filter(|entry| entry.key == key) {
            entry.value = entry.value.take().map(make);
        }
    }

    /// Frees the memory of a large slab if it is empty, and reports whether it did. Old keys stay
    /// invalid.
    pub fn release_memory(&mut self) -> bool {
        /// Fewer entries are not worth freeing.
        const MANY: usize = 1024;
        if self.entries.len() < MANY || !self.is_empty() {
            return false;
        }
        let highest = self
            .entries
            .iter()
            .map(|entry| entry.key.generation())
            .max();
        // New entries begin above every generation used so far, so that old keys stay invalid.
        self.first = highest.unwrap_or(0);
        self.entries = Vec::new();
        self.free = Vec::new();
        true
    }

    /// Returns the entry of a key that the caller knows to be valid. If there is no such entry, the
    /// caller has a bug, which debug builds report.
    #[inline]
    #[must_use]
    pub fn at(&self, key: Key) -> Option<&T> {
        let found = self.find(key);
        debug_assert!(found.is_some(), "{key:?} was removed");
        found
    }

    /// Does the same as [`at`](Slab::at), for modification.
    #[inline]
    pub fn at_mut(&mut self, key: Key) -> Option<&mut T> {
        let found = self.find_mut(key);
        debug_assert!(found.is_some(), "{key:?} was removed");
        found
    }

    /// Returns the entry of a key, which may have been removed.
    #[inline]
    #[must_use]
    pub fn find(&self, key: Key) -> Option<&T> {
        let entry = self.entries.get(key.index() as usize);
        let live = entry.filter(|entry| entry.key == key);
        mostly(live.and_then(|entry| entry.value.as_ref()))
    }

    /// Does the same as [`find`](Slab::find), for modification.
    #[inline]
    pub fn find_mut(&mut self, key: Key) -> Option<&mut T> {
        let entry = self.entries.get_mut(key.index() as usize);
        let live = entry.filter(|entry| entry.key == key);
        mostly(live.and_then(|entry| entry.value.as_mut()))
    }

    /// Returns two different entries for modification; `None` if one of them was removed.
    pub fn pair_mut(&mut self, one: Key, other: Key) -> Option<(&mut T, &mut T)> {
        let places = [one.index() as usize, other.index() as usize];
        let [one_entry, other_entry] = self.entries.get_disjoint_mut(places).ok()?;
        let is_valid = one_entry.key == one && other_entry.key == other;
        is_valid.then_some((one_entry.value.as_mut()?, other_entry.value.as_mut()?))
    }

    /// Returns the keys of all entries in use.
    pub fn keys(&self) -> impl Iterator<Item = Key> + '_ {
        self.keys_from(0)
    }

    /// Returns the keys of all entries in use from the position `first` on.
    pub fn keys_from(&self, first: u32) -> impl Iterator<Item = Key> + '_ {
        let entries = self.entries.get(first as usize..).unwrap_or_default();
        entries
            .iter()
            .filter(|entry| entry.value.is_some())
            .map(|entry| entry.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_key_finds_nothing_after_its_place_was_reused() {
        let mut slab = Slab::default();
        let first = slab.insert_with(|_| 'a');
        assert_eq!(slab.remove(first), Some('a'));
        let second = slab.insert_with(|_| 'b');
        assert_eq!(first.index(), second.index());
        assert_eq!(slab.find(first), None);
        assert_eq!(slab.remove(first), None);
        assert_eq!(slab.at(second), Some(&'b'));
        assert_eq!(slab.len(), 1);
    }

    #[test]
    fn keys_stay_dead_when_the_memory_of_all_was_given_back() {
        let mut slab = Slab::default();
        let few = slab.insert_with(|_| 0);
        slab.remove(few);
        assert!(!slab.release_memory());
        assert_eq!(slab.insert_with(|_| 1), few.next(), "kept");
        let mut keys: Vec<Key> = (0..5000)
            .map(|number| slab.insert_with(|_| number))
            .collect();
        assert!(!slab.release_memory());
        assert_eq!(slab.at(keys[4999]), Some(&4999));
        for key in slab.keys().collect::<Vec<_>>() {
            slab.remove(key);
        }
        keys.push(few);
        assert!(slab.release_memory());
        assert_eq!(slab.entries.capacity(), 0);
        for _ in 0..5000 {
            let fresh = slab.insert_with(|_| 2);
            assert!(!keys.contains(&fresh));
        }
        assert!(keys.iter().all(|key| slab.find(*key).is_none()));
    }

    #[test]
    fn a_pair_needs_two_valid_keys() {
        let mut slab = Slab::default();
        let (a, b) = (slab.insert_with(|_| 1), slab.insert_with(|_| 2));
        let (one, other) = slab.pair_mut(b, a).unwrap();
        std::mem::swap(one, other);
        assert_eq!((slab.at(a), slab.at(b)), (Some(&2), Some(&1)));
        assert!(slab.pair_mut(a, a).is_none());
        slab.remove(b);
        assert!(slab.pair_mut(a, b).is_none());
    }

    #[test]
    #[should_panic(expected = "was removed")]
    #[cfg(debug_assertions)]
    fn a_key_that_should_be_valid_is_reported() {
        let mut slab = Slab::default();
        let key = slab.insert_with(|_| 1);
        slab.remove(key);
        let _ = slab.at(key);
    }

    #[test]
    fn keys_lists_exactly_the_live_entries() {
        let mut slab = Slab::default();
        let a = slab.insert_with(|_| 1);
        let b = slab.insert_with(|_| 2);
        slab.remove(a);
        assert_eq!(slab.keys().collect::<Vec<_>>(), vec![b]);
    }
}
