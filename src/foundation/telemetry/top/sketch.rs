//! Finds the keys with the largest sums in a stream of any number of keys: the summary of Misra
//! and Gries, for four sums at once.
//!
//! Keys are counted exactly until the table is full. Then, for each sum, the 257th largest value
//! is subtracted from all keys and added to the *floor*, and keys with nothing left are dropped.
//! That takes at least 257 times the value from the table, so the floor never exceeds 1/257 of the
//! total: a key with more than 0.39 % of any sum stays, and no count is further off than that.
//! Summaries are merged by adding them, with the same bound.
//!
//! Rejected: Space-Saving, which has the same bound but keeps a heap in order with each request,
//! and would need one for each sum.

use weir_state::{RankBy, RankedName, RequestSums};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum length of a key; longer ones are cut. An entry then has 160 bytes.
pub const KEY_BYTES_MAX: usize = 87;

/// Maximum number of keys that stay for each sum when the table is full.
const KEPT_MAX: usize = 256;

/// The sums of [`RequestSums`], in a form that can be iterated.
type Sums = [u64; 4];

/// Maximum number of keys: twice as many as can stay, so that at least 1024 new keys share the cost
/// of making room.
pub const ENTRIES_MAX: usize = 2 * 4 * KEPT_MAX;

/// At most a quarter of the slots are in use, so that most searches end at the first.
const SLOTS: usize = 4 * ENTRIES_MAX;

#[derive(Clone)]
#[repr(C)]
struct CountedKey {
    hash: u64,
    /// The sums since the key entered the table: a lower bound.
    counted: Sums,
    /// With the floor, an upper bound.
    above_floor: Sums,
    length: u8,
    bytes: [u8; KEY_BYTES_MAX],
}

impl CountedKey {
    fn key(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

/// The contents of a sketch.
#[derive(Clone, Default)]
pub struct SketchSummary {
    entries: Vec<CountedKey>,
    /// An upper bound for every key that has no entry.
    floor: Sums,
    total: RequestSums,
}

impl SketchSummary {
    /// Returns the exact sums over all keys.
    #[must_use]
    pub fn total(&self) -> RequestSums {
        self.total
    }

    /// Returns the keys with their counted sums, in no order.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = (&[u8], RequestSums)> {
        self.entries
            .iter()
            .map(|entry| (entry.key(), named(entry.counted)))
    }

    /// Returns the first `rows` keys by a figure, and every further one that may have more than
    /// 0.5 % of its total. Keys for which `name_of` has no name are left out.
    pub fn ranked(
        &self,
        by: RankBy,
        rows: usize,
        name_of: impl Fn(&[u8]) -> Option<String>,
    ) -> Vec<RankedName> {
        let mut entries: Vec<&CountedKey> = self.entries.iter().collect();
        entries.retain(|entry| by != RankBy::Errors || named(entry.counted).errors > 0);
        entries.sort_by_key(|entry| {
            (
                std::cmp::Reverse(by.select(&named(entry.counted))),
                entry.key(),
            )
        });
        let mut ranked = Vec::new();
        for entry in entries {
            let most: Sums = std::array::from_fn(|at| self.floor[at] + entry.above_floor[at]);
            let is_large =
                by != RankBy::Mean && by.select(&named(most)) > by.select(&self.total) / 200;
            if (ranked.len() < rows || is_large)
                && let Some(name) = name_of(entry.key())
            {
                ranked.push(RankedName {
                    name,
                    counted: named(entry.counted),
                    uncounted_max: named(std::array::from_fn(|at| most[at] - entry.counted[at])),
                });
            }
        }
        ranked
    }
}

/// Counts keys in 340 KB, of which only the part in use is touched.
pub struct Sketch {
    summary: SketchSummary,
    /// A hash table with linear probing: the position of an entry plus one, or 0.
    slots: Box<[u16; SLOTS]>,
    seed: u64,
}

impl Sketch {
    #[must_use]
    pub fn new(seed: u64) -> Sketch {
        Sketch {
            summary: SketchSummary {
                entries: Vec::with_capacity(ENTRIES_MAX),
                ..SketchSummary::default()
            },
            slots: Box::new([0; SLOTS]),
            seed,
        }
    }

    #[must_use]
    pub fn summary(&self) -> &SketchSummary {
        &self.summary
    }

