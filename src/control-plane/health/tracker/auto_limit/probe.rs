//! A probe: lowers the limit for a moment, to see how fast the backends are without a queue.
//!
//! Backends that have a queue respond as often with fewer requests in flight, and sooner. Backends
//! that are only slow respond less often. So the limit is cut until the rate falls, and only then
//! is a response time believed. Requests wait meanwhile; none is rejected for a probe.

use weir_base::auto_limit::LimitUsage;

use super::controller::TARGET_FACTOR;
use super::window::{FULL_WINDOW, OpenWindow, QUICK_WINDOW, Window};

/// A cut leaves this share of the requests in flight. Once a cut has shown that the backends have a
/// queue, the next ones aim at its end, and may leave as little as the second share.
const CUT: f64 = 0.4;
const CUT_DEEPEST: f64 = 0.15;

/// A cut leaves at least this many requests in flight.
const CUT_MIN: f64 = 2.0;

/// The backends still have a queue if a cut leaves this share of the rate.
const RATE_KEPT: f64 = 0.65;

/// If a cut leaves less than this share, a quick window is enough to show that they have none.
const RATE_HALVED: f64 = 0.5;

/// The backends are still working off a queue if a cut lowers the time to this share.
const TIME_FALLING: f64 = 0.7;

/// The rate is not believed if more requests than this are abandoned for each response.
const ABANDONED_PER_RESPONSE: f64 = 0.3;

/// Times in this range of ratios agree.
const AGREEMENT: std::ops::Range<f64> = 0.7..1.5;

/// A cut waits this many seconds for the requests beyond it to end, or four response times.
const DRAIN_SECONDS: f64 = 5.0;

/// Requests have stopped ending if they do so at less than this share of the previous rate.
const STUCK_SHARE: f64 = 0.2;

/// Minimum number of seconds in which that is judged.
const STUCK_SECONDS: f64 = 0.25;

/// A measurement is given up after this many seconds, or response times if these are longer.
const MEASURE_SECONDS: f64 = 10.0;

/// Maximum number of measurements in one probe.
const MEASUREMENTS_MAX: u32 = 8;

/// A probe in progress. Times are in seconds.
#[derive(Debug)]
pub(super) struct LimitProbe {
    /// The base that was known before the probe.
    base: Option<f64>,
    phase: ProbePhase,
    limit: f64,
    /// The limit before the first cut, and the time that was measured with it.
    first_limit: f64,
    first_time: f64,
    /// The limit before the last cut, and what was measured with it.
    previous_limit: f64,
    previous: Window,
    cut_at: f64,
    /// The sum of the readings since then.
    since_cut: LimitUsage,
    window: OpenWindow,
    measurements: u32,
    /// True if the last measurement was at the lowest limit, and had responses.
    has_lowest_responses: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbePhase {
    /// More requests are in flight than the limit permits.
    Draining,
    /// Responses may still be to requests from before the cut.
    Settling,
    Measuring,
}

/// The result of a probe.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbeFinding {
    /// The response time without a queue, if there were responses.
    pub(super) time: Option<f64>,
    /// The limit to continue with.
    pub(super) limit: f64,
}

/// Returns whether a measured time confirms `base`.
pub(super) fn agrees(time: f64, base: f64) -> bool {
    AGREEMENT.contains(&(time / base))
}

impl LimitProbe {
    /// Makes the first cut of `limit`, with which `window` was measured.
    pub(super) fn start(limit: f64, window: Window, base: Option<f64>, now: f64) -> LimitProbe {
        let mut probe = LimitProbe {
            base,
            phase: ProbePhase::Draining,
            limit,
            first_limit: limit,
            first_time: window.time,
            previous_limit: limit,
            previous: window,
            cut_at: now,
            since_cut: LimitUsage::default(),
            window: OpenWindow::new(now),
            measurements: 0,
            has_lowest_responses: false,
        };
        probe.cut(window, now);
        probe
    }

    pub(super) fn limit(&self) -> f64 {
        self.limit
    }

    /// Processes a reading, and returns the result if the probe has ended. If the base
    /// `is_confirmed`, a time that agrees with it ends the probe at once.
    pub(super) fn step(
        &mut self,
        usage: LimitUsage,
        is_confirmed: bool,
        now: f64,
    ) -> Option<ProbeFinding> {
        self.window.add(usage);
        self.since_cut += usage;
        if self.phase == ProbePhase::Draining {
            self.drain(f64::from(usage.in_flight), now);
        }
        match self.phase {
            ProbePhase::Draining => None,
            ProbePhase::Settling => {
                if now >= self.cut_at + self.previous.time {
                    self.phase = ProbePhase::Measuring;
                    self.window = OpenWindow::new(now);
                }
                None
            }
            ProbePhase::Measuring => self.measure(is_confirmed, now),
        }
    }

