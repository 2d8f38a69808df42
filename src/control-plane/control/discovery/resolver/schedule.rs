//! The schedule of DNS lookups: each name is looked up again when its result expires, within the
//! bounds of `[dns]`.
//!
//! A failed lookup is repeated after the lower bound, then after twice that, and so on up to the
//! upper bound: a server that recovers is noticed soon, and one that stays away is not flooded. A
//! name whose address fails is looked up early, because its backend may have moved. The schedule
//! reads no clock: the time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weir_config::Dns;

use super::{Question, lookup_timeout};

/// Number of doublings after which the upper bound is reached in any case, even from 100 ms to a
/// day.
const DOUBLINGS_MAX: u32 = 20;

/// The result of a lookup, which decides when the next one is due.
#[derive(Clone, Copy, Debug)]
pub(super) enum LookupOutcome {
    /// The time to live of the records, if it is known.
    Answered(Option<Duration>),
    Failed,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    due: Instant,
    failures: u32,
    /// The earliest time of an early lookup; `None` while a lookup is in flight.
    earliest: Option<Instant>,
    /// The time at which the next lookup was due before it was brought forward.
    regular: Option<Instant>,
}

/// The names to look up, and when each is due.
#[derive(Debug)]
pub(super) struct Schedule {
    entries: BTreeMap<Question, Entry>,
    least: Duration,
    most: Duration,
    lookup_timeout: Duration,
}

impl Schedule {
    pub(super) fn new(dns: &Dns) -> Self {
        Schedule {
            entries: BTreeMap::new(),
            least: dns.min_ttl,
            most: dns.refresh,
            lookup_timeout: lookup_timeout(dns),
        }
    }

    /// Replaces the names and the bounds. New names are due now.
    pub(super) fn follow(&mut self, questions: &[Question], dns: &Dns, now: Instant) {
        (self.least, self.most) = (dns.min_ttl, dns.refresh);
        self.lookup_timeout = lookup_timeout(dns);
        let latest = now + self.most;
        let mut before = std::mem::take(&mut self.entries);
        for question in questions {
            let fresh = Entry {
                due: now,
                failures: 0,
                earliest: None,
                regular: None,
            };
            let mut entry = before.remove(question).unwrap_or(fresh);
            entry.due = entry.due.min(latest);
            self.entries.insert(question.clone(), entry);
        }
    }

    /// Records the result of a lookup. Returns false if it is of no interest: the name has left the
    /// schedule, or an early lookup has failed like the last one.
    pub(super) fn answered(
        &mut self,
        question: &Question,
        outcome: LookupOutcome,
        now: Instant,
    ) -> bool {
        let least = self.least;
        let most = self.most;
        let Some(entry) = self.entries.get_mut(question) else {
            return false;
        };
        entry.earliest = Some(now + least);
        if let Some(regular) = entry.regular.take()
            && regular > now
            && entry.failures > 0
            && matches!(outcome, LookupOutcome::Failed)
        {
            entry.due = regular.max(now + least).min(now + most);
            return false;
        }
        let pause = match outcome {
            LookupOutcome::Answered(ttl) => {
                entry.failures = 0;
                ttl.unwrap_or(most).max(least)
            }
            LookupOutcome::Failed => {
                let doublings = entry.failures.min(DOUBLINGS_MAX);
                entry.failures = entry.failures.saturating_add(1);
                least.saturating_mul(1 << doublings)
            }
        };
        entry.due = now + pause.min(most);
        true
    }

    pub(super) fn has(&self, question: &Question) -> bool {
        self.entries.contains_key(question)
    }

    /// Brings the next lookup of a name forward to the end of `ttl`, or to the lower bound.
    pub(super) fn expire(&mut self, question: &Question, ttl: Duration, now: Instant) {
        if let Some(entry) = self.entries.get_mut(question) {
            entry.due = entry.due.min(now + ttl.max(self.least));
        }
    }

    /// Permits no early lookup of a name before `until`.
    pub(super) fn rest(&mut self, question: &Question, until: Instant) {
        if let Some(entry) = self.entries.get_mut(question) {
            entry.earliest = entry.earliest.map(|earliest| earliest.max(until));
        }
    }

    /// Brings the lookups of the names for which `has_failed` returns true forward, to the lower
    /// bound after their last result.
    pub(super) fn hasten(&mut self, has_failed: impl Fn(&Question) -> bool) {
        for (question, entry) in &mut self.entries {
            if let Some(earliest) = entry.earliest
                && earliest < entry.due
                && has_failed(question)
            {
                entry.regular = Some(entry.due);
                entry.due = earliest;
            }
        }
    }

    /// Returns at most `room` names that are due, whose lookups then begin. If no result is
    /// recorded, a name is due again after twice the time limit of a lookup.
    pub(super) fn take_due(&mut self, room: usize, now: Instant) -> Vec<Question> {
        let answered_by = now + 2 * self.lookup_timeout;
        let mut due: Vec<_> = self
            .entries
            .iter_mut()
            .filter(|(_, entry)| entry.due <= now)
            .collect();
        due.sort_by_key(|(_, entry)| entry.due);
        let taken = due.into_iter().take(room).map(|(question, entry)| {
            entry.due = answered_by;
            entry.earliest = None;
            question.clone()
        });
        taken.collect()
    }

    /// Returns when the next lookup is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.entries.values().map(|entry| entry.due).min()
    }
}
