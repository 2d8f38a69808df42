//! How a source behaves under its cap, which shows when the cap can end. Times are in seconds.
//!
//! | the source | without this rule |
//! |---|---|
//! | is served in full without harm | a new crawler keeps its cap for minutes after an outage |
//! | is outweighed by a larger flood | a page stays capped for as long as that flood lasts |
//! | had changed, and is usual again | its long polls wait until the cap has grown slowly |
//!
//! Rejected: probation for every source that has looked usual for a while. It released long polls
//! that had turned into work, and quiet sites noticed too late.

use super::cap::CapReview;
use super::counts::{POLL_TIME, RECENT};
use super::others::HarmLevel;

/// A source behaves as usual within the first factor, and has clearly changed beyond the second.
const USUAL_FACTOR: f32 = 1.35;
const CHANGED_FACTOR: f32 = 1.8;

/// It is served in full if its requests wait for at most this share of the time.
const WAITING_SHARE_MAX: f32 = 0.15;

/// A source is a victim once a larger flood has outweighed it for this long.
const OUTWEIGHED_MIN: f32 = 5.0;

/// A difference in time below this shows nothing.
const TIME_NOISE: f32 = 0.02;

/// For how long each observation has held. One that fails for a moment is not lost at once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conduct {
    served: f32,
    usual: f32,
    outweighed: f32,
    /// This one only grows.
    changed: f32,
    /// The recent time in which requests have waited for the cap.
    waited: f32,
}

impl Conduct {
    pub(super) fn advance(&mut self, seconds: f32, is_waiting: bool) {
        if is_waiting {
            self.waited += seconds;
        }
        self.waited *= (-seconds / RECENT).exp();
    }

    /// Only a source whose cap `is_open` sends enough requests to show anything. One that
    /// `stands_out` is a flood even beside a larger one.
    pub(super) fn record(&mut self, review: CapReview, is_open: bool, stands_out: bool) {
        let is_telling = is_open && !review.has_left && !review.is_idle;
        let is_harmless = review.harm == HarmLevel::None;
        let actual = review.recent.actual;
        let is_served =
            self.waited < WAITING_SHARE_MAX * RECENT && actual.ended > 0.9 * actual.arrived;
        let change = change_factor(review);
        let stands_out = stands_out || review.pages.are_seen && change > CHANGED_FACTOR;
        // A rival that is held back too gives no reason to release a second flood.
        let need = actual.arrived / RECENT * actual.sent_time();
        let is_outweighed = review.rival_load.is_some_and(|load| load > need / 2.0);
        for (time, holds) in [
            (&mut self.served, is_harmless && is_served),
            (&mut self.usual, is_harmless && change < USUAL_FACTOR),
            (&mut self.outweighed, is_outweighed && !stands_out),
        ] {
            let step = if is_telling && holds { 1.0 } else { -2.0 };
            *time = (*time + step * review.seconds).clamp(0.0, 2.5 * RECENT);
        }
        if is_telling && !review.pages.show_queue() && change > CHANGED_FACTOR {
            self.changed += review.seconds;
        }
    }

    /// Reports whether it has done no harm although it was served in full.
    pub(super) fn is_harmless(self) -> bool {
        self.served > 2.0 * RECENT
    }

    pub(super) fn is_usual(self) -> bool {
        self.usual > RECENT
    }

    pub(super) fn has_changed(self) -> bool {
        self.changed > RECENT
    }

    pub(super) fn may_be_victim(self) -> bool {
        self.outweighed > 0.0
    }

    pub(super) fn is_victim(self) -> bool {
        self.outweighed > OUTWEIGHED_MIN
    }
}

/// Returns the factor by which the rate or the time of a source differs from the usual one, beyond
/// what the queue of the other clients explains.
fn change_factor(review: CapReview) -> f32 {
    let actual = review.recent.actual;
    let usual = review.recent.usual.mean_time();
    let explained = review.pages.explained_times(usual);
    let time = actual.sent_time() + TIME_NOISE;
    let factor = (time / (explained.end + TIME_NOISE)).max((explained.start + TIME_NOISE) / time);
    // Long polls vary widely, so a few of them show little.
    let chance = if usual < POLL_TIME {
        1.0
    } else {
        1.0 + 1.0 / (actual.ended + 1.0)
    };
    review.recent.certain_growth().max(factor / chance)
}
