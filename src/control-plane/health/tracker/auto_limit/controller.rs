//! Finds the limit of one group from its response times.
//!
//! `base` is the typical response time of backends that have no queue. While responses take less
//! than three times as long, there is no limit. Beyond that, the limit is adjusted so that they
//! take twice as long: the backends are then busy, and the rest of the queue is in weir, which can
//! choose which requests to serve. Backends may also have become slower; a [`LimitProbe`]
//! distinguishes the two cases.

use std::time::Duration;

use weir_base::Moment;
use weir_base::auto_limit::{LimitState, LimitUsage};

use super::probe::{LimitProbe, ProbeFinding, agrees};
use super::window::{FULL_WINDOW, OpenWindow, QUICK_WINDOW, Window};

/// A window is suspect if its time is this many times `base`.
const SUSPECT_FACTOR: f64 = 3.0;

/// The limit aims at this many times `base`.
pub(super) const TARGET_FACTOR: f64 = 2.0;

/// Number of consecutive suspect windows that start a limit or a probe.
const SUSPECTS_NEEDED: u32 = 2;

/// After the first probe, windows must be suspect for this many seconds before a further probe
/// starts. A batch of expensive requests makes them suspect briefly.
const SUSPECT_SECONDS: f64 = 1.0;

/// A group with no more requests in flight than this does not get a limit.
const FEW_IN_FLIGHT: f64 = 8.0;

/// The lowest limit outside of probes.
const LIMIT_MIN: f64 = 4.0;

/// The durations below suit backends with a `base` of up to this many seconds. For slower ones they
/// are stretched in proportion.
const QUICK_BASE: f64 = 0.25;

/// Time constants with which `base` follows shorter and longer times, in seconds.
const BASE_FALLS_IN: f64 = 2.0;
const BASE_RISES_IN: f64 = 30.0;

/// Without a limit, `base` is confirmed when windows have agreed with it for this many seconds.
const STEADY_SECONDS: f64 = 3.0;

/// The limit ends after this many seconds without a waiting request.
const CALM_SECONDS: f64 = 10.0;

/// The limit is blocked if requests wait and none ends for this many seconds, or for two response
/// times if these are longer.
const BLOCKED_SECONDS: f64 = 1.0;

/// Seconds between probes while `base` is confirmed, and while it is not.
const PROBE_EVERY: f64 = 30.0;
const PROBE_UNCONFIRMED_EVERY: f64 = 5.0;

/// The controller of one group. Times are in seconds.
#[derive(Debug)]
pub(super) struct LimitController {
    base: Option<f64>,
    /// The last `base` that was steady without a limit, or on which a probe agreed.
    confirmed_base: Option<f64>,
    window: OpenWindow,
    /// Number of consecutive suspect windows, and their total length.
    suspects: u32,
    suspect_seconds: f64,
    /// Seconds for which windows without a limit have agreed with `base`.
    steady: f64,
    mode: Mode,
    /// When a request last waited, and when the last probe ended. Both begin with the limit.
    waited_at: f64,
    probed_at: f64,
    /// When a request last ended, or none waited.
    moved_at: f64,
    /// The response time of the last window.
    time: f64,
    /// True if there has been a probe since the limit began.
    has_probed: bool,
}

#[derive(Debug)]
enum Mode {
    Unlimited,
    Limited(f64),
    Probing(LimitProbe),
}

impl LimitController {
    /// Creates a controller that continues from `state`.
    pub(super) fn new(state: LimitState, now: Moment) -> LimitController {
        let now = now.as_secs_f64();
        let limit = state.limit.map(|limit| f64::from(limit).max(LIMIT_MIN));
        LimitController {
            base: state.base.map(|base| base.as_secs_f64()),
            confirmed_base: state.confirmed_base.map(|base| base.as_secs_f64()),
            window: OpenWindow::new(now),
            suspects: 0,
            suspect_seconds: 0.0,
            steady: 0.0,
            mode: limit.map_or(Mode::Unlimited, Mode::Limited),
            waited_at: now,
            probed_at: now,
            moved_at: now,
            time: 0.0,
            has_probed: false,
        }
    }

    pub(super) fn state(&self) -> LimitState {
        let limit = match &self.mode {
            Mode::Unlimited => None,
            Mode::Limited(limit) => Some(*limit),
            Mode::Probing(probe) => Some(probe.limit()),
        };
        LimitState {
            limit: limit.map(|limit| limit.round() as u32),
            base: self.base.map(Duration::from_secs_f64),
            confirmed_base: self.confirmed_base.map(Duration::from_secs_f64),
        }
    }

    /// Processes what all nodes have observed since the last call.
    pub(super) fn step(&mut self, usage: LimitUsage, now: Moment) {
        let now = now.as_secs_f64();
        if usage.waiting > 0 {
            self.waited_at = now;
        }
        if usage.waiting == 0 || usage.responded.count() + usage.abandoned.count() > 0 {
            self.moved_at = now;
        }
        let is_blocked = now >= self.moved_at + BLOCKED_SECONDS.max(2.0 * self.time);
        let is_confirmed = self.is_confirmed();
        let is_calm = now >= self.waited_at + self.stretched(CALM_SECONDS);
        match &mut self.mode {
            Mode::Unlimited => {
                if let Some(window) = self.measure(usage, now) {
                    self.watch(window, f64::from(usage.in_flight), now);
                }
            }
            Mode::Limited(_) | Mode::Probing(_) if is_calm => {
                self.enter(Mode::Unlimited, now);
            }
            // Requests that do not end, such as long polls, hold all places. No window would ever
            // be complete.
            Mode::Limited(_) | Mode::Probing(_) if is_blocked => {
                let limit = 2.0 * f64::from(usage.in_flight);
                self.moved_at = now;
                self.conclude(ProbeFinding { time: None, limit }, now);
            }
            Mode::Limited(limit) => {
                let limit = *limit;
                if let Some(window) = self.measure(usage, now) {
                    self.adjust(limit, window, now);
                }
            }
            Mode::Probing(probe) => {
                if let Some(finding) = probe.step(usage, is_confirmed, now) {
                    self.conclude(finding, now);
                }
            }
        }
    }

