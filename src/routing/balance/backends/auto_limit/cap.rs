//! The most requests that a source may have in flight on all nodes. Times are in seconds.

use serde::{Deserialize, Serialize};

/// The smallest cap outside a drain. One below one leaves pauses between the requests.
const CAP_MIN: f32 = 0.1;

/// A source counts as held back for this long after one of its requests has waited.
const HELD_FOR: f32 = 5.0;

/// A cap ends after this long without a wait. That of a flood stays in case it returns.
const IDLE_MAX: f32 = 10.0;
const FLOOD_IDLE_MAX: f32 = 45.0;

/// A pause makes up for at most this much time of a request.
const DEBT_MAX: f32 = 12.0;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct SourceCap {
    size: f32,
    /// It is not cut below this, once its requests are known to be as quick as usual.
    floor: f32,
    /// Its requests in flight when it last did harm.
    harmful: Option<f32>,
    /// True if it needs far more of the backends than usual.
    is_flood: bool,
    /// The time since one of its requests has waited on any node, and on this one.
    idle: f32,
    idle_here: f32,
    /// The time since its size last changed.
    age: f32,
    /// Negative while it has had more in flight than its size.
    credit: f32,
}

impl SourceCap {
    pub(super) fn new(size: f32, is_flood: bool) -> SourceCap {
        SourceCap {
            size,
            is_flood,
            idle: HELD_FOR,
            idle_here: HELD_FOR,
            ..SourceCap::default()
        }
    }

    pub(super) fn size(&self) -> f32 {
        self.size
    }

    pub(super) fn is_flood(&self) -> bool {
        self.is_flood
    }

    pub(super) fn set_flood(&mut self, is_flood: bool) {
        self.is_flood = is_flood;
    }

    /// Returns its requests in flight when it last did harm.
    pub(super) fn harmful(&self) -> Option<f32> {
        self.harmful
    }

    pub(super) fn clear_blame(&mut self) {
        self.harmful = None;
    }

    pub(super) fn has_floor(&self) -> bool {
        self.floor > 0.0
    }

    pub(super) fn is_above_floor(&self) -> bool {
        self.size > self.floor
    }

    pub(super) fn set_floor(&mut self, floor: f32) {
        self.floor = floor;
    }

    pub(super) fn is_smallest(&self) -> bool {
        self.size <= CAP_MIN
    }

    pub(super) fn age(&self) -> f32 {
        self.age
    }

    pub(super) fn is_held(&self) -> bool {
        self.idle < HELD_FOR
    }

    pub(super) fn is_held_here(&self) -> bool {
        self.idle_here < HELD_FOR / 2.0
    }

    /// Reports whether a request has waited for it at its present size.
    pub(super) fn is_reached(&self) -> bool {
        self.idle < self.age.min(HELD_FOR)
    }

    pub(super) fn is_over(&self) -> bool {
        let is_suspect = self.is_flood || self.harmful.is_some();
        self.idle.min(self.age) > if is_suspect { FLOOD_IDLE_MAX } else { IDLE_MAX }
    }

    /// Lets these `seconds` pass, in which its requests were `busy` for some time.
    pub(super) fn advance(&mut self, seconds: f32, busy: f32) {
        self.idle += seconds;
        self.idle_here += seconds;
        self.age += seconds;
        // The other nodes report a whole second at once.
        let used = busy.min(self.size.ceil() * seconds.max(1.0));
        self.credit = (self.credit + self.size * seconds - used).clamp(-DEBT_MAX, 1.0);
    }

    pub(super) fn note_wait(&mut self) {
        self.idle = 0.0;
        self.idle_here = 0.0;
    }

    pub(super) fn note_wait_elsewhere(&mut self) {
        self.idle = self.idle.min(0.5);
    }

    /// Returns the whole requests that it may have in flight now.
    pub(super) fn slots(&self) -> u32 {
        (if self.credit >= 0.0 {
            self.size.ceil()
        } else {
            self.size
        }) as u32
    }

    pub(super) fn resize(&mut self, size: f32) {
        self.size = size;
        self.age = 0.0;
    }

    /// Raises it to this `size`, without a wait for a witness to confirm that.
    pub(super) fn raise_to(&mut self, size: f32) {
        self.size = self.size.max(size);
    }

    /// Sets its first size after a drain, which is at most half of what has done harm.
    pub(super) fn open(&mut self, size: f32, least: f32) {
        let half = self.harmful.map_or(f32::MAX, |harmful| harmful / 2.0);
        self.resize(size.min(half.max(least)).max(CAP_MIN));
        if !self.is_flood {
            self.credit = 0.0;
        }
    }

    /// Leaves this `share` of its `load`. The first cut of a series marks that load as harmful.
    pub(super) fn cut(&mut self, load: f32, share: f32, is_first: bool) {
        let load = load.min(self.size).max(CAP_MIN);
        if is_first || self.harmful.is_none() {
            self.harmful = Some(load);
        }
        // With one slot, only long pauses make a difference.
        let share = if load <= 1.0 { share.min(0.35) } else { share };
        self.resize((load * share).max(CAP_MIN).max(self.floor.min(self.size)));
    }

    /// Doubles, but grows slowly near the size that last did harm, as in CUBIC (RFC 9438).
    pub(super) fn grow(&mut self, step_max: f32) {
        let distance = self
            .harmful
            .map_or(f32::MAX, |harmful| (self.size / harmful - 1.0).abs());
        self.resize(self.size.max(CAP_MIN) * (1.0 + distance.clamp(0.05, step_max)));
    }
}
