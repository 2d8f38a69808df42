//! What the amount of traffic means for an active limit.
//!
//! Slow responses do not refute a proved limit during a flood, because its end would release that.
//! With the usual traffic, they show that the backends have become slower.
//!
//! | rule | without it, in the simulator |
//! |---|---|
//! | a surge needs only short blocks of evidence | with a hash, it can start minutes late |
//! | a drain that a flood has left can be refuted | a crawler in a slowdown leaves 1 %, not 45 |
//! | no base rises while a flood fills the backends | with shared CPUs, 2 of 8 runs relapse |
//! | and a shared drain then ends in a limit | 2 of 70 such floods are released |
//! | a wait for a cap prolongs the limit | a flood that leaves at once outlasts it |
//! | it ends 25 seconds after its flood | 15 of 250 outlast that by a minute, not 8 |
//!
//! Rejected: starting on a surge and a constant delay, which cost up to 28 points if a crawler met
//! a slowdown; and refuting a proved limit after a minute without a usual response time, which
//! released 11 of 121 floods at backends that had become a little slower. Keeping the usual time of
//! a class during its surge cost more in slowdowns than it gained in floods.

use std::time::Duration;

use super::active::{HARM_MEMORY, IDLE_MAX};
use super::windows::SMALL_SIZE;
use crate::backends::queue::causes::TrafficLevel;

#[derive(Clone, Copy)]
pub(super) struct TrafficSample {
    pub(super) level: TrafficLevel,
    /// False once the main causes of the overload have stopped sending, and nobody is held up.
    pub(super) has_causes: bool,
    /// True if requests wait for a cap, or more than briefly.
    pub(super) has_queue: bool,
    /// The requests whose clients have left, and on which the backends may still work.
    pub(super) abandoned: u32,
}

pub(super) struct TrafficTimes {
    /// Until when the latest flood counts.
    flood_end: Duration,
    /// Its requests in flight.
    flood_in_flight: u32,
    /// When the traffic was last recorded, and when it last differed from the usual.
    recorded: Duration,
    unusual: Duration,
    /// When a sample last had a queue.
    waited: Duration,
    /// When one last had a flood or other causes.
    caused: Duration,
}

impl TrafficTimes {
    pub(super) fn new(now: Duration) -> TrafficTimes {
        TrafficTimes {
            flood_end: Duration::ZERO,
            flood_in_flight: 0,
            recorded: now,
            unusual: now,
            waited: now,
            caused: now,
        }
    }

    /// Unless the limit `covers_all` backends, the requests in flight may be at the others.
    pub(super) fn record(&mut self, sample: TrafficSample, covers_all: bool, now: Duration) {
        self.recorded = now;
        if sample.has_queue {
            self.waited = now;
        }
        if sample.has_causes {
            self.caused = now;
        }
        if sample.level != TrafficLevel::Usual {
            self.unusual = now;
        }
        if let TrafficLevel::Flooded(_, in_flight) = sample.level {
            self.caused = now;
            self.flood_end = now + IDLE_MAX;
            self.flood_in_flight = sample.abandoned + if covers_all { in_flight } else { 0 };
        }
    }

    pub(super) fn is_flooded(&self, now: Duration) -> bool {
        now < self.flood_end
    }

    /// Reports whether there was a flood, which has long gone. Brief waits must not prolong the
    /// limit then, because one of many nodes always has some.
    pub(super) fn has_flood_ended(&self) -> bool {
        !self.flood_end.is_zero() && self.recorded > self.caused + HARM_MEMORY
    }

    /// Reports whether a flood has more requests at this many `backends` than small windows hold.
    /// If they share their CPU, they are then full even if they have acknowledged all of those.
    pub(super) fn fills(&self, backends: usize, now: Duration) -> bool {
        self.is_flooded(now) && self.flood_in_flight as usize > SMALL_SIZE * backends
    }

    pub(super) fn is_usual(&self) -> bool {
        self.recorded >= self.unusual + IDLE_MAX
    }

    /// If not, the backends cope with the traffic, even if it has surged.
    pub(super) fn has_waited_lately(&self, now: Duration) -> bool {
        now < self.waited + HARM_MEMORY
    }
}
