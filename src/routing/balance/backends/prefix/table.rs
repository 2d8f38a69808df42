//! The table that leads from a mark to the backends that got it: one for each group, of fixed size,
//! shared by all workers without a lock.
//!
//! A mark selects a set of 16 words. Each word has 20 further bits of its mark, the id of a
//! backend, and that backend's clock when it got the mark. Two workers that write at once may
//! overwrite each other's word. A lost or wrong word costs a backend some work, and nothing else.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use weir_config::PREFIX_TABLE_BYTES;

/// Maximum number of backends that are remembered for one mark.
pub(super) const HOLDERS_MAX: usize = 8;

const STAMP_BITS: u32 = 24;
const ID_BITS: u32 = 20;
const TAG_SHIFT: u32 = STAMP_BITS + ID_BITS;

/// Stamps wrap around after this value.
pub(super) const STAMP_MAX: u32 = (1 << STAMP_BITS) - 1;

/// The highest id of a backend. The lowest is 1, so that an empty word has no backend.
pub(super) const ID_MAX: u32 = (1 << ID_BITS) - 1;

const SETS: usize = PREFIX_TABLE_BYTES / size_of::<MarkSet>();

pub(super) struct MarkTable(Box<[MarkSet]>);

#[derive(Default)]
#[repr(align(128))]
struct MarkSet([AtomicU64; 2 * HOLDERS_MAX]);

/// The record that a backend got a mark.
#[derive(Clone, Copy)]
pub(super) struct MarkEntry {
    pub(super) id: u32,
    pub(super) stamp: u32,
}

impl MarkTable {
    pub(super) fn new() -> MarkTable {
        MarkTable((0..SETS).map(|_| MarkSet::default()).collect())
    }

    /// Returns the entries of a mark, including those that have expired.
    pub(super) fn entries(&self, mark: u64) -> impl Iterator<Item = MarkEntry> {
        let words = self.select_set(mark).iter().map(|word| word.load(Relaxed));
        words
            .filter(move |word| has_tag(*word, mark))
            .map(MarkEntry::unpack)
    }

    /// Adds an entry for a mark, in place of the oldest. `age_of` returns `None` for an entry that
    /// has expired.
    pub(super) fn insert(
        &self,
        mark: u64,
        entry: MarkEntry,
        age_of: impl Fn(MarkEntry) -> Option<u32>,
    ) {
        let set = self.select_set(mark);
        let of_mark = || set.iter().filter(|word| has_tag(word.load(Relaxed), mark));
        let age =
            |word: &&AtomicU64| age_of(MarkEntry::unpack(word.load(Relaxed))).unwrap_or(u32::MAX);
        let own = of_mark().find(|word| MarkEntry::unpack(word.load(Relaxed)).id == entry.id);
        let replaced = if own.is_some() {
            own
        } else if of_mark().count() >= HOLDERS_MAX {
            of_mark().max_by_key(age)
        } else {
            set.iter().max_by_key(age)
        };
        if let Some(word) = replaced {
            let tag = mark >> TAG_SHIFT << TAG_SHIFT;
            let id = u64::from(entry.id) << STAMP_BITS;
            word.store(tag | id | u64::from(entry.stamp), Relaxed);
        }
    }

    /// Removes the entry of a backend for a mark.
    pub(super) fn remove(&self, mark: u64, id: u32) {
        for word in self.select_set(mark) {
            let value = word.load(Relaxed);
            if has_tag(value, mark) && MarkEntry::unpack(value).id == id {
                word.store(0, Relaxed);
            }
        }
    }

    fn select_set(&self, mark: u64) -> &[AtomicU64] {
        &self.0[mark as usize % SETS].0
    }
}

impl MarkEntry {
    fn unpack(word: u64) -> MarkEntry {
        MarkEntry {
            id: (word >> STAMP_BITS) as u32 & ID_MAX,
            stamp: word as u32 & STAMP_MAX,
        }
    }
}

fn has_tag(word: u64, mark: u64) -> bool {
    word >> TAG_SHIFT == mark >> TAG_SHIFT
}
