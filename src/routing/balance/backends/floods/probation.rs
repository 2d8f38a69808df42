//! The test of a cleared source that could still be the flood. Times are in seconds.
//!
//! Polls that have turned into work may take their usual time while the backends are empty. But
//! with their usual requests in flight, they wait for each other. The cap bounds that queue.

use super::counts::{CURRENT, RECENT, RequestCounts};
use super::others::HarmLevel;
use super::review::CapReview;
use super::suspects::FLOOD_FACTOR;

/// It fails if its requests take this many times their usual time, which counts as at least the
/// second.
const SLOWNESS_MAX: f32 = 1.6;
const USUAL_TIME_MIN: f32 = 0.25;

/// It ends after this time, and fails if clients are still lost. The adaptive limit can keep its
/// responses quick, although it fills the backends.
/// It must be shorter than the 20 seconds for which a flood may crowd out other clients.
const DURATION_MAX: f32 = 2.0 * RECENT;

/// The probations of one source.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProbationRecord {
    /// `None` once it has passed.
    current: Option<Probation>,
    failures: i32,
    since_failure: f32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Probation {
    lasted: f32,
    /// The requests of the source since it has begun.
    seen: RequestCounts,
    /// The least time that its responses have taken meanwhile.
    least_time: Option<f32>,
}

pub(super) enum ProbationResult {
    Passed,
    Failed,
}

impl ProbationRecord {
    pub(super) fn begin(&mut self) {
        self.current = Some(Probation::default());
    }

    pub(super) fn advance(&mut self, seconds: f32) {
        self.since_failure += seconds;
    }

    pub(super) fn has_failed(self) -> bool {
        self.failures > 0
    }

    /// Each failure costs the other clients a short queue, so it triples the pause.
    pub(super) fn may_retry(self) -> bool {
        self.since_failure > RECENT * (3.0f32.powi(self.failures.min(4)) - 1.0) / 2.0
    }

    /// Returns `None` while the current one goes on.
    pub(super) fn review(&mut self, review: CapReview) -> Option<ProbationResult> {
        let Some(current) = &mut self.current else {
            return Some(ProbationResult::Passed);
        };
        let result = current.review(review)?;
        self.current = None;
        if let ProbationResult::Failed = result {
            self.failures += 1;
            self.since_failure = 0.0;
        }
        Some(result)
    }
}

impl Probation {
    fn review(&mut self, review: CapReview) -> Option<ProbationResult> {
        self.lasted += review.seconds;
        self.seen += review.current.actual * (review.seconds / CURRENT);
        if let Some(time) = review.current.actual.mean_response_time() {
            self.least_time = Some(self.least_time.map_or(time, |least| least.min(time)));
        }
        // If it has never been quick, the backends have become slower too.
        let usual = self
            .least_time
            .filter(|least| *least > FLOOD_FACTOR * review.usual_time())
            .unwrap_or(review.usual_time());
        // A few requests can be slow by chance.
        let slowness_max = SLOWNESS_MAX + 2.0 / (self.seen.ended + 1.0);
        let is_slow = self.seen.busy > slowness_max * usual.max(USUAL_TIME_MIN) * self.seen.ended;
        let is_over = self.lasted > DURATION_MAX;
        let is_losing = review.is_held() || review.harm == HarmLevel::Losses;
        if is_slow && self.lasted > RECENT / 2.0 + usual || is_over && is_losing {
            Some(ProbationResult::Failed)
        } else {
            let is_served = review.waiting == 0.0 && !is_losing;
            (is_over || is_served && self.lasted > RECENT + 2.0 * usual)
                .then_some(ProbationResult::Passed)
        }
    }
}
