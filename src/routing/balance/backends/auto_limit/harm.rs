//! Decides whether requests have become late. Times are in seconds.
//!
//! These are CUSUM tests (Page, 1954), so a busy URL shows a queue within a moment, and a quiet one
//! after three late requests in a row.

use super::counts::RequestCounts;

/// The scores below which requests are prompt, above which they are delayed, and the highest.
const PROMPT: f32 = 1.5;
const DELAYED: f32 = 4.5;
const SCORE_MAX: f32 = 10.0;

/// Evidence counts less by a factor of e after this time.
const MEMORY: f32 = 40.0;

/// The share of the requests that a delay has spared is taken over about this time.
const SPARED_MEMORY: f32 = 20.0;

/// More clients than this must have given up, beyond the usual ones.
pub(super) const LOST_MIN: f32 = 2.5;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Harm {
    /// The evidence that over a quarter of the requests are late, and that over three quarters are.
    delay: f32,
    outage: f32,
    lost: f32,
    since_prompt: f32,
    /// The requests since it became delayed. In a single queue, none of them is prompt while others
    /// are far behind. But a slowdown may spare some, as when they need no database.
    while_delayed: RequestCounts,
}

/// The shares of the requests that are late and lost while all is well.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tolerance {
    pub(super) late: f32,
    pub(super) lost: f32,
}

impl Harm {
    /// Adds the `new` requests of these `seconds`.
    pub(super) fn record(&mut self, new: RequestCounts, tolerance: Tolerance, seconds: f32) {
        self.since_prompt = if new.prompt > 0.0 {
            0.0
        } else {
            self.since_prompt + seconds
        };
        let kept = (-seconds / MEMORY).exp();
        let beyond_usual = |part: f32| {
            let usual = tolerance.late.clamp(0.06, 0.9);
            usual + part * (1.0 - usual)
        };
        let test = |score: f32, good: f32, bad: f32| {
            let evidence =
                new.late * (bad / good).ln() + new.prompt * ((1.0 - bad) / (1.0 - good)).ln();
            (score * kept + evidence).clamp(0.0, SCORE_MAX)
        };
        self.delay = test(self.delay, beyond_usual(0.0), beyond_usual(0.4));
        self.outage = test(self.outage, beyond_usual(0.4), beyond_usual(0.95));
        self.lost = if self.delay + self.outage > 0.0 {
            (self.lost * kept + new.lost - (1.3 * tolerance.lost + 0.02) * new.sent).max(0.0)
        } else {
            0.0
        };
    }

    /// Counts the `new` requests as spared if they are prompt while the page `is_far_behind`.
    pub(super) fn record_spared(
        &mut self,
        mut new: RequestCounts,
        is_far_behind: bool,
        seconds: f32,
    ) {
        if !is_far_behind {
            new.prompt = 0.0;
        }
        if self.is_delayed() {
            self.while_delayed = self.while_delayed * (-seconds / SPARED_MEMORY).exp();
            self.while_delayed += new;
        } else if self.delay == 0.0 {
            self.while_delayed = RequestCounts::default();
        }
    }

    pub(super) fn while_delayed(self) -> RequestCounts {
        self.while_delayed
    }

    /// Reports whether the usual users, who send this `rate`, still get prompt responses.
    pub(super) fn serves_usual_users(self, rate: f32) -> bool {
        self.since_prompt < (6.0 / rate).max(1.0)
    }

    pub(super) fn is_prompt(self) -> bool {
        self.delay < PROMPT
    }

    pub(super) fn is_late(self) -> bool {
        self.delay.max(self.outage) > PROMPT
    }

    pub(super) fn is_delayed(self) -> bool {
        self.delay > DELAYED
    }

    /// Reports whether the requests of other nodes might complete the evidence.
    pub(super) fn is_suspicious(self) -> bool {
        self.delay > PROMPT + 1.0 || self.lost > 0.5
    }

    pub(super) fn loses_clients(self) -> bool {
        self.lost > LOST_MIN && (self.is_delayed() || self.outage > PROMPT)
    }

    /// Reports whether clients give up, and the last few requests were all late, or over this many.
    pub(super) fn has_outage(self, requests: f32) -> bool {
        self.loses_clients() && self.outage > 0.75 * requests
    }

    pub(super) fn score(self) -> f32 {
        self.delay + self.outage
    }

    /// Leaves so little evidence that one prompt request ends it.
    pub(super) fn forget_delay(&mut self) {
        self.delay = self.delay.min(PROMPT + 0.4);
    }
}
