//! Tells from the response times of a capped source whether the backends are full. Times are in
//! seconds.
//!
//! Beyond that point, a larger cap only makes its own requests slower, as in TCP Vegas (Brakmo and
//! Peterson, 1995). That works even if the pages are too rare to show the queue in time.

use serde::{Deserialize, Serialize};

use super::counts::RequestCounts;
use super::requests::FlowSample;

/// The time without a queue is that of this many first responses.
const FIRST_RESPONSES: f32 = 8.0;

/// It then follows the latest time with these lags, in case the requests have changed.
const RISE_LAG: f32 = 120.0;
const FALL_LAG: f32 = 10.0;

/// The latest time is that of a quarter as many responses as the cap has slots, or of this many.
const LATEST_RESPONSES: f32 = 3.0;

/// Requests that take longer by this factor wait in a queue.
const SLOWER: f32 = 1.5;

/// Times are irregular if their logarithms vary by more than this, as a mean square. It is taken
/// over about this many responses.
const JITTER_MAX: f32 = 0.5;
const JITTER_RESPONSES: f32 = 24.0;

/// A response belongs to the backlog if its request is this much older than the end of that.
const STRAGGLER_AGE: f32 = 15.0;

/// The typical times of a source since its backlog has gone. Unlike its recent counts, they do not
/// fade while it pauses.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct CapSaturation {
    had_backlog: bool,
    responses: f32,
    unloaded: f32,
    latest: f32,
    /// The time of the last response alone.
    #[serde(default)]
    last: f32,
    #[serde(default)]
    jitter: f32,
    /// The time since its backlog has gone.
    #[serde(default)]
    age: f32,
}

impl CapSaturation {
    /// Adds the `requests` of these `seconds`, under a cap of this `size`. `page_time` is how long
    /// the witnesses take, if they are frequent enough to tell.
    pub(super) fn record(
        &mut self,
        requests: FlowSample,
        size: f32,
        page_time: Option<f32>,
        seconds: f32,
    ) {
        // A first cut without a drain leaves a backlog too.
        let is_over_cap = !self.is_current() && requests.in_flight > 2.0 * size + 2.0;
        let has_backlog = requests.backlog > 0.0 || is_over_cap;
        if self.had_backlog || has_backlog {
            let time = requests.new.typical_time().unwrap_or(self.latest);
            *self = CapSaturation {
                had_backlog: has_backlog,
                unloaded: time,
                latest: time,
                ..CapSaturation::default()
            };
            return;
        }
        self.age += seconds;
        if requests.new.typical_time() < Some(self.age + STRAGGLER_AGE) {
            self.add_responses(requests.new, size);
        }
        let lag = if self.latest > self.unloaded {
            RISE_LAG
        } else {
            FALL_LAG
        };
        self.unloaded = approach(self.unloaded, self.latest, seconds / lag).min(3.0 * self.latest);
        // A queue would delay the pages too, so these are long polls or costlier requests.
        if page_time.is_some_and(|time| self.latest - self.unloaded > 4.0 * time) {
            self.unloaded = self.latest;
        }
    }

    /// Returns how long its latest requests took, even in a backlog; zero before the first.
    pub(super) fn time(self) -> f32 {
        self.latest
    }

    /// Returns how long its last request took, if that has ended after its backlog.
    pub(super) fn last_time(self) -> Option<f32> {
        (self.last > 0.0).then_some(self.last)
    }

    /// Returns their time without a queue, as far as that is known.
    pub(super) fn unloaded_time(self) -> f32 {
        self.unloaded
    }

    /// Returns the number of responses since its backlog has gone.
    pub(super) fn responses(self) -> f32 {
        self.responses
    }

    /// Reports whether its time is from after its backlog.
    pub(super) fn is_current(self) -> bool {
        self.responses > 0.5
    }

    /// Reports whether their times vary as those of long polls do. A queue would even them out.
    pub(super) fn is_irregular(self) -> bool {
        self.jitter > JITTER_MAX
    }

