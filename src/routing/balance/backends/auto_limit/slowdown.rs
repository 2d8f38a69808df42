//! Tells backends that have become slower from backends that other nodes keep full.
//!
//! In both cases the limit shrinks to a few places, and responses stay slow. The first needs a
//! longer base. In the second that would take the places of the other nodes. So the base is only
//! measured again after a sign that no other nodes fill the backends, and once for each sign.

/// An empty queue for this many samples, which is about a second, is such a sign.
const CALM_SAMPLES: u32 = 20;

/// So are this many periods in a row with a large limit. With fewer, a node may only
/// have been the first to recover.
const LARGE_PERIODS: u32 = 3;

/// If none of this many first responses is about as quick as usual, the backends were already
/// slower when the limit began. Under a flood, some are.
const FIRST_RESPONSES: u32 = 32;

#[derive(Default)]
pub(super) struct SlowdownSigns {
    has_sign: bool,
    calm_samples: u32,
    large_periods: u32,
    slow_responses: u32,
    has_seen_usual: bool,
}

impl SlowdownSigns {
    /// Counts one of the regular looks at whether requests wait.
    pub(super) fn count_sample(&mut self, is_waiting: bool) {
        self.calm_samples = if is_waiting {
            0
        } else {
            self.calm_samples.saturating_add(1)
        };
        self.has_sign |= self.calm_samples >= CALM_SAMPLES;
    }

    pub(super) fn count_period(&mut self, is_large: bool) {
        self.large_periods = if is_large { self.large_periods + 1 } else { 0 };
        self.has_sign |= self.large_periods >= LARGE_PERIODS;
    }

    pub(super) fn count_response(&mut self, is_as_usual: bool) {
        self.has_seen_usual |= is_as_usual;
        if !self.has_seen_usual && self.slow_responses < FIRST_RESPONSES {
            self.slow_responses += 1;
            self.has_sign |= self.slow_responses == FIRST_RESPONSES;
        }
    }

    /// Returns whether a small limit is due to slower backends, and uses up the sign for that.
    pub(super) fn take(&mut self) -> bool {
        std::mem::take(&mut self.has_sign)
    }
}
