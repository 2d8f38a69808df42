//! Assigns the URLs of a group to its few [classes](super::url_class).
//!
//! URLs are similar if they have the same host and the same first two segments of the path, not
//! counting segments with a digit. A URL that works hides a failing one in its class, so similar
//! URLs claim a class for themselves while one is free. The others share a few classes, so that
//! they cannot hide or confirm a failure in a claimed one. Static files share classes of their own:
//! a site has hundreds, and they go on working while its application hangs.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use weir_hashing::hash_key;

use super::atomics::{AtomicStamp, MilliStamp};
use super::review::EVIDENCE_MILLIS;
use super::url_class::{CLASSES, ClassHistory, ClassSet, UrlClass};

/// Number of classes that pages share. They follow those that can be claimed, and as many for
/// static files come last.
const SHARED_CLASSES: usize = 2;
const CLAIMED_CLASSES: usize = CLASSES - 2 * SHARED_CLASSES;

/// Number of classes that a URL can claim.
const CANDIDATES: usize = 16;

/// Minimum time between two searches for an idle class, so that invented URLs cost little.
const SEARCH_MILLIS: u32 = 100;

/// The classes of one group.
pub(super) struct ClassTable {
    /// A hash of the URLs that have claimed each class; 0 if it is free.
    owners: [AtomicU32; CLAIMED_CLASSES],
    searched: AtomicStamp,
    classes: [ClassHistory; CLASSES],
}

impl Default for ClassTable {
    fn default() -> ClassTable {
        ClassTable {
            owners: [const { AtomicU32::new(0) }; _],
            searched: AtomicStamp::default(),
            classes: std::array::from_fn(|_| ClassHistory::default()),
        }
    }
}

impl ClassTable {
    #[inline]
    pub(super) fn get(&self, class: UrlClass) -> &ClassHistory {
        &self.classes[class.index()]
    }

    #[inline]
    pub(super) fn classify(&self, host: &[u8], path: &[u8], now_micros: u64) -> UrlClass {
        let is_file = is_static_file(path);
        let hash = significant_segments(path)
            .take(if is_file { 1 } else { 2 })
            .fold(hash_key(0, host), hash_key);
        let index = if is_file {
            CLAIMED_CLASSES + SHARED_CLASSES + hash as usize % SHARED_CLASSES
        } else {
            self.find_or_claim(hash, now_micros)
        };
        UrlClass::from(index as u64)
    }

    /// Returns a number for the URLs of a class that is the same on every node. Their class need
    /// not be, because it depends on which URLs came first.
    pub(super) fn id(&self, class: UrlClass) -> u32 {
        let owner = self.owners.get(class.index());
        match owner.map_or(0, |owner| owner.load(Relaxed)) {
            // The hash of an owner is odd.
            0 => 2 * class.index() as u32,
            owner => owner,
        }
    }

    #[inline]
    fn find_or_claim(&self, hash: u64, now_micros: u64) -> usize {
        let owner = (hash >> 32) as u32 | 1;
        let first = hash as u32 as usize % CLAIMED_CLASSES;
        let mut candidates = (first..first + CANDIDATES).map(|index| index % CLAIMED_CLASSES);
        let now = MilliStamp::from_micros(now_micros);
        for index in candidates.clone() {
            match self.owners[index].load(Relaxed) {
                0 => return self.claim(index, owner, now),
                found if found == owner => return index,
                _ => {}
            }
        }
        if self.searched.renew(now, SEARCH_MILLIS)
            && let Some(index) =
                candidates.find(|index| self.classes[*index].idle_millis(now) >= EVIDENCE_MILLIS)
        {
            return self.claim(index, owner, now);
        }
        CLAIMED_CLASSES + first % SHARED_CLASSES
    }

    /// If two workers claim a class at once, the loser's next request claims another.
    #[cold]
    fn claim(&self, index: usize, owner: u32, now: MilliStamp) -> usize {
        self.classes[index].start_over(now);
        self.owners[index].store(owner, Relaxed);
        index
    }
}

/// Returns all classes of pages for one that pages share, and all of static files for one of those.
/// The result is empty for a claimed class.
pub(super) fn similar_shared_classes(class: UrlClass) -> ClassSet {
    let files = u64::MAX << (CLASSES - SHARED_CLASSES);
    if class.index() < CLAIMED_CLASSES {
        ClassSet::default()
    } else if ClassSet::from_bits(files).contains(class) {
        ClassSet::from_bits(files)
    } else {
        ClassSet::from_bits(!files)
    }
}

/// Returns the segments of a path that are not empty and have no digit.
#[inline]
pub(crate) fn significant_segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|segment| !segment.is_empty() && !segment.iter().any(u8::is_ascii_digit))
}

#[inline]
fn is_static_file(path: &[u8]) -> bool {
    let tail = &path[path.len().saturating_sub(".woff2".len())..];
    tail.iter()
        .rposition(|byte| *byte == b'.')
        .is_some_and(|dot| {
            matches!(
                &tail[dot + 1..],
                b"avif"
                    | b"css"
                    | b"gif"
                    | b"ico"
                    | b"jpeg"
                    | b"jpg"
                    | b"js"
                    | b"map"
                    | b"mjs"
                    | b"png"
                    | b"svg"
                    | b"ttf"
                    | b"webp"
                    | b"woff"
                    | b"woff2"
            )
        })
}
