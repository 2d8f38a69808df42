//! The number of blocks to post to the kernel: as many as an iteration may take, and not many more.
//!
//! The kernel fills posted blocks first in, first out, so the more blocks are posted, the longer
//! ago each of them was used, and the less likely it is still in the cache. With 256 posted, a
//! receive of 1 KB wrote to the block used 256 receives before; the same load with 32 posted cost 4
//! to 6 % less CPU per request. With too few, a receive ends for lack of a block and must be
//! submitted again. So the number is a quarter more than the most that a recent iteration took,
//! rounded up to a power of two. It grows at once when it was too small, and shrinks only after a
//! long while.

/// Minimum number of posted blocks. It leaves room for a small burst that comes without warning.
pub(super) const POSTED_MIN: u16 = 32;

/// Length of a window in iterations. The busiest iteration of a window decides how many blocks are
/// posted.
const WINDOW_TURNS: u32 = 4096;

/// Decides before each iteration how many blocks the kernel should have.
#[derive(Debug)]
pub(super) struct Posting {
    most: u16,
    target: u16,
    /// Largest number of blocks taken in one iteration of the current window.
    peak: u16,
    turns: u32,
}

impl Posting {
    /// Creates an instance that never returns more than `most`, a power of two.
    pub(super) fn new(most: u16) -> Posting {
        Posting {
            most,
            target: POSTED_MIN.min(most),
            peak: 0,
            turns: 0,
        }
    }

    /// Returns how many blocks to post after an iteration that took `taken` blocks. `starved` is
    /// true if there were too few.
    pub(super) fn after_turn(&mut self, taken: u16, starved: bool) -> u16 {
        self.peak = self.peak.max(taken);
        let wanted = self.room_for(self.peak);
        if starved {
            self.target = self.target.saturating_mul(2).min(self.most).max(wanted);
            self.begin_window();
        } else if wanted > self.target {
            self.target = wanted;
        }
        self.turns += 1;
        if self.turns == WINDOW_TURNS {
            self.target = wanted;
            self.begin_window();
        }
        self.target
    }

    fn begin_window(&mut self) {
        self.turns = 0;
        self.peak = 0;
    }

    fn room_for(&self, taken: u16) -> u16 {
        let ample = taken.saturating_add(taken / 4).checked_next_power_of_two();
        ample
            .unwrap_or(self.most)
            .clamp(POSTED_MIN.min(self.most), self.most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_worker_keeps_few_blocks_posted() {
        let mut posting = Posting::new(256);
        for _ in 0..3 * WINDOW_TURNS {
            assert_eq!(posting.after_turn(3, false), POSTED_MIN);
        }
    }

    #[test]
    fn burst_raises_the_number_at_once_and_a_long_lull_lowers_it() {
        let mut posting = Posting::new(256);
        assert_eq!(posting.after_turn(60, false), 128);
        assert_eq!(posting.after_turn(1, false), 128);
        let lowered = (0..2 * WINDOW_TURNS).map(|_| posting.after_turn(1, false));
        assert_eq!(lowered.last(), Some(POSTED_MIN));
    }

    #[test]
    fn starvation_doubles_the_number_up_to_the_maximum() {
        let mut posting = Posting::new(256);
        let raised: Vec<u16> = (0..5).map(|_| posting.after_turn(0, true)).collect();
        assert_eq!(raised, [64, 128, 256, 256, 256]);
    }

    #[test]
    fn number_never_exceeds_the_maximum() {
        let mut posting = Posting::new(256);
        assert_eq!(posting.after_turn(u16::MAX, false), 256);
        assert_eq!(Posting::new(8).after_turn(0, false), 8);
    }
}