    /// Adds a reading to the window, and returns the window if it is complete.
    fn measure(&mut self, usage: LimitUsage, now: f64) -> Option<Window> {
        self.window.add(usage);
        let length_min = 2.0 * self.base.unwrap_or(0.0);
        let is_settled = self.has_probed && matches!(self.mode, Mode::Limited(_));
        let enough = if is_settled {
            FULL_WINDOW
        } else {
            QUICK_WINDOW
        };
        let window = self.window.read(now, length_min, enough)?;
        self.window = OpenWindow::new(now);
        self.time = window.time;
        if self.is_suspect(window) {
            if self.suspects == 0 {
                self.suspect_seconds = 0.0;
            }
            self.suspects = self.suspects.saturating_add(1);
            self.suspect_seconds += window.length;
            return Some(window);
        }
        self.suspects = 0;
        if window.has_responses {
            let base = self.base.unwrap_or(window.time);
            let step = if window.time < base {
                window.length / self.stretched(BASE_FALLS_IN)
            } else if matches!(self.mode, Mode::Unlimited) {
                window.length / self.stretched(BASE_RISES_IN)
            } else {
                // The longer time is what the limit aims at.
                0.0
            };
            self.base = Some(base + (window.time - base) * step.min(0.5));
        }
        Some(window)
    }

    /// Returns whether the backends may have a long queue. If `base` was learned during an
    /// overload, only clients that give up reveal it.
    fn is_suspect(&self, window: Window) -> bool {
        let Some(base) = self.base else {
            return window.is_stalled;
        };
        let is_usual = self.is_confirmed() && window.time <= TARGET_FACTOR * base;
        window.time > SUSPECT_FACTOR * base || window.is_stalled && !is_usual
    }

    /// Adapts a duration to the speed of the backends; see [`QUICK_BASE`].
    fn stretched(&self, seconds: f64) -> f64 {
        seconds * self.base.map_or(1.0, |base| (base / QUICK_BASE).max(1.0))
    }

    fn is_confirmed(&self) -> bool {
        let bases = self.base.zip(self.confirmed_base);
        bases.is_some_and(|(base, confirmed)| agrees(base, confirmed))
    }

    /// Starts to limit requests if the backends have fallen behind.
    fn watch(&mut self, window: Window, in_flight: f64, now: f64) {
        let is_steady =
            self.suspects == 0 && self.base.is_some_and(|base| agrees(window.time, base));
        self.steady = if is_steady {
            self.steady + window.length
        } else {
            0.0
        };
        // A later `base` may be higher because an overload has crept up.
        if self.steady >= self.stretched(STEADY_SECONDS)
            && self
                .confirmed_base
                .is_none_or(|confirmed| self.base < Some(confirmed))
        {
            self.confirmed_base = self.base;
        }
        if self.suspects >= SUSPECTS_NEEDED && window.in_flight > FEW_IN_FLIGHT {
            self.waited_at = now;
            self.probed_at = now;
            self.has_probed = false;
            self.enter(Mode::Limited(in_flight.max(window.in_flight)), now);
        }
    }

    fn adjust(&mut self, limit: f64, window: Window, now: f64) {
        // Clients that give up may keep the requests in flight below any limit.
        if (window.has_waiting || !window.has_responses) && self.is_probe_due(now) {
            let probe = LimitProbe::start(limit, window, self.base, now);
            return self.enter(Mode::Probing(probe), now);
        }
        if !window.has_responses {
            return;
        }
        let Some(base) = self.base else {
            return;
        };
        let ratio = TARGET_FACTOR * base / window.time;
        let change = window.active() * (ratio - 1.0) + 1.0;
        let target = if ratio < 1.0 {
            window.in_flight + change
        } else if window.has_waiting {
            // Nodes never use all of their parts at once, so fewer than `limit` may be in flight.
            limit + change
        } else {
            return;
        };
        let limit = limit.midpoint(target).min(2.0 * limit);
        self.mode = Mode::Limited(limit.max(LIMIT_MIN));
    }

    fn is_probe_due(&self, now: f64) -> bool {
        let interval = if self.is_confirmed() {
            PROBE_EVERY
        } else {
            PROBE_UNCONFIRMED_EVERY
        };
        let lasts = !self.has_probed || self.suspect_seconds >= self.stretched(SUSPECT_SECONDS);
        self.suspects >= SUSPECTS_NEEDED && lasts
            || now >= self.probed_at + self.stretched(interval)
    }

    fn conclude(&mut self, finding: ProbeFinding, now: f64) {
        if let Some(time) = finding.time {
            let known = self.base.filter(|base| agrees(time, *base));
            self.confirmed_base = known.map(|base| base.midpoint(time));
            self.base = self.confirmed_base.or(finding.time);
        }
        self.probed_at = now;
        self.has_probed = true;
        self.enter(Mode::Limited(finding.limit.max(LIMIT_MIN)), now);
    }

    fn enter(&mut self, mode: Mode, now: f64) {
        self.mode = mode;
        self.suspects = 0;
        self.window = OpenWindow::new(now);
    }
}
