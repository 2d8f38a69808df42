//! How many long polls a group has in flight while its backends keep up.
//!
//! Polls take long but need no worker, so they look like the costliest requests of all. What tells
//! them from a flood is that there were just as many before the overload.

use std::collections::BTreeMap;
use std::time::Duration;

use super::claim::KeyIndex;

/// A poll counts less by a factor of e after this many seconds.
const MEMORY: f64 = 20.0;

/// Nothing is forgotten in this many seconds before the adaptive limit starts. The backends have
/// fallen behind by then, so no polls were recorded.
const GRACE: f64 = 45.0;

/// Up to this many times as many polls as before are usual.
const TOLERANCE: f64 = 3.0;

/// At this doubt, the polls were work after all. It takes at least 15 seconds.
const DOUBT_MAX: u32 = 30;

#[derive(Default)]
pub(super) struct UsualPolls {
    by_url: BTreeMap<KeyIndex, PollLoad>,
    aged_micros: u64,
    /// The reviews at which others were crowded out, minus those at which they were not.
    doubt: u32,
}

#[derive(Default)]
struct PollLoad {
    /// Requests a second.
    rate: f64,
    in_flight: f64,
}

impl UsualPolls {
    /// Records a request that may be a poll, and has ended while the backends keep up.
    pub(super) fn record(&mut self, url: KeyIndex, took: Duration, now_micros: u64) {
        self.age(0.0, now_micros);
        let load = self.by_url.entry(url).or_default();
        load.rate += 1.0 / MEMORY;
        // Little's law.
        load.in_flight += took.as_secs_f64() / MEMORY;
    }

    /// Keeps the numbers as they are, because the adaptive limit is in force.
    pub(super) fn suspend(&mut self, now_micros: u64) {
        self.age(GRACE, now_micros);
    }

    /// Records the result of a review of the caps. The polls are forgotten if others stay crowded
    /// out, because a slow URL whose traffic has grown gradually looks like them.
    pub(super) fn review(&mut self, are_others_crowded_out: bool) {
        self.doubt = if are_others_crowded_out {
            self.doubt + 1
        } else {
            self.doubt.saturating_sub(1)
        };
        if self.doubt >= DOUBT_MAX {
            *self = UsualPolls::default();
        }
    }

    /// Reports whether a class had polls at about this `rate` before, and as many `in_flight`.
    pub(super) fn are_usual(&self, url: KeyIndex, rate: f64, in_flight: f64) -> bool {
        self.by_url.get(&url).is_some_and(|usual| {
            rate < TOLERANCE * usual.rate && in_flight < TOLERANCE * usual.in_flight
        })
    }

    fn age(&mut self, grace: f64, now_micros: u64) {
        let seconds = now_micros.abs_diff(self.aged_micros) as f64 / 1e6;
        if seconds < 1.0 {
            return;
        }
        self.aged_micros = now_micros;
        let kept = (-(seconds - grace).max(0.0) / MEMORY).exp();
        self.by_url.retain(|_, load| {
            load.rate *= kept;
            load.in_flight *= kept;
            load.in_flight > 0.01
        });
    }
}