    fn cut(&mut self, window: Window, now: f64) {
        self.previous_limit = self.limit;
        self.previous = window;
        self.limit = self.cut_limit(0.0);
        self.phase = ProbePhase::Draining;
        self.cut_at = now;
        self.since_cut = LimitUsage::default();
        self.window = OpenWindow::new(now);
    }

    /// Returns the limit after a cut. It does not apply to `stuck` requests, such as long polls.
    fn cut_limit(&self, stuck: f64) -> f64 {
        if !self.previous.has_responses {
            // The backends work for clients that have left, and whatever is sent prolongs that.
            return stuck + CUT_MIN;
        }
        let used = self.previous_limit.min(self.previous.in_flight);
        let base = if self.measurements > 0 || self.previous.is_stalled {
            self.base
        } else {
            None
        };
        let aimed = base.map_or(CUT, |base| TARGET_FACTOR * base / self.previous.time);
        let share = aimed.clamp(CUT_DEEPEST, CUT);
        (stuck + (share * (used - stuck)).max(CUT_MIN)).round()
    }

    /// Waits until the limit is kept. No request is sent meanwhile, so if the requests in flight do
    /// not end, the limit makes room beside them.
    fn drain(&mut self, in_flight: f64, now: f64) {
        if in_flight <= self.limit {
            self.phase = ProbePhase::Settling;
            return;
        }
        let length = self.window.length(now);
        let expected = self.previous.turnover * length;
        let mut is_stuck = now >= self.cut_at + DRAIN_SECONDS.max(4.0 * self.previous.time);
        if length >= STUCK_SECONDS.max(self.previous.time) && expected * STUCK_SHARE >= 2.0 {
            is_stuck |= f64::from(self.window.requests()) < expected * STUCK_SHARE;
            self.window = OpenWindow::new(now);
        }
        if is_stuck {
            self.limit = self.cut_limit(in_flight);
            self.phase = ProbePhase::Settling;
        }
    }

    /// Returns the limit with which to continue, if backends without a queue take `base`.
    fn limit_for(&self, base: f64) -> f64 {
        if self.first_time <= TARGET_FACTOR * base {
            return self.first_limit;
        }
        let scaled = self.previous_limit * base / self.previous.time;
        (TARGET_FACTOR * scaled.max(self.limit)).min(self.previous_limit)
    }

    fn measure(&mut self, is_confirmed: bool, now: f64) -> Option<ProbeFinding> {
        // Requests that hang may have taken all of the few places.
        if self.window.length(now) > MEASURE_SECONDS * self.previous.time.max(1.0) {
            return Some(self.give_up());
        }
        let length_min = self.previous.time / 2.0;
        let quick = self.window.read(now, length_min, QUICK_WINDOW)?;
        let agrees_with_base = self.base.is_some_and(|base| agrees(quick.time, base));
        let is_known = is_confirmed && agrees_with_base;
        if quick.has_responses && (is_known || !self.has_queue(quick, RATE_HALVED)) {
            return Some(self.finding(quick));
        }
        let window = self.window.read(now, length_min, FULL_WINDOW)?;
        self.measurements += 1;
        let is_lowest = self.limit <= CUT_MIN;
        // The first responses at the lowest limit may have waited behind abandoned requests.
        let is_final = is_lowest && (agrees_with_base || self.has_lowest_responses);
        if window.has_responses && (is_final || !self.has_queue(window, RATE_KEPT)) {
            return Some(self.finding(window));
        }
        if self.measurements == MEASUREMENTS_MAX {
            return Some(self.give_up());
        }
        if is_lowest {
            self.has_lowest_responses = window.has_responses;
            self.window = OpenWindow::new(now);
        } else {
            self.cut(window, now);
        }
        None
    }

    /// Returns whether the backends may still have a queue after the last cut.
    fn has_queue(&self, window: Window, rate_kept: f64) -> bool {
        // The rate also falls while the backends work on requests that were abandoned.
        let abandoned = f64::from(self.since_cut.abandoned.count());
        let is_wasting =
            abandoned > ABANDONED_PER_RESPONSE * f64::from(self.since_cut.responded.count());
        window.rate > rate_kept * self.previous.rate
            || window.time < TIME_FALLING * self.previous.time
            || is_wasting
    }

    fn give_up(&self) -> ProbeFinding {
        ProbeFinding {
            time: None,
            limit: self.previous_limit,
        }
    }

    fn finding(&self, window: Window) -> ProbeFinding {
        ProbeFinding {
            time: Some(window.time),
            limit: self.limit_for(window.time),
        }
    }
}
