//! The release of a source that may consist of long polls that have turned into work. Its cap grows
//! until it is not needed, or until the queue returns. Times are in seconds.

use super::cap::CapReview;
use super::counts::{LONG_POLL_TIME, RECENT};
use super::suspects::FLOOD_FACTOR;

/// The cap grows by at most this share in a second.
const GROWTH_MAX: f32 = 0.25;

/// A queue before the first time may be an old one. It ends after the second in any case.
const GRACE: f32 = 5.0;
const DURATION_MAX: f32 = 60.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Probation {
    lasted: f32,
    /// The least time that the requests of the source have taken meanwhile.
    least_time: f32,
}

pub(super) enum ProbationResult {
    Passed,
    Failed,
}

impl Probation {
    pub(super) const START: Probation = Probation {
        lasted: 0.0,
        least_time: f32::INFINITY,
    };

    /// Returns the share by which the cap grows in a second. A queue must have time to show.
    pub(super) fn growth(review: CapReview) -> f32 {
        if review.pages.are_seen {
            GROWTH_MAX.min(1.5 / review.pages.lag)
        } else {
            GROWTH_MAX
        }
    }

    /// `since_wait` is the time since a request has waited for the cap. Unless the other clients
    /// `were_well` meanwhile, they may still be recovering.
    pub(super) fn review(
        &mut self,
        review: CapReview,
        since_wait: f32,
        were_well: bool,
    ) -> Option<ProbationResult> {
        self.lasted += review.seconds;
        self.least_time = self.least_time.min(review.request_time);
        let (actual, usual) = (review.recent.actual, review.recent.usual.mean_time());
        let is_polling = usual >= LONG_POLL_TIME;
        // While ever more polls begin, few end, so their time shows little.
        let is_slower = !(is_polling && review.pages.are_seen)
            && review.request_time > 1.6 * self.least_time.max(usual);
        let delays_others = (were_well || self.lasted > RECENT) && review.pages.show_long_queue();
        let fills_queue = (is_slower || delays_others) && review.rival_load.is_none();
        // Work mostly takes less time than the polls that it has replaced.
        let is_work =
            is_polling && actual.ended > 2.0 * RECENT && FLOOD_FACTOR * actual.sent_time() < usual;
        let is_served = since_wait > RECENT + usual.min(RECENT) && !review.is_held();
        if is_work || fills_queue && self.lasted > GRACE {
            Some(ProbationResult::Failed)
        } else {
            let has_passed = is_served && !fills_queue || self.lasted > DURATION_MAX;
            has_passed.then_some(ProbationResult::Passed)
        }
    }
}
