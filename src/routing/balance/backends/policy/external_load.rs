//! Load reports from outside the node, by probes or from other nodes: the requests in flight that
//! other nodes have sent, and the backends that were probed last.
//!
//! A node that has sent a fair part of the requests in flight counts only its own: their number is
//! exact and current, and the other nodes do the same. In the simulator that is as good as complete
//! knowledge, and better than reports that are a tenth of a second old. If there are many nodes,
//! each one sees almost nothing, so there the requests of the others count
//! ([`Outside::is_crowded`]).
//!
//! A report is useful for about as long as a response takes; an older one would send all requests
//! to the backend that was idle then. So with probes, a pick chooses among the last few backends
//! that were probed, which are random already. That is Prequal's pool, but all workers of the node
//! share it. A used probe is not removed, because the requests that this node has sent since then
//! are counted exactly.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use crate::backends::load::STAMP_MICROS;
use crate::backends::load::remote::BELIEVED_FOR;

/// The number of probes kept.
const PROBED: usize = 16;

/// The time for which a probe is used, in stamps: a quarter of a second.
const FRESH: i32 = (250_000 / STAMP_MICROS) as i32;

const BELIEVED: i32 = (BELIEVED_FOR / STAMP_MICROS) as i32;

/// The requests of other nodes count only if they are more than this many times those of this node.
const OTHERS_FACTOR: f32 = 24.0;

/// Weight of one report in the moving average.
const TOLD_SHARE: f32 = 1.0 / 64.0;

/// The load reports of one group. Workers only read them.
#[derive(Default)]
pub(super) struct Outside {
    /// The index of a probed backend in the lower half, the stamp in the upper half; 0 before the
    /// first probe. Most groups have no probes.
    probed: OnceLock<Box<[AtomicU64; PROBED]>>,
    next: AtomicU32,
    /// Mean requests in flight at one backend, from this node and from others, two f32.
    means: AtomicU64,
    /// The stamp of the last report.
    updated: AtomicU32,
}

impl Outside {
    /// Records that this backend has responded to a probe.
    pub(super) fn probed(&self, index: u32, now: u32) {
        let at = self.next.load(Relaxed);
        self.next.store(at.wrapping_add(1), Relaxed);
        let word = u64::from(now) << 32 | u64::from(index);
        self.probed.get_or_init(Box::default)[at as usize % PROBED].store(word, Relaxed);
    }

    /// Records the requests in flight at a backend, from this node and from others.
    pub(super) fn record(&self, own: u32, others: u32, now: u32) {
        let packed = self.means.load(Relaxed);
        let mut own = own as f32;
        let mut others = others as f32;
        if packed != 0 {
            let (held_own, held_others) = unpack(packed);
            own = held_own + (own - held_own) * TOLD_SHARE;
            others = held_others + (others - held_others) * TOLD_SHARE;
        }
        let packed = u64::from(own.to_bits()) << 32 | u64::from(others.to_bits());
        self.means.store(packed, Relaxed);
        self.updated.store(now, Relaxed);
    }

    /// Returns whether this node sees too few of the requests in flight, and has recent reports of
    /// the rest.
    #[inline]
    pub(super) fn is_crowded(&self, now: u32) -> bool {
        let packed = self.means.load(Relaxed);
        if packed == 0 || age(self.updated.load(Relaxed), now) > BELIEVED {
            return false;
        }
        let (own, others) = unpack(packed);
        others > own * OTHERS_FACTOR
    }

    /// Returns the recently probed backends, beginning with a random one.
    pub(super) fn fresh(&self, random: u64, now: u32) -> impl Iterator<Item = u32> {
        let start = random as usize % PROBED;
        let words = self.probed.get().into_iter().flat_map(move |probed| {
            (0..PROBED).map(move |step| probed[(start + step) % PROBED].load(Relaxed))
        });
        words.filter_map(move |word| {
            let fresh = word != 0 && age((word >> 32) as u32, now) <= FRESH;
            fresh.then_some(word as u32)
        })
    }
}

fn unpack(packed: u64) -> (f32, f32) {
    (
        f32::from_bits((packed >> 32) as u32),
        f32::from_bits(packed as u32),
    )
}

fn age(then: u32, now: u32) -> i32 {
    now.wrapping_sub(then).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_load_counts_while_it_is_recent() {
        let outside = Outside::default();
        assert!(!outside.is_crowded(1000));
        outside.record(1, 5, 1000);
        assert!(!outside.is_crowded(1000), "a sixth is much");
        for _ in 0..500 {
            outside.record(0, 6, 1000);
        }
        assert!(outside.is_crowded(1000 + 900));
        assert!(!outside.is_crowded(1000 + 1100), "the reports are too old");
    }

    #[test]
    fn the_last_that_were_probed_are_drawn_from_for_a_while() {
        let outside = Outside::default();
        assert_eq!(outside.fresh(5, 1000).count(), 0);
        for index in 0..20 {
            outside.probed(index, 1000 + index);
        }
        let mut fresh: Vec<u32> = outside.fresh(7, 1020).collect();
        fresh.sort_unstable();
        assert_eq!(fresh, (4..20).collect::<Vec<_>>());
        assert_ne!(outside.fresh(7, 1020).next(), outside.fresh(8, 1020).next());
        assert_eq!(outside.fresh(7, 1000 + 15 + 244).count(), 5);
        assert_eq!(outside.fresh(7, 2000).count(), 0);
    }
}
