//! What the amount of traffic means for an active limit.
//!
//! Slow responses refute nothing during a flood, because the end of the limit would release it.
//! With the usual traffic, they show that the backends have become slower.

use std::time::Duration;

use super::active::{DRAIN_MAX, IDLE_MAX};
use crate::backends::queue::causes::TrafficLevel;

pub(super) struct TrafficTimes {
    /// Until when the latest flood counts.
    flood_end: Duration,
    /// When the traffic was last recorded, and when it last differed from the usual.
    recorded: Duration,
    unusual: Duration,
    /// When requests last waited for the limit.
    waited: Duration,
}

impl TrafficTimes {
    pub(super) fn new(now: Duration) -> TrafficTimes {
        TrafficTimes {
            flood_end: Duration::ZERO,
            recorded: now,
            unusual: now,
            waited: now,
        }
    }

    pub(super) fn record(&mut self, level: TrafficLevel, is_awaited: bool, now: Duration) {
        self.recorded = now;
        if is_awaited {
            self.waited = now;
        }
        if level != TrafficLevel::Usual {
            self.unusual = now;
        }
        if matches!(level, TrafficLevel::Flooded(_)) {
            self.flood_end = now + IDLE_MAX;
        }
    }

    pub(super) fn is_flooded(&self, now: Duration) -> bool {
        now < self.flood_end
    }

    pub(super) fn is_usual(&self) -> bool {
        self.recorded >= self.unusual + IDLE_MAX
    }

    /// If not, the backends cope with the traffic, even if it has surged.
    pub(super) fn has_waited_lately(&self, now: Duration) -> bool {
        now < self.waited + DRAIN_MAX
    }
}
