//! What the adaptive limit has lately done. Times are in seconds.

use weir_state::LimitPhase;

/// The proof of a queue counts for this long. A drain counts until the next few reviews.
const PROOF_MEMORY: f32 = 20.0;
const DRAIN_MEMORY: f32 = 2.0;

#[derive(Default)]
pub(super) struct LimitHistory {
    limiting: Spell,
    draining: Spell,
}

/// A time in one phase, including the breaks that are shorter than its memory.
#[derive(Default)]
struct Spell {
    lasted: f32,
    left: f32,
}

impl LimitHistory {
    pub(super) fn note(&mut self, phase: LimitPhase) {
        match phase {
            LimitPhase::Limiting => self.limiting.left = PROOF_MEMORY,
            LimitPhase::Draining => self.draining.left = DRAIN_MEMORY,
            LimitPhase::Behind | LimitPhase::Testing => {}
        }
    }

    pub(super) fn advance(&mut self, seconds: f32) {
        for spell in [&mut self.limiting, &mut self.draining] {
            spell.left -= seconds;
            spell.lasted = if spell.left > 0.0 {
                spell.lasted + seconds
            } else {
                0.0
            };
        }
    }

    pub(super) fn has_proved_queue(&self) -> bool {
        self.limiting.left > 0.0
    }

    /// Reports whether it has proved a queue, or is draining one.
    pub(super) fn has_seen_queue(&self) -> bool {
        self.has_proved_queue() || self.draining.left > 0.0
    }

    pub(super) fn limited_for(&self) -> f32 {
        let since_end = PROOF_MEMORY - self.limiting.left;
        (self.limiting.lasted - since_end).max(0.0)
    }

    pub(super) fn drained_for(&self) -> f32 {
        self.draining.lasted
    }
}
