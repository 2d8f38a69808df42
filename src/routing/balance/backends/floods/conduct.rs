//! How a source behaves under its cap, which shows when the cap can end. Times are in seconds.
//!
//! | the source | without this rule |
//! |---|---|
//! | is served in full without harm | a new crawler keeps its cap for minutes after an outage |
//! | takes its usual time beside a rival | a page stays capped for as long as that flood lasts |
//! | needs less than one slot | the same, if the flood's few requests keep delaying it |
//! | is the least while all have caps | nothing shows harm, so the flood's cap grows for good |
//! | is a URL with all the traffic | its cap protects nobody, and grows for two minutes |
//! | had changed, and is usual again | its requests wait until the cap has grown slowly |
//!
//! Rejected: releasing long polls that look usual. Some had turned into work, and quiet sites
//! noticed too late. Letting their caps grow twice as fast had the same problem, although it left
//! a fifth fewer caps behind.

use super::counts::{CHANCE, RECENT};
use super::others::HarmLevel;
use super::review::CapReview;

/// A source behaves as usual within the first factor, and has clearly changed beyond the second.
const USUAL_FACTOR: f32 = 1.35;
const CHANGED_FACTOR: f32 = 1.8;

/// It is served in full if its requests wait for at most this share of the time.
const WAITING_SHARE_MAX: f32 = 0.15;

/// A difference in time below this shows nothing.
const TIME_NOISE: f32 = 0.02;

/// For how long each observation has held. One that fails for a moment is not lost at once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conduct {
    served: f32,
    usual: f32,
    small: f32,
    least: f32,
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
        let is_telling = is_open && !review.has_left() && !review.is_idle;
        let (actual, standing) = (review.recent.actual, review.standing);
        let is_harmless = review.harm == HarmLevel::None && !review.pages.show_queue();
        let is_served =
            self.waited < WAITING_SHARE_MAX * RECENT && actual.ended > 0.9 * actual.arrived;
        let is_least = standing.is_least && !review.pages.are_seen && !stands_out;
        let has_changed = differs(review);
        let may_be_victim =
            actual.ended > 1.0 && !stands_out && !(has_changed && review.pages.are_seen);
        // A long queue explains nearly any time.
        let is_prompt = actual.sent_time() < USUAL_FACTOR * review.usual_time() + TIME_NOISE;
        let is_usual =
            !has_changed && change_factor(review) < USUAL_FACTOR && (is_harmless || is_prompt);
        let is_small = standing.has_rival && actual.arrived / RECENT * actual.sent_time() < 1.0;
        for (time, holds) in [
            (&mut self.served, is_harmless && is_served),
            (&mut self.usual, may_be_victim && is_usual),
            (
                &mut self.small,
                may_be_victim && is_small && actual.has_response(),
            ),
            (&mut self.least, is_least),
        ] {
            let step = if is_telling && holds { 1.0 } else { -2.0 };
            *time = (*time + step * review.seconds).clamp(0.0, 2.5 * RECENT);
        }
        if is_telling && has_changed && is_change_certain(review) {
            self.changed += review.seconds;
        }
    }

    /// Reports whether it has done no harm although it was served in full.
    pub(super) fn is_harmless(self) -> bool {
        self.served > 2.0 * RECENT
    }

    /// Reports whether it needs too little of the backends to be a flood.
    pub(super) fn is_small(self) -> bool {
        self.small > RECENT / 4.0
    }

    /// Reports whether all pages have caps, and it is the likeliest victim among them.
    pub(super) fn is_needed_as_witness(self) -> bool {
        self.least > RECENT / 2.0
    }

    pub(super) fn is_usual(self) -> bool {
        self.usual > RECENT / 2.0
    }

    pub(super) fn has_changed(self) -> bool {
        self.changed > RECENT
    }

    /// Reports whether it has clearly changed, and still differs as much in this `review`.
    pub(super) fn stays_changed(self, review: CapReview) -> bool {
        self.has_changed() && differs(review)
    }

    pub(super) fn may_be_victim(self) -> bool {
        self.usual > 0.0
    }
}

/// Reports whether the requests or the clients of a source clearly differ from its usual ones.
fn differs(review: CapReview) -> bool {
    change_factor(review) > CHANGED_FACTOR || review.is_impatient()
}

/// Reports whether neither a queue nor chance could have changed the time of a source.
fn is_change_certain(review: CapReview) -> bool {
    let actual = review.recent.actual;
    let is_quicker = CHANGED_FACTOR * actual.sent_time() < review.usual_time();
    let ended_min = if review.is_long_poll() && is_quicker {
        CHANCE + 1.0
    } else {
        0.5
    };
    let has_no_queue = review.pages.are_seen && !review.pages.show_queue();
    review.is_impatient() || actual.ended > ended_min && (is_quicker || has_no_queue)
}

/// Returns the factor by which the rate or the time of a source differs from the usual one, beyond
/// what the queue of the other clients explains.
fn change_factor(review: CapReview) -> f32 {
    let actual = review.recent.actual;
    let usual = review.recent.usual.mean_time();
    let explained = review.pages.explained_times(usual);
    let time = actual.sent_time() + TIME_NOISE;
    let factor = (time / (explained.end + TIME_NOISE)).max((explained.start + TIME_NOISE) / time);
    // Long polls vary widely, so a few of them show little. The short ones end first.
    let is_quicker = review.is_long_poll() && time < usual;
    let spread = f32::from(review.may_poll()) + f32::from(is_quicker);
    let chance = 1.0 + spread / (actual.ended + 1.0);
    review.recent.certain_growth().max(factor / chance)
}
