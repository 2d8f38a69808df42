//! The order in which the waiting requests of one priority are served.
//!
//! The key with the fewest requests in flight is next. That shares the time of the backends, so a
//! key with costly requests gets fewer of them. Keys with equally many take turns. Rejected:
//! preferring the key with fewer waiting requests, which starves every key that has two.
//!
//! The requests in flight of a URL class count too, so a flood of one URL leaves room for the
//! others, from however many addresses it comes. They weigh less than those of the key: otherwise
//! a client that invents URLs would get as much as all visitors of a busy page together.
//!
//! Each operation takes logarithmic time for each of the few URL classes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::claim::KeyIndex;

/// A request in flight counts this many times as much for its key as for its URL class.
const KEY_WEIGHT: u32 = 4;

/// Entries by key. An entry is identified by its number, which rises with the time of its arrival.
pub(crate) struct FairOrder<T> {
    keys: BTreeMap<KeyIndex, WaitingKey<T>>,
    urls: BTreeMap<KeyIndex, WaitingUrl>,
    /// The number of entries of each key, and its oldest entry. The last key is the longest.
    by_length: BTreeSet<(usize, Reverse<u64>, KeyIndex)>,
}

struct WaitingKey<T> {
    rank: Rank,
    entries: BTreeMap<u64, T>,
    /// The numbers of the entries in each URL class.
    by_url: BTreeMap<KeyIndex, BTreeSet<u64>>,
}

#[derive(Default)]
struct WaitingUrl {
    length: usize,
    /// The first key is served next.
    by_rank: BTreeSet<(Rank, KeyIndex)>,
}

