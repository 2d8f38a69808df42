//! The responses that show whether a limit has removed the delay.

use std::time::Duration;

use super::window::SentRequest;
use crate::backends::judgement::UrlClass;

/// This many quick responses in a row prove the queue. As many slow ones that have met no queue
/// refute it.
pub(super) const VERDICT_LENGTH: usize = 3;

/// Only this many checks are kept, because a delay can make all of them slow for minutes.
const CHECKS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Proof {
    /// The requests that have met no queue since the last quick response, with the time from which
    /// each is slow.
    checks: Vec<(SentRequest, Duration)>,
    /// The number of quick responses since the last slow check.
    quick: usize,
    /// When the request was sent that has made these enough.
    sent: Option<Duration>,
    /// The time of the first long response, or of the latest that has shown a shrinking backlog.
    least: Option<Duration>,
    /// True once a response has reached its client.
    has_served: bool,
}

impl Proof {
    /// Watches a request that has met no queue. It is slow unless it ends by the `deadline`.
    pub(super) fn add_check(&mut self, request: SentRequest, deadline: Duration) {
        if self.checks.len() < CHECKS_MAX {
            self.checks.push((request, deadline));
        }
    }

    /// Forgets a check, unless it is already slow.
    pub(super) fn end_check(&mut self, request: SentRequest, now: Duration) {
        self.checks
            .retain(|(check, end)| check.number != request.number || *end <= now);
    }

    /// Forgets the checks, because they have met a queue after all.
    pub(super) fn forget_checks(&mut self) {
        self.checks.clear();
    }

    pub(super) fn note_served(&mut self) {
        self.has_served = true;
    }

    pub(super) fn has_served(&self) -> bool {
        self.has_served
    }

    /// Returns the class of each check that has been slow.
    pub(super) fn slow_checks(&self, now: Duration) -> impl Iterator<Item = UrlClass> {
        let slow = self.checks.iter().filter(move |(_, end)| *end <= now);
        slow.map(|(request, _)| request.class)
    }

    /// Counts a quick response to a request that was `sent` at this time.
    pub(super) fn count_quick(&mut self, sent: Duration, now: Duration) {
        if self.slow_checks(now).next().is_some() {
            self.quick = 0;
        }
        self.checks.clear();
        self.quick += 1;
        if self.is_quick(now) {
            self.sent.get_or_insert(sent);
        }
    }

    /// Reports whether enough responses were quick, and no check has been slow since.
    pub(super) fn is_quick(&self, now: Duration) -> bool {
        self.quick >= VERDICT_LENGTH && self.slow_checks(now).next().is_none()
    }

    /// Reports whether requests that were sent by this `time` were enough for the proof.
    pub(super) fn was_quick_by(&self, time: Duration) -> bool {
        self.sent.is_some_and(|sent| sent <= time)
    }

    /// Records a response from behind a backlog. Returns true if that has clearly shrunk.
    pub(super) fn note_backlog(&mut self, took: Duration) -> bool {
        let least = self.least.get_or_insert(took);
        let is_shrinking = took < *least * 9 / 10;
        if is_shrinking {
            *least = took;
        }
        is_shrinking
    }
}
