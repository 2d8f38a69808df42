//! The requests in flight at a backend that this node has not sent.
//!
//! A node can count only the requests that it sends itself. There are two sources for the rest:
//! nodes report their load by gossip, and a backend responds to probes with its total of requests
//! in flight. Either way the result is one number for each backend, written by the control thread
//! together with its time, and read by every pick without a lock. A number older than
//! [`BELIEVED_FOR`] counts as unknown, so no number has to be withdrawn. If a source disappears,
//! the policies use only the requests that their own node has sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::{STAMP_MICROS, stamp};

/// The time for which a number is used, in microseconds.
pub(crate) const BELIEVED_FOR: u64 = 1_000_000;

const BELIEVED_STAMPS: i32 = (BELIEVED_FOR / STAMP_MICROS) as i32;

/// Number of backend slots in a chunk, which takes 2 KiB.
const CHUNK_SLOTS: usize = 256;

/// Set in the word of every reported number, so that a report of 0 differs from no report.
const TOLD: u64 = 1;

/// The largest number that fits into a word: 31 bits.
const COUNT_MAX: u32 = u32::MAX >> 1;

type Chunk = Arc<[AtomicU64]>;

/// The requests in flight that this node has not sent, for all backend slots. A clone shares them.
#[derive(Clone, Default)]
pub struct RemoteLoads(Arc<[Chunk]>);

impl RemoteLoads {
    /// Returns the handle of `slot` and clears its number. The board grows to hold it.
    pub fn claim(&mut self, slot: u32) -> RemoteLoad {
        let chunk = slot as usize / CHUNK_SLOTS;
        let at = slot as usize % CHUNK_SLOTS;
        if chunk >= self.0.len() {
            let mut chunks = self.0.to_vec();
            chunks.resize_with(chunk + 1, || {
                (0..CHUNK_SLOTS).map(|_| AtomicU64::new(0)).collect()
            });
            self.0 = chunks.into();
        }
        let others = RemoteLoad {
            chunk: Arc::clone(&self.0[chunk]),
            at,
        };
        others.forget();
        others
    }

    /// Returns the requests in flight at `slot` that this node has not sent, if there is a recent
    /// number. `now` is a stamp.
    #[inline]
    #[must_use]
    pub(crate) fn in_flight(&self, slot: u32, now: u32) -> Option<u32> {
        let slot = slot as usize;
        let chunk = self.0.get(slot / CHUNK_SLOTS)?;
        read(&chunk[slot % CHUNK_SLOTS], now)
    }

    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let words: usize = self.0.iter().map(|chunk| size_of_val(&**chunk)).sum();
        words + self.0.len() * size_of::<Chunk>()
    }
}

/// The requests in flight at one slot that this node has not sent. A clone refers to the same slot.
#[derive(Clone)]
pub struct RemoteLoad {
    chunk: Chunk,
    at: usize,
}

impl RemoteLoad {
    /// Sets the requests in flight that this node has not sent.
    pub fn set(&self, in_flight: u32, now_micros: u64) {
        let count = u64::from(in_flight.min(COUNT_MAX)) << 1 | TOLD;
        let word = u64::from(stamp(now_micros)) << 32 | count;
        self.chunk[self.at].store(word, Relaxed);
    }

    /// Returns the requests in flight that this node has not sent, if known.
    #[must_use]
    pub fn in_flight(&self, now_micros: u64) -> Option<u32> {
        read(&self.chunk[self.at], stamp(now_micros))
    }

    /// Clears the number.
    pub fn forget(&self) {
        self.chunk[self.at].store(0, Relaxed);
    }
}

#[inline]
fn read(word: &AtomicU64, now: u32) -> Option<u32> {
    let word = word.load(Relaxed);
    // The clocks of two workers may differ a little: a time in the future counts as now.
    let age = now.wrapping_sub((word >> 32) as u32).cast_signed();
    let known = word & TOLD != 0 && age <= BELIEVED_STAMPS;
    known.then_some((word as u32) >> 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn a_number_is_believed_for_a_second_and_no_longer() {
        let mut elsewhere = RemoteLoads::default();
        let others = elsewhere.claim(300);
        assert_eq!(others.in_flight(5 * SECOND), None, "no report yet");
        others.set(7, 5 * SECOND);
        for (at, known) in [
            (5 * SECOND, Some(7)),
            (5 * SECOND - 3000, Some(7)),
            (5 * SECOND + 900_000, Some(7)),
            (5 * SECOND + 1_100_000, None),
        ] {
            assert_eq!(others.in_flight(at), known, "{at}");
            assert_eq!(elsewhere.in_flight(300, stamp(at)), known, "{at}");
        }
        others.set(0, 9 * SECOND);
        assert_eq!(
            others.in_flight(9 * SECOND),
            Some(0),
            "none is a number too"
        );
        assert_eq!(elsewhere.in_flight(299, stamp(9 * SECOND)), None);
        assert_eq!(elsewhere.in_flight(1_000_000, stamp(9 * SECOND)), None);
    }

    #[test]
    fn a_slot_that_changes_hands_is_known_nothing_of() {
        let mut elsewhere = RemoteLoads::default();
        elsewhere.claim(3).set(u32::MAX, SECOND);
        assert_eq!(elsewhere.in_flight(3, stamp(SECOND)), Some(u32::MAX >> 1));
        assert_eq!(elsewhere.claim(3).in_flight(SECOND), None);
    }
}
