//! The intervals over which the controller measures the backends.

use weir_base::auto_limit::LimitUsage;

/// Number of requests in a window.
pub(super) const FULL_WINDOW: u32 = 50;

/// The window size for decisions that cannot wait. A small backend fills a full window so slowly
/// that its queue grows longer than clients are willing to wait.
pub(super) const QUICK_WINDOW: u32 = 20;

/// A window that has lasted a second is complete with this many requests.
const REQUESTS_MIN: u32 = 10;

/// Abandoned requests that have lasted this many times as long as those with a response were not
/// in one queue with them: they are long polls, or hang for a reason of their own.
const UNRELATED_FACTOR: f64 = 4.0;

/// A window that collects readings. Times are in seconds.
#[derive(Debug, Default)]
pub(super) struct OpenWindow {
    start: f64,
    readings: u32,
    /// The sum of all readings.
    sum: LimitUsage,
}

/// The measurements of a complete window. Times are in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) length: f64,
    /// The typical response time. Without responses it is a lower bound.
    pub(super) time: f64,
    /// Responses per second.
    pub(super) rate: f64,
    /// Responses and abandoned requests per second.
    pub(super) turnover: f64,
    /// The mean number of requests in flight.
    pub(super) in_flight: f64,
    pub(super) has_waiting: bool,
    /// True if most requests were abandoned, because the backends were too slow for them.
    pub(super) is_stalled: bool,
    /// False if too few requests were served to measure their time.
    pub(super) has_responses: bool,
}

impl Window {
    /// Returns the requests in flight without those that take far longer than most, such as long
    /// polls. Little's law needs the mean time, for which twice the typical one is used.
    pub(super) fn active(&self) -> f64 {
        self.in_flight.min(2.0 * self.turnover * self.time)
    }
}

impl OpenWindow {
    pub(super) fn new(start: f64) -> OpenWindow {
        OpenWindow {
            start,
            ..OpenWindow::default()
        }
    }

    pub(super) fn add(&mut self, usage: LimitUsage) {
        self.readings = self.readings.saturating_add(1);
        self.sum += usage;
    }

    pub(super) fn length(&self, now: f64) -> f64 {
        now - self.start
    }

    /// Returns the number of requests that were served or abandoned.
    pub(super) fn requests(&self) -> u32 {
        self.sum.responded.count() + self.sum.abandoned.count()
    }

    /// Returns what the window shows, if it has `enough` requests and has lasted
    /// `length_min`.
    pub(super) fn read(&self, now: f64, length_min: f64, enough: u32) -> Option<Window> {
        let length = self.length(now);
        let needed = if length < 1.0 { enough } else { REQUESTS_MIN };
        let requests = self.requests();
        if length <= length_min || requests < needed {
            return None;
        }
        let OpenWindow { readings, sum, .. } = *self;
        let responses = sum.responded.count();
        let has_responses = responses >= REQUESTS_MIN / 2;
        // One client that leaves early can fill a window before the others get their responses.
        if !has_responses && length < 1.0 {
            return None;
        }
        let responded = if has_responses {
            sum.responded.typical()
        } else {
            None
        };
        let time = responded.or(sum.abandoned.typical())?.as_secs_f64();
        // Requests that are abandoned sooner than others are served say nothing about backends.
        let is_related = sum.abandoned.typical().is_some_and(|abandoned| {
            (time..UNRELATED_FACTOR * time).contains(&abandoned.as_secs_f64())
        });
        Some(Window {
            length,
            time,
            rate: f64::from(responses) / length,
            turnover: f64::from(requests) / length,
            in_flight: f64::from(sum.in_flight) / f64::from(readings),
            has_waiting: sum.waiting > 0,
            is_stalled: is_related && sum.abandoned.count() > responses,
            has_responses,
        })
    }
}
