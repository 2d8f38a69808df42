//! Keeps the names of backends resolved while the node runs: looks them up again when a result
//! expires, or when one of its addresses fails.
//!
//! Lookups run concurrently, up to a limit, so that a slow server delays no other name. Results
//! that arrive together are returned together, because each return may create an epoch.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use weir_config::Config;
use weir_config::Dns;
use weir_planner::discovered::Resolved;
use weir_runtime::clock::sleep_until_some;

use super::names::{NameStates, siblings};
use super::schedule::{LookupOutcome, Schedule};
use super::{
    Asker, CachedAnswer, LookupLimits, Question, Resolutions, ResolvedQuestion, questions,
};
use crate::health::HealthHandle;

/// Time for which the first result waits for others, to be returned together with them.
const COMPANY: Duration = Duration::from_millis(5);

/// Time until the next lookup of a name for each address that was new in its result. A new backend
/// costs memory, a table and checks, so a name whose addresses change all the time is followed more
/// slowly.
const REST_PER_ADDRESS: Duration = Duration::from_millis(5);

/// The names to resolve for the current configuration, with their schedule and the lookups in
/// flight.
pub(crate) struct Follower {
    dns: Dns,
    asker: Asker,
    schedule: Schedule,
    health: HealthHandle,
    names: NameStates,
    running: JoinSet<ResolvedQuestion>,
    /// Results to return together, and when.
    gathered: Vec<ResolvedQuestion>,
    until: Option<Instant>,
}

impl Follower {
    /// Creates a follower without names.
    #[must_use]
    pub(crate) fn new(dns: &Dns, health: HealthHandle, names: NameStates) -> Self {
        Follower {
            dns: dns.clone(),
            asker: Asker::new(dns),
            schedule: Schedule::new(dns),
            health,
            names,
            running: JoinSet::new(),
            gathered: Vec::new(),
            until: None,
        }
    }

    /// Returns the resolver, for lookups outside the schedule.
    #[must_use]
    pub(crate) fn asker(&self) -> Asker {
        self.asker.clone()
    }

    /// Follows the names of this configuration and no others, with its DNS settings.
    pub(crate) fn follow(&mut self, config: &Config) {
        if self.dns != config.dns {
            self.dns = config.dns.clone();
            self.asker = Asker::new(&self.dns);
        }
        let questions = questions(config);
        self.schedule.follow(&questions, &self.dns, Instant::now());
        self.names.follow(&questions);
    }

    /// Adds the addresses that stay in use to the results of lookups outside the schedule.
    pub(crate) fn complete(&self, round: &mut Resolutions, config: &Config, known: &Resolved) {
        for result in &mut round.answers {
            if self.names.has(&result.0) {
                self.names.complete(result, config, known, &self.health);
            }
        }
    }

    /// Records the results of lookups that were made outside the schedule, once they are in use.
    pub(crate) fn note(&mut self, round: &Resolutions, config: &Config, known: &Resolved) {
        for result @ (question, answer) in &round.answers {
            if self.schedule.has(question) && !self.names.has(question) {
                self.names
                    .complete(&mut result.clone(), config, known, &self.health);
            }
            self.reschedule(question, answer.as_ref().ok(), Duration::ZERO);
        }
    }

    /// Returns the next results; waits forever while there is no name to resolve. If a lookup
    /// succeeds only in part, earlier results in `known` complete it. This method is cancel safe.
    pub(crate) async fn next(&mut self, config: &Config, known: &Resolved) -> Resolutions {
        let running_max = LookupLimits::new(config).concurrent;
        loop {
            let room = running_max.saturating_sub(self.running.len());
            for question in self.schedule.take_due(room, Instant::now()) {
                let asking = self.asker.ask(&question, known);
                self.running.spawn(async move { (question, asking.await) });
            }
            let due = (self.running.len() < running_max).then(|| self.schedule.next_due());
            tokio::select! {
                Some(answered) = self.running.join_next() => match answered {
                    Ok(answered) => self.gather(answered, config, known),
                    // The schedule repeats the lookup.
                    Err(error) => tracing::error!(%error, "lookup ended early"),
                },
                () = sleep_until_some(due.flatten()) => {}
                failing = self.health.failing_addresses() => {
                    self.names.note_failures(&failing);
                    self.schedule.hasten(|question| question.has_any_address(&failing, known));
                }
                () = sleep_until_some(self.until) => {
                    self.until = None;
                    return Resolutions::from_answers(std::mem::take(&mut self.gathered));
                }
            }
        }
    }

    fn gather(&mut self, mut result: ResolvedQuestion, config: &Config, known: &Resolved) {
        if !self.schedule.has(&result.0) {
            return;
        }
        let was_denied = self.names.is_denied(&result.0);
        self.names
            .complete(&mut result, config, known, &self.health);
        let question = &result.0;
        let answer = result.1.as_ref().ok();
        let before = question.known_answer(known).addresses();
        let after = answer.map_or_else(|| before.clone(), |answer| answer.found.addresses());
        let new = u32::try_from(after.difference(&before).count()).unwrap_or(u32::MAX);
        let is_reported = self.reschedule(question, answer, REST_PER_ADDRESS * new);
        if !was_denied && !before.is_empty() && self.names.is_denied(question) {
            // Whether it has the last addresses of a group depends on the other names.
            let siblings = siblings(config, question);
            self.schedule.hasten(|other| siblings.contains(other));
        }
        if is_reported || after != before {
            self.gathered.push(result);
            self.until.get_or_insert(Instant::now() + COMPANY);
        }
    }

    /// Schedules the next lookup of a name, not before `rest`. Returns false if its result is of no
    /// interest.
    fn reschedule(
        &mut self,
        question: &Question,
        answer: Option<&CachedAnswer>,
        rest: Duration,
    ) -> bool {
        let now = Instant::now();
        let ttl = answer
            .and_then(|answer| answer.ttl)
            .map(|ttl| ttl.max(rest));
        let outcome = if answer.is_some_and(|answer| !answer.is_denied) {
            LookupOutcome::Answered(ttl)
        } else {
            LookupOutcome::Failed
        };
        let is_reported = self.schedule.answered(question, outcome, now);
        self.schedule.rest(question, now + rest);
        if let Some(ttl) = ttl {
            self.schedule.expire(question, ttl, now);
        }
        is_reported
    }
}