    /// Returns their time without a queue, if it is regular and known from this many `responses`.
    pub(super) fn regular_time(self, responses: f32) -> Option<f32> {
        (self.responses >= responses && !self.is_irregular()).then_some(self.unloaded)
    }

    /// Returns the share of their time that they need without a queue, if they wait in one.
    pub(super) fn useful_share(self) -> Option<f32> {
        (self.latest > SLOWER * self.unloaded + 0.05).then(|| self.unloaded / self.latest)
    }

    fn add_responses(&mut self, new: RequestCounts, size: f32) {
        let Some(time) = new.typical_time() else {
            return;
        };
        if self.is_current() {
            let square = (time / self.latest).ln().powi(2) + new.spread();
            let weight = new.responses / self.responses.min(JITTER_RESPONSES);
            self.jitter += (square - self.jitter) * weight.min(1.0);
        }
        self.last = time;
        let are_first = self.responses < FIRST_RESPONSES;
        self.responses += new.responses;
        let window = (size / 4.0).max(LATEST_RESPONSES).min(self.responses);
        self.latest = approach(self.latest, time, new.responses / window);
        if are_first {
            self.unloaded = approach(self.unloaded, time, new.responses / self.responses);
        }
    }
}

/// Moves a geometric `mean` towards a `time`, which has this `weight` in it.
fn approach(mean: f32, time: f32, weight: f32) -> f32 {
    if mean > 0.0 && weight < 1.0 {
        mean * (time / mean).powf(weight)
    } else {
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records ten seconds of four responses a second that each take this `time`.
    fn respond(saturation: &mut CapSaturation, time: f32, backlog: f32, page_time: Option<f32>) {
        let requests = FlowSample {
            new: RequestCounts::steady(1.0, time, 0.0),
            in_flight: 8.0,
            backlog,
            parked: 0.0,
        };
        for _ in 0..40 {
            saturation.record(requests, 8.0, page_time, 0.25);
        }
    }

    #[test]
    fn requests_that_become_slower_show_a_queue_unless_the_pages_are_quick() {
        for (page_time, has_queue) in [(None, true), (Some(2.0), true), (Some(0.1), false)] {
            let mut saturation = CapSaturation::default();
            respond(&mut saturation, 2.0, 0.0, page_time);
            assert_eq!(saturation.useful_share(), None);
            respond(&mut saturation, 4.0, 0.0, page_time);
            let share = saturation.useful_share();
            assert_eq!(share.is_some(), has_queue, "{page_time:?}");
        }
    }

    #[test]
    fn long_polls_have_no_regular_time() {
        for (times, is_regular) in [([3.0, 5.0], true), ([1.0, 15.0], false)] {
            let mut saturation = CapSaturation::default();
            for time in times.into_iter().cycle().take(8) {
                saturation.add_responses(RequestCounts::steady(1.0, time, 0.0), 1.0);
            }
            assert_eq!(saturation.regular_time(3.0).is_some(), is_regular);
        }
    }

    /// It made a page look as irregular as long polls, so that it could not become a witness.
    #[test]
    fn straggler_from_the_backlog_is_ignored() {
        let mut saturation = CapSaturation::default();
        for time in [2.0, 80.0, 2.0, 2.0] {
            let requests = FlowSample {
                new: RequestCounts::steady(1.0, time, 0.0),
                ..FlowSample::default()
            };
            saturation.record(requests, 1.0, None, 2.0);
        }
        assert!(saturation.regular_time(3.0).is_some_and(|time| time < 2.1));
    }

    #[test]
    fn backlog_is_not_taken_for_the_time_without_a_queue() {
        let mut saturation = CapSaturation::default();
        respond(&mut saturation, 30.0, 5.0, None);
        assert!(!saturation.is_current());
        respond(&mut saturation, 2.0, 0.0, None);
        respond(&mut saturation, 4.0, 0.0, None);
        assert!(saturation.useful_share().is_some());
    }
}
