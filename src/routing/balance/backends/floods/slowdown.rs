//! Notices that the caps do not help. Times are in seconds.
//!
//! If the other clients stay harmed although the floods have left the backends, then either the
//! backends have become slower, or the wrong source has a cap.

use std::collections::BTreeMap;

use super::cap::REQUEST_TIME_MAX;
use super::caps::FloodCaps;
use super::counts::{CURRENT, Demand, POLL_TIME, RECENT};
use super::flows::{CountedFlow, CountedFlows, UrlId};
use super::others::{HarmLevel, OtherClients};
use super::url_times::UrlTimes;

/// After this time with losses, a cap needs proof that its source has changed.
const LOSING_MAX: f32 = 5.0 * RECENT;

/// The time since the floods have left the backends.
#[derive(Default)]
pub(super) struct SlowdownSearch {
    since_check: f32,
    losing_for: f32,
}

impl SlowdownSearch {
    /// Lets these `seconds` pass. Returns true if the times of the others are due for a check.
    pub(super) fn advance(&mut self, seconds: f32, harm: HarmLevel) -> bool {
        self.since_check += seconds;
        if harm == HarmLevel::Losses {
            self.losing_for += seconds;
        }
        let is_due = self.since_check >= RECENT && harm > HarmLevel::None;
        if is_due {
            self.since_check = 0.0;
        }
        is_due
    }

    pub(super) fn are_caps_in_vain(&self) -> bool {
        self.losing_for > LOSING_MAX
    }
}

/// Suspects a slowdown of each URL class that is still late. Returns their requests in flight.
pub(super) fn check_urls(others: &OtherClients, urls: &mut BTreeMap<UrlId, UrlTimes>) -> f32 {
    let mut load = 0.0;
    for (url, recent) in &others.recent {
        if let Some(times) = urls.get_mut(url)
            && recent.is_troubled(0.0)
        {
            let current = others.current[url].actual;
            // It is about to recover.
            if current.late_share() < 0.5 * recent.actual.late_share() {
                times.drop_suspicion();
            }
            times.suspect_slowdown(recent.actual);
            load += current.busy / CURRENT;
        }
    }
    load
}

/// Reports whether the sources with `caps` have too few requests in the backends to do any harm.
pub(super) fn have_floods_left(flows: &CountedFlows, caps: &FloodCaps) -> bool {
    let floods_and_others = |period: fn(&CountedFlow) -> Demand| {
        [true, false].map(|is_capped| {
            let flows = flows.iter();
            let flows = flows.filter(|(id, _)| caps.is_capped(*id) == is_capped);
            flows.map(|(_, flow)| period(flow)).sum::<Demand>()
        })
    };
    // With a hash, a backlog at one backend delays its flood more than the others.
    let [time, others_time] =
        floods_and_others(|flow| flow.recent).map(|own| own.actual.sent_time());
    let is_behind = time > REQUEST_TIME_MAX.max(1.25 * others_time);
    let [floods, others] = floods_and_others(|flow| flow.current);
    // A cap leaves its source the usual requests.
    let usual = floods.usual.busy.min(floods.usual.arrived * POLL_TIME);
    caps.in_use().all(|(_, cap)| cap.is_at_minimum())
        && !is_behind
        && 4.0 * (floods.actual.busy - 1.5 * usual) <= others.actual.busy
}
