//! The order in which the waiting requests of one priority are served.
//!
//! The key with the fewest requests in flight is next. That shares the time of the backends, so a
//! key with costly requests gets fewer of them. Keys with equally many take turns. Rejected:
//! preferring the key with fewer waiting requests, which starves every key that has two.
//!
//! Each operation takes logarithmic time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::claim::KeyIndex;

/// Entries by key. An entry is identified by its number, which rises with the time of its arrival.
pub(crate) struct FairOrder<T> {
    keys: BTreeMap<KeyIndex, WaitingKey<T>>,
    /// The first key is served next.
    by_rank: BTreeSet<(Rank, KeyIndex)>,
    /// The number of entries of each key, and its oldest entry. The last key is the longest.
    by_length: BTreeSet<(usize, Reverse<u64>, KeyIndex)>,
}

struct WaitingKey<T> {
    rank: Rank,
    entries: BTreeMap<u64, T>,
}

/// The key with the lowest rank is served next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    pub(crate) in_flight: u32,
    pub(crate) turn: Turn,
}

/// The position of a key among those with as many requests in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Turn {
    /// The key has a new request while the newest go first.
    Newest(Reverse<u64>),
    /// The key began to wait, or was served, at this step.
    Since { step: u64, was_served: bool },
}

/// The key with the most entries.
pub(crate) struct Longest<'o, T> {
    pub(crate) length: usize,
    /// The number of its oldest entry.
    pub(crate) number: u64,
    pub(crate) oldest: &'o T,
}

impl<T> Default for FairOrder<T> {
    fn default() -> FairOrder<T> {
        FairOrder {
            keys: BTreeMap::new(),
            by_rank: BTreeSet::new(),
            by_length: BTreeSet::new(),
        }
    }
}

impl<T> FairOrder<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the number of entries of a key.
    pub(crate) fn key_length(&self, key: KeyIndex) -> usize {
        self.keys.get(&key).map_or(0, |key| key.entries.len())
    }

    /// Returns the rank of the key that is served next.
    pub(crate) fn next_rank(&self) -> Option<Rank> {
        self.by_rank.first().map(|(rank, _)| *rank)
    }

    pub(crate) fn next_key(&self) -> Option<KeyIndex> {
        self.by_rank.first().map(|(_, key)| *key)
    }

    pub(crate) fn longest(&self) -> Option<Longest<'_, T>> {
        let &(length, Reverse(number), key) = self.by_length.last()?;
        Some(Longest {
            length,
            number,
            oldest: self.keys.get(&key)?.entries.get(&number)?,
        })
    }

    /// Adds a new entry. A key that already waits keeps its turn if that is earlier. So does one
    /// that was served: otherwise the key with the most requests would always be the newest.
    pub(crate) fn push(&mut self, key: KeyIndex, rank: Rank, number: u64, entry: T) {
        let turn = match self.keys.get(&key).map(|waiting| waiting.rank.turn) {
            Some(turn @ Turn::Since { was_served, .. }) if was_served => turn,
            _ => rank.turn,
        };
        self.put_back(key, Rank { turn, ..rank }, number, entry);
    }

    /// Adds an entry, and moves its key forward to the turn in `rank`.
    pub(crate) fn put_back(&mut self, key: KeyIndex, rank: Rank, number: u64, entry: T) {
        self.keys.entry(key).or_insert_with(|| WaitingKey {
            rank,
            entries: BTreeMap::new(),
        });
        self.update(key, |waiting| {
            waiting.rank.in_flight = rank.in_flight;
            waiting.rank.turn = waiting.rank.turn.min(rank.turn);
            waiting.entries.insert(number, entry)
        });
    }

    /// Removes the oldest or the newest entry of the next key, which then goes last. Returns the
    /// number of the entry, the entry, and the turn that the key had.
    pub(crate) fn pop(&mut self, is_newest_first: bool, step: u64) -> Option<(u64, T, Turn)> {
        let &(rank, key) = self.by_rank.first()?;
        let (number, entry) = self.update(key, |waiting| {
            waiting.rank.turn = Turn::Since {
                step,
                was_served: true,
            };
            if is_newest_first {
                waiting.entries.pop_last()
            } else {
                waiting.entries.pop_first()
            }
        })??;
        Some((number, entry, rank.turn))
    }

    pub(crate) fn remove(&mut self, key: KeyIndex, number: u64) -> Option<T> {
        self.update(key, |waiting| waiting.entries.remove(&number))?
    }

    pub(crate) fn set_in_flight(&mut self, key: KeyIndex, in_flight: u32) {
        self.update(key, |waiting| waiting.rank.in_flight = in_flight);
    }

    /// Changes a key, if it waits, and updates the indexes.
    fn update<R>(
        &mut self,
        key: KeyIndex,
        change: impl FnOnce(&mut WaitingKey<T>) -> R,
    ) -> Option<R> {
        let waiting = self.keys.get_mut(&key)?;
        if let Some((&oldest, _)) = waiting.entries.first_key_value() {
            let length = waiting.entries.len();
            self.by_rank.remove(&(waiting.rank, key));
            self.by_length.remove(&(length, Reverse(oldest), key));
        }
        let result = change(waiting);
        if let Some((&oldest, _)) = waiting.entries.first_key_value() {
            let length = waiting.entries.len();
            self.by_rank.insert((waiting.rank, key));
            self.by_length.insert((length, Reverse(oldest), key));
        } else {
            self.keys.remove(&key);
        }
        Some(result)
    }
}