/// An entry that could be served next. The least one is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NextEntry {
    load: u32,
    turn: Turn,
    /// The number, or its complement if the newest goes first.
    position: u64,
    number: u64,
    key: KeyIndex,
    url: KeyIndex,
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
            urls: BTreeMap::new(),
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

    /// Returns the entry that is served next, among the keys and URL classes that are not capped.
    pub(crate) fn next(
        &self,
        url_load: impl Fn(KeyIndex) -> u32,
        is_capped: impl Fn(KeyIndex) -> bool,
        is_newest_first: impl Fn(KeyIndex) -> bool,
    ) -> Option<NextEntry> {
        self.urls
            .iter()
            .filter(|(url, _)| !is_capped(**url))
            .filter_map(|(&url, waiting)| {
                let &(rank, key) = waiting.by_rank.iter().find(|(_, key)| !is_capped(*key))?;
                let numbers = self.keys.get(&key)?.by_url.get(&url)?;
                let (number, position) = if is_newest_first(key) {
                    numbers.last().map(|&number| (number, !number))?
                } else {
                    numbers.first().map(|&number| (number, number))?
                };
                Some(NextEntry {
                    load: KEY_WEIGHT * rank.in_flight + url_load(url),
                    turn: rank.turn,
                    position,
                    number,
                    key,
                    url,
                })
            })
            .min()
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.urls.values().map(|url| url.length).sum()
    }

    /// Returns for each URL class its number of entries, and the oldest entry of its next key.
    pub(crate) fn urls(&self) -> impl Iterator<Item = (usize, &T)> {
        self.urls.iter().filter_map(|(url, waiting)| {
            let (_, key) = waiting.by_rank.first()?;
            Some((waiting.length, self.oldest(*key, *url)?))
        })
    }

    /// Returns the oldest entries of the next `count` keys in each URL class.
    pub(crate) fn fronts(&self, count: usize) -> impl Iterator<Item = &T> {
        self.urls.iter().flat_map(move |(url, waiting)| {
            waiting
                .by_rank
                .iter()
                .take(count)
                .filter_map(|(_, key)| self.oldest(*key, *url))
        })
    }

    fn oldest(&self, key: KeyIndex, url: KeyIndex) -> Option<&T> {
        let waiting = self.keys.get(&key)?;
        waiting.entries.get(waiting.by_url.get(&url)?.first()?)
    }

    pub(crate) fn longest(&self) -> Option<Longest<'_, T>> {
        let &(length, Reverse(number), key) = self.by_length.last()?;
        Some(Longest {
            length,
            number,
            oldest: self.keys.get(&key)?.entries.get(&number)?,
        })
    }

    /// Returns the key with the most entries, if it has several times as many as the fifth.
    pub(crate) fn dominant_key(&self) -> Option<KeyIndex> {
        let mut keys = self.by_length.iter().rev();
        let &(longest, _, key) = keys.next()?;
        let fifth = keys.take(4).map(|(length, ..)| *length).min();
        (longest > 3 * fifth.unwrap_or(1) + 1).then_some(key)
    }

    /// Adds a new entry. A key that already waits keeps its turn if that is earlier. So does one
    /// that was served: otherwise the key with the most requests would always be the newest.
    pub(crate) fn push(&mut self, key: KeyIndex, url: KeyIndex, rank: Rank, number: u64, entry: T) {
        let turn = match self.keys.get(&key).map(|waiting| waiting.rank.turn) {
            Some(turn @ Turn::Since { was_served, .. }) if was_served => turn,
            _ => rank.turn,
        };
        self.put_back(key, url, Rank { turn, ..rank }, number, entry);
    }

    /// Adds an entry, and moves its key forward to the turn in `rank`.
    pub(crate) fn put_back(
        &mut self,
        key: KeyIndex,
        url: KeyIndex,
        rank: Rank,
        number: u64,
        entry: T,
    ) {
        let waiting = self.keys.entry(key).or_insert_with(|| WaitingKey {
            rank,
            entries: BTreeMap::new(),
            by_url: BTreeMap::new(),
        });
        if let Some(before) = waiting.length_entry(key) {
            self.by_length.remove(&before);
        }
        waiting.entries.insert(number, entry);
        waiting.by_url.entry(url).or_default().insert(number);
        self.by_length.extend(waiting.length_entry(key));
        let class = self.urls.entry(url).or_default();
        class.length += 1;
        class.by_rank.insert((waiting.rank, key));
        self.change_rank(key, |before| Rank {
            turn: before.turn.min(rank.turn),
            ..rank
        });
    }

    /// Removes the next entry, whose key then goes last. Returns it with the turn that the key had.
    pub(crate) fn pop(&mut self, next: NextEntry, step: u64) -> Option<(T, Turn)> {
        let entry = self.remove(next.key, next.url, next.number)?;
        let turn = Turn::Since {
            step,
            was_served: true,
        };
        self.change_rank(next.key, |rank| Rank { turn, ..rank });
        Some((entry, next.turn))
    }

    pub(crate) fn remove(&mut self, key: KeyIndex, url: KeyIndex, number: u64) -> Option<T> {
        let waiting = self.keys.get_mut(&key)?;
        let before = waiting.length_entry(key)?;
        let class = self.urls.get_mut(&url)?;
        let numbers = waiting.by_url.get_mut(&url)?;
        let entry = waiting.entries.remove(&number)?;
        numbers.remove(&number);
        if numbers.is_empty() {
            waiting.by_url.remove(&url);
            class.by_rank.remove(&(waiting.rank, key));
        }
        class.length -= 1;
        if class.length == 0 {
            self.urls.remove(&url);
        }
        self.by_length.remove(&before);
        self.by_length.extend(waiting.length_entry(key));
        if waiting.entries.is_empty() {
            self.keys.remove(&key);
        }
        Some(entry)
    }

    pub(crate) fn set_in_flight(&mut self, key: KeyIndex, in_flight: u32) {
        self.change_rank(key, |rank| Rank { in_flight, ..rank });
    }

    /// Changes the rank of a key, if it waits.
    fn change_rank(&mut self, key: KeyIndex, change: impl FnOnce(Rank) -> Rank) {
        let Some(waiting) = self.keys.get_mut(&key) else {
            return;
        };
        let before = waiting.rank;
        waiting.rank = change(before);
        if waiting.rank == before {
            return;
        }
        for url in waiting.by_url.keys() {
            if let Some(class) = self.urls.get_mut(url) {
                class.by_rank.remove(&(before, key));
                class.by_rank.insert((waiting.rank, key));
            }
        }
    }
}

impl<T> WaitingKey<T> {
    /// Returns its element of `by_length`.
    fn length_entry(&self, key: KeyIndex) -> Option<(usize, Reverse<u64>, KeyIndex)> {
        let (oldest, _) = self.entries.first_key_value()?;
        Some((self.entries.len(), Reverse(*oldest), key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_dominant_only_with_far_more_entries_than_the_others() {
        for (lengths, is_dominant) in [
            (&[4][..], false),
            (&[5], true),
            (&[9, 8], false),
            (&[9, 8, 8, 8, 2], true),
            (&[9, 8, 8, 8, 3, 1], false),
        ] {
            let mut order = FairOrder::default();
            let mut numbers = 0..;
            for (client, &length) in (0..).zip(lengths) {
                let key = KeyIndex::client_from_bits(client).unwrap();
                let rank = Rank {
                    in_flight: 0,
                    turn: Turn::Newest(Reverse(0)),
                };
                for number in numbers.by_ref().take(length) {
                    order.push(key, key, rank, number, ());
                }
            }
            let expected = KeyIndex::client_from_bits(0).filter(|_| is_dominant);
            assert_eq!(order.dominant_key(), expected, "{lengths:?}");
        }
    }
}