    /// Adds to the sums of a key. Never allocates.
    #[inline(never)]
    pub fn count(&mut self, key: &[u8], sums: RequestSums) {
        self.summary.total += sums;
        let sums = [sums.requests, sums.errors, sums.bytes, sums.micros];
        let entry = self.entry(key);
        add(&mut entry.counted, sums);
        add(&mut entry.above_floor, sums);
    }

    /// Adds all that another sketch has counted.
    pub fn merge(&mut self, other: &SketchSummary) {
        self.summary.total += other.total;
        add(&mut self.summary.floor, other.floor);
        for theirs in &other.entries {
            let entry = self.entry(theirs.key());
            add(&mut entry.counted, theirs.counted);
            add(&mut entry.above_floor, theirs.above_floor);
        }
    }

    /// Returns the contents and starts over with a new seed.
    pub fn take(&mut self, seed: u64) -> SketchSummary {
        let taken = self.summary.clone();
        self.summary.entries.clear();
        self.summary.floor = Default::default();
        self.summary.total = Default::default();
        self.slots.fill(0);
        self.seed = seed;
        taken
    }

    /// Drops the smallest keys if the table is more than half full.
    #[cold]
    pub fn shrink(&mut self) {
        let SketchSummary { entries, floor, .. } = &mut self.summary;
        if entries.len() <= ENTRIES_MAX / 2 {
            return;
        }
        let mut room = [0; ENTRIES_MAX];
        let values = &mut room[..entries.len()];
        let cut: Sums = std::array::from_fn(|at| {
            for (value, entry) in values.iter_mut().zip(entries.iter()) {
                *value = entry.above_floor[at];
            }
            *values.select_nth_unstable_by(KEPT_MAX, |a, b| b.cmp(a)).1
        });
        add(floor, cut);
        entries.retain_mut(|entry| {
            entry.above_floor =
                std::array::from_fn(|at| entry.above_floor[at].saturating_sub(cut[at]));
            entry.above_floor != [0; 4]
        });
        self.slots.fill(0);
        for at in 0..self.summary.entries.len() {
            let slot = self.find_slot(self.summary.entries[at].hash);
            self.slots[slot] = at as u16 + 1;
        }
    }

    /// Returns the entry of a key, which is added if necessary. Keys are compared by their hashes:
    /// without the seed, a client cannot find two with the same 64 bits.
    #[inline(always)]
    fn entry(&mut self, key: &[u8]) -> &mut CountedKey {
        let key = &key[..key.len().min(KEY_BYTES_MAX)];
        let hash = xxh3_64_with_seed(key, self.seed);
        let number = match self.slots[self.find_slot(hash)] {
            0 => self.insert(hash, key),
            number => number,
        };
        &mut self.summary.entries[usize::from(number) - 1]
    }

    /// Returns the slot that has a hash, or the free one where it belongs.
    #[inline(always)]
    fn find_slot(&self, hash: u64) -> usize {
        let mut slot = hash as usize % SLOTS;
        while let Some(at) = usize::from(self.slots[slot]).checked_sub(1)
            && self.summary.entries[at].hash != hash
        {
            slot = (slot + 1) % SLOTS;
        }
        slot
    }

    /// Adds an entry, and returns its position plus one.
    #[inline(never)]
    fn insert(&mut self, hash: u64, key: &[u8]) -> u16 {
        if self.summary.entries.len() == ENTRIES_MAX {
            self.shrink();
        }
        let slot = self.find_slot(hash);
        let mut bytes = [0; KEY_BYTES_MAX];
        bytes[..key.len()].copy_from_slice(key);
        self.summary.entries.push(CountedKey {
            hash,
            counted: [0; 4],
            above_floor: [0; 4],
            length: key.len() as u8,
            bytes,
        });
        self.slots[slot] = self.summary.entries.len() as u16;
        self.slots[slot]
    }

    /// Returns the number of bytes that it has allocated.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        self.summary.memory_bytes() + size_of_val(&*self.slots)
    }
}

#[cfg(test)]
impl SketchSummary {
    pub(super) fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<CountedKey>()
    }
}

#[inline(always)]
fn add(to: &mut Sums, more: Sums) {
    for (sum, more) in to.iter_mut().zip(more) {
        *sum += more;
    }
}

fn named([requests, errors, bytes, micros]: Sums) -> RequestSums {
    RequestSums {
        requests,
        errors,
        bytes,
        micros,
    }
}
